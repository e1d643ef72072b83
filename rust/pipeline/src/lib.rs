//! The decision pipeline that every adapter runs.
//!
//! [`Batch::select`] makes a [`Check`] for each rule that applies, and [`Batch::decide`] charges
//! the checks if all have quota. [`Batch::run`] does both for an ordinary request, and
//! [`lifecycle`] adds the steps of a request that waits or outlasts its decision. A decision that
//! needs more than one table call passes through `bans`, `scaled`, `metered` and `charge`, each of
//! which hides one feature from the next.
//!
//! Nothing here locks. A typical request that fits its [`Batch`] does not allocate. Tracking
//! `replaces` and `last` can, and so does a request with several descriptors that is previewed or
//! needs more than one table call.

#![forbid(unsafe_code)]

use gabion_admit::exact::Ruling;
use gabion_rule::program::{FormerKey, KeyStates, KnownFlags, Workspace};
use gabion_rule::{
    Applies, Counted, FlagIdx, Holds, Key, KeyHasher, Meter, Mode, RuleError, RuleIdx, RuleTable,
    Share,
};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::{Slot, Slots};
use gabion_table::{Charge, Mem, Overdraft, Table};
use smallvec::SmallVec;

pub mod activity;
mod adjusted;
pub mod allowance;
pub mod bans;
pub mod calendar;
pub mod caller;
mod charge;
pub mod clients;
mod descriptor;
pub mod exact;
mod finding;
pub mod former_keys;
mod free_slots;
pub mod idle;
pub mod leases;
pub mod lifecycle;
mod manual;
mod metered;
mod options;
mod own_limit;
pub mod prices;
mod reference;
pub mod run;
mod scaled;
mod select;
pub mod stats;
pub mod thresholds;
mod waits;
pub mod wake;

use bans::{Ban, BanState};
use calendar::Renewal;
use clients::Client;
pub use descriptor::{Descriptor, Entry};
pub use finding::{Finding, Summary};
pub use options::{Company, Means};
use own_limit::Standing;
pub use own_limit::standing_of;
use prices::PricedBy;
pub use reference::{InOrder, ReferenceMode, ReferenceRule};
pub use select::{Cost, Matched, Selector};

/// Where a rule's counters are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The counter table. Only nginx can have several.
    pub zone: u16,
    /// The rule's index in that table.
    pub index: RuleIdx,
}

impl Location {
    /// The location of a rule in an adapter that has one table.
    #[inline(always)]
    pub const fn in_first_zone(index: RuleIdx) -> Self {
        Location { zone: 0, index }
    }
}

/// The active configuration.
pub trait Rules {
    /// The rules.
    fn table(&self) -> &RuleTable;
    /// Hashes values into counter keys.
    fn hasher(&self) -> &KeyHasher;
    /// The reset generation of a rule. It is hashed into the rule's keys, so raising it gives the
    /// rule fresh counters.
    fn generation(&self, rule: RuleIdx) -> u32;
    /// What an operator set a flag to; `None` for its default.
    fn flag(&self, flag: FlagIdx) -> Option<Share>;
    /// The request's former key, if it stays under that instead of `key`. See [`former_keys`].
    fn kept_key(&self, _rule: RuleIdx, _key: Key, _former: FormerKey<'_>) -> Option<Key> {
        None
    }
    /// Where a rule's counters are.
    #[inline]
    fn locate(&self, rule: RuleIdx) -> Location {
        Location::in_first_zone(rule)
    }
    /// Reports that the attribute which a rule's `limit_from` names holds no valid limit, so that
    /// the tier's or the rule's limit applies. It also reports a limit that the rule can only
    /// approximate, and an unreadable date or zone of its calendar.
    fn report_invalid_limit(&self, _rule: RuleIdx, _error: &RuleError) {}
    /// Reports that a request has no number for an attribute of a rule's price.
    fn report_invalid_price(&self, _rule: RuleIdx, _attribute: &str) {}
    /// The text, such as `$remote_addr`, from which nginx makes one entry of a rule's descriptor.
    /// It helps to order a request's queues.
    fn key_template(&self, _rule: RuleIdx, _position: usize) -> Option<&str> {
        None
    }
}

/// The counters that one request is charged to.
pub trait Store {
    /// The memory of the tables.
    type Mem: Mem;
    /// The table of a zone. Checks on a missing table fail open.
    fn counters(&self, zone: u16) -> Option<&Table<Self::Mem>>;
    /// The slots in use. Checks that need them fail open (are admitted uncounted) if there is no
    /// such table.
    fn slots(&self) -> Option<&dyn Slots> {
        None
    }
    /// Whether a check's rule is replicated, so that peers learn of its slots and its bans.
    fn is_shared(&self, _check: &Check) -> bool {
        true
    }
    /// [`Ban::of`] a check. Without it, rules ban nobody.
    fn ban(&self, _check: &Check) -> Option<Ban> {
        None
    }
    /// The request's client, if it is banned or exempt. Called only while some network is.
    fn client(&self, _keys: &DeniedKeys, _now_ms: u64) -> Option<Client> {
        None
    }
    /// The same for an address that a proxy has forwarded, and that only a check's key has.
    fn client_in_key(&self, _check: &Check, _keys: &DeniedKeys, _now_ms: u64) -> Option<Client> {
        None
    }
    /// Whether a check's key has an address. If the request's client is only
    /// [presumed](Client::is_presumed), its exemption lifts only such checks.
    fn counts_by_address(&self, _check: &Check) -> bool {
        false
    }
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
    /// Whether the hits are counted now or after the response.
    pub counted: Counted,
    /// Whether the hits are given back instead of charged. Such a check cannot deny.
    pub refund: bool,
    /// Set if the hits are recorded even when the request is denied.
    pub overdraft: Option<Overdraft>,
    /// The position of the descriptor in the request.
    pub descriptor: usize,
    /// Not [`BanState::Off`] if its rule has `ban`. A decision sets the result.
    pub ban: BanState,
    /// Set if it is charged as an enforced check, but the adapter only reports its denial, as in
    /// the dry run of an nginx directive. Unlike `Mode::DryRun`, it does not count past the limit.
    pub is_trial: bool,
    /// Set if its rule has `notify`, which raises an event when a key reaches a share of its limit.
    pub notifies: bool,
    /// Set if its rule has `metric_values`, which counts verdicts by the values of the key.
    pub counts_values: bool,
    /// Set by an adapter that decides it from local counts and without a queue, whatever its rule.
    pub stays_local: bool,
    /// Set by an adapter whose caller may only want to know what remains, so that a denial starts
    /// no ban.
    pub only_reads: bool,
    /// Set if its rule's queue is [implied](gabion_rule::queue::Queue::is_implied).
    awaits_only_attempts: bool,
    /// Set by [`Batch::apply`] if the key's owner grants the quota.
    is_exact: bool,
    /// Set if it waits in a queue for its slot. The life cycle takes that slot before the decision,
    /// so the decision neither takes one nor denies.
    is_seated: bool,
    /// Set if its life cycle waits for its quota, so that its denial does not end the request.
    is_queued: bool,
    /// Set if it is a dry run that its queue would have turned away, so that it adds no debt.
    is_turned_away: bool,
    /// How its rule measures requests: the hits in one unit of its counter, and what a request
    /// holds. A *plain* meter counts single hits and holds nothing. See [`Check::metered`].
    meter: Meter,
    /// The limit in hits, which can exceed 32 bits. It is 0 for a plain check, whose limit the
    /// table applies itself. It is set if the check has a scale, a meter that is not plain, or a
    /// limit beyond 32 bits.
    full_limit: u64,
    /// A token bucket with tiers counts *parts* of its burst instead of hits. This is the parts
    /// that one hit takes at the request's rate; 0 in any other rule.
    scale: u32,
    /// Whether something overrides its counter, such as a limit of 0 or a manual ban.
    standing: Standing,
    /// Whether its hits come from the adapter, or from its rule's price.
    priced: PricedBy,
    /// Set if its rule has a calendar. A decision then puts the period into `key`.
    renewal: Option<Renewal>,
    /// Set if an operator has given its counter a grant or a correction.
    is_adjusted: bool,
    /// Set once its limit includes the grants.
    has_grants: bool,
}

impl Check {
    /// A check without overdraft.
    #[inline]
    pub fn new(applies: Applies, location: Location, mode: Mode, cost: Cost) -> Self {
        Check {
            rule: applies.rule,
            zone: location.zone,
            index: location.index,
            key: applies.key,
            hits: cost.hits,
            mode,
            limit: applies.limit,
            counted: applies.counted,
            refund: cost.refund,
            overdraft: None,
            descriptor: cost.descriptor,
            ban: BanState::Off,
            is_trial: false,
            notifies: false,
            counts_values: false,
            stays_local: false,
            only_reads: false,
            awaits_only_attempts: false,
            is_exact: false,
            is_turned_away: false,
            is_seated: false,
            is_queued: false,
            meter: Meter::PLAIN,
            full_limit: 0,
            scale: 0,
            standing: Standing::Counted,
            priced: PricedBy::Adapter,
            renewal: None,
            is_adjusted: false,
            has_grants: false,
        }
    }

    /// The same check for a rule with a [`RuleTable::meter`], and this limit in hits.
    #[inline]
    pub fn metered(mut self, meter: Meter, full_limit: u64) -> Self {
        self.meter = meter;
        self.full_limit = full_limit;
        match meter.holds {
            // A request takes one slot, whatever it costs.
            Holds::Slot => self.hits = self.hits.min(1),
            // The estimate is only held. The real cost is charged after the response.
            Holds::Reservation if !self.refund => self.counted = Counted::Read,
            _ => {}
        }
        self
    }

    /// How its rule measures requests.
    #[inline]
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Its limit in hits; `None` for a plain check, whose limit the table applies itself.
    #[inline]
    pub fn full_limit(&self) -> Option<u64> {
        (self.full_limit > 0).then_some(self.full_limit)
    }

    /// Whether it holds a slot or a reservation while its request runs.
    #[inline]
    pub fn holds(&self) -> bool {
        self.meter.holds != Holds::Nothing && !self.is_passive()
    }

    /// Whether each of its findings goes to the recorder, for `notify` or `metric_values`.
    #[inline(always)]
    pub fn is_observed(&self) -> bool {
        self.notifies || self.counts_values
    }

    /// Whether it reserves its hits.
    #[inline]
    pub fn reserves(&self) -> bool {
        self.holds() && self.meter.holds == Holds::Reservation
    }

    /// The charge that ends this reservation: `cost`, or else the estimate. spec: slt-8
    pub fn settled(mut self, cost: Option<u64>) -> Self {
        self.counted = Counted::Late;
        self.hits = cost.unwrap_or(self.hits);
        self
    }

    /// Whether it cannot deny: it is a refund, or the response has been sent.
    #[inline]
    pub fn is_passive(&self) -> bool {
        self.refund || self.counted == Counted::Late
    }
}

/// The checks that a [`Batch`] holds without allocating.
const INLINE_CHECKS: usize = 64;

/// The checks of one request, and their verdicts. Holds 64 without allocating.
#[derive(Debug, Default)]
pub struct Batch {
    /// In the order that breaks ties between equally tight rules.
    pub checks: SmallVec<[Check; INLINE_CHECKS]>,
    /// For each check, what is asked of the table, and the table's verdict.
    charges: SmallVec<[Charge; INLINE_CHECKS]>,
    /// The answers of the owners of exact keys, each with the position of its check. The next
    /// decision follows them.
    rulings: Vec<(usize, Ruling)>,
    /// The result of [`Batch::admit_ahead`], until the adapter takes it.
    admitted_ahead: Option<run::Charged>,
    /// Set by an adapter that releases [`Batch::slots`]. Otherwise decisions take none, and
    /// charge the estimates of reservations at once.
    pub takes_slots: bool,
    /// The slots that decisions have taken, until the adapter removes them.
    pub slots: SmallVec<[Slot; 8]>,
    /// This field and the next two are working memory of a selection, kept here so that a reused
    /// batch need not set it up again. This one has the flags that have been read.
    flags: KnownFlags,
    memory: Workspace,
    /// The cached first part of each rule's key hash.
    key_states: KeyStates,
}

impl Batch {
    /// A batch to reuse for requests of up to `checks` checks.
    pub fn with_capacity(checks: usize) -> Self {
        Batch {
            checks: SmallVec::with_capacity(checks),
            charges: SmallVec::with_capacity(checks),
            ..Batch::default()
        }
    }

    /// Makes the batch cache the first part of each key's hash, and forget what it has cached so
    /// far. Until the next call, it must be used with one table of rules and one secret.
    pub fn cache_key_states(&mut self) {
        self.key_states = KeyStates::with_room();
    }

    /// Forgets what the life cycle of an earlier request has left, before the batch is reused. It
    /// does not release any slots.
    pub fn forget_life_cycle(&mut self) {
        self.takes_slots = false;
        self.rulings.clear();
        self.admitted_ahead = None;
        self.slots.clear();
    }

    /// The checks that must be [settled](Check::settled) if the request is admitted.
    pub fn reservations(&self) -> impl Iterator<Item = Check> + '_ {
        self.checks.iter().copied().filter(Check::reserves)
    }

    /// The result of each check, after a decision or a preview.
    #[inline]
    pub fn findings(&self) -> impl Iterator<Item = Finding<'_>> {
        self.checks
            .iter()
            .zip(self.charges.iter())
            .map(|(check, charge)| Finding { check, charge })
    }
}
