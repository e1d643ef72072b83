//! Which rules apply to a client, under which key and limit. Follows the `pol` clauses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::drawn::policy::{Alternative, Customers, Entry, Mode, PROXY, Policy, Rule};
use crate::drawn::scenario::{Client, Member, Request, Spelling};

/// A request's attributes, raw and derived. No rule names `address`, which is the whole of
/// `client`, or `sent_path`, which is `path` before any decoding.
pub(in crate::drawn) type Attributes = BTreeMap<&'static str, String>;

/// The entries that name a counter.
pub(in crate::drawn) type Key = Vec<(String, String)>;

/// A rule that applies to a request.
#[derive(Clone, Debug)]
pub(in crate::drawn) struct Check {
    pub(in crate::drawn) rule: Rule,
    pub(in crate::drawn) key: Key,
    /// `None` is unlimited.
    pub(in crate::drawn) limit: Option<u64>,
}

impl Check {
    pub(super) fn has_counter_of(&self, other: &Check) -> bool {
        self.rule.limiter() == other.rule.limiter() && self.key == other.key
    }

    /// What must fit for a request to be admitted. nginx reads the cost of a rule with `charge`
    /// only after the response. spec: pol-16
    pub(super) fn need(&self, request: &Request) -> u64 {
        let rule = &self.rule;
        let is_charged_later = rule.is_charged_later();
        if rule.concurrency.is_some() || is_charged_later && request.at == Member::Nginx {
            request.items()
        } else if is_charged_later {
            request.all_hits()
        } else {
            // A check of no hits is denied once nothing remains. spec: rule-34
            super::prices::hits(rule, request).max(1)
        }
    }
}

/// The bits of an address, and how many it has.
fn bits(address: &str) -> (u128, u32) {
    match address.parse().unwrap() {
        IpAddr::V4(address) => (u32::from(address).into(), 32),
        IpAddr::V6(address) => (address.into(), 128),
    }
}

pub(super) fn is_in(address: &str, network: &str) -> bool {
    let (address, width) = bits(address);
    let (first, length) = network.split_once('/').unwrap_or((network, ""));
    let (first, own_width) = bits(first);
    let host_bits = width.saturating_sub(length.parse().unwrap_or(width));
    width == own_width && address >> host_bits == first >> host_bits
}

pub(in crate::drawn) fn attributes(
    client: &Client,
    policy: &Policy,
    customers: &Customers,
) -> Attributes {
    let method = if client.is_post { "POST" } else { "GET" };
    let network = match client.address.split_once("::") {
        Some(_) if policy.omits_ipv6_prefix => client.address.clone(),
        Some((prefix, _)) => format!("{prefix}::/64"),
        None if policy.groups_ipv4 => {
            let (prefix, _) = client.address.rsplit_once('.').unwrap();
            format!("{prefix}.0/24")
        }
        None => client.address.clone(),
    };
    let sent = client.spelt_folder();
    // The normal form keeps its letter case.
    let normal = match client.spelling {
        Some(Spelling::Capitals) => &sent,
        _ => &client.folder,
    };
    let mut all = Attributes::from([
        ("method", method.to_owned()),
        ("path", format!("{normal}/")),
        ("sent_path", format!("{sent}/")),
        ("client", network),
        ("address", client.address.clone()),
    ]);
    match client.folder.strip_prefix("/api/") {
        Some(project) if policy.lowers_projects => all.insert("project", project.to_lowercase()),
        Some(project) => all.insert("project", project.into()),
        None => None,
    };
    if policy.blocked.iter().any(|own| is_in(&client.address, own)) {
        all.insert("blocked", "1".into());
    }
    if let Some(user) = &client.user {
        all.insert("user", user.clone());
        if let Some(customer) = customers.get(user) {
            all.insert("plan", customer.plan.clone());
            all.insert("quota", customer.quota.to_string());
        }
    }
    all
}

fn matches(pattern: &str, value: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => value.starts_with(prefix),
        None if pattern.contains('/') => is_in(value, pattern),
        None => value == pattern,
    }
}

/// Which servers must take a path for a match. spec: pol-23
#[derive(Clone, Copy)]
pub(super) enum Servers {
    /// Among them are those that ignore letter case.
    Any,
    All,
}

fn holds(alternative: &Alternative, attributes: &Attributes, servers: Servers) -> bool {
    let readings = [&attributes["path"], &attributes["sent_path"]];
    alternative.iter().all(|(name, pattern)| {
        let mut readings = readings.iter();
        match (name.as_str(), servers) {
            ("path", Servers::Any) => readings.any(|path| matches(pattern, &path.to_lowercase())),
            ("path", Servers::All) => readings.all(|path| matches(pattern, path)),
            ("client", _) => matches(pattern, &attributes["address"]),
            (name, _) => attributes
                .get(name)
                .is_some_and(|own| matches(pattern, own)),
        }
    })
}

/// Whether a rule's conditions leave a request to it, at some server or at all of them.
pub(super) fn is_meant(rule: &Rule, attributes: &Attributes, servers: Servers) -> bool {
    let holds_any = |list: &[Alternative], at| list.iter().any(|own| holds(own, attributes, at));
    let opposite = match servers {
        Servers::Any => Servers::All,
        Servers::All => Servers::Any,
    };
    (rule.only_if.is_empty() || holds_any(&rule.only_if, servers))
        && !holds_any(&rule.except_if, opposite)
}

/// A value as a key has it. Of the generator's IPv6 addresses, only the global ones start with
/// `2001`, and none has a group between its /64 and its `::`. spec: rule-38
pub(super) fn counted(value: &str) -> String {
    match value.split_once("::") {
        Some((prefix, _)) if prefix.starts_with("2001:") => format!("{prefix}::/64"),
        _ => value.to_owned(),
    }
}

fn value_of(entry: &Entry, attributes: &Attributes) -> Option<String> {
    let value = match attributes.get(entry.key.as_str()) {
        Some(value) if entry.known.is_empty() || entry.known.contains(value) => value,
        _ => entry.fallback.as_ref()?,
    };
    match &entry.value {
        Some(pattern) if !matches(pattern, value) => None,
        // Any matching value names a shared counter, so this one stands for all.
        Some(pattern) if entry.shared => Some(pattern.replace('*', "1")),
        _ => Some(counted(value)),
    }
}

pub(in crate::drawn) fn limit_of(rule: &Rule, attributes: &Attributes) -> Option<u64> {
    let own = rule.limit_from.as_ref();
    let own = own.and_then(|name| attributes.get(name.as_str()));
    let tier = rule.tiers.as_ref();
    let tier = tier.and_then(|tiers| tiers.rates.get(attributes.get(tiers.by.as_str())?));
    let number = match own.or(tier) {
        _ if rule.mode() == Mode::Deny => 0,
        _ if !rule.counts() => return None,
        Some(text) if text == "unlimited" => return None,
        Some(text) => text.parse().unwrap(),
        None => rule.number(),
    };
    Some(match rule.window.as_deref() {
        Some("2d") => 2 * number,
        _ if rule.delay.is_some() => rule.burst?,
        // spec: pol-26
        _ if rule.concurrency.is_some() => number.min((1 << 32) - 2),
        _ => number,
    })
}

/// The counter that a client has under a rule, whatever the rule's conditions.
pub(in crate::drawn) fn check_of(rule: &Rule, attributes: &Attributes) -> Option<Check> {
    let mut key = Key::new();
    for entry in &rule.descriptors {
        key.push((entry.key.clone(), value_of(entry, attributes)?));
    }
    Some(Check {
        rule: rule.clone(),
        key,
        limit: limit_of(rule, attributes),
    })
}

pub(super) fn applies(rule: &Rule, attributes: &Attributes, flag_is_on: bool) -> bool {
    let is_switched_off = match flag_is_on {
        true => rule.unless_flag.is_some(),
        false => rule.if_flag.is_some(),
    };
    rule.mode() != Mode::Disabled
        && !is_switched_off
        && is_meant(rule, attributes, Servers::Any)
        && !blocks_proxy(rule, attributes)
}

/// Whether a rule would deny the trusted proxy only because a list has it. spec: lkp-10
fn blocks_proxy(rule: &Rule, attributes: &Attributes) -> bool {
    if rule.mode() != Mode::Deny || attributes["address"] != PROXY {
        return false;
    }
    let mut unlisted = attributes.clone();
    unlisted.remove("blocked");
    !is_meant(rule, &unlisted, Servers::Any)
}

/// A dry run sets only other dry runs aside.
fn can_displace(rule: &Rule, other: &Rule) -> bool {
    !rule.is_dry_run() || other.is_dry_run()
}

/// The rules among `candidates`, all of one domain, that decide a request.
pub(in crate::drawn) fn select<'r>(
    candidates: impl IntoIterator<Item = &'r Rule>,
    attributes: &Attributes,
    flag_is_on: bool,
) -> Vec<Check> {
    let mut applying = Vec::new();
    for rule in candidates {
        if applies(rule, attributes, flag_is_on) {
            applying.extend(check_of(rule, attributes));
        }
    }
    // A path that only some servers take for a rule's does not lift the others.
    let lifts = |by: &Check, other: &Rule| {
        can_displace(&by.rule, other) && is_meant(&by.rule, attributes, Servers::All)
    };
    let mut selected: Vec<Check> = Vec::new();
    for check in &applying {
        let rule = &check.rule;
        let is_replaced = rule.mode() != Mode::Unlimited
            && applying.iter().any(|other| {
                other.rule.replaces.iter().any(|own| own == rule.limiter()) && lifts(other, rule)
            });
        let mut earlier = selected.iter();
        let is_after_last = earlier.any(|own| own.rule.last && lifts(own, rule));
        if !is_replaced && !is_after_last {
            selected.push(check.clone());
        }
    }
    selected
}
