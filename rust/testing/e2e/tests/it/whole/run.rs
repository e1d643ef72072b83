//! One seed: rounds of requests that begin, an operation, and requests that end during it.

use std::io::{ErrorKind, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use gabion_testkit::http::post;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{PATIENCE, block_on, poll, until, wait_for};
use serde_json::json;

use super::fleet::{Fleet, admin_json};
use super::ideal::{Adapter, GUESSES, Head, Ideal, Request, Route};

const USERS: [&str; 4] = ["ann", "bob", "cy", "dee"];
/// Spellings that every adapter takes for `/task`.
const TASK: [&str; 3] = ["/task", "/%74ask/a", "/task/../task?next=/login"];
/// The user of a stream session.
const LOOPBACK: &str = "127.0.0.1";

#[derive(Clone, Copy, Debug)]
enum Operation {
    NginxReload,
    NginxNewRules,
    NginxStop,
    NginxUpgrade,
    ServiceReload(usize),
    ServiceRestart(usize),
    ServicePause(usize),
    ModulePause,
    LayerReload,
}

/// A request that the backend has.
struct Open {
    request: Request,
    client: TcpStream,
    server: TcpStream,
}

pub(super) struct Run {
    open: Vec<Open>,
    fleet: Fleet,
    ideal: Ideal,
    /// The state of a linear congruential generator.
    random: u64,
    ids: u64,
}

fn status_of(client: TcpStream) -> u16 {
    Connection::over_tcp(client)
        .unwrap()
        .receive_head()
        .unwrap()
        .status
}

/// A client that left before the end would be a hang-up.
fn read_to_end(clients: Vec<TcpStream>) {
    for mut client in clients {
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        std::io::copy(&mut client, &mut std::io::sink()).unwrap();
    }
}

impl Run {
    pub(super) fn start(seed: u64) -> Self {
        Run {
            open: Vec::new(),
            fleet: Fleet::start(),
            ideal: Ideal::default(),
            random: seed,
            ids: 0,
        }
    }

    fn below(&mut self, end: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(self.random >> 33).unwrap() % end
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    pub(super) fn play(mut self) {
        use Operation::*;
        let mut operations = vec![NginxReload, NginxNewRules, NginxStop, NginxUpgrade];
        operations.extend([0, 1].map(ServiceReload));
        operations.extend([0, 1].map(ServiceRestart));
        operations.extend([ServicePause(self.below(2)), ModulePause, LayerReload]);
        self.await_agreement("the start");
        while !operations.is_empty() {
            let at = self.below(operations.len());
            let operation = operations.swap_remove(at);
            // Two instances on temporary gossip ports would not find each other.
            if matches!(operation, NginxStop | NginxUpgrade) {
                self.end_all();
            }
            (0..14).for_each(|_| self.begin());
            self.read_quota();
            self.respond_to_some();
            self.await_agreement("the heads of responses");
            self.operate(operation);
            self.await_agreement(&format!("{operation:?}"));
        }
        self.end_all();
        let mut slots = self.ideal.0.iter().filter(|(key, _)| key.0 == "parallel");
        assert!(slots.all(|(_, used)| *used == 0));
    }

    fn end_all(&mut self) {
        while !self.open.is_empty() {
            read_to_end(self.end_some());
        }
        self.fleet.nginx.await_drained();
        self.await_agreement("the end of all requests");
    }

    fn operate(&mut self, operation: Operation) {
        println!("{operation:?}");
        let is_pause = matches!(
            operation,
            Operation::ServicePause(_) | Operation::ModulePause
        );
        if is_pause {
            self.fleet.nginx.set_hasty(true);
            self.await_agreement("a shorter timeout");
        }
        let fleet = &mut self.fleet;
        match operation {
            Operation::NginxReload => fleet.nginx.reload(false),
            Operation::NginxNewRules => fleet.nginx.reload(true),
            Operation::NginxStop => fleet.nginx.stop_and_start(),
            Operation::NginxUpgrade => fleet.nginx.upgrade(),
            Operation::ServiceReload(at) => fleet.services[at].reload(),
            Operation::ServiceRestart(at) => fleet.services[at].restart(),
            Operation::ServicePause(at) => fleet.services[at].member.process.freeze(),
            Operation::ModulePause => fleet.module.envoy.process.freeze(),
            Operation::LayerReload => fleet.layer.reload(),
        }
        let clients = self.end_some();
        match operation {
            Operation::ServicePause(at) => {
                self.guess(&[Adapter::Nginx, Adapter::Module, Adapter::Layer]);
                self.fleet.services[at].member.process.thaw();
            }
            Operation::ModulePause => {
                self.guess(&[Adapter::Nginx, Adapter::Layer]);
                self.fleet.module.envoy.process.thaw();
            }
            _ => {}
        }
        if is_pause {
            self.fleet.nginx.set_hasty(false);
        }
        read_to_end(clients);
    }

    fn send(&mut self, adapter: Adapter, user: &str, path: &str) -> (u64, TcpStream) {
        self.ids += 1;
        let id = self.ids;
        let mut client = TcpStream::connect(self.fleet.address(adapter)).unwrap();
        let forwarded = match adapter {
            Adapter::ForwardAuth => format!(
                "x-forwarded-for: 192.0.2.1\r\nx-forwarded-method: GET\r\n\
                 x-forwarded-uri: {path}\r\n"
            ),
            _ => String::new(),
        };
        let head = format!(
            "GET {path} HTTP/1.1\r\nhost: site\r\nconnection: close\r\nx-id: {id}\r\n\
             x-user: {user}\r\n{forwarded}\r\n"
        );
        client.write_all(head.as_bytes()).unwrap();
        (id, client)
    }

    /// Waits until the backend has a request, or its adapter has answered it.
    fn outcome(&self, id: u64, client: &TcpStream) -> Option<TcpStream> {
        client.set_nonblocking(true).unwrap();
        let outcome = until("a request to arrive or be answered", || {
            let is_answered = !client
                .peek(&mut [0])
                .is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
            let server = self.fleet.backend.take(id);
            (server.is_some() || is_answered).then_some(server)
        });
        client.set_nonblocking(false).unwrap();
        outcome
    }

    fn draw(&mut self) -> Request {
        use {Adapter::*, Route::*};
        let adapter = self.pick(&[
            Nginx,
            Nginx,
            Nginx,
            Stream,
            Module,
            Module,
            Service,
            Service,
            Service,
            ForwardAuth,
            Layer,
        ]);
        let route = match adapter {
            Stream | ForwardAuth => Task,
            Layer => self.pick(&[Task, Task, Login, Once, Slow]),
            _ => self.pick(&[Task, Task, Task, Outage, Login, Login, Once, Slow]),
        };
        let user = if adapter == Stream {
            LOOPBACK
        } else {
            self.pick(&USERS)
        };
        Request {
            adapter,
            route,
            user: user.into(),
            head: None,
        }
    }

    fn begin(&mut self) {
        let request = self.draw();
        let is_beacon = request.adapter == Adapter::Nginx && self.below(4) == 0;
        let path = match request.route {
            Route::Task if is_beacon => "/task/beacon",
            Route::Task => self.pick(&TASK),
            Route::Outage => "/task/down",
            Route::Login => "/login",
            Route::Once => "/once",
            Route::Slow => "/slow",
        };
        let (id, client) = self.send(request.adapter, &request.user, path);
        if path == "/task/beacon" {
            client.shutdown(Shutdown::Write).unwrap();
        }
        let is_admitted = self.ideal.begin(&request);
        println!("{id}: {path} {request:?}");
        let expected = match (is_admitted, request.adapter, request.route) {
            (false, ..) => Some(429),
            (_, Adapter::ForwardAuth, _) => Some(200),
            (_, Adapter::Nginx, Route::Outage) => Some(502),
            (_, _, Route::Outage) => Some(503),
            _ => None,
        };
        let Some(server) = self.outcome(id, &client) else {
            assert_eq!(Some(status_of(client)), expected, "{request:?}");
            // Its slot is freed after its response.
            return self.await_agreement("a request that the backend did not get");
        };
        assert_eq!(None, expected, "{request:?}");
        let mut open = Open {
            request,
            client,
            server,
        };
        if path == "/task/beacon" {
            self.respond(&mut open);
        }
        let is_counted = open.request.route == Route::Once;
        self.open.push(open);
        if is_counted {
            self.await_agreement("a hit that may have lapsed");
        }
    }

    /// A dashboard reads each user's quota. That changes nothing.
    fn read_quota(&mut self) {
        let entries =
            json!([{"key": "user", "value": self.pick(&USERS)}, {"key": "path", "value": "/task"}]);
        let body =
            json!({"domain": "edge", "descriptors": [{"entries": entries, "hitsAddend": 0}]});
        block_on(post(
            self.fleet.services[1].json,
            "/json",
            &body.to_string(),
        ))
        .unwrap();
    }

    /// Sends the head of a response, and holds its body back.
    fn respond(&mut self, open: &mut Open) {
        let status = self.pick(&[200, 200, 401, 500]);
        let head = Head {
            status,
            // Envoy tells gabiond only the HTTP status.
            is_grpc: open.request.adapter != Adapter::Service && self.below(4) == 0,
            tokens: (self.below(4) > 0).then_some(self.below(1_000) as u64),
        };
        let code = [(200, 0), (401, 16), (500, 13)]
            .iter()
            .find(|own| own.0 == status);
        let line = match head.is_grpc {
            true => format!("200 OK\r\ngrpc-status: {}", code.unwrap().1),
            false => format!("{status} Status"),
        };
        let tokens = String::from_iter(head.tokens.map(|n| format!("x-tokens: {n}\r\n")));
        let text =
            format!("HTTP/1.1 {line}\r\n{tokens}connection: close\r\ncontent-length: 2\r\n\r\na");
        open.server.write_all(text.as_bytes()).unwrap();
        open.request.head = Some(head);
        self.ideal.respond(&open.request);
    }

    fn respond_to_some(&mut self) {
        for mut open in std::mem::take(&mut self.open) {
            if open.request.head.is_none() && self.below(3) == 0 {
                self.respond(&mut open);
            }
            self.open.push(open);
        }
    }

    /// Ends about half of the requests. Returns the clients that have yet to read their responses.
    fn end_some(&mut self) -> Vec<TcpStream> {
        let mut clients = Vec::new();
        for mut open in std::mem::take(&mut self.open) {
            match self.below(8) {
                0..4 => self.open.push(open),
                4 if open.request.head.is_none() => {
                    self.ideal.end(&open.request);
                    drop(open.client);
                    // The adapter must see the client leave before the backend does.
                    std::thread::spawn(move || {
                        std::io::copy(&mut open.server, &mut std::io::sink())
                    });
                }
                _ => {
                    if open.request.head.is_none() {
                        self.respond(&mut open);
                    }
                    open.server.write_all(b"b").unwrap();
                    self.ideal.end(&open.request);
                    clients.push(open.client);
                }
            }
        }
        clients
    }

    /// Sends many wrong passwords at once for several accounts, while the owner of some is silent.
    fn guess(&mut self, adapters: &[Adapter]) {
        let mut sent = Vec::new();
        for account in 0..12 {
            let adapter = adapters[account % adapters.len()];
            let user = format!("guessed-{}", self.ids);
            let burst =
                Vec::from_iter((0..2 * GUESSES).map(|_| self.send(adapter, &user, "/guess")));
            sent.push((adapter, burst));
        }
        let mut checked = Vec::new();
        for (adapter, burst) in &sent {
            let before = checked.len();
            checked.extend(
                burst
                    .iter()
                    .filter_map(|(id, client)| self.outcome(*id, client)),
            );
            let admitted = checked.len() - before;
            assert!(
                (1..=GUESSES).contains(&admitted),
                "{admitted} guesses through {adapter:?}"
            );
        }
    }

    /// The counts that members have otherwise than the ideal limiter.
    fn disagreements(&self) -> Vec<String> {
        let mut found = Vec::new();
        let users = USERS.iter().flat_map(|user| {
            ["/task", "/login", "/once"].map(|path| ("edge", *user, format!(",path={path}")))
        });
        let all = Vec::from_iter(users.chain([("tcp", LOOPBACK, String::new())]));
        for (name, address, prefix) in self.fleet.admins() {
            for (domain, user, more) in all.iter().filter(|own| name != "layer" || own.0 == "edge")
            {
                let target =
                    format!("{prefix}/explain?domain={domain}&descriptor=user={user}{more}");
                let page = admin_json(address, &target);
                let Some(rules) = page["descriptors"][0]["rules"].as_array() else {
                    return vec![format!("{name} answers {target} with {page}")];
                };
                for rule in rules.iter().filter(|rule| rule["applies"] == true) {
                    let is_own = |key: &(&str, String)| rule["rule"] == key.0 && key.1 == *user;
                    let ideal = self.ideal.0.iter().find(|(key, _)| is_own(key));
                    let ideal = ideal.map_or(0, |(_, used)| *used);
                    if rule["used"] != ideal {
                        let (rule, used) = (&rule["rule"], &rule["used"]);
                        found.push(format!(
                            "{name} has {used} of {rule} for {user}, not {ideal}"
                        ));
                    }
                }
            }
        }
        found
    }

    /// Waits until all members see each other, and count what the ideal limiter does.
    fn await_agreement(&self, after: &str) {
        let mut last = Vec::new();
        poll(PATIENCE, || {
            last = self.disagreements();
            if !last.is_empty() {
                std::thread::sleep(Duration::from_millis(50));
            }
            last.is_empty().then_some(())
        });
        assert!(last.is_empty(), "after {after}: {last:#?}");
        for (name, address, prefix) in self.fleet.admins() {
            wait_for(&format!("{name} to be exact after {after}"), || {
                let page = admin_json(address, &format!("{prefix}/snapshot"));
                let mut rules = page["rules"].as_array().into_iter().flatten();
                let exact = rules
                    .find(|rule| rule["name"] == "parallel")
                    .map(|rule| &rule["exact"]);
                exact.is_some_and(|exact| {
                    exact["active"] == true && exact["owners"].as_u64() >= Some(5)
                })
            });
        }
    }
}
