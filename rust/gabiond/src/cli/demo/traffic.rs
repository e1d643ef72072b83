//! The demo's simulated clients, which call the members' JSON ports as a service would.
//!
//! Traffic comes in rounds. A seed decides the order of a round's requests and the member that each
//! request reaches, so every run sends the same requests.

use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::{Interval, MissedTickBehavior};

use super::{Fallible, MEMBERS};

const SEED: u64 = 1;
pub(super) const SCRAPER: &str = "scraper";

/// A simulated user, and its number of requests in one round.
struct User {
    name: &'static str,
    requests: u32,
}

impl User {
    const fn new(name: &'static str, requests: u32) -> Self {
        Self { name, requests }
    }
}

/// The users, with their requests in the round that is reported.
const OPENING: [User; 5] = [
    User::new("alice", 24),
    User::new("bob", 9),
    User::new("carol", 30),
    User::new("dave", 15),
    User::new(SCRAPER, 450),
];
const OPENING_TIME: Duration = Duration::from_secs(3);

/// Each later round. A customer makes at most 60 requests a minute, and so stays within the limit
/// even in the minute of the opening round.
const STEADY: [User; 5] = [
    User::new("alice", 3),
    User::new("bob", 1),
    User::new("carol", 4),
    User::new("dave", 2),
    User::new(SCRAPER, 60),
];
const STEADY_TIME: Duration = Duration::from_secs(4);

/// One user's requests, by member.
pub(super) struct Tally {
    pub(super) user: &'static str,
    pub(super) sent: [u32; MEMBERS],
    pub(super) admitted: [u32; MEMBERS],
}

impl Tally {
    pub(super) fn total_sent(&self) -> u32 {
        self.sent.iter().sum()
    }

    pub(super) fn total_admitted(&self) -> u32 {
        self.admitted.iter().sum()
    }
}

pub(super) struct Traffic {
    clients: [Client; MEMBERS],
    /// How many random numbers have been drawn.
    draws: u64,
}

impl Traffic {
    pub(super) fn new(members: [SocketAddr; MEMBERS]) -> Self {
        Self {
            clients: members.map(|address| Client {
                address,
                connection: None,
            }),
            draws: 0,
        }
    }

    /// Sends the round that is reported.
    pub(super) async fn opening(&mut self) -> Fallible<Vec<Tally>> {
        self.round(&OPENING, OPENING_TIME).await
    }

    pub(super) async fn keep_going(&mut self) -> Infallible {
        loop {
            // A member closes an idle connection, as after Ctrl-Z. The next round opens another.
            if self.round(&STEADY, STEADY_TIME).await.is_err() {
                tokio::time::sleep(STEADY_TIME).await;
            }
        }
    }

    /// Spreads the users' requests evenly over `time`.
    async fn round(&mut self, users: &[User], time: Duration) -> Fallible<Vec<Tally>> {
        let mut tallies = Vec::new();
        // One entry for each request, with its user's index. They are drawn in random order.
        let mut senders = Vec::new();
        for (index, user) in users.iter().enumerate() {
            tallies.push(Tally {
                user: user.name,
                sent: [0; MEMBERS],
                admitted: [0; MEMBERS],
            });
            senders.extend((0..user.requests).map(|_| index));
        }
        let mut ticks = ticks(time / u32::try_from(senders.len())?);
        while !senders.is_empty() {
            ticks.tick().await;
            let next = self.draw(senders.len());
            let tally = &mut tallies[senders.swap_remove(next)];
            let member = self.draw(MEMBERS);
            let is_admitted = self.clients[member].is_admitted(tally.user).await?;
            tally.sent[member] += 1;
            tally.admitted[member] += u32::from(is_admitted);
        }
        Ok(tallies)
    }

    /// A number below `bound`: the hash of a counter, with the standard library's fixed keys.
    fn draw(&mut self, bound: usize) -> usize {
        self.draws += 1;
        let mut hasher = DefaultHasher::new();
        (SEED, self.draws).hash(&mut hasher);
        usize::try_from(hasher.finish() % bound as u64).unwrap_or(0)
    }
}

/// Ticks that do not catch up after a stall, which would send a burst.
fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// A client of one member, which keeps its connection open.
struct Client {
    address: SocketAddr,
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl Client {
    async fn is_admitted(&mut self, user: &str) -> Fallible<bool> {
        let mut connection = match self.connection.take() {
            Some(connection) if !connection.is_closed() => connection,
            _ => self.connect().await?,
        };
        let entries = json!([{"key": "user", "value": user}]);
        let call = json!({"domain": "api", "descriptors": [{"entries": entries}]});
        let request = Request::post("/json")
            .header("host", self.address.to_string())
            .body(Full::from(call.to_string()))?;
        connection.ready().await?;
        let response = connection.send_request(request).await?;
        let status = response.status();
        response.into_body().collect().await?;
        self.connection = Some(connection);
        match status {
            StatusCode::OK => Ok(true),
            StatusCode::TOO_MANY_REQUESTS => Ok(false),
            _ => Err(format!("{} answered {status}", self.address).into()),
        }
    }

    async fn connect(&self) -> Fallible<SendRequest<Full<Bytes>>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}
