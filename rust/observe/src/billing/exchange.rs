//! Connects billing to the gossip node, which replicates and saves it. It runs on the gossip
//! thread. spec: use-8
//!
//! Each call merges the customers' names that peers have sent, and gives the node the names that
//! have changed here. Less often, a *review* brings the node's registers up to date. Those record
//! what a usage export may lack: lost names, lapses, the start of each rule, and what release 0.4
//! needs to know. A review is due when a list or a register has changed, after a sweep or a miss,
//! at the start of each period, and otherwise once a minute.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use gabion_driver::internal::{Billing, Circumstances, KnownKeys};
use gabion_node::Node;
use gabion_rule::lists::list_of;
use gabion_rule::{KeyHasher, RuleTable};
use gabion_table::RawMem;

use super::lapses::{Misses, exchange_lost_names, exchange_unsaved};
use super::pairs::Pairs;
use super::sealing::Sealer;
use super::store::{Names, Word};
use super::tracked::{Tracked, longest_kept_s};
use super::upgrade::Versions;
use super::{coverage, departures};
use crate::history::{History, SECOND_NS};

/// How often the registers are looked at while nothing changes.
const REVIEW_S: u64 = 60;

struct Exchange {
    sealer: Arc<Sealer>,
    history: Arc<History>,
    /// The misses of every list, since a price can come from a list that is not exported.
    misses: Vec<Misses>,
    /// [`Word::Changes`] when the node was last told of them.
    changes: u64,
    /// The digest of each lookup's entries at the last review, if they were whole.
    digests: Vec<Option<u64>>,
    /// The node's revision after the last review.
    revision: u64,
    due_s: u64,
}

/// What a driver calls to share the customers of these rules. `hides_values` keeps their keys out
/// of gossip.
pub(crate) fn exchange(
    rules: &RuleTable,
    hasher: &KeyHasher,
    hides_values: bool,
    names: Arc<Names>,
    history: Arc<History>,
) -> Box<dyn Billing> {
    let attributes = rules.attributes().attributes().iter();
    let lists = attributes.filter(|attribute| list_of(attribute).is_some());
    let sealer = Sealer {
        names,
        hasher: hasher.clone(),
        lookups: AssertUnwindSafe(Tracked::all(rules).collect()),
        hides_values,
    };
    Box::new(Exchange {
        sealer: sealer.into(),
        history,
        misses: lists.map(|list| Misses::of(&list.name)).collect(),
        changes: 0,
        digests: Vec::new(),
        revision: 0,
        due_s: 0,
    })
}

impl Billing for Exchange {
    fn exchange(&mut self, node: &mut Node, now: &Circumstances) -> Option<Vec<KnownKeys>> {
        let sealer = Arc::clone(&self.sealer);
        let received = node.take_names();
        if !received.is_empty() {
            // A member that bills nothing still keeps them, since its next policy may.
            let _ = sealer.names.allocate(RawMem::private);
        }
        sealer.names.set_clock(now.cluster_ns);
        for sealed in received {
            sealer.merge(&sealed);
        }
        // A node that is new to this source needs every name, not only the changes.
        let is_new_node = node.set_name_source(Arc::clone(&sealer) as _);
        let known = match sealer.lookups[..] {
            [] => Some(Vec::new()),
            _ => self.review_if_due(node, now),
        };
        let changes = sealer.names.get(Word::Changes);
        if std::mem::replace(&mut self.changes, changes) != changes || is_new_node {
            node.publish_names(&sealer.names.take_changes(is_new_node));
        }
        known
    }
}

impl Exchange {
    /// Each lookup that has whole entries, with their digest.
    fn loaded(&self) -> impl Iterator<Item = (&Tracked, u64)> {
        let lookups = self.sealer.lookups.iter();
        lookups.filter_map(|lookup| Some((lookup, lookup.whole_entries()?.digest())))
    }

    /// Names the customers that were counted without a name: once the member has its counts, when a
    /// list first loads, and when peers that write no names come or go. Returns whether it has
    /// swept.
    fn sweep_if_due(&self, node: &mut Node, now: &Circumstances) -> bool {
        let names = &self.sealer.names;
        let Some(earlier_peers) = now.earlier_peers else {
            return false;
        };
        let now_s = now.cluster_ns / SECOND_NS;
        let is_final = earlier_peers == 0;
        let circumstances = (earlier_peers as u64) << 32 | self.loaded().count() as u64;
        let closes_gap = |(lookup, digest)| {
            is_final && Versions::new(Pairs { node, now_s }, lookup, digest).has_unseen()
        };
        if names.get(Word::Swept) == circumstances && !self.loaded().any(closes_gap) {
            return false;
        }
        names.set(Word::Swept, circumstances);
        for (lookup, digest) in self.loaded() {
            names.sweep_all(lookup);
            Versions::new(Pairs { node, now_s }, lookup, digest).take_over(is_final);
        }
        true
    }

    /// Returns what is known of the former keys of each lookup, or `None` if no review was due.
    fn review_if_due(&mut self, node: &mut Node, now: &Circumstances) -> Option<Vec<KnownKeys>> {
        let now_s = now.cluster_ns / SECOND_NS;
        let has_swept = self.sweep_if_due(node, now);
        let sealer = &*self.sealer;
        let lookups = &sealer.lookups[..];
        let history = &*self.history;
        let notes = &history.rules;
        exchange_lost_names(&mut Pairs { node, now_s }, lookups, &sealer.names);
        let digests = lookups
            .iter()
            .map(|lookup| Some(lookup.whole_entries()?.digest()));
        let digests = Vec::from_iter(digests);
        let has_new_list = digests != self.digests;
        let mut is_due = has_swept || has_new_list || now_s >= self.due_s;
        for misses in &mut self.misses {
            misses.collect(notes, now_s);
            is_due |= lookups.iter().any(|lookup| misses.is_due(lookup));
        }
        if !is_due && self.revision == node.former_keys_revision() {
            return None;
        }
        for (lookup, digest) in self.loaded() {
            let mut versions = Versions::new(Pairs { node, now_s }, lookup, digest);
            // Before the first sweep, the latest version is still needed as release 0.4 left it.
            if (has_swept || has_new_list) && sealer.names.get(Word::Swept) != 0 {
                versions.announce();
            }
            notes.set_unseen_s(&lookup.name, versions.last_unseen_s());
        }
        let known = lookups
            .iter()
            .map(|lookup| departures::exchange(sealer, lookup, node));
        let known = Vec::from_iter(known);
        let mut pairs = Pairs { node, now_s };
        let kept_s = longest_kept_s(lookups);
        exchange_unsaved(&mut pairs, now.loss.unsaved_s.as_ref(), kept_s, history);
        for misses in &mut self.misses {
            misses.exchange(&mut pairs, lookups, notes);
        }
        let has_lost_state = now.loss.is_rejected;
        coverage::Registers {
            lookups,
            notes,
            pairs,
            has_lost_state,
        }
        .run();
        self.digests = digests;
        self.revision = node.former_keys_revision();
        // A member whose rule others have replaced says so in each period. spec: use-9
        let starts = lookups.iter().map(|lookup| lookup.next_period_s(now_s));
        self.due_s = starts.fold(now_s + REVIEW_S, u64::min);
        Some(known)
    }
}
