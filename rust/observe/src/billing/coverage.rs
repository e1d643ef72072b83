//! Works out since when each billed rule has been counted, so that a usage export can say that it
//! lacks a part of a period. No single member knows that, so it is kept in registers. spec: use-9

use std::collections::BTreeSet;

use gabion_rule::{Key, RuleTable, flag_name};

use super::pairs::{INTERRUPTED, LAPSES, Pairs, VERSIONS, pair_of};
use super::store::unix_ms;
use super::tracked::Tracked;
use crate::history::{Origin, RuleNotes};

/// Notes that the billed rules of a policy are counted from now on, unless an earlier time is
/// known.
pub(crate) fn begin(rules: &RuleTable, notes: &RuleNotes) {
    for rule in Tracked::all(rules).flat_map(|tracked| tracked.rules) {
        notes.extend_coverage(rule, unix_ms() / 1_000);
    }
}

/// The value for the field `lookup` of a start register. It is a hash of the name of the attribute
/// that the rule counts by, so that `gone` can tell which rules counted the same customers.
fn name_of(tracked: &Tracked) -> u64 {
    flag_name(&format!("counted by {}", tracked.from))
}

/// The id of a rule's start register. The ids of its other two registers each invert one half.
///
/// The register has the inverted second since which the rule is counted, and 1 if the member that
/// began then had no usable state file, or else 0.
fn start_id(rule: u64) -> Key {
    Key::new(rule >> 32, rule)
}

/// The id of the register that exists once another rule has replaced this rule at some member. It
/// has the start of that successor, and the inverted second at which a member with the old rule
/// first saw that. The old rule lacks hits between the two.
fn interruption_id(start: Key) -> Key {
    Key::new(!start.a, start.b)
}

/// The id of the register with the last time at which a member still had a replaced rule. The
/// successor lacks that member's hits until then.
fn overlap_id(start: Key) -> Key {
    Key::new(start.a, !start.b)
}

/// The registers of a policy's rules, for one exchange with the node.
pub(super) struct Registers<'a> {
    /// The lookups, each with the ids of the rules that bill its keys.
    pub(super) lookups: &'a [Tracked],
    pub(super) notes: &'a RuleNotes,
    /// Reads and merges the node's registers.
    pub(super) pairs: Pairs<'a>,
    /// Whether this member has started without a usable state file.
    pub(super) has_lost_state: bool,
    /// When this member started.
    pub(super) started_s: u64,
}

impl Registers<'_> {
    /// Merges what this member knows into the registers, and copies the results to the notes.
    pub(super) fn run(mut self) {
        for tracked in self.lookups {
            let gone = self.gone(tracked);
            for &rule in &tracked.rules {
                self.exchange_interruption(tracked, rule);
                // `origin` is why counting began at that time, which an export reports.
                let (since_s, mut origin) = self.exchange_start(tracked, rule);
                let mut overlap_s = 0;
                // A rule that began earlier and has gone is taken to be replaced by this rule.
                for (id, _) in gone.iter().filter(|(_, began_s)| *began_s < since_s) {
                    origin = Origin::RuleChanged;
                    let (last_s, _) = self.pairs.get(overlap_id(*id)).unwrap_or_default();
                    overlap_s = overlap_s.max(last_s);
                    // The 0 is the inverse of "never", so any member's real time wins over it.
                    self.raise(tracked, interruption_id(*id), since_s, 0);
                }
                self.notes.set_overlap(rule, overlap_s);
                self.notes.set_origin(rule, origin);
            }
        }
    }

    /// Merges a pair into the register of an interruption or an overlap, and returns the winner.
    /// The register is kept for as long as an export can need it (`kept_s`).
    fn raise(&mut self, tracked: &Tracked, id: Key, first: u64, second: u64) -> (u64, u64) {
        self.pairs
            .raise(tracked.kept_s, INTERRUPTED, id, first, second)
    }

    /// The start registers of rules that the policy no longer has, each with its time. Rules that
    /// counted by the attribute of another lookup are left out. A rule whose attribute has gone too
    /// is included, since it may have counted the keys of any lookup.
    fn gone(&self, tracked: &Tracked) -> Vec<(Key, u64)> {
        let rules = self.lookups.iter().flat_map(|lookup| &lookup.rules);
        let present = BTreeSet::from_iter(rules.copied().map(start_id));
        let others = self
            .lookups
            .iter()
            .filter(|other| other.from != tracked.from);
        // The three constants mark registers that are not starts.
        let unrelated = Vec::from_iter(others.map(name_of).chain([INTERRUPTED, LAPSES, VERSIONS]));
        self.pairs
            .node
            .former_keys()
            .filter(|register| {
                // A `left_s` above 0 marks the register of a key that has left a list.
                register.left_s == 0
                    && !unrelated.contains(&register.lookup)
                    && !present.contains(&register.id)
            })
            .filter_map(|register| Some((register.id, !pair_of(register)?.0)))
            .collect()
    }

    /// Merges this member's start of a rule with the cluster's, and returns the earliest.
    fn exchange_start(&mut self, tracked: &Tracked, rule: u64) -> (u64, Origin) {
        let noted_s = self
            .notes
            .coverage(rule)
            .map_or(self.pairs.now_s, |coverage| coverage.since_s);
        // An earlier time has come from a peer, whose counts make up for this member's.
        let is_lost = self.has_lost_state && noted_s >= self.started_s;
        let local_s = noted_s.min(self.pairs.now_s);
        let (inverted_s, lost) = self.pairs.raise(
            tracked.kept_s,
            name_of(tracked),
            start_id(rule),
            !local_s,
            is_lost.into(),
        );
        self.notes.extend_coverage(rule, !inverted_s);
        let origin = if lost == 0 {
            Origin::FirstStart
        } else {
            Origin::StateLost
        };
        (!inverted_s, origin)
    }

    /// If a peer has replaced this rule, records when this member learnt of it, and that the member
    /// still has the rule.
    fn exchange_interruption(&mut self, tracked: &Tracked, rule: u64) {
        let id = interruption_id(start_id(rule));
        if let Some((replaced_s, _)) = self.pairs.get(id) {
            let (_, inverted_s) = self.raise(tracked, id, replaced_s, !self.pairs.now_s);
            self.notes.set_interruption(rule, replaced_s, !inverted_s);
            let id = overlap_id(start_id(rule));
            let now_s = self.pairs.now_s;
            let (known_s, _) = self.pairs.get(id).unwrap_or_default();
            // A step of a few seconds within one period is not worth gossiping.
            if tracked.is_later(now_s, known_s) {
                self.raise(tracked, id, now_s, 0);
            }
        }
    }
}
