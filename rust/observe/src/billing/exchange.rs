//! Connects billing to the gossip node, which replicates its records and saves them. spec: use-8

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use gabion_driver::{Billing, Circumstances, KnownKeys};
use gabion_node::Node;
use gabion_rule::lists::list_of;
use gabion_rule::{KeyHasher, RuleTable};
use gabion_table::RawMem;

use super::coverage;
use super::lapses::{Misses, exchange_lost_names, exchange_unsaved};
use super::migration::{Versions, import_departures};
use super::pairs::Pairs;
use super::sealing::Sealer;
use super::store::{Names, Word};
use super::tracked::Tracked;
use crate::history::{History, Lapse, SECOND_NS};

/// How often the registers are looked at while nothing changes.
const REVIEW_S: u64 = 60;

struct Exchange {
    /// The names and the lookups, with the means to encrypt names for peers.
    sealer: Arc<Sealer>,
    /// Has the notes from which exports read the results, and the member's start time.
    history: Arc<History>,
    /// The misses of every list, since a price can come from a list that is not exported.
    misses: Vec<Misses>,
    /// The value of [`Word::Changes`], which changes with every write of a name, when the node was
    /// last given the changed names.
    changes: u64,
    /// The digest of each lookup's entries at the last review, if its list was complete.
    digests: Vec<Option<u64>>,
    /// The node's count of changes to its registers, after the last review. Another count means
    /// that a register has changed since, as by a peer's update.
    revision: u64,
    /// The same, when the losses of all rules were last published.
    losses_revision: Option<u64>,
    /// When the next review is due even if nothing changes.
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
        losses_revision: None,
        due_s: 0,
    })
}

impl Billing for Exchange {
    /// Returns what is known of each lookup's former keys, or `None` if that was not reviewed.
    fn exchange(&mut self, node: &mut Node, now: &Circumstances) -> Option<Vec<KnownKeys>> {
        let sealer = Arc::clone(&self.sealer);
        let received = node.take_names();
        if !received.is_empty() {
            // A member that bills nothing still keeps them, since its next policy may.
            let _ = sealer.names.allocate(RawMem::private);
        }
        sealer.names.set_clock(now.cluster);
        for sealed in received {
            sealer.merge(&sealed);
        }
        // A node that is new to this source needs every name, not only the changes.
        let is_new_node = node.set_name_source(Arc::clone(&sealer) as _);
        self.exchange_losses(node, now);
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
    /// Publishes the times whose hits were lost under every rule, whether or not a lookup bills it.
    fn exchange_losses(&mut self, node: &mut Node, now: &Circumstances) {
        if self.losses_revision == Some(node.former_keys_revision()) {
            return;
        }
        let kept_s = node.export_horizon_s();
        let now_s = now.cluster.as_secs();
        let unsaved_s = now.loss.unsaved_s.as_ref();
        exchange_unsaved(&mut Pairs { node, now_s }, unsaved_s, kept_s, &self.history);
        let crashes = node.crashes().collect();
        self.history.rules.set_lapses(Lapse::Crash, crashes);
        self.losses_revision = Some(node.former_keys_revision());
    }

    /// Each lookup whose list is complete, with the digest of its entries.
    fn loaded(&self) -> impl Iterator<Item = (&Tracked, u64)> {
        let lookups = self.sealer.lookups.iter();
        lookups.filter_map(|lookup| Some((lookup, lookup.whole_entries()?.digest())))
    }

    /// Names the customers that were counted without a name: once the member has its counts, and
    /// when a list first loads. Returns whether it has swept.
    fn sweep_if_due(&self, node: &mut Node, now: &Circumstances) -> bool {
        let names = &self.sealer.names;
        if !now.has_counts {
            return false;
        }
        let now_s = now.cluster.as_secs();
        // A sweep is due if more lists have loaded since the last sweep, or if this member has a
        // version of a list whose customers nobody has named.
        let loaded = self.loaded().count() as u64;
        let closes_gap =
            |(lookup, digest)| Versions::new(Pairs { node, now_s }, lookup, digest).has_unseen();
        if names.get(Word::Swept) == loaded && !self.loaded().any(closes_gap) {
            return false;
        }
        names.set(Word::Swept, loaded);
        for (lookup, digest) in self.loaded() {
            names.sweep_all(lookup);
            // Marks the last version that release 0.4 had as unseen, unless this member has had it
            // too.
            Versions::new(Pairs { node, now_s }, lookup, digest).take_over();
        }
        true
    }

    /// A *review* updates the node's registers, which say what an export may lack. Returns what is
    /// known of the former keys of each lookup, or `None` if no review was due.
    fn review_if_due(&mut self, node: &mut Node, now: &Circumstances) -> Option<Vec<KnownKeys>> {
        let now_s = now.cluster.as_secs();
        let has_swept = self.sweep_if_due(node, now);
        let sealer = &*self.sealer;
        let lookups = &sealer.lookups[..];
        let history = &*self.history;
        let notes = &history.rules;
        // This runs on every call, whether or not a review is due.
        exchange_lost_names(&mut Pairs { node, now_s }, lookups, &sealer.names);
        let digests = lookups
            .iter()
            .map(|lookup| Some(lookup.whole_entries()?.digest()));
        let digests = Vec::from_iter(digests);
        let has_new_list = digests != self.digests;
        let mut is_due = has_swept || has_new_list || now_s >= self.due_s;
        for misses in &mut self.misses {
            misses.collect(notes, now_s);
            // A miss is due if its lapse has grown by enough to change an export.
            is_due |= lookups.iter().any(|lookup| misses.is_due(lookup));
        }
        if !is_due && self.revision == node.former_keys_revision() {
            return None;
        }
        for (lookup, digest) in self.loaded() {
            let mut versions = Versions::new(Pairs { node, now_s }, lookup, digest);
            // A register has the latest version of each list. Before the first sweep, that is still
            // needed as release 0.4 left it.
            if (has_swept || has_new_list) && sealer.names.get(Word::Swept) != 0 {
                versions.announce();
            }
            notes.set_unseen_s(&lookup.name, versions.last_unseen_s());
        }
        let known = lookups
            .iter()
            .map(|lookup| import_departures(sealer, lookup, node));
        let known = Vec::from_iter(known);
        let mut pairs = Pairs { node, now_s };
        for misses in &mut self.misses {
            misses.exchange(&mut pairs, lookups, notes);
        }
        // Works out since when each rule has been counted.
        coverage::Registers {
            lookups,
            notes,
            pairs,
            has_lost_state: now.loss.has_no_counts,
            started_s: history.started_ns() / SECOND_NS,
        }
        .run();
        self.digests = digests;
        self.revision = node.former_keys_revision();
        // If peers have replaced a rule that this member still has, the member must record that in
        // each period. So a review is also due when the next period starts. spec: use-9
        let starts = lookups.iter().map(|lookup| lookup.next_period_s(now_s));
        self.due_s = starts.fold(now_s + REVIEW_S, u64::min);
        Some(known)
    }
}
