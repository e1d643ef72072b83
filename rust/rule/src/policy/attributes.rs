//! Reads and prints the `attributes` section of a policy file.
//!
//! The section declares values that are derived from a request, and each has one of three kinds:
//! `client_address` finds the client behind trusted proxies, `capture` extracts a part of another
//! value, and `lookup` maps a value through a table.
//!
//! The readers add each error to `Problems` and carry on, so one load reports all mistakes. Errors
//! point at the offending value, even inside a list. Printed attributes load unchanged.

use std::fmt::Write as _;

use super::lookup;
use super::print::scalar;
use super::reader::{MapReader, Problems};
use super::yaml::{Node, Pos};
use crate::attributes::{Attribute, Attributes, Derivation, Networks};
use crate::duration::shorten;
use crate::error::RuleError;
use crate::network::Prefixes;

const KINDS: &str = "client_address, capture, lookup";
/// The prefix length of a full IPv6 address.
const WHOLE_IPV6: u8 = 128;

/// Reads `attributes: {NAME: {client_address|capture|lookup: {..}}}`. Errors go to `problems`, and
/// the result is meaningful only if there are none.
// spec: attr-1
pub(super) fn read_attributes(map: &mut MapReader<'_, '_>, problems: &Problems) -> Attributes {
    let path = map.path_of("attributes");
    let Some(node) = map.node("attributes") else {
        return Attributes::default();
    };
    let Some(entries) = node.as_map() else {
        problems.expected(node, &path, "a mapping of attributes");
        return Attributes::default();
    };
    let mut read: Vec<(Pos, Attribute)> = Vec::with_capacity(entries.len());
    for entry in entries {
        let path = format!("{path}.{}", shorten(&entry.key));
        if let Some(derivation) = read_derivation(&entry.value, &path, problems) {
            let attribute = Attribute {
                name: entry.key.clone(),
                derivation,
                place: Some(problems.place(entry.pos)),
            };
            read.push((entry.pos, attribute));
        }
    }
    let list = read
        .iter()
        .map(|(_, attribute)| attribute.clone())
        .collect();
    let errors = match Attributes::new(list) {
        Ok(attributes) => return attributes,
        Err(errors) => errors,
    };
    for (index, error) in errors {
        match read.get(index) {
            Some((pos, attribute)) => {
                let path = format!("{path}.{}", shorten(&attribute.name));
                report(problems, *pos, &path, &error);
            }
            None => report(problems, node.pos, &path, &error),
        }
    }
    Attributes::default()
}

/// Reads how one attribute is computed, which must be exactly one of the three kinds.
fn read_derivation(node: &Node, path: &str, problems: &Problems) -> Option<Derivation> {
    let mut map = MapReader::new(node, path, problems)?;
    let given = map.present(&["client_address", "capture", "lookup"]);
    let derivation = match given[..] {
        [kind] => {
            let inner = map.map(kind);
            // `map` has reported a value of the wrong type, but is silent about a key without a
            // value.
            if inner.is_none() && map.node(kind).is_none() {
                map.problem(kind, "it is empty; a mapping of keys is expected");
            }
            inner.and_then(|inner| match kind {
                "client_address" => read_client_address(inner, problems),
                "capture" => read_capture(inner, problems),
                _ => lookup::read(inner, problems),
            })
        }
        [] => {
            map.problem("", format!("its source is missing: write one of {KINDS}"));
            None
        }
        [_, second, ..] => {
            map.problem(second, format!("an attribute may have only one of {KINDS}"));
            None
        }
    };
    map.finish();
    derivation
}

/// Reads a `client_address`.
///
/// `peer` and `forwarded` name the attributes that hold the connection's address and the forwarded
/// header, and default to attributes of those names. The prefixes say how many leading bits of an
/// address identify one client, and default to all.
// spec: attr-6, attr-8
fn read_client_address(mut map: MapReader<'_, '_>, problems: &Problems) -> Option<Derivation> {
    let peer = map.text("peer").unwrap_or("peer").to_owned();
    let forwarded = map.text("forwarded").unwrap_or("forwarded").to_owned();
    let trusted = read_networks(&mut map, "trusted_proxies", problems);
    let prefix = map.u64_in("ipv6_prefix", 1..=u64::from(WHOLE_IPV6));
    let prefix = prefix.and_then(|prefix| u8::try_from(prefix).ok());
    let ipv4_prefix = map.u64_in("ipv4_prefix", 1..=u64::from(Prefixes::WHOLE.ipv4));
    map.finish();
    let ipv4_prefix = ipv4_prefix.and_then(|prefix| u8::try_from(prefix).ok());
    Some(Derivation::ClientAddress {
        peer,
        forwarded,
        trusted_proxies: trusted?,
        ipv4_prefix: ipv4_prefix.unwrap_or(Prefixes::WHOLE.ipv4),
        ipv6_prefix: prefix.unwrap_or(WHOLE_IPV6),
    })
}

/// Reads one network or a list of them, reporting each invalid entry at its own position. An absent
/// key gives an empty set.
// spec: attr-3
pub(crate) fn read_networks(
    map: &mut MapReader<'_, '_>,
    key: &'static str,
    problems: &Problems,
) -> Option<Networks> {
    let path = map.path_of(key);
    let node = map.node(key);
    let texts = map.texts(key).unwrap_or_default();
    let items = node.and_then(Node::as_list).unwrap_or_default();
    if !items.is_empty() && items.len() != texts.len() {
        return None; // An entry of the wrong type was already reported.
    }
    let errors = match Networks::parse(key, &texts) {
        Ok(networks) => return Some(networks),
        Err(errors) => errors,
    };
    for (index, error) in errors {
        // There is no item for a single scalar, or for an error about the whole list.
        match items.get(index) {
            Some(item) => report(problems, item.pos, &format!("{path}[{index}]"), &error),
            None => report(
                problems,
                node.map_or(map.pos(), |node| node.pos),
                &path,
                &error,
            ),
        }
    }
    None
}

fn read_capture(mut map: MapReader<'_, '_>, problems: &Problems) -> Option<Derivation> {
    let from = map.required_text("from");
    let pattern = map.required_text("pattern");
    let pos = map
        .node("pattern")
        .map_or_else(|| map.pos(), |node| node.pos);
    let path = map.path_of("pattern");
    map.finish();
    // Without `from`, which was already reported, a stand-in lets the pattern be checked too.
    match Derivation::capture(from.unwrap_or("-"), pattern?) {
        Ok(_) if from.is_none() => None,
        Ok(capture) => Some(capture),
        Err(error) => {
            report(problems, pos, &path, &error);
            None
        }
    }
}

/// Reports a [`RuleError`] at a position, keeping its spelling suggestion.
pub(super) fn report(problems: &Problems, pos: Pos, path: &str, error: &RuleError) {
    let (message, suggestion) = match error {
        RuleError::UnknownWord {
            text,
            known,
            suggestion,
            ..
        } => (format!("{text} is not one of: {known}"), suggestion.clone()),
        _ => (error.to_string(), None),
    };
    problems.report(problems.place(pos), path, message, suggestion);
}

/// Prints the `attributes:` section, or an empty string if there are none. A *preset* is a built-in
/// list of networks, such as `preset:cloudflare`. If it can become outdated, it gets a comment with
/// its date.
pub fn attributes_to_yaml(attributes: &Attributes) -> String {
    let mut out = String::new();
    if !attributes.is_empty() {
        out.push_str("attributes:\n");
    }
    for attribute in attributes.iter() {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "  {}:", scalar(&attribute.name));
        match &attribute.derivation {
            Derivation::ClientAddress {
                peer,
                forwarded,
                trusted_proxies,
                ipv4_prefix,
                ipv6_prefix,
            } => {
                let _ = writeln!(out, "    client_address:");
                let _ = writeln!(out, "      peer: {}", scalar(peer));
                let _ = writeln!(out, "      forwarded: {}", scalar(forwarded));
                for (name, as_of) in trusted_proxies.dated_presets() {
                    let _ = writeln!(out, "      # preset:{name} as published on {as_of}");
                }
                let entries = trusted_proxies.entries().iter();
                let entries: Vec<String> = entries.map(|entry| scalar(entry)).collect();
                let _ = writeln!(out, "      trusted_proxies: [{}]", entries.join(", "));
                if *ipv4_prefix != Prefixes::WHOLE.ipv4 {
                    let _ = writeln!(out, "      ipv4_prefix: {ipv4_prefix}");
                }
                if *ipv6_prefix != WHOLE_IPV6 {
                    let _ = writeln!(out, "      ipv6_prefix: {ipv6_prefix}");
                }
            }
            Derivation::Capture { from, pattern } => {
                let pattern = scalar(&String::from_utf8_lossy(&pattern.text()));
                let from = scalar(from);
                let _ = writeln!(out, "    capture: {{from: {from}, pattern: {pattern}}}");
            }
            Derivation::Lookup { from, values } => lookup::print(&mut out, from, values),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::parse_limits;
    use proptest::prelude::*;

    const EXAMPLE: &str = r#"
attributes:
  client_ip:
    client_address:
      trusted_proxies: [127.0.0.1, "::1", 10.0.0.0/8, "preset:cloudflare"]
      ipv4_prefix: 24
      ipv6_prefix: 64
  peer_ip:
    client_address: {peer: other, forwarded: xff, trusted_proxies: 127.0.0.1}
  registry_id:
    capture: {from: path, pattern: "/packages/*/{}/*"}
  group:
    lookup: {from: registry_id, values: {"42": acme, "43": acme, 7: "umbrella: x"}}
limits: []
"#;

    fn attributes(yaml: &str) -> Attributes {
        let read = parse_limits("p.yaml", yaml);
        read.unwrap_or_else(|e| panic!("{e:?}")).attributes
    }

    fn without_places(attributes: &Attributes) -> Vec<Attribute> {
        let all = attributes.iter().cloned();
        all.map(|one| Attribute { place: None, ..one }).collect()
    }

    #[test]
    fn every_kind_is_read_and_printed_back() {
        let read = attributes(EXAMPLE);
        let names: Vec<&str> = read.iter().map(|a| a.name.as_str()).collect();
        assert_eq!(names, ["client_ip", "peer_ip", "registry_id", "group"]);
        let place = read.iter().next().unwrap().place.clone().unwrap();
        assert_eq!(place.to_string(), "p.yaml:3:3");
        let printed = attributes_to_yaml(&read);
        assert!(
            printed.contains("# preset:cloudflare as published on 20"),
            "{printed}"
        );
        let again = attributes(&format!("{printed}limits: []\n"));
        assert_eq!(without_places(&again), without_places(&read), "{printed}");
        assert_eq!(attributes_to_yaml(&Attributes::default()), "");
    }

    fn errors(yaml: &str) -> Vec<String> {
        let read = parse_limits("p.yaml", &format!("limits: []\nattributes:\n{yaml}"));
        read.unwrap_err().iter().map(ToString::to_string).collect()
    }

    const ERRORS: [(&str, &str); 21] = [
        (
            "  a: {client_address: {trusted_proxies: [::1, 10.0.0.1/8]}}",
            "p.yaml:3:47: attributes.a.client_address.trusted_proxies[1]: \
                 trusted_proxies=10.0.0.1/8: host bits are set: \
             the network is 10.0.0.0/8, the host 10.0.0.1; write one of the two",
        ),
        (
            "  a: {client_address: {trusted_proxies: ['preset:cloudflair']}}",
            "did you mean preset:cloudflare?",
        ),
        (
            "  a: {client_address: {trusted_proxy: []}}",
            "p.yaml:3:24: attributes.a.client_address.trusted_proxy: unknown key; \
                 did you mean trusted_proxies?",
        ),
        (
            "  a: {client_address: {ipv6_prefix: 0}}",
            "attributes.a.client_address.ipv6_prefix: 0 is outside 1 to 128",
        ),
        (
            "  a: {client_address: {trusted_proxies: [{}]}}",
            "expected a single value",
        ),
        (
            "  a: {client_address: }",
            "attributes.a.client_address: it is empty",
        ),
        (
            "  a: {capture: {from: path}}",
            "attributes.a.capture.pattern: this key is required",
        ),
        (
            "  a: {capture: {pattern: '{}'}}",
            "attributes.a.capture.from: this key is required",
        ),
        (
            "  a: {capture: {from: path, pattern: '/x'}}",
            "write {} once",
        ),
        (
            "  a: {capture: {from: a, pattern: '{}'}}",
            "p.yaml:3:3: attributes.a: ",
        ),
        (
            "  a: {lookup: {from: path}}",
            "attributes.a.lookup.values: this key is required",
        ),
        (
            "  a: {lookup: {from: path, values: {}}}",
            "a lookup must have 1 to 100000",
        ),
        (
            "  a: {lookup: {from: path, values: {x: }}}",
            "attributes.a.lookup.values.x: expected a single value, found nothing",
        ),
        (
            "  a: {lookup: {from: path, values: {x: ''}}}",
            "p.yaml:3:37: attributes.a.lookup.values.x: ",
        ),
        (
            "  a: {lookup: {from: path, values: [x]}}",
            "expected a mapping of values",
        ),
        ("  a: {}", "write one of client_address, capture, lookup"),
        ("  a: {captures: {}}", "did you mean capture?"),
        (
            "  a: {lookup: {from: x, values: {a: b}}, capture: {}}",
            "an attribute may have only one of",
        ),
        ("  a:", "attributes.a: "),
        ("  - a", "expected a mapping of attributes"),
        (
            "  '': {capture: {from: path, pattern: '{}'}}",
            "a name must have 1 to 1024 bytes",
        ),
    ];

    #[test]
    fn every_error_has_a_location_and_advice() {
        for (yaml, expected) in ERRORS {
            let found = errors(yaml);
            assert!(
                found.iter().any(|e| e.contains(expected)),
                "{yaml}: {found:#?}"
            );
        }
    }

    #[test]
    fn all_errors_are_reported_together() {
        let found = errors(
            "  a: {client_address: {trusted_proxies: [x, ::1, y]}}\n  b: {capture: {from: a}}",
        );
        assert_eq!(found.len(), 3, "{found:#?}");
    }

    proptest! {
        #[test]
        fn printed_attributes_load_unchanged(
            name in "[ -~é]{1,8}", from in "[ -~]{1,8}", before in "[ -~é]{0,8}",
            key in "[ -~\u{85}]{1,8}", value in "\\PC{1,8}"
        ) {
            let pattern = format!("{}/{{}}/*", before.replace("{}", ""));
            let Ok(capture) = Derivation::capture(&from, &pattern) else { return Ok(()) };
            let lookup = Derivation::Lookup {
                from: from.clone(),
                values: crate::attributes::LookupTable::new([(&*key, &*value)]).unwrap(),
            };
            let list = [(name.clone(), capture), (format!("{name}2"), lookup)]
                .map(|(name, derivation)| Attribute { name, derivation, place: None })
                .to_vec();
            let Ok(built) = Attributes::new(list) else { return Ok(()) };
            let printed = attributes_to_yaml(&built);
            let again = attributes(&format!("{printed}limits: []\n"));
            prop_assert_eq!(without_places(&again), without_places(&built), "{}", printed);
        }
    }
}
