//! Passes undelivered events from an nginx worker that a reload has replaced to a worker that goes
//! on. If the webhook is down, they would otherwise end with their worker. spec: evt-9

use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::FLUSH_MAX;
use super::memory::{Count, Memory};
use super::outbox::Outbox;

/// A parcel is one datagram, with an event on each line.
const PARCEL_EVENTS: usize = 16;
const PARCEL_BYTES_MAX: usize = 64 << 10;
/// The time between two attempts of `wait_until`.
const PAUSE: Duration = Duration::from_millis(2);

/// A channel of which all processes of a member have both ends, since the master creates it before
/// it forks. A shared count of unread parcels spares the readers a system call, and tells the
/// sender when it is done.
pub(super) struct Handover {
    sender: UnixDatagram,
    receiver: UnixDatagram,
    /// Relaxed: it publishes no other memory.
    is_leaving: AtomicBool,
}

impl Handover {
    pub(super) fn new() -> io::Result<Handover> {
        let (sender, receiver) = UnixDatagram::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(Handover {
            sender,
            receiver,
            is_leaving: AtomicBool::new(false),
        })
    }

    /// Stops accepting parcels, because this process is about to end.
    pub(super) fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Takes what others have handed over, unless this process is ending or has no webhook to post
    /// it to. Returns whether there was anything.
    pub(super) fn accept(&self, outbox: &Outbox, memory: &Memory) -> bool {
        !self.is_leaving.load(Ordering::Relaxed)
            && outbox.has_receiver()
            && self.receive(outbox, memory)
    }

    fn receive(&self, outbox: &Outbox, memory: &Memory) -> bool {
        if memory.count(Count::HandedOver) == 0 {
            return false;
        }
        let mut parcel = vec![0; PARCEL_BYTES_MAX];
        while let Ok(length) = self.receiver.recv(&mut parcel) {
            // The addition wraps, and so subtracts 1.
            memory.add(Count::HandedOver, u64::MAX);
            let text = String::from_utf8_lossy(&parcel[..length]);
            outbox.push(text.lines().map(str::to_owned).collect(), memory);
        }
        true
    }

    /// Hands over the whole outbox. What nobody takes is put back.
    pub(super) fn offer(&self, outbox: &Outbox, memory: &Memory) {
        let events = outbox.take_all();
        let mut sent = 0;
        for parcel in events.chunks(PARCEL_EVENTS) {
            let text = parcel.join("\n");
            let fits = text.len() <= PARCEL_BYTES_MAX;
            // A send fails while the socket's buffer is full. The rest stays with this worker.
            if !fits || !wait_until(|| self.sender.send(text.as_bytes()).is_ok()) {
                break;
            }
            memory.add(Count::HandedOver, 1);
            sent += parcel.len();
        }
        if !wait_until(|| memory.count(Count::HandedOver) == 0) {
            // No other worker has read the parcels, so this worker takes them back.
            self.receive(outbox, memory);
        }
        let unsent = events.into_iter().skip(sent);
        outbox.push(unsent.map(String::from).collect(), memory);
    }
}

/// Repeats `attempt` until it succeeds, for at most [`FLUSH_MAX`]. Returns whether it has.
fn wait_until(mut attempt: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !attempt() {
        if start.elapsed() >= FLUSH_MAX {
            return false;
        }
        std::thread::sleep(PAUSE);
    }
    true
}
