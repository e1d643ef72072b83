//! The login guide's files for Envoy, in front of the guides' stand-in application.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use gabion_testkit::process::Process;
use gabion_testkit::{Scratch, source_root};

use super::envoy::await_calls;
use super::envoy_site::{Gabiond, whole};
use super::page::{blocks, example, per_day};
use super::traffic::{Headers, ask};
use crate::examples::common::replaced;
use crate::module::proxy::{Backend, Proxy};

blocks! {
    POLICY: "login", "login_account";
}

const ANN_RIGHT: Headers = &[("authorization", "Basic YW5uOnNlY3JldA==")];
const ANN_WRONG: Headers = &[("authorization", "Basic YW5uOndyb25n")];
/// Wrong passwords for `ann`, `Ann`, `ANN`, `aNn` and ` ann `, at five spellings of the path.
const SPELLINGS: [(&str, &str); 5] = [
    ("POST /login", "Basic YW5uOndyb25n"),
    ("POST /Login", "Basic QW5uOndyb25n"),
    ("POST /LOGIN/", "Basic QU5OOndyb25n"),
    ("POST //%6cogin", "Basic YU5uOndyb25n"),
    ("POST /x/../login;a=b", "Basic IGFubiA6d3Jvbmc="),
];
const BOB_RIGHT: Headers = &[("authorization", "Basic Ym9iOnNlY3JldA==")];

/// The stand-in application, and a directory with the files that the configurations name.
struct Site {
    _process: Process,
    app: SocketAddr,
    dir: Scratch,
}

impl Site {
    fn start() -> Site {
        let dir = Scratch::new();
        dir.file("login.yaml", &per_day(example("login/login.yaml")));
        dir.file("account.lua", &example("login/account.lua"));
        let mut command = Command::new("python3");
        command.arg(source_root().join("examples/app.py")).arg("0");
        let _process = Process::start("app", command, &dir.0, "install python3").unwrap();
        let line = _process.log_line("listening on port");
        let port = line.trim().rsplit(' ').next().unwrap();
        let app = (Ipv4Addr::LOCALHOST, port.parse().unwrap()).into();
        Site { _process, app, dir }
    }

    /// One of the example's configurations, with the paths of this site.
    fn config(&self, name: &str) -> String {
        let mut text = example(&format!("login/{name}"));
        for file in ["login.yaml", "account.lua"] {
            text = text.replace(file, self.dir.0.join(file).to_str().unwrap());
        }
        text
    }

    /// The Envoy that calls gabiond, with timeouts that a busy machine does not reach.
    fn calling_gabiond(&self) -> String {
        let config = self.config("envoy-gabiond.yaml");
        replaced(config, &[("10s}", "120s}"), ("4s}", "120s}")])
    }
}

/// Checks that logins cost nothing, and that five failures lock one account, however it is sent.
fn assert_locks_ann(proxy: &Proxy, mut after_each: impl FnMut()) {
    let mut login = |headers: Headers| {
        let status = ask(proxy.envoy.listener, "POST /login", headers).status;
        after_each();
        status
    };
    assert_eq!([ANN_RIGHT; 9].map(&mut login), [200; 9]);
    let statuses = [ANN_WRONG; 6].map(&mut login);
    assert_eq!(statuses, [401, 401, 401, 401, 401, 429]);
    assert_eq!(login(&[ANN_WRONG[0], ("x-account", "bob")]), 429);
    assert_eq!(login(&[("authorization", "basic  YW5uOndyb25n")]), 429);
    assert_eq!(login(ANN_RIGHT), 429);
    assert_eq!(login(BOB_RIGHT), 200);

    // Requests without a name use up the rest of the address's 50 failures.
    assert!((0..45).all(|_| login(&[]) == 401));
    assert_eq!(login(BOB_RIGHT), 429);

    let malformed = [("authorization", "Basic YW5u.Ondyb25n")];
    let answer = ask(proxy.envoy.listener, "POST /login", &malformed);
    assert_eq!(answer.status, 400);
}

#[test]
fn the_guide_shows_the_example_s_files() {
    assert_eq!(POLICY.as_written(), example("login/login.yaml"));
}

#[test]
fn an_account_gets_five_failed_logins_in_the_module() {
    let site = Site::start();
    let proxy = whole(&site.config("envoy.yaml"), site.app, None);
    assert_locks_ann(&proxy, || ());
}

/// Checks that the [`SPELLINGS`] share five failures, where the application answers 401 to all.
pub(super) fn assert_spellings_share_five(proxy: SocketAddr, mut after_each: impl FnMut()) {
    let mut guess = |(line, credentials): (&str, &str)| {
        let headers = [("authorization", credentials), ("x-answer", "401")];
        let status = ask(proxy, line, &headers).status;
        after_each();
        status
    };
    assert_eq!(SPELLINGS.map(&mut guess), [401; 5]);
    assert_eq!(SPELLINGS.map(&mut guess), [429; 5]);
}

#[test]
fn spellings_of_the_account_and_the_path_share_five_failures_in_the_module() {
    let site = Site::start();
    let backend = Backend::start();
    let proxy = whole(&site.config("envoy.yaml"), backend.0.address(), None);
    assert_spellings_share_five(proxy.envoy.listener, || ());
}

#[test]
fn spellings_of_the_account_and_the_path_share_five_failures_through_gabiond() {
    let site = Site::start();
    let backend = Backend::start();
    let gabiond = Gabiond::start(&site.config("gabiond.yaml"));
    let proxy = whole(&site.calling_gabiond(), backend.0.address(), Some(&gabiond));
    let mut calls = 0;
    assert_spellings_share_five(proxy.envoy.listener, || {
        calls += 2;
        await_calls(&proxy, calls);
    });
}

#[test]
fn an_account_gets_five_failed_logins_through_gabiond() {
    let site = Site::start();
    let gabiond = Gabiond::start(&site.config("gabiond.yaml"));
    let proxy = whole(&site.calling_gabiond(), site.app, Some(&gabiond));
    let mut calls = 0;
    assert_locks_ann(&proxy, || {
        calls += 2;
        await_calls(&proxy, calls);
    });
}
