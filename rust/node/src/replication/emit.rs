//! Decides when this member's changed counts are published to its peers.
//!
//! Sending every hit at once would flood the network, and waiting lets the cluster admit too much.
//! The *error budget* is the fraction of a key's remaining quota that may be unreported in the
//! whole cluster, and each member may hold back a *share* of it:
//!
//! ```text
//! share = max(error budget x remaining / members, 1)
//! ```
//!
//! `remaining` is the limit minus all known counts in the live epochs. With a budget of 5%, 4
//! members and 800 hits remaining, the share is 10 hits. It shrinks to 1 as the key nears its
//! limit.
//!
//! A row is *urgent* once its unpublished hits reach the share, and goes out in the next *send
//! round*. If the urgent rows exceed one frame, those closest to their limit go first.
//!
//! On average, rounds are at least `max(1 ms, peers / packets per second)` apart, which is called
//! the *floor*. A quiet member saves up to 32 rounds, capped at 50 ms of its packet budget. It
//! spends them up to eight times as fast, to report a burst while the burst lasts.
//!
//! All other rows are *cold*, and reach every member within the *heartbeat*, 500 ms by default.
//! They are flushed together so that they fill frames: 30 ms (at most a quarter heartbeat) before
//! the oldest is due, or as soon as more than 2,560 are waiting. Such an early flush may defer some
//! rows (see `deferred`). Rows whose window has ended by the flush are left out, unless the window
//! is a fixed period, which exports still read.
//!
//! With a small limit the share is always one hit, which would make every request urgent. So a
//! single unpublished hit still waits for the flush if the error budget is not 0, and the key's
//! known total plus one hit per member is at most half the limit. It becomes urgent on a second
//! hit, or when remote counts end that condition. A quiet member sends such hits at once
//! (*eagerly*), within a budget of 10 frames a second and a burst of 32.
// defines: rep-3, rep-18

use gabion_rule::Monotonic;

use crate::api::LimiterSpec;
use crate::context::Context;
use crate::forwarding::Forwarding;
use crate::interval::{Interval, hits_between};
use crate::limits::{COLD_EARLY_NS, MS, SECOND};
use crate::replication::Replication;
use crate::store::origins::NO_ORIGIN;
use crate::store::{COLD, URGENT};

/// About one frame of rows. Smaller rounds are not worth sorting.
const SORT_FROM_ROWS: usize = 64;
/// Most rounds that an idle member saves up for a burst.
const SAVED_ROUNDS_MAX: u64 = 32;
/// Saved rounds may use at most one twentieth of a second's packet budget.
const SAVED_PACKETS_PART: u64 = 20;
/// How many times faster than usual saved rounds may run.
const BURST_SPEEDUP: u64 = 8;
/// Most earlier epochs read to compute a key's usage; the rest are extrapolated.
const EPOCHS_READ: u32 = 8;
/// More cold rows than this are flushed early. It is half of what a link may have in flight, which
/// leaves space for urgent rows.
const FLUSH_ROWS: usize = 2_560;
/// Single hits that could wait are sent immediately, at up to one frame per this interval.
const EAGER_FRAME_NS: u64 = 100 * MS;
/// The burst allowance for those frames.
const EAGER_BURST_FRAMES: u64 = 32;

/// The rows that wait to be published, and the pacing of send rounds.
#[derive(Debug, Default)]
pub(super) struct Emitter {
    /// Ids of the cells that wait for the next send round.
    pub(super) urgent: Vec<u32>,
    /// Ids of the cells that wait for the next flush.
    cold: Vec<u32>,
    /// When the first of them changed.
    cold_since: Monotonic,
    /// When the cold rows are flushed, if there are any.
    flush_at: Monotonic,
    /// When the allowance for eager frames is full again.
    eager_full_at: Monotonic,
    /// When a single hit was last held back because that allowance was spent.
    held_at: Option<Monotonic>,
    /// When the last round ran.
    last_at: Option<Monotonic>,
    /// When the next round would be due if all rounds were evenly paced. It is in the future while
    /// saved rounds are being spent.
    paced_at: Monotonic,
}

impl Emitter {
    /// Spends the allowance for one eager round. Cold rows join its frames. Returns false if the
    /// allowance is used up.
    fn take_eager_round(&mut self, peers: u64, now: Monotonic) -> bool {
        // This is a token bucket of frames, kept as a time. A round takes one frame per peer.
        let allowed = self.eager_full_at < now + EAGER_BURST_FRAMES * EAGER_FRAME_NS;
        if allowed {
            self.eager_full_at = self.eager_full_at.max(now) + peers * EAGER_FRAME_NS;
            self.flush_at = now;
        } else {
            self.held_at = Some(now);
        }
        allowed
    }

    /// Whether a single hit was held back at `since` or later.
    pub(super) fn held_since(&self, since: Monotonic) -> bool {
        self.held_at.is_some_and(|held_at| held_at >= since)
    }
}

/// When a row's unpublished hits are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Urgency {
    /// With the next round.
    Urgent,
    /// With the next round on a quiet member, with the flush on a busy one.
    Eager,
    /// With the flush.
    Cold,
}

/// Whether a key would stay within half its limit even if every member held back one hit. Always
/// false without an error budget.
pub(crate) fn is_far_from_limit(spec: &LimiterSpec, used: u64, members: u64) -> bool {
    spec.error_budget_ppm > 0 && used + members <= u64::from(spec.limit / 2)
}

/// The urgency of a row with `pending` unpublished hits, whose key has `used` so much of its limit.
fn urgency(spec: &LimiterSpec, pending: u64, used: u64, members: u64) -> Urgency {
    if pending < share(spec, used, members) {
        Urgency::Cold
    } else if pending == 1 && is_far_from_limit(spec, used, members) {
        Urgency::Eager
    } else {
        Urgency::Urgent
    }
}

/// How many hits each of `members` may hold back when `left` of the limit remains; at least 1.
/// spec: bnd-3
pub fn share_hits(left: u64, error_budget_ppm: u32, members: u64) -> u64 {
    let budget = u128::from(left) * u128::from(error_budget_ppm);
    let share = budget / (1_000_000 * u128::from(members.max(1)));
    u64::try_from(share).unwrap_or(u64::MAX).max(1)
}

/// How many hits one member may hold back: its share of the error budget of the remaining quota.
fn share(spec: &LimiterSpec, used: u64, members: u64) -> u64 {
    let left = u64::from(spec.limit).saturating_sub(used);
    share_hits(left, spec.error_budget_ppm, members)
}

/// Whether an epoch group's counts can still affect a decision or an export.
fn is_needed(group: u32, cx: &Context) -> bool {
    let Some(group) = cx.cells.group(group) else {
        return false;
    };
    cx.now.cluster < cx.cells.needed_until(group.limiter, group.epoch)
}

impl Replication {
    /// The floor: the minimum average interval between send rounds.
    pub(crate) fn floor_ns(forwarding: &Forwarding, cx: &Context) -> u64 {
        // A round then goes to only a few peers, and forwarding sets its own pace.
        if forwarding.is_active() {
            return forwarding.floor_ns().max(cx.t.min_emit_interval_ns);
        }
        let peers = cx.stats.peers_up;
        let paced = peers.saturating_mul(SECOND) / cx.t.packets_per_second.max(1);
        cx.t.min_emit_interval_ns.max(paced)
    }

    /// When the next round may run. An idle member saves up rounds and spends them faster, which
    /// reports a burst while it lasts without raising the average packet rate.
    fn next_round_at(&self, forwarding: &Forwarding, cx: &Context) -> Monotonic {
        let Some(last) = self.emit.last_at else {
            return Monotonic::ZERO;
        };
        // This is a token bucket of rounds, kept as a time. Each round moves `paced_at` on by one
        // floor, and a round may run ahead of that by the saved rounds.
        let credit_ns = (Self::saved_rounds(cx) - 1).saturating_mul(Self::floor_ns(forwarding, cx));
        let paced = self.emit.paced_at.saturating_sub(credit_ns);
        paced.max(last + Self::burst_interval_ns(forwarding, cx))
    }

    /// How many rounds an idle member saves up; at least one.
    fn saved_rounds(cx: &Context) -> u64 {
        let peers = cx.stats.peers_up.max(1);
        let most = cx.t.packets_per_second / SAVED_PACKETS_PART / peers;
        most.clamp(1, SAVED_ROUNDS_MAX)
    }

    /// The shortest interval between two rounds, while saved ones remain.
    fn burst_interval_ns(forwarding: &Forwarding, cx: &Context) -> u64 {
        match Self::saved_rounds(cx) {
            1 => Self::floor_ns(forwarding, cx),
            _ => Self::floor_ns(forwarding, cx) / BURST_SPEEDUP,
        }
    }

    /// The time until the next round, if a round has just run and saved rounds remain. The driver
    /// then collects new hits sooner than usual.
    pub(crate) fn burst_round_in_ns(&self, forwarding: &Forwarding, cx: &Context) -> Option<u64> {
        let now = cx.now.mono;
        let last_at = self.emit.last_at?;
        let lately = now < last_at + 2 * MS;
        let next = self.next_round_at(forwarding, cx);
        // Only a saved round can come sooner than one floor after the last.
        let saved = next < last_at + Self::floor_ns(forwarding, cx);
        (lately && saved).then(|| next.nanos_since(now))
    }

    /// Queues a cell with unpublished hits, as urgent or cold.
    pub(crate) fn queue(
        &mut self,
        group: u32,
        id: u32,
        forwarding: &mut Forwarding,
        cx: &mut Context,
    ) {
        self.queue_owing(group, id, 0, forwarding, cx);
    }

    /// Like [`Replication::queue`], for a cell whose token bucket has a debt of `owed` hits.
    /// spec: bkt-3
    pub(crate) fn queue_owing(
        &mut self,
        group: u32,
        id: u32,
        owed: u64,
        forwarding: &mut Forwarding,
        cx: &mut Context,
    ) {
        let cell = cx.cells.cell(id);
        let pending = u64::from(cell.own.saturating_sub(cell.emitted));
        if pending == 0 || cell.has(URGENT) {
            return;
        }
        let now = cx.now.mono;
        let urgent = match Self::urgency_of(group, id, pending, owed, cx) {
            Urgency::Urgent => true,
            Urgency::Eager => self.emit.take_eager_round(cx.stats.peers_up, now),
            Urgency::Cold => false,
        };
        if urgent {
            self.queue_urgent(group, id, forwarding, cx);
        } else if !cell.has(COLD) {
            cx.cells.set_flag(id, COLD);
            // The margin covers the network delay, and a sleep of both members' drivers.
            let early_ns = COLD_EARLY_NS.min(cx.t.heartbeat_ns / 4);
            if self.emit.cold.is_empty() {
                // Any of the rows that join this one may have waited for a doze to end.
                let since = now.saturating_sub(cx.dozed_ns(now.saturating_sub(cx.doze_ns())));
                self.emit.cold_since = since;
                self.emit.flush_at = since + cx.t.heartbeat_ns - early_ns;
            }
            self.emit.cold.push(id);
            if self.emit.cold.len() > cx.t.cold_queue_rows.min(FLUSH_ROWS) {
                // Only a configured bound counts as an overflow. `FLUSH_ROWS` is routine.
                if self.emit.cold.len() > cx.t.cold_queue_rows {
                    cx.stats.cold_overflow += self.emit.cold.len() as u64;
                }
                if !forwarding.is_active() {
                    self.deferred
                        .take_from(&mut self.emit.cold, self.emit.cold_since, cx);
                }
                self.flush_cold(forwarding, cx);
            }
        }
    }

    /// Queues a cell for the next round, however far it is from its limit.
    pub(crate) fn queue_urgent(
        &mut self,
        group: u32,
        id: u32,
        forwarding: &mut Forwarding,
        cx: &mut Context,
    ) {
        let cell = cx.cells.cell(id);
        if cell.own <= cell.emitted || cell.has(URGENT) {
            return;
        }
        // The queue is bounded, so further rows do not wait for the round.
        if self.emit.urgent.len() >= cx.t.urgent_rows {
            return self.publish(group, id, forwarding, cx);
        }
        cx.cells.set_flag(id, URGENT);
        self.emit.urgent.push(id);
    }

    /// The urgency of a cell. A token bucket's is judged by its debt, `owed`, and a window's by the
    /// key's counts.
    fn urgency_of(group: u32, id: u32, pending: u64, owed: u64, cx: &Context) -> Urgency {
        let Some(s) = cx.cells.group(group) else {
            return Urgency::Cold;
        };
        let spec = &cx.limiters[usize::from(s.limiter)];
        // An interval's count also encodes a time, so its hits must be decoded.
        if Interval::of(s.epoch).is_some() {
            let cell = cx.cells.cell(id);
            return match hits_between(s.epoch, cell.emitted, cell.own) {
                // The row is a checkpoint, which has no hits to gather.
                0 => Urgency::Urgent,
                hits => urgency(spec, hits.into(), owed, cx.members),
            };
        }
        // A key can have a limit of its own. spec: rep-26
        let limit = cx.key_limits.get(cx.cells.cell(id).key());
        let spec = &LimiterSpec {
            limit: limit.unwrap_or(spec.limit),
            ..*spec
        };
        let here = cx.cells.total(id);
        // Hits in earlier epochs can only add urgency, so they need not be read in this case.
        if urgency(spec, pending, here, cx.members) == Urgency::Urgent {
            return Urgency::Urgent;
        }
        let used = here + Self::used_before(group, id, spec, cx);
        urgency(spec, pending, used, cx.members)
    }

    /// Hits of the same key in the earlier live epochs, extrapolated beyond [`EPOCHS_READ`].
    fn used_before(group: u32, id: u32, spec: &LimiterSpec, cx: &Context) -> u64 {
        let Some(s) = cx.cells.group(group) else {
            return 0;
        };
        let key = cx.cells.cell(id).key();
        let others = spec.live_epochs.saturating_sub(1);
        let read = others.min(EPOCHS_READ);
        let mut used = 0u64;
        for back in 1..=u64::from(read) {
            let Some(epoch) = s.epoch.checked_sub(back) else {
                break;
            };
            if let Some(earlier) = cx.cells.group_at(s.limiter, epoch)
                && let Some(other) = cx.cells.find(earlier, key)
            {
                used += cx.cells.total(other);
            }
        }
        if read == 0 {
            0
        } else {
            used.saturating_mul(u64::from(others)) / u64::from(read)
        }
    }

    /// Re-evaluates a cold row after a remote increase, which may have made it urgent.
    pub(crate) fn requeue(
        &mut self,
        group: u32,
        id: u32,
        forwarding: &mut Forwarding,
        cx: &mut Context,
    ) {
        let cell = cx.cells.cell(id);
        if cell.has(COLD) && !cell.has(URGENT) {
            self.queue(group, id, forwarding, cx);
        }
    }

    /// Publishes what is due.
    pub(crate) fn emit_due(&mut self, forwarding: &mut Forwarding, cx: &mut Context) {
        let now = cx.now.mono;
        if now >= self.emit.flush_at {
            self.flush_cold(forwarding, cx);
        }
        while let Some(ids) = self.deferred.pop_due(now) {
            self.publish_cold(&ids, forwarding, cx);
            self.deferred.forget(&ids);
        }
        if self.emit.urgent.is_empty() || now < self.next_round_at(forwarding, cx) {
            return;
        }
        self.emit.paced_at = self.emit.paced_at.max(now) + Self::floor_ns(forwarding, cx);
        self.emit.last_at = Some(now);
        cx.stats.rounds += 1;
        let mut rows = std::mem::take(&mut self.emit.urgent);
        if rows.len() > SORT_FROM_ROWS {
            rows.sort_by_cached_key(|id| std::cmp::Reverse(Self::fullness(*id, cx)));
        }
        for id in &rows {
            // The id may have been reused, so publish only cells that are still flagged.
            if cx.cells.cell(*id).has(URGENT) {
                cx.cells.clear_flag(*id, URGENT);
                if let Some(group) = cx.cells.group_of(*id) {
                    self.publish(group, *id, forwarding, cx);
                }
            }
        }
        // The allocation is kept for the next round.
        rows.clear();
        self.emit.urgent = rows;
    }

    /// A cell's total as a fraction of its limit, in millionths.
    fn fullness(id: u32, cx: &Context) -> u64 {
        let limit = cx
            .cells
            .group_of(id)
            .and_then(|s| cx.cells.group(s))
            .and_then(|s| cx.limiters.get(usize::from(s.limiter)))
            .map_or(1, |l| u64::from(l.limit.max(1)));
        let count = cx.cells.total(id);
        count.saturating_mul(1_000_000) / limit
    }

    fn flush_cold(&mut self, forwarding: &mut Forwarding, cx: &mut Context) {
        let ids = std::mem::take(&mut self.emit.cold);
        self.publish_cold(&ids, forwarding, cx);
    }

    fn publish_cold(&mut self, ids: &[u32], forwarding: &mut Forwarding, cx: &mut Context) {
        cx.cells.prefetch_cells(ids);
        for &id in ids {
            // The id may have been reused, so publish only cells that are still flagged.
            if cx.cells.cell(id).has(COLD) {
                cx.cells.clear_flag(id, COLD);
                if let Some(group) = cx.cells.group_of(id).filter(|group| is_needed(*group, cx)) {
                    self.publish(group, id, forwarding, cx);
                }
            }
        }
    }

    /// Publishes a cell's own count if it has risen: to the dirty log, or to forwarding if that is
    /// active.
    fn publish(&mut self, group: u32, id: u32, forwarding: &mut Forwarding, cx: &mut Context) {
        let cell = cx.cells.cell(id);
        if cell.own > cell.emitted {
            self.deferred.note_update(group, id, cx);
            // The cell remembers its position in the log, so that links skip its older entries.
            cx.cells.publish(group, id, self.log.head());
            if forwarding.is_active() {
                forwarding.queue_update(group, id, NO_ORIGIN, cx);
            } else {
                self.log.push(id, cx.now.mono);
                cx.due.invalidate();
            }
            cx.stats.rows_published += 1;
        }
    }

    /// Publishes every pending row now, including the deferred ones.
    pub(crate) fn publish_all(&mut self, forwarding: &mut Forwarding, cx: &mut Context) {
        self.deferred.make_due();
        self.publish_undeferred(forwarding, cx);
    }

    /// Publishes the urgent and the cold rows now.
    pub(crate) fn publish_undeferred(&mut self, forwarding: &mut Forwarding, cx: &mut Context) {
        self.flush_cold(forwarding, cx);
        // Without a last round, the next one is due at once.
        self.emit.last_at = None;
        self.emit_due(forwarding, cx);
    }

    /// When the next round or flush is due.
    pub(crate) fn emit_deadline(&self, forwarding: &Forwarding, cx: &Context) -> Option<Monotonic> {
        let round = (!self.emit.urgent.is_empty()).then(|| self.next_round_at(forwarding, cx));
        let cold = (!self.emit.cold.is_empty()).then_some(self.emit.flush_at);
        [round, cold, self.deferred.deadline()]
            .into_iter()
            .flatten()
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(limit: u32, error_budget_ppm: u32) -> LimiterSpec {
        LimiterSpec {
            short: 1,
            digest: 1,
            epoch_ns: 1,
            live_epochs: 1,
            limit,
            error_budget_ppm,
        }
    }

    #[test]
    fn the_share_is_a_part_of_what_is_left_and_never_below_one_hit() {
        // 1 % of 100,000 among 10 members.
        assert_eq!(share(&spec(100_000, 10_000), 0, 10), 100);
        assert_eq!(share(&spec(100_000, 10_000), 90_000, 10), 10);
        assert_eq!(share(&spec(100_000, 10_000), 200_000, 10), 1);
        assert_eq!(share(&spec(5, 10_000), 0, 10), 1);
        assert_eq!(share(&spec(u32::MAX, 1_000_000), 0, 0), u64::from(u32::MAX));
    }
}
