//! Starts Envoy with the module, and talks to it.

use std::net::SocketAddr;
use std::process::Command;

use gabion_envoy_e2e::doors::{Answer, wire};
use gabion_testkit::Scratch;
use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster, listener, module_filter, route};
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::wait_for;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

/// A rule of the domain `edge` that counts `user`, with these options.
pub(crate) fn per_user(options: &str) -> String {
    format!(
        "bind: {{user: {{header: x-user}}}}\nresponse_headers: [always, all]\nlimits:\n\
         - {{name: per_user, domain: edge, match: request, descriptors: [{{key: user}}], \
         {options}}}\n"
    )
}

/// A bucket that does not refill during a test.
pub(crate) fn allowing(hits: u32) -> String {
    per_user(&format!("rate: 1r/d, burst: {hits}"))
}

pub(crate) struct Backend(pub(crate) Upstream, #[allow(dead_code)] Runtime);

impl Backend {
    pub(crate) fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        Backend(runtime.block_on(Upstream::start()).unwrap(), runtime)
    }

    pub(crate) fn behind(&self, listeners: &[Value]) -> Value {
        bootstrap(listeners, &[cluster("upstream", self.0.address(), false)])
    }

    /// Envoy with the module as its only filter, and one route.
    pub(crate) fn plain(&self, yaml: &str) -> Proxy {
        Proxy::start(&self.behind(&[plain_listener(ANY_PORT, yaml)]))
    }
}

pub(crate) fn plain_listener(address: SocketAddr, yaml: &str) -> Value {
    listener(
        address,
        &[module_filter(yaml)],
        &[route("/", "")],
        json!({}),
    )
}

pub(crate) struct Proxy {
    pub(crate) envoy: Envoy,
    pub(crate) dir: Scratch,
}

impl Proxy {
    pub(crate) fn start(config: &Value) -> Proxy {
        Self::start_with(&config.to_string(), |command| {
            _ = command.arg("--disable-hot-restart")
        })
    }

    pub(crate) fn start_with(config: &str, change: impl FnOnce(&mut Command)) -> Proxy {
        let dir = Scratch::new();
        let mut command = envoy::command(&envoy::find().unwrap(), &dir.file("envoy.yaml", config));
        command.args([
            "-l",
            "warning",
            "--component-log-level",
            "dynamic_modules:info,config:info",
        ]);
        change(command.args(["--concurrency", "2"]).current_dir(&dir.0));
        // With hot restart enabled, Envoy exits when the thread that started it does.
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let envoy = runtime.block_on(envoy::launch(command, &dir.0)).unwrap();
        Proxy { envoy, dir }
    }

    pub(crate) fn get(&self, path: &str, headers: &[(&str, &str)]) -> Answer {
        wire::ask(self.envoy.listener, &format!("GET {path}"), headers).unwrap()
    }

    pub(crate) fn as_user(&self, user: &str) -> Answer {
        self.get("/", &[("x-user", user)])
    }

    /// Charges `user` one hit, and returns what remains.
    pub(crate) fn remaining(&self, user: &str) -> u64 {
        self.as_user(user).number("x-ratelimit-remaining")
    }

    /// A request to Gabion's admin API.
    /// Without `headers`, the request has the generated token.
    pub(crate) fn admin(&self, line: &str, headers: &[(&str, &str)]) -> Answer {
        let bound = self.envoy.process.log_line("admin_bound");
        let token = [("authorization", gabion_testkit::token::bearer())];
        let headers = if headers.is_empty() { &token } else { headers };
        wire::ask(
            bound.rsplit("addr=").next().unwrap().parse().unwrap(),
            line,
            headers,
        )
        .unwrap()
    }

    pub(crate) fn json(&self, path: &str) -> Value {
        serde_json::from_str(&self.admin(&format!("GET {path}"), &[]).body).unwrap()
    }

    /// Waits for one of Envoy's statistics, given the end of its name.
    pub(crate) fn wait_for_stat(&self, name: &str, value: u64) {
        wait_for(&format!("{name} to be {value}"), || {
            let page = wire::ask(self.envoy.admin, "GET /stats", &[]).unwrap().body;
            page.contains(&format!("{name}: {value}\n"))
        });
    }
}
