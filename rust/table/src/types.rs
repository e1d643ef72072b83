//! The table's inputs, outputs and errors.

use crate::limits::OPEN_LIMIT;
use crate::word::Spot;
use gabion_admit::{GcraPlan, Outcome, Pacing, Plan, Reading, Verdict};
use gabion_rule::own_limits::counted_algorithm;
use gabion_rule::{ClusterTime, CounterIdentity, Key, Mode, Rule, RuleIdx};

/// The specification of one rule's counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubSpec {
    /// Identifies the counters across reloads.
    pub identity: CounterIdentity,
    /// The algorithm and its limit.
    pub plan: Plan,
    /// The most keys to hold. Without it, the rule may fill the table.
    pub cardinality: Option<u32>,
}

impl SubSpec {
    /// The specification for the table. A window with tiers gets `OPEN_LIMIT`, because each charge
    /// carries its own limit.
    pub fn of(rule: &Rule) -> SubSpec {
        let mut spec = SubSpec::least(rule);
        if rule.tiers.is_some() {
            spec.plan = spec.plan.map_window(|w| w.with_limit(OPEN_LIMIT));
        }
        spec
    }

    /// The specification for replication. A rule with tiers gets its smallest limit, which sets
    /// when an update is urgent unless the key's own limit is known.
    pub fn least(rule: &Rule) -> SubSpec {
        // Counts have 32 bits, so a window with a larger limit counts in units of many hits.
        let mut plan = Plan::new(&counted_algorithm(rule)).map_window(|w| w.with_unit(rule.unit()));
        if rule.tiers.is_some() {
            plan = plan.map_window(|w| w.with_limit(rule.limit_min()));
            // Each key gets a further row, a marker, which records the tier of its debt.
            plan = plan.map_bucket(GcraPlan::with_markers);
        }
        // Under `overdraft` or `reserve`, a cost is recorded after it is spent, so a token bucket
        // must be able to owe more than its capacity.
        if rule.overdraft.is_stated() || rule.reserve {
            plan = plan.map_bucket(GcraPlan::with_overdraft);
        }
        SubSpec {
            identity: rule.identity(),
            plan: plan.paced(Pacing::of(rule.pace)),
            cardinality: rule.cardinality,
        }
    }

    /// The same counters, with a token bucket's [lineage](GcraPlan::lineage), which is
    /// [`gabion_rule::RuleTable::counter_name`]. A window stays as it is. spec: bkt-1
    pub fn with_lineage(mut self, lineage: u64) -> SubSpec {
        self.plan = self.plan.map_bucket(|bucket| bucket.with_lineage(lineage));
        self
    }
}

/// One descriptor's charge against one rule.
#[derive(Clone, Debug)]
pub struct Charge {
    /// Which rule.
    pub rule: RuleIdx,
    /// Which counter.
    pub key: Key,
    /// How many hits; 0 reads only.
    pub hits: u32,
    /// Hits that must fit, but are not charged; see [`Charge::peeking`].
    pub peek: u32,
    /// The rule's mode.
    pub mode: Mode,
    /// A limit for this charge that replaces the window's. For a token bucket it lowers
    /// the burst. spec: bkt-8
    pub limit: Option<u32>,
    /// A caller-chosen id, such as an index, by which a decision names the deciding charge.
    pub tag: u8,
    /// Out: the verdict.
    pub verdict: Verdict,
    /// Out: why it was admitted without being counted, if it was.
    pub fail_open: Option<FailOpen>,
    /// See [`Charge::with_overdraft`].
    pub(crate) overdraft: Option<Overdraft>,
    /// See [`Charge::ignoring_shares`].
    pub(crate) ignores_shares: bool,
    /// What the decision found when it read the counter, which spares a second lookup to charge it.
    pub(crate) found: Found,
    /// The hits to charge, once a request's charges to the same counter are added up in one of
    /// them. `None` for the others, and for a charge that is not counted.
    pub(crate) merged: Option<u32>,
}

/// What a lookup has found of a key's row.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Found {
    /// The key still has to be looked up.
    Unknown,
    /// The key has no live row, and can inherit none.
    Missing,
    Row(Spot),
    /// A row with room for the charge, and its head once it is charged.
    Fit(Spot, u64),
}

impl From<Option<Spot>> for Found {
    #[inline]
    fn from(spot: Option<Spot>) -> Found {
        spot.map_or(Found::Unknown, Found::Row)
    }
}

impl Charge {
    /// A charge that has not been decided yet.
    #[inline]
    pub fn new(rule: RuleIdx, key: Key, hits: u32, mode: Mode, tag: u8) -> Charge {
        Charge {
            rule,
            key,
            hits,
            peek: 0,
            mode,
            limit: None,
            tag,
            verdict: Verdict::allowed(Reading {
                limit: 0,
                remaining: 0,
                reset_ns: 0,
                used: 0,
            }),
            fail_open: None,
            overdraft: None,
            ignores_shares: false,
            found: Found::Unknown,
            merged: Some(hits),
        }
    }

    /// The same charge as a *peek*: it is denied like a charge if its hits do not fit, but records
    /// nothing.
    ///
    /// This serves a rule that is charged after the response. That later charge is added regardless
    /// of the limit, until the count saturates. So N requests in flight can exceed the limit by N -
    /// 1 hits, unless the rule has `pace: exact`.
    // defines: adm-33
    #[inline]
    pub fn peeking(self) -> Charge {
        Charge {
            peek: self.hits.max(self.peek),
            hits: 0,
            merged: Some(0),
            ..self
        }
    }

    /// The same charge against `limit` hits per window, independently of other charges to the key.
    /// A limit of 0 admits nothing. Limit overrides and tiers use this.
    ///
    /// The rule should be a window of [`OPEN_LIMIT`]. Its rows store no limit, so eviction treats
    /// them as having no quota left, and protects them, if they denied in this epoch or the last,
    /// and otherwise ranks them by their count. A row at its limit therefore gets no protection
    /// until its first denial.
    // defines: adm-30
    pub fn with_limit(self, limit: u32) -> Charge {
        let limit = Some(limit);
        Charge { limit, ..self }
    }

    /// The same charge, without the check of this member's share under `pace: strict`.
    #[inline(always)]
    pub(crate) fn ignoring_shares(self, ignores_shares: bool) -> Charge {
        Charge {
            ignores_shares,
            ..self
        }
    }

    /// The same charge for a cost that is already spent. Its hits are recorded whatever the
    /// request's outcome, even past the limit, and a token bucket can owe 2^32 - 1 hits beyond its
    /// capacity.
    ///
    /// The verdict is that of an ordinary charge. The cost is not retried, so the wait of a denial
    /// lasts only until one hit fits. `overdraft` says when a check of 0 hits is denied.
    // defines: adm-38
    pub fn with_overdraft(self, overdraft: Overdraft) -> Charge {
        let overdraft = Some(overdraft);
        Charge { overdraft, ..self }
    }
}

/// When a budget that can be overdrawn denies a check of 0 hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overdraft {
    /// Once nothing remains.
    AtLimit,
    /// Once more than the limit is used, as in envoyproxy/ratelimit.
    PastLimit,
}

/// Why a charge was admitted without being counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FailOpen {
    /// No row was available.
    TableFull,
    /// The key is new and would have to evict a row of its own rule. It may do so if it is seen
    /// again in this epoch or the next.
    Doorkeeper,
    /// The table has no such rule, or the request has more than `CHARGES_MAX` charges.
    UnknownRule,
    /// The time is zero or implausibly large.
    BadClock,
}

/// The answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is allowed.
    pub outcome: Outcome,
    /// [`Charge::tag`] of the charge that denied it, or, when allowed, of the enforcing one nearest
    /// to denying; `None` when nothing was enforced.
    pub decider: Option<u8>,
    /// Hits that the request had charged to some counters before a concurrent request used up
    /// another, which denied it. They stay counted. Overdrafts are not included. spec: adm-19
    pub phantom_hits: u64,
}

/// A row whose local count may not have been announced yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirtyRow {
    /// Which rule.
    pub rule: RuleIdx,
    /// Which counter.
    pub key: Key,
    /// Index of the row in the table: below [`crate::Table::line_count`].
    pub row: u32,
    /// Raised each time the row is given to another key (modulo 2^16, or 2^8 for windows with a
    /// limit of 2^23 or more).
    pub generation: u16,
    /// (full epoch, local hits), newest first. The hits are the row's running total for the epoch,
    /// not an increase. Within a generation and epoch they never decrease, unless the clock steps
    /// back. For a token bucket, use [`DirtyRow::intervals`] instead.
    pub counts: [(u64, u32); 2],
    /// The number of valid entries in `counts`: 1 or 2.
    pub n: u8,
}

impl DirtyRow {
    /// Marks an epoch of `counts` as the time of the first hit in one of the short intervals by
    /// which a token bucket groups its hits.
    pub(crate) const TIMED: u64 = 1 << 63;

    /// Whether it is the row of a token bucket, whose counts are [`DirtyRow::intervals`].
    pub fn is_bucket(&self) -> bool {
        let (epoch, _) = self.counts[0];
        epoch & Self::TIMED != 0
    }

    /// For each interval, in no particular order, the time of its first local hit and the number of
    /// local hits.
    pub fn intervals(&self) -> impl Iterator<Item = (ClusterTime, u32)> + '_ {
        let counts = self.counts.iter().take(usize::from(self.n));
        counts
            .map(|&(at, hits)| (ClusterTime::from_nanos(at & !Self::TIMED), hits))
            .filter(|(_, hits)| *hits > 0)
    }
}

/// The result of publishing a remote total.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Publish {
    /// The row now holds it.
    Published,
    /// The row already held at least as much.
    Unchanged,
    /// The key has no row, or its row was freed or reused during the call.
    Absent,
    /// The epoch has expired or is too far ahead, or the rule is unknown or is a token bucket. The
    /// total was not stored.
    Stale,
}

/// The table's statistics. All but the first two only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableStats {
    /// Rows that the table can hold, if all are of its shortest kind.
    pub rows: u64,
    /// Rows that hold a key, including expired ones until they are reused or scrubbed.
    pub live: u64,
    /// Claims of a row that went live.
    pub claims: u64,
    /// Hits admitted uncounted because no row was available.
    pub full_admits: u64,
    /// Hits admitted uncounted because the key was new and the table was full.
    pub doorkeeper_hits: u64,
    /// Unexpired rows that were evicted while they had local hits or no quota left.
    pub evicted_rows: u64,
    /// The local hits in them, including those that were already announced.
    pub evicted_hits: u64,
    /// Evicted rows that had no quota left.
    pub evicted_exhausted: u64,
    /// The sum of [`Decision::phantom_hits`].
    pub phantom_hits: u64,
    /// Abandoned claims that were taken over, or freed by the scrub.
    pub takeovers: u64,
    /// Claims withdrawn because another row had the key.
    pub withdrawals: u64,
    /// Heads that were implausibly far in the future, as after a backward clock step.
    pub void_epochs: u64,
    /// Charges admitted with [`FailOpen::UnknownRule`].
    pub unknown_rules: u64,
    /// Charges with an implausible time.
    pub bad_clock: u64,
    /// Expired rows freed by the scrub.
    pub scrubbed: u64,
    /// Denials by a member's share, although the limit was not reached. Those found while only
    /// reading, as in the first phase of a request with several charges, are left out.
    pub share_denials: u64,
    /// Marks of changed rows that were found half set, and were repaired. A mark has two bits, and
    /// a killed process can leave one unset.
    pub remarked: u64,
}

/// The result of [`crate::Table::forget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forget {
    /// Its row is free.
    Forgotten,
    /// It had no row; nothing was changed.
    Absent,
    /// Concurrent charges changed the row on every attempt; nothing was changed.
    Busy,
}

/// What [`crate::Table::occupancy`] found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// Rows that have not expired.
    pub live: u64,
    /// The part of the rule's capacity that was sampled, in rows.
    pub looked_at: u64,
}

impl Occupancy {
    /// Extrapolates the unexpired rows to `capacity`. Exact when every row was sampled.
    pub fn estimate(&self, capacity: u64) -> u64 {
        let looked_at = u128::from(self.looked_at.max(1));
        let rows = u128::from(self.live) * u128::from(capacity) / looked_at;
        u64::try_from(rows).unwrap_or(u64::MAX)
    }
}

/// Why a table could not be created or opened. The memory is left untouched.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// The list of rules is empty.
    #[error("no rules: a table needs at least one")]
    NoRules,
    /// More rules than an index can name.
    #[error("{rules} rules are more than the {max} a table can hold")]
    TooManyRules {
        /// How many were given.
        rules: usize,
        /// How many fit.
        max: usize,
    },
    /// The memory cannot hold a line for each rule, or one set of the longest rows.
    #[error(
        "{have_bytes} bytes are too small: {rules} rules need at least {need_bytes}; \
         enlarge the table, or use fewer rules or longer buckets"
    )]
    TooSmall {
        /// What was given.
        have_bytes: u64,
        /// The smallest size that works.
        need_bytes: u64,
        /// For how many rules.
        rules: usize,
    },
    /// A declared cardinality needs more memory than the table has.
    #[error(
        "{have_bytes} bytes are too small: the declared cardinalities need {need_bytes}; \
         enlarge the table or lower them"
    )]
    CardinalityTooLarge {
        /// What was given.
        have_bytes: u64,
        /// What the largest declared cardinality needs.
        need_bytes: u64,
    },
    /// The allocation failed.
    #[error("could not allocate {bytes} bytes for the counter table; configure a smaller one")]
    NoMemory {
        /// The requested size.
        bytes: usize,
    },
    /// The memory holds something else.
    #[error("the memory does not contain a counter table; create one first")]
    NotATable,
    /// The memory holds a table of another release.
    #[error(
        "the counter table has layout version {found}, but this release uses {ours}; \
         create a new table"
    )]
    OtherVersion {
        /// The version in the header.
        found: u64,
        /// What this release writes.
        ours: u64,
    },
    /// The memory holds a table of other rules or of another shape.
    #[error("the counter table was created for other rules or another size; create a new table")]
    OtherLayout,
}
