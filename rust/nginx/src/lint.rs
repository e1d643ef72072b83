//! Warnings about a configuration that nginx accepts, but that does not do what its author meant.

use std::collections::{BTreeMap, BTreeSet};

use gabion::rule::internal::shared_ban;
use gabion::rule::Matching;

use crate::catalog::{Bound, Catalog};
use crate::settings::Settings;
use crate::stock::Family;
use crate::words::variables;

pub(crate) mod bypass;
pub(crate) mod dry_run;
pub(crate) mod idle;
pub(crate) mod mistakes;
pub(crate) mod outline;
pub(crate) mod passwords;
pub(crate) mod timing;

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

fn flatten(block: &[Directive]) -> Vec<&Directive> {
    let below = block.iter().flat_map(|directive| flatten(&directive.block));
    block.iter().chain(below).collect()
}

fn zone_of(directive: &Directive) -> Option<&str> {
    let mut words = directive.words.iter();
    let named = words.find_map(|word| word.strip_prefix("zone=")?.split(':').next());
    named.or(directive.words.get(1).map(String::as_str))
}

/// Warnings about a family's directives and variable where they lack the `gabion_` prefix.
pub(crate) fn missed_prefixes(
    outline: &[Directive],
    family: Family,
    gossips: bool,
) -> BTreeSet<String> {
    let (all, mut warnings) = (flatten(outline), BTreeSet::new());
    let named = |name: &'static str| all.iter().copied().filter(move |d| d.words[0] == name);
    let zones = |name| BTreeSet::from_iter(named(name).filter_map(zone_of));
    let (our_limit, our_zone) = (family.directives()[0], family.zone_directive());
    let (their_limit, their_zone) = (family.name(), unprefixed(our_zone));
    let (ours, theirs, used) = (zones(our_zone), zones(their_zone), zones(our_limit));
    let mut warn = |directive: &Directive, name: &str, effect: &str| {
        let place = &directive.place;
        warnings.insert(format!(
            "\"{name}\" at {place} lacks the gabion_ prefix, so {effect}"
        ));
    };
    for directive in named(their_zone) {
        let zone = zone_of(directive).unwrap_or_default();
        if used.contains(zone) && !ours.contains(zone) {
            warn(directive, their_zone, &format!("{our_limit} cannot use it"));
        } else if gossips {
            let effect = "it is not shared; add the prefix, and local if that is intended";
            warn(directive, their_zone, effect);
        }
    }
    for directive in named(their_limit) {
        if zone_of(directive).is_some_and(|zone| ours.contains(zone) && !theirs.contains(zone)) {
            warn(
                directive,
                their_limit,
                &format!("it cannot use a {our_zone}"),
            );
        }
    }
    if named(their_limit).next().is_none() {
        let status = format!("${their_limit}_status");
        let reads = |word: &String| variables(word).iter().any(|v| *v == status[1..]);
        for directive in all.iter().filter(|d| d.words.iter().any(reads)) {
            warn(directive, &status, "it is always empty");
        }
    }
    unused_settings(outline, family, &BTreeMap::new(), &mut |directive| {
        warn(
            directive,
            &directive.words[0],
            &format!("it does not apply to {our_limit}"),
        );
    });
    warnings
}

fn unprefixed(directive: &str) -> &str {
    directive.trim_start_matches("gabion_")
}

/// Finds nginx's settings that apply where only the prefixed limit is used, and that differ from
/// their prefixed counterparts.
fn unused_settings<'d>(
    block: &'d [Directive],
    family: Family,
    above: &BTreeMap<&'d str, &'d Directive>,
    found: &mut dyn FnMut(&Directive),
) {
    let (mut level, [limit, settings @ ..]) = (above.clone(), family.directives());
    let own = block.iter().filter(|d| d.words[0].contains(family.name()));
    level.extend(own.map(|directive| (&*directive.words[0], directive)));
    if level.contains_key(limit) && !level.contains_key(family.name()) {
        for name in settings {
            let differs = |theirs: &&&Directive| {
                level
                    .get(name)
                    .is_none_or(|ours| ours.words[1..] != theirs.words[1..])
            };
            level
                .get(unprefixed(name))
                .filter(differs)
                .inspect(|theirs| found(theirs));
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

    /// The variables that nginx reads to compute each value. `auth_request_set` has its own time.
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

    fn new(outline: &[Directive], inputs: impl Fn(&Directive) -> Vec<String>) -> Self {
        let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for directive in flatten(outline) {
            let target = match (&*directive.words[0], &directive.words[1..]) {
                ("set" | "auth_request_set", [target, _]) => target,
                ("map" | "geo" | "split_clients", [_, target]) => target,
                _ => continue,
            };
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

/// The templates that a rule's keys come from.
fn key_templates(catalog: &Catalog, rule: u16) -> impl Iterator<Item = &String> {
    let bound = &catalog.rules[usize::from(rule)];
    let is_key = |name: &str| {
        let mut parts = bound.rule.descriptors.iter();
        parts.any(|part| *part.key == *name.as_bytes())
    };
    let attributes = catalog.sources.iter();
    let attributes = attributes.filter(move |s| bound.bindings.is_empty() && is_key(&s.name));
    let bindings = bound.bindings.iter().map(|binding| &binding.template);
    bindings.chain(attributes.map(|source| &source.template))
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
    let definitions = Definitions::of_values(outline);
    let mut warnings = Vec::new();
    for (bound, index) in catalog.rules.iter().zip(0..) {
        let keys = key_templates(catalog, index).flat_map(|template| variables(template));
        let inputs = definitions.inputs(keys.collect());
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

/// Warnings about directives that ban a counter which clients share.
pub(crate) fn shared_bans(catalog: &Catalog) -> Vec<String> {
    let is_shared = |bound: &Bound| {
        let mut inputs = bound.bindings.iter().flat_map(|b| variables(&b.template));
        bound.fallback.is_some() || inputs.all(|name| shared_ban::is_of_resource(name.as_bytes()))
    };
    let banning = catalog.rules.iter().zip(0..).filter(|(bound, at)| {
        !bound.bindings.is_empty() && catalog.table.extensions(*at).ban_seconds.is_some()
    });
    let shared = banning.map(|(bound, _)| bound).filter(|own| is_shared(own));
    shared
        .map(|bound| shared_ban::notice(&bound.rule).to_string())
        .collect()
}

/// A warning if there is a `gabion_rules_file`, and no level applies any of its rules.
pub(crate) fn unused_rules_file(settings: &Settings) -> Option<String> {
    let named = &settings.named;
    let mut rules = settings.file_rules.iter();
    let is_used =
        rules.any(|rule| named.domains.contains(&rule.domain) || named.rules.contains(&rule.name));
    let first = settings.file_rules.first().filter(|_| !is_used)?;
    let remedy = match first.matching {
        Matching::Request => format!("gabion_domain {}", first.domain),
        _ => format!("gabion_limit {}", first.name),
    };
    Some(format!(
        "the rules of \"gabion_rules_file\" limit nobody; add {remedy} to a server"
    ))
}
