//! `gabion_limit_conn` against nginx's own `limit_conn`: seeded configurations and requests must
//! give the same statuses, variables and log lines.
#![allow(clippy::unwrap_used)] // a test fails by panicking

use std::io::Write as _;
use std::net::{Shutdown, TcpStream};

use gabion_testkit::wait::until;

use crate::common::backend::{Backend, connect, drain};
use crate::common::http2::Http2;
use crate::common::server::*;

/// The contents of locations. `%` is replaced by random directives, and `PASS` by the backend.
const FEATURES: [&str; 11] = [
    "% PASS",
    "% location ~ /x$ { % PASS }",
    "% if ($arg_k) { add_header X-If 1; } PASS",
    "% rewrite ^ /target last;",
    "% try_files /none /target$is_args$args;",
    "% try_files /none @named;",
    "% error_page 404 429 503 = @named;",
    "% auth_request /subrequest; PASS",
    "% deny all;",
    "% return 204;",
    "% @limit_req zone=rate burst=8 nodelay; PASS",
];

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// The directives of one level.
    fn level(&mut self) -> String {
        let first = self.below(3);
        let zones = first..first + self.pick(&[0, 0, 1, 1, 2, 3]);
        let mut text = String::from_iter(
            zones.map(|zone| format!("@limit_conn z{} {};", zone % 3, 1 + self.below(4))),
        );
        for (name, values) in [
            ("status", ["429", "599"]),
            ("log_level", ["info", "warn"]),
            ("dry_run", ["on", "off"]),
        ] {
            if self.below(5) == 0 {
                text += &format!("@limit_conn_{name} {};", self.pick(&values));
            }
        }
        text
    }

    /// `@` stands for the prefix.
    fn config(&mut self) -> String {
        let features = FEATURES.iter().enumerate();
        let features =
            String::from_iter(features.map(|(n, text)| format!("location /{n}/ {{ {text} }}\n")));
        let text = format!(
            "@limit_conn_zone $binary_remote_addr zone=z0:32k; @limit_conn_zone $arg_k zone=z1:1m;
             @limit_conn_zone k$arg_k$server_protocol zone=z2:1M;
             @limit_req_zone $arg_k zone=rate:1m rate=1r/m;
             log_format all '$request_uri $status $@limit_conn_status';
             root DIR/html; lingering_close off;
             proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; %
             server {{ listen 127.0.0.1:PORT; listen 127.0.0.2:PORT http2;
               access_log DIR/all.log all;
               % {features} location = /target {{ % PASS }} location @named {{ % PASS }}
               location = /subrequest {{ % empty_gif; }} }}"
        );
        text.split_inclusive('%')
            .map(|part| part.replace('%', &self.level()))
            .collect()
    }
}

/// One of the two servers, and its connections that are open.
struct Side {
    nginx: Nginx,
    backend: Backend,
    prefix: &'static str,
    http2_port: u16,
    open: Vec<(TcpStream, Vec<TcpStream>)>,
}

impl Side {
    fn render(config: &str, prefix: &str, backend: &Backend, http2_port: u16) -> String {
        let pass = format!("proxy_pass http://{};", backend.address());
        let config = config
            .replace("@limit", &format!("{prefix}limit"))
            .replace("PASS", &pass);
        config.replace("127.0.0.2:PORT", &format!("127.0.0.1:{http2_port}"))
    }

    fn start(config: &str, prefix: &'static str) -> Side {
        let backend = Backend::new();
        let http2_port = tcp_port();
        let nginx = Nginx::start("1", &Side::render(config, prefix, &backend, http2_port));
        Side {
            nginx,
            backend,
            prefix,
            http2_port,
            open: Vec::new(),
        }
    }

    fn logged(&self) -> String {
        std::fs::read_to_string(self.nginx.folder.0.join("all.log")).unwrap()
    }

    /// The request's upstream connection, unless nginx has ended it.
    fn outcome(&self, path: &str) -> Option<TcpStream> {
        let has_ended = || self.logged().contains(&format!("{path} "));
        until(path, || {
            (self.backend.accept().map(|(upstream, _)| Some(upstream)))
                .or(has_ended().then_some(None))
        })
    }

    /// Opens a connection with one request, or with several over HTTP/2. Returns which are running.
    fn request(&mut self, paths: &[String], is_websocket: bool) -> Vec<bool> {
        let (client, mut upstreams) = if let [path] = paths {
            let upgrade = if is_websocket {
                "Upgrade: websocket\r\n"
            } else {
                ""
            };
            let text =
                format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{upgrade}\r\n");
            (connect(self.nginx.port, &text), vec![self.outcome(path)])
        } else {
            let mut http2 = Http2::open(self.http2_port);
            let send =
                |(nth, path): (usize, &String)| (http2.send(nth, path), self.outcome(path)).1;
            let upstreams = paths.iter().enumerate().map(send).collect();
            (http2.stream, upstreams)
        };
        if let ([Some(upstream)], true) = (&mut *upstreams, is_websocket) {
            upstream
                .write_all(b"HTTP/1.1 101 OK\r\nUpgrade: websocket\r\n\r\n")
                .unwrap();
            assert_eq!(client.peek(&mut [0]).unwrap(), 1);
        }
        let running = upstreams.iter().map(Option::is_some).collect();
        self.open
            .push((client, upstreams.into_iter().flatten().collect()));
        running
    }

    /// Ends a connection: by its response, or because its client leaves.
    fn end(&mut self, at: usize, is_answered: bool) {
        let (client, mut upstreams) = self.open.remove(at);
        match &mut *upstreams {
            [upstream]
                if is_answered
                    && client
                        .peer_addr()
                        .is_ok_and(|to| to.port() == self.nginx.port) =>
            {
                upstream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                    .unwrap();
                upstreams.clear();
            }
            _ => _ = client.shutdown(Shutdown::Write),
        }
        drain(&client);
    }

    /// The level and text of each line about a limit.
    fn lines(&self) -> Vec<String> {
        let log = self.nginx.log();
        let parts = log.lines().filter_map(|line| {
            let text = line[line.find("limiting connections")?..]
                .split(", client")
                .next()?;
            Some(format!("{} {text}", line.split(' ').nth(2)?))
        });
        parts.collect()
    }
}

fn compare(seed: u64) -> String {
    let mut random = Random(seed);
    let mut config = random.config();
    let mut sides = ["", "gabion_"].map(|prefix| Side::start(&config, prefix));
    for step in 0..120 {
        let action = random.below(40);
        let open = sides[0].open.len();
        if action == 0 {
            config = random.config();
            for side in &sides {
                let text = Side::render(&config, side.prefix, &side.backend, side.http2_port);
                side.nginx.reload_while_busy(&text);
            }
        } else if open > random.below(10) {
            let at = random.below(open);
            sides
                .iter_mut()
                .for_each(|side| side.end(at, action % 2 == 0));
        } else {
            let streams = random.pick(&[1, 1, 1, 3]);
            let path = |n| {
                format!(
                    "/{}/x?k={}&id={step}-{n}",
                    random.below(FEATURES.len()),
                    random.pick(&["", "a", "a", "b"])
                )
            };
            let paths = Vec::from_iter((0..streams).map(path));
            let [stock, ours] = sides
                .each_mut()
                .map(|side| side.request(&paths, action % 4 == 0));
            assert_eq!(ours, stock, "seed {seed}, {paths:?}\n{config}");
        }
    }
    let [stock, ours] = sides.each_mut().map(|side| {
        (0..side.open.len()).for_each(|_| side.end(0, false));
        let mut logged = Vec::from_iter(side.logged().lines().map(str::to_owned));
        logged.sort();
        [logged, side.lines()].concat()
    });
    assert_eq!(ours, stock, "seed {seed}\n{config}");
    ours.join("\n")
}

#[test]
fn it_decides_and_logs_as_limit_conn_does() {
    // A comparison mostly waits for nginx to reload, so four run at a time.
    let all = std::thread::scope(|scope| {
        let three_from =
            |seed| scope.spawn(move || String::from_iter((seed..seed + 3).map(compare)));
        let running = [1, 4, 7, 10].map(three_from);
        String::from_iter(running.map(|thread| thread.join().unwrap()))
    });
    for part in [
        "101 PASSED",
        "200 PASSED",
        "499 PASSED",
        "503 REJECTED",
        "599 REJECTED",
        "REJECTED_DRY_RUN",
        "204 -",
        "[warn] limiting",
    ] {
        all.assert_contains(part);
    }
}

#[test]
fn what_nginx_refuses_is_refused() {
    let zone = "@limit_conn_zone $binary_remote_addr zone=a:1m;";
    for (text, part) in [
        ("@limit_conn a 0;", "from 1 to 65535"),
        ("@limit_conn a 65536;", "from 1 to 65535"),
        ("@limit_conn a;", "from 1 to 65535"),
        ("@limit_conn a 1; @limit_conn a 2;", "duplicate"),
        ("@limit_conn b 1;", "unknown zone"),
        ("@limit_conn_zone $uri zone=a:1m;", "already bound"),
        ("@limit_conn_zone $uri zone=b:1k;", "at least 32k"),
        (
            "@limit_conn_zone $uri zone=b:1m rate=1r/s;",
            "write KEY zone=NAME:SIZE [sync",
        ),
        ("@limit_conn_status 302;", "between 400 and 599"),
        (
            "@limit_conn_log_level debug;",
            "info, notice, warn or error",
        ),
        ("@limit_conn_dry_run 1;", "on or off"),
    ] {
        let text = format!("{zone} {text}");
        assert!(!check(&text.replace('@', "")).0, "{text}");
        refused(&text.replace('@', "gabion_"), part);
    }
    refused(
        &format!("{zone} @limit a; server {{ listen 127.0.0.1:PORT; }}").replace('@', "gabion_"),
        "write gabion_limit_conn ZONE NUMBER",
    );
    let forgotten = format!("{zone} @limit_conn a 1; limit_conn_status 429;");
    check(&forgotten.replace('@', "gabion_"))
        .1
        .assert_contains("it does not apply to gabion_limit_conn");
}

#[test]
fn a_request_that_nginx_delays_holds_no_slot_yet() {
    let backend = Backend::new();
    let http = format!(
        "limit_req_zone $server_port zone=rate:1m rate=1r/m;
         gabion_limit_conn_zone $server_port zone=z:1m;
         server {{ listen 127.0.0.1:PORT; root DIR/html; gabion_limit_conn z 1;
             location = /x.txt {{ limit_req zone=rate burst=9; }}
             location / {{ proxy_pass http://{}; }} }}",
        backend.address()
    );
    let nginx = Nginx::start("1", &http);
    assert_eq!(nginx.get("/x.txt").status, 200);
    let _delayed = connect(nginx.port, "GET /x.txt HTTP/1.0\r\n\r\n");
    wait_for("the delay", || nginx.log().contains("delaying request"));
    let _running = backend.open(nginx.port, "/").expect("the slot is free");
    assert!(backend.open(nginx.port, "/").is_none());
}
