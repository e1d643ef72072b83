//! Says for how long a member's state matters. That decides whether a state file is worth writing,
//! when it may be deleted, and whether a change of the counter secret would lose quotas.

use std::collections::BTreeMap;

use gabion_admit::period::Periods;
use gabion_rule::ClusterTime;
use gabion_wire::Tombstone;

use crate::api::Count;
use crate::interval::Interval;
use crate::limits::SECOND;
use crate::node::Node;
use crate::node::crashes::LAPSES;
use crate::node::exports::{KEPT_MAX_S, STOPS};
use crate::retirement::{RetainedLimiter, Subject};

const HOUR_S: u64 = 3_600;
/// Counts that last at least this long are quotas, which an operator must not lose unawares.
const QUOTA_NS: u64 = HOUR_S * SECOND;

impl Node {
    /// The longest time for which a hit counts in a window of any limiter.
    pub fn longest_window_ns(&self) -> u64 {
        let limiters = self.cx.limiters.iter();
        limiters
            .map(|spec| spec.epoch_ns.saturating_mul(spec.live_epochs.into()))
            .fold(0, u64::max)
    }

    /// For how long from now a usage export can still be about the present moment.
    pub fn export_horizon_s(&self) -> u64 {
        // An export covers the running and the previous period. The extra eighth allows for long
        // months. A token bucket's history can last longer than its epochs say.
        let period_s = self.longest_window_ns() / SECOND;
        let now_s = self.cx.now.cluster.as_secs();
        let counted_s = self.counts_needed_until_s().saturating_sub(now_s);
        // A peer refuses a note that lasts too long, also after a margin has been added to it.
        (2 * period_s + period_s / 8).clamp(counted_s.min(KEPT_MAX_S / 2), KEPT_MAX_S * 3 / 4) + 1
    }

    fn counts_needed_until_s(&self) -> u64 {
        self.cx.cells.last_needed().as_nanos().div_ceil(SECOND)
    }

    /// The second since 1970 after which nothing that a state file would hold has any effect.
    pub fn needed_until_s(&self) -> u64 {
        // A flag holds until an operator changes it.
        if self.flags().next().is_some() {
            return u64::MAX;
        }
        let mut until_s = self.counts_needed_until_s();
        // Automatic bans are stored as resets.
        for tombstone in self.registers.tombstones_after(0) {
            if let Tombstone::Reset(reset) = tombstone {
                until_s = until_s.max(reset.until_ms.div_ceil(1_000));
            }
        }
        for entry in self.manual_since(0) {
            until_s = until_s.max(entry.until_ms.div_ceil(1_000));
        }
        for note in self.former_keys() {
            until_s = until_s.max(match note.lookup {
                // A start does not load these.
                STOPS => 0,
                LAPSES => note.until_s,
                // These show that usage is billed, and billed usage is worth saving however short
                // its periods are.
                _ => note.until_s.saturating_add(HOUR_S),
            });
        }
        until_s
    }
}

/// Finds the quotas among saved counts, without the rules that counted them.
pub struct SavedQuotas {
    limiters: BTreeMap<u64, RetainedLimiter>,
}

impl SavedQuotas {
    /// `tombstones` are those of [`Node::file_tombstones`].
    pub fn new(tombstones: &[Tombstone]) -> Self {
        let mut limiters = BTreeMap::new();
        for tombstone in tombstones {
            if let Tombstone::Retirement(retirement) = tombstone
                && let Subject::Limiter(limiter) = Subject::of(retirement)
            {
                limiters.insert(limiter.name, limiter);
            }
        }
        Self { limiters }
    }

    /// Whether a count belongs to a quota, and a decision or an export can still need it.
    pub fn includes(&self, count: &Count, now: ClusterTime) -> bool {
        if let Some(interval) = Interval::of(count.epoch) {
            let end = interval.after(Interval::LIVE);
            return end - interval.start >= QUOTA_NS && end > now;
        }
        let Some(limiter) = self.limiters.get(&count.limiter) else {
            return false;
        };
        let live_epochs = u64::from(limiter.live_epochs);
        let end = match Periods::of_epochs(limiter.epoch_ns, limiter.live_epochs) {
            Some(periods) => periods.kept_until(count.epoch),
            None => {
                let end_epoch = count.epoch.saturating_add(live_epochs);
                ClusterTime::from_nanos(end_epoch.saturating_mul(limiter.epoch_ns))
            }
        };
        limiter.epoch_ns.saturating_mul(live_epochs) >= QUOTA_NS && end > now
    }
}
