//! Finds the lookups of a policy that follow a file or a URL, and says what rules do while one of
//! them has not loaded.
//!
//! If a source has invalid rows and the lookup has no complete list yet, it takes the valid rows,
//! provided that there are at least `min_keys`, and marks them as *partial*. If a key is listed
//! with two values, the first row counts as valid.
//!
//! A *file* that gives no entries, and has no saved copy, fails a check, a reload, and the start of
//! gabiond or the library. Only a proxy starts without it, because a proxy must serve.
//!
//! Without any entries, the attribute is unreadable rather than absent, and the lookup is
//! *awaited*. Rules then fail open:
//!
//! - A rule that reads its limit from the lookup applies the highest of its own limit and its
//!   tiers, or `unlimited` if it has no tiers.
//! - Other rules that read the lookup are skipped. Their `replaces` and `last` still apply, since a
//!   general rule would otherwise limit the clients that the lookup would spare. That holds only
//!   against a rule that may be stricter; see `may_spare`.
//!
//! A member that is starting waits for the entries before it reports that it is ready. A reload
//! does not make a ready member wait again. A reload in the first 15 s, before the member has
//! reported that it is ready, counts as part of the start.
// defines: lkp-6

use std::sync::Arc;

use super::{dependencies, price};
pub use crate::attributes::list::{BARE_VALUE, BadLine, Builder, Bytes, List, Snapshot, Status};
pub use crate::attributes::list::{Location, Remote, Source};
use crate::attributes::{Attribute, Attributes, Derivation};
use crate::rate::Rate;
use crate::rule::{Mode, Rule};
use crate::table::{RuleIdx, RuleTable};

/// The list of a lookup that follows a source or has networks. Any other lookup keeps its pairs in
/// a plain table, and has no `List`.
pub fn list_of(attribute: &Attribute) -> Option<&Arc<List>> {
    match &attribute.derivation {
        Derivation::Lookup { values, .. } => values.list(),
        _ => None,
    }
}

/// Whether the attribute is a lookup of any kind.
pub fn is_lookup(attribute: &Attribute) -> bool {
    matches!(attribute.derivation, Derivation::Lookup { .. })
}

/// A lookup that follows a source.
#[derive(Clone, Copy)]
pub struct Followed<'a> {
    /// The attribute's name.
    pub name: &'a str,
    /// Its declaration.
    pub attribute: &'a Attribute,
    /// Its entries.
    pub list: &'a Arc<List>,
    /// Where they come from.
    pub source: &'a Source,
}

impl<'a> Followed<'a> {
    /// The attribute whose value is looked up.
    pub fn from(self) -> &'a str {
        self.attribute
            .derivation
            .inputs()
            .next()
            .unwrap_or_default()
    }
}

/// The present entries of a lookup of any kind. `None` for another attribute, or if the lookup has
/// not loaded.
pub fn entries_of(attribute: &Attribute) -> Option<Arc<Snapshot>> {
    let Derivation::Lookup { values, .. } = &attribute.derivation else {
        return None;
    };
    if let Some(list) = values.list() {
        return list.snapshot();
    }
    // The pairs are written in the policy, so a snapshot is built from them. Requests search it
    // only if a reload gives the lookup a source, and only until that has loaded, so a known secret
    // will do.
    let mut builder = Builder::new(false, [0; 16]);
    for (key, value) in values.pairs() {
        builder
            .add(0, key.as_bytes(), value.as_bytes(), &|_| Ok(()))
            .ok()?;
    }
    Some(builder.finish().ok()?.into())
}

/// Whether a policy only tests that a key is in a lookup, and never reads its value: no rule,
/// price, queue or other attribute does.
///
/// The reader of a list then accepts keys without values.
pub fn is_only_tested(rules: &[Rule], attributes: &Attributes, lookup: &Attribute) -> bool {
    let name = &*lookup.name;
    let mut rules = attributes.rules_seeing(lookup, rules);
    // The attributes for which `name` means this lookup. Several policies can each have an
    // attribute of that name.
    let others = Vec::from_iter(
        attributes
            .iter()
            .filter(|other| attributes.scope_of_inputs(other).has(lookup)),
    );
    let mut inputs = others.iter().flat_map(|other| other.derivation.inputs());
    let reads = |rule: &Rule| {
        let fair_by = rule.queue_fair_by.as_ref();
        let mut priced = price::all(rule).flat_map(|(_, price)| price.names());
        priced.any(|input| input == name)
            || fair_by.is_some_and(|by| by == name)
            || dependencies::reads_value(rule, name.as_bytes())
    };
    let mut trusted = others
        .iter()
        .flat_map(|other| other.derivation.trusted_lookups());
    // A lookup that the policy never uses must exist for an nginx variable, which does expose its
    // value. So at least one use is required: as a list of trusted proxies, or in a rule.
    let is_tested = trusted.any(|proxies| proxies == name)
        || rules
            .clone()
            .any(|rule| dependencies::derived(rule, attributes).contains_key(name));
    is_tested && !inputs.any(|input| input == name) && !rules.any(reads)
}

/// The lookups that follow a source, in the order of the policy.
pub fn followed(attributes: &Attributes) -> impl Iterator<Item = Followed<'_>> {
    attributes.iter().filter_map(|attribute| {
        let list = list_of(attribute)?;
        Some(Followed {
            name: &attribute.name,
            attribute,
            list,
            source: list.source.as_ref()?,
        })
    })
}

/// Whether a rule depends on a lookup that has never had entries.
pub fn is_awaited_by(table: &RuleTable, rule: RuleIdx) -> bool {
    let lists = table.step(rule).map_or(&[][..], |rule| &rule.lists);
    lists.iter().any(|list| list.is_missing())
}

/// Whether `rule` may allow more than `other`. Only then does `rule` displace `other` while it
/// awaits a lookup.
///
/// A `rule` that denies everything never does. Otherwise it may in these cases:
///
/// - `rule` is unlimited, or `other` denies everything.
/// - `rule` has `limit_from`, so its limit can be anything.
/// - One limits concurrency and the other a rate, so they cannot be compared.
/// - A rate of `other` is lower than a rate of `rule`, counting their tiers, but not a tier of
///   `other` that is 0 or `unlimited`. Rates are compared by cross-multiplying.
pub(crate) fn may_spare(rule: &Rule, other: &Rule) -> bool {
    match (rule.mode, other.mode) {
        (Mode::DenyAll, _) => return false,
        (Mode::Unlimited, _) | (_, Mode::DenyAll) => return true,
        _ => {}
    }
    if rule.limit_from().is_some() || rule.is_concurrency() != other.is_concurrency() {
        return true;
    }
    let exceeds = |rate: Rate| {
        let is_lower = |theirs: Rate| {
            u128::from(theirs.hits) * u128::from(rate.per_ns)
                < u128::from(rate.hits) * u128::from(theirs.per_ns)
        };
        is_lower(other.rate)
            || other
                .all_tiers()
                .any(|tier| tier.is_finite() && is_lower(tier.rate))
    };
    exceeds(rule.rate) || rule.all_tiers().any(|tier| exceeds(tier.rate))
}

/// A number that changes with the entries of any list that follows a source.
pub fn revision(attributes: &Attributes) -> u64 {
    let copies = followed(attributes).filter_map(|lookup| lookup.list.snapshot());
    copies.fold(0, |all, copy| all.rotate_left(1) ^ copy.digest())
}
