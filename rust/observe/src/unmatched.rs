//! Reports requests that no rule can match, since a misspelt name switches a limit off. Clients can
//! choose names, so each set of names is examined once in ten minutes, and at most 32 sets.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use gabion_driver::monotonic_now;
use gabion_pipeline::Entry;
use gabion_pipeline::activity::UNMATCHED_MIN;
use gabion_pipeline::stats::RuleStats;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Matching, Mode, Rule, RuleTable, dependencies};

use crate::sampling::text::{FNV_START, Formatter, fnv1a};

/// Each set of names is reported once in this time.
const REPEAT_NS: u64 = 600_000_000_000;

/// Finds the statistics of a rule by its index.
pub type StatsOf<'s> = &'s dyn Fn(usize) -> Option<&'s RuleStats>;

/// Who chooses the names of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The program that the limiter is part of. It has no reason to leave a key out.
    Program,
    /// A proxy that sends descriptors. A client can lack the header behind one.
    Descriptors,
    /// A proxy that gives all attributes of a request.
    Attributes,
}

/// A descriptor, or a request's attributes, that may have matched no rule.
#[derive(Clone, Copy, Debug)]
pub struct Unmatched<'r> {
    /// Who sent it.
    pub sender: Sender,
    /// Its domain.
    pub domain: &'r [u8],
    /// Its names and values.
    pub entries: &'r [Entry<'r>],
}

/// The sets of names that have been examined in the current period.
#[derive(Debug, Default)]
pub struct Seen {
    /// Monotonic time, in units of `REPEAT_NS`. The hashes are cleared when it changes.
    period: AtomicU64,
    /// Their hashes, or 0. The length caps the lines that a client can cause.
    hashes: [AtomicU64; 32],
}

impl Seen {
    /// Logs the request if it is the first with its names. `total` counts all unmatched ones.
    #[inline(never)]
    pub fn report(
        &self,
        request: Unmatched<'_>,
        table: &RuleTable,
        stats: StatsOf<'_>,
        total: u64,
    ) {
        // A proxy's client can simply lack a header, so its first unmatched requests prove nothing.
        if request.sender != Sender::Program && total < UNMATCHED_MIN {
            return;
        }
        let period = monotonic_now().as_nanos() / REPEAT_NS;
        if self.period.load(Relaxed) != period {
            let is_first_in_period = self.period.swap(period, Relaxed) != period;
            if is_first_in_period {
                for hash in &self.hashes {
                    hash.store(0, Relaxed);
                }
            }
        }
        // The hash covers the domain and the names, but no values. Its lowest bit is set, since 0
        // marks an unused word.
        let hash = request
            .names()
            .chain(request.attributes())
            .fold(fnv1a(FNV_START, request.domain), fnv1a)
            | 1;
        // Only the thread that takes an unused word for this hash logs.
        let mut words = self.hashes.iter();
        let Some(word) = words.find(|word| [0, hash].contains(&word.load(Relaxed))) else {
            return;
        };
        if word.load(Relaxed) != 0 {
            return;
        }
        if word.compare_exchange(0, hash, Relaxed, Relaxed).is_ok() {
            request.log(table, stats);
        }
    }
}

/// Names as one text that is safe to log.
fn shown<'n>(names: impl IntoIterator<Item = &'n [u8]>) -> String {
    let names = Vec::from_iter(names).join(&b',');
    Formatter::new(true).value(&names).to_string()
}

impl Unmatched<'_> {
    fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.iter().map(|(name, _)| *name)
    }

    /// The names that a rule with `match: request` sees. It takes an empty value as absent.
    fn attributes(&self) -> impl Iterator<Item = &[u8]> {
        let filled = self.entries.iter().filter(|(_, value)| !value.is_empty());
        filled.map(|(name, _)| *name)
    }

    /// The names to compare with what this rule needs.
    ///
    /// A name without a value counts as missing only if a program has sent it. From a proxy, it can
    /// just mean that the client lacks a header.
    fn names_for(&self, rule: &Rule) -> Vec<&[u8]> {
        if rule.matching == Matching::Request && self.sender == Sender::Program {
            self.attributes().collect()
        } else {
            self.names().collect()
        }
    }

    /// Finds the rule that the request was probably meant for, and logs what it needs.
    #[cold]
    fn log(&self, table: &RuleTable, stats: StatsOf<'_>) {
        let text = String::from_utf8_lossy(self.domain);
        let domains = BTreeSet::from_iter(table.rules().iter().map(|rule| &*rule.domain));
        let is_known = domains.contains(&*text);
        // An unknown domain may be misspelt. If no domain is close to it, all rules are candidates.
        let meant = if is_known {
            Some(&*text)
        } else {
            nearest(&text, domains.iter().copied())
        };
        let rules = table.rules().iter().enumerate();
        let rules = rules.filter(|(_, rule)| meant.is_none_or(|meant| rule.domain == meant));
        let Some((index, rule)) = rules.min_by_key(|(_, rule)| self.mismatches(table, rule)) else {
            return;
        };
        let Some(stats) = stats(index) else {
            return;
        };
        let has_matched = stats.last_match_s().is_some();
        // A request with all the names differs only in its values, and a disabled rule is not meant
        // to match. A proxy's request can lack a header, which is no fault once the rule has
        // matched others.
        let is_normal = self.mismatches(table, rule) == 0
            || rule.mode == Mode::Disabled
            || has_matched && self.sender != Sender::Program;
        if is_known && is_normal {
            return;
        }
        let wants = if is_known {
            format!("needs the keys {}", shown(self.needs(table, rule)))
        } else {
            format!("is in the domain {}", rule.domain)
        };
        tracing::warn!(
            event = "unmatched",
            domain = shown([self.domain]),
            keys = shown(self.names_for(rule)),
            rule = rule.name,
            "a check matched no rule and was allowed; the nearest rule, {}, {wants}",
            rule.name
        );
    }

    /// The names that a request must have for the rule.
    fn needs<'t>(&self, table: &'t RuleTable, rule: &'t Rule) -> BTreeSet<&'t [u8]> {
        // A key with a fallback value may be absent.
        let keys = rule.descriptors.iter().filter(|key| key.fallback.is_none());
        let keys = keys.map(|part| &*part.key);
        if rule.matching != Matching::Request {
            return keys.collect();
        }
        // One alternative of `only_if` must hold, so a name is needed only if all of them test it.
        let clauses = rule
            .only_if
            .iter()
            .flat_map(|alternative| &alternative.clauses);
        let mut names: BTreeSet<&[u8]> = clauses
            .map(|clause| &*clause.key)
            .filter(|name| is_always_tested(rule, name))
            .collect();
        // A proxy's missing keys are reported by `never_matched`.
        if self.sender == Sender::Program {
            names.extend(keys);
        }
        // Attributes that the policy derives from others are not the sender's to supply.
        let raw = dependencies::raw(rule, table.attributes().attributes());
        names.retain(|name| raw.contains(name));
        names
    }

    /// How far the request is from matching the rule: the number of names that it lacks. Extra
    /// names count too if the rule must match the whole list that was sent. A proxy that gives all
    /// attributes always sends more names than a rule needs.
    fn mismatches(&self, table: &RuleTable, rule: &Rule) -> usize {
        let needs = self.needs(table, rule);
        let names = BTreeSet::from_iter(self.names_for(rule));
        if rule.matching == Matching::Request || self.sender == Sender::Attributes {
            needs.difference(&names).count()
        } else {
            needs.symmetric_difference(&names).count()
        }
    }
}

/// Whether every alternative of the rule's `only_if` tests this attribute.
fn is_always_tested(rule: &Rule, name: &[u8]) -> bool {
    let mut alternatives = rule.only_if.iter();
    alternatives.all(|alternative| alternative.clauses.iter().any(|clause| clause.key == name))
}

/// The warning about a rule whose key was missing in each of its first requests.
pub fn never_matched(rule: &Rule) -> String {
    format!(
        "rule {} has limited none of its first {UNMATCHED_MIN} requests, because they had no \
         value for its key ({}); check where that comes from",
        rule.name,
        shown(rule.descriptors.iter().map(|part| &*part.key))
    )
}
