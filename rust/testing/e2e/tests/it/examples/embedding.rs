//! The axum example and nginx, configured as in the embedding guide, share one limit.

use std::process::Command;

use gabion_envoy_e2e::doors::{Programs, wire};
use gabion_testkit::member::free_udp_ports;
use gabion_testkit::nginx::{Nginx, NginxSpec, free_tcp_port};
use gabion_testkit::process::Process;
use gabion_testkit::wait::{avoid_midnight, block_on, until};
use gabion_testkit::{RunDir, source_root};

use crate::examples::sharing::{ADMIN_LOCATION, Adapter, NGINX_ADMIN, assert_shared};

#[test]
fn an_axum_service_shares_a_limit_with_nginx() {
    avoid_midnight(120);
    let guide = std::fs::read_to_string(source_root().join("docs/guides/embedding.md")).unwrap();
    let policy = guide
        .split("```")
        .find_map(|block| block.strip_prefix("yaml"))
        .unwrap();
    let (programs, dir) = (
        Programs::find().unwrap(),
        RunDir::new("gabion-axum").unwrap(),
    );
    let (gossip, axum) = (free_udp_ports(2).unwrap(), free_tcp_port().unwrap());
    let spec = NginxSpec {
        program: programs.nginx,
        module: programs.module,
        limits: policy.to_owned(),
        bindings: String::new(),
        locations: format!("location / {{ gabion_domain api; empty_gif; }} {ADMIN_LOCATION}"),
        gossip: gossip[0],
        peers: vec![gossip[1]],
    };
    let nginx = block_on(Nginx::start(&spec, dir.path())).unwrap();
    let mut command = Command::new(programs.gabiond.with_file_name("examples/axum"));
    command.arg(dir.path().join("nginx/limits.yaml"));
    command.args([axum, gossip[1], gossip[0]].map(|address| address.to_string()));
    let _example = Process::start("axum", command, dir.path(), "run tools/examples").unwrap();
    until("the example", || wire::ask(axum, "GET /metrics", &[]).ok());

    // The library takes the generated token from its state directory.
    let token = block_on(gabion_testkit::http::get_json(axum, "/admin/token")).unwrap();
    assert_eq!(token["accepted"], true);

    let adapters = [(axum, "/admin"), (nginx.listener, NGINX_ADMIN)].map(|(at, path)| Adapter {
        listener: at,
        admin: at,
        admin_path: path,
    });
    assert_shared(adapters, 10, "domain=api&descriptor=peer=127.0.0.1", |to| {
        wire::ask(to, "GET /", &[]).unwrap()
    });
}
