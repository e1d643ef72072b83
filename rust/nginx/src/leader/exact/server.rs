//! The leader's side of [`crate::leader::exact`]: serves the workers' connections on the driver's
//! event loop.
//!
//! A new leader knows nothing of the grants and the queued requests (waiters) of the previous one.
//! It pauses before it asks the owners, so that workers can send those again first.

use std::collections::{HashMap, HashSet};
use std::future::{Future, poll_fn};
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use gabion::exact::{Owners, Permit, acquire};
use gabion_admit::exact::{Claim, Ending, Lapse};
use gabion_admit::queue::Queueing;
use gabion_driver::{DriverHandle, monotonic_now};
use gabion_pipeline::exact::Waited;
use gabion_pump::InFlight;
use gabion_rule::Monotonic;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::Collect;
use super::closing::{Gate, Undecided};
use super::record::{self, Step};
use crate::config::settings::Exact;
use crate::limits::{EXACT_CLOSE_MS, EXACT_HOLDS_MS, EXACT_READ_BYTES, EXACT_RETRY_MS};

const RETRY: Duration = Duration::from_millis(EXACT_RETRY_MS);

/// A leader's service to its workers.
pub(crate) struct Server {
    /// The driver's interface for asking the owners of keys.
    pub(crate) owners: Arc<Owners>,
    /// Counts the requests that have rulings but are not decided yet, so that a stop can wait for
    /// them.
    gate: Arc<Gate>,
}

impl Server {
    /// Answers no more requests. Call it before the driver stops.
    pub(crate) fn close(&self) {
        self.gate.close(Duration::from_millis(EXACT_CLOSE_MS));
    }
}

/// Serves the workers until the driver ends, but accepts none once it `is_superseded` by a
/// configuration with other rules. `None` if no rule asks owners.
///
/// The driver gets the table of concurrency slots only if peers or queues need it. `Owners` logs
/// nothing, since workers log the requests that no owner answers. Waiters always sit out the new
/// leader's pause. Other requests do so only if some rule keeps its grants while a request runs
/// (`holds_grants`), since otherwise there are none to register again.
pub(crate) fn start(
    driver: &DriverHandle,
    exact: &Exact,
    is_superseded: impl Fn() -> bool + Send + 'static,
) -> io::Result<Option<Server>> {
    if !exact.is_asking() {
        return Ok(None);
    }
    let Some(listener) = super::listener() else {
        return Ok(None);
    };
    let owners = Arc::new(Owners::silent());
    let slots = match exact.slots.get() {
        Some(table) if exact.shares_slots => Some(InFlight::new(Arc::clone(table), None)),
        _ => None,
    };
    owners.configure(driver.exact(), exact.names.clone(), slots, exact.timeout);
    let _entered = driver.event_loop().enter();
    let listener = UnixListener::from_std(listener.try_clone()?)?;
    let own_user = own_user()?;
    let starting_until = monotonic_now() + exact.timeout.max_ns;
    let pause = Duration::from_nanos(exact.timeout.max_ns.min(EXACT_HOLDS_MS * 1_000_000));
    let queues_from = Some(Instant::now() + pause);
    let asks_from = if exact.holds_grants {
        queues_from
    } else {
        None
    };
    let collect = exact.collect.get().cloned();
    let shared = Arc::clone(&owners);
    let gate = Arc::new(Gate::default());
    let server = Server {
        owners,
        gate: Arc::clone(&gate),
    };
    tokio::spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(RETRY).await; // out of file descriptors
                continue;
            };
            if is_superseded() {
                return; // the worker connects again, and waits for the next leader
            }
            // An abstract socket has no file permissions, so any local user can connect. Only this
            // process's own user is served.
            if stream.peer_cred().is_ok_and(|peer| peer.uid() == own_user) {
                // The worker may come from a reload that the waiters have yet to notice. A recall
                // makes all waiters select their rules again. spec: que-8
                shared.recall();
                let mut worker = Worker {
                    owners: Arc::clone(&shared),
                    gate: Arc::clone(&gate),
                    asks_from,
                    queues_from,
                    collect: collect.clone(),
                    starting_until,
                    ..Worker::default()
                };
                tokio::spawn(poll_fn(move |cx| worker.poll(&stream, cx)));
            }
        }
    });
    Ok(Some(server))
}

/// Has a waiter join its key's queue (its *line*), and recalls it before the line can ask an owner.
/// During a new leader's pause the waiter was in no line, and so has missed every change of its
/// limit. spec: que-8
async fn recalled(joining: impl Future<Output = Permit>, owners: &Owners) -> Permit {
    let mut joining = pin!(joining);
    match poll_fn(|cx| Poll::Ready(joining.as_mut().poll(cx))).await {
        Poll::Ready(permit) => permit,
        Poll::Pending => {
            owners.recall();
            joining.await
        }
    }
}

/// The id of this process's user, as the peer of a socket sees it.
fn own_user() -> io::Result<u32> {
    let (socket, _peer) = UnixStream::pair()?;
    Ok(socket.peer_cred()?.uid())
}

/// The requests of one connected worker, by ticket. Dropping it returns their grants.
#[derive(Default)]
struct Worker {
    owners: Arc<Owners>,
    gate: Arc<Gate>,
    /// When requests may first ask owners. Until then, workers may still be registering the grants
    /// that they hold.
    asks_from: Option<Instant>,
    /// When waiters may first join their queues. Until then, workers may still be sending the
    /// waiters that the last leader had.
    queues_from: Option<Instant>,
    /// Counts the relayed hits. It returns false if it must leave them to newer workers.
    collect: Option<Collect>,
    /// Until this time, the new driver may still be looking for its peers. A request that no
    /// owner answers before then asks again.
    starting_until: Monotonic,
    /// The start of a record that has not arrived completely.
    input: Vec<u8>,
    /// The rulings that have yet to be sent.
    output: Vec<u8>,
    /// The claims of the request that is being read.
    claims: Vec<Claim>,
    /// The queues of those claims, up to the last claim that has one.
    queueing: Option<Queueing>,
    /// One task for each request that asks owners. It yields the ticket and the permit.
    tasks: JoinSet<(u64, Permit)>,
    /// The tasks of the requests that have no rulings yet.
    waiting: HashMap<u64, AbortHandle>,
    /// Each permit with the number of its claims that have not ended.
    held: HashMap<u64, (Permit, usize)>,
    /// The answered requests whose decision a stopping leader must wait for, because one of their
    /// claims ends with that decision.
    undecided: HashMap<u64, Undecided>,
    /// The requests that wait, or have waited, in a queue.
    queued: HashSet<u64>,
    /// The permits of waiters whose relayed hits only the next leader can count. If they ended,
    /// their quota would seem unused, and their queue would empty. spec: que-8
    uncounted: Vec<(Permit, usize)>,
}

impl Worker {
    /// Ready when the connection has ended.
    fn poll(&mut self, stream: &UnixStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = [0; EXACT_READ_BYTES];
        while stream.poll_read_ready(cx)?.is_ready() {
            match stream.try_read(&mut buffer) {
                Ok(0) => return Poll::Ready(Ok(())),
                Ok(read) => self.receive(&buffer[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        while let Poll::Ready(Some(done)) = self.tasks.poll_join_next(cx) {
            if let Ok((ticket, permit)) = done {
                self.answer(ticket, permit);
            }
        }
        while !self.output.is_empty() && stream.poll_write_ready(cx)?.is_ready() {
            match stream.try_write(&self.output) {
                Ok(written) => drop(self.output.drain(..written)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Pending
    }

    /// Adds a request's rulings to the output, unless the request has ended meanwhile.
    fn answer(&mut self, ticket: u64, permit: Permit) {
        if self.waiting.remove(&ticket).is_none() {
            return;
        }
        // The gate is closed while this leader stops.
        let Some(undecided) = self.gate.pass() else {
            return; // the worker asks the next leader
        };
        let rulings = permit.rulings();
        if rulings
            .iter()
            .any(|(claim, _)| !claim.hold.outlasts_decision())
        {
            self.undecided.insert(ticket, undecided);
        }
        for (_, ruling) in rulings {
            record::put_ruling(ticket, *ruling, &mut self.output);
        }
        let open = rulings.len();
        self.held.insert(ticket, (permit, open));
    }

    /// Handles the complete records among the worker's input.
    fn receive(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        for (ticket, claim, step) in record::take_steps(&mut self.input) {
            match step {
                Step::Ask(claims) => {
                    self.claims.push(claim);
                    if self.claims.len() >= claims {
                        self.ask(ticket);
                    }
                }
                Step::Collect => {
                    let Some(Collect(collect)) = &self.collect else {
                        continue;
                    };
                    // The hits stay uncounted for now, so a waiter's grants must not end.
                    if !collect() && self.queued.contains(&ticket) {
                        self.uncounted.extend(self.held.remove(&ticket));
                    }
                }
                Step::Recall => {
                    // Waiters join their queues in tasks. The recall is a later task, so that it
                    // finds the waiters that were sent before it.
                    let owners = Arc::clone(&self.owners);
                    tokio::spawn(async move { owners.recall() });
                }
                Step::Queue(place, arrival) => {
                    let queueing = self.queueing.get_or_insert_with(|| Queueing {
                        places: Vec::new(),
                        arrived_at: arrival.at,
                        is_returning: arrival.is_returning,
                        has_lacked_quota: arrival.has_lacked_quota,
                    });
                    // This step precedes its claim. Earlier claims without a queue get `None`.
                    queueing.places.resize(self.claims.len(), None);
                    queueing.places.push(Some(place));
                }
                Step::Hold(claims) => {
                    self.claims.push(claim);
                    if self.claims.len() >= claims {
                        // The last leader got these grants, so they are registered without asking.
                        let permit = self.owners.hold(std::mem::take(&mut self.claims));
                        self.held.insert(ticket, (permit, claims));
                    }
                }
                Step::End(how) => {
                    self.undecided.remove(&ticket);
                    self.end(ticket, claim, how);
                }
            }
        }
    }

    /// Ends a claim of a request, or its wait.
    fn end(&mut self, ticket: u64, claim: Claim, how: Ending) {
        if let Some((permit, open)) = self.held.get_mut(&ticket) {
            let index = permit.rulings().iter().position(|(held, _)| *held == claim);
            if let Some(index) = index {
                permit.end(index, how);
            }
            *open -= 1;
            if *open > 0 {
                return;
            }
            self.held.remove(&ticket);
        } else if let Some(task) = self.waiting.remove(&ticket) {
            task.abort();
        }
        self.queued.remove(&ticket);
    }

    /// Starts the task that asks the owners for the claims that have just been read.
    fn ask(&mut self, ticket: u64) {
        let owners = Arc::clone(&self.owners);
        let starting_until = self.starting_until;
        // A waiter keeps its claims for long, so it gets a clone, which has no spare capacity.
        let claims = self.claims.clone();
        self.claims.clear();
        let mut queueing = self.queueing.take();
        if let Some(Queueing { places, .. }) = &mut queueing {
            places.resize(claims.len(), None);
            places.shrink_to_fit();
            self.queued.insert(ticket);
        }
        let asks_from = match queueing {
            Some(_) => self.queues_from,
            None => self.asks_from,
        };
        if monotonic_now() >= starting_until {
            // The usual case asks once. It keeps no copies for a retry, so its task is smaller.
            let permit =
                async move { (ticket, acquire(&owners, claims, queueing, None, None).await) };
            self.waiting.insert(ticket, self.tasks.spawn(permit));
            return;
        }
        let paused_until = asks_from.filter(|from| *from > Instant::now());
        let task = self.tasks.spawn(async move {
            // With one deadline, all waiters join their lines before any line asks.
            if let Some(until) = paused_until {
                tokio::time::sleep_until(until).await;
            }
            // A new driver may not know the owner yet. Asking again keeps a reload from causing
            // lapses, which are decisions on local counts alone.
            loop {
                let is_starting = monotonic_now() < starting_until;
                let asking = acquire(&owners, claims.clone(), queueing.clone(), None, None);
                let permit = match (paused_until, &queueing) {
                    (Some(_), Some(_)) => recalled(asking, &owners).await,
                    _ => asking.await,
                };
                match Waited::of(permit.rulings()) {
                    Waited::Local(Lapse::NoOwner | Lapse::Timeout) if is_starting => drop(permit),
                    _ => return (ticket, permit),
                }
                tokio::time::sleep(RETRY).await;
            }
        });
        self.waiting.insert(ticket, task);
    }
}
