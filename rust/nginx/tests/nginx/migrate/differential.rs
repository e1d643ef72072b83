//! Seeded configurations and requests, served by `limit_req` and by the module in one nginx.
//!
//! The clock is frozen, so responses, delays, variables and log lines must be exactly equal.

use std::collections::BTreeSet;

use crate::common::clock::{Frozen, LOCATIONS};
use crate::common::server::{Nginx, wait_for};
use crate::http::{Connection, Response};

/// Every rate drains a multiple of an eighth of a request per step, which both limiters represent
/// exactly.
const STEP_MS: u64 = 250;
const RATES: [&str; 4] = ["30r/m", "1r/s", "120r/m", "4r/s"];
const KEYS: [&str; 5] = [
    "$binary_remote_addr",
    "$arg_k",
    "$arg_k$http_x_user",
    "$uri",
    "all",
];
const ZONES: usize = 4;
const HOSTS: [&str; 2] = ["stock", "gabion"];

/// The contents of locations. `%` is replaced by random directives, and `&` by ones without a dry
/// run: in nginx, but not in the module, a dry run switches off the limits of the next location.
const FEATURES: [&str; 15] = [
    "% empty_gif;",
    "% return 200 early;",
    "% deny all;",
    "% location ~ /x$ { % empty_gif; }",
    "% root DIR/html; if ($arg_k) { add_header X-If 1 always; }",
    "% limit_except GET { deny all; } empty_gif;",
    "% rewrite ^/ /target last;",
    "& try_files /none /target$is_args$args;",
    "& try_files /none @named;",
    "& error_page 404 429 503 = @named;",
    "& proxy_pass http://127.0.0.1:PORT/accel; proxy_set_header X-Waited $waited;",
    "% proxy_pass http://127.0.0.1:PORT/echo; proxy_set_header X-Echo $waited:$request_body;",
    "% set_real_ip_from 127.0.0.1; empty_gif;",
    "& auth_request /subrequest; empty_gif;",
    "& ssi on; ssi_types *; try_files /include.txt =404;",
];

/// Writes each directive in nginx's syntax and in the module's.
struct Generator {
    state: u64,
    /// Native rules have one burst each, no dry run by location, skip subrequests, and also run
    /// after a redirect.
    native: bool,
    shapes: Vec<(usize, Option<usize>)>,
    texts: [String; 2],
}

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.state >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// A burst, and the excess from which requests are delayed.
    fn shape(&mut self) -> (usize, Option<usize>) {
        let burst = self.below(5);
        (burst, self.pick(&[None, Some(0), Some(0), Some(burst / 2)]))
    }

    fn directive(&mut self, stock: &str, native: &str) {
        self.texts[0] += &format!("{stock};\n");
        self.texts[1] += &format!("gabion_{};\n", if self.native { native } else { stock });
    }

    fn zone(&mut self, key: &str) {
        let zone = self.shapes.len();
        let rate = self.pick(&RATES);
        let (burst, delay) = self.shape();
        self.shapes.push((burst, delay));
        let size = self.pick(&["32k", "1M"]);
        let delay = delay.map_or(String::new(), |delay| format!("delay={delay}"));
        self.directive(
            &format!("limit_req_zone {key} zone=z{zone}:{size} rate={rate}"),
            &format!(
                "limit_rule z{zone} k:\"{key}\" rate={rate} burst={} {delay}",
                burst + 1
            ),
        );
    }

    fn limit(&mut self, zone: usize) {
        let (burst, delay) = if self.native {
            self.shapes[zone]
        } else {
            self.shape()
        };
        let delay = delay.map_or("nodelay".to_owned(), |delay| format!("delay={delay}"));
        let stock = format!("limit_req zone=z{zone} burst={burst} {delay}");
        let stock = stock.replace("burst=0", "").replace("delay=0", "");
        self.directive(&stock, &format!("limit z{zone}"));
    }

    /// The directives of one level.
    fn level(&mut self, limits: usize, status: bool, may_be_dry: bool) {
        let first = self.below(ZONES);
        (first..first + limits).for_each(|zone| self.limit(zone % ZONES));
        if status {
            let code = self.pick(&[429, 503, 599]);
            self.directive(
                &format!("limit_req_status {code}"),
                &format!("reject_status {code}"),
            );
        }
        if self.below(3) == 0 {
            let level = format!(
                "log_level {}",
                self.pick(&["info", "notice", "warn", "error"])
            );
            self.directive(&format!("limit_req_{level}"), &level);
        }
        let flag = (!self.native && self.below(4) == 0).then(|| self.pick(&["on", "off"]));
        if let Some(flag) = if may_be_dry { flag } else { Some("off") }.filter(|_| !self.native) {
            self.directive(&format!("limit_req_dry_run {flag}"), "");
        }
    }

    fn http(&mut self) -> String {
        for _ in 0..ZONES {
            let key = self.pick(&KEYS);
            self.zone(key);
        }
        // Both servers inherit the limits of `http`, so each key is empty on the other server.
        self.zone("$only_HOST");
        self.zone("$arg_absent");
        self.limit(ZONES);
        self.level(0, self.native, true);
        let features = FEATURES.iter().enumerate();
        let features = features.map(|(n, text)| format!("location /{n}/ {{ {text} }}\n"));
        let server = format!(
            "map $server_name $only_HOST {{ HOST $arg_k; }}
             log_format HOST '$request $status $remote_addr $waited $VARIABLE';
             server {{ listen 127.0.0.1:PORT; server_name HOST; access_log DIR/HOST.log HOST; % {}
                 location = /target {{ ! empty_gif; }}
                 location @named {{ ! try_files /x.txt =404; }}
                 location = /subrequest {{ ! try_files /x.txt =404; }} }}",
            features.collect::<Vec<_>>().concat()
        );
        for symbol in server.chars() {
            match symbol {
                '!' if self.native => self.limit(ZONES + 1),
                '!' | '%' | '&' => {
                    let limits = self.pick(&[0, 0, 1, 1, 2, 3]);
                    let status = self.below(4) == 0;
                    self.level(limits, status, symbol != '&');
                }
                _ => self.texts.iter_mut().for_each(|text| text.push(symbol)),
            }
        }
        let (variable, setup) = match self.native {
            true => (
                "gabion_status",
                "gabion_limit_zone zone=z:1m; gabion_headers off;",
            ),
            false => ("gabion_limit_req_status", ""),
        };
        // A map keeps its first value, so `$waited` excludes the time that an upstream takes.
        format!(
            "{setup} root DIR/html; keepalive_timeout 1h; lingering_close off;
             map 0 $waited {{ default $request_time; }}
             server {{ listen 127.0.0.1:PORT; {LOCATIONS}
                 location /accel {{ add_header X-Accel-Redirect /target; return 204; }}
                 location /echo {{ return 200 $http_x_echo; }} }} {} {}",
            self.texts[0]
                .replace("HOST", HOSTS[0])
                .replace("VARIABLE", "limit_req_status"),
            self.texts[1]
                .replace("HOST", HOSTS[1])
                .replace("VARIABLE", variable),
        )
    }

    fn request(&mut self, feature: usize, id: usize) -> String {
        let (method, body) = self.pick(&[("GET", ""), ("GET", ""), ("POST", "some-body")]);
        format!(
            "{method} /{feature}/x?k={}&id={id}& HTTP/1.1\r\nHost: HOST\r\nX-User: {}\r\n\
             X-Real-IP: {}\r\nConnection: {}\r\nContent-Length: {}\r\n\r\n{body}",
            self.pick(&["", "a", "a", "b"]),
            self.pick(&["", "u"]),
            self.pick(&["192.0.2.1", "2001:db8::1"]),
            self.pick(&["keep-alive", "keep-alive", "close"]),
            body.len()
        )
    }
}

/// The client of one server.
#[derive(Default)]
struct Client {
    host: &'static str,
    idle: Option<Connection>,
    delayed: Vec<Connection>,
    responses: Vec<String>,
}

impl Client {
    fn access_log(&self, nginx: &Nginx) -> String {
        std::fs::read_to_string(nginx.folder.0.join(format!("{}.log", self.host))).expect("a log")
    }

    /// The limiter's lines for this server: level and message.
    fn error_log(&self, nginx: &Nginx) -> Vec<(String, String)> {
        let parse = |line: &str| {
            let level = line.split(' ').nth(2)?;
            let message = line
                .split_once(" *")?
                .1
                .split_once(' ')?
                .1
                .split(", host: ")
                .next()?;
            let (start, end) = message.split_once(&format!("server: {}, ", self.host))?;
            let is_ours = start.contains("limiting request") || start.contains("delaying request");
            is_ours.then(|| (level.to_owned(), format!("{start}{end}")))
        };
        nginx.log().lines().filter_map(parse).collect()
    }

    /// Returns once the request is answered or waits for a timer.
    fn send(&mut self, nginx: &Nginx, request: &str, id: usize) {
        let open = || Connection::open(nginx.port).expect("nginx listens");
        let mut connection = self.idle.take().unwrap_or_else(open);
        connection
            .send_raw(&request.replace("HOST", self.host))
            .expect("sent");
        let id = format!("&id={id}&");
        let mut is_delayed = false;
        let server = format!("server: {},", self.host);
        wait_for("a response or a delay", || {
            let log = nginx.log();
            let mut lines = log
                .lines()
                .filter(|line| line.contains(&id) && line.contains(&server));
            is_delayed = lines.any(|line| line.contains("delaying") && !line.contains("dry run"));
            is_delayed || self.access_log(nginx).contains(&id)
        });
        match is_delayed {
            true => self.delayed.push(connection),
            false => self.receive(connection),
        }
    }

    fn receive(&mut self, mut connection: Connection) {
        let mut response: Response = connection.receive().expect("a response");
        self.idle = (response.header("Connection") != Some("close")).then_some(connection);
        response.headers.retain(|(name, _)| name != "date");
        self.responses.push(format!("{response:?}"));
    }

    /// Everything that is compared. Native rules have log lines of their own, and `EXEMPTED`.
    fn observations(mut self, nginx: &Nginx, native: bool) -> Vec<String> {
        std::mem::take(&mut self.delayed)
            .into_iter()
            .for_each(|delayed| self.receive(delayed));
        let logged = || self.access_log(nginx).matches('\n').count();
        wait_for("the access log", || logged() == self.responses.len());
        let access_log = self.access_log(nginx).replace("EXEMPTED", "-");
        let access_log: BTreeSet<_> = access_log.lines().map(str::to_owned).collect();
        let errors = self
            .error_log(nginx)
            .into_iter()
            .map(|(level, text)| match native {
                true => format!("{level} {:.16}", text.trim_start_matches("gabion: ")),
                false => format!("{level} {text}"),
            });
        errors.chain(access_log).chain(self.responses).collect()
    }
}

/// Compares one configuration, and returns the module's access log.
fn compare(seed: u64, native: bool) -> String {
    let (shapes, texts) = Default::default();
    let mut random = Generator {
        state: seed,
        native,
        shapes,
        texts,
    };
    let http = random.http();
    let site = Frozen::start("1", &http);
    site.nginx.folder.write(
        "html/include.txt",
        "<!--# include virtual=\"/subrequest?k=a\" -->",
    );
    let mut clients = HOSTS.map(|host| Client {
        host,
        ..Client::default()
    });
    // Stopping just short of each step exposes a timer that is a millisecond early.
    let steps = |count| {
        [STEP_MS - 1, 1]
            .repeat(count)
            .into_iter()
            .for_each(|ms| site.advance(ms))
    };
    for id in 0..FEATURES.len() * 6 {
        let feature = [id / 6, id / 6, random.below(FEATURES.len())][id % 3];
        let request = random.request(feature, id);
        clients
            .iter_mut()
            .for_each(|client| client.send(&site.nginx, &request, id));
        steps(random.pick(&[0, 0, 0, 0, 0, 1, 1, 5]));
    }
    steps(33); // a burst of 4 at 30r/m
    let log = clients[1].access_log(&site.nginx);
    let [stock, ours] = clients.map(|client| client.observations(&site.nginx, native));
    for (stock, ours) in stock.iter().zip(&ours) {
        assert_eq!(ours, stock, "seed {seed}\n{http}");
    }
    assert_eq!(ours.len(), stock.len(), "seed {seed}");
    log
}

fn run(seeds: std::ops::Range<u64>, native: bool) {
    let logs: String = seeds.map(|seed| compare(seed, native)).collect();
    let statuses = [
        "PASSED",
        "DELAYED",
        "REJECTED",
        "DELAYED_DRY_RUN",
        "REJECTED_DRY_RUN",
    ];
    for status in &statuses[..if native { 3 } else { 5 }] {
        assert!(
            logs.contains(&format!(" {status}\n")),
            "no request was {status}"
        );
    }
}

#[test]
fn the_prefixed_directives_behave_like_limit_req() {
    run(0..6, false);
}

#[test]
fn native_rules_behave_like_limit_req() {
    run(0..3, true);
}

#[test]
#[ignore = "slow: more seeds"]
fn many_more_configurations_behave_like_limit_req() {
    run(6..46, false);
    run(3..23, true);
}
