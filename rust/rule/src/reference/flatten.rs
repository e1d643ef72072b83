//! Converts a tree of envoyproxy/ratelimit descriptors to a flat list of native rules.
//!
//! A node of the tree becomes a `match: path` rule whose descriptor is the chain of keys from the
//! root. For example, `user` below `plan=free` gives a rule for `plan=free, user=*`. What a native
//! rule cannot express goes into its `reference` option.
//!
//! Only the first path rule that matches applies, so rules are ordered as the service tries them: a
//! level's exact values, its wildcards as written, then the key alone, each followed by everything
//! below it.
//!
//! A descriptor's path joins the composite keys from the root with dots.

use std::collections::{BTreeMap, BTreeSet};

use super::entry::Entry;
use super::tree::{Branch, BranchValue, Domain, Limit, Options};
use crate::config::{DescriptorConfig, ModeWord, RuleConfig};
use crate::control::limiter_name;
use crate::duration::escape_controls;
use crate::error::{Notice, NoticeKind};
use crate::limits::MAX_NAME_BYTES;
use crate::overdraft::Overdraft;
use crate::policy::Policy;
use crate::policy::error::PolicyError;
use crate::precedence::never_match;
use crate::rule::{Matching, Rule, ValuePattern};

/// A descriptor with its ancestors, from the root down.
struct Item<'b> {
    chain: Vec<&'b Branch>,
    /// Its index in the flattened list.
    index: usize,
}

impl<'b> Item<'b> {
    fn branch(&self) -> &'b Branch {
        self.chain[self.chain.len() - 1]
    }

    fn keys(&self) -> Vec<&'b str> {
        self.chain
            .iter()
            .map(|branch| branch.key.as_str())
            .collect()
    }

    fn limit(&self) -> Option<&'b Limit> {
        self.branch().limit.as_ref()
    }

    /// One bit for each level that `has` a property, from the root in the lowest bit. If the first
    /// and the third have it, that is `0b101`.
    fn levels(&self, has: fn(&Branch) -> bool) -> u32 {
        self.chain
            .iter()
            .rev()
            .fold(0, |bits, branch| (bits << 1) | u32::from(has(branch)))
    }
}

/// Adds the rules of one domain.
pub(super) fn domain(
    domain: &Domain,
    options: Options,
    policy: &mut Policy,
    errors: &mut Vec<PolicyError>,
) {
    let Policy { rules, notices, .. } = policy;
    let mut items = Vec::new();
    collect(&domain.branches, &mut Vec::new(), &mut items);
    let names = Names::new(&items);
    let needed = needed(&items);
    // Limit names are reserved first, so that a generated name never takes one of them.
    let mut taken = names.singles.iter().map(|s| (*s).to_owned()).collect();
    let mut built = Vec::new();
    // `None` stands for the placeholder of a domain without descriptors.
    let wanted: Vec<Option<&Item<'_>>> = if domain.branches.is_empty() {
        vec![None]
    } else {
        items
            .iter()
            .filter(|item| needed[item.index])
            .map(Some)
            .collect()
    };
    for item in wanted {
        let mut config = match item {
            Some(item) => rule_config(domain, item, options, &names, &mut taken, notices),
            None => placeholder(domain),
        };
        let branch = item.map(Item::branch);
        // The service records a cost even if it crosses the limit.
        config.overdraft = Some(Overdraft::Reference);
        config.metadata = branch.and_then(|branch| branch.metadata.clone());
        config.reference = Some(reference_option(item, options));
        match config.build(&[]) {
            Ok((rule, rule_notices)) => {
                notices.extend(rule_notices);
                built.push(rule);
            }
            Err(found) => errors.extend(found.into_iter().map(|error| PolicyError {
                place: branch.map_or(&domain.place, |branch| &branch.place).clone(),
                key: branch.map_or("domain", |branch| &branch.path).to_owned(),
                message: error.to_string(),
                suggestion: None,
            })),
        }
    }
    remove_unreachable(&mut built, notices);
    rules.extend(built);
}

/// Removes the notices that are wrong for a rule of a reference tree. There, a star inside a value
/// is a wildcard, and the conversion itself writes rates that are not used.
pub(crate) fn drop_native_notices(notices: &mut Vec<Notice>) {
    use NoticeKind::{LiteralStar, RateUnused};
    notices.retain(|notice| !matches!(notice.kind, RateUnused { .. } | LiteralStar { .. }));
}

/// A disabled rule that keeps a domain without descriptors known, for limit overrides.
fn placeholder(domain: &Domain) -> RuleConfig {
    RuleConfig {
        name: "no_descriptors".to_owned(),
        domain: Some(domain.name.clone()),
        descriptors: vec![DescriptorConfig::new("none")],
        matching: Some(Matching::Path),
        mode: Some(ModeWord::Disabled),
        place: Some(domain.place.clone()),
        ..RuleConfig::default()
    }
}

/// The option that records what the service would do at a descriptor, or at the placeholder.
fn reference_option(item: Option<&Item<'_>>, options: Options) -> Entry {
    let mut entry = Entry {
        no_limit: true,
        global_shadow: options.shadow_mode,
        global_quota: options.quota_mode,
        ..Entry::default()
    };
    if let Some(item) = item {
        let branch = item.branch();
        entry.shadow = branch.shadow;
        entry.quota = branch.quota;
        entry.detailed = branch.detailed;
        entry.measured = item.levels(|branch| branch.measured);
        entry.stars = item.levels(|branch| branch.value == BranchValue::Wildcard(String::new()));
        if let Some(limit) = item.limit() {
            entry.no_limit = false;
            entry.zero = matches!(limit.rate, Some((0, _)));
            entry.named = limit.name.is_some();
        }
    }
    entry
}

/// Shortens a path that is too long for a name, keeping it distinct.
fn bounded(path: String) -> String {
    if path.len() <= MAX_NAME_BYTES {
        return path;
    }
    // A character has up to 4 bytes, so a fifth as many characters leaves room for the hash, which
    // `limiter_name` computes.
    let start: String = path.chars().take(MAX_NAME_BYTES / 5).collect();
    format!("{start}~{:016x}", limiter_name("", &path))
}

/// Appends the descriptors of a level and all below it, in the order in which they are tried.
fn collect<'b>(level: &'b [Branch], chain: &mut Vec<&'b Branch>, items: &mut Vec<Item<'b>>) {
    let mut sorted: Vec<&Branch> = level.iter().collect();
    // The sort is stable, so wildcards stay in the order in which they were written.
    sorted.sort_by_key(|branch| branch.priority());
    for branch in sorted {
        chain.push(branch);
        items.push(Item {
            chain: chain.clone(),
            index: items.len(),
        });
        collect(&branch.branches, chain, items);
        chain.pop();
    }
}

/// Selects the descriptors that become rules: those with a limit, and leaves without one, which
/// allow the request. An inner descriptor without a limit is needed only if a later limit with the
/// same keys could otherwise match in its place.
fn needed(items: &[Item<'_>]) -> Vec<bool> {
    let mut last_limit: BTreeMap<Vec<&str>, usize> = BTreeMap::new();
    for item in items.iter().filter(|item| item.limit().is_some()) {
        last_limit.insert(item.keys(), item.index);
    }
    items
        .iter()
        .map(|item| {
            item.limit().is_some()
                || item.branch().branches.is_empty()
                || last_limit
                    .get(&item.keys())
                    .is_some_and(|last| *last > item.index)
        })
        .collect()
}

/// The limit names that a domain defines and refers to.
struct Names<'b> {
    /// Given to exactly one limit.
    singles: BTreeSet<&'b str>,
    /// Given to any limit.
    given: BTreeSet<&'b str>,
    /// Defined or listed in `replaces`. A generated limiter name must avoid these.
    reserved: BTreeSet<&'b str>,
}

impl<'b> Names<'b> {
    fn new(items: &[Item<'b>]) -> Self {
        let mut singles = BTreeSet::new();
        let mut given = BTreeSet::new();
        let mut reserved = BTreeSet::new();
        for limit in items.iter().filter_map(Item::limit) {
            reserved.extend(limit.replaces.iter().map(String::as_str));
            let Some(name) = limit.name.as_deref() else {
                continue;
            };
            reserved.insert(name);
            if given.insert(name) {
                singles.insert(name);
            } else {
                singles.remove(name);
            }
        }
        Names {
            singles,
            given,
            reserved,
        }
    }
}

/// The settings of the rule for one descriptor. `taken` has the rule names that are in use.
fn rule_config(
    domain: &Domain,
    item: &Item<'_>,
    options: Options,
    names: &Names<'_>,
    taken: &mut BTreeSet<String>,
    notices: &mut Vec<Notice>,
) -> RuleConfig {
    let branch = item.branch();
    let path = bounded(printable(&item.chain));
    let given = item.limit().and_then(|limit| limit.name.as_deref());
    let name = match given {
        Some(name) if names.singles.contains(name) => name.to_owned(),
        _ => unique_name(taken, &path),
    };
    // `replaces` refers to limiters, so a named limit uses its name. An unnamed limit uses its
    // path, with `~` added until no `replaces` can refer to it by accident.
    let mut limiter = given.map_or(path, str::to_owned);
    while given.is_none() && names.reserved.contains(limiter.as_str()) {
        limiter.push('~');
    }
    let rate = item.limit().and_then(|limit| limit.rate);
    let shadow = branch.shadow || options.shadow_mode;
    let quota = branch.quota || options.quota_mode;
    let mode = match rate {
        // The descriptor has no `rate_limit`, or has `unlimited: true`.
        None => Some(ModeWord::Unlimited),
        // A limit of 0 that must not deny needs no counter, because `Entry::zero` marks it as
        // always exceeded.
        Some((0, _)) if shadow || quota => Some(ModeWord::Unlimited),
        Some((0, _)) => Some(ModeWord::Deny),
        Some(_) if quota => Some(ModeWord::Quota),
        Some(_) if shadow => Some(ModeWord::DryRun),
        Some(_) => None,
    };
    let mut replaces = Vec::new();
    for other in item.limit().map_or(&[][..], |limit| &limit.replaces) {
        if names.given.contains(other.as_str()) {
            replaces.push(other.clone());
        } else {
            let what = format!("it replaces {other}, but no limit in the domain has that name");
            notices.push(Notice {
                rule: name.clone(),
                place: Some(branch.place.clone()),
                kind: NoticeKind::Reference { what },
            });
        }
    }
    RuleConfig {
        domain: Some(domain.name.clone()),
        limiter: Some(limiter),
        descriptors: item.chain.iter().map(|branch| entry(branch)).collect(),
        matching: Some(Matching::Path),
        replaces,
        // A native rate cannot be 0. For such a limit, the mode has the effect instead.
        rate: rate.and_then(|(requests, unit)| format!("{}r/{unit}", requests.max(1)).parse().ok()),
        mode,
        metric_values: metric_values(item),
        place: Some(branch.place.clone()),
        name,
        ..RuleConfig::default()
    }
}

/// The keys whose values appear in the rule's metrics: those with `value_to_metric`, or all of them
/// with `detailed_metric`. Exact values and shared wildcards cannot vary, so they are left out.
fn metric_values(item: &Item<'_>) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    if item.limit().is_none_or(|limit| limit.rate.is_none()) {
        return keys;
    }
    let all = item.branch().detailed;
    for branch in &item.chain {
        let varies = !branch.shared && !matches!(branch.value, BranchValue::Exact(_));
        if (all || branch.measured) && varies && !keys.contains(&branch.key) {
            keys.push(branch.key.clone());
        }
    }
    keys
}

/// The descriptor entry for one level. An absent value and `*` both match any value.
fn entry(branch: &Branch) -> DescriptorConfig {
    let pattern = match &branch.value {
        BranchValue::Exact(value) => Some(ValuePattern::Exact(value.clone().into_bytes())),
        BranchValue::Wildcard(prefix) if prefix.is_empty() => Some(ValuePattern::Any),
        BranchValue::Wildcard(prefix) => Some(ValuePattern::Prefix(prefix.clone().into_bytes())),
        BranchValue::Absent => None,
    };
    DescriptorConfig {
        value: pattern.map(|pattern| String::from_utf8_lossy(&pattern.text()).into_owned()),
        shared: branch.shared,
        ..DescriptorConfig::new(&branch.key)
    }
}

/// The path as the service's metrics name it, with control characters escaped.
fn printable(chain: &[&Branch]) -> String {
    let composites: Vec<String> = chain.iter().map(|branch| branch.composite()).collect();
    escape_controls(composites.join(".").chars())
}

/// Reserves a unique name, adding a numeric suffix if `base` is taken.
fn unique_name(taken: &mut BTreeSet<String>, base: &str) -> String {
    let mut name = base.to_owned();
    let mut next = 2u32;
    while !taken.insert(name.clone()) {
        name = format!("{base}~{next}");
        next += 1;
    }
    name
}

/// Removes the rules that can never match, with a notice for each, and drops limiters that no
/// longer exist from `replaces`.
fn remove_unreachable(rules: &mut Vec<Rule>, notices: &mut Vec<Notice>) {
    let hidden = never_match(rules);
    for (later, earlier) in &hidden {
        notices.push(Notice::never_matches(&rules[*later], &rules[*earlier]));
    }
    if hidden.is_empty() {
        return;
    }
    let hidden: BTreeSet<usize> = hidden.into_iter().map(|(later, _)| later).collect();
    for (at, rule) in std::mem::take(rules).into_iter().enumerate() {
        if !hidden.contains(&at) {
            rules.push(rule);
        }
    }
    let left: BTreeSet<String> = rules.iter().map(|rule| rule.limiter.clone()).collect();
    for rule in rules {
        rule.replaces.retain(|name| left.contains(name));
    }
}
