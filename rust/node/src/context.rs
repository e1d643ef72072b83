//! The state that all of a node's components share, and the test of which epochs are accepted.

use std::cmp::Ordering;

use gabion_rule::{ClusterTime, Monotonic, RuleIdx};
use gabion_wire::Origin;

use crate::api::{Config, Effect, LimiterSpec, Note, Now};
use crate::due::Due;
use crate::interval::Interval;
use crate::key_limits::KeyLimits;
use crate::limiters::Limiters;
use crate::limits::DOZE_MAX_NS;
use crate::limits::{FUTURE_EPOCHS_MAX, Tunables};
use crate::outbox::Outbox;
use crate::stats::NodeStats;
use crate::store::origins::OriginIdx;
use crate::store::{Cells, Refused};

/// Passed to the components as `cx`, so that none of them needs to refer to the node.
pub(crate) struct Context {
    /// This member's node id and incarnation.
    pub(crate) me: Origin,
    pub(crate) limiters: Limiters,
    /// The timings and capacities.
    pub(crate) t: Tunables,
    /// The time of the latest call of the node.
    pub(crate) now: Now,
    /// The number of members, this one included. They share each rule's error budget.
    pub(crate) members: u64,
    /// How many addresses of the peer set got no link, because there were too many.
    pub(crate) peers_left_out: u64,
    /// The member is stopping: each peer gets its last frames, then nothing.
    pub(crate) leaving: bool,
    /// Every count that this member knows.
    pub(crate) cells: Cells,
    /// The limits of keys that have their own, in place of their rule's.
    pub(crate) key_limits: KeyLimits,
    /// Each link's next deadline, cached so that idle links cost little.
    pub(crate) due: Due,
    /// The effects, notes and changed totals that the caller has yet to poll.
    pub(crate) outbox: Outbox,
    pub(crate) stats: NodeStats,
    /// The end of the driver's latest *doze*: a sleep during which hits far from any limit wait.
    pub(crate) dozed_until: Option<Monotonic>,
}

/// Whether an epoch of a limiter is too far ahead to be accepted at `now`. See
/// [`Context::classify_epoch`].
pub(crate) fn is_future(spec: &LimiterSpec, epoch: u64, t: &Tunables, now: Now) -> bool {
    // A token bucket's epoch encodes an interval, which has its own start and width.
    let (epoch, epoch_ns) = match Interval::of(epoch) {
        Some(interval) => (
            interval.start.as_nanos() / interval.width_ns,
            interval.width_ns,
        ),
        None => (epoch, spec.epoch_ns),
    };
    let ahead = t.max_skew_ns.div_ceil(epoch_ns).min(FUTURE_EPOCHS_MAX);
    epoch > (now.cluster.as_nanos() / epoch_ns).saturating_add(ahead)
}

impl Context {
    /// The longest doze.
    pub(crate) fn doze_ns(&self) -> u64 {
        DOZE_MAX_NS.min(self.t.heartbeat_ns / 5)
    }

    /// How long hits may have waited in the table, if the driver has dozed at `since` or later.
    pub(crate) fn dozed_ns(&self, since: Monotonic) -> u64 {
        match self.dozed_until {
            Some(until) if until >= since => self.doze_ns(),
            _ => 0,
        }
    }

    pub(crate) fn new(config: Config, now: Monotonic) -> Self {
        let limiters = Limiters::new(config.limiters);
        let t = config.tunables;
        Context {
            dozed_until: None,
            me: Origin {
                node: config.node.max(1),
                incarnation: config.incarnation,
            },
            now: Now {
                mono: now,
                // A placeholder until the first call supplies cluster time.
                cluster: ClusterTime::from_nanos(now.as_nanos()),
            },
            members: 1,
            peers_left_out: 0,
            leaving: false,
            cells: Cells::new(&t, &limiters),
            key_limits: KeyLimits::default(),
            due: Due::default(),
            outbox: Outbox::new(t.max_cells),
            stats: NodeStats::default(),
            limiters,
            t,
        }
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        if !self.outbox.push(effect) {
            self.stats.effects_dropped += 1;
        }
    }

    pub(crate) fn note(&mut self, note: Note) {
        if !self.outbox.note(note, self.now.mono) {
            self.stats.effects_dropped += 1;
        }
    }

    /// Queues a cell whose remote total rose, to be reported once when effects are polled.
    pub(crate) fn queue_total(&mut self, id: u32) {
        self.outbox.total_rose(&mut self.cells, id);
    }

    /// Counts a rejection by the store, and warns if the store is full.
    ///
    /// The store may be out of cells (`Full`), or of entries for origins or epoch groups.
    /// `OriginShare` means that one origin holds too large a part of it.
    pub(crate) fn refused(&mut self, why: Refused, origin: Option<Origin>) {
        match why {
            Refused::Full => {
                self.stats.refused_full += 1;
                self.note(Note::CellsFull);
            }
            Refused::OriginShare => {
                self.stats.refused_origin_share += 1;
                if let Some(o) = origin {
                    self.note(Note::OriginShareFull { node: o.node });
                }
            }
            Refused::Origins => self.stats.refused_origins += 1,
            Refused::EpochGroups => self.stats.refused_shelves += 1,
        }
    }

    /// Counts a rejection for each of these counts.
    pub(crate) fn refused_all(&mut self, why: Refused, counts: &[(OriginIdx, u32)]) {
        for (origin, _) in counts {
            let name = self.cells.origins().name(*origin);
            self.refused(why, name);
        }
    }

    /// Whether an epoch is too old (`Less`), accepted (`Equal`) or too far ahead (`Greater`);
    /// `None` for an unknown limiter.
    ///
    /// In epoch e, a member accepts the epochs from `e - live - grace + 1` to `e + ceil(skew /
    /// epoch)`, and at most `e + 2`. The grace is one epoch, but at most a day unless the epoch is
    /// a usage period. The skew is the 250 ms by which clocks may differ. For example, with epochs
    /// of 1 s of which two are live, epoch 10 accepts 8 to 11. Other rows are dropped, and counted
    /// as old or future.
    ///
    /// Cells that a backward clock step puts out of this range are dropped, and counted in the
    /// statistics as void. After any step of more than 50 ms the member requests every peer's
    /// digest list, to fetch what it rejected under the old time. Expiry drops all cells of a
    /// (limiter, epoch) at once, and frees their memory incrementally.
    ///
    /// The request for digest lists waits until the new time is in use, because the member would
    /// otherwise reject the replies.
    // defines: time-5
    pub(crate) fn classify_epoch(&self, limiter: RuleIdx, epoch: u64) -> Option<Ordering> {
        let spec = self.limiters.get(usize::from(limiter))?;
        // A token bucket's interval has no wire name if the limiter is no token bucket here. Such
        // an epoch is refused as if it were too far ahead.
        let unnamed = self.limiters.wire_name(limiter, epoch).is_none();
        let (_, drop_at) = self.cells.deadlines(limiter, epoch);
        Some(if unnamed || is_future(spec, epoch, &self.t, self.now) {
            Ordering::Greater
        } else if drop_at <= self.now.cluster {
            Ordering::Less
        } else {
            Ordering::Equal
        })
    }

    /// Whether an epoch will be needed for longer than one keepalive interval. Only then is it
    /// worth comparing with peers by digest, and repairing. spec: rep-6
    pub(crate) fn is_lasting(&self, limiter: RuleIdx, epoch: u64) -> bool {
        if usize::from(limiter) >= self.limiters.len() {
            return false;
        }
        let until = self.cells.needed_until(limiter, epoch);
        until > self.now.cluster.saturating_add(self.t.idle_heartbeat_ns)
    }

    /// Resolves a limiter's wire name. If it is unknown or the epoch is not accepted, counts `rows`
    /// as dropped and returns `None`.
    pub(crate) fn accept_scope(&mut self, short: u64, epoch: u64, rows: u64) -> Option<RuleIdx> {
        let Some(limiter) = self.limiters.named(short) else {
            self.stats.drop_unknown_limiter += rows;
            return None;
        };
        let class = self.classify_epoch(limiter, epoch)?;
        if class.is_lt() {
            self.stats.drop_old_epoch += rows;
        } else if class.is_gt() {
            self.stats.drop_future_epoch += rows;
        } else {
            return Some(limiter);
        }
        None
    }
}
