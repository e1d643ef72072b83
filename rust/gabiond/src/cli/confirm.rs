//! Asks a person at a terminal before a command with a wide effect, in one of two ways.
//!
//! `is_declined` only gives the person time to object. Scripts run under terminals too, as with
//! `ssh -t`, so silence means consent. So does the end of input, which `script` passes on.
//! `is_confirmed` requires an explicit yes.

use std::io::{IsTerminal as _, Write as _, stderr, stdin};
use std::time::{Duration, Instant};

const DELAY: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
const LONGEST_ANSWER: &str = "yes\n";

/// On a terminal, announces an `effect` and waits a moment. Any answer but yes declines.
pub(super) fn is_declined(effect: &str) -> bool {
    if !stdin().is_terminal() {
        return false;
    }
    // Longer input that precedes the question is the rest of a script, and must stay unread.
    let may_read = !is_in_background() && waiting_bytes() <= LONGEST_ANSWER.len() as u64;
    let seconds = DELAY.as_secs();
    let _ = write!(
        stderr(),
        "{effect} Going ahead in {seconds} seconds. Ctrl-C cancels; y and Enter starts now: "
    );
    let start = Instant::now();
    while start.elapsed() < DELAY {
        std::thread::sleep(POLL);
        if may_read && waiting_bytes() > 0 {
            return !is_answer_yes();
        }
    }
    let _ = writeln!(stderr());
    false
}

/// Asks a person at a terminal. Only a yes confirms, and without a terminal nothing does.
pub(super) fn is_confirmed(question: &str) -> bool {
    if !stdin().is_terminal() || is_in_background() {
        return false;
    }
    let _ = write!(stderr(), "{question} [y/N] ");
    is_answer_yes()
}

fn is_answer_yes() -> bool {
    let mut answer = String::new();
    let _ = stdin().read_line(&mut answer);
    matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes")
}

/// How many bytes of standard input can be read without blocking.
fn waiting_bytes() -> u64 {
    rustix::io::ioctl_fionread(stdin()).unwrap_or(0)
}

/// Whether another process group has the terminal, as under `timeout`. A read would then stop this
/// process.
fn is_in_background() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The program's name is in parentheses, and may itself contain spaces and parentheses.
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    match Vec::from_iter(after_name.split_whitespace())[..] {
        [_state, _parent, group, _session, _terminal, foreground, ..] => {
            foreground != "-1" && foreground != group
        }
        _ => false,
    }
}
