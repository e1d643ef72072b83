//! Configurations that nginx accepts, and nginx builds that the module rejects.

use std::fs;
use std::process::Command;

use crate::common::server::*;

const ZONE: &str =
    "gabion_limit_zone zone=z:1m; gabion_limit_rule a $binary_remote_addr rate=9r/w;";

fn server(inside: &str) -> String {
    format!("{ZONE} server {{ listen 127.0.0.1:PORT; location / {{ {inside} }} }}")
}

#[test]
fn a_directive_that_was_ignored_is_unknown() {
    let (accepted, printed) = check("gabion_gossip_tick_interval 10ms;");
    let error = "unknown directive \"gabion_gossip_tick_interval\"";
    assert!(!accepted && printed.contains(error), "{printed}");
}

#[test]
fn a_configuration_as_deployed_loads() {
    let http = "
        gabion_limit_zone zone=api:4m;
        gabion_limit_rule per_ip $binary_remote_addr rate=100r/m window=1m bucket=1s;
        gabion_limit_rule tenant tenant:$http_x_tenant rate=10r/s burst=20 cardinality=1000;
        gabion_limit_rule both \"pair:$host-$remote_addr\" rate=5r/s mode=dry_run;
        gabion_limit_rule quoted path:\"v1-$uri\" rate=5r/s dry_run except_if=$http_x_internal;
        gabion_limit_rule edge $binary_remote_addr rate=3r/w mode=enforce domain=edge;
        gabion_limit_rule idle $binary_remote_addr rate=1r/w mode=disabled;
        gabion_gossip_bind 127.0.0.1:0; gabion_gossip_cluster 31;
        gabion_gossip_fanout 3;
        gabion_gossip_target_err_bps 100; gabion_gossip_min_emit_interval 1ms;
        gabion_discovery_namespace_allow default;
        gabion_discovery_service_allow edge; gabion_discovery_self_addr 127.0.0.1:7946;
        gabion_storage_max_cells 65536;
        gabion_storage_peer_capacity 64;
        gabion_storage_max_descriptor_bytes 4096;
        gabion_storage_max_key_bytes 256; gabion_runtime_rng_seed 1; gabion_node_id_seed n1;
        gabion on;
        server { listen 127.0.0.1:PORT; gabion_limit per_ip tenant;
            location / { gabion_limit both quoted; gabion_reject_status 503; gabion_headers x; }
            location /open { gabion_limit off; }
            location /off { gabion off; }
            location = /state { gabion off; gabion_status; }
            location = /x.txt { root DIR/html; gabion_limit edge idle; } }";
    let (accepted, printed) = check(http);
    assert!(accepted, "{printed}");
    let mut lines = printed.lines();
    let complaint = lines.find(|line| line.contains("[warn]") || line.contains("[error]"));
    assert_eq!(complaint, None);
    let nginx = Nginx::start("2", http);
    assert_eq!(nginx.statuses("/x.txt", 4), [200, 200, 200, 429]);
    assert_eq!(nginx.get("/x.txt").header("RateLimit-Name"), Some("edge"));
    assert_eq!(nginx.state()["gossip"]["cluster"], "0x1f");
}

#[test]
fn ordinary_spellings_and_byte_order_marks_load() {
    let folder = Folder::new();
    let ports = [(); 4].map(|()| udp_port());
    let [in_file, listed, first, second] = ports;
    let rules = "limits: [{name: b, domain: d, descriptors: [{key: host}], rate: 100/min}]\n---";
    for (name, text) in [
        ("rules.yaml", rules),
        ("keys", "1:000102030405060708090a0b0c0d0e0f"),
        ("secret", "000102030405060708090a0b0c0d0e0f"),
        ("peers", &format!("127.0.0.1:{in_file}")),
    ] {
        folder.write(name, &format!("\u{feff}{text}\r\n"));
    }
    let http = format!(
        "gabion_limit_zone zone=z:1Mi; gabion_limit_rule a $host rate=10r/30s;
         gabion_rules_file rules.yaml; gabion_auth_key_file keys; gabion_key_secret_file secret;
         gabion_gossip_bind 127.0.0.1:0; gabion_peers_file peers; gabion_peers localhost:{listed};
         gabion_discovery_dns localhost:{first}; gabion_discovery_dns localhost:{second};
         gabion_headers ietf; gabion_headers name;
         server {{ listen 127.0.0.1:PORT; location = /state {{ gabion_status; }}
             location /a {{ gabion_limit a; }} location /b {{ gabion_limit b; }} }}"
    );
    let nginx = Nginx::start_in(folder, "1", &http);
    assert_eq!(nginx.get("/a").all("RateLimit-Policy"), ["\"a\";q=10;w=30"]);
    assert_eq!(
        nginx.get("/b").all("RateLimit-Policy"),
        ["\"b\";q=100;w=60"]
    );
    assert_eq!(nginx.get("/b").all("RateLimit-Name"), ["b"]);
    wait_for("the peers of every source", || {
        let peers = nginx.state()["gossip"]["peers"].to_string();
        ports
            .iter()
            .all(|port| peers.contains(&format!("127.0.0.1:{port}")))
    });
}

#[test]
fn another_build_of_the_same_version_is_refused() {
    let (accepted, printed) = check(&server("gabion_limit a;"));
    assert!(accepted, "{printed}");
    let from = b"--http-client-body-temp-path=/var/lib/nginx/body";
    let to = b"--http-client-body-temp-path=/var/lib/other/body";
    let mut binary = fs::read(nginx_binary()).unwrap();
    let places: Vec<usize> = binary
        .windows(from.len())
        .enumerate()
        .filter_map(|(at, window)| (window == from).then_some(at))
        .collect();
    let disguise = if places.is_empty() {
        "debian12"
    } else {
        "nginx"
    };
    if places.is_empty() {
        // Any other build is disguised as Debian's.
        let label = b"configure arguments:";
        let at = binary
            .windows(label.len())
            .position(|window| window == label);
        binary[at.unwrap() + label.len()..][..from.len()].copy_from_slice(from);
    }
    for at in places {
        binary[at..at + to.len()].copy_from_slice(to);
    }
    let folder = Folder::new();
    let bytes = folder.0.join("bytes");
    let path = folder.0.join("nginx-disguised");
    fs::write(&bytes, binary).unwrap();
    // Another process writes the executable: a concurrent fork could keep it open for writing.
    assert!(
        Command::new("install")
            .args([&bytes, &path])
            .status()
            .unwrap()
            .success()
    );
    let (accepted, printed) = check_with(&path, &server("gabion_limit a;"));
    // Only in 1.22.1 do Debian's structures differ from upstream's.
    if version() == "1.22.1" {
        assert!(!accepted, "{printed}");
        printed.assert_contains(&format!("take the artefact named {disguise}"));
    } else {
        assert!(accepted, "{printed}");
    }
}

#[test]
fn openresty_is_detected_by_its_symbol_and_rejected() {
    let folder = Folder::new();
    let library = library(&folder, "openresty", "int ngx_is_privileged_agent;\n");
    let http = server("gabion_limit a;");
    let (accepted, printed) = check_preloading(&nginx_binary(), &library, &http);
    // OpenResty's versions have four parts; there the module is the right one.
    let openresty = version().split(' ').next().unwrap().split('.').count() == 4;
    assert_eq!(accepted, openresty, "{printed}");
    assert!(
        accepted || printed.contains("take the artefact named openresty"),
        "{printed}"
    );
}

fn version() -> String {
    let output = Command::new(nginx_binary())
        .arg("-v")
        .output()
        .expect("nginx runs");
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    printed
        .trim()
        .rsplit('/')
        .next()
        .unwrap_or_default()
        .to_owned()
}
