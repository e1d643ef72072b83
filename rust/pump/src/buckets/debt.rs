//! One token bucket's settings, and the debt that a key's history gives under them.

use gabion_admit::GcraPlan;
use gabion_node::Slot;
use gabion_table::SubSpec;

use crate::counters::LOCAL;
use crate::replay::{Refill, Replay, Replayed, rate_code};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bucket {
    pub(super) plan: GcraPlan,
    /// The width and rate of the slots that this member writes.
    pub(super) series: Slot,
    /// Wider slots for checkpoints, if a debt can outlast the slots of `series`. spec: bkt-11
    pub(super) long: Option<Slot>,
}

impl Bucket {
    /// `None` unless the rule is a replayed token bucket that members share.
    pub(super) fn of(spec: &SubSpec) -> Option<Bucket> {
        let plan = *spec.plan.as_bucket()?;
        if plan.lineage().is_none() || spec.identity == LOCAL {
            return None;
        }
        let series = Slot {
            start_ns: 0,
            width_ns: plan.in_slots().epoch_ns(),
            rate: rate_code(&plan),
        };
        let long = plan
            .long_slot_ns()
            .map(|width_ns| Slot { width_ns, ..series });
        Some(Bucket { plan, series, long })
    }

    /// This member's rate, in the widest slots that it writes.
    pub(super) fn widest(&self) -> Slot {
        self.long.unwrap_or(self.series)
    }

    /// By how much a row may differ from its history. The owner of an exact key learns of a legacy
    /// peer's hits only from checkpoints, so then each hit needs one. spec: bkt-6, bkt-9
    pub(super) fn tolerance_ticks(&self, has_legacy_peer: bool) -> u64 {
        let plan = &self.plan;
        let least_depth = plan.depth_ticks().min(plan.ticks(plan.epoch_ns()));
        let share = if has_legacy_peer {
            0
        } else {
            least_depth / 100
        };
        share.max((1 << plan.tick_shift()) / 8)
    }

    pub(super) fn replay<'p>(&'p self, refill: &'p Refill, now_ns: u64) -> Replay<'p> {
        Replay {
            plan: &self.plan,
            series: self.series,
            refill,
            now_ns,
        }
    }
}

/// What a key owes by its history.
pub(super) struct Debt {
    /// The greater of `replayed` and what is carried over a change of rate.
    pub(super) ticks: u64,
    pub(super) replayed: Replayed,
    /// What applies to `replayed`.
    pub(super) refill: Refill,
    /// What `replayed` would be under an outdated timeline.
    pub(super) outdated_ticks: Option<u64>,
}
