//! A fake Kubernetes API server with the EndpointSlices of the Service `edge` in the namespace
//! `here`. It requires the token `pod`.

use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::raw::read_through;
use crate::wait::{PATIENCE, poll};

/// A running server. Its threads end with the process.
#[derive(Clone, Debug)]
pub struct ApiServer {
    /// Where it listens.
    pub address: SocketAddr,
    /// The resource version and the slices.
    state: Arc<Mutex<(u64, Vec<Value>)>>,
}

impl ApiServer {
    /// Starts a server that passes each connection through `wrap`, which may add TLS.
    pub fn start<S>(wrap: impl Fn(TcpStream) -> S + Send + 'static) -> ApiServer
    where
        S: Read + Write + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let (address, state) = (listener.local_addr().expect("bound"), Arc::default());
        let server = ApiServer { address, state };
        let handle = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().map(wrap) {
                let server = server.clone();
                std::thread::spawn(move || server.serve(BufReader::new(stream)));
            }
        });
        handle
    }

    /// Sets the endpoints. Each gets its own slice, because their ports differ.
    pub fn endpoints(&self, all: &[SocketAddr]) {
        let mut state = self.state.lock().expect("not poisoned");
        let version = state.0 + 1;
        let slices = all.iter().enumerate().map(|(i, endpoint)| {
            json!({
                "metadata": {
                    "name": format!("edge-{i}"), "namespace": "here",
                    "resourceVersion": version.to_string(),
                    "labels": { "kubernetes.io/service-name": "edge" },
                },
                "addressType": "IPv4",
                "endpoints": [{ "addresses": [endpoint.ip()], "conditions": { "ready": false } }],
                "ports": [{ "name": "gossip", "protocol": "UDP", "port": endpoint.port() }],
            })
        });
        *state = (version, slices.collect());
    }

    fn serve(&self, mut reader: BufReader<impl Read + Write>) -> std::io::Result<()> {
        let request = read_through(&mut reader, b"\r\n\r\n")?;
        let request = String::from_utf8_lossy(&request);
        let expected = "GET /apis/discovery.k8s.io/v1/namespaces/here/endpointslices?";
        assert!(request.starts_with(expected), "{request}");
        assert!(request.contains("Bearer pod\r\n"), "{request}");
        let state = || self.state.lock().expect("not poisoned").clone();
        let stream = reader.get_mut();
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n";
        if !request.contains("watch=") {
            let (version, slices) = state();
            let list = json!({
                "kind": "EndpointSliceList", "apiVersion": "discovery.k8s.io/v1",
                "metadata": { "resourceVersion": version.to_string() }, "items": slices,
            });
            let list = list.to_string();
            return write!(stream, "{head}content-length: {}\r\n\r\n{list}", list.len());
        }
        write!(stream, "{head}\r\n")?;
        let mut sent = 0;
        while let Some((version, slices)) = poll(PATIENCE, || {
            Some(state()).filter(|(version, _)| *version > sent)
        }) {
            sent = version;
            for slice in slices {
                writeln!(stream, "{}", json!({ "type": "MODIFIED", "object": slice }))?;
            }
        }
        Ok(())
    }
}
