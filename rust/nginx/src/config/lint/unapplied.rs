//! Warnings about the rules and zones that no directive names, or whose directive every location
//! overrides.

use std::collections::BTreeSet;

use gabion_rule::{Matching, Mode, Rule};

use super::bypass::LIMITS;
use super::levels::{Level, described};
use super::zone_of;
use crate::config::catalog::Catalog;
use crate::config::settings::Settings;
use crate::config::stock::{Family, Zones};

/// Pairs of a directive and a name in it: all that are written, and those that are in force where
/// requests are served.
#[derive(Default)]
struct Uses<'d> {
    written: BTreeSet<(&'static str, &'d str)>,
    applied: BTreeSet<(&'static str, &'d str)>,
}

impl<'d> Uses<'d> {
    /// Adds the directives in force at a level. `is_served` is false for `http` and `stream`
    /// themselves.
    fn add(&mut self, level: &Level<'d>, is_served: bool) {
        for limit in LIMITS {
            let directives = level.directives(limit).iter().copied();
            let names = match Family::of(limit) {
                Some(_) => Vec::from_iter(directives.filter_map(zone_of)),
                None => Vec::from_iter(level.arguments(limit)),
            };
            let uses = names.into_iter().map(|name| (limit, name));
            self.written.extend(uses.clone());
            // A server with a `location /` serves no request itself. Its directive still counts if
            // a location has `off`: the author then knows that locations override it, and means it
            // as a default.
            let is_default = level
                .locations()
                .any(|location| location.arguments(limit).eq(["off"]));
            if is_served && level.is_on() && (!level.is_replaced_by_root() || is_default) {
                self.applied.extend(uses);
            }
        }
    }

    /// Whether a directive applies `name` anywhere. `is_named` says that nginx has parsed such a
    /// directive, which is trusted if the outline has missed it.
    fn applies(&self, limit: &'static str, name: &str, is_named: bool) -> bool {
        is_named
            && (self.applied.contains(&(limit, name)) || !self.written.contains(&(limit, name)))
    }
}

/// The directive that would apply a rule, and its argument.
///
/// The rule that was made for a zone has the zone's name as its `limiter`.
fn selector_of<'r>(rule: &'r Rule, zones: &[Zones]) -> (&'static str, &'r str) {
    for (family, zones) in Family::ALL.into_iter().zip(zones) {
        let zone = zones.declared.get(&rule.limiter);
        if zone.is_some_and(|zone| zone.rule.as_ref() == Some(&rule.name)) {
            return (family.limit_directive(), &rule.limiter);
        }
    }
    ("gabion_limit", &rule.name)
}

/// The warnings about the rules of `catalog`, for the blocks `http` and `stream` in `tops`.
pub(super) fn unapplied_rules(
    tops: &[Level<'_>],
    catalog: &Catalog,
    settings: &Settings,
    zones: &[Zones],
) -> Vec<String> {
    // A configuration without a listener is a fragment, or only keeps counts for its peers.
    let mut servers = tops.iter().flat_map(|top| &top.children);
    if !servers.any(|server| server.written("listen").is_some()) {
        return Vec::new();
    }
    let mut uses = Uses::default();
    for top in tops {
        for level in top.all() {
            uses.add(level, !std::ptr::eq(level, top));
        }
    }
    let named = &settings.named;
    let mut unapplied = Vec::new();
    let mut applied_domains = BTreeSet::new();
    for rule in catalog.rules.iter().map(|bound| &bound.rule) {
        let (limit, name) = selector_of(rule, zones);
        let is_named = match Family::of(limit) {
            Some(family) => zones[family as usize].used.contains_key(name),
            None => named.rules.contains(name),
        };
        // Whether some `gabion_domain` names the rule's domain, and could select the rule.
        let has_domain = rule.matching == Matching::Request && named.domains.contains(&rule.domain);
        // The second test is for the rule of a zone, which `gabion_limit` can name too.
        if uses.applies(limit, name, is_named)
            || uses.applied.contains(&("gabion_limit", &rule.name))
            || uses.applies("gabion_domain", &rule.domain, has_domain)
        {
            applied_domains.insert(&rule.domain);
        } else if rule.mode != Mode::Disabled {
            unapplied.push((rule, is_named || has_domain));
        }
    }
    let of_file = BTreeSet::from_iter(settings.file_rules.iter().map(|rule| &rule.name));
    // A rule of the rules file is *foreign* if nothing here applies any rule of its domain. Such a
    // rule gets no warning with gossip, since a shared policy can have domains for other members.
    // It also gets none if the whole file is unused, which has its own warning.
    let spares_domains =
        settings.gossip_bind().is_some() || super::unused_rules_file(settings).is_some();
    let mut warnings = Vec::new();
    for (rule, is_named) in unapplied {
        let is_foreign = of_file.contains(&rule.name) && !applied_domains.contains(&rule.domain);
        if is_named || !(is_foreign && spares_domains) {
            let (limit, name) = selector_of(rule, zones);
            warnings.push(warning(rule, limit, name, is_named, settings));
        }
    }
    warnings
}

/// Warns if a rule cannot read the attribute by which its flag selects a share of the requests.
/// Without `match: request`, a rule reads only its own keys.
pub(super) fn unreadable_flag(rule: &Rule) -> Option<String> {
    let flag = &rule.switch.as_ref()?.flag;
    let by = flag.by.as_deref()?;
    if rule.matching == Matching::Request || rule.descriptors.iter().any(|part| part.key == by) {
        return None;
    }
    let keys = rule.descriptors.iter();
    let keys = Vec::from_iter(keys.map(|part| part.key.escape_ascii().to_string()));
    Some(format!(
        "{} has no key {}, so a percentage of the flag {} selects none of its requests; remove \
         by= from the flag, or name one of these keys: {}",
        described(rule),
        by.escape_ascii(),
        flag.name,
        keys.join(", ")
    ))
}

/// `is_named` says that a directive names the rule or its domain, but is in force nowhere.
fn warning(rule: &Rule, limit: &str, name: &str, is_named: bool, settings: &Settings) -> String {
    let directive = match limit {
        "gabion_limit_req" => format!("{limit} zone={name}"),
        "gabion_limit_conn" => format!("{limit} {name} NUMBER"),
        _ => format!("{limit} {name}"),
    };
    let why = if is_named {
        "each location replaces the directive that names it, or has gabion off"
    } else if settings.named.domains.contains(&rule.domain) {
        "gabion_domain applies only the rules that read a request's attributes"
    } else {
        "no server or location applies it"
    };
    format!(
        "{} limits nobody, because {why}; write {directive} where it should apply, or remove it",
        described(rule)
    )
}
