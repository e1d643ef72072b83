//! Holds back non-urgent rows under heavy load, so that more hits share one update.
//!
//! When so many keys change that the flush of cold rows comes early, most rows carry a single hit.
//! Such a flush therefore *defers* the rows of rules that only count. They reach every member
//! within 1.75 s, or within the heartbeat once this member has no more hits. A deferred row still
//! becomes urgent as any other does (see `emit`). These rows are never deferred:
//!
//! - A row whose epoch or interval ends within 1.75 s, and any row while 131,072 are deferred.
//! - Those of a rule with a pace other than `fast`, a queue, a limit on concurrent requests,
//!   reserved costs, limits per key or `notify`, or of a rule that a usage export lists. The
//!   runtime names the other rules with [`Deferred::allow`].
//! - Any row if the heartbeat is not the default, or with forwarding.
// defines: rep-27

use std::collections::{BTreeSet, VecDeque};

use gabion_rule::{ClusterTime, Monotonic};

use crate::api::LimiterSpec;
use crate::context::Context;
use crate::interval::{Interval, hits_between};
use crate::limits::{COLD_EARLY_NS, MS, Tunables};
use crate::replication::emit::share_hits;
use crate::store::COLD;
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// The time within which a deferred row reaches every member. It is below the 2 s that a usage
/// export allows for a peer's counts to arrive.
pub const DEFERRAL_NS: u64 = 1_750 * MS;
/// No further batch is deferred while this many rows are.
const ROWS_MAX: usize = 1 << 17;

/// The rows of one flush. They are published together, so they load a link no more than that flush
/// would have.
#[derive(Debug)]
struct Batch {
    due_at: Monotonic,
    ids: Vec<u32>,
}

/// A bit for each cell id. A cell has no room for more flags.
#[derive(Debug, Default)]
struct CellSet(Vec<u64>);

impl CellSet {
    fn contains(&self, id: u32) -> bool {
        self.0
            .get(id as usize / 64)
            .is_some_and(|word| word >> (id % 64) & 1 == 1)
    }

    fn set(&mut self, id: u32, is_member: bool) {
        if self.contains(id) != is_member {
            let word = id as usize / 64;
            self.0.resize(self.0.len().max(word + 1), 0);
            self.0[word] ^= 1 << (id % 64);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Deferred {
    /// The limiters whose rows may wait, each by the hash of its settings (`LimiterSpec::digest`).
    limiters: BTreeSet<u64>,
    /// Oldest first.
    batches: VecDeque<Batch>,
    /// The number of ids in all batches.
    rows: usize,
    /// The rows of the batches that have not been published since.
    waiting: CellSet,
    /// The rows whose latest update was deferred, and so says nothing about the key's rate.
    late: CellSet,
    /// When all batches are due, unless this member counts another hit first. An idle member has
    /// nothing to gain by waiting.
    idle_at: Monotonic,
    /// When the last batch left, or by when a peer's next one will have.
    released_at: Option<Monotonic>,
}

impl Deferred {
    /// Sets the limiters whose rows may be deferred. A change releases all rows, since some may no
    /// longer qualify.
    pub(crate) fn allow(&mut self, limiters: &BTreeSet<u64>) {
        if self.limiters != *limiters {
            self.limiters.clone_from(limiters);
            self.make_due();
        }
    }

    /// Has every batch published at the next opportunity.
    pub(super) fn make_due(&mut self) {
        for batch in &mut self.batches {
            batch.due_at = Monotonic::ZERO;
        }
    }

    /// Puts off the time at which the member counts as idle.
    pub(crate) fn note_hit(&mut self, cx: &Context) {
        self.idle_at = cx.now.mono + cx.t.heartbeat_ns.saturating_sub(COLD_EARLY_NS);
    }

    /// Takes the rows that may wait out of `cold`, whose first has waited since `since`.
    pub(super) fn take_from(&mut self, cold: &mut Vec<u32>, since: Monotonic, cx: &Context) {
        // An operator who has chosen a heartbeat has chosen the longest wait.
        let is_wanted = cx.t.heartbeat_ns == Tunables::default().heartbeat_ns;
        if !is_wanted || self.limiters.is_empty() || self.rows >= ROWS_MAX {
            return;
        }
        cx.cells.prefetch_cells(cold);
        let ids = Vec::from_iter(cold.extract_if(.., |id| self.may_wait(*id, cx)));
        if !ids.is_empty() {
            self.rows += ids.len();
            for id in &ids {
                self.waiting.set(*id, true);
            }
            // `COLD_EARLY_NS` is a margin for the time that the rows take to reach the peers.
            let due_at = since + DEFERRAL_NS - COLD_EARLY_NS;
            self.batches.push_back(Batch { due_at, ids });
        }
    }

    /// Whether a row may be deferred. It never waits beyond its epoch, because the key's row in the
    /// next epoch would hold back a second share of the error budget.
    fn may_wait(&self, id: u32, cx: &Context) -> bool {
        let Some(group) = cx
            .cells
            .group_of(id)
            .and_then(|group| cx.cells.group(group))
        else {
            return false;
        };
        let spec = &cx.limiters[usize::from(group.limiter)];
        let end = match Interval::of(group.epoch) {
            Some(interval) => interval.after(1),
            None => ClusterTime::from_nanos((group.epoch + 1).saturating_mul(spec.epoch_ns)),
        };
        end.saturating_sub(DEFERRAL_NS) > cx.now.cluster && self.limiters.contains(&spec.digest)
    }

    /// Whether a row's unpublished hits have gathered while it was deferred, and are within what
    /// the bound lets a member hold back. Their number then says nothing about how fast the key
    /// grows. spec: bnd-5
    pub(crate) fn has_gathered(&self, group: u32, id: u32, cx: &Context) -> bool {
        self.waiting.contains(id)
            && cx.cells.group(group).is_some_and(|group| {
                let spec = &cx.limiters[usize::from(group.limiter)];
                let cell = cx.cells.cell(id);
                let hits = hits_between(group.epoch, cell.emitted, cell.own);
                u64::from(hits) <= share_hits(spec.limit.into(), spec.error_budget_ppm, cx.members)
            })
    }

    /// Ends a row's deferral, and records whether its update is late. Must be called before any row
    /// is published.
    pub(super) fn note_update(&mut self, group: u32, id: u32, cx: &mut Context) {
        self.late.set(id, self.has_gathered(group, id, cx));
        if self.waiting.contains(id) {
            // `COLD` says that the cell is queued. Without it, the next hit queues the cell again
            // for the ordinary flush.
            cx.cells.clear_flag(id, COLD);
            self.waiting.set(id, false);
        }
    }

    /// Removes a released batch's rows from `waiting`. Publishing a row does that too, but some
    /// rows may have been dropped instead.
    pub(super) fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            self.waiting.set(*id, false);
        }
    }

    /// The origin under which a published row is sent. That is normally implied. A late row names
    /// this member explicitly (`NO_ORIGIN`), which tells the peer that the row was deferred.
    pub(super) fn origin_of(&self, id: u32) -> Option<OriginIdx> {
        self.late.contains(id).then_some(NO_ORIGIN)
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        Some(self.batches.front()?.due_at.min(self.idle_at))
    }

    /// Takes the cell ids of the oldest batch, if it is due or the member has become idle.
    pub(super) fn pop_due(&mut self, now: Monotonic) -> Option<Vec<u32>> {
        if self.deadline()? > now {
            return None;
        }
        let ids = self.batches.pop_front()?.ids;
        self.rows -= ids.len();
        self.released_at = self.released_at.max(Some(now));
        Some(ids)
    }

    /// Notes a peer's deferred rows. It may be holding more.
    pub(crate) fn note_arrival(&mut self, now: Monotonic) {
        self.released_at = Some(now + DEFERRAL_NS);
    }

    /// Whether a row of a limiter may have been waiting, here or at a peer, at `since` or later.
    /// The bound must then allow for the longer delay.
    pub(crate) fn has_held(&self, spec: &LimiterSpec, since: Monotonic) -> bool {
        (self.rows > 0 || self.released_at >= Some(since)) && self.limiters.contains(&spec.digest)
    }
}
