//! Keeps a few numbers for each rule, queue and lookup, for the admin API's pages. They are in a
//! hash table of shared atomic words, with linear probing, whose rows are never freed. If 32 probes
//! find no row, a write is dropped, and reads give 0.

mod lapses;
mod presence;

use gabion_rule::flag_name;
use gabion_table::{Mem as _, RawMem};

use crate::words::raise;
pub use lapses::Lapse;
pub use presence::left_out;

/// One in this many requests without a key is noted, so that most of them write nothing here.
pub const ABSENT_STEP: u64 = 32;
const ROWS: usize = 8_192;
const PROBES: usize = 32;

// The words of a row.
/// The id of the row's owner; 0 if the row is unused.
const OWNER: usize = 0;
/// The end of the rule's latest record that the ledger has lost early.
const LOST_S: usize = 1;
/// The requests that the rule has delayed. The next word has the sum of their delays.
const DELAYS: usize = 2;
const DELAYED_MS: usize = 3;
/// The rule's last match, as of the last note of an absent key.
const LAST_MATCH_S: usize = 4;
/// The requests that have lacked the rule's key since that match.
const ABSENT_SINCE: usize = 5;
/// When counting began. Its bits are inverted, so that `raise`, which keeps the greater value,
/// keeps the earliest time.
const COUNTED_SINCE_S: usize = 6;
/// This word, the next two and `OVERLAP_S` hold the other fields of `Coverage`.
const ORIGIN: usize = 7;
const REPLACED_S: usize = 8;
const RESUMED_S: usize = 9;
/// This word and the next are used in a queue's row; see `add_waiter`.
const HAS_HAD_TENANT: usize = 10;
const WITHOUT_TENANT: usize = 11;
/// Used in a lookup's row; see `unseen_s`.
const UNSEEN_S: usize = 12;
const OVERLAP_S: usize = 13;
const ROW_WORDS: usize = 16;
/// The latest loss of any rule that has found no row.
const OTHERS_LOST_S: usize = ROWS * ROW_WORDS;

/// How far back the cluster's counts of a rule reach. A usage export reads it to say whether its
/// figures cover a whole billing period. spec: use-9
#[derive(Clone, Copy)]
pub struct Coverage {
    /// When counting began, in seconds since 1970.
    pub since_s: u64,
    /// Why it began then; `None` until the gossip thread has found out.
    pub origin: Option<Origin>,
    /// When a reload last replaced this rule at some member by another, which counts the same
    /// requests under other counters; 0 for never.
    pub replaced_s: u64,
    /// When a member that has this rule learnt of that. Hits between the two times are missing.
    pub resumed_s: u64,
    /// When some member last still had the rule that this rule has replaced; 0 for never.
    pub overlap_s: u64,
}

/// Why counting began.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// No earlier counts are known.
    FirstStart = 1,
    /// The earlier requests were counted by another rule, which has since been replaced.
    RuleChanged,
    /// The member had no usable state file, so it may have lost earlier counts.
    StateLost,
}

/// The table of those numbers.
pub struct RuleNotes(pub(super) RawMem);

/// The first word of each row that can belong to this id.
fn probes(rule: u64) -> impl Iterator<Item = usize> {
    // The lowest bit is set in every rule's id, so it is dropped.
    let first = usize::try_from((rule >> 1) % ROWS as u64).unwrap_or(0);
    (first..first + PROBES).map(|row| row % ROWS * ROW_WORDS)
}

impl RuleNotes {
    pub(super) const BYTES: usize = 8 * (OTHERS_LOST_S + 1);

    /// The first word of the row of this id, which takes an unused row if it has none.
    fn claim(&self, rule: u64) -> Option<usize> {
        for at in probes(rule) {
            let mut owner = self.0.load(at + OWNER);
            if owner == 0 {
                owner = self.0.cas(at + OWNER, 0, rule).err().unwrap_or(rule);
            }
            if owner == rule {
                return Some(at);
            }
        }
        None
    }

    /// One word of the row of this id; 0 if it has no row.
    fn get(&self, rule: u64, word: usize) -> u64 {
        let mut used = probes(rule).take_while(|at| self.0.load(at + OWNER) != 0);
        let at = used.find(|at| self.0.load(at + OWNER) == rule);
        at.map_or(0, |at| self.0.load(at + word))
    }

    /// Sets one word of the row of this id, if it has a row or can claim one.
    fn set(&self, rule: u64, word: usize, value: u64) {
        if let Some(at) = self.claim(rule) {
            self.0.swap(at + word, value);
        }
    }

    /// Notes that the ledger has lost a record of the rule, which ended at `at_s`.
    pub(super) fn note_loss(&self, rule: u64, at_s: u64) {
        let at = self.claim(rule).map_or(OTHERS_LOST_S, |at| at + LOST_S);
        raise(&self.0, at, at_s);
    }

    /// The time of the latest denial that was forgotten early; 0 for none.
    pub fn lost_s(&self, rule: u64) -> u64 {
        self.get(rule, LOST_S).max(self.0.load(OTHERS_LOST_S))
    }

    /// Notes that the rule has been counted since this time. The earliest time wins.
    pub(crate) fn extend_coverage(&self, rule: u64, since_s: u64) {
        if let Some(at) = self.claim(rule) {
            raise(&self.0, at + COUNTED_SINCE_S, !since_s);
        }
    }

    pub(crate) fn set_origin(&self, rule: u64, origin: Origin) {
        self.set(rule, ORIGIN, origin as u64);
    }

    pub(crate) fn set_interruption(&self, rule: u64, replaced_s: u64, resumed_s: u64) {
        self.set(rule, REPLACED_S, replaced_s);
        self.set(rule, RESUMED_S, resumed_s);
    }

    pub(crate) fn set_overlap(&self, rule: u64, overlap_s: u64) {
        self.set(rule, OVERLAP_S, overlap_s);
    }

    /// How far back the rule's counts reach. The gossip thread notes that only for rules whose
    /// usage may be billed, so it is `None` for the others.
    pub fn coverage(&self, rule: u64) -> Option<Coverage> {
        // Read first, since it is written last. A reader that sees the origin therefore also sees
        // the time that it explains.
        let origin = self.get(rule, ORIGIN);
        let origins = [Origin::FirstStart, Origin::RuleChanged, Origin::StateLost];
        match self.get(rule, COUNTED_SINCE_S) {
            0 => None,
            inverted => Some(Coverage {
                since_s: !inverted,
                origin: origins.into_iter().find(|known| *known as u64 == origin),
                replaced_s: self.get(rule, REPLACED_S),
                resumed_s: self.get(rule, RESUMED_S),
                overlap_s: self.get(rule, OVERLAP_S),
            }),
        }
    }

    /// Stores what `unseen_s` returns. `flag_name` serves here only to hash a name to an id.
    pub(crate) fn set_unseen_s(&self, lookup: &str, unseen_s: u64) {
        self.set(flag_name(lookup), UNSEEN_S, unseen_s);
    }

    /// When an earlier release last used a version of a lookup's list whose customers nobody has
    /// recorded, so that an export may lack them; 0 for never. spec: use-13
    pub fn unseen_s(&self, lookup: &str) -> u64 {
        self.get(flag_name(lookup), UNSEEN_S)
    }

    pub(super) fn add_delay(&self, rule: u64, ms: u64) {
        if let Some(at) = self.claim(rule) {
            self.0.fetch_add(at + DELAYS, 1);
            self.0.fetch_add(at + DELAYED_MS, ms);
        }
    }

    /// The number of requests that a rule has delayed, and the sum of their delays in milliseconds.
    pub fn delays(&self, rule: u64) -> (u64, u64) {
        (self.get(rule, DELAYS), self.get(rule, DELAYED_MS))
    }

    /// Counts a request that has waited in a fair queue. Many waiters without a tenant suggest that
    /// `fair_by` names an attribute which requests lack. Returns the new
    /// [`RuleNotes::without_tenant`].
    pub(super) fn add_waiter(&self, queue: u64, has_tenant: bool) -> u64 {
        let Some(at) = self.claim(queue) else {
            return 0;
        };
        if !has_tenant {
            return self.0.fetch_add(at + WITHOUT_TENANT, 1) + 1;
        }
        self.0.swap(at + HAS_HAD_TENANT, 1);
        self.0.swap(at + WITHOUT_TENANT, 0);
        0
    }

    /// How many requests have waited since the last that had a tenant.
    pub(super) fn without_tenant(&self, queue: u64) -> u64 {
        self.get(queue, WITHOUT_TENANT)
    }

    pub(super) fn has_had_tenant(&self, queue: u64) -> bool {
        self.get(queue, HAS_HAD_TENANT) != 0
    }

    /// Counts [`ABSENT_STEP`] requests that lacked the rule's key. The count starts over if the
    /// rule has matched since the last call.
    pub(super) fn add_absent(&self, rule: u64, last_match_s: u64) {
        let Some(at) = self.claim(rule) else {
            return;
        };
        if self.0.swap(at + LAST_MATCH_S, last_match_s) == last_match_s {
            self.0.fetch_add(at + ABSENT_SINCE, ABSENT_STEP);
        } else {
            self.0.swap(at + ABSENT_SINCE, 0);
        }
    }

    /// About how many requests have lacked the rule's key since its last match, at `last_match_s`.
    /// A stored count that belongs to an earlier match is out of date, and reads as 0.
    pub fn absent_since(&self, rule: u64, last_match_s: u64) -> u64 {
        if self.get(rule, LAST_MATCH_S) == last_match_s {
            self.get(rule, ABSENT_SINCE)
        } else {
            0
        }
    }
}
