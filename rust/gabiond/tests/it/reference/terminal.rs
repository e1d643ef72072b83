//! Commands under a terminal, where a person may answer and a script does not.

use std::io::{Read as _, Write as _};
use std::process::Stdio;

use gabion_testkit::process::without_settings;

use crate::common::*;

const RULES: &str = "limits: [{name: r, domain: d, rate: 3r/y, descriptors: [{key: k}]}]";
const UNDER_TERMINAL: &str =
    "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";

/// Runs a shell script in which `$0 "$@"` resets an exhausted limiter, and types `answer` once it
/// has printed `prompt`. Returns its exit code, and how many calls are admitted afterwards.
fn reset(script: &str, prompt: &str, answer: &str) -> (i32, usize) {
    let member = Member::start(RULES);
    assert_eq!(member.admits("d k=a"), 3);
    let mut command = without_settings("python3");
    command.args(["-c", UNDER_TERMINAL, "sh", "-c", script]);
    command.arg(gabiond().get_program());
    command.args(["reset", "r", "--member", &member.admin.to_string()]);
    command.env("STATE_DIRECTORY", &member.scratch.0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut screen = Vec::new();
    while !screen.ends_with(prompt.as_bytes()) {
        let mut byte = [0];
        let output = child.stdout.as_mut().unwrap();
        output.read_exact(&mut byte).expect(prompt);
        screen.extend(byte);
    }
    write!(child.stdin.as_mut().unwrap(), "{answer}").unwrap();
    let status = until("the script ends", || child.try_wait().unwrap());
    (status.code().unwrap(), member.admits("d k=a"))
}

#[test]
fn a_reset_announces_itself_and_goes_ahead_without_an_answer() {
    assert_eq!(reset(r#"$0 "$@""#, "every key of r", ""), (0, 3));
}

// These type before gabiond starts, so that a slow machine cannot make the answer late.
#[test]
fn any_answer_but_yes_declines_a_reset() {
    let script = r#"echo ready; read -r start; $0 "$@""#;
    for (answer, expected) in [("y", (0, 3)), ("n", (1, 0)), ("", (1, 0))] {
        let typed = format!("start\n{answer}\n");
        assert_eq!(reset(script, "ready", &typed), expected, "{answer}");
    }
}

#[test]
fn a_reset_leaves_the_rest_of_a_script_unread() {
    let script = r#"echo ready; read -r start; $0 "$@" && read -r next && $next"#;
    assert_eq!(reset(script, "ready", "start\nexit 7\n"), (7, 3));
}

#[test]
fn a_reset_in_the_background_is_not_stopped_by_input() {
    let script = r#"echo ready; read -r start; timeout 600 $0 "$@"; exit $?"#;
    assert_eq!(reset(script, "ready", "start\nls\n"), (0, 3));
}
