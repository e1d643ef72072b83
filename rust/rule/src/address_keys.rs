//! Gives one client one key, by counting an IPv6 subscriber's /64 in place of its address.
//!
//! A subscriber can choose any address in its /64. So a value in a key that is a global IPv6
//! address is hashed as the text of that network, such as `2001:db8:1:2::/64`. That happens only in
//! the key, and conditions and lookups see the whole address. Addresses that stand for IPv4 clients
//! (mapped, NAT64 and Teredo) stay whole, and so do private ones, where one /64 is a whole site.
//!
//! Release 0.5.0 hashed such values whole, and nginx's binary addresses as bytes. A hash cannot be
//! converted, so a stored ban or quota is found through the request's *former key*.
// defines: rule-38

use std::net::IpAddr;

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use crate::attributes::Derivation;
use crate::attributes::address::AddressText;
use crate::attributes::scope::Scope;
use crate::key::{Key, KeyHasher};
use crate::network::{Network, Prefixes, address_in};
use crate::rule::{DescriptorPattern, Matching, Rule, ValuePattern};
use crate::table::{RuleIdx, RuleTable};

/// The length of the IPv6 network that counts as one client.
pub const SUBSCRIBER_PREFIX: u8 = 64;

/// A key with one of these words in its name holds the address of something other than a client.
const NOT_OF_CLIENT: [&[u8]; 8] = [
    b"dest",
    b"destination",
    b"dst",
    b"host",
    b"local",
    b"server",
    b"target",
    b"upstream",
];

type Entry<'e> = (&'e [u8], &'e [u8]);
/// The text of a /64, or the bytes of an address.
type Replacement = ArrayVec<u8, 24>;

/// How one entry of a key counts an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressForm {
    /// The value is hashed as it is.
    Whole,
    /// An address comes as text.
    Text,
    /// nginx passes a [subscriber](is_subscriber)'s address as text, and any other as bytes.
    Binary,
    /// nginx passes text in place of its binary address, to share the key with other adapters.
    BinaryAsText,
}

impl AddressForm {
    /// Whether the value may be hashed as something else, or may have a former key. This is the
    /// test on the request path, so it reads at most one byte.
    #[inline(always)]
    pub fn may_change(self, value: &[u8]) -> bool {
        match self {
            AddressForm::Whole => false,
            // A global address starts with a group of four digits.
            AddressForm::Text => value.get(4) == Some(&b':'),
            AddressForm::Binary => value.len() > 4,
            AddressForm::BinaryAsText => true,
        }
    }

    /// What is hashed in place of `value`, if anything.
    pub(crate) fn counted(self, value: &[u8]) -> Option<Replacement> {
        if self == AddressForm::Whole || value.get(4) != Some(&b':') {
            return None;
        }
        let address = address_in(value).filter(|address| is_subscriber(*address))?;
        let prefixes = Prefixes {
            ipv6: SUBSCRIBER_PREFIX,
            ..Prefixes::WHOLE
        };
        AddressText::new(address, prefixes).bytes().try_into().ok()
    }

    /// The bytes that release 0.5.0 hashed in place of the text `value`, if it did.
    fn former(self, value: &[u8]) -> Option<Replacement> {
        if !matches!(self, AddressForm::Binary | AddressForm::BinaryAsText) {
            return None;
        }
        Some(match str::from_utf8(value).ok()?.parse().ok()? {
            IpAddr::V4(address) => address.octets().into_iter().collect(),
            IpAddr::V6(address) => address.octets().into_iter().collect(),
        })
    }
}

/// Whether an address is counted by its /64.
pub fn is_subscriber(address: IpAddr) -> bool {
    match address {
        // Global unicast is 2000::/3, of which 2001::/32 is Teredo.
        IpAddr::V6(address) => match address.segments() {
            [0x2001, 0, ..] => false,
            [first, ..] => (0x2000..0x4000).contains(&first),
        },
        IpAddr::V4(_) => false,
    }
}

/// The network that a key counts an address by.
pub fn counted_network(address: IpAddr) -> Network {
    if is_subscriber(address) {
        Network::of(address, SUBSCRIBER_PREFIX)
    } else {
        address.into()
    }
}

/// How each entry of a rule's descriptor counts an address.
pub(crate) fn forms_of(rule: &Rule, scope: Scope<'_>) -> Box<[AddressForm]> {
    let parts = rule.descriptors.iter().enumerate();
    parts
        .map(|(position, part)| {
            let of_adapter = rule.address_forms.get(position).copied();
            match of_adapter.unwrap_or(AddressForm::Text) {
                AddressForm::Text if stays_whole(rule, part, scope) => AddressForm::Whole,
                form => form,
            }
        })
        .collect()
}

fn stays_whole(rule: &Rule, part: &DescriptorPattern, scope: Scope<'_>) -> bool {
    let has_one_counter = part.shared || matches!(part.value, ValuePattern::Exact(_));
    let mut words = part.key.split(|byte| !byte.is_ascii_alphanumeric());
    let derived = scope
        .named(&part.key)
        .map(|attribute| &attribute.derivation);
    let states_prefix = rule.matching == Matching::Request
        && matches!(
            derived,
            Some(Derivation::ClientAddress {
                ipv6_prefix: Some(_),
                ..
            })
        );
    rule.reference.is_some()
        || has_one_counter
        || states_prefix
        || words.any(|word| NOT_OF_CLIENT.contains(&word))
}

impl RuleTable {
    /// How the entry at one position of a rule's descriptor counts an address.
    #[inline]
    pub fn address_form(&self, rule: RuleIdx, position: usize) -> AddressForm {
        let form = self
            .step(rule)
            .and_then(|step| step.addresses.get(position));
        form.copied().unwrap_or(AddressForm::Whole)
    }

    /// Calls `f` with the entries of a key as they are hashed, with a subscriber's network in place
    /// of its address.
    pub fn with_counted<T>(
        &self,
        rule: RuleIdx,
        entries: &[Entry<'_>],
        f: impl FnOnce(&[Entry<'_>]) -> T,
    ) -> T {
        let replacements = self.replacements(rule, entries, AddressForm::counted);
        if replacements.is_empty() {
            return f(entries);
        }
        f(&replaced(entries, &replacements))
    }

    /// The key that release 0.5.0 gave these entries, if it differs from [`RuleTable::key`].
    pub fn former_key(
        &self,
        hasher: &KeyHasher,
        rule: RuleIdx,
        entries: &[Entry<'_>],
        generation: u32,
    ) -> Option<Key> {
        let binary = self.replacements(rule, entries, AddressForm::former);
        if binary.is_empty()
            && self
                .replacements(rule, entries, AddressForm::counted)
                .is_empty()
        {
            return None;
        }
        let former = replaced(entries, &binary);
        self.key_with_identities(&self.key_identities, hasher, rule, &former, generation)
    }

    /// The entries for which `replace` has another value, by position.
    fn replacements(
        &self,
        rule: RuleIdx,
        entries: &[Entry<'_>],
        replace: fn(AddressForm, &[u8]) -> Option<Replacement>,
    ) -> SmallVec<[(usize, Replacement); 2]> {
        let mut replacements = SmallVec::new();
        let parts = self.rule(rule).map_or(&[][..], |rule| &rule.descriptors);
        for (position, (name, value)) in entries.iter().enumerate() {
            // Entries can come in any order, and a single one may have no name.
            let part = parts.iter().position(|part| part.key == *name);
            let form = self.address_form(rule, part.unwrap_or(position));
            if form.may_change(value) {
                replacements.extend(replace(form, value).map(|text| (position, text)));
            }
        }
        replacements
    }
}

fn replaced<'e>(
    entries: &[Entry<'e>],
    replacements: &'e [(usize, Replacement)],
) -> SmallVec<[Entry<'e>; 8]> {
    let mut entries = SmallVec::from_slice(entries);
    for (position, value) in replacements {
        let (name, _) = entries[*position];
        entries[*position] = (name, &value[..]);
    }
    entries
}
