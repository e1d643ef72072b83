//! Converts between the values that nginx counts and their text in the admin API.
//!
//! The two differ mainly for `$binary_remote_addr`, whose 4 or 16 bytes an operator reads and types
//! as an IP address. Decoding must give the bytes that requests have, or the hash would name
//! another counter.

use std::fmt::Write as _;
use std::net::IpAddr;

use arrayvec::{ArrayString, ArrayVec};
use gabion_admin::api::KeyForm;
use gabion_observe::sampling::text::{Formatter, Text, unescape};
use gabion_pipeline::Entry;
use gabion_rule::address_keys::{AddressForm, is_subscriber};
use gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
use gabion_rule::network::{Prefixes, address_in};

use crate::admin::report::View;
use crate::config::addresses::{BINARY_ADDRESS, sole_variable};
use crate::config::catalog::Catalog;
use crate::config::words::variables;

/// The template from which a rule takes `key`.
///
/// A rule's own templates (its bindings) come first. Otherwise `key` is an attribute, such as
/// `path`, whose template (its source) all rules share.
pub(crate) fn template_of<'c>(catalog: &'c Catalog, rule: usize, key: &[u8]) -> Option<&'c str> {
    let bindings = catalog.rules.get(rule)?.bindings.iter();
    let bindings = bindings.map(|b| (&b.key, &b.template));
    let mut all = bindings.chain(catalog.sources.iter().map(|s| (&s.name, &s.template)));
    let (_, template) = all.find(|(name, _)| name.as_bytes() == key)?;
    Some(template)
}

/// How a rule counts an address in `key`.
fn address_form(catalog: &Catalog, rule: usize, key: &[u8]) -> Option<AddressForm> {
    let rule = &catalog.rules.get(rule)?.rule;
    let position = rule.descriptors.iter().position(|part| part.key == key)?;
    rule.address_forms.get(position).copied()
}

/// Whether `value`, which a rule counts as `key`, is the bytes of `$binary_remote_addr`.
fn is_binary_address(catalog: &Catalog, rule: usize, key: &[u8], value: &[u8]) -> bool {
    let name = template_of(catalog, rule, key).and_then(sole_variable);
    // A subscriber's network is text, which can have 16 bytes too.
    let is_text = match address_form(catalog, rule, key) {
        Some(AddressForm::Binary) => value.ends_with(b"/64"),
        form => form == Some(AddressForm::BinaryAsText),
    };
    !is_text && name.is_some_and(|name| name == BINARY_ADDRESS)
}

impl View<'_> {
    /// What kind of value requests have for `key`, such as an address or a host name, as far as the
    /// template shows. `None` if the key has no template, or if nothing can be said of a composite
    /// one.
    ///
    /// The admin API compares a key that an operator types with this form. A `View` is the
    /// configuration as that API sees it.
    pub(crate) fn key_form(&self, rule: usize, key: &[u8]) -> Option<KeyForm> {
        let template = template_of(self.catalog, rule, key)?;
        let Some(name) = sole_variable(template) else {
            let names = variables(template);
            let has_address = names.iter().any(|name| name.ends_with("remote_addr"));
            // A constant is never a plain address, and neither is an address with more text.
            return (names.is_empty() || has_address).then_some(KeyForm::NoAddress);
        };
        // These are the variable itself, and all whose value can reach it through `map` and `set`.
        // Only the variable itself (`*source == name`) is certain to be the value.
        let sources = self.settings.addresses.sources_of(&name);
        let mut forms = sources.iter().filter_map(|source| {
            let prefixes = match *source {
                BINARY_ADDRESS | "remote_addr" => Prefixes::WHOLE,
                "gabion_client_network" => Prefixes { ipv4: 32, ipv6: 64 },
                "host" if *source == name => return Some(KeyForm::Host),
                "request_method" if *source == name => return Some(KeyForm::Method),
                _ => return None,
            };
            Some(KeyForm::Address {
                prefixes,
                is_always: *source == name,
            })
        });
        Some(forms.next().unwrap_or(KeyForm::Any))
    }

    /// The inverse of [`encode`] for one value: the bytes that a request would have. It also
    /// recognises a binary address that a `map` or `set` passes on.
    pub(crate) fn decode(&self, rule: usize, key: &[u8], value: &[u8]) -> Vec<u8> {
        let template = template_of(self.catalog, rule, key);
        let is_binary = match address_form(self.catalog, rule, key) {
            Some(AddressForm::Binary) => !address_in(value).is_some_and(is_subscriber),
            Some(AddressForm::BinaryAsText) => false,
            _ => template.is_some_and(|text| self.settings.addresses.may_be_binary(text)),
        };
        decode_as(is_binary, value)
    }
}

/// The text of a key, with binary addresses in their usual notation. Does not allocate. The binary
/// address of the `peer` is recognised in any variable, such as one of a `map`.
///
/// The `formatter` shows or hashes the values. A value of 4 or 16 bytes may be ordinary text, so it
/// counts as an address only if it is the client's (`peer`), or its template says so.
pub(crate) fn encode(
    catalog: &Catalog,
    rule: usize,
    entries: &[Entry<'_>],
    peer: Option<IpAddr>,
    formatter: &Formatter,
) -> Text {
    let mut addresses = ArrayVec::<_, MAX_DESCRIPTOR_ENTRIES>::new();
    for &(key, value) in entries.iter().take(MAX_DESCRIPTOR_ENTRIES) {
        let address = binary_address(value).filter(|address| {
            peer == Some(*address) || is_binary_address(catalog, rule, key, value)
        });
        addresses.push(address.and_then(address_text));
    }
    let shown = entries
        .iter()
        .zip(&addresses)
        .map(|(&(key, value), address)| {
            (key, address.as_ref().map_or(value, |text| text.as_bytes()))
        });
    let (text, _) = formatter.entries(shown);
    text
}

/// Reads a value of 4 or 16 bytes as an IP address.
fn binary_address(value: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(value) {
        return Some(v4.into());
    }
    <[u8; 16]>::try_from(value).ok().map(IpAddr::from)
}

/// 45 bytes hold the longest text of an IPv6 address.
fn address_text(address: IpAddr) -> Option<ArrayString<45>> {
    let mut text = ArrayString::new();
    write!(text, "{address}").ok()?;
    Some(text)
}

/// Converts an address to its bytes if the key is binary. Any other text only loses the escapes
/// that `encode` adds.
fn decode_as(is_binary_address: bool, value: &[u8]) -> Vec<u8> {
    match String::from_utf8_lossy(value).parse() {
        Ok(IpAddr::V4(address)) if is_binary_address => address.octets().into(),
        Ok(IpAddr::V6(address)) if is_binary_address => address.octets().into(),
        _ => unescape(value),
    }
}
