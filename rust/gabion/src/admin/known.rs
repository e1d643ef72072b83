//! The keys that a member can name: its busiest, and those that any member has denied or banned.
//! Finds the counter that an operator means by a key's text.

use std::collections::btree_map::{BTreeMap, Entry as Slot};

use gabion_rule::denied::Scope;
use gabion_rule::internal::manual::{Kind, Manual};
use gabion_rule::{Key, Mode};
use gabion_table::denied::Entry;
use gabion_table::internal::ManualKeys as _;

use super::Admin;
use crate::denied::unseal;
use crate::instance::{Instance, Limit};
use crate::sampling::{KeyUse, KEYS_PER_RULE};

/// One key of a rule.
pub(super) struct Known {
    pub(super) key: Key,
    /// Unique within its rule.
    pub(super) text: String,
    pub(super) limit: u32,
    /// Its rank among this member's busiest keys, and its samples.
    pub(super) sampled: Option<(usize, KeyUse)>,
    /// Its recent denials at all members.
    pub(super) denials: u64,
    pub(super) denied_ms: u64,
    pub(super) banned_for_ms: Option<u64>,
    pub(super) exempt_for_ms: Option<u64>,
    /// Whether that ban or exemption was given by hand.
    pub(super) is_manual: bool,
    /// The scope of its denials; that of real ones if a dry run has reported others.
    pub(super) scope: Option<Scope>,
}

impl Known {
    fn new(key: Key, text: String, limit: u32) -> Self {
        Known {
            key,
            text,
            limit,
            sampled: None,
            denials: 0,
            denied_ms: 0,
            banned_for_ms: None,
            exempt_for_ms: None,
            is_manual: false,
            scope: None,
        }
    }

    fn add(&mut self, entry: &Entry, is_in_force: bool, now_ms: u64) {
        if self.scope.is_none_or(Scope::is_dry_run) {
            self.scope = Some(entry.own.scope);
            (self.denials, self.denied_ms) = (entry.denials(now_ms), entry.own.last_ms);
            self.banned_for_ms = entry.banned_for_ms(now_ms).filter(|_| is_in_force);
        }
    }

    /// Call it in the order in which they were given.
    fn add_manual(&mut self, manual: &Manual, is_dry_run: bool, now_ms: u64) {
        let left_ms = Some(manual.term.until_ms().saturating_sub(now_ms));
        (self.banned_for_ms, self.exempt_for_ms) = match manual.kind {
            Kind::Ban => (left_ms.max(self.banned_for_ms), None),
            Kind::Exemption => (None, left_ms),
        };
        if manual.kind == Kind::Ban {
            (self.scope).get_or_insert(manual.scope.with(is_dry_run, true));
        }
        self.is_manual = true;
    }
}

/// A key in hexadecimal.
pub(crate) fn id(key: Key) -> String {
    key.to_bytes().map(|byte| format!("{byte:02x}")).concat()
}

/// The denied and banned keys of all rules at one moment.
pub(crate) struct Listed {
    by_scope: BTreeMap<Scope, Vec<Entry>>,
    /// What was given by hand, earliest first.
    manual: Vec<Manual>,
    pub(super) now_ms: u64,
}

impl Listed {
    /// Scans the table, which can take some milliseconds.
    pub(crate) fn of(instance: &impl Instance) -> Self {
        let (mut by_scope, now_ms) = (BTreeMap::new(), instance.now_ns() / 1_000_000);
        let keys = Limit::all(instance).find_map(|limit| limit.denied_keys());
        for entry in keys.iter().flat_map(|keys| keys.entries(now_ms)) {
            let of_rule: &mut Vec<_> = by_scope.entry(entry.own.scope.base()).or_default();
            of_rule.push(entry);
        }
        let mut manual = keys.map_or_else(Vec::new, |keys| keys.all_manual(now_ms));
        manual.sort_by_key(|manual| manual.term);
        Listed {
            by_scope,
            manual,
            now_ms,
        }
    }

    /// Lists nothing, and costs nothing.
    pub(super) fn empty(instance: &impl Instance) -> Self {
        Listed {
            by_scope: BTreeMap::new(),
            manual: Vec::new(),
            now_ms: instance.now_ns() / 1_000_000,
        }
    }

    pub(super) fn manual_count(&self) -> usize {
        self.manual.len()
    }

    fn entries(&self, scope: Scope) -> impl Iterator<Item = &Entry> {
        self.by_scope.get(&scope).into_iter().flatten()
    }

    pub(crate) fn banned(&self, scope: Scope) -> u64 {
        let is_banned = |entry: &&Entry| entry.banned_for_ms(self.now_ms).is_some();
        self.entries(scope).filter(is_banned).count() as u64
    }

    /// The keys of one rule, in no order.
    pub(super) fn keys<A: Admin>(&self, admin: &A, limit: &Limit<'_, A::Mem>) -> Vec<Known> {
        let mut all = BTreeMap::new();
        let (generation, mono_ns) = (limit.state.generation, gabion_driver::monotonic_ns());
        let sketches = admin.samples().and_then(|samples| samples.keys.as_ref());
        let top = sketches.map(|all| all.top(&limit.identity, generation, KEYS_PER_RULE, mono_ns));
        for (rank, used) in top.unwrap_or_default().keys.into_iter().enumerate() {
            let known = Known::new(used.key, used.text.clone(), used.limit);
            let known = all.entry(used.key).or_insert(known);
            known.sampled = Some((rank, used));
        }
        let hasher = admin.locate(limit.index).map(|(hasher, _)| hasher);
        let may_ban = limit.may_ban(admin.rules());
        let is_enforced = limit.rule.is_some_and(|rule| rule.mode == Mode::Enforce);
        for entry @ Entry { own, .. } in self.entries(limit.scope()) {
            let is_in_force = may_ban && (is_enforced || own.scope.is_dry_run());
            if !is_in_force && entry.denials(self.now_ms) == 0 {
                continue;
            }
            let text = || unseal(hasher.as_ref()?, own.key, &own.sealed);
            let known = || Known::new(own.key, text().unwrap_or_default(), own.limit);
            let known = all.entry(own.key).or_insert_with(known);
            known.add(entry, is_in_force, self.now_ms);
        }
        let is_dry_run = limit.rule.is_some_and(|rule| rule.mode == Mode::DryRun);
        for manual in self.manual.iter().filter(|own| own.scope == limit.scope()) {
            let text = || unseal(hasher.as_ref()?, manual.key, &manual.sealed);
            let known = || Known::new(manual.key, text().unwrap_or_default(), 0);
            let known = all.entry(manual.key).or_insert_with(known);
            known.add_manual(manual, is_dry_run, self.now_ms);
        }
        let mut all = Vec::from_iter(all.into_values());
        make_unique(&mut all);
        all
    }
}

/// Appends its id to each text that is missing, or that several keys share after truncation.
fn make_unique(all: &mut [Known]) {
    let mut is_shared = BTreeMap::new();
    for known in &*all {
        match is_shared.entry(known.text.clone()) {
            Slot::Vacant(first) => _ = first.insert(known.text.is_empty()),
            Slot::Occupied(mut other) => _ = other.insert(true),
        }
    }
    for known in all.iter_mut().filter(|known| is_shared[&known.text]) {
        let text = Some(&*known.text).filter(|text| !text.is_empty());
        known.text = format!("{}#{}", text.unwrap_or("id="), id(known.key));
    }
}

/// The key that is shown as `text`, or that was shown with the id at its end.
pub(super) fn find(all: Vec<Known>, text: &[u8]) -> Option<Known> {
    let suffix = text.rsplit(|byte| *byte == b'#').next();
    let suffix = suffix.filter(|suffix| suffix.len() == 24);
    let is_meant = |known: &Known| {
        known.text.as_bytes() == text || suffix.is_some_and(|s| s == id(known.key).as_bytes())
    };
    all.into_iter().find(is_meant)
}
