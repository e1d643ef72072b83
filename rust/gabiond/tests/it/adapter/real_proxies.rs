//! The recipes in `examples/forward-auth`, through real proxies. `tools/proxy-test` runs these.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use gabion_testkit::port::reserve;
use gabion_testkit::process::Process;
use gabion_testkit::raw::{Connection, Response};
use gabion_testkit::upstream::Upstream;
use socket2::{Domain, Socket, Type};

use crate::common::*;

const DENIAL: &str = r#"{"error":"slow down"}"#;

struct Recipe {
    /// The variable with the program's path.
    variable: &'static str,
    arguments: &'static [&'static str],
    files: &'static [&'static str],
    /// Whether allowed responses get the rate-limit headers.
    shows_quota: bool,
    /// What it logs when gabiond fails its health check.
    unhealthy: &'static str,
    has_relay: bool,
}

/// Changes a file of a recipe, given its name and text.
type Edit<'e> = &'e dyn Fn(&str, String) -> String;

const TRAEFIK: Recipe = Recipe {
    variable: "TRAEFIK_BINARY",
    arguments: &["--configFile=traefik.yaml"],
    files: &["traefik/traefik.yaml", "traefik/routes.yaml"],
    shows_quota: false,
    unhealthy: "Health check failed",
    has_relay: true,
};
const CADDY: Recipe = Recipe {
    variable: "CADDY_BINARY",
    arguments: &["run"],
    files: &["Caddyfile"],
    shows_quota: true,
    unhealthy: "HTTP request failed",
    has_relay: true,
};
const HAPROXY: Recipe = Recipe {
    variable: "HAPROXY_BINARY",
    arguments: &["-f", "haproxy.cfg"],
    files: &["haproxy.cfg", "gabion.lua"],
    shows_quota: true,
    unhealthy: "is DOWN",
    has_relay: false,
};

/// A proxy between clients and an upstream, with its gabiond.
struct Site {
    proxy: Process,
    member: Member,
    address: SocketAddr,
    upstream: Upstream,
    _runtime: tokio::runtime::Runtime,
    _scratch: Scratch,
}

impl Site {
    /// With the recipe's timeouts, a busy machine could fail open in a test of something else.
    fn patient(recipe: &Recipe) -> Self {
        Self::edited(recipe, &|_, text| text)
    }

    /// As [`Site::patient`], with each file changed as a user would.
    fn edited(recipe: &Recipe, edit: Edit) -> Self {
        Self::start(recipe, &|name, text| {
            let text = edit(name, text).replace(" 1s", " 25s");
            text.replace("TIMEOUT_SECONDS = 1\n", "TIMEOUT_SECONDS = 25\n")
        })
    }

    /// Runs the recipe with the test's addresses.
    fn start(recipe: &Recipe, edit: Edit) -> Self {
        let program = std::env::var(recipe.variable);
        let program = program.unwrap_or_else(|_| panic!("set {}", recipe.variable));
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let upstream = runtime.block_on(Upstream::start()).unwrap();
        let [address, relay, gabiond] = [(); 3].map(|()| reserve().unwrap());
        let ports = [
            (":8000", address),
            (":8083", relay),
            (":8082", gabiond),
            (":3000", upstream.address()),
        ];
        let read = |name: &str| {
            let text = source(&format!("examples/forward-auth/{name}"));
            let text = edit(name, text).replace("0.0.0.0", "127.0.0.1");
            let own = |text: String, (port, to): &(&str, SocketAddr)| {
                text.replace(port, &format!(":{}", to.port()))
            };
            ports.iter().fold(text, own)
        };
        let config = read("gabiond.yaml").replace(":9090", ":0");
        // The tests read counters through gRPC.
        let config = config.replace("envoy_bind: off", "envoy_bind: 127.0.0.1:0");
        let member = Member::start_with(&config, &[]);
        let scratch = Scratch::new();
        wait_for("gabiond is ready", || member.get("/readyz").0 == 200);
        for name in recipe.files {
            scratch.file(name.rsplit('/').next().unwrap(), &read(name));
        }
        let mut command = Command::new(program);
        command.args(recipe.arguments).current_dir(&scratch.0);
        command.env("XDG_CONFIG_HOME", &scratch.0);
        command.env("XDG_DATA_HOME", &scratch.0);
        let mut proxy =
            Process::start("proxy", command, &scratch.0, "run tools/proxy-test").unwrap();
        let is_up = || {
            let status = |at| Some(Connection::to(at).ok()?.get("/healthcheck").ok()?.status);
            if recipe.has_relay {
                status(relay)?;
            }
            (status(address)? == 200).then_some(())
        };
        runtime.block_on(proxy.wait_until(PATIENCE, is_up)).unwrap();
        Self {
            proxy,
            member,
            address,
            upstream,
            _runtime: runtime,
            _scratch: scratch,
        }
    }

    /// Connects from the address 127.0.0.`client`.
    fn connect(&self, client: u8) -> TcpStream {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let from = SocketAddr::from(([127, 0, 0, client], 0));
        socket.bind(&from.into()).unwrap();
        socket.connect(&self.address.into()).unwrap();
        socket.into()
    }

    fn send(&self, client: u8, request: &[u8]) -> std::io::Result<Response> {
        let mut connection = Connection::over_tcp(self.connect(client)).unwrap();
        // A proxy may answer an oversized request before it has read all of it.
        let _ = connection.send_raw(request);
        connection.receive()
    }

    fn request(&self, client: u8, line: &str, headers: &str) -> Response {
        let response = self.send(client, &head(line, headers.as_bytes()));
        response.unwrap_or_else(|error| panic!("{line}: {error}\n{}", self.proxy.log()))
    }

    fn login(&self, client: u8) -> u16 {
        self.request(client, "POST /login", "").status
    }

    fn exhaust(&self, client: u8) {
        let statuses = [client; 4].map(|client| self.login(client));
        assert_eq!(statuses, [200, 200, 200, 429], "{}", self.proxy.log());
    }

    #[track_caller]
    fn assert_admits(&self, client: u8) {
        let request = head("POST /login", b"Content-Length: 4\r\n");
        let response = self.send(client, &[&request[..], b"body"].concat());
        let response = response.unwrap();
        assert_eq!((response.status, &*response.body), (200, "upstream\n"));
        assert_eq!(response.header("x-ratelimit-limit"), None);
    }
}

fn head(line: &str, headers: &[u8]) -> Vec<u8> {
    let start = format!("{line} HTTP/1.1\r\nHost: shop.example\r\n");
    [start.as_bytes(), headers, b"\r\n"].concat()
}

fn the_rule_s_rejection_reaches_the_client(recipe: &Recipe) {
    let site = Site::patient(recipe);
    let served = site.upstream.served();
    for remaining in ["2", "1", "0"] {
        let allowed = site.request(2, "POST /login?next=/", "");
        assert_eq!((allowed.status, &*allowed.body), (200, "upstream\n"));
        let expected = recipe.shows_quota.then_some(remaining);
        assert_eq!(allowed.header("x-ratelimit-remaining"), expected);
    }
    let denied = site.request(2, "POST /login", "");
    assert_eq!((denied.status, &*denied.body), (429, DENIAL));
    assert_eq!(denied.header("content-type"), Some("application/json"));
    assert_eq!(denied.header("x-limited-by"), Some("login"));
    assert_eq!(denied.number("x-ratelimit-limit"), 3);
    assert!((1..=3_600).contains(&denied.number("retry-after")));
    assert_eq!(site.upstream.served(), served + 3);
    assert_eq!(site.login(3), 200, "another client has its own counter");
    assert_eq!(site.request(2, "GET /login", "").status, 200);
    site.request(2, "GET /", "X-User: ann\r\n");
    assert_eq!(site.member.counts("per_user")["allowed"], 1);
    assert_eq!(site.member.left("edge user=ann*0"), 99);

    let body = "x".repeat(16 << 10);
    let config = site.member.config().replace(DENIAL, &body);
    let status = "forward_auth:\n  reject_status: 503\n";
    site.member
        .reload(&config.replace("forward_auth:\n", status));
    let denied = site.request(2, "POST /login", "");
    assert_eq!((denied.status, denied.body), (503, body));

    let host = "method: POST, host: shop.example";
    site.member.reload(&config.replace("method: POST", host));
    for (host, status) in [("SHOP.example.:80", 429), ("other.example", 200)] {
        let spoofed = "X-Forwarded-Host: third.example";
        let request = format!("POST /login HTTP/1.1\r\nHost: {host}\r\n{spoofed}\r\n\r\n");
        assert_eq!(site.send(2, request.as_bytes()).unwrap().status, status);
    }
}

fn a_client_cannot_choose_its_key_or_skip_a_rule(recipe: &Recipe) {
    let site = Site::patient(recipe);
    site.exhaust(2);
    let served = site.upstream.served();
    let many = String::from_iter((0..90).map(|n| format!("X-{n}: a\r\n")));
    for headers in [
        &b"X-Forwarded-For: 127.0.0.3\r\nX-Real-Ip: 127.0.0.3\r\nForwarded: for=127.0.0.3\r\n"[..],
        b"X-Forwarded-For: junk,\r\nX-Forwarded-For:\r\n",
        b"X-Forwarded-Uri: /\r\nX-Forwarded-Method: GET\r\nX-Forwarded-Prefix: /x\r\n",
        b"X_Forwarded_Uri: /\r\nStatus: 200\r\nContent-Type: application/grpc\r\n",
        b"Connection: X-Forwarded-For, X-Forwarded-Uri, X-Forwarded-Method\r\n",
        b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
          Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n",
        b"X-User: \xff\xfe\t%s{uri}\r\nX-Other: \xc3\x28\r\n",
        b"Content-Length: 0\r\nTE: trailers\r\n",
        many.as_bytes(),
    ] {
        let response = site.send(2, &head("POST /login", headers)).unwrap();
        assert_eq!(response.status, 429, "{}", headers.escape_ascii());
    }
    for line in [
        "POST /%6cogin",
        "POST //login",
        "POST /x/../login",
        "POST /x/%2e%2e/login",
        "POST /healthcheck/../login?/../healthcheck",
        "POST /login?path=/&status=200&domain=other&%zz",
        "POST /login%ff%3f",
        "POST http://shop.example/login",
        "post /login",
    ] {
        assert_eq!(site.request(2, line, "").status, 429, "{line}");
    }
    let hostless = site.send(2, b"POST /login HTTP/1.0\r\n\r\n").unwrap();
    assert_eq!(hostless.status, 429);
    hang_up_on_logins(&site);
    assert_eq!(site.upstream.served(), served);
    site.exhaust(3); // nothing was charged to the address that the headers named
}

/// Hanging up must not cut a check short and let the request through.
fn hang_up_on_logins(site: &Site) {
    for _ in 0..20 {
        let mut stream = site.connect(2);
        stream.write_all(&head("POST /login", b"")).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let response = Connection::over_tcp(stream).unwrap().receive();
        assert!(!response.is_ok_and(|response| response.body == "upstream\n"));
    }
}

/// The proxy or gabiond may refuse these requests in any way, but must not pass them on.
fn an_oversized_or_malformed_request_is_not_admitted(recipe: &Recipe) {
    let site = Site::edited(recipe, &trust_the_balancer);
    let config = site.member.config().replace("1000r/h", "1r/h");
    site.member.reload(&config);
    assert_eq!(site.request(2, "GET /", "").status, 200);
    let served = site.upstream.served();
    let mut requests = Vec::new();
    // Around the proxies' own limits: HAProxy's buffer, and Go's 1 MiB plus 4 KiB.
    let near = |limit: usize| (limit - 1_200..limit + 200).step_by(100);
    let sizes = near(64 << 10).chain(near(1_052_672)).chain([500_000]);
    for padding in sizes.map(|size| "a".repeat(size)) {
        requests.push(head(&format!("GET /{padding}"), b""));
        requests.push(head(&format!("GET /?{padding}"), b""));
        for name in ["X-User", "X-Forwarded-For"] {
            requests.push(head("GET /", format!("{name}: {padding}\r\n").as_bytes()));
        }
    }
    requests.push(head(&format!("GET /{}", "é".repeat(400_000)), b""));
    for lines in [95, 101, 2_000, 90_000] {
        requests.push(head("GET /", &b"X-User: a\r\n".repeat(lines)));
    }
    for byte in [0, 1, b'\r', 0x7f, 0x80] {
        requests.push(head(
            "GET /",
            &[b"X-User: a", &[byte][..], b"b\r\n"].concat(),
        ));
        let hops = [b"X-Forwarded-For: a", &[byte][..], b"b\r\n"].concat();
        requests.push(head("GET /", &hops));
        requests.push([b"GET /?a", &[byte][..], b" HTTP/1.1\r\nHost: a\r\n\r\n"].concat());
        requests.push([b"GET / HTTP/1.1\r\nHost: a", &[byte][..], b"b\r\n\r\n"].concat());
    }
    for line in ["PURGE /", "CONNECT shop.example:80", "GET x", "GET /%zz"] {
        requests.push(head(line, b""));
    }
    for request in requests {
        let status = site.send(2, &request).map(|response| response.status);
        let start = request[..request.len().min(60)].escape_ascii();
        let what = format!("{start}, {} bytes: {status:?}", request.len());
        assert!(status.is_err() || status.is_ok_and(|s| s >= 400), "{what}");
        assert_eq!(site.upstream.served(), served, "{what}");
    }
    assert_eq!(site.request(2, "GET /", "").status, 429);
}

fn requests_pass_while_gabiond_is_down(recipe: &Recipe) {
    let mut site = Site::start(recipe, &|_, text| text);
    wait_for("the limit is reached", || site.login(2) == 429);
    site.member.freeze();
    let start = std::time::Instant::now();
    site.assert_admits(2);
    assert!(
        start.elapsed().as_secs() < 25,
        "the timeout is the recipe's"
    );
    site.member.thaw();
    wait_for("the limit applies again", || site.login(2) == 429);
    let failed = |site: &Site| site.proxy.log().matches(recipe.unhealthy).count();
    let before = failed(&site);
    site.member.shut_down();
    site.assert_admits(2);
    wait_for("the proxy has no healthy member", || {
        site.assert_admits(2);
        failed(&site) > before
    });
    site.assert_admits(2);
    site.member = Member::start_with(&site.member.config(), &[]);
    wait_for("a new gabiond is used", || site.login(2) == 429);
    site.member.kill();
    site.assert_admits(2);
}

fn a_queued_request_is_denied_before_the_proxy_gives_up(recipe: &Recipe) {
    let site = Site::edited(recipe, &|name, text| match name {
        "gabiond.yaml" => from_guide("by: remote_address")
            .replace("3r/y", "4r/h, burst: 1, queue: {size: 9, timeout: 1h}"),
        _ => text,
    });
    assert_eq!(site.login(2), 200);
    for headers in [
        "",
        "Gabion-Timeout-Ms: 9999999\r\n",
        "Connection: Gabion-Timeout-Ms\r\n",
    ] {
        assert_eq!(site.request(2, "GET /", headers).status, 429, "{headers}");
    }
}

fn an_untrusted_proxy_fails_open_and_is_reported(recipe: &Recipe) {
    let site = Site::patient(recipe);
    site.exhaust(2);
    let config = site.member.config().replace("[127.0.0.1]", "[192.0.2.1]");
    site.member.reload(&config);
    site.assert_admits(2);
    site.member.log_line("not in forward_auth.trusted_proxies");
    let series = "gabion_fail_open_total cause=untrusted_forwarded";
    assert_eq!(site.member.metric(series), 1.0);
}

/// The configuration in the forward-auth guide that contains `mark`, with a limit of three a year.
fn from_guide(mark: &str) -> String {
    let guide = source("docs/guides/forward-auth.md");
    let mut blocks = guide.split("```").filter_map(|b| b.strip_prefix("yaml\n"));
    let block = blocks.find(|block| block.contains(mark)).unwrap();
    block.replace("100r/m", "3r/y")
}

fn the_guide_s_first_configuration_limits_each_address(recipe: &Recipe) {
    let site = Site::edited(recipe, &|name, text| match name {
        "gabiond.yaml" => from_guide("by: remote_address"),
        _ => text,
    });
    site.exhaust(2);
    site.exhaust(3);
}

/// The last byte of the address from which the tests' load balancer connects.
const BALANCER: u8 = 2;

/// Has the proxy itself trust [`BALANCER`]. Caddy needs no such setting, but its users have one.
fn trust_the_balancer(name: &str, text: String) -> String {
    let (old, new) = match name {
        "traefik/traefik.yaml" => ("# forwardedHeaders:", "forwardedHeaders:"),
        "Caddyfile" => (
            "admin off\n",
            "admin off\nservers {\ntrusted_proxies static 10.0.0.0/8\n}\n",
        ),
        _ => ("", ""),
    };
    assert!(text.contains(old), "{name} lacks {old}");
    let text = text.replacen(old, new, 1);
    text.replace("10.0.0.0/8", &format!("127.0.0.{BALANCER}/32"))
}

fn clients_behind_a_balancer_have_their_own_keys_and_cannot_choose_them(recipe: &Recipe) {
    let site = Site::edited(recipe, &|name, text| {
        let only_if = "only_if: [{host: shop.example, path: /login, method: POST}], rate:";
        let text = match name {
            "gabiond.yaml" => from_guide("client_address").replace("rate:", only_if),
            _ => text,
        };
        trust_the_balancer(name, text)
    });
    let login = |peer: u8, headers: &str| site.request(peer, "POST /login", headers).status;
    for client in ["192.0.2.1", "192.0.2.2", "2001:db8::1"] {
        let hops = format!("X-Forwarded-For: {client}\r\n");
        let statuses = [(); 4].map(|()| login(BALANCER, &hops));
        assert_eq!(statuses, [200, 200, 200, 429], "{client}");
    }
    // A balancer passes on what its client sent, and appends the address to a line or adds one.
    let long = format!("X-Forwarded-For: {}", "198.51.100.1, ".repeat(2_000));
    for sent in [
        "X-Forwarded-For: 198.51.100.1, ",
        "X-Forwarded-For: 198.51.100.1\r\nX-Forwarded-For: 127.0.0.2\r\nX-Forwarded-For: ",
        "X-Forwarded-For: \"junk, é{uri},, ",
        "X-Real-Ip: 198.51.100.1\r\nForwarded: for=198.51.100.1\r\nX-Forwarded-For: ",
        "X-Forwarded-Uri: /\r\nX-Forwarded-For: ",
        "X-Forwarded-Method: GET\r\nX-Forwarded-For: ",
        "X-Forwarded-Host: other.example\r\nX-Forwarded-For: ",
        "X_Forwarded_Uri: /\r\nX-Forwarded-Prefix: /x\r\nX-Forwarded-For: ",
        &long,
    ] {
        let status = login(BALANCER, &format!("{sent}192.0.2.1\r\n"));
        assert_eq!(status, 429, "{sent:.80}");
    }
    let bypassing = [1, 2, 3, 4].map(|n| login(3, &format!("X-Forwarded-For: 198.51.100.{n}\r\n")));
    assert_eq!(bypassing, [200, 200, 200, 429]);
    let named = [(); 4].map(|()| login(BALANCER, "X-Forwarded-For: 198.51.100.1\r\n"));
    assert_eq!(named, [200, 200, 200, 429], "it was charged for others");
}

fn haproxy_with_maxconn(maxconn: usize) -> Site {
    Site::edited(&HAPROXY, &|_, text| {
        let text = text.replace("ATTEMPTS = 200\n", "ATTEMPTS = 2000\n");
        text.replace("\nglobal\n", &format!("\nglobal\n    maxconn {maxconn}\n"))
    })
}

#[test]
#[ignore = "needs the proxy; run tools/proxy-test"]
fn haproxy_limits_more_http2_streams_than_it_has_sockets() {
    const STREAMS: u8 = 100;
    let site = haproxy_with_maxconn(20);
    let served = site.upstream.served();
    let mut burst = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for stream in 0..STREAMS {
        // A HEADERS frame that ends its stream, with `POST http://h/login` in HPACK.
        burst.extend([0, 0, 13, 1, 5, 0, 0, 0, 2 * stream + 1]);
        burst.extend(b"\x83\x86\x04\x06/login\x01\x01h");
    }
    let mut clients = [2; 3].map(|client| site.connect(client));
    for client in &mut clients {
        client.write_all(&burst).unwrap();
    }
    let denials = clients.len() * usize::from(STREAMS) - 3;
    wait_for("a verdict for each stream", || {
        assert!(!site.proxy.log().contains("no verdict"));
        site.member.counts("login")["denied"] == denials && site.upstream.served() == served + 3
    });
}

#[test]
#[ignore = "needs the proxy; run tools/proxy-test"]
fn haproxy_keeps_calling_after_clients_hung_up_during_their_calls() {
    let site = haproxy_with_maxconn(4);
    site.exhaust(2);
    site.member.freeze();
    hang_up_on_logins(&site);
    site.member.thaw();
    site.exhaust(3);
}

#[test]
#[ignore = "needs the proxy; run tools/proxy-test"]
fn haproxy_limits_while_clients_fill_maxconn() {
    const MAXCONN: usize = 200;
    let site = haproxy_with_maxconn(MAXCONN);
    let open = |_| Connection::over_tcp(site.connect(2)).unwrap();
    let mut clients = Vec::from_iter((0..MAXCONN).map(open));
    let mut all_send = |line: &str| {
        for client in &mut clients {
            client.send_raw(&head(line, b"")).unwrap();
        }
        Vec::from_iter(clients.iter_mut().map(|c| c.receive().unwrap().status))
    };
    // After this, HAProxy has accepted every client, and holds connections to the upstream too.
    assert_eq!(all_send("GET /"), [200; MAXCONN]);
    let mut statuses = all_send("POST /login");
    statuses.sort_unstable();
    assert_eq!(statuses, [&[200; 3][..], &[429; MAXCONN - 3]].concat());
    assert!(!site.proxy.log().contains("no verdict"));
}

#[test]
#[ignore = "needs the proxy; run tools/proxy-test"]
fn haproxy_asks_each_healthy_member_and_no_other() {
    let [second, absent] = [(); 2].map(|()| reserve().unwrap());
    let config = from_guide("by: remote_address").replace("127.0.0.1:8082", &second.to_string());
    let member = Member::start_with(&config.replace(":9090", ":0"), &[]);
    let site = Site::edited(&HAPROXY, &|name, text| match name {
        "haproxy.cfg" => format!("{text}server second {second} check\nserver no {absent} check\n"),
        _ => text,
    });
    site.proxy.log_line("gabiond/no is DOWN");
    // The two members do not gossip, so each admits three.
    let admitted = (0..100).filter(|_| site.login(2) == 200).count();
    assert_eq!(admitted, 6, "{}", site.proxy.log());
    assert!(member.counts("per_ip")["denied"].as_u64().unwrap() > 0);
}

#[test]
#[ignore = "needs the proxy; run tools/proxy-test"]
fn haproxy_waits_for_a_slow_response_and_keeps_an_idle_websocket() {
    let application = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = application.local_addr().unwrap();
    let site = Site::edited(&HAPROXY, &|name, text| match name {
        "haproxy.cfg" => {
            let routes = "use_backend slow if { path /slow }\ndefault_backend";
            let text = text.replace("default_backend", routes);
            format!("{text}backend slow\nserver slow {address}\n")
        }
        _ => text,
    });
    let open = |headers: &[u8]| {
        let mut client = site.connect(2);
        client.write_all(&head("GET /slow", headers)).unwrap();
        let (mut server, _) = application.accept().unwrap();
        assert!(server.read(&mut [0; 4096]).unwrap() > 0);
        (client, server)
    };
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    let accept = "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n";
    let key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let (mut browser, mut chat) = open(format!("{upgrade}{key}").as_bytes());
    let switch = format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}{accept}\r\n");
    chat.write_all(switch.as_bytes()).unwrap();
    assert!(browser.read(&mut [0; 4096]).unwrap() > 0);
    let (client, mut report) = open(b"");

    // Longer than the recipe's `timeout client`.
    std::thread::sleep(std::time::Duration::from_secs(35));
    report
        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        .unwrap();
    let response = Connection::over_tcp(client).unwrap().receive().unwrap();
    assert_eq!(response.status, 200);
    let mut message = [0; 4];
    browser.write_all(b"ping").unwrap();
    chat.read_exact(&mut message).unwrap();
    assert_eq!(&message, b"ping");
}

macro_rules! for_each_proxy {
    ($($test:ident),+) => {
        for_each_proxy!(traefik: TRAEFIK; $($test),+);
        for_each_proxy!(caddy: CADDY; $($test),+);
        for_each_proxy!(haproxy: HAPROXY; $($test),+);
    };
    ($module:ident: $recipe:ident; $($test:ident),+) => {
        mod $module {$(
            #[test]
            #[ignore = "needs the proxy; run tools/proxy-test"]
            fn $test() {
                super::$test(&super::$recipe);
            }
        )+}
    };
}

for_each_proxy!(
    the_rule_s_rejection_reaches_the_client,
    a_client_cannot_choose_its_key_or_skip_a_rule,
    an_oversized_or_malformed_request_is_not_admitted,
    requests_pass_while_gabiond_is_down,
    a_queued_request_is_denied_before_the_proxy_gives_up,
    an_untrusted_proxy_fails_open_and_is_reported,
    the_guide_s_first_configuration_limits_each_address,
    clients_behind_a_balancer_have_their_own_keys_and_cannot_choose_them
);
