//! Warnings about a configuration that nginx accepts, but that does not do what its author meant.

use std::collections::{BTreeMap, BTreeSet};

use crate::after_access::key_templates;
use crate::catalog::Catalog;
use crate::limit_req;
use crate::settings::Settings;
use crate::words::variables;

pub(crate) mod outline;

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
/// The settings of `limit_req` that a level inherits.
const SETTINGS: [&str; 3] = [
    "limit_req_dry_run",
    "limit_req_status",
    "limit_req_log_level",
];

fn flatten(block: &[Directive]) -> Vec<&Directive> {
    let below = block.iter().flat_map(|directive| flatten(&directive.block));
    block.iter().chain(below).collect()
}

fn zone_of(directive: &Directive) -> Option<&str> {
    let mut words = directive.words.iter();
    words.find_map(|word| word.strip_prefix("zone=")?.split(':').next())
}

/// Warnings about `limit_req` directives and variables that lack the `gabion_` prefix.
pub(crate) fn missed_prefixes(outline: &[Directive], gossips: bool) -> BTreeSet<String> {
    let (all, mut warnings) = (flatten(outline), BTreeSet::new());
    let named = |name: &'static str| all.iter().copied().filter(move |d| d.words[0] == name);
    let zones = |name| BTreeSet::from_iter(named(name).filter_map(zone_of));
    let (ours, theirs) = (zones(limit_req::ZONE_DIRECTIVE), zones("limit_req_zone"));
    let used = zones("gabion_limit_req");
    let mut warn = |directive: &Directive, name: &str, effect: &str| {
        let place = &directive.place;
        warnings.insert(format!(
            "\"{name}\" at {place} lacks the gabion_ prefix, so {effect}"
        ));
    };
    for directive in named("limit_req_zone") {
        let zone = zone_of(directive).unwrap_or_default();
        if used.contains(zone) && !ours.contains(zone) {
            warn(
                directive,
                "limit_req_zone",
                "gabion_limit_req cannot use it",
            );
        } else if gossips {
            let effect = "it is not shared; add the prefix, and local if that is intended";
            warn(directive, "limit_req_zone", effect);
        }
    }
    for directive in named("limit_req") {
        if zone_of(directive).is_some_and(|zone| ours.contains(zone) && !theirs.contains(zone)) {
            warn(
                directive,
                "limit_req",
                "it cannot use a gabion_limit_req_zone",
            );
        }
    }
    if named("limit_req").next().is_none() {
        let reads = |word: &String| variables(word).iter().any(|v| v == "limit_req_status");
        for directive in all.iter().filter(|d| d.words.iter().any(reads)) {
            warn(directive, "$limit_req_status", "it is always empty");
        }
    }
    unused_settings(outline, &BTreeMap::new(), &mut |directive| {
        warn(
            directive,
            &directive.words[0],
            "it does not apply to gabion_limit_req",
        );
    });
    warnings
}

/// Finds `limit_req` settings that apply where only `gabion_limit_req` is used, and that differ
/// from their prefixed counterparts.
fn unused_settings<'d>(
    block: &'d [Directive],
    above: &BTreeMap<&'d str, &'d Directive>,
    found: &mut dyn FnMut(&Directive),
) {
    let mut level = above.clone();
    let own = block.iter().filter(|d| d.words[0].contains("limit_req"));
    level.extend(own.map(|directive| (&*directive.words[0], directive)));
    if level.contains_key("gabion_limit_req") && !level.contains_key("limit_req") {
        for setting in SETTINGS.iter().filter_map(|name| level.get(name)) {
            let twin = level.get(&*format!("gabion_{}", setting.words[0]));
            if twin.is_none_or(|twin| twin.words[1..] != setting.words[1..]) {
                found(setting);
            }
        }
    }
    for directive in block.iter().filter(|d| !d.block.is_empty()) {
        unused_settings(&directive.block, &level, found);
    }
}

/// For each variable that the configuration defines, the variables that its value depends on.
fn definitions(outline: &[Directive]) -> BTreeMap<String, Vec<String>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for directive in flatten(outline) {
        let (target, inputs) = match (&*directive.words[0], &directive.words[1..]) {
            ("set" | "auth_request_set", [target, value]) => (target, variables(value)),
            ("map" | "geo" | "split_clients", [source, target]) => {
                (target, map_inputs(source, &directive.block))
            }
            _ => continue,
        };
        if let Some(name) = variables(target).pop() {
            all.entry(name).or_default().extend(inputs);
        }
    }
    all
}

/// A map's source counts unless it only chooses between other variables.
fn map_inputs(source: &str, entries: &[Directive]) -> Vec<String> {
    let (mut inputs, mut captures) = (Vec::new(), false);
    for entry in entries {
        let [pattern, value] = &entry.words[..] else {
            continue;
        };
        let named = variables(value);
        captures |= named.len() < value.matches('$').count();
        captures |= named
            .iter()
            .any(|name| pattern.contains(&format!("<{name}>")));
        inputs.extend(named);
    }
    if captures || inputs.is_empty() {
        inputs.extend(variables(source));
    }
    inputs
}

/// Warnings about shared rules whose keys mean nothing on another instance.
pub(crate) fn unshareable_keys(
    outline: &[Directive],
    catalog: &Catalog,
    settings: &Settings,
) -> Vec<String> {
    let (definitions, mut warnings) = (definitions(outline), Vec::new());
    for (bound, index) in catalog.rules.iter().zip(0..) {
        let mut open = Vec::from_iter(key_templates(catalog, index).flat_map(|t| variables(t)));
        let mut inputs = BTreeSet::new();
        while let Some(name) = open.pop() {
            if !inputs.contains(&name) {
                open.extend(definitions.get(&name).into_iter().flatten().cloned());
                inputs.insert(name);
            }
        }
        let is_apart =
            settings.is_local(&bound.rule.name, bound.zone) || inputs.contains("hostname");
        let found = PER_INSTANCE.iter().find(|name| inputs.contains(**name));
        if let (Some(variable), false) = (found, is_apart) {
            let (name, place) = (&bound.rule.name, bound.rule.place.as_ref());
            let place = place.map_or(String::new(), |place| format!(" at {place}"));
            warnings.push(format!(
                "the key of \"{name}\"{place} depends on ${variable}, which means nothing on \
                 another instance, so unrelated clients share a counter; add local"
            ));
        }
    }
    warnings
}
