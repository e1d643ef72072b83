//! What a member remembers of the last day for operators. Nothing here is replicated or saved.
//!
//! The memory is 12 MiB of atomic words, so requests record without a lock or an allocation, and
//! nginx's workers share it. It outlives reloads, but not a restart or a binary upgrade.

mod addresses;
mod journal;
mod ledger;
mod networks;
mod rules;
mod tenants;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::SystemTime;

use gabion_pipeline::bans::BanState;
use gabion_pipeline::caller::Caller;
use gabion_pipeline::{Check, Finding};
use gabion_rule::network::Network;
use gabion_rule::queue::Tenant;
use gabion_rule::{ClusterTime, Counted, Key, RuleIdx, RuleTable};
use gabion_table::{Mem as _, RawMem};

use crate::masking::Name;
use crate::sampling::Samples;
use crate::sampling::text::{FNV_START, fnv1a};
use crate::timeline::{TIMELINE_BYTES, Timeline};
use crate::words;
pub(crate) use journal::Journal;
use ledger::Deed;
pub use ledger::{Kind, Ledger, PAUSE_S, Row};
pub use networks::{Networks, Ranking};
pub use rules::{ABSENT_STEP, Coverage, Lapse, Origin, RuleNotes, left_out};

/// For how long something is remembered after it has ended.
pub const DAY_S: u64 = 86_400;
pub(crate) const SECOND_NS: u64 = 1_000_000_000;

/// The sizes of the blocks, in the order of the fields of `History`. Pages that are never touched
/// cost nothing.
pub const HISTORY_BYTES: [usize; 6] = [
    addresses::HEADER_WORDS * 8,
    RuleNotes::BYTES,
    Ledger::BYTES,
    Journal::BYTES,
    Networks::BYTES,
    TIMELINE_BYTES,
];
/// The word of the first block with the time at which the memory was new, in nanoseconds.
const STARTED_NS: usize = 0;

/// The memory of one member. It outlives reloads.
pub struct History {
    /// The start time, and what sampled requests have shown about their clients' addresses.
    header: RawMem,
    /// A few numbers for each rule, such as its delays, and when the ledger last lost a record of
    /// it.
    pub rules: RuleNotes,
    /// The keys that were denied or slowed down.
    pub ledger: Ledger,
    /// Recent events, such as bans and reloads.
    pub journal: Journal,
    /// The busiest networks of clients.
    pub networks: Networks,
    /// The totals of the member and of each rule over time.
    pub timeline: Arc<Timeline>,
}

/// One request of a key under a rule.
#[derive(Clone, Copy)]
pub struct Occasion<'a> {
    /// The rules of its request.
    pub rules: &'a RuleTable,
    /// The rule.
    pub rule: RuleIdx,
    /// The key.
    pub key: Key,
    /// The time of the request.
    pub now: ClusterTime,
    /// Formats its key's text. Called only for a key that is new to the history.
    pub name: &'a dyn Fn() -> Option<Name>,
}

impl Default for History {
    fn default() -> Self {
        Self::new(HISTORY_BYTES.map(words::private))
    }
}

/// The time of the host, in nanoseconds since 1970.
pub(crate) fn wall_ns() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_nanos().try_into().unwrap_or(0)
}

/// Identifies a rule across reloads, by the hash that names its counters. The lowest bit is set,
/// since 0 marks an unused row.
pub fn rule_id(rules: &RuleTable, rule: RuleIdx) -> u64 {
    rules.counter_name(rule).unwrap_or(0) | 1
}

/// Identifies the rule of an event, which has only the rule's name. This id differs from `rule_id`.
fn id_of_name(name: &str) -> u64 {
    fnv1a(FNV_START, name.as_bytes()) | 1
}

impl History {
    /// Opens zeroed blocks of [`HISTORY_BYTES`].
    pub fn new([header, rules, ledger, journal, networks, timeline]: [RawMem; 6]) -> Self {
        header.swap(STARTED_NS, wall_ns());
        Self {
            header,
            rules: RuleNotes(rules),
            ledger: Ledger(ledger),
            journal: Journal(journal),
            networks: Networks::new(networks),
            timeline: Arc::new(Timeline::new(timeline)),
        }
    }

    /// When this memory was created, by the host's clock. That also tells one run of a member from
    /// another.
    pub fn started_ns(&self) -> u64 {
        self.header.load(STARTED_NS)
    }

    /// Remembers a denial, or one that a dry run reports. `finding` is the rule's verdict, and
    /// `network` is set if the ban of that network has denied the request. spec: his-1
    #[inline]
    pub(crate) fn note_denial(
        &self,
        occasion: Occasion<'_>,
        finding: Finding<'_>,
        network: Option<Network>,
    ) {
        let check = finding.check;
        let kind = if check.is_dry_run() {
            Kind::WouldDeny
        } else if check.ban == BanState::Banned || check.is_banned_by_hand() {
            Kind::Banned
        } else {
            Kind::Denied
        };
        self.note(occasion, Deed { kind, network }, finding.limit(), 0);
    }

    /// Remembers that a rule has delayed a request, or would have.
    #[cold]
    pub fn note_delay(&self, occasion: Occasion<'_>, is_enforced: bool, ms: u64) {
        let mut kind = Kind::WouldDelay;
        if is_enforced {
            kind = Kind::Delayed;
            let rule = rule_id(occasion.rules, occasion.rule);
            self.rules.add_delay(rule, ms);
        }
        self.note(occasion, kind.into(), 0, ms);
    }

    /// Remembers that a request has waited in a queue. `tenant` is the value by which the queue is
    /// shared fairly. It is noted so that a queue whose waiters have no tenant can be reported.
    #[cold]
    pub fn note_wait(&self, rules: &RuleTable, check: &Check, tenant: Tenant, waited_ns: u64) {
        self.note_tenant(rules, check.rule, tenant);
        let occasion = Occasion {
            rules,
            rule: check.rule,
            key: check.key,
            // The caller has no cluster time, and the host's is close enough for the history.
            now: ClusterTime::from_nanos(wall_ns()),
            name: &|| None,
        };
        self.note(occasion, Kind::Waited.into(), 0, waited_ns / 1_000_000);
    }

    /// Adds a request to the ledger, and notes any record that was evicted for it, so that readers
    /// know that the history of that record's rule is incomplete.
    ///
    /// `deed` says what happened to the request. `limit` is set for a denial and `ms` for a delay
    /// or a wait, and each is 0 otherwise.
    #[inline]
    fn note(&self, occasion: Occasion<'_>, deed: Deed, limit: u64, ms: u64) {
        if let Some(loss) = self.ledger.add(occasion, deed, limit, ms) {
            self.rules.note_loss(loss.rule, loss.last_s);
        }
    }

    /// Counts requests that a rule has skipped because they lack its key. Call it for one in
    /// [`History::ABSENT_STEP`] of them. The count starts over when `last_match_s` changes, so it
    /// grows only for a rule that no longer matches anything.
    #[cold]
    pub fn note_absent(&self, rules: &RuleTable, rule: RuleIdx, last_match_s: Option<u64>) {
        self.rules
            .add_absent(rule_id(rules, rule), last_match_s.unwrap_or(0));
    }

    /// See [`History::note_absent`].
    pub const ABSENT_STEP: u64 = ABSENT_STEP;

    /// Takes a sampled request with these checks. Notes what it shows about its client's address,
    /// and counts it for the client's network if a rule applies to it. spec: srv-6
    ///
    /// `describe` fills in the client's address and the proxies that the request came through. The
    /// admin API uses these notes to warn of a ban that would miss its client, or that would hit a
    /// proxy.
    #[cold]
    pub(crate) fn note_client<'c>(
        &self,
        samples: &Samples,
        checks: impl Iterator<Item = &'c Check>,
        describe: impl FnOnce(&mut Caller),
    ) {
        let mut has_checks = false;
        let mut is_request = false;
        let mut is_enforced = false;
        for check in checks {
            has_checks = true;
            // The charge for a response is no request.
            is_request |= check.counted != Counted::Late && !check.refund;
            is_enforced |= !check.is_dry_run();
        }
        if has_checks && !is_request {
            return;
        }
        let mut caller = Caller::default();
        describe(&mut caller);
        let now = gabion_driver::monotonic_now();
        // The request has met no rule, or only dry runs.
        if !is_enforced {
            self.note_unenforced(&caller, now);
        }
        if !has_checks {
            return;
        }
        self.note_address(&caller, now);
        if let Some(address) = caller.client()
            && samples.lists_networks()
        {
            self.networks.record(address, samples.every, now);
        }
    }
}
