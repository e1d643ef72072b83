//! Renews the lease while its holder starts or stops a driver.
//!
//! The lease expires after 500 ms, and the holder normally renews it in its polling loop. Starting
//! or stopping a driver blocks that loop, and with many rules or little CPU can outlast a term.
//! Workers would then take the lease from each other in turn, and none would replicate or save.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use gabion_driver::monotonic_now;
use gabion_table::Mem;

use crate::leader::lease::tick_of;
use crate::limits::LEASE_LOOK_MS;
use crate::memory::zone::Zone;

/// Runs `work` while another thread renews the lease of worker `me`. `lead` is the zone of shared
/// memory through which the lease is reached.
pub(super) fn keeping_lease<M: Mem + Send + Sync, R>(
    lead: &Zone<M>,
    me: u32,
    work: impl FnOnce() -> R,
) -> R {
    thread::scope(|scope| {
        // Dropping the sender ends the thread, also if `work` panics.
        let (_working, done) = channel::<()>();
        let pause = Duration::from_millis(LEASE_LOOK_MS);
        // If the thread cannot start, `work` runs anyway, and has one term to finish.
        let _ = thread::Builder::new().spawn_scoped(scope, move || {
            while done.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                lead.renew_lease(me, tick_of(monotonic_now()));
            }
        });
        work()
    })
}

#[cfg(test)]
mod tests {
    use gabion_testkit::wait::wait_for;

    use super::*;
    use crate::leader::gossip::tests::part;
    use crate::leader::lease::Lease;
    use crate::limits::LEASE_TERM_TICKS;
    use crate::memory::zone::AT_LEASE;

    #[test]
    fn a_start_that_outlasts_a_term_keeps_the_lease() {
        let lead = part(3).zone;
        let tick = tick_of(monotonic_now());
        assert_eq!(lead.look_at_lease(1, 1, tick), (true, true));
        let expiry = tick.wrapping_add(LEASE_TERM_TICKS);
        keeping_lease(&lead, 1, || {
            wait_for("a renewal", || {
                Lease::from_word(lead.head().load(AT_LEASE)).until != expiry
            });
            assert_eq!(lead.look_at_lease(2, 2, expiry), (false, false));
        });
    }

    #[test]
    fn a_lost_lease_is_not_taken_back() {
        let lead = part(3).zone;
        assert_eq!(lead.look_at_lease(2, 2, 0), (true, true));
        lead.renew_lease(1, 2 * LEASE_TERM_TICKS);
        assert_eq!(Lease::from_word(lead.head().load(AT_LEASE)).holder, 2);
    }
}
