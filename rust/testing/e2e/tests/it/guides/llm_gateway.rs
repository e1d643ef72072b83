//! `examples/llm-gateway`, in Envoy and in nginx. The suite `llm` checks its prices in depth.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use gabion_testkit::http::get_json;
use gabion_testkit::process::Process;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{avoid_midnight, block_on, wait_for};
use gabion_testkit::{Scratch, envoy, source_root};
use serde_json::{Value, json};

use super::nginx_site::Nginx;
use crate::examples::common::replaced;
use crate::examples::sharing::NGINX_ADMIN;
use crate::module::proxy::Proxy;

fn path(name: &str) -> PathBuf {
    source_root().join("examples/llm-gateway").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap()
}

/// A folder with the policy, whose waiters outlast a busy machine.
fn folder() -> Scratch {
    avoid_midnight(300);
    let dir = Scratch::new();
    let policy = replaced(read("policy.yaml"), &[("timeout: 30s", "timeout: 1h")]);
    dir.file("policy.yaml", &policy);
    dir.file("plans.txt", &read("plans.txt"));
    for name in ["estimate.lua", "usage.lua", "envoy.lua", "nginx.lua"] {
        dir.file(name, &read(name));
    }
    dir
}

fn provider(dir: &Scratch) -> (Process, SocketAddr) {
    let mut command = Command::new("python3");
    command.arg(path("provider.py")).args(["0", "0"]);
    let process = Process::start("provider", command, &dir.0, "install python3").unwrap();
    let line = process.log_line("listening on port");
    let port = line.trim().rsplit(' ').next().unwrap();
    (process, format!("127.0.0.1:{port}").parse().unwrap())
}

struct Gateway<'g> {
    listener: SocketAddr,
    provider: Process,
    admin: &'g dyn Fn(&str) -> Value,
}

impl Gateway<'_> {
    fn send(&self, user: &str, max_tokens: u32, is_streamed: bool) -> Connection {
        let messages = [json!({"content": "Say hello"})];
        let body = json!({
            "model": "small", "messages": messages, "max_tokens": max_tokens, "stream": is_streamed,
        });
        let body = body.to_string();
        let request = format!(
            "POST /v1/chat/completions HTTP/1.1\r\nhost: llm\r\nx-user: {user}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut connection = Connection::to(self.listener).unwrap();
        connection.send_raw(&request).unwrap();
        connection
    }

    fn usage(&self, rule: &str, user: &str) -> Value {
        let page = (self.admin)(&format!(
            "/explain?domain=llm&descriptor=user={user}&hits=0"
        ));
        let mut rules = page["descriptors"][0]["rules"].as_array().unwrap().iter();
        rules.find(|own| own["rule"] == rule).unwrap().clone()
    }

    fn wait_for_tokens(&self, user: &str, expected: [u64; 2]) {
        let used = |rule| self.usage(rule, user)["used"].take();
        wait_for(&format!("{user} to have used {expected:?}"), || {
            ["input_tokens", "output_tokens"].map(used) == expected
        });
    }

    /// Sends six requests at once, of which this many run while the rest wait.
    fn send_six(&self, user: &str, running: u64) {
        self.provider.freeze();
        let clients = [(); 6].map(|()| self.send(user, 100, false));
        wait_for("the requests", || {
            let rule = &(self.admin)("/snapshot")["rules"][0];
            rule["in_flight"] == running && rule["queue"]["waiting"] == 6 - running
        });
        self.provider.thaw();
        let statuses = clients.map(|mut client| client.receive().unwrap().status);
        assert_eq!(statuses, [200; 6]);
        self.wait_for_tokens(user, [12, 600]);
    }

    /// Follows the README.
    fn follow(&self) {
        wait_for("the plans", || self.usage("parallel", "acme")["limit"] == 8);
        self.send_six("ann", 2);
        self.send_six("acme", 6);
        assert_eq!(
            self.send("ann", 19_000, false).receive().unwrap().status,
            200
        );
        self.wait_for_tokens("ann", [14, 19_600]);
        assert_eq!(
            self.send("ann", 1_000, false).receive().unwrap().status,
            429
        );
        self.wait_for_tokens("ann", [14, 19_600]);
        let stream = self.send("bob", 300, true).receive().unwrap();
        assert!(stream.body.ends_with("data: [DONE]\n\n"), "{stream:?}");
        self.wait_for_tokens("bob", [2, 300]);
    }
}

#[test]
fn in_envoy() {
    let dir = folder();
    let (provider, upstream) = provider(&dir);
    let ports = [
        ("admin", 0),
        ("listener", 0),
        ("gabion-admin", 0),
        ("provider", upstream.port()),
    ];
    let text = envoy::render(&envoy::patient(&read("envoy.yaml")), &ports).unwrap();
    let proxy = Proxy::start_with(&text, |command| {
        command.arg("--disable-hot-restart").current_dir(&dir.0);
    });
    let gateway = Gateway {
        listener: proxy.envoy.listener,
        provider,
        admin: &|path| proxy.json(path),
    };
    gateway.follow();
}

/// `tools/nginx-module test` skips modules of this name, and says so, where nginx has no Lua.
mod lua {
    use super::*;

    /// The example with Lua from `GABION_LUA`, and without the lines that `Nginx` supplies.
    fn configuration() -> String {
        let lua = std::env::var("GABION_LUA").expect("GABION_LUA: run tools/nginx-module test");
        let mut text = read("nginx.conf");
        for module in ["modules/ndk_http", "modules/ngx_http_lua"] {
            text = text.replace(module, &format!("{lua}/usr/lib/nginx/{module}"));
        }
        text = text.replace(";;", &format!(";{lua}/usr/share/lua/5.1/?.lua;;"));
        let lines = text
            .lines()
            .filter(|line| !line.contains("gabion_admin") && !line.contains("proxy_pass"));
        Vec::from_iter(lines).join("\n")
    }

    #[test]
    fn in_nginx() {
        let dir = folder();
        let (provider, upstream) = provider(&dir);
        let nginx = Nginx::start_in(dir, &configuration(), upstream);
        let admin = |path: &str| block_on(get_json(nginx.admin, &format!("{NGINX_ADMIN}{path}")));
        let gateway = Gateway {
            listener: nginx.address,
            provider,
            admin: &|path| admin(path).unwrap(),
        };
        gateway.follow();
    }
}
