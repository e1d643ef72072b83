//! Tests over real connections, with a kubeconfig and with a pod's service account.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::{TlsAcceptor, rustls};

use super::*;

/// Serves the fake on a port of the kernel's choice, under TLS where there is an acceptor.
async fn serve(fake: Fake, tls: Option<TlsAcceptor>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bound = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                return;
            };
            let fake = fake.clone();
            let tls = tls.clone();
            tokio::spawn(async move {
                let service = hyper::service::service_fn(move |request| {
                    std::future::ready(fake.handle::<hyper::body::Incoming>(&request))
                });
                let http = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                // Clients may disconnect at any time.
                match tls {
                    Some(tls) => match tls.accept(stream).await {
                        Ok(stream) => {
                            let _ = http.serve_connection(TokioIo::new(stream), service).await;
                        }
                        Err(error) => eprintln!("no TLS: {error}"),
                    },
                    None => {
                        let _ = http.serve_connection(TokioIo::new(stream), service).await;
                    }
                }
            });
        }
    });
    bound
}

/// A temporary directory.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new(name: &str) -> Self {
        Scratch(tempfile::TempDir::with_prefix(name).expect("a directory"))
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        let fresh = self.0.path().join(format!("{name}.fresh"));
        std::fs::write(&fresh, text).unwrap();
        std::fs::rename(&fresh, &path).unwrap();
        path
    }
}

fn member(environment: Environment, watched: Watched) -> Member {
    let bind = addr("127.0.0.1:7946");
    Member::of(KubernetesPeers::new(watched, environment, bind, None))
}

fn kubeconfig(server: SocketAddr, token: &Path) -> String {
    format!(
        "apiVersion: v1
kind: Config
current-context: here
clusters: [{{name: c, cluster: {{server: \"http://{server}\"}}}}]
users: [{{name: u, user: {{tokenFile: {}}}}}]
contexts: [{{name: here, context: {{cluster: c, user: u, namespace: here}}}}]
",
        token.display()
    )
}

fn environment(pairs: &[(&'static str, String)]) -> Environment {
    let pairs = pairs.to_vec();
    Environment::of(move |name| {
        let found = pairs.iter().find(|(own, _)| *own == name);
        found.map(|(_, value)| value.clone())
    })
}

#[tokio::test]
async fn a_rotated_token_is_used_and_a_stale_one_is_reported() {
    let fake = Fake::default();
    fake.put("here", "edge-1", edge(&[("10.0.0.2", "b")]));
    fake.world().token = Some("second".into());
    let server = serve(fake.clone(), None).await;
    let scratch = Scratch::new("token");
    let token = scratch.write("token", "first");
    let config = scratch.write("config", &kubeconfig(server, &token));
    let environment =
        environment(&[("KUBECONFIG", config.display().to_string())]).with_kubeconfig();
    let mut member = member(environment, services(&["edge"]));
    member
        .quiet_until(|member| member.errors("unauthorized") >= 2)
        .await;
    let reports = member.reports();
    assert_eq!(reports.len(), 1, "{reports:?}");
    member.assert_first_report(&format!("http://{server}/"));
    member.assert_first_report("the token is not accepted");
    scratch.write("token", "second");
    assert_eq!(member.set().await, ["10.0.0.2:7946"]);
    // Rotated while a watch is open: the watch goes on, and the next one has the new token.
    fake.put("here", "edge-2", edge(&[("10.0.0.3", "c")]));
    assert_eq!(member.set().await.len(), 2);
    fake.world().token = Some("third".into());
    scratch.write("token", "third");
    fake.cut(Some(std::io::ErrorKind::ConnectionReset));
    fake.put("here", "edge-3", edge(&[("10.0.0.4", "d")]));
    assert_eq!(member.set().await.len(), 3);
}

#[tokio::test]
async fn a_pod_finds_its_peers_by_its_service_account() {
    let fake = Fake::default();
    let pods = [("10.0.0.2", "b"), ("127.0.0.1", "me")];
    fake.put("shop", "edge-1", edge(&pods));
    fake.world().token = Some("pod's".into());
    let cert = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(cert.signing_key.serialize_der()).unwrap();
    let chain = vec![CertificateDer::from(cert.cert.der().to_vec())];
    #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_no_client_auth()
    .with_single_cert(chain, key)
    .unwrap();
    let server = serve(fake.clone(), Some(TlsAcceptor::from(Arc::new(config)))).await;
    let scratch = Scratch::new("account");
    scratch.write("token", "pod's");
    scratch.write("namespace", "shop\n");
    scratch.write("ca.crt", &cert.cert.pem());
    let environment = environment(&[
        ("KUBERNETES_SERVICE_HOST", "127.0.0.1".to_owned()),
        ("KUBERNETES_SERVICE_PORT", server.port().to_string()),
        (
            "KUBERNETES_SERVICE_ACCOUNT",
            scratch.0.path().display().to_string(),
        ),
    ]);
    let again = environment.clone();
    let mut member = member(environment, Watched::default());
    assert_eq!(
        member.set().await,
        ["10.0.0.2:7946"],
        "{:?}",
        member.reports()
    );
    assert!(member.reports().is_empty(), "{:?}", member.reports());
    fake.remove("shop", "edge-1");
    assert!(member.set().await.is_empty());
    // The kubelet renews the token, with or without a newline at its end.
    fake.world().token = Some("renewed".into());
    scratch.write("token", "renewed\n");
    fake.cut(Some(std::io::ErrorKind::ConnectionReset));
    fake.put("shop", "edge-2", edge(&[("10.0.0.3", "c")]));
    assert_eq!(member.set().await, ["10.0.0.3:7946"]);
    assert_eq!(member.errors("unauthorized"), 0);
    // A server whose certificate is not from the cluster's CA is rejected.
    let untrusted = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    scratch.write("ca.crt", &untrusted.cert.pem());
    let mut deceived = self::member(again, Watched::default());
    deceived
        .quiet_until(|member| member.reports().concat().contains("certificate"))
        .await;
}
