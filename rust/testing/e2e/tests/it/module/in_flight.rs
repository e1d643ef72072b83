//! Rules that last until the response: slots, reservations and charges by status.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};

use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster, listener, module_filter, route};
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::wait_for;
use serde_json::json;

use crate::module::proxy::{Backend, Proxy, per_user, plain_listener};

/// Envoy in front of an upstream that answers only when the test does.
pub(crate) struct Held(pub(crate) Proxy, TcpListener);

impl Held {
    pub(crate) fn start(yaml: &str) -> Self {
        Self::behind(plain_listener(ANY_PORT, yaml))
    }

    pub(crate) fn behind(listener: serde_json::Value) -> Self {
        let upstream = TcpListener::bind(ANY_PORT).unwrap();
        let cluster = cluster("upstream", upstream.local_addr().unwrap(), false);
        Held(Proxy::start(&bootstrap(&[listener], &[cluster])), upstream)
    }

    /// Sends a request for `ann`, and returns both ends once the upstream has it.
    pub(crate) fn open(&self) -> (Connection, TcpStream) {
        (self.send("/", ""), self.accept().0)
    }

    /// Sends a request for `ann`, with further headers.
    pub(crate) fn send(&self, path: &str, headers: &str) -> Connection {
        let mut client = Connection::to(self.0.envoy.listener).unwrap();
        (client.send(&[path], &format!("x-user: ann\r\n{headers}"))).unwrap();
        client
    }

    /// The upstream's end of the next request, and its first line.
    pub(crate) fn accept(&self) -> (TcpStream, String) {
        self.1.set_nonblocking(true).unwrap();
        let (server, _) = gabion_testkit::wait::until("the request", || self.1.accept().ok());
        let lines = BufReader::new(&server).lines().map(Result::unwrap);
        let mut head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        (server, head.swap_remove(0))
    }
}

pub(crate) const HEAD: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n";

#[test]
fn a_slot_lasts_until_the_body_ends_or_the_client_leaves() {
    let held = Held::start(&format!(
        "admin_bind: 127.0.0.1:0\n{}",
        per_user("concurrency: 1")
    ));
    let (mut client, mut server) = held.open();
    write!(server, "{HEAD}content-length: 2\r\n\r\na").unwrap();
    assert_eq!(client.receive_head().unwrap().status, 200);
    assert_eq!(held.0.as_user("ann").status, 429);
    let is_free =
        || held.0.json("/explain?domain=edge&descriptor=user=ann")["answer"]["code"] == "OK";
    assert!(!is_free());
    write!(server, "b").unwrap();
    wait_for("the end of the body to free the slot", is_free);
    let (client, _server) = held.open();
    assert_eq!(held.0.as_user("ann").status, 429);
    drop(client);
    wait_for("the client's leaving to free the slot", is_free);
}

#[test]
fn a_reservation_holds_its_estimate_and_is_charged_the_real_cost() {
    let rule = per_user("rate: 10r/d, burst: 1000, reserve: true");
    let held = Held::start(&format!(
        "estimate: 600\ncost: {{response_header: x-tokens}}\n{rule}"
    ));
    let (mut client, mut server) = held.open();
    assert_eq!(held.0.as_user("ann").status, 429);
    write!(server, "{HEAD}x-tokens: 149.2\r\ncontent-length: 0\r\n\r\n").unwrap();
    assert_eq!(
        client.receive().unwrap().number("x-ratelimit-remaining"),
        400
    );
    let (mut client, mut server) = held.open();
    let cost = "many example_live_9f8e7d6c5b4a39281706";
    write!(
        server,
        "{HEAD}x-tokens: {cost}\r\ncontent-length: 0\r\n\r\n"
    )
    .unwrap();
    assert_eq!(
        client.receive().unwrap().number("x-ratelimit-remaining"),
        250
    );
    assert!(
        held.0
            .envoy
            .process
            .log_line("cost_invalid")
            .contains("many ***")
    );
    let denied = held.0.as_user("ann");
    assert_eq!(denied.status, 429, "the estimate was charged");
}

#[test]
fn a_budget_can_count_the_bytes_of_responses() {
    let backend = Backend::start();
    let rule = per_user("rate: 1r/d, burst: 100, reserve: true");
    let proxy = backend.plain(&format!("estimate: 0\ncost: response_bytes\n{rule}"));
    let bytes = proxy.as_user("bob").body.len() as u64;
    assert_eq!(
        [0; 3].map(|_| proxy.remaining("ann")),
        [100, 100 - bytes, 100 - 2 * bytes]
    );
}

#[test]
fn only_the_listed_statuses_are_charged_in_the_domain_of_the_route() {
    let yaml = "
domain: off
limits:
- {name: other, domain: edge, match: request, descriptors: [{key: peer}], rate: 1r/d, burst: 1}
- {name: logins, domain: login, match: request, descriptors: [{key: peer}], rate: 1r/d, burst: 2,
   charge: {after: response, status: [401]}}";
    let (backend, routes) = (Backend::start(), [route("/", "domain: login")]);
    let proxy = Proxy::start(&backend.behind(&[listener(
        ANY_PORT,
        &[module_filter(yaml)],
        &routes,
        json!({}),
    )]));
    let statuses = ["200", "401", "200", "403", "401", "200"]
        .map(|s| proxy.get("/", &[("x-answer", s)]).status);
    assert_eq!(statuses, [200, 401, 200, 403, 401, 429]);
}

#[test]
fn a_client_that_claims_to_speak_grpc_is_still_charged_for_failures() {
    let yaml = "limits: [{name: logins, domain: a, match: request, descriptors: [{key: peer}],
        rate: 1r/d, burst: 2, charge: {after: response, status: [401]}}]";
    let refusal = json!({"match": {"prefix": "/"}, "direct_response": {"status": 401}});
    let listener = listener(ANY_PORT, &[module_filter(yaml)], &[refusal], json!({}));
    let proxy = Proxy::start(&Backend::start().behind(&[listener]));
    let answers = [0; 3].map(|_| proxy.get("/", &[("content-type", "application/grpc")]));
    let codes = answers.each_ref().map(|each| each.number("grpc-status"));
    assert_eq!(codes, [16, 16, 8]);
}

// spec: pol-22
#[test]
fn a_grpc_status_in_the_trailers_is_charged() {
    let rule = per_user("rate: 1r/d, burst: 1, charge: {after: response, status: [401]}");
    let upstream = TcpListener::bind(ANY_PORT).unwrap();
    let mut cluster = cluster("upstream", upstream.local_addr().unwrap(), false);
    cluster["http_protocol_options"] = json!({"enable_trailers": true});
    let held = Held(
        Proxy::start(&bootstrap(&[plain_listener(ANY_PORT, &rule)], &[cluster])),
        upstream,
    );
    for code in [0, 5, 16] {
        let (mut client, mut server) = held.open();
        let head = "content-type: application/grpc\r\ntransfer-encoding: chunked";
        write!(
            server,
            "{HEAD}{head}\r\n\r\n1\r\na\r\n0\r\ngrpc-status: {code}\r\n\r\n"
        )
        .unwrap();
        assert_eq!(client.receive().unwrap().status, 200);
    }
    assert_eq!(held.0.as_user("ann").status, 429);
}
