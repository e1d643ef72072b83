//! The section `attributes` of a policy file, which declares values that are derived from a
//! request.

use serde::{Deserialize, Serialize};

use super::cursor::Cursor;
use super::lookup::LookupConfig;
use super::values::{Entries, Number};
use crate::attributes::{Attribute, Attributes, Derivation};
use crate::config::patterns::TrustedProxies;
use crate::network::Prefixes;

const KINDS: &str = "client_address, capture, lookup, normalize";

/// One derived attribute, which must have exactly one of the keys.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct AttributeConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    client_address: Option<ClientAddressConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<CaptureConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lookup: Option<LookupConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    normalize: Option<NormalizeConfig>,
}

/// See [`Derivation::Normalize`].
#[derive(Debug, Deserialize, Serialize)]
struct NormalizeConfig {
    from: String,
}

/// See [`Derivation::ClientAddress`].
// spec: attr-6, attr-8
#[derive(Debug, Deserialize, Serialize)]
#[serde(default)]
struct ClientAddressConfig {
    peer: String,
    forwarded: String,
    trusted_proxies: TrustedProxies,
    #[serde(skip_serializing_if = "Option::is_none")]
    ipv4_prefix: Option<Number<1, 32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ipv6_prefix: Option<Number<1, 128>>,
}

impl Default for ClientAddressConfig {
    fn default() -> Self {
        ClientAddressConfig {
            peer: "peer".to_owned(),
            forwarded: "forwarded".to_owned(),
            trusted_proxies: TrustedProxies::default(),
            ipv4_prefix: None,
            ipv6_prefix: None,
        }
    }
}

/// See [`Derivation::Capture`]. The pattern stays text, because `from` decides how it is read.
#[derive(Debug, Deserialize, Serialize)]
struct CaptureConfig {
    from: String,
    pattern: String,
}

/// Builds the attributes that were read from `section`. The result is meaningful only if no error
/// was reported.
// spec: attr-1
pub(super) fn build(configs: Entries<AttributeConfig>, section: &Cursor<'_, '_>) -> Attributes {
    let mut attributes = Vec::new();
    let mut origins = Vec::new();
    for ((name, config), (pos, at)) in configs.0.into_iter().zip(section.entries()) {
        if let Some(derivation) = config.build(&at) {
            let place = Some(at.problems.place(pos));
            attributes.push(Attribute {
                name,
                derivation,
                place,
            });
            origins.push((pos, at));
        }
    }
    Attributes::new(attributes).unwrap_or_else(|errors| {
        for (index, error) in errors {
            match origins.get(index) {
                Some((pos, at)) => at.report_at(*pos, error.to_string()),
                None => section.report(error.to_string()),
            }
        }
        Attributes::default()
    })
}

impl AttributeConfig {
    fn build(self, at: &Cursor<'_, '_>) -> Option<Derivation> {
        match (
            self.client_address,
            self.capture,
            self.lookup,
            self.normalize,
        ) {
            (Some(client), None, None, None) => Some(client.build()),
            (None, Some(capture), None, None) => at
                .follow("capture.pattern")
                .keep(Derivation::capture(&capture.from, &capture.pattern)),
            (None, None, Some(lookup), None) => lookup.build(&at.key("lookup")),
            (None, None, None, Some(NormalizeConfig { from })) => {
                Some(Derivation::Normalize { from })
            }
            (None, None, None, None) => {
                at.report(format!(
                    "its source is missing: write one of {KINDS}, with its keys"
                ));
                None
            }
            _ => {
                at.report(format!("an attribute may have only one of {KINDS}"));
                None
            }
        }
    }

    pub(super) fn of(derivation: &Derivation) -> AttributeConfig {
        let mut config = AttributeConfig::default();
        match derivation {
            Derivation::ClientAddress {
                peer,
                forwarded,
                trusted_proxies,
                ipv4_prefix,
                ipv6_prefix,
            } => {
                config.client_address = Some(ClientAddressConfig {
                    peer: peer.clone(),
                    forwarded: forwarded.clone(),
                    trusted_proxies: TrustedProxies(trusted_proxies.clone()),
                    ipv4_prefix: unless_whole(*ipv4_prefix),
                    ipv6_prefix: ipv6_prefix.map(|bits| Number(bits.into())),
                });
            }
            Derivation::Capture { from, pattern } => {
                config.capture = Some(CaptureConfig {
                    from: from.clone(),
                    pattern: String::from_utf8_lossy(&pattern.text()).into_owned(),
                });
            }
            Derivation::Normalize { from } => {
                config.normalize = Some(NormalizeConfig { from: from.clone() });
            }
            Derivation::Lookup { from, values } => {
                config.lookup = Some(LookupConfig::of(from, values))
            }
        }
        config
    }
}

impl ClientAddressConfig {
    fn build(self) -> Derivation {
        let ipv4_prefix = self.ipv4_prefix.and_then(|bits| u8::try_from(bits.0).ok());
        let ipv6_prefix = self.ipv6_prefix.and_then(|bits| u8::try_from(bits.0).ok());
        Derivation::ClientAddress {
            peer: self.peer,
            forwarded: self.forwarded,
            trusted_proxies: self.trusted_proxies.0,
            ipv4_prefix: ipv4_prefix.unwrap_or(Prefixes::WHOLE.ipv4),
            ipv6_prefix,
        }
    }
}

/// A prefix length, unless it is the default, which keeps all `BITS` of an address.
fn unless_whole<const BITS: u64>(prefix: u8) -> Option<Number<1, BITS>> {
    let prefix = u64::from(prefix);
    (prefix != BITS).then_some(Number(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Policy, parse_limits, policy_to_yaml};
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

    fn print(attributes: &Attributes) -> String {
        let policy = Policy {
            attributes: attributes.clone(),
            ..Policy::default()
        };
        policy_to_yaml(&policy).unwrap()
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
        let printed = print(&read);
        assert!(
            printed.contains("# preset:cloudflare as published on 20"),
            "{printed}"
        );
        let again = attributes(&printed);
        assert_eq!(without_places(&again), without_places(&read), "{printed}");
        assert_eq!(print(&Attributes::default()), "limits: []\n");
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
            "attributes.a: its source is missing",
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
            "lookup.values: expected a mapping, found a list",
        ),
        ("  a: {}", "write one of client_address, capture, lookup"),
        ("  a: {captures: {}}", "did you mean capture?"),
        (
            "  a: {lookup: {from: x, values: {a: b}}, client_address: {}}",
            "an attribute may have only one of",
        ),
        ("  a:", "attributes.a: "),
        ("  - a", "attributes: expected a mapping, found a list"),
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
    fn the_errors_of_several_attributes_are_reported_together() {
        let found = errors("  a: {capture: {from: path, pattern: x}}\n  b: {lookup: {from: a}}");
        assert_eq!(found.len(), 2, "{found:#?}");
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
            let printed = print(&built);
            let again = attributes(&printed);
            prop_assert_eq!(without_places(&again), without_places(&built), "{}", printed);
        }
    }
}
