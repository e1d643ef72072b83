//! Lets other processes wake the driver.
//!
//! In nginx, most requests are served by workers that do not run the driver. Each request records
//! its arrival and its hits in shared memory, and only the request that must wake the driver writes
//! to a pipe on which the driver waits. spec: pmp-8, pmp-18

use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use gabion_admit::Reading;
use gabion_pipeline::Finding;
use gabion_pipeline::idle::Traffic;
use tokio::net::unix::pipe::Receiver;

use crate::clock::monotonic_now;
use crate::wake::HitWaker;

/// The pipe and the shared record of requests. It is made before a fork, so that all processes
/// inherit it.
#[derive(Debug)]
pub struct Bell {
    traffic: &'static Traffic,
    reader: PipeReader,
    writer: PipeWriter,
}

impl Bell {
    /// `traffic` must be in memory that the processes will share.
    ///
    /// # Errors
    /// The system provides no pipe.
    pub fn new(traffic: &'static Traffic) -> io::Result<Bell> {
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        Ok(Bell {
            traffic,
            reader,
            writer,
        })
    }

    /// Notes a request, or the end of one. Only a call that ends a rest makes a system call. The
    /// end of a request can also change counts, when it frees a slot or is charged its cost.
    #[inline(always)]
    pub fn note_request(&self) {
        if self.traffic.idle.note_request(monotonic_now) {
            self.ring();
        }
    }

    /// Notes a finding, given whether its request was `denied`.
    #[inline(always)]
    pub fn note(&self, finding: Finding<'_>, denied: bool) {
        if self.traffic.allowance.note(finding, denied, monotonic_now) {
            self.ring();
        }
    }

    /// Notes a slot that has no finding, and has left the key with this id at `reading`.
    #[inline(always)]
    pub fn note_slot(&self, id: u64, reading: &Reading) {
        if self.traffic.allowance.note_slot(id, reading, monotonic_now) {
            self.ring();
        }
    }

    #[cold]
    fn ring(&self) {
        // A full pipe wakes its reader anyway.
        let _ = (&self.writer).write(&[0]);
    }

    /// Wakes the driver whenever a process rings. Runs as a task on the driver's event loop.
    pub(crate) async fn relay(&self, waker: Arc<HitWaker>) -> io::Result<()> {
        let pipe = Receiver::from_owned_fd(OwnedFd::from(self.reader.try_clone()?))?;
        // This allows the driver to rest, so it comes only after the pipe has been registered. From
        // now on the driver uses the shared record instead of its own.
        self.traffic.allowance.attach();
        waker.shared.get_or_init(|| self.traffic);
        loop {
            pipe.readable().await?;
            // The bytes mean nothing. Emptying the pipe turns any number of rings into one wake-up.
            while pipe.try_read(&mut [0; 64]).is_ok_and(|read| read > 0) {}
            waker.rouse();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use gabion_pipeline::idle::{Plan, Rest};
    use gabion_pipeline::wake::PollSchedule;
    use gabion_rule::Monotonic;

    use super::*;

    #[tokio::test]
    async fn the_first_request_of_a_rest_reaches_the_driver() {
        let bell: &Bell = Box::leak(Box::new(Bell::new(Box::leak(Box::default())).unwrap()));
        let waker = Arc::<HitWaker>::default();
        tokio::spawn(bell.relay(Arc::clone(&waker)));
        tokio::task::yield_now().await;
        let mut rest = Rest::default();
        let plan = Plan {
            now: Monotonic::ZERO,
            longest_ns: u64::MAX,
            doze_ns: 0,
            deadline: None,
        };
        let sleep = PollSchedule::default().sleep(Monotonic::ZERO, 0, 0, None);
        rest.start_poll(&waker.traffic().idle, Monotonic::ZERO);
        rest.begin(waker.traffic(), sleep, plan);
        assert!(rest.is_resting() && waker.roused().now_or_never().is_none());
        bell.note_request();
        waker.roused().await;
    }
}
