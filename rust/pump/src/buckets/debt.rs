//! One token bucket's settings, and the debt that a key's history gives under them.

use gabion_admit::GcraPlan;
use gabion_node::Slot;
use gabion_table::SubSpec;

use crate::counters::LOCAL;
use crate::rates::Timeline;
use crate::replay::{rate_code, Entry, Period, Replay, Replayed};

#[derive(Clone, Copy, Debug)]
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
        let is_shared = |plan: &&GcraPlan| plan.lineage().is_some() && spec.identity != LOCAL;
        let plan = *spec.plan.as_bucket().filter(is_shared)?;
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

    pub(super) fn is_ours(&self, (slot, _): &Entry) -> bool {
        (slot.width_ns, slot.rate) == (self.series.width_ns, self.series.rate)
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

    pub(super) fn debt(&self, history: &[Entry], timeline: &Timeline, now_ns: u64) -> Debt {
        let faster = timeline.faster(self.series.rate);
        let replay = Replay {
            plan: &self.plan,
            now_ns,
            periods: &faster,
        };
        let replayed = replay.run(history.iter().filter(|entry| self.is_ours(entry)));
        let mut ticks = replayed.debt_ticks();
        if !history.iter().all(|entry| self.is_ours(entry)) {
            let periods = &timeline.mixed(history, self.series.rate);
            ticks = ticks.max(Replay { periods, ..replay }.mixed_debt_ticks(history));
        }
        Debt {
            ticks,
            replayed,
            faster,
            outdated_ticks: None,
            has_refunds: false,
        }
    }
}

/// What a key owes by its history.
pub(super) struct Debt {
    pub(super) ticks: u64,
    /// The replay of the records that have this member's width and rate.
    pub(super) replayed: Replayed,
    /// The periods that apply to `replayed`.
    pub(super) faster: Vec<Period>,
    /// What `ticks` would be under an outdated timeline.
    pub(super) outdated_ticks: Option<u64>,
    pub(super) has_refunds: bool,
}
