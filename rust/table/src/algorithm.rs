//! How each algorithm lays out, starts, charges, exports and expires a row. This is the only module
//! of the crate that names the variants of [`Plan`].

use crate::Table;
use crate::carry::OldRow;
use crate::charge::{Open, RowOp};
use crate::dirty::Counts;
use crate::front::Front;
use crate::layout::{LINE, NARROW_LIMIT, Pool, RING, Sub, rows_for};
use crate::limits::{
    HEAD_AHEAD_EPOCHS_MIN, HEAD_AHEAD_NS, REMOTE_AHEAD_EPOCHS_MAX, REMOTE_GRACE_EPOCHS,
};
use crate::mem::Mem;
use crate::row::ring_index;
use crate::types::{DirtyRow, SubSpec};
use crate::word::{
    HeadFormat, NARROW, Spot, WIDE, epoch_ahead, tagged, tagged_epoch, tagged_is_of, with_tat,
};
use crate::worth::Worth;
use gabion_admit::period::{Periods, Priority};
use gabion_admit::{GcraPlan, Plan, Verdict};
use gabion_rule::{ClusterTime, RuleIdx};

/// The result of adjusting one row to a backward clock step.
///
/// Clocks step back when they are corrected, which leaves heads that seem to be in the future.
pub(crate) enum Rewound {
    Unaffected,
    /// The row was moved back or freed, and should be restored from replicated counts.
    Done,
    /// A request changed the row's head; try again.
    Contended,
}

/// The sizes of a row, in words.
struct RowShape {
    ring: usize,
    remote: usize,
    /// All words, including the two key words and the head.
    total: usize,
}

fn row_shape(plan: &Plan) -> RowShape {
    let (ring, remote) = match plan {
        // The ring has a spare word, so that a closing bucket never overwrites a counted one.
        // Remote totals cover the counted epochs, one past and two future ones.
        Plan::Window(w) => (usize::from(w.closed) + 1, usize::from(w.closed) + 4),
        // Local counts of this interval and the last, and the three words that `bucket.rs`
        // describes.
        Plan::Gcra(_) => (2, 3),
    };
    // If a window counts in units of several hits, one more word holds the hits that do not make a
    // whole unit yet.
    let has_units = plan.as_window().is_some_and(|w| w.unit() > 1);
    let last = usize::from(has_units);
    RowShape {
        ring,
        remote,
        total: RING + ring + remote + last,
    }
}

/// The rows that each key of a rule's `cardinality` takes. A token bucket with tiers needs more
/// than one, since a further row records the key's tier.
pub(crate) fn rows_per_key(plan: &Plan) -> u64 {
    plan.as_bucket().map_or(1, GcraPlan::rows_per_key)
}

/// How far ahead of now a head still counts, in epochs for a window and in ticks for a token
/// bucket. A head further ahead was written before the clock stepped back. spec: adm-23
///
/// A token bucket's TAT may be ahead by the largest debt, plus `HEAD_AHEAD_NS` for a caller that
/// stalled. The second term is capped at 2^44 ticks, a quarter of the TAT's 46-bit range.
fn ahead_max(plan: &Plan) -> i64 {
    let max = match plan {
        Plan::Window(w) => HEAD_AHEAD_NS
            .div_ceil(w.bucket_ns)
            .max(HEAD_AHEAD_EPOCHS_MIN),
        Plan::Gcra(g) => g.debt_max_ticks() + g.ticks_in(HEAD_AHEAD_NS).min(1 << 44),
    };
    i64::try_from(max).unwrap_or(i64::MAX)
}

impl Sub {
    /// Describes the rows of a rule.
    ///
    /// Some fields get placeholders here. The layout later sets those that place the rows in the
    /// table: `pool`, `sets`, `first_set`, `front`, `large` and `from_top`. A migration sets
    /// `inherits_from`.
    pub(crate) fn new(rule: RuleIdx, spec: &SubSpec) -> Sub {
        let RowShape {
            ring,
            remote,
            total: words,
        } = row_shape(&spec.plan);
        // A high limit needs a head with 32 bits for the count instead of 24.
        let wide = matches!(spec.plan, Plan::Window(w) if w.limit >= NARROW_LIMIT);
        Sub {
            rule,
            identity: spec.identity,
            pool: Pool::default(),
            plan: spec.plan,
            format: if wide { WIDE } else { NARROW },
            // The fastest path handles only a fixed window of constant length, without shares.
            fast: match spec.plan {
                Plan::Window(w) if w.closed == 0 && !w.pacing.shares() && !w.is_calendar() => {
                    Some(w)
                }
                _ => None,
            },
            shares: spec.plan.pacing().shares(),
            large: false,
            sets: 1,
            first_set: 0,
            front: Front::default(),
            // Each line after the first spends one of its 8 words on a head of its own.
            lines: (words - 1).div_ceil(LINE - 1),
            words,
            from_top: false,
            cap: spec
                .cardinality
                .map(|keys| rows_for(keys) * rows_per_key(&spec.plan)),
            // All rules share the table, so the top byte of each key word has half of the rule
            // index.
            key_marks: rule.to_le_bytes().map(|byte| u64::from(byte) << 56),
            ahead_max: ahead_max(&spec.plan),
            ring,
            remote_at: RING + ring,
            remote,
            inherits_from: None,
            // A long enough fixed window keeps its previous epoch, or *period*, for usage exports.
            has_periods: Periods::of(&spec.plan).is_some(),
            priority: Priority::of(&spec.plan),
        }
    }

    /// The plan, if the rule is a token bucket. GCRA is the algorithm behind those.
    #[inline(always)]
    pub(crate) fn gcra(&self) -> Option<&GcraPlan> {
        self.plan.as_bucket()
    }

    /// Passes to `add` the numbers that define the unit of a row's head. They go into the layout
    /// digest, on which two processes must agree to share a table. A TAT depends on the bucket's
    /// rate, whereas a window's head holds a plain count.
    pub(crate) fn digest_units(&self, add: impl FnMut(u64)) {
        match &self.plan {
            Plan::Window(_) => {}
            Plan::Gcra(g) => {
                let (multiplier, shift) = g.rate();
                let units = [g.lineage(), multiplier, shift.into(), g.tick_shift().into()];
                units.into_iter().for_each(add);
            }
        }
    }

    /// Whether the rows of `old` can be copied word by word.
    pub(crate) fn can_inherit(&self, old: &Sub) -> bool {
        let same_kind = match (&old.plan, &self.plan) {
            (Plan::Window(a), Plan::Window(b)) => {
                (a.bucket_ns, a.closed) == (b.bucket_ns, b.closed)
            }
            // A bucket needs only its debt, and the copy skips its other words if their settings
            // differ.
            (Plan::Gcra(_), Plan::Gcra(_)) => true,
            _ => false,
        };
        same_kind && (old.ring, old.remote) == (self.ring, self.remote)
    }

    /// Whether a remote total is accepted for the epoch that is `ahead` of the current epoch.
    ///
    /// A window accepts its counted epochs, one earlier epoch, and two later ones for peers whose
    /// clocks are ahead. With 5 closed buckets that is `-6..=2`, and the row has one word for each
    /// of these epochs. A token bucket takes no totals.
    pub(crate) fn accepts_remote(&self, ahead: i64) -> bool {
        match &self.plan {
            Plan::Window(w) => {
                let oldest = -(i64::from(w.closed) + REMOTE_GRACE_EPOCHS);
                (oldest..=REMOTE_AHEAD_EPOCHS_MAX).contains(&ahead)
            }
            Plan::Gcra(_) => false,
        }
    }

    /// The offset and value of a word that a new row needs besides those it inherits. `ancestor` is
    /// the key's row in the table that this one replaces, if it has one.
    pub(crate) fn first_word<M: Mem>(
        &self,
        ancestor: Option<&OldRow<M>>,
        generation: u64,
        now: ClusterTime,
    ) -> Option<(usize, u64)> {
        match &self.plan {
            Plan::Window(w) => {
                let (now_epoch, _) = w.split(now);
                // The old head's count is also copied to the ring. That keeps the count if the old
                // row moves to a new epoch before its head is copied.
                let (epoch, word) = ancestor?.head_as_word(now_epoch, generation);
                // A fixed window has one ring word. If the old head is already in the current
                // epoch, that word holds the previous period, which the copy must not overwrite.
                if self.has_periods && epoch >= now_epoch {
                    return None;
                }
                Some((self.offset(RING + ring_index(self, epoch)), word))
            }
            // A local count of 0 keeps `can_free` from ending a new row, which owes nothing until
            // its first charge. An inherited row has such a word already.
            Plan::Gcra(g) if ancestor.is_none() => {
                let (epoch, _) = g.split(now);
                Some((RING + (epoch & 1) as usize, tagged(generation, epoch, 0)))
            }
            Plan::Gcra(_) => None,
        }
    }

    /// The head with which a row goes live: `fresh`, with the ancestor's usage or with none.
    pub(crate) fn first_head<M: Mem>(
        &self,
        ancestor: Option<&OldRow<M>>,
        fresh: u64,
        now: ClusterTime,
    ) -> u64 {
        match (&self.plan, ancestor) {
            (Plan::Window(w), None) => self.format.with(fresh, w.split(now).0, 0),
            (Plan::Window(_), Some(old)) => old.window_head(self, fresh),
            // A TAT of now is a full bucket.
            (Plan::Gcra(g), None) => with_tat(fresh, g.ticks(now)),
            (Plan::Gcra(g), Some(old)) => with_tat(fresh, old.tat_for(g, now)),
        }
    }
}

impl RowOp {
    /// The limit that applies to this operation: its own override, or else the rule's. An override
    /// can only lower the burst of a token bucket.
    #[inline(always)]
    pub(crate) fn limit_in(self, sub: &Sub) -> u32 {
        match (&sub.plan, self.limit) {
            (Plan::Window(_), Some(limit)) => limit,
            (Plan::Gcra(plan), Some(burst)) => burst.min(plan.burst()),
            (plan, _) => plan.limit(),
        }
    }
}

impl<M: Mem> Table<M> {
    /// Applies `op` to a live row. `None` when the row was freed or reused, and must be looked up
    /// again.
    #[inline(always)]
    pub(crate) fn charge_row(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        spot: Spot,
        op: RowOp,
        now: ClusterTime,
    ) -> Option<Verdict> {
        let RowOp {
            hits, limit, act, ..
        } = op;
        match (&sub.plan, limit) {
            // An operation ignores the shares if the member that owns the key grants its quota.
            (Plan::Window(plan), _) if sub.shares && !op.ignores_shares => {
                self.charge_shared(sub, plan, fmt, spot, op, now)
            }
            // `Open` adds no check besides the window's limit.
            (Plan::Window(plan), None) => {
                self.charge_window(sub, plan, fmt, spot, hits, act, now, Open)
            }
            (Plan::Window(plan), Some(limit)) => {
                self.charge_limited(sub, plan.with_limit(limit), fmt, spot, hits, act, now)
            }
            (Plan::Gcra(plan), Some(burst)) => {
                self.charge_bucket(sub, &plan.with_burst(burst), fmt, spot, hits, act, now)
            }
            (Plan::Gcra(plan), _) => self.charge_bucket(sub, plan, fmt, spot, hits, act, now),
        }
    }

    /// Reads what a live row holds, to rank it for eviction. Local and remote hits count alike.
    pub(crate) fn worth(&self, sub: &Sub, fmt: HeadFormat, spot: Spot, now: ClusterTime) -> Worth {
        match &sub.plan {
            Plan::Window(plan) => self.window_worth(sub, plan, fmt, spot, now),
            Plan::Gcra(plan) => self.gcra_worth(sub, plan, fmt, spot, now),
        }
    }

    /// Whether an expired row has nothing left to export, and can be freed.
    pub(crate) fn can_free(&self, sub: &Sub, spot: Spot, now: ClusterTime) -> bool {
        let fmt = sub.format;
        let now_epoch = sub.plan.epoch_of(now);
        match &sub.plan {
            Plan::Window(plan) => {
                let age = epoch_ahead(&self.mem, now_epoch, fmt.epoch(spot.head));
                // The driver still exports a count for one epoch after it has stopped counting. An
                // expired head with a negative age is from before a clock step, and is not kept.
                age < 0 || age > i64::from(plan.closed) + 1
            }
            // A bucket is kept while any of its words is within two intervals of now, because the
            // driver may not have collected those hits yet.
            Plan::Gcra(_) => !(RING..sub.remote_at + sub.remote).any(|i| {
                let word = self.mem.load(sub.row(spot.line_index) + i);
                let age = epoch_ahead(&self.mem, now_epoch, tagged_epoch(word));
                tagged_is_of(word, fmt.generation(spot.head)) && (-2..=2).contains(&age)
            }),
        }
    }

    /// Passes a live row's local counts to `out`. `Err` holds a newer head to start again from.
    pub(crate) fn export_counts(
        &self,
        sub: &Sub,
        spot: Spot,
        now: ClusterTime,
        out: &mut Counts<'_>,
    ) -> Result<(), u64> {
        match &sub.plan {
            Plan::Window(plan) => self.export_window(sub, plan, sub.format, spot, now, out)?,
            Plan::Gcra(plan) => {
                // A bucket exports the time of each first hit in place of an epoch.
                for (first_hit, hits) in self.local_intervals(sub, plan, spot, now) {
                    out.push(first_hit.as_nanos() | DirtyRow::TIMED, hits);
                }
            }
        }
        Ok(())
    }

    /// Adjusts a live row to a clock that stepped back `by_ns` to `now`. spec: pmp-14
    pub(crate) fn rewind_row(
        &self,
        sub: &Sub,
        spot: Spot,
        by_ns: u64,
        now: ClusterTime,
    ) -> Rewound {
        match &sub.plan {
            Plan::Gcra(plan) => {
                self.rewind_level(sub, plan, spot, by_ns, now);
                Rewound::Done
            }
            // A `strict` row must keep its local count, which is what limits its share.
            Plan::Window(w) if !sub.shares => {
                // A row whose head is now in the future is freed, and the driver rebuilds it.
                let (now_epoch, _) = w.split(now);
                if epoch_ahead(&self.mem, sub.format.epoch(spot.head), now_epoch) <= 0 {
                    Rewound::Unaffected
                } else if self.release(sub, spot) {
                    Rewound::Done
                } else {
                    Rewound::Contended
                }
            }
            Plan::Window(_) => Rewound::Unaffected,
        }
    }
}
