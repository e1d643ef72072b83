//! A receiver of events on loopback, which can also fail or hang.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use serde_json::Value;

use crate::wait::until;

/// Keeps the events that it has answered with 2xx.
#[derive(Debug)]
pub struct Webhook {
    url: String,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while it holds its answers back.
    status: Option<u16>,
    heads: Vec<String>,
    events: Vec<Value>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let mut head = String::new();
            while stream.read_line(&mut head)? > 2 {}
            let mut lines = head.lines();
            let length = lines.find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.ok_or(io::ErrorKind::UnexpectedEof)?];
            stream.read_exact(&mut body)?;
            let events: Vec<Value> = serde_json::from_slice(&body)?;
            let mut state = self.lock();
            state.heads.push(head);
            let state = self.changed.wait_while(state, |own| own.status.is_none());
            let mut state = state.unwrap_or_else(PoisonError::into_inner);
            let status = state.status.unwrap_or_default();
            if (200..300).contains(&status) {
                state.events.extend(events);
            }
            drop(state);
            let head = format!("HTTP/1.1 {status} X\r\nlocation: /moved\r\ncontent-length: 0");
            stream
                .get_mut()
                .write_all(format!("{head}\r\n\r\n").as_bytes())?;
        }
    }
}

impl Webhook {
    /// Starts one that answers 200.
    ///
    /// # Panics
    /// There is no free port.
    pub fn start() -> Webhook {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let webhook = Webhook {
            url: format!("http://{}", listener.local_addr().expect("its address")),
            shared: Arc::default(),
        };
        webhook.answer(Some(200));
        let shared = Arc::clone(&webhook.shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || shared.serve(stream));
            }
        });
        webhook
    }

    /// Its scheme, host and port.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Sets the status of its answers. With `None`, posts wait until there is one.
    pub fn answer(&self, status: Option<u16>) {
        self.shared.lock().status = status;
        self.shared.changed.notify_all();
    }

    /// The request line and headers of each post so far.
    pub fn heads(&self) -> Vec<String> {
        self.shared.lock().heads.clone()
    }

    /// How many events it has taken, with repeats.
    pub fn count(&self) -> usize {
        self.shared.lock().events.len()
    }

    /// The events of one type, with repeats, in their order of arrival.
    pub fn events(&self, kind: &str) -> Vec<Value> {
        let state = self.shared.lock();
        let own = state.events.iter().filter(|event| event["type"] == kind);
        own.cloned().collect()
    }

    /// Waits for at least `count` events of one type, and returns all of that type.
    #[track_caller]
    pub fn wait_for(&self, kind: &str, count: usize) -> Vec<Value> {
        until(&format!("{count} events {kind}"), || {
            let events = self.events(kind);
            (events.len() >= count).then_some(events)
        })
    }

    /// Waits for `count` thresholds, and returns each as `KEY THRESHOLD% USED/LIMIT`, sorted.
    #[track_caller]
    pub fn thresholds(&self, count: usize) -> Vec<String> {
        let mut lines = Vec::new();
        for event in self.wait_for("threshold_reached", count) {
            lines.push(format!(
                "{} {}% {}/{}",
                event["key"].as_str().unwrap_or_default(),
                event["threshold"],
                event["used"],
                event["limit"]
            ));
        }
        lines.sort();
        lines
    }

    /// How often each id of one type has come, from the least.
    pub fn repeats(&self, kind: &str) -> Vec<usize> {
        let mut counts = BTreeMap::new();
        for event in self.events(kind) {
            *counts.entry(event["id"].to_string()).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts.into_values());
        counts.sort_unstable();
        counts
    }
}
