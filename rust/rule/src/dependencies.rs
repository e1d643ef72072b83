//! Finds what a rule's verdicts depend on besides its own options: the attributes that it reads,
//! and the declarations of its flags.
//!
//! The members of a cluster compare a digest of each rule to detect differences in their
//! configuration, and that digest covers these dependencies. After a reload, [`Comparison`]
//! describes how they have changed, since a rule can behave differently although its own text is
//! the same.
//!
//! Except in `of_usage`, the attributes that only a rule's prices (`cost` and `estimate`), queue or
//! log read are left out. A log changes no verdict. A caller that needs the attributes of prices or
//! queues adds them, as the digest does for prices. `Comparison` does not, so it misses a change to
//! a lookup that only a price reads.
// spec: rule-13

use std::collections::{BTreeMap, BTreeSet};

use crate::address_keys::SUBSCRIBER_PREFIX;
use crate::attributes::{Attribute, Attributes, Derivation, LookupTable, Networks};
use crate::condition::Test;
use crate::config::Difference;
use crate::control::Flag;
use crate::network::Prefixes;
use crate::policy::export::one_line_values;
use crate::policy::lookup::LookupConfig;
use crate::price::{Kind, Price};
use crate::rule::{Matching, Rule};
use crate::{RuleIdx, RuleTable};

/// The most entries of a list that one difference names.
const SHOWN_MAX: usize = 5;

/// The flags that a rule tests: that of its `if_flag` or `unless_flag`, and that of its `charge`.
pub(crate) fn flags(rule: &Rule) -> impl Iterator<Item = &Flag> {
    let switches = rule.switch.iter().chain(rule.charge_switch());
    switches.map(|switch| &switch.flag)
}

/// The attributes of a rule's key and conditions, which decide what it counts.
fn selecting(rule: &Rule) -> impl Iterator<Item = &[u8]> {
    rule.descriptors
        .iter()
        .map(|part| &*part.key)
        .chain(rule.clauses().map(|clause| &*clause.key))
}

/// The attributes that decide how much usage a rule records.
///
/// They are the attributes in its key, its conditions and its `cost`, and those in the key and
/// conditions of every rule that replaces it, since the rule records nothing for a request that
/// such a rule takes over.
pub fn of_usage(table: &RuleTable, rule: RuleIdx) -> impl Iterator<Item = &[u8]> {
    let price = table.price(rule, Kind::Cost);
    let all = table.rules().iter().zip(0..=RuleIdx::MAX);
    all.filter(move |(_, other)| *other == rule || table.replaces(*other, rule))
        .flat_map(|(other, _)| selecting(other))
        .chain(price.into_iter().flat_map(Price::names).map(str::as_bytes))
}

/// The attributes that a rule names in its key, conditions, limit, window and flags, once for each
/// use. Those of its prices, queue and log are left out; the module comment says why.
fn named(rule: &Rule) -> impl Iterator<Item = &[u8]> {
    selecting(rule)
        .chain(rule.tiers.iter().map(|tiers| tiers.by()))
        .chain(rule.tiers.iter().filter_map(|tiers| tiers.limit_from()))
        .chain(rule.calendar_attributes())
        .chain(flags(rule).filter_map(|flag| flag.by.as_deref()))
}

/// Whether a rule depends on an attribute's value, and not only on its presence.
///
/// The patterns `""`, `*` and `?*` are taken as tests for presence, since they at most tell an
/// empty value from any other. The value matters if `named` lists the attribute for any other use.
pub(crate) fn reads_value(rule: &Rule, name: &[u8]) -> bool {
    let tests = rule.clauses().filter(|clause| match &clause.test {
        Test::Like(patterns) if clause.key == name => patterns
            .iter()
            .all(|pattern| matches!(&*pattern.text(), b"" | b"*" | b"?*")),
        _ => false,
    });
    // Each test for presence is also one of the uses, so any further use reads the value.
    named(rule).filter(|used| *used == name).count() > tests.count()
}

/// The attributes that a rule reads from its adapter, directly or through derived ones, apart from
/// those that only its prices, queue or log read.
pub fn raw<'a>(rule: &'a Rule, attributes: &'a Attributes) -> BTreeSet<&'a [u8]> {
    let derived = derived(rule, attributes);
    let inputs = derived
        .values()
        .flat_map(|attribute| attribute.derivation.inputs());
    let all = named(rule).chain(inputs.map(str::as_bytes));
    all.filter(|name| !derived.keys().any(|key| key.as_bytes() == *name))
        .collect()
}

/// The derived attributes that a rule reads, directly or through others, by name. Those that only
/// its prices, queue or log read are left out.
///
/// There are none unless the rule has `match: request`, since any other rule reads only the entries
/// of its descriptor.
pub fn derived<'a>(rule: &Rule, attributes: &'a Attributes) -> BTreeMap<&'a str, &'a Attribute> {
    let mut found = BTreeMap::new();
    if attributes.is_empty() || rule.matching != Matching::Request {
        return found;
    }
    let scope = attributes.scope(&rule.domain);
    let mut open = Vec::from_iter(named(rule));
    while let Some(name) = open.pop() {
        let Some(attribute) = scope.named(name) else {
            continue;
        };
        if found.insert(&*attribute.name, attribute).is_none() {
            open.extend(attribute.derivation.inputs().map(str::as_bytes));
            // A `client_address` also depends on the lookups that list its trusted proxies.
            open.extend(attribute.derivation.trusted_lookups().map(str::as_bytes));
        }
    }
    found
}

/// The entries of a list of networks, whose order means nothing.
pub(crate) fn entries(networks: &Networks) -> BTreeSet<&str> {
    networks.entries().iter().map(String::as_str).collect()
}

/// Compares the rules of two policies.
pub struct Comparison<'a> {
    old: &'a Attributes,
    new: &'a Attributes,
    /// Caches the differences of each attribute, by its old and its new position. Many rules can
    /// read one lookup, and comparing a long lookup is slow.
    known: BTreeMap<[Option<usize>; 2], Vec<Difference>>,
}

impl<'a> Comparison<'a> {
    /// Takes the derived attributes of the old policy and of the new one.
    pub fn new(old: &'a Attributes, new: &'a Attributes) -> Self {
        let known = BTreeMap::new();
        Comparison { old, new, known }
    }

    /// How the dependencies of a rule have changed. The keys of a lookup are left out, since they
    /// can be API keys.
    pub fn differences(&mut self, old: &Rule, new: &Rule) -> Vec<Difference> {
        let mut all = Vec::new();
        // Only a changed declaration counts here. Naming another flag changes an option of the rule
        // itself.
        for is in flags(new) {
            if let Some(was) = flags(old).find(|was| was.name == is.name && *was != is) {
                let difference = Difference::new("flag", flag_text(was), flag_text(is));
                if !all.contains(&difference) {
                    all.push(difference);
                }
            }
        }
        // The names from both sides, so that an attribute which only one policy derives is compared
        // too.
        let mut names = derived(old, self.old);
        names.append(&mut derived(new, self.new));
        let scopes = [self.old.scope(&old.domain), self.new.scope(&new.domain)];
        for name in names.into_keys() {
            let [was, is] = scopes.map(|scope| Some(&scope.named(name)?.derivation));
            all.extend_from_slice(
                self.known
                    .entry(scopes.map(|scope| scope.position(name.as_bytes())))
                    .or_insert_with(|| compare(name, was, is)),
            );
        }
        all
    }
}

fn flag_text(flag: &Flag) -> String {
    let Flag { name, default, by } = flag;
    match by {
        Some(by) => format!("{name} (default {default}, by {})", by.escape_ascii()),
        None => format!("{name} (default {default})"),
    }
}

/// Describes how the declaration of one attribute has changed. `None` means that it is not derived.
fn compare(name: &str, was: Option<&Derivation>, is: Option<&Derivation>) -> Vec<Difference> {
    let mut all = Vec::new();
    let old_text = outline(was);
    let new_text = outline(is);
    if old_text != new_text {
        // A client's key is its address cut to these prefix lengths, so new lengths mean new keys.
        let effect = match was
            .and_then(counted_prefixes)
            .zip(is.and_then(counted_prefixes))
        {
            Some((old, new)) if old != new => {
                ", which gives clients new keys, without their counts, bans and exemptions"
            }
            _ => "",
        };
        all.push(Difference::new(
            "attribute",
            format!("{name} ({old_text})"),
            format!("{name} ({new_text}){effect}"),
        ));
    }
    match was.zip(is) {
        // The pairs are compared only if both policies write some. A lookup that loads a file or a
        // URL has none, and its outline shows a change of source.
        Some((Derivation::Lookup { values: old, .. }, Derivation::Lookup { values: new, .. }))
            if old.pairs().next().is_some() && new.pairs().next().is_some() =>
        {
            all.extend(compare_lookups(name, old, new));
        }
        Some((
            Derivation::ClientAddress {
                trusted_proxies: old,
                ..
            },
            Derivation::ClientAddress {
                trusted_proxies: new,
                ..
            },
        )) if entries(old) != entries(new) => {
            let old_only = only_in(old, new);
            all.push(Difference::new(
                "trusted_proxies",
                format!("of {name} {old_only}"),
                only_in(new, old),
            ));
        }
        _ => {}
    }
    all
}

/// The prefix lengths by which keys count a `client_address`.
fn counted_prefixes(derivation: &Derivation) -> Option<Prefixes> {
    let mut prefixes = Prefixes::of(derivation)?;
    if let Derivation::ClientAddress {
        ipv6_prefix: None, ..
    } = derivation
    {
        prefixes.ipv6 = SUBSCRIBER_PREFIX;
    }
    Some(prefixes)
}

/// Describes a derivation without its values or proxies, which are compared separately.
fn outline(derivation: Option<&Derivation>) -> String {
    match derivation {
        None => "not derived".to_owned(),
        Some(Derivation::Lookup { from, values }) => {
            let list = values.list();
            let mut text = format!("lookup of {from}");
            if list.is_some_and(|list| list.has_networks) {
                text += " in networks";
            }
            if let Some(source) = list.and_then(|list| list.source.as_ref()) {
                for (key, value) in one_line_values(&LookupConfig::of_source(source)) {
                    match key {
                        "from" => {}
                        // `shown` leaves out the query, which can hold a signature.
                        "url" | "file" => text += &format!(", {key} {}", source.shown()),
                        _ => text += &format!(", {key} {value}"),
                    }
                }
            }
            text
        }
        Some(Derivation::Capture { from, pattern }) => {
            format!("capture {} of {from}", pattern.text().escape_ascii())
        }
        Some(Derivation::Normalize { from }) => format!("normalized {from}"),
        Some(Derivation::ClientAddress {
            peer,
            forwarded,
            ipv4_prefix,
            ipv6_prefix,
            ..
        }) => {
            let ipv6_prefix = ipv6_prefix.unwrap_or(SUBSCRIBER_PREFIX);
            let text =
                format!("client_address of {peer} and {forwarded}, ipv6_prefix {ipv6_prefix}");
            // 32 is the default, which keeps the whole address.
            match ipv4_prefix {
                32 => text,
                ipv4_prefix => format!("{text}, ipv4_prefix {ipv4_prefix}"),
            }
        }
    }
}

/// Lists up to `SHOWN_MAX` entries of `these` that `others` lacks. An ellipsis stands for all other
/// entries of `these`, including those that both have.
fn only_in(these: &Networks, others: &Networks) -> String {
    let all = entries(these);
    let mut shown = Vec::from_iter(all.difference(&entries(others)).copied().take(SHOWN_MAX));
    if shown.len() < all.len() {
        shown.push("...");
    }
    format!("[{}]", shown.join(", "))
}

/// Describes a lookup's changes by counting the keys for each pair of old and new value, such as 3
/// keys that went from `free` to `pro`.
fn compare_lookups(name: &str, old: &LookupTable, new: &LookupTable) -> Vec<Difference> {
    let keys = BTreeSet::from_iter(old.pairs().chain(new.pairs()).map(|(key, _)| key));
    let mut moves = BTreeMap::<_, usize>::new();
    for key in keys {
        let was = old.get(key.as_bytes());
        let is = new.get(key.as_bytes());
        if was != is {
            *moves.entry((was, is)).or_default() += 1;
        }
    }
    let mut all = Vec::new();
    for ((was, is), keys) in moves.iter().take(SHOWN_MAX) {
        let was = was.unwrap_or("none").escape_debug();
        let is = is.unwrap_or("none").escape_debug();
        all.push(Difference::new(
            "lookup",
            format!("{name} of {}: {was}", count_keys(*keys)),
            is.to_string(),
        ));
    }
    let others: usize = moves.values().skip(SHOWN_MAX).sum();
    if others > 0 {
        let was = format!("{name} of {} more: ...", count_keys(others));
        all.push(Difference::new("lookup", was, "...".to_owned()));
    }
    all
}

fn count_keys(keys: usize) -> String {
    format!("{keys} {}", if keys == 1 { "key" } else { "keys" })
}
