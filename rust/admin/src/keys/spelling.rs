//! Spells a key that an operator has typed as requests spell it. Keys are hashed, so a ban under
//! any other spelling would silently stop nobody.
//!
//! If the key has been counted as it is typed, a command uses that spelling. Otherwise it uses the
//! spelling that a request would have: an address in its canonical form and cut to the rule's
//! prefix, `host` in lower case, and `method` in capitals. An IPv4 address means its IPv4-mapped
//! form if only that form has been counted. nginx tells the [`KeyForm`] of a variable by following
//! it through `map` and `set` to `$binary_remote_addr`, `$remote_addr` or `$gabion_client_network`.
//!
//! A value that no request can have is refused (see [`mistake`]). So is a ban under a rule that is
//! disabled, has `mode: deny`, or has conditions that follow from the key and exclude it (see
//! [`super::effect`]). A dry run takes the ban, and the answer says that it denies nothing.
// defines: ban-20

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gabion_observe::key_id::id_in;
use gabion_rule::Matching;
use gabion_rule::address_keys::counted_network;
use gabion_rule::lists::entries_of;
use gabion_rule::network::{Network, Prefixes};

use crate::instance::Limit;
use crate::service::Admin;
use crate::service::KeyForm;
use crate::service::query::Descriptor;

impl KeyForm {
    /// What requests have as the entry `name` of a rule's key. The policy knows that for a derived
    /// attribute. Otherwise the adapter may know, and failing that the name decides.
    ///
    /// `Any` means that nothing is known. `is_always` says that every request has an address there,
    /// so that any other value is a mistake.
    fn of(admin: &dyn Admin, limit: &Limit<'_>, name: &[u8]) -> KeyForm {
        let Some(rule) = limit.rule else {
            return KeyForm::Any;
        };
        let derived = admin.rules().scope(rule).named(name);
        if let (Some(attribute), Matching::Request) = (derived, rule.matching) {
            return match Prefixes::of(&attribute.derivation) {
                Some(prefixes) => KeyForm::Address {
                    prefixes,
                    is_always: true,
                },
                None => KeyForm::Any,
            };
        }
        admin.key_form(limit.index, name).unwrap_or(match name {
            b"remote_address" | b"peer" => KeyForm::Address {
                prefixes: Prefixes::WHOLE,
                is_always: false,
            },
            b"host" => KeyForm::Host,
            b"method" => KeyForm::Method,
            _ => KeyForm::Any,
        })
    }

    /// Rewrites a typed value as a request would have it. Under a rule that counts by /24,
    /// `10.1.2.3` becomes `10.1.2.0/24`. A wider network stays as wide, so that `mistake` can
    /// refuse it.
    fn spell(self, value: &[u8]) -> Vec<u8> {
        let text = String::from_utf8_lossy(value);
        match (self, text.parse::<Network>()) {
            (KeyForm::Address { prefixes, .. }, Ok(network)) => {
                let counted = prefixes.network(network.first());
                let length = counted.length().min(network.length());
                Network::of(network.first(), length).to_string().into()
            }
            // This may be a key that the proxy has cut to a network, so it gets the canonical form.
            (KeyForm::Any, Ok(network)) if is_usual_ipv6_network(network) => {
                network.to_string().into()
            }
            (KeyForm::Host, _) => value.to_ascii_lowercase(),
            (KeyForm::Method, _) => value.to_ascii_uppercase(),
            _ => value.to_vec(),
        }
    }

    /// Why no request can have this value, which [`KeyForm::spell`] gave; `None` if one can.
    ///
    /// `unix:` is no mistake, because it is the address of a client on a Unix socket.
    fn mistake(self, value: &str) -> Option<String> {
        let is_key = match (self, value.parse::<Network>()) {
            (KeyForm::Address { prefixes, .. }, Ok(network)) => {
                let first = network.first();
                prefixes.network(first) == network || counted_network(first) == network
            }
            // The key is a constant, or has more text beside the address.
            (KeyForm::NoAddress, Ok(_)) => {
                return Some(format!(
                    "no key of that rule is just an address; copy one from its list, or name \
                     {value} without a rule, as a client"
                ));
            }
            // The rule's prefix is unknown, so a single address or a usual IPv6 network may be a
            // key.
            (_, Ok(network)) => !value.contains('/') || is_usual_ipv6_network(network),
            (
                KeyForm::Address {
                    is_always: true, ..
                },
                Err(_),
            ) if value != "unix:" => {
                return Some(format!("{value:?} is not an address"));
            }
            (_, Err(_)) => return malformed_address(value),
        };
        if is_key {
            return None;
        }
        Some(format!(
            "{value} is a network of several keys; name it without a rule, as a client"
        ))
    }
}

/// Whether a proxy may count IPv6 clients by a network of this size, which is then a single key.
fn is_usual_ipv6_network(network: Network) -> bool {
    network.first().is_ipv6() && matches!(network.length(), 48 | 56 | 64)
}

/// Reports a value that is no valid address but looks like one, such as `10.0.0.256` or
/// `10.0.0.1/99`.
fn malformed_address(value: &str) -> Option<String> {
    let is_malformed = match value.split_once('/') {
        Some((address, _)) => address.parse::<IpAddr>().is_ok(),
        None => {
            let mut parts = value.trim().split('.');
            parts.clone().count() == 4 && parts.all(|part| part.parse::<u16>().is_ok())
        }
    };
    is_malformed.then(|| format!("{value:?} is not an address"))
}

/// The entries as a request would have them. A value that ends in an id (a key's hash) is kept.
pub(crate) fn usual(admin: &dyn Admin, limit: &Limit<'_>, entries: &Descriptor) -> Descriptor {
    let mut entries = entries.clone();
    for (name, value) in &mut entries {
        if id_in(value).is_none() {
            *value = KeyForm::of(admin, limit, name).spell(value);
        }
    }
    entries
}

/// Reports a value that no request can have, because the attribute `name` comes from a lookup table
/// and no entry of that table has the value.
fn not_in_lookup(admin: &dyn Admin, limit: &Limit<'_>, name: &[u8], value: &str) -> Option<String> {
    if limit.rule?.matching != Matching::Request {
        return None;
    }
    let lookup = admin.rules().scope(limit.rule?).named(name)?;
    let entries = entries_of(lookup)?;
    // If only a part of the list has loaded, the value may be in the rest.
    if entries.is_partial() || entries.values().any(|listed| listed == value.as_bytes()) {
        return None;
    }
    Some(format!(
        "no entry of lookup {} has that value; write it as the list does",
        lookup.name
    ))
}

/// Why no request can have these entries, which [`usual`] gave; `None` if one can.
pub(crate) fn mistake(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    entries: &Descriptor,
) -> Option<String> {
    entries
        .iter()
        // Envoy's `masked_remote_address` is itself a network, and an id is not a request's value.
        .filter(|(name, value)| !name.starts_with(b"masked") && id_in(value).is_none())
        .find_map(|(name, value)| {
            let value = str::from_utf8(value).ok()?;
            let mistake = KeyForm::of(admin, limit, name).mistake(value);
            mistake.or_else(|| not_in_lookup(admin, limit, name, value))
        })
}

/// Writes addresses as their bytes, as nginx's `$binary_remote_addr` has them.
pub(crate) fn with_binary_addresses(entries: &Descriptor) -> Descriptor {
    let mut entries = entries.clone();
    for (_, value) in &mut entries {
        match String::from_utf8_lossy(value).parse() {
            Ok(IpAddr::V4(address)) => *value = address.octets().into(),
            Ok(IpAddr::V6(address)) => *value = address.octets().into(),
            Err(_) => {}
        }
    }
    entries
}

/// An IPv6 client is counted by its address, or by its network of one of these lengths.
pub(crate) const IPV6_PREFIXES: [u32; 4] = [128, 64, 56, 48];

/// Writes IPv6 addresses, or their networks, as proxies do: in lower case, and as short as can be.
pub(crate) fn respelt_ipv6(entries: &Descriptor, length: u32) -> Descriptor {
    let mut entries = entries.clone();
    for (_, value) in &mut entries {
        let Ok(address) = String::from_utf8_lossy(value).parse::<Ipv6Addr>() else {
            continue;
        };
        let network = Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << (128 - length)));
        *value = match length {
            128 => address.to_string().into_bytes(),
            _ => format!("{network}/{length}").into_bytes(),
        };
    }
    entries
}

/// Writes IPv4 addresses as a listener for both families has them.
pub(crate) fn mapped_ipv4(entries: &Descriptor) -> Descriptor {
    let mut entries = entries.clone();
    for (_, value) in &mut entries {
        if let Ok(address) = String::from_utf8_lossy(value).parse::<Ipv4Addr>() {
            *value = address.to_ipv6_mapped().to_string().into_bytes();
        }
    }
    entries
}
