//! The admin token that a member generates: what needs it, and how the commands find it.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Output;
use std::sync::mpsc::channel;

use crate::common::*;

const NAME: &str = "ann.example";
const RULES: &str = "observe: {sample: 1}
limits: [{name: login, domain: d, rate: 1r/d, burst: 1, descriptors: [{key: user}]}]";

/// A member with this state directory, which has denied [`NAME`].
fn denying(state: &Path) -> Member {
    let environment = [("STATE_DIRECTORY", text(state))];
    let member = Member::start_with(&format!("{PORTS}{RULES}"), &environment);
    assert_eq!(member.admits(&format!("d user={NAME}")), 1);
    member
}

fn secret_in(state: &Path) -> String {
    let line = fs::read_to_string(state.join(token::FILE_NAME)).unwrap();
    line.trim().to_owned()
}

/// Runs a command as the user with this state directory.
fn run_as(state: &Path, words: &str, member: impl ToString) -> Output {
    let mut command = gabiond();
    command.args(words.split(' '));
    command.args(["--member", &member.to_string()]);
    command.env("STATE_DIRECTORY", state).output().unwrap()
}

fn printed(output: Output) -> String {
    ended_with(&output, 0);
    String::from_utf8(output.stdout).unwrap()
}

// spec: ban-16
#[test]
fn without_the_token_nothing_changes_and_no_page_names_a_client() {
    let files = directory(&[("owners", "key-1,acme-corp\n")]);
    let member = Member::start(&format!(
        "flags: {{trial: {{default: on}}}}
attributes: {{org: {{lookup: {{from: key, file: '{}/owners'}}}}}}
observe: {{sample: 1}}
limits:
- {{name: login, domain: d, rate: 1r/d, burst: 1, ban: 1h, descriptors: [{{key: user}}]}}
- {{name: orgs, domain: e, match: request, rate: 1r/d, descriptors: [{{key: org}}]}}
- {{name: one, domain: e, match: request, rate: 1r/d, descriptors: [{{key: org, value: x}}]}}",
        files.0.display()
    ));
    member.wait_state("/state", "ready");
    member.hit_times(&format!("d user={NAME}"), 3);
    member.hit_times("e key=key-1,remote_address=198.51.100.7", 3);
    member.post("/exempt?rule=login&entry=bob.example&for=1h&reason=ticket-17");
    member.post("/ban?client=203.0.113.0/24&for=1h&reason=ticket-18&confirm=true");
    let names = [
        ".example",
        "acme-corp",
        "ticket-1",
        "203.0.113",
        "198.51.100",
    ];
    let has_name = |body: &str| names.iter().any(|name| body.contains(name));
    for page in [
        "/keys",
        "/denied",
        "/bans",
        "/exemptions",
        "/history",
        "/ui/state",
        "/ui/search?key=key-1",
        "/explain?domain=e&descriptor=key=key-1",
    ] {
        wait_for(page, || has_name(&member.get(page).1));
        let open = member.without_token(page);
        assert!(!has_name(&open), "{page}: {open}");
    }
    files.replace("owners", "eve.example,a\neve.example,b\n");
    wait_for("the fault", || {
        member.snapshot()["lookups"][0]["error"].is_string()
    });
    for page in ["/ui/state", "/metrics", "/healthz", "/readyz", "/snapshot"] {
        let open = member.without_token(page);
        assert!(!has_name(&open), "{page}: {open}");
    }
    for (method, path) in [
        ("POST", "/reset?limiter=login"),
        ("POST", "/ban?rule=login&entry=eve&for=1h"),
        ("POST", &format!("/exempt?rule=login&entry={NAME}&for=1h")),
        ("POST", "/flags/trial?value=off"),
        ("POST", "/reload"),
        ("GET", "/usage?lookup=org"),
    ] {
        assert_eq!(member.send(method, path, NO_TOKEN).0, 401, "{path}");
    }
    assert_eq!(member.code(&format!("d user={NAME}")), OVER);
}

#[test]
fn the_members_of_one_user_share_a_private_token_that_only_this_user_s_commands_find() {
    let home = Scratch::new();
    let stranger = Scratch::new();
    let state = home.0.join("state");
    let first = denying(&state);
    let secret = secret_in(&state);
    let file = fs::metadata(state.join(token::FILE_NAME)).unwrap();
    assert_eq!(file.mode() & 0o777, 0o600);

    let listed = run_as(&stranger.0, "denied", first.admin);
    ended_with(&listed, 0).assert_contains("keys are given by id");
    assert!(!printed(listed).contains(NAME));
    for words in ["reset login --yes", "console"] {
        let refused = run_as(&stranger.0, words, first.admin);
        ended_with(&refused, 1).assert_contains("--token-file");
    }

    for member in [first, denying(&state)] {
        let run = |words| printed(run_as(&state, words, member.admin));
        run("denied").assert_contains(NAME);
        let link = format!("http://{}/ui/#token={secret}\n", member.admin);
        assert_eq!(run("console"), link);
        run("reset login --yes");
        assert_eq!(member.code(&format!("d user={NAME}")), OK);
        assert!(!member.log().contains(&secret));
    }
}

#[test]
fn a_reload_replaces_a_deleted_token() {
    let state = Scratch::new();
    let member = denying(&state.0);
    let reload = |secret: &str| {
        let header = format!("Authorization: Bearer {secret}\r\n");
        member.send("POST", "/reload", &header).0
    };
    let old = secret_in(&state.0);
    fs::remove_file(state.0.join(token::FILE_NAME)).unwrap();
    assert_eq!([reload(&old), reload(&old)], [200, 401]);
    assert_eq!(reload(&secret_in(&state.0)), 200);
}

#[test]
fn a_member_that_cannot_write_serves_and_lets_nobody_in() {
    let scratch = Scratch::new();
    // Even root cannot make a directory below a file.
    let member = denying(&scratch.file("file", "").join("state"));
    member.log_line("admin_token_unavailable");
    member.without_token("/readyz");
    assert!(!member.without_token("/denied").contains(NAME));
    let refusal = member.json("POST /reset?limiter=login", 401);
    assert_eq!(refusal["code"], "no_token_file");
}

#[test]
fn no_token_is_generated_without_an_admin_port_or_beside_a_configured_one() {
    let state = Scratch::new();
    let file = state.file("own", "0123456789abcdef");
    let environment = [("STATE_DIRECTORY", text(&state.0))];
    let closed = "envoy_bind: 127.0.0.1:0\nadmin_bind: off\n";
    for settings in [closed, &format!("{PORTS}admin_token_file: {file:?}\n")] {
        Member::start_with(&format!("{settings}{RULES}"), &environment);
        assert!(!state.0.join(token::FILE_NAME).exists());
    }
}

/// A local port can be a tunnel to a member on another machine, which has another token.
#[test]
fn the_generated_token_is_not_sent_to_a_member_that_does_not_have_it() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, heads) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            sender.send(head.join("\n")).unwrap();
            let body = r#"{"accepted":false,"generated_id":"00112233445566778899aabbccddeeff"}"#;
            let length = body.len();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}"
            )
            .unwrap();
        }
    });
    run(&["denied", "--member", &address.to_string()]);
    let heads = String::from_iter(heads.try_iter());
    heads.assert_contains("GET /denied");
    assert!(!heads.contains(token::secret()), "{heads}");
}
