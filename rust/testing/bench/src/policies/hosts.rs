//! The programs that run the cases under callgrind, and the requests that each takes.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use gabion_testkit::envoy_config::{self as config, ANY_PORT};
use gabion_testkit::process::Process;
use gabion_testkit::raw::Connection;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::{Scratch, member};
use serde_json::{Value, json};

use super::cases::{self, Case, Traffic, Visit};
use crate::nginx::{Launch, NginxOptions, Server};
use crate::{BenchError, callgrind, served};

const CONNECTIONS: usize = 16;

/// What is measured.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// The nginx module.
    Nginx(&'a NginxOptions),
    /// The Envoy module.
    Envoy,
    /// `/check` and `/finish` of this gabiond.
    Gabiond(&'a Path),
}

/// A running subject.
pub(super) enum Host {
    Nginx(Server),
    Envoy {
        process: Process,
        address: SocketAddr,
        _upstream: Upstream,
    },
    Gabiond(Process, SocketAddr),
}

impl Subject<'_> {
    pub(super) fn name(self) -> &'static str {
        match self {
            Subject::Nginx(_) => "nginx",
            Subject::Envoy => "Envoy",
            Subject::Gabiond(_) => "gabiond",
        }
    }

    pub(super) async fn start(
        self,
        cases: &[Case],
        files: &Scratch,
        profile: &Path,
    ) -> Result<Host, BenchError> {
        let policy = cases::policy(cases, files);
        let arguments = callgrind::arguments(profile);
        let mut valgrind = Command::new("valgrind");
        valgrind.args(&arguments);
        match self {
            Subject::Nginx(options) => {
                let mut command = vec!["valgrind"];
                command.extend(arguments.iter().map(String::as_str));
                let file = files.file("policy.yaml", &policy);
                let http = format!(
                    "gabion_limit_zone zone=z:64m; gabion_rules_file {}; \
                     gabion_bind key $http_x_user; gabion_bind absent $http_x_absent;",
                    file.display()
                );
                let locations = String::from_iter(cases.iter().map(|case| location(case, files)));
                let server = Server::start(options, Launch::Under(&command), &http, &locations);
                Ok(Host::Nginx(server.await?))
            }
            Subject::Envoy => {
                let upstream = Upstream::start().await?;
                let binds = "bind: {key: {header: x-user}, absent: {header: x-absent}}";
                let filter = config::module_filter(&format!("domain: alone\n{binds}\n{policy}"));
                let routes = Vec::from_iter(cases.iter().map(route));
                let listener = config::listener(ANY_PORT, &[filter], &routes, json!({}));
                let cluster = config::cluster("upstream", upstream.address(), false);
                let bootstrap = config::bootstrap(&[listener], &[cluster]);
                let envoy = served::envoy::launch_under(valgrind, &bootstrap, &files.0).await?;
                Ok(Host::Envoy {
                    process: envoy.process,
                    address: envoy.listener,
                    _upstream: upstream,
                })
            }
            Subject::Gabiond(program) => {
                let ports = "envoy_bind: off\nadmin_bind: 127.0.0.1:0\njson_bind: 127.0.0.1:0\n";
                let file = files.file("gabiond.yaml", &format!("{ports}{policy}"));
                valgrind.arg(program).arg(file);
                let ports_file = files.0.join("ports.json");
                let (process, ports) = member::launch("gabiond", valgrind, &ports_file).await?;
                let missing = || BenchError::Void("gabiond has no JSON port".to_owned());
                Ok(Host::Gabiond(
                    process,
                    ports.get("json").ok_or_else(missing)?,
                ))
            }
        }
    }
}

fn location(Case { name, traffic, .. }: &Case, files: &Scratch) -> String {
    let log = files.0.join("denials.log");
    let directives = match (name.as_str(), traffic) {
        ("alone", _) => "gabion off;".to_owned(),
        ("refused", _) => "return 429;".to_owned(),
        (_, Traffic::Denied) => format!(
            "gabion_domain {name}; gabion_log_level error; error_log {};",
            log.display()
        ),
        _ => format!("gabion_domain {name}; gabion_headers off;"),
    };
    format!("location /{name}/ {{ {directives} empty_gif; }}\n")
}

fn route(Case { name, .. }: &Case) -> Value {
    let is_baseline = ["alone", "refused"].contains(&name.as_str());
    let domain = if is_baseline { "off" } else { name };
    let mut route = config::route("/", &format!("domain: {domain}"));
    route["match"]["prefix"] = format!("/{name}/").into();
    if let ("refused", Some(fields)) = (name.as_str(), route.as_object_mut()) {
        fields.remove("route");
        fields.insert("direct_response".to_owned(), json!({"status": 429}));
    }
    route
}

impl Host {
    pub(super) fn pid(&self) -> u32 {
        match self {
            Host::Nginx(server) => server.master(),
            Host::Envoy { process, .. } | Host::Gabiond(process, _) => process.id(),
        }
    }

    pub(super) fn connect(&self) -> Result<Vec<Connection>, BenchError> {
        let (Host::Nginx(Server { addr: address, .. })
        | Host::Envoy { address, .. }
        | Host::Gabiond(_, address)) = self;
        let all = (0..CONNECTIONS).map(|_| Connection::to(*address));
        Ok(all.collect::<Result<_, _>>()?)
    }

    /// Sends a turn of a case in lockstep, and returns how many of its requests were denied.
    pub(super) fn send(
        &self,
        connections: &mut [Connection],
        case: &Case,
        turn: u64,
    ) -> Result<u64, BenchError> {
        let mut denied = 0;
        for visits in Vec::from_iter(case.visits(turn)).chunks(connections.len()) {
            for (connection, visit) in connections.iter_mut().zip(visits) {
                if let Host::Gabiond(..) = self {
                    post(connection, "/check", &check(case, visit))?;
                } else {
                    let Visit {
                        path,
                        user,
                        address,
                    } = visit;
                    let headers = format!("x-user: {user}\r\nx-forwarded-for: {address}\r\n");
                    connection.send(&[path], &headers)?;
                }
            }
            for (connection, visit) in connections.iter_mut().zip(visits) {
                let response = connection.receive()?;
                match response.status {
                    200 if matches!(self, Host::Gabiond(..)) => {
                        finish(connection, check(case, visit), &response.body)?;
                    }
                    200 => {}
                    429 => denied += 1,
                    _ => return Err(BenchError::Void(format!("{}: {response:?}", case.name))),
                }
            }
        }
        Ok(denied)
    }
}

fn check(case: &Case, visit: &Visit) -> Value {
    let attributes = json!({
        "key": visit.user, "path": visit.path, "method": "GET", "host": "localhost",
        "peer": "127.0.0.1", "forwarded": visit.address,
    });
    json!({"domain": case.name, "attributes": attributes, "will_report": true})
}

/// Reports the end of a request, if the reply to its check asks for that.
fn finish(connection: &mut Connection, check: Value, reply: &str) -> Result<(), BenchError> {
    let reply: Value = serde_json::from_str(reply).map_err(std::io::Error::other)?;
    if reply["slot"].is_null() && reply["awaits_status"] != true {
        return Ok(());
    }
    let report = json!({"check": check, "slot": reply["slot"], "status": 200});
    post(connection, "/finish", &report)?;
    match connection.receive()? {
        response if response.status < 300 => Ok(()),
        response => Err(BenchError::Void(format!("/finish: {response:?}"))),
    }
}

fn post(connection: &mut Connection, path: &str, body: &Value) -> std::io::Result<()> {
    let body = body.to_string();
    let length = body.len();
    connection.send_raw(&format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
    ))
}
