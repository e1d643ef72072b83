//! The advice of `gabiond replay --suggest`, pasted into each adapter: it denies nothing, and after
//! the one change that it names, it limits each client.

use std::net::{Ipv4Addr, SocketAddr};

use gabion_envoy_e2e::doors::{Programs, wire};
use gabion_testkit::Scratch;
use gabion_testkit::envoy_config::{
    ANY_PORT, bootstrap, cluster, filter, listener, module_filter, route,
};
use gabion_testkit::member::{Ports, launch as launch_gabiond};
use gabion_testkit::nginx::{TEMP_PATHS, free_tcp_port, launch};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::block_on;
use serde_json::{Value, json};

use crate::examples::replay::replay;
use crate::module::proxy::{Backend, Proxy};

const BURST: usize = 3;
const REQUESTS: usize = 5;

/// What tells one client from another.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Clients {
    Peers,
    BehindBalancer,
    Tenants,
}

struct Case {
    clients: Clients,
    is_enforced: bool,
    suggestion: Value,
}

fn suggestion(clients: Clients) -> Value {
    let line = json!({
        "ts": 1_772_366_400, "remote_addr": "10.0.0.1", "xff": "192.0.2.1", "uri": "/",
        "method": "GET", "host": "a", "user_agent": "b", "tenant": "c",
    });
    let scratch = Scratch::new();
    scratch.file("a.log", &format!("{line}\n").repeat(BURST));
    let option = match clients {
        Clients::Peers => "--key=client_ip",
        Clients::BehindBalancer => "--bind=client_ip=forwarded",
        Clients::Tenants => "--key=tenant,client_ip,uri,method,host,user_agent",
    };
    replay(&scratch, &["a.log", "--suggest", "--rate=1r/d", option])["suggestion"].take()
}

fn cases() -> impl Iterator<Item = Case> {
    let all = [Clients::Peers, Clients::BehindBalancer, Clients::Tenants];
    all.into_iter().flat_map(|clients| {
        [false, true].map(|is_enforced| Case {
            clients,
            is_enforced,
            suggestion: suggestion(clients),
        })
    })
}

impl Case {
    fn text(&self, adapter: &str) -> String {
        let text = self.suggestion["dry_run"][adapter].as_str().unwrap();
        match self.is_enforced {
            true => text.replace("dry_run", "enforce"),
            false => text.to_owned(),
        }
    }

    /// Sends the requests of two clients to a proxy, or as a proxy does to forward auth.
    fn assert_limits(&self, to: SocketAddr, is_forward_auth: bool) {
        for client in [2, 3] {
            let mut peer = Ipv4Addr::LOCALHOST;
            let mut hops = vec![format!("192.0.2.{client}")];
            let mut tenant = "t".to_owned();
            match self.clients {
                Clients::Peers => peer = Ipv4Addr::new(127, 0, 0, client),
                Clients::BehindBalancer => {}
                Clients::Tenants => tenant = format!("t{client}"),
            }
            if is_forward_auth {
                hops.push(std::mem::replace(&mut peer, Ipv4Addr::LOCALHOST).to_string());
            }
            let is_denied = |n: &usize| {
                // What a client puts before its address changes nothing.
                let forwarded = format!("198.51.100.{n}, {}", hops.join(", "));
                let headers = [
                    ("X-Forwarded-For", &*forwarded),
                    ("X-Forwarded-Method", "GET"),
                    ("X-Forwarded-Host", "a"),
                    ("X-Forwarded-Uri", "/"),
                    ("User-Agent", "b"),
                    ("X-Tenant", &tenant),
                ];
                wire::ask_from(peer, to, "GET /", &headers).unwrap().status == 429
            };
            let denied = (0..REQUESTS).filter(is_denied).count();
            let expected = usize::from(self.is_enforced) * (REQUESTS - BURST);
            assert_eq!(denied, expected, "{:?}: {}", self.clients, self.suggestion);
        }
    }
}

fn gabiond(scratch: &Scratch, config: &str) -> (Process, Ports) {
    let mut command = without_settings(Programs::find().unwrap().gabiond);
    command.arg(scratch.file("gabiond.yaml", config));
    command.env("GABION_ENVOY_BIND", "127.0.0.1:0");
    command.env("GABION_ADMIN_BIND", "127.0.0.1:0");
    block_on(launch_gabiond("gabiond", command, &scratch.0.join("ports"))).unwrap()
}

#[test]
fn in_nginx() {
    for case in cases() {
        let scratch = Scratch::new();
        let programs = Programs::find().unwrap();
        let address = free_tcp_port().unwrap();
        let configuration = format!(
            "load_module {}; daemon off; pid nginx.pid; events {{}}
            http {{ {TEMP_PATHS} access_log off; {} server {{ listen {address}; root .; }} }}",
            programs.module.display(),
            case.text("nginx")
        );
        scratch.file("nginx.conf", &configuration);
        let mut nginx = block_on(launch(without_settings(programs.nginx), &scratch.0, 1)).unwrap();
        case.assert_limits(address, false);
        nginx.terminate();
        nginx.wait();
    }
}

/// The settings that the comments of `advice` ask for.
fn connection_manager(advice: &str) -> Value {
    json!({
        "use_remote_address": advice.contains("use_remote_address: true"),
        "xff_num_trusted_hops": u32::from(advice.contains("xff_num_trusted_hops: 1")),
    })
}

fn assert_limits_behind_envoy(case: &Case, config: &str) {
    let scratch = Scratch::new();
    let backend = Backend::start();
    let (_process, ports) = gabiond(&scratch, config);
    let service = json!({"grpc_service": {"envoy_grpc": {"cluster_name": "gabion"}}});
    let settings = json!({"domain": "edge", "timeout": "120s", "rate_limit_service": service});
    let filters = [filter("ratelimit", "ratelimit.v3.RateLimit", settings)];
    let mut route = route("/", "");
    route["route"]["ADVICE"] = 0.into();
    let advice = case.text("envoy_route");
    let manager = connection_manager(&advice);
    let clusters = [
        cluster("upstream", backend.0.address(), false),
        cluster("gabion", ports.get("envoy").unwrap(), true),
    ];
    let config = bootstrap(
        &[listener(ANY_PORT, &filters, &[route], manager)],
        &clusters,
    );
    let line = advice.lines().last().unwrap();
    let config = config.to_string().replace("\"ADVICE\":0", line);
    let proxy = Proxy::start_with(&config, |command| _ = command.arg("--disable-hot-restart"));
    case.assert_limits(proxy.envoy.listener, false);
}

#[test]
fn in_gabiond_behind_envoy() {
    for case in cases() {
        assert_limits_behind_envoy(&case, &case.text("envoy"));
        if case.is_enforced && case.clients != Clients::Tenants {
            assert_limits_behind_envoy(&case, case.suggestion["yaml"].as_str().unwrap());
        }
    }
}

#[test]
fn in_the_envoy_module() {
    let backend = Backend::start();
    for case in cases() {
        let advice = case.text("envoy_module");
        let filters = [module_filter(&advice)];
        let manager = connection_manager(&advice);
        let listener = listener(ANY_PORT, &filters, &[route("/", "")], manager);
        let proxy = Proxy::start(&backend.behind(&[listener]));
        case.assert_limits(proxy.envoy.listener, false);
    }
}

#[test]
fn in_forward_auth() {
    for case in cases() {
        let scratch = Scratch::new();
        let (_process, ports) =
            gabiond(&scratch, &case.text("forward_auth").replace(":8082", ":0"));
        case.assert_limits(ports.get("forward_auth").unwrap(), true);
    }
}
