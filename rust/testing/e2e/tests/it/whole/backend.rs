//! The upstream of every adapter. It hands each request's connection to the test.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use gabion_testkit::envoy_config::ANY_PORT;

pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    /// By the request's `x-id`.
    arrived: Arc<Mutex<HashMap<u64, TcpStream>>>,
}

impl Backend {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind(ANY_PORT).unwrap();
        let backend = Backend {
            address: listener.local_addr().unwrap(),
            arrived: Arc::default(),
        };
        let arrived = Arc::clone(&backend.arrived);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let arrived = Arc::clone(&arrived);
                std::thread::spawn(move || {
                    let id = read_id(&stream)?;
                    arrived.lock().unwrap().insert(id, stream)
                });
            }
        });
        backend
    }

    pub(crate) fn take(&self, id: u64) -> Option<TcpStream> {
        self.arrived.lock().unwrap().remove(&id)
    }
}

fn read_id(stream: &TcpStream) -> Option<u64> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    head.iter()
        .find_map(|line| line.strip_prefix("x-id: ")?.parse().ok())
}
