//! Turns a request's exchange with the owners of its keys into a future, which `acquire` returns.
//!
//! The request sends its [`Claim`]s to the gossip thread under a ticket that is unique in this
//! process. That thread stores the rulings under the ticket, and wakes the task. If no answer
//! comes, the request is decided from local counts.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dashmap::DashMap;
use gabion_admit::queue::Queueing;
use gabion_driver::{ExactLink, monotonic_now};
use gabion_node::Waiter;
use gabion_pump::Command;
use gabion_wire::Release;
use tokio::time::{Timeout, timeout};

use super::{Claim, Lapse, Owners, Permit, Ruling, Waited};

/// Parked requests by ticket.
#[derive(Default)]
pub(super) struct Parked {
    requests: DashMap<u64, Request>,
    /// The next ticket.
    tickets: AtomicU64,
}

#[derive(Default)]
struct Request {
    waker: Option<Waker>,
    /// `None` until the wait is over. An error says why all claims have lapsed.
    rulings: Option<Result<Vec<Ruling>, Lapse>>,
}

/// The wait for the rulings under a ticket. Removes the request however it ends.
struct Waiting<'p> {
    parked: &'p Parked,
    ticket: u64,
}

impl Future for Waiting<'_> {
    type Output = Result<Vec<Ruling>, Lapse>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut request = self.parked.requests.entry(self.ticket).or_default();
        request.waker = Some(cx.waker().clone());
        request.rulings.take().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.parked.requests.remove(&self.ticket);
    }
}

impl Parked {
    /// The callback through which the driver delivers rulings. Those for a request that no longer
    /// waits are dropped.
    pub(super) fn receiver(self: &Arc<Self>) -> impl Fn(u64, Vec<Ruling>) + Send + Sync + use<> {
        let parked = Arc::clone(self);
        move |ticket, rulings| {
            let Some(mut request) = parked.requests.get_mut(&ticket) else {
                return;
            };
            request.rulings = Some(Ok(rulings));
            let waker = request.waker.take();
            drop(request); // its lock is released before the task runs
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Ends the waits that no driver will answer.
    pub(super) fn wake_all(&self) {
        let mut wakers = Vec::new();
        for mut request in self.requests.iter_mut() {
            request.rulings.get_or_insert(Err(Lapse::NoOwner));
            wakers.extend(request.waker.take());
        }
        for waker in wakers {
            waker.wake();
        }
    }

    /// Sends a command, and returns the wait for the rulings under its ticket. It is not
    /// `async`, or every waiter would keep room for these arguments.
    fn ask(
        &self,
        link: &ExactLink,
        ticket: u64,
        command: Command,
        timeout_ns: u64,
    ) -> Result<Timeout<Waiting<'_>>, Lapse> {
        // The request is registered first, since the driver may answer before it is polled.
        self.requests.insert(ticket, Request::default());
        let waiting = Waiting {
            parked: self,
            ticket,
        };
        if !link.send(command) {
            return Err(Lapse::NoOwner);
        }
        Ok(timeout(Duration::from_nanos(timeout_ns), waiting))
    }
}

/// Waits for the rulings on these claims, in their queues if they have any, and for at most
/// `patience` if the caller has a deadline.
///
/// A `Permit` holds a request's rulings, and gives its grants back when it is dropped. A request
/// that starts over, as after a reload, ends its `previous` permit only once it has asked again, so
/// that the driver can keep its position in the queue. spec: que-8
pub async fn acquire(
    owners: &Owners,
    claims: Vec<Claim>,
    queueing: Option<Queueing>,
    patience: Option<Duration>,
    previous: Option<Box<Permit>>,
) -> Permit {
    let mut permit = owners.permit(&claims);
    // Awaiting inside the `match` would store the wait twice in this future.
    let rulings = 'rulings: {
        let wait = match owners.ask(&claims, queueing, &mut permit, nanoseconds(patience)) {
            Ok(wait) => wait,
            Err(lapse) => break 'rulings Err(lapse),
        };
        drop(previous);
        wait.await.unwrap_or(Err(Lapse::Timeout))
    };
    let rulings = rulings.unwrap_or_else(|lapse| vec![Ruling::Local(lapse); claims.len()]);
    permit.rulings = claims.into_iter().zip(rulings).collect();
    owners.count(Waited::of(&permit.rulings));
    permit
}

impl Owners {
    /// Waits for the rulings on these claims. Needs a tokio runtime with timers.
    pub async fn acquire(&self, claims: Vec<Claim>) -> Permit {
        acquire(self, claims, None, None, None).await
    }

    /// Whether any request waits, in a queue or for an owner.
    pub fn has_parked(&self) -> bool {
        !self.parked.requests.is_empty()
    }

    /// Ends every wait in a queue as a timeout, within this time, because the member stops.
    ///
    /// Most members do that at once when they leave the cluster. gabiond lets waiting calls finish
    /// first: it keeps its ports open for up to half of `drain_timeout` while calls wait, because
    /// the releases that free their slots arrive there. When it closes the ports, it allows the
    /// waits half of what is left of `drain_timeout`.
    // defines: que-9
    pub fn close_queues(&self, within: Duration) {
        if let Some(link) = self.link.get() {
            link.send(Command::CloseQueues(nanoseconds(Some(within))));
        }
    }

    /// Takes over the grants of a request that was admitted under an earlier driver: that of a
    /// member that has stopped, or of another nginx worker. No owner is asked, so each ruling is
    /// `Unasked`.
    pub fn hold(&self, claims: Vec<Claim>) -> Permit {
        let mut permit = self.permit(&claims);
        permit.rulings = claims
            .iter()
            .map(|claim| (*claim, Ruling::Unasked))
            .collect();
        if let Some(link) = self.link.get()
            && link.send(Command::Hold(permit.ticket, claims))
        {
            permit.link = Some(link.clone());
        }
        permit
    }

    /// A permit with a new ticket, which has no rulings yet and is unknown to the driver.
    fn permit(&self, claims: &[Claim]) -> Permit {
        Permit {
            rulings: Vec::new(),
            open: vec![true; claims.len()],
            ticket: self.parked.tickets.fetch_add(1, Ordering::Relaxed),
            link: None,
        }
    }

    /// Sends the claims to the driver, and returns the wait for their rulings. `queueing` is set if
    /// the request may wait in a queue. Fails at once if there is no driver, or it is overloaded.
    fn ask(
        &self,
        claims: &[Claim],
        queueing: Option<Queueing>,
        permit: &mut Permit,
        patience_ns: u64,
    ) -> Result<Timeout<Waiting<'_>>, Lapse> {
        let link = self.link.get().ok_or(Lapse::NoOwner)?;
        if link.is_overloaded() {
            return Err(Lapse::Overloaded);
        }
        permit.link = Some(link.clone());
        // The driver normally ends the wait itself. This longer timeout is for a driver that is
        // paused or stalled. It also allows for the request's remaining time in a queue.
        let timeout_ns = self
            .timeout
            .load()
            .backstop_ns(claims, link.round_trip_ns());
        let queue_ns = queueing
            .as_ref()
            .map_or(0, |queueing| queueing.time_left_ns(monotonic_now()));
        let timeout_ns = (timeout_ns + queue_ns).min(patience_ns);
        // The driver gets an earlier deadline than the caller's, so that its ruling arrives in
        // time.
        let patience_ns = nanoseconds(Some(with_margin(Duration::from_nanos(patience_ns))));
        let ask = match queueing {
            None => Command::AskWithin(permit.ticket, claims.to_vec(), patience_ns),
            Some(queueing) => Command::Enqueue(Box::new(Waiter {
                ticket: permit.ticket,
                claims: claims.to_vec(),
                queueing,
                patience_ns,
            })),
        };
        self.parked.ask(link, permit.ticket, ask, timeout_ns)
    }

    /// This member's id among its peers, or 0 if there is no driver.
    pub(crate) fn member(&self) -> u64 {
        self.link.get().map_or(0, ExactLink::member)
    }

    /// Has the driver deliver a release to the member that holds its lease.
    ///
    /// Returns whether some member had the lease, `Some(None)` if that is not known in time, and
    /// `None` if there is no driver to take the release.
    pub(crate) async fn deliver(
        &self,
        release: Release,
        patience: Option<Duration>,
    ) -> Option<Option<bool>> {
        let link = self.link.get().filter(|link| !link.is_overloaded())?;
        let ticket = self.parked.tickets.fetch_add(1, Ordering::Relaxed);
        let command = Command::Release(ticket, release);
        let timeout_ns = self.timeout.load().max_ns.min(nanoseconds(patience));
        let wait = self.parked.ask(link, ticket, command, timeout_ns).ok()?;
        let Ok(rulings) = wait.await else {
            return Some(None);
        };
        // The answer reuses the channel of rulings, where one `Unasked` means that the lease ended.
        Some(Some(rulings.ok()? == [Ruling::Unasked]))
    }
}

/// The part of a timeout that one step may use, so that the next can still answer in time.
///
/// The margin is 50 ms plus a hundredth of the timeout, but at most a quarter of it. So 1 s leaves
/// 940 ms, and 100 ms leaves 75 ms.
///
/// gabiond subtracts one margin from a call's `grpc-timeout`, for the decision and the network, and
/// stops waiting then even if the driver does not answer. The driver's deadline is another margin
/// earlier, so a wait normally ends with the driver's ruling, two margins before the caller gives
/// up.
// defines: exa-17
pub fn with_margin(timeout: Duration) -> Duration {
    let margin = Duration::from_millis(50) + timeout / 100;
    timeout - margin.min(timeout / 4)
}

fn nanoseconds(patience: Option<Duration>) -> u64 {
    let patience_ns = patience.and_then(|patience| patience.as_nanos().try_into().ok());
    patience_ns.unwrap_or(u64::MAX)
}
