//! The login guide's files for a form, in front of a stand-in and of Django.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::process::Process;
use gabion_testkit::{Scratch, source_root};

use super::envoy_site::whole;
use super::nginx_site::Nginx;
use super::page::{blocks, example, per_day};
use crate::examples::common::replaced;
use crate::module::proxy::Backend;

blocks! {
    NGINX: "login", "form.lua";
}

const BALANCER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Django takes any token of this length that is in both the cookie and the form.
const CSRF_TOKEN: &str = "0123456789abcdef0123456789abcdef";
const RIGHT: &str = "secret";
const WRONG: &str = "wrong";

/// Runs a check against a new proxy, in front of this application.
type WithProxy = fn(SocketAddr, fn(SocketAddr));

/// A submitted form.
#[derive(Clone, Copy)]
struct Login<'l> {
    path: &'l str,
    /// The value of `username`, as it is sent.
    name: &'l str,
    password: &'l str,
    content_type: &'l str,
    peer: Ipv4Addr,
    forwarded_for: &'l str,
}

fn login<'l>(name: &'l str, password: &'l str) -> Login<'l> {
    Login {
        path: "/accounts/login/",
        name,
        password,
        content_type: "application/x-www-form-urlencoded",
        peer: BALANCER,
        forwarded_for: "192.0.2.1",
    }
}

impl Login<'_> {
    fn status(self, proxy: SocketAddr) -> u16 {
        let Login { name, password, .. } = self;
        let body = format!("csrfmiddlewaretoken={CSRF_TOKEN}&username={name}&password={password}");
        let headers = [
            ("cookie", &*format!("csrftoken={CSRF_TOKEN}")),
            // As a browser does. Django compares this with the `Host` that it gets.
            ("origin", &format!("http://{proxy}")),
            ("content-type", self.content_type),
            ("x-forwarded-for", self.forwarded_for),
            // For the stand-in; Django ignores it.
            ("x-answer", if password == RIGHT { "302" } else { "200" }),
        ];
        let mut client = wire::Connection::open(proxy, self.peer).unwrap();
        let answer = client.post(self.path, &headers, &body);
        answer.unwrap().status
    }

    /// The sorted statuses of 20 such logins at once.
    fn in_parallel(self, proxy: SocketAddr) -> [u16; 20] {
        let mut statuses = std::thread::scope(|scope| {
            let clients = [(); 20].map(|()| scope.spawn(|| self.status(proxy)));
            clients.map(|client| client.join().unwrap())
        });
        statuses.sort_unstable();
        statuses
    }
}

fn directory() -> Scratch {
    let dir = Scratch::new();
    let changes = [("10.0.0.0/8", &*BALANCER.to_string())];
    let policy = per_day(example("login/form.yaml"));
    dir.file("form.yaml", &replaced(policy, &changes));
    dir.file("form.lua", &example("login/form.lua"));
    dir
}

fn with_envoy(app: SocketAddr, check: fn(SocketAddr)) {
    let dir = directory();
    let path = |file: &str| dir.0.join(file).display().to_string();
    let changes = [
        ("account.lua", &*path("form.lua")),
        ("login.yaml", &path("form.yaml")),
        (
            "{account: {header: x-account}}",
            "{username: {metadata: form, key: username}}",
        ),
        (
            "use_remote_address: true",
            "use_remote_address: true\n          skip_xff_append: true",
        ),
        // A busy machine can take Django longer than Envoy's default.
        ("{cluster: app}", "{cluster: app, timeout: 0s}"),
    ];
    let proxy = whole(&replaced(example("login/envoy.yaml"), &changes), app, None);
    check(proxy.envoy.listener);
}

fn assert_locks_accounts(proxy: SocketAddr) {
    let status = |name, password| login(name, password).status(proxy);
    assert_eq!([RIGHT; 7].map(|right| status("ann", right)), [302; 7]);
    let spellings = ["ann", "Ann", "+ann%09", "%61nn", "ann", "ann"];
    let statuses = spellings.map(|name| status(name, WRONG));
    assert_eq!(statuses, [200, 200, 200, 200, 200, 429]);
    for path in ["/accounts/%6cogin/", "/admin/login/?next=/", "/user/login"] {
        let mut elsewhere = login("ann", RIGHT);
        elsewhere.path = path;
        elsewhere.forwarded_for = "192.0.2.2";
        assert_eq!(elsewhere.status(proxy), 429, "{path}");
    }

    // Names that the script does not read share five more failures.
    let unread = [
        "x&username=ann",
        "ann&user%6eame=y",
        "%EF%BD%81nn",
        "",
        "a+b",
    ];
    assert_eq!(unread.map(|name| status(name, WRONG)), [200; 5]);
    assert_eq!(status("z&username=ann", RIGHT), 429);
    let mut multipart = login("bob", RIGHT);
    multipart.content_type = "multipart/form-data; boundary=x";
    assert_eq!(multipart.status(proxy), 429);
    assert_eq!(status("bob", RIGHT), 302);
}

fn assert_tells_clients_apart(proxy: SocketAddr) {
    for number in 0..50 {
        assert_eq!(login(&format!("user{number}"), WRONG).status(proxy), 200);
    }
    let mut bob = login("bob", RIGHT);
    assert_eq!(bob.status(proxy), 429);
    bob.forwarded_for = "192.0.2.2, 192.0.2.1";
    assert_eq!(bob.status(proxy), 429);
    bob.forwarded_for = "192.0.2.2";
    assert_eq!(bob.status(proxy), 302);

    // Only the balancer can name a client.
    let mut direct = login("bob", RIGHT);
    direct.peer = Ipv4Addr::LOCALHOST;
    assert_eq!(direct.status(proxy), 302);
}

fn assert_admits_parallel_logins(proxy: SocketAddr) {
    assert_eq!(login("bob", RIGHT).in_parallel(proxy), [302; 20]);
}

fn assert_checks_five_parallel_guesses(proxy: SocketAddr) {
    let statuses = login("cat", WRONG).in_parallel(proxy);
    assert_eq!(statuses[..5], [200; 5]);
    assert_eq!(statuses[5..], [429; 15]);
}

fn follow(with_proxy: WithProxy, app: SocketAddr) {
    with_proxy(app, assert_locks_accounts);
    with_proxy(app, assert_tells_clients_apart);
    with_proxy(app, assert_admits_parallel_logins);
    with_proxy(app, assert_checks_five_parallel_guesses);
}

fn follow_with_django(with_proxy: WithProxy) {
    let python = std::env::var("DJANGO_PYTHON").expect("DJANGO_PYTHON: run ./tools/suite login");
    let dir = Scratch::new();
    let mut command = Command::new(python);
    command.arg(source_root().join("examples/login/tests/django_site.py"));
    command.arg(dir.0.join("users.sqlite"));
    let django = Process::start("django", command, &dir.0, "run ./tools/suite login").unwrap();
    let line = django.log_line("listening on port");
    let port = line.trim().rsplit(' ').next().unwrap();
    let app = (Ipv4Addr::LOCALHOST, port.parse().unwrap()).into();
    follow(with_proxy, app);
}

#[test]
fn the_guide_shows_the_example_s_files() {
    assert_eq!(NGINX.as_written(), example("login/nginx-form.conf"));
}

#[test]
fn envoy_counts_a_form_s_failures() {
    follow(with_envoy, Backend::start().0.address());
}

#[test]
#[ignore = "needs Django: ./tools/suite login"]
fn envoy_protects_django() {
    follow_with_django(with_envoy);
}

/// `tools/nginx-module test` skips modules of this name, and says so, where nginx has no Lua.
mod lua {
    use super::*;

    fn with_nginx(app: SocketAddr, check: fn(SocketAddr)) {
        let lua = std::env::var("GABION_LUA").expect("GABION_LUA: run tools/nginx-module test");
        let installed = |module: &str| format!("{lua}/usr/lib/nginx/modules/{module}");
        let search = format!("http {{ lua_package_path '{lua}/usr/share/lua/5.1/?.lua;;';");
        let changes = [
            ("/etc/nginx/", ""),
            ("modules/ndk_http", &installed("ndk_http")),
            ("modules/ngx_http_lua", &installed("ngx_http_lua")),
            ("http {", &search),
        ];
        let text = replaced(NGINX.as_written(), &changes);
        let nginx = Nginx::start_in(directory(), &text, app);
        check(nginx.address);
    }

    #[test]
    fn nginx_counts_a_form_s_failures() {
        follow(with_nginx, Backend::start().0.address());
    }

    #[test]
    #[ignore = "needs Django: ./tools/suite login"]
    fn nginx_protects_django() {
        follow_with_django(with_nginx);
    }
}
