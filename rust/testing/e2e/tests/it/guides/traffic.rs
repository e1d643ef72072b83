//! Clients, and an upstream that keeps their requests in flight.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use gabion_envoy_e2e::doors::{Answer, wire};
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::until;

pub(super) type Headers<'h> = &'h [(&'h str, &'h str)];

pub(super) const ANN: Headers = &[("x-user", "ann")];
pub(super) const BOB: Headers = &[("x-user", "bob")];

pub(super) fn ask(to: SocketAddr, line: &str, headers: Headers) -> Answer {
    wire::ask(to, line, headers).unwrap()
}

/// Checks that exactly `limit` requests reach the upstream, and returns the response to the next.
#[track_caller]
pub(super) fn exhaust(to: SocketAddr, line: &str, headers: Headers, limit: u32) -> Answer {
    let mut client = wire::Connection::open(to, [127, 0, 0, 1].into()).unwrap();
    let wanted = headers.iter().find(|(name, _)| *name == "x-answer");
    let passed = wanted.map_or(200, |(_, status)| status.parse().unwrap());
    for n in 1..=limit {
        assert_eq!(client.ask(line, headers).unwrap().status, passed, "{n}");
    }
    client.ask(line, headers).unwrap()
}

/// Checks that a client gets `limit` requests and then a 429, while another address is served.
#[track_caller]
pub(super) fn assert_limits_each_address(to: SocketAddr, line: &str, limit: u32) {
    assert_eq!(exhaust(to, line, &[], limit).status, 429);
    let other = wire::ask_from([127, 0, 0, 2].into(), to, line, &[]);
    assert_eq!(other.unwrap().status, 200);
}

/// Checks that a client gets `limit` requests and `denials` 429s, and is then banned.
#[track_caller]
pub(super) fn assert_bans(to: SocketAddr, limit: u32, denials: u32, is_banned: impl Fn() -> bool) {
    let status = exhaust(to, "GET /", &[], limit).status;
    assert!([429, 503].contains(&status), "{status}");
    for _ in 1..denials {
        assert!(!is_banned());
        assert_eq!(ask(to, "GET /", &[]).status, status);
    }
    until("the ban", || is_banned().then_some(()));
    assert_eq!(ask(to, "GET /", &[]).status, status);
}

/// An upstream that responds only when the test does.
pub(super) struct Silent(TcpListener);

/// A request that has reached a [`Silent`].
pub(super) struct InFlight {
    client: Connection,
    upstream: TcpStream,
}

impl Silent {
    pub(super) fn start() -> Silent {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Silent(listener)
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }

    /// Sends a GET as the user `ann` through `proxy`, and waits until it has been admitted.
    pub(super) fn hold(&self, proxy: SocketAddr, path: &str) -> InFlight {
        let mut client = Connection::to(proxy).unwrap();
        client.send(&[path], "x-user: ann\r\n").unwrap();
        let (upstream, _) = until("the request at the upstream", || self.0.accept().ok());
        let mut head = BufReader::new(&upstream).lines().map(Result::unwrap);
        assert!(head.any(|line| line.is_empty()));
        InFlight { client, upstream }
    }
}

impl InFlight {
    /// Responds with 200 and this header, and returns the status that the client gets.
    pub(super) fn respond(mut self, header: &str) -> u16 {
        let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0";
        write!(self.upstream, "{head}\r\n{header}\r\n\r\n").unwrap();
        self.client.receive().unwrap().status
    }
}
