//! A server on loopback that gives any bytes as its answer, and keeps the requests.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned, crypto};

use crate::common::until;

#[derive(Default)]
struct Shared {
    answer: Vec<u8>,
    requests: Vec<String>,
}

pub(crate) struct Server {
    url: String,
    shared: Arc<Mutex<Shared>>,
    /// In PEM; empty without TLS.
    pub(super) certificate: String,
}

fn serve(stream: impl Read + Write, shared: &Mutex<Shared>) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut request = String::new();
    while stream.read_line(&mut request)? > 2 {}
    let answer = {
        let mut shared = shared.lock().unwrap();
        shared.requests.push(request);
        shared.answer.clone()
    };
    if answer.is_empty() {
        stream.read_line(&mut String::new())?;
    }
    stream.get_mut().write_all(&answer)?;
    stream.get_mut().flush()
}

impl Server {
    pub(crate) fn start() -> Server {
        Self::listen(None, String::new())
    }

    pub(super) fn start_tls() -> Server {
        Self::start_signed(&rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap())
    }

    /// With a self-signed certificate.
    pub(super) fn start_signed(params: &rcgen::CertificateParams) -> Server {
        let pair = rcgen::KeyPair::generate().unwrap();
        let own = params.self_signed(&pair).unwrap();
        let key = PrivatePkcs8KeyDer::from(pair.serialize_der());
        #[allow(deprecated)] // it lacks post-quantum algorithms; the other provider needs aws-lc
        let config = ServerConfig::builder_with_provider(crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.der().clone()], key.into());
        Self::listen(Some(config.unwrap().into()), own.pem())
    }

    fn listen(tls: Option<Arc<ServerConfig>>, certificate: String) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = tls.as_ref().map_or("http", |_| "https");
        let server = Server {
            url: format!("{scheme}://{}", listener.local_addr().unwrap()),
            shared: Arc::default(),
            certificate,
        };
        let shared = Arc::clone(&server.shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = match tls.clone().map(|tls| ServerConnection::new(tls).unwrap()) {
                    Some(session) => serve(StreamOwned::new(session, stream), &shared),
                    None => serve(stream, &shared),
                };
            }
        });
        server
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// With an empty answer it hangs until the client leaves.
    pub(crate) fn answer(&self, answer: impl AsRef<[u8]>) {
        self.shared.lock().unwrap().answer = answer.as_ref().to_vec();
    }

    pub(super) fn requests(&self) -> usize {
        self.shared.lock().unwrap().requests.len()
    }

    /// The first request with this text.
    pub(super) fn wait_for_request(&self, part: &str) -> String {
        until(part, || {
            let shared = self.shared.lock().unwrap();
            shared.requests.iter().find(|r| r.contains(part)).cloned()
        })
    }
}
