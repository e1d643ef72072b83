//! The login guide's configurations, on sites with a front controller and a general rule.

use crate::common::server::{Folder, Nginx, check_in, tcp_port};
use crate::http::Connection;
use crate::start::guide::{blocks_of, http_of};

const PAGES: [&str; 2] = ["guides/login.md", "reference/nginx.md"];
/// `ann:right` and `ann:wrong`.
const RIGHT: &str = "Authorization: Basic YW5uOnJpZ2h0\r\n";
const WRONG: &str = "Authorization: Basic YW5uOndyb25n\r\n";

fn block(language: &str, mark: &str) -> String {
    let mut all = PAGES.iter().flat_map(|page| blocks_of(page, language));
    all.find(|block| block.contains(mark)).expect(mark)
}

/// The guide's server with `policy`, and `site` in place of its location. `APP` passes a request to
/// an application that answers a wrong password with `failure`.
fn start(policy: &str, more: &str, site: &str, failure: u16) -> Nginx {
    let location = "location / { proxy_pass http://127.0.0.1:3000; }";
    let mut guide = http_of(&block("nginx", "gabion_rules_file")).to_owned();
    if policy == "login_address" {
        guide = guide.replace("gabion_bind account $remote_user;", "");
    }
    assert!(guide.contains(location), "{guide}");
    let app = tcp_port();
    let http = format!(
        "{} {more} gabion_limit_rule general $remote_addr rate=1000r/w;
         server {{ listen 127.0.0.1:{app};
             if ($http_authorization ~ YW5uOnJpZ2h0) {{ return 204; }} return {failure}; }}",
        (guide.replace("listen 8000;", "listen 127.0.0.1:PORT; root DIR/html;"))
            .replace(location, &format!("gabion_limit general; {site}"))
            .replace("APP", &format!("proxy_pass http://127.0.0.1:{app};"))
    );
    let folder = Folder::new();
    folder.write("login.yaml", &block("yaml", policy));
    folder.write("users", "ann:{PLAIN}right\n");
    let (_, printed) = check_in(&folder, &http);
    assert!(!printed.contains("[warn]"), "{printed}");
    Nginx::start_in(folder, "1", &http)
}

/// The attempts that pass before the first denial.
fn attempts(nginx: &Nginx, line: &str, headers: &str) -> usize {
    let headers = format!("{headers}Content-Length: 0\r\n");
    let answer = || Connection::open(nginx.port)?.request(line, &headers);
    let passes = |_: &_| answer().expect("an answer").status != 429;
    (0..30).take_while(passes).count()
}

#[test]
fn five_wrong_passwords_are_checked_however_the_login_is_reached() {
    for site in [
        "location / { APP }",
        "location /login { rewrite ^ /api$uri break; APP }",
        "location / { rewrite ^ /index.php last; } location = /index.php { APP }",
        "location / { try_files $uri /index.php; } location = /index.php { APP }",
        "location / { try_files $uri @app; } location @app { APP }",
        "location / { proxy_intercept_errors on; error_page 401 /x.txt; APP }
         location = /x.txt { }",
    ] {
        let nginx = start("login_account", "", site, 401);
        assert_eq!(attempts(&nginx, "POST /login", RIGHT), 30, "{site}");
        assert_eq!(attempts(&nginx, "POST /other", WRONG), 30, "{site}");
        let line = "POST //x/../%6cogin?next=/";
        assert_eq!(attempts(&nginx, line, WRONG), 5, "{site}");
    }
}

#[test]
fn a_failure_counts_although_an_error_page_changes_its_status() {
    let site = "location / { proxy_intercept_errors on; error_page 401 =200 /x.txt; APP }
        location = /x.txt { }";
    let nginx = start(
        "login_account",
        &block("nginx", "upstream_status"),
        site,
        401,
    );
    assert_eq!(attempts(&nginx, "POST /login", RIGHT), 30);
    assert_eq!(attempts(&nginx, "POST /login", WRONG), 5);
}

#[test]
fn basic_authentication_is_limited_on_every_page() {
    let site = "auth_basic site; auth_basic_user_file DIR/users; location / { APP }";
    let nginx = start("basic_account", "", site, 401);
    assert_eq!(attempts(&nginx, "GET /a", RIGHT), 30);
    assert_eq!(attempts(&nginx, "GET /a", WRONG), 10);
}

#[test]
fn an_error_page_neither_hides_a_failure_nor_checks_a_denied_guess() {
    let basic = "auth_basic site; auth_basic_user_file DIR/users; location / { APP }";
    let site =
        format!("{basic} error_page 401 =200 /x.txt; location = /x.txt {{ auth_basic off; }}");
    let nginx = start(
        "basic_account",
        &block("nginx", "upstream_status"),
        &site,
        401,
    );
    assert_eq!(attempts(&nginx, "GET /a", RIGHT), 30);
    assert_eq!(attempts(&nginx, "GET /a", WRONG), 10);

    let site = format!("{basic} error_page 429 /x.txt; location = /x.txt {{ }}");
    let nginx = start("basic_account", "", &site, 401);
    let status = |headers| nginx.get_with("/a", headers).status;
    assert_eq!([WRONG; 12].map(status), [401; 12]);
    assert_eq!(status(RIGHT), 401);
    assert_eq!(nginx.log().matches("password mismatch").count(), 10);
}

#[test]
fn a_form_is_limited_by_address() {
    let nginx = start("login_address", "", "location / { APP }", 200);
    assert_eq!(attempts(&nginx, "GET /login", ""), 30);
    assert_eq!(attempts(&nginx, "POST /login", ""), 20);
}
