//! Instances that find each other by the EndpointSlices of Kubernetes.

use std::path::PathBuf;
use std::sync::Arc;

use gabion_testkit::kubernetes::ApiServer;
use serde_json::Value;
use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::common::server::{Environment, Folder, Nginx, udp_port, wait_for};

const RULE: &str = "gabion_limit_rule shared k:$arg_k rate=100r/w domain=edge;";

/// Starts an API server with fixed loopback endpoints on these ports. Returns its port and
/// certificate.
fn api_server(ports: &[u16]) -> (u16, String) {
    let cert = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]);
    let cert = cert.expect("a certificate");
    let key = PrivateKeyDer::try_from(cert.signing_key.serialize_der()).expect("a key");
    let chain = vec![CertificateDer::from(cert.cert.der().to_vec())];
    #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
    let ring = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(ring)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let tls = Arc::new(tls.expect("a key that fits"));
    let server = ApiServer::start(move |stream| {
        let tls = rustls::ServerConnection::new(Arc::clone(&tls)).expect("TLS");
        rustls::StreamOwned::new(tls, stream)
    });
    let endpoints = ports.iter().map(|port| ([127, 0, 0, 1], *port).into());
    server.endpoints(&endpoints.collect::<Vec<_>>());
    (server.address.port(), cert.cert.pem())
}

fn instance(server: (u16, &str), own: u16, discovery: &str) -> Nginx {
    let folder = Folder::new();
    let (port, ca) = server;
    let account = folder.0.join("account");
    for (name, text) in [("token", "pod"), ("namespace", "here"), ("ca.crt", ca)] {
        folder.write(&format!("account/{name}"), text);
    }
    // As the kubelet sets them; the workers have no environment.
    let env = [
        ("KUBERNETES_SERVICE_HOST", PathBuf::from("127.0.0.1")),
        ("KUBERNETES_SERVICE_PORT", PathBuf::from(port.to_string())),
        ("KUBERNETES_SERVICE_ACCOUNT", account),
    ];
    let environment = Environment {
        env: &env,
        ..Environment::default()
    };
    let http = format!(
        "gabion_limit_zone zone=z:1m; {RULE} {discovery}
         gabion_gossip_bind 127.0.0.1:{own}; gabion_gossip_cluster test;
         server {{ listen 127.0.0.1:PORT; root DIR/html;
             location = /state {{ gabion off; gabion_status; }}
             location = /metrics {{ gabion off; gabion_status prometheus; }}
             location / {{ gabion_limit shared; try_files /x.txt =404; }} }}"
    );
    Nginx::start_with(folder, "2", &environment, &http)
}

fn source(nginx: &Nginx) -> Value {
    nginx.state()["gossip"]["discovery"][0].clone()
}

#[test]
fn instances_find_each_other_by_endpoint_slices_on_the_drivers_thread() {
    let a = udp_port();
    let b = udp_port();
    let (port, ca) = api_server(&[a, b]);
    let server = (port, ca.as_str());
    let one = instance(server, a, "gabion_discovery_service_allow edge;");
    let two = instance(server, b, "gabion_discovery_namespace_allow here;");
    wait_for("peers", || {
        one.log().contains("peer up") && two.log().contains("peer up")
    });
    assert_eq!(one.statuses("/?k=x", 60), [200; 60]);
    two.wait_for_remaining("/?k=x", 40);
    for nginx in [&one, &two] {
        wait_for("the state", || source(nginx)["peers"] == 1);
        assert_eq!(source(nginx)["source"], "kubernetes");
        let line = r#"gabion_discovery_peers{source="kubernetes"} 1"#;
        wait_for(line, || nginx.get("/metrics").body.contains(line));
        // Discovery runs on the driver's thread, without a tokio thread pool.
        let leader = nginx.state()["gossip"]["leader_pid"]
            .as_u64()
            .expect("a pid");
        let threads = std::fs::read_dir(format!("/proc/{leader}/task")).expect("threads");
        let names = threads.flatten().map(|thread| {
            let name = std::fs::read_to_string(thread.path().join("comm"));
            name.unwrap_or_default()
        });
        let names: Vec<String> = names.collect();
        assert!(
            !names.iter().any(|name| name.contains("tokio")),
            "{names:?}"
        );
    }
}

#[test]
fn an_unreachable_api_server_is_logged_and_requests_are_served() {
    let (_, ca) = api_server(&[]);
    let one = instance((1, &ca), udp_port(), "gabion_discovery_service_allow edge;");
    assert_eq!(one.statuses("/?k=x", 3), [200; 3]);
    one.log_line("Kubernetes API server https://127.0.0.1:1/, namespace here: no answer");
    wait_for("the count", || {
        source(&one)["errors"]["unreachable"].as_u64() > Some(0)
    });
}
