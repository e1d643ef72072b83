//! The decision pipeline that every adapter runs.
//!
//! 1. [`Batch::select`] finds the rules that apply to a request and makes a [`Check`] for each.
//! 2. [`Batch::decide`] charges the checks if all have quota, and reports a [`Finding`] for each.
//! 3. Its [`Summary`] names the findings that the response describes.
//!
//! An adapter supplies its configuration as [`Rules`] and its memory as a [`Store`]. Nothing here
//! locks. A typical request that fits its [`Batch`] does not allocate. Tracking `replaces` and
//! `last` can, and so does a request with several descriptors that is previewed or needs more than
//! one table call.

#![forbid(unsafe_code)]

use gabion_admit::exact::Ruling;
use gabion_rule::{Applies, Counted, FlagIdx, Key, KeyHasher, Mode, RuleIdx, RuleTable, Share};
use gabion_table::{Charge, Mem, Overdraft, Table};
use smallvec::SmallVec;

mod charge;
mod descriptor;
#[doc(hidden)]
pub mod exact;
mod finding;
mod prepared;
mod reference;
mod select;
pub mod stats;
pub mod wake;

pub use descriptor::{Descriptor, Entry};
pub use finding::{Finding, Summary};
pub use prepared::Prepared;
pub use reference::{InOrder, ReferenceMode, ReferenceRule};
pub use select::{Cost, Matched, Selector};

/// The active configuration.
pub trait Rules {
    /// The rules.
    fn table(&self) -> &RuleTable;
    /// Hashes values into counter keys.
    fn hasher(&self) -> &KeyHasher;
    /// The reset generation of a rule.
    fn generation(&self, rule: RuleIdx) -> u32;
    /// What an operator set a flag to; `None` for its default.
    fn flag(&self, flag: FlagIdx) -> Option<Share>;
    /// A rule's zone, and its index in that zone's table. A zone is one counter table; nginx can
    /// have several.
    #[inline]
    fn locate(&self, rule: RuleIdx) -> (u16, RuleIdx) {
        (0, rule)
    }
}

/// The counters that one request is charged to.
pub trait Store {
    /// The memory of the tables.
    type Mem: Mem;
    /// The table of a zone. Checks on a missing table fail open.
    fn counters(&self, zone: u16) -> Option<&Table<Self::Mem>>;
    /// The check's [`RuleTable::legacy_key`]. Called only during an upgrade from release 0.1.
    fn legacy_key(&self, check: &Check) -> Option<Key>;
}

/// One rule that applies to a request.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Check {
    /// The rule's index in the configuration.
    pub rule: RuleIdx,
    /// The rule's zone.
    pub zone: u16,
    /// The rule's index in the zone's table.
    pub index: RuleIdx,
    /// The counter.
    pub key: Key,
    /// The cost.
    pub hits: u64,
    /// The rule's mode.
    pub mode: Mode,
    /// Replaces a window's limit, or lowers a token bucket's burst.
    pub limit: Option<u32>,
    /// When the hits are counted.
    pub counted: Counted,
    /// Whether the caller asked for hits back, which is not supported. Such a check cannot deny,
    /// and the adapter gives it 0 hits, so that the counter is only read.
    pub refund: bool,
    /// Set if the hits are recorded even when the request is denied.
    pub overdraft: Option<Overdraft>,
    /// The position of the descriptor in the request.
    pub descriptor: usize,
    /// Set by [`Batch::apply`] if an owner decides, so that the shares of `paced` do not apply.
    is_exact: bool,
}

impl Check {
    /// A check without overdraft. The location is that of [`Rules::locate`].
    #[inline]
    pub fn new(applies: Applies, (zone, index): (u16, RuleIdx), mode: Mode, cost: Cost) -> Self {
        Check {
            rule: applies.rule,
            zone,
            index,
            key: applies.key,
            hits: cost.hits,
            mode,
            limit: applies.limit,
            counted: applies.counted,
            refund: cost.refund,
            overdraft: None,
            descriptor: cost.descriptor,
            is_exact: false,
        }
    }

    /// Whether it cannot deny: it is a refund, or the response has been sent.
    #[inline]
    pub fn is_passive(&self) -> bool {
        self.refund || self.counted == Counted::Late
    }
}

const INLINE_CHECKS: usize = 64;

/// The checks of one request, and their verdicts. Holds 64 without allocating.
#[derive(Debug, Default)]
pub struct Batch {
    /// In the order that breaks ties between equally tight rules.
    pub checks: SmallVec<[Check; INLINE_CHECKS]>,
    charges: SmallVec<[Charge; INLINE_CHECKS]>,
    /// The owners' rulings for the next decision, with the position of their check.
    rulings: Vec<(usize, Ruling)>,
}

impl Batch {
    /// A batch to reuse for requests of up to `checks` checks.
    pub fn with_capacity(checks: usize) -> Self {
        Batch {
            checks: SmallVec::with_capacity(checks),
            charges: SmallVec::with_capacity(checks),
            rulings: Vec::new(),
        }
    }

    /// The result of each check, after a decision or a preview.
    #[inline]
    pub fn findings(&self) -> impl Iterator<Item = Finding<'_>> {
        self.checks
            .iter()
            .zip(self.charges.iter())
            .map(Finding::new)
    }
}
