//! Spells a key that an operator has typed as requests spell it. spec: ban-20

use std::net::IpAddr;

use gabion_rule::Matching;
use gabion_rule::lists::entries_of;
use gabion_rule::network::{Network, Prefixes};

use super::known::id_in;
use super::{Admin, Descriptor};
use crate::instance::Limit;

/// What requests have as one value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// The client's address, or its network.
    Address {
        /// The lengths of that.
        prefixes: Prefixes,
        /// Whether no request has anything else.
        is_always: bool,
    },
    /// A host name, in lower case.
    Host,
    /// A method, in capitals.
    Method,
    /// A constant, or an address with more text.
    NoAddress,
    /// Nothing is known.
    Any,
}

impl KeyForm {
    fn of<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, name: &[u8]) -> KeyForm {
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

    fn spell(self, value: &[u8]) -> Vec<u8> {
        let text = String::from_utf8_lossy(value);
        match (self, text.parse::<Network>()) {
            (KeyForm::Address { prefixes, .. }, Ok(network)) => {
                let counted = prefixes.network(network.first());
                let length = counted.length().min(network.length());
                Network::of(network.first(), length).to_string().into()
            }
            (KeyForm::Any, Ok(network)) if is_usual_ipv6_network(network) => {
                network.to_string().into()
            }
            (KeyForm::Host, _) => value.to_ascii_lowercase(),
            (KeyForm::Method, _) => value.to_ascii_uppercase(),
            _ => value.to_vec(),
        }
    }

    /// Why no request has a value that [`KeyForm::spell`] gave.
    fn mistake(self, value: &str) -> Option<String> {
        let is_key = match (self, value.parse::<Network>()) {
            (KeyForm::Address { prefixes, .. }, Ok(network)) => {
                prefixes.network(network.first()) == network
            }
            (KeyForm::NoAddress, Ok(_)) => {
                return Some(format!(
                    "no key of that rule is just an address; copy one from its list, or name \
                     {value} without a rule, as a client"
                ));
            }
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

/// A proxy may count IPv6 clients by such networks.
fn is_usual_ipv6_network(network: Network) -> bool {
    network.first().is_ipv6() && matches!(network.length(), 48 | 56 | 64)
}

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

/// The entries as a request would have them.
pub(super) fn usual<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    entries: &Descriptor,
) -> Descriptor {
    let mut entries = entries.clone();
    for (name, value) in &mut entries {
        if id_in(value).is_none() {
            *value = KeyForm::of(admin, limit, name).spell(value);
        }
    }
    entries
}

/// Says that `name` is a lookup which gives no key this value, if that is so.
fn not_in_lookup<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    name: &[u8],
    value: &str,
) -> Option<String> {
    if limit.rule?.matching != Matching::Request {
        return None;
    }
    let lookup = admin.rules().scope(limit.rule?).named(name)?;
    let entries = entries_of(lookup)?;
    if entries.is_partial() || entries.values().any(|own| own == value.as_bytes()) {
        return None;
    }
    Some(format!(
        "no entry of lookup {} has that value; write it as the list does",
        lookup.name
    ))
}

/// Why no request can have entries that [`usual`] gave.
pub(super) fn mistake<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    entries: &Descriptor,
) -> Option<String> {
    entries
        .iter()
        .filter(|(name, value)| !name.starts_with(b"masked") && id_in(value).is_none())
        .find_map(|(name, value)| {
            let value = str::from_utf8(value).ok()?;
            let mistake = KeyForm::of(admin, limit, name).mistake(value);
            mistake.or_else(|| not_in_lookup(admin, limit, name, value))
        })
}
