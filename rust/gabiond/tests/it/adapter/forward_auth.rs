//! The forward-auth endpoint, called as a proxy would call it.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;

use gabion_testkit::raw::{Connection, Response};

use crate::common::*;

pub(crate) const LISTEN: &str =
    "forward_auth_bind: 127.0.0.1:0\nforward_auth: {trusted_proxies: [127.0.0.1]}\n";
const PER_IP: &str = "limits:
- {name: ip, domain: edge, match: request, descriptors: [{key: remote_address}], rate: 2r/h}\n";

/// [`LISTEN`] with more keys in the section.
fn listen(keys: &str) -> String {
    LISTEN.replace("]}", &format!("], {keys}}}"))
}

fn address(member: &Member) -> SocketAddr {
    member.ports.get("forward_auth").unwrap()
}

/// The headers for a request such as `192.0.2.1 GET /`.
pub(crate) fn describing(request: &str) -> String {
    let [client, method, uri] = Vec::from_iter(request.split(' '))[..] else {
        panic!("{request}");
    };
    format!(
        "X-Forwarded-For: {client}\r\nX-Forwarded-Method: {method}\r\nX-Forwarded-Uri: {uri}\r\n"
    )
}

fn send(member: &Member, line: &str, headers: &str) -> Response {
    let mut connection = Connection::to(address(member)).unwrap();
    connection.request(line, headers).unwrap()
}

fn ask_with(member: &Member, request: &str, more: &str) -> Response {
    send(member, "GET /", &(describing(request) + more))
}

fn ask(member: &Member, request: &str) -> u16 {
    ask_with(member, request, "").status
}

fn refused(member: &Member, cause: &str) -> f64 {
    member.metric(&format!("gabion_fail_open_total cause={cause}"))
}

#[test]
fn all_three_listeners_give_the_same_answer_from_one_counter() {
    let member = Member::start(&format!(
        "{LISTEN}json_bind: 127.0.0.1:0\nresponse_headers: [always, all]\nlimits:
- {{name: ip, domain: edge, descriptors: [{{key: remote_address}}], rate: 3r/h, raw_body: '<no/>',
   raw_body_type: text/xml, raw_headers: {{x-why: busy, content-language: en}}}}"
    ));
    let request = "192.0.2.1 GET /";
    let grpc = "edge remote_address=192.0.2.1";
    let json = || {
        let entries = json!([{"key": "remote_address", "value": "192.0.2.1"}]);
        let body = json!({"domain": "edge", "descriptors": [{"entries": entries}]}).to_string();
        let address = member.ports.get("json").unwrap();
        block_on(gabion_testkit::http::post(address, "/json", &body)).unwrap()
    };
    let allowed = ask_with(&member, request, "");
    assert_eq!((allowed.status, &*allowed.body), (200, ""));
    assert_eq!(allowed.number("x-ratelimit-remaining"), 2);
    assert_eq!(json().header("x-ratelimit-remaining"), Some("1"));
    assert_eq!(member.left(grpc), 0);
    let expected = member.hit(grpc);
    let denied = ask_with(&member, request, "");
    let json = json();
    assert_eq!(
        (denied.status, &*denied.body, json.status),
        (429, "<no/>", 429)
    );
    assert_eq!(headers(&expected).len(), 10);
    for (name, value) in headers(&expected) {
        let in_json = match &*name {
            "content-type" => Some("application/json"),
            "content-language" => None,
            // These count down.
            "retry-after" | "x-ratelimit-reset" | "ratelimit" => {
                assert!(denied.header(&name).and(json.header(&name)).is_some());
                continue;
            }
            _ => Some(&*value),
        };
        assert_eq!(denied.header(&name), Some(&*value), "{name}");
        assert_eq!(json.header(&name), in_json, "{name}");
    }
    assert_eq!(member.metric("gabion_requests_total decision=denied"), 3.0);
}

#[test]
fn each_kind_of_rule_counts_a_request_once() {
    let member = Member::start(&format!(
        "{}attributes: {{client: {{client_address: {{trusted_proxies: [10.0.0.0/8]}}}}}}\nlimits:
- {{name: other, domain: other, descriptors: [{{key: user}}], rate: 9r/h}}
- {{name: user, domain: edge, descriptors: [{{key: user}}], rate: 9r/h}}
- {{name: pair, domain: edge, descriptors: [{{key: host}}, {{key: user}}], rate: 9r/h}}
- {{name: any, domain: edge, match: request, descriptors: [{{key: user, fallback: x}}], rate: 9r/h}}
- {{name: trial, domain: edge, descriptors: [{{key: method}}], rate: 1r/h, mode: dry_run}}
- {{name: client, domain: edge, match: request, descriptors: [{{key: client}}], rate: 2r/h,
   log: {{message: too fast, fields: [client, path, host]}}}}",
        listen("domain: edge, headers: {user: X-User}, reject_status: 503")
    ));
    let more = "X-Forwarded-Host: Shop.Example:443\r\nX-User: ann\r\n";
    let status = |hops| ask_with(&member, &format!("{hops} GET /a/../b%0a?c"), more).status;
    let hops = [
        "192.0.2.1",
        "1.1.1.1,192.0.2.1,10.0.0.1",
        "10.0.0.1,192.0.2.1",
    ];
    assert_eq!(hops.map(status), [200, 200, 503]);
    for (rule, hits) in [("other", 0.0), ("user", 2.0), ("pair", 2.0), ("any", 2.0)] {
        let domain = if rule == "other" { rule } else { "edge" };
        let series = format!("gabion_rule_hits_total domain={domain},rule={rule}");
        assert_eq!(member.metric(&series), hits, "{rule}");
    }
    member.log_line("would be denied");
    let line = member.log_line("too fast");
    line.assert_contains_all(&["192.0.2.1", "/b\\", "shop.example"]);
    assert_eq!(member.metric("gabion_unmatched_descriptors_total"), 0.0);
}

#[test]
fn only_the_proxy_s_own_values_describe_a_request() {
    let rules = PER_IP.replace("rate:", "only_if: [{path: /login, method: POST}], rate:");
    let member = Member::start(&format!("{LISTEN}storage: {{max_key_bytes: 64}}\n{rules}"));
    let own = describing("192.0.2.1 POST /login");
    assert_eq!(
        [(); 2].map(|()| send(&member, "GET /", &own).status),
        [200; 2]
    );
    for line in ["GET /healthcheck", "PUT /x?path=/", "HEAD /", "OPTIONS *"] {
        assert_eq!(send(&member, line, &own).status, 429, "{line}");
    }
    let many = "X-Padding: a\r\n".repeat(1_000);
    let long = format!("X-Forwarded-For: {}\r\n", "a".repeat(2 << 20));
    for before in [describing("192.0.2.2 GET /"), many, long] {
        assert_eq!(send(&member, "GET /", &(before + &own)).status, 429);
    }
    let mut connection = Connection::to(address(&member)).unwrap();
    let start = b"GET / HTTP/1.1\r\nX-Forwarded-For: \xff\r\nX-Forwarded-Host: \xfe\r\n";
    let call = [start, own.as_bytes(), b"\r\n"].concat();
    connection.send_raw(&call).unwrap();
    assert_eq!(connection.receive().unwrap().status, 429);
}

#[test]
fn an_oversized_call_is_read_to_its_end_and_rejected() {
    let member = Member::start(&format!(
        "{LISTEN}server: {{max_header_bytes: 1k}}\n{PER_IP}"
    ));
    let long = format!("X-Padding: {}\r\n", "a".repeat(16 << 20));
    for padding in [long, "A: b\r\n".repeat(1_100)] {
        let response = ask_with(&member, "192.0.2.1 GET /", &padding);
        assert_eq!(response.status, 431);
        // Otherwise a proxy would lose the next call that it sends on this connection.
        assert_eq!(response.header("connection"), Some("close"));
    }
    wait_for("both are counted", || refused(&member, "too_large") == 2.0);
    member.log_line("forward fewer headers");
}

#[test]
fn an_untrusted_caller_charges_nothing_and_is_reported() {
    let member = Member::start(&format!("{}{PER_IP}", LISTEN.replace("0.1]", "0.2]")));
    for client in ["192.0.2.1", "192.0.2.1,127.0.0.2"] {
        assert_eq!(ask(&member, &format!("{client} GET /")), 403);
    }
    assert_eq!(member.counts("ip")["allowed"], 0);
    assert_eq!(refused(&member, "untrusted_forwarded"), 2.0);
    let line = member.log_line("not in forward_auth.trusted_proxies");
    line.assert_contains_all(&["WARN", "127.0.0.1:"]);
    assert_eq!(send(&member, "GET /healthcheck", "").body, "OK");
    member.reload(&format!("{PORTS}{LISTEN}{PER_IP}"));
    assert_eq!(ask(&member, "192.0.2.1 GET /"), 200);
    member.reload(&format!("{PORTS}{PER_IP}"));
    assert_eq!(ask(&member, "192.0.2.1 GET /"), 500);
    member.log_line("a reload removed forward_auth");
}

#[test]
fn a_proxy_that_omits_a_header_is_told_which() {
    let member = Member::start(&format!("{LISTEN}{PER_IP}"));
    for name in ["X-Forwarded-For", "X-Forwarded-Method", "X-Forwarded-Uri"] {
        let headers = describing("192.0.2.1 GET /").replace(name, "X-Other");
        let response = send(&member, "GET /", &headers);
        assert_eq!(response.status, 422);
        response.body.assert_contains(name);
    }
    assert_eq!(ask(&member, "192.0.2.1,unknown GET /"), 422);
    assert_eq!(refused(&member, "no_descriptors"), 4.0);
    member.log_line("the proxy must end X-Forwarded-For");
}

#[test]
fn rules_that_need_the_end_of_a_request_hold_nothing_and_are_warned_about() {
    let rule = "domain: edge, match: request, descriptors: [{key: peer}]";
    let config = format!(
        "{LISTEN}exact_timeout_min: 2m\nlimits:
- {{name: open, {rule}, concurrency: 1}}
- {{name: failed, {rule}, rate: 1r/h, pace: exact, charge: {{after: response, status: [401]}}}}
- {{name: tokens, {rule}, rate: 4r/h, pace: exact, reserve: true}}
- {{name: paced, {rule}, rate: 1r/h, burst: 9, delay: 5}}
- {{name: turns, {rule}, rate: 99r/h, queue: {{size: 1, timeout: 1ms, fair_by: team}}}}
- {{name: plan, domain: edge, match: request, descriptors: [{{key: plan}}], rate: 1r/h}}"
    );
    let warnings = [
        "open: forward auth never sees the end of a request",
        "failed: forward auth never sees the response",
        "tokens: forward auth never sees the real cost",
        "paced: forward auth makes the proxy wait for this rule's delay",
        "forward auth has no attribute plan, so it skips",
        "forward auth has no attribute team, so all its waiters share one turn",
    ];
    check(&config).unwrap().assert_contains_all(&warnings);
    let member = Member::start(&config);
    member.log_line(warnings[0]).assert_contains("WARN");
    let statuses = [(); 5].map(|()| ask(&member, "192.0.2.1 GET /"));
    assert_eq!(statuses, [200, 200, 200, 200, 429]);
    assert_eq!(member.counts("tokens")["denied"], 1);
    member.hit("edge peer=192.0.2.2,status=401");
    assert_eq!(ask(&member, "192.0.2.2 GET /"), 429, "others can charge it");
}

#[test]
fn an_exact_rule_holds_under_a_burst_at_several_members() {
    let rules = PER_IP.replace("2r/h", "5r/h, pace: exact");
    let members = cluster::<3>(&format!("{LISTEN}exact_timeout_min: 2m\n{rules}"));
    crate::reference::exact::await_owners(&members, 1);
    let connect = |member| Connection::to(address(member)).unwrap();
    let mut calls = Vec::from_iter(members.iter().cycle().take(24).map(connect));
    for call in &mut calls {
        call.send(&["/"], &describing("192.0.2.1 GET /")).unwrap();
    }
    let statuses = calls.iter_mut().map(|call| call.receive().unwrap().status);
    assert_eq!(statuses.filter(|status| *status == 200).count(), 5);
    assert!(crate::reference::exact::asked(&members) >= 5);
}

#[test]
fn a_call_in_progress_is_answered_at_shutdown() {
    let mut member = Member::start(&format!("{LISTEN}drain_timeout: 10m\n{PER_IP}"));
    let _silent = TcpStream::connect(address(&member)).unwrap();
    let [mut half, mut idle] = [(); 2].map(|()| Connection::to(address(&member)).unwrap());
    half.send_raw("GET / HTTP/1.1\r\n").unwrap();
    assert_eq!(idle.get("/healthcheck").unwrap().status, 200);
    let open = member.metric("gabion_port_connections port=forward_auth");
    assert_eq!(open, 3.0);
    wait_for("gabiond reads the start of the call", || {
        has_read_everything(address(&member))
    });
    member.terminate();
    assert!(idle.receive().is_err(), "an idle connection is closed");
    half.send_raw(&(describing("192.0.2.1 GET /") + "\r\n"))
        .unwrap();
    assert_eq!(half.receive().unwrap().status, 200);
    assert!(member.wait().success());
}

/// Whether no connection to `server` has bytes that are undelivered or unread.
fn has_read_everything(server: SocketAddr) -> bool {
    let port = format!(":{:04X}", server.port());
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    sockets.lines().all(|line| {
        let fields = Vec::from_iter(line.split_whitespace());
        let [_, local, remote, _, queues, ..] = fields[..] else {
            panic!("not a socket: {line}");
        };
        let is_ours = local.ends_with(&port) || remote.ends_with(&port);
        !is_ours || queues == "00000000:00000000"
    })
}

#[test]
fn a_unix_socket_trusts_whoever_may_open_it() {
    let scratch = Scratch::new();
    let path = scratch.0.join("auth.sock");
    let bind = format!("forward_auth_bind: 'unix:{}'\n", text(&path));
    let mut member = Member::start(&format!("{bind}forward_auth: {{}}\n{PER_IP}"));
    let mut connection = Connection::over(UnixStream::connect(&path).unwrap());
    let headers = describing("192.0.2.1 GET /");
    let statuses = [(); 3].map(|()| connection.request("GET /", &headers).unwrap().status);
    assert_eq!(statuses, [200, 200, 429]);
    member.shut_down();
    assert!(!path.exists());
}

#[test]
fn mistakes_in_the_settings_are_errors_with_a_place() {
    let two = format!("{PER_IP}- {{name: b, domain: b, descriptors: [{{key: k}}], rate: 1r/h}}\n");
    let error = check(&format!("{LISTEN}{two}")).unwrap_err();
    error.assert_contains("forward_auth.domain: this key is required; write one of: b, edge");
    for (settings, error) in [
        (listen("domain: egde"), "forward_auth.domain"),
        (listen("reject_status: 200"), "outside 400 to 599"),
        (listen("reject_status: 502"), "no verdict"),
        (listen("headers: {user: 'a b'}"), "headers.user: expected"),
        (listen("headers: {status: a}"), "would skip the rules"),
        (listen("header: {}"), "unknown key"),
        (LISTEN.replace("[127.0.0.1]", "[]"), "list the proxies"),
        (LISTEN.replace("0.1]", "0.1/8]"), "trusted_proxies"),
        ("\nforward_auth_bind: :80\n".into(), "requires the section"),
        (
            format!("envoy_bind: :8081\n{}", LISTEN.replace(":0", ":8081")),
            "beside envoy_bind",
        ),
    ] {
        let output = check(&format!("{settings}{PER_IP}")).unwrap_err();
        output.assert_contains_all(&["g.yaml:2:", error]);
    }
}

/// `limit-rpm: 60` with the default multiplier is `limit_req burst=300 nodelay`, which admits 301.
#[test]
fn the_example_for_ingress_nginx_does_what_its_annotations_did() {
    let guide = source("docs/guides/migrate-ingress-nginx.md");
    let mut blocks = guide.split("```").filter_map(|b| b.strip_prefix("yaml\n"));
    let policy = blocks.find(|block| block.starts_with("limits:")).unwrap();
    let config = listen("reject_status: 503") + policy;
    check(&config).unwrap().assert_contains("ok, 1 rule");
    let member = Member::start(&config);
    let status = |client, host| {
        let host = format!("X-Forwarded-Host: {host}\r\n");
        ask_with(&member, &format!("{client} GET /api/x"), &host).status
    };
    let start = std::time::Instant::now();
    let admitted = (0..1_000).take_while(|_| status("198.51.100.1", "shop.example") == 200);
    let admitted = admitted.count() as u64;
    let refilled = start.elapsed().as_secs();
    assert!((301..=301 + refilled).contains(&admitted), "{admitted}");
    wait_for("a 503", || status("198.51.100.1", "shop.example") == 503);
    let allowed = member.counts("shop_rpm")["allowed"].clone();
    assert_eq!(status("198.51.100.1", "other.example"), 200);
    assert_eq!(status("192.0.2.9", "shop.example"), 200);
    assert_eq!(
        member.counts("shop_rpm")["allowed"],
        allowed,
        "both are exempt"
    );
}

// spec: ban-22
#[test]
fn a_ban_says_that_only_a_cdn_has_named_its_client() {
    for (peer, status) in [("198.51.100.7", 200), ("203.0.113.9", 429)] {
        let member = Member::start(&format!("observe: {{sample: 1}}\n{LISTEN}{PER_IP}"));
        let request = format!("{peer} GET /");
        ask_with(&member, &request, "X-Azure-ClientIP: 203.0.113.9\r\n");
        let said = member.post("/ban?client=203.0.113.0/24&for=1h&confirm=true");
        assert_eq!(ask(&member, &request), status);
        assert_eq!(said.to_string().contains("; but"), status == 200, "{said}");
    }
}
