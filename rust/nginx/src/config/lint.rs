//! Warnings about a configuration that nginx accepts, but that does not do what its author meant.
//!
//! The lints read an [`outline`], return their warnings as text, and change no decision. Only
//! [`mistakes`] can refuse a configuration, where its text proves the mistake.
//! spec: pol-25
//!
//! In the names below, *ours* is a directive with the prefix `gabion_`, and *theirs* is nginx's
//! own.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::{Matching, Rule, shared_ban};

use crate::config::catalog::{Bound, Catalog};
use crate::config::settings::Settings;
use crate::config::stock::{Family, Zones};
use crate::config::words::variables;

mod addresses;
pub(crate) mod bypass;
pub(crate) mod dry_run;
mod endpoints;
pub(crate) mod http3;
pub(crate) mod idle;
mod levels;
pub(crate) mod locations;
pub(crate) mod mistakes;
pub(crate) mod neighbours;
pub(crate) mod outline;
mod redirects;
pub(crate) mod timing;
mod unapplied;

use levels::{Level, Rules, described};
use locations::{Compile, Locations};
use outline::Directive;

/// Variables whose values coincide by chance on different instances.
const PER_INSTANCE: [&str; 8] = [
    "connection",
    "connection_requests",
    "connection_time",
    "connections_active",
    "connections_reading",
    "connections_waiting",
    "connections_writing",
    "pid",
];

/// The directives of a block, and of all blocks inside it.
fn flatten(block: &[Directive]) -> Vec<&Directive> {
    let below = block.iter().flat_map(|directive| flatten(&directive.block));
    block.iter().chain(below).collect()
}

/// The zone that a directive names, in `zone=NAME` or as its first argument.
fn zone_of(directive: &Directive) -> Option<&str> {
    let mut words = directive.words.iter();
    let named = words.find_map(|word| word.strip_prefix("zone=")?.split(':').next());
    named.or(directive.words.get(1).map(String::as_str))
}

fn named<'d>(all: &[&'d Directive], name: &str) -> Vec<&'d Directive> {
    all.iter()
        .copied()
        .filter(|directive| directive.is(name))
        .collect()
}

/// The zones that the directives of this name declare or use.
fn zones<'d>(all: &[&'d Directive], name: &str) -> BTreeSet<&'d str> {
    named(all, name).into_iter().filter_map(zone_of).collect()
}

fn lacks_prefix(directive: &Directive, name: &str, effect: &str) -> String {
    let place = &directive.place;
    format!("\"{name}\" at {place} lacks the gabion_ prefix, so {effect}")
}

/// Warnings about a family's directives and variable where they lack the `gabion_` prefix.
///
/// `gossips` says that the instance is part of a cluster. A zone of nginx's own is then reported
/// even if it works, since it is not shared.
pub(crate) fn missed_prefixes(
    outline: &[Directive],
    family: Family,
    gossips: bool,
) -> BTreeSet<String> {
    let all = flatten(outline);
    let our_limit = family.limit_directive();
    let our_zone = family.zone_directive();
    let their_limit = family.name();
    let their_zone = unprefixed(our_zone);
    let ours = zones(&all, our_zone);
    let theirs = zones(&all, their_zone);
    let used = zones(&all, our_limit);
    let mut warnings = BTreeSet::new();
    for directive in named(&all, their_zone) {
        let zone = zone_of(directive).unwrap_or_default();
        if used.contains(zone) && !ours.contains(zone) {
            let effect = format!("{our_limit} cannot use it");
            warnings.insert(lacks_prefix(directive, their_zone, &effect));
        } else if gossips {
            let effect = "it is not shared; add the prefix, and local if that is intended";
            warnings.insert(lacks_prefix(directive, their_zone, effect));
        }
    }
    let their_limits = named(&all, their_limit);
    for directive in &their_limits {
        if zone_of(directive).is_some_and(|zone| ours.contains(zone) && !theirs.contains(zone)) {
            let effect = format!("it cannot use a {our_zone}");
            warnings.insert(lacks_prefix(directive, their_limit, &effect));
        }
    }
    // Only nginx's own limit sets a variable such as `$limit_req_status`.
    if their_limits.is_empty() {
        let status = format!("{their_limit}_status");
        for directive in &all {
            let mut words = directive.words.iter();
            if words.any(|word| variables(word).contains(&status)) {
                let name = format!("${status}");
                warnings.insert(lacks_prefix(directive, &name, "it is always empty"));
            }
        }
    }
    unused_settings(outline, family, &BTreeMap::new(), &mut |directive| {
        let effect = format!("it does not apply to {our_limit}");
        warnings.insert(lacks_prefix(directive, &directive.words[0], &effect));
    });
    warnings
}

fn unprefixed(directive: &str) -> &str {
    directive.trim_start_matches("gabion_")
}

/// Finds nginx's settings that have no effect, because only the prefixed limit applies there. An
/// example is `limit_req_status 429` beside a `gabion_limit_req`. A setting is not reported if its
/// prefixed counterpart has the same value.
///
/// `above` has the family's directives that the block inherits, by name.
fn unused_settings<'d>(
    block: &'d [Directive],
    family: Family,
    above: &BTreeMap<&'d str, &'d Directive>,
    found: &mut dyn FnMut(&Directive),
) {
    let [limit, settings @ ..] = family.directives();
    let mut level = above.clone();
    let written = block.iter().filter(|d| d.words[0].contains(family.name()));
    level.extend(written.map(|directive| (&*directive.words[0], directive)));
    if level.contains_key(limit) && !level.contains_key(family.name()) {
        for name in settings {
            let Some(theirs) = level.get(unprefixed(name)) else {
                continue;
            };
            let ours = level.get(name);
            if ours.is_none_or(|ours| ours.words[1..] != theirs.words[1..]) {
                found(theirs);
            }
        }
    }
    for directive in block.iter().filter(|d| !d.block.is_empty()) {
        unused_settings(&directive.block, family, &level, found);
    }
}

/// For each variable that the configuration defines, the variables that its value depends on.
struct Definitions(BTreeMap<String, Vec<String>>);

impl Definitions {
    /// The variables whose text can end up in each value.
    fn of_values(outline: &[Directive]) -> Self {
        Self::new(outline, |directive| match &directive.words[..] {
            [name, _, value] if name.ends_with("set") => variables(value),
            words => map_inputs(&words[1], &directive.block),
        })
    }

    /// The variables that nginx reads to compute each value. `auth_request_set` reads none at that
    /// moment, since it runs during the access checks.
    fn at_evaluation(outline: &[Directive]) -> Self {
        Self::new(outline, |directive| match &directive.words[..] {
            [name, ..] if name == "auth_request_set" => Vec::new(),
            [name, _, value] if name == "set" => variables(value),
            words => [
                variables(&words[1]),
                map_inputs(&words[1], &directive.block),
            ]
            .concat(),
        })
    }

    /// Collects each directive that defines a variable. `inputs` says which variables it reads.
    fn new(outline: &[Directive], inputs: impl Fn(&Directive) -> Vec<String>) -> Self {
        let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for directive in flatten(outline) {
            let target = match (&*directive.words[0], &directive.words[1..]) {
                ("set" | "auth_request_set", [target, _]) => target,
                ("map" | "geo" | "split_clients", [_, target]) => target,
                _ => continue,
            };
            // A variable can be assigned in several places, whose inputs add up.
            if let Some(name) = variables(target).pop() {
                all.entry(name).or_default().extend(inputs(directive));
            }
        }
        Definitions(all)
    }

    fn defines(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// These variables, and all that they depend on.
    fn inputs(&self, mut open: Vec<String>) -> BTreeSet<String> {
        let mut inputs = BTreeSet::new();
        while let Some(name) = open.pop() {
            if !inputs.contains(&name) {
                open.extend(self.0.get(&name).into_iter().flatten().cloned());
                inputs.insert(name);
            }
        }
        inputs
    }
}

/// The variables in the templates that a rule's keys come from.
fn key_variables(catalog: &Catalog, rule: u16) -> Vec<String> {
    let bound = &catalog.rules[usize::from(rule)];
    let attributes = catalog.sources.iter().filter(|source| {
        let mut parts = bound.rule.descriptors.iter();
        bound.bindings.is_empty() && parts.any(|part| *part.key == *source.name.as_bytes())
    });
    let bindings = bound.bindings.iter().map(|binding| &binding.template);
    let templates = bindings.chain(attributes.map(|source| &source.template));
    templates.flat_map(|template| variables(template)).collect()
}

/// The variables whose text can end up in a map's value. Its source is one of them, unless the map
/// only chooses between other variables.
fn map_inputs(source: &str, entries: &[Directive]) -> Vec<String> {
    let mut inputs = Vec::new();
    let mut captures = false;
    for entry in entries {
        let [pattern, value] = &entry.words[..] else {
            continue;
        };
        let named = variables(value);
        // `variables` leaves out captures such as `$1`, so a surplus `$` shows one.
        captures |= named.len() < value.matches('$').count();
        // A named capture looks like a variable, but the pattern defines it.
        captures |= named
            .iter()
            .any(|name| pattern.contains(&format!("<{name}>")));
        inputs.extend(named);
    }
    // A map of constants has no other input, so its value stands for its source.
    if captures || inputs.is_empty() {
        inputs.extend(variables(source));
    }
    inputs
}

/// The shared rules whose keys mean nothing on another instance, each with the variable that makes
/// it so. Unrelated clients would share their counters.
pub(crate) fn unshareable_rules<'c>(
    outline: &[Directive],
    catalog: &'c Catalog,
    settings: &Settings,
) -> Vec<(&'c Rule, &'static str)> {
    let definitions = Definitions::of_values(outline);
    let mut found = Vec::new();
    for (bound, index) in catalog.rules.iter().zip(0..) {
        let inputs = definitions.inputs(key_variables(catalog, index));
        // A key that includes `$hostname` differs between instances anyway.
        if settings.is_local(&bound.rule.name, bound.zone) || inputs.contains("hostname") {
            continue;
        }
        if let Some(variable) = PER_INSTANCE.iter().find(|name| inputs.contains(**name)) {
            found.push((&bound.rule, *variable));
        }
    }
    found
}

/// Warnings about the [`unshareable_rules`] that cannot be local, because they ask for owners.
pub(crate) fn unshareable_keys(
    outline: &[Directive],
    catalog: &Catalog,
    settings: &Settings,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (rule, variable) in unshareable_rules(outline, catalog, settings) {
        let name = &rule.name;
        let place = rule.place.as_ref();
        let place = place.map_or(String::new(), |place| format!(" at {place}"));
        warnings.push(format!(
            "the key of \"{name}\"{place} depends on ${variable}, which means nothing on another \
             instance, so unrelated clients share a counter; add $hostname to the key"
        ));
    }
    warnings
}

/// Warnings about directives that ban a counter which clients share.
///
/// One client could then get all the others banned. Rules without bindings come from the rules
/// file, whose parser gives the same warning.
pub(crate) fn shared_bans(catalog: &Catalog) -> Vec<String> {
    let mut warnings = Vec::new();
    for (bound, at) in catalog.rules.iter().zip(0..) {
        let bans = catalog.table.ban_seconds(at).is_some();
        if bans && !bound.bindings.is_empty() && has_shared_counter(bound) {
            warnings.push(shared_ban::notice(&bound.rule).to_string());
        }
    }
    warnings
}

/// Whether different clients can have the same key: by a fallback, which replaces every empty key
/// with one constant, or because the key names only a resource, such as `$uri`.
fn has_shared_counter(bound: &Bound) -> bool {
    let mut inputs = bound.bindings.iter().flat_map(|b| variables(&b.template));
    bound.fallback.is_some() || inputs.all(|name| shared_ban::is_of_resource(name.as_bytes()))
}

/// A warning if there is a `gabion_rules_file`, and no level applies any of its rules.
pub(crate) fn unused_rules_file(settings: &Settings) -> Option<String> {
    let named = &settings.named;
    let mut rules = settings.file_rules.iter();
    if rules.any(|rule| named.domains.contains(&rule.domain) || named.rules.contains(&rule.name)) {
        return None;
    }
    let first = settings.file_rules.first()?;
    let remedy = if first.matching == Matching::Request || first.is_match_implied {
        format!("gabion_domain {}", first.domain)
    } else {
        format!("gabion_limit {}", first.name)
    };
    Some(format!(
        "the rules of \"gabion_rules_file\" limit nobody; add {remedy} to a server (the first is \
         {})",
        described(first)
    ))
}

/// Warnings about the limits that apply nowhere, or are lost in a redirect.
pub(crate) fn misplaced_limits(
    outline: &[Directive],
    catalog: &Catalog,
    settings: &Settings,
    zones: &[Zones],
    compile: Compile,
) -> Vec<String> {
    let blocks = outline
        .iter()
        .filter(|directive| matches!(&*directive.words[0], "http" | "stream"));
    // A level is a block with the directives that it inherits.
    let tops = Vec::from_iter(blocks.map(Level::of));
    let rules = Rules::new(catalog);
    let mut warnings = unapplied::unapplied_rules(&tops, catalog, settings, zones);
    let bound = catalog.rules.iter();
    warnings.extend(bound.filter_map(|bound| unapplied::unreadable_flag(&bound.rule)));
    for top in &tops {
        for server in &top.children {
            let server = Locations::of(server, compile);
            warnings.extend(redirects::dropped_limits(&server, &rules));
        }
    }
    warnings
}
