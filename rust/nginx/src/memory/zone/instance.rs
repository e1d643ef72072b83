//! What belongs to the whole instance: the gossip lease, the session, readiness, the generation of
//! the rules, and the counts of waits for owners. A reload can replace any zone of counters, so
//! these have one zone of a fixed name and size, which every reload keeps.
//!
//! Every `Zone` is attached to that memory. A zone that is not attached keeps the lease, the
//! session and readiness in its own header, so those words have the same positions in both. The
//! other words follow the header.
//!
//! Only a new counter secret resets readiness. spec: slt-14

#![cfg_attr(not(feature = "ngx-module"), allow(dead_code))] // only nginx maps that zone

use gabion_pipeline::exact::Waited;
use gabion_table::Mem;

use super::{
    AT_INCARNATION, AT_LEADER_PID, AT_LEASE, AT_READY, AT_SESSION, AT_TAKEOVERS, HEADER_WORDS, Zone,
};
use crate::leader::lease::{Lease, Step, release, step};

/// The number of times that the master has published [newer rules](crate::reload::newer_limits).
const AT_GENERATION: usize = HEADER_WORDS;
/// The latest generation in which a worker has loaded its lookups (lists from files or URLs), or
/// that has no lookups to wait for.
const AT_STARTED: usize = HEADER_WORDS + 1;
/// One count for each way in which a wait for an exact key's owner can end. Requests write them, so
/// they have a cache line of their own.
const AT_WAITS: usize = HEADER_WORDS + 8;

impl<M: Mem> Zone<M> {
    /// Attaches the instance's zone: zeroed or previously used memory.
    pub(crate) fn set_instance(&self, instance: M) {
        self.instance.get_or_init(|| instance);
    }

    /// The memory with the lease, the session and readiness.
    fn instance(&self) -> &M {
        self.instance.get().unwrap_or(&self.head)
    }

    /// Reads a word that only the instance's zone has. It is 0 in a zone that stands alone.
    fn load_extra(&self, at: usize) -> u64 {
        self.instance.get().map_or(0, |words| words.load(at))
    }

    /// Tries to acquire or renew the lease. Returns whether `me` holds it, and whether it was
    /// acquired by this call.
    ///
    /// The lease is one word with a holder and a time. `me` identifies the calling worker in that
    /// word, and `now_tick` is the time in the lease's own units. `step` decides whether the caller
    /// must wait, renew or take over, and the compare-and-swap lets only one of several workers
    /// win.
    pub(crate) fn look_at_lease(&self, me: u32, pid: u32, now_tick: u32) -> (bool, bool) {
        let word = self.instance().load(AT_LEASE);
        match step(word, me, now_tick) {
            Step::Wait => (false, false),
            Step::Renew(next) => (self.instance().cas(AT_LEASE, word, next).is_ok(), false),
            Step::Take(next) => {
                let taken = self.instance().cas(AT_LEASE, word, next).is_ok();
                if taken {
                    self.instance().swap(AT_LEADER_PID, u64::from(pid));
                    self.instance().fetch_add(AT_TAKEOVERS, 1);
                }
                (taken, taken)
            }
        }
    }

    /// Releases the lease, if `me` holds it.
    pub(crate) fn give_lease_up(&self, me: u32) {
        let word = self.instance().load(AT_LEASE);
        if let Some(next) = release(word, me) {
            // A failure means that another worker has taken it over, which is fine.
            let _ = self.instance().cas(AT_LEASE, word, next);
        }
    }

    /// The lease holder's process id (0 if none), and how many times the lease was acquired.
    pub(crate) fn leader(&self) -> (u64, u64) {
        let held = Lease::from_word(self.instance().load(AT_LEASE)).holder != 0;
        let pid = if held {
            self.instance().load(AT_LEADER_PID)
        } else {
            0
        };
        (pid, self.takeovers())
    }

    pub(crate) fn takeovers(&self) -> u64 {
        self.instance().load(AT_TAKEOVERS)
    }

    /// Extends the lease if `me` still holds it. Never acquires it.
    pub(crate) fn renew_lease(&self, me: u32, now_tick: u32) {
        let word = self.instance().load(AT_LEASE);
        if let Step::Renew(next) = step(word, me, now_tick) {
            // A failure means that another worker has taken it over.
            let _ = self.instance().cas(AT_LEASE, word, next);
        }
    }

    /// Raises the stored session to at least `session`.
    pub(crate) fn raise_session(&self, session: u32) {
        let mut seen = self.instance().load(AT_SESSION);
        while seen < u64::from(session) {
            match self.instance().cas(AT_SESSION, seen, u64::from(session)) {
                Ok(_) => return,
                Err(found) => seen = found,
            }
        }
    }

    pub(super) fn session(&self) -> u32 {
        u32::try_from(self.instance().load(AT_SESSION)).unwrap_or(u32::MAX)
    }

    /// Records that this zone's counts have caught up with those of the peers.
    ///
    /// The word holds the incarnation, which identifies one run of this member's counts.
    pub(crate) fn set_caught_up(&self) {
        self.instance()
            .swap(AT_READY, self.head.load(AT_INCARNATION));
    }

    /// Whether any driver has caught up. A new counter secret loses the counts and starts a new
    /// incarnation, which must catch up again.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.instance().load(AT_READY) == self.head.load(AT_INCARNATION)
    }

    /// The generation of the newest rules. A generation numbers the configurations that the master
    /// has described to older workers, whose queued requests must follow a reload.
    pub(crate) fn generation(&self) -> u64 {
        self.load_extra(AT_GENERATION)
    }

    /// Whether no worker of the newest generation has loaded its lookups yet. Until one has, old
    /// workers keep their limits, since the new limits may depend on those lists.
    pub(crate) fn is_starting(&self) -> bool {
        self.load_extra(AT_STARTED) < self.generation()
    }

    /// Starts the next generation. For the master.
    pub(crate) fn raise_generation(&self) {
        if let Some(instance) = self.instance.get() {
            instance.fetch_add(AT_GENERATION, 1);
        }
    }

    /// Records that a generation has loaded its lookups, or has stopped waiting for them.
    pub(crate) fn note_started(&self, generation: u64) {
        if let Some(instance) = self.instance.get() {
            let started = instance.load(AT_STARTED);
            if started < generation {
                // After a failure, the worker tries again with its timer.
                let _ = instance.cas(AT_STARTED, started, generation);
            }
        }
    }

    /// Counts how a request's wait for an owner has ended.
    pub(crate) fn note_wait(&self, waited: Waited) {
        if let Some(instance) = self.instance.get() {
            instance.fetch_add(AT_WAITS + waited.index(), 1);
        }
    }

    /// The counts, by [`Waited::index`].
    pub(crate) fn waits(&self) -> [u64; Waited::ALL.len()] {
        std::array::from_fn(|index| self.load_extra(AT_WAITS + index))
    }
}
