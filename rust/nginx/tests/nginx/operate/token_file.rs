//! The admin token that nginx's master generates for a `gabion_admin` without a token file.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use gabion_testkit::Scratch;

use crate::common::server::*;
use crate::http::Connection;

fn config(admin: &str) -> String {
    let locations =
        format!("location /a {{ gabion_limit r; empty_gif; }} location /g/ {{ {admin} }}");
    site(
        "gabion_limit_rule r user:$arg_user rate=1r/d burst=1;",
        &locations,
    )
}

fn start(state: &Path, workers: &'static str, admin: &str) -> Nginx {
    let environment = Environment {
        env: &[("STATE_DIRECTORY", state.to_owned())],
        ..Environment::default()
    };
    let folder = Folder::new();
    folder.write("token", "0123456789abcdef");
    Nginx::start_with(folder, workers, &environment, &config(admin))
}

fn reset(nginx: &Nginx, token: &str) -> u16 {
    let header = format!("Authorization: Bearer {token}\r\n");
    let mut connection = Connection::open(nginx.port).unwrap();
    let response = connection.request("POST /g/reset?limiter=r", &header);
    response.unwrap().status
}

#[test]
fn the_workers_take_the_token_from_the_master_and_the_commands_find_it() {
    let scratch = Scratch::new();
    let state = scratch.0.join("state");
    let nginx = start(&state, "2", "gabion_admin;");
    let file = state.join(token::FILE_NAME);
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    let secret = fs::read_to_string(&file).unwrap().trim().to_owned();
    nginx.reload(&config("gabion_admin;"));
    assert_eq!(nginx.statuses("/a?user=ann", 2), [200, 429]);

    let url = format!("http://127.0.0.1:{}/g", nginx.port);
    let run = |word: &str| {
        let mut command = Command::new(program("gabiond"));
        command.args([word, "--member", &url]);
        let output = command.env("STATE_DIRECTORY", &state).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run("denied").assert_contains("user=ann");
    assert_eq!(run("console"), format!("{url}/ui/#token={secret}\n"));

    // A worker's user could not read the file, so a worker must not need it.
    fs::remove_file(&file).unwrap();
    assert_eq!([reset(&nginx, ""), reset(&nginx, &secret)], [401, 200]);
    nginx.reload(&config("gabion_admin;"));
    assert_eq!(reset(&nginx, &secret), 401);
    assert_eq!(
        reset(&nginx, fs::read_to_string(&file).unwrap().trim()),
        200
    );
    assert!(!nginx.log().contains(&secret));
}

#[test]
fn an_nginx_that_cannot_write_serves_and_lets_nobody_in() {
    let scratch = Scratch::new();
    // Even root cannot make a directory below a file.
    let nginx = start(
        &scratch.file("file", "").join("state"),
        "1",
        "gabion_admin;",
    );
    nginx
        .errors()
        .assert_contains("event=admin_token_unavailable");
    assert_eq!(nginx.statuses("/a?user=ann", 2), [200, 429]);
    assert_eq!(nginx.get("/g/readyz").status, 200);
    assert!(!nginx.get("/g/denied").body.contains("user=ann"));
    assert_eq!(reset(&nginx, ""), 401);
}

#[test]
fn no_token_is_generated_by_a_test_of_the_configuration_or_beside_a_token_file() {
    let state = Scratch::new();
    let nginx = start(&state.0, "1", "gabion_admin token_file=token;");
    nginx.change(&config("gabion_admin;"));
    let mut test = Command::new(nginx_binary());
    test.args(["-t", "-e", "stderr", "-c", "nginx.conf", "-p"]);
    test.arg(&nginx.folder.0).env("STATE_DIRECTORY", &state.0);
    let output = test.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(!state.0.join(token::FILE_NAME).exists());
}
