//! Resolves a request's attributes.
//!
//! At load time, names are bound to numbered slots. During a request, each derived attribute is
//! computed lazily, at most once and without allocating.

use std::cell::{Cell, OnceCell};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use arrayvec::ArrayVec;

use super::address::AddressText;
use super::client::{client, Client};
use super::derived::{networks_named, Attributes, Derivation, LookupTable};
use super::glob::Glob;
use super::list::{List, Listed, Snapshot};
use super::networks::Networks;
use super::scope::Scope;
use super::value::{AttributeRef, Found, Values};
use crate::error::RuleError;
use crate::internal::network::{Network, Prefixes};
use crate::internal::normal_form::{Kind, Normal};
use crate::limits::{MAX_DERIVED_ATTRIBUTES, MAX_SOURCE_ATTRIBUTES};

/// An adapter's raw attributes for a request whose data lives for `'r`.
pub trait Source<'r> {
    /// The raw attribute for a slot of [`SourceNames`]. May be called repeatedly for one slot.
    fn raw(&self, slot: u16) -> Found<'r>;

    /// The attribute as the client sent it, if the adapter may have rewritten it.
    #[doc(hidden)]
    fn as_sent(&self, _slot: u16) -> Option<&'r [u8]> {
        None
    }

    /// False for the attributes of an operator's question.
    ///
    /// Unstable.
    #[doc(hidden)]
    fn is_for_request(&self) -> bool {
        true
    }
}

impl<'r, F: Fn(u16) -> Found<'r>> Source<'r> for F {
    fn raw(&self, slot: u16) -> Found<'r> {
        self(slot)
    }
}

/// The names of the raw attributes that a configuration needs. A slot is an index into this list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceNames(Vec<Box<[u8]>>);

impl SourceNames {
    /// Returns a name's slot, assigning one if needed.
    ///
    /// # Errors
    /// There are more than [`MAX_SOURCE_ATTRIBUTES`] names.
    pub fn slot(&mut self, name: &[u8]) -> Result<u16, RuleError> {
        if let Some(slot) = self.find(name) {
            return Ok(slot);
        }
        let slot = u16::try_from(self.0.len()).unwrap_or(u16::MAX);
        if usize::from(slot) >= MAX_SOURCE_ATTRIBUTES {
            return Err(RuleError::OutOfRange {
                setting: "attributes",
                text: String::from_utf8_lossy(name).into_owned(),
                why: format!("rules name more than {MAX_SOURCE_ATTRIBUTES} attributes"),
            });
        }
        self.0.push(name.into());
        Ok(slot)
    }

    /// Returns a name's slot, if it has one.
    pub fn find(&self, name: &[u8]) -> Option<u16> {
        let at = self.0.iter().position(|known| &**known == name)?;
        u16::try_from(at).ok()
    }

    /// The name in a slot; empty if the slot is out of range.
    #[inline]
    pub fn name(&self, slot: u16) -> &[u8] {
        self.0.get(usize::from(slot)).map_or(&[], |name| name)
    }

    /// The names, by slot.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.0.iter().map(|name| &**name)
    }
}

/// Derived attributes whose input names have been resolved.
#[derive(Clone, Debug, Default)]
pub struct BoundAttributes {
    attributes: Attributes,
    /// Each with what [`BoundAttributes::supersede`] has put in its place.
    steps: Vec<(Step, OnceLock<Step>)>,
}

/// A [`Derivation`] with its input names resolved.
#[derive(Clone, Debug)]
enum Step {
    Client {
        peer: AttributeRef,
        forwarded: AttributeRef,
        trusted: Trusted,
        prefixes: Prefixes,
    },
    Capture(AttributeRef, Glob),
    Lookup(AttributeRef, LookupTable),
    List(AttributeRef, Arc<List>),
    /// A list of networks, and the derived attribute to look up in it.
    Networks(u8, Arc<List>),
}

impl Step {
    fn of_list(from: AttributeRef, list: Arc<List>) -> Step {
        match from {
            AttributeRef::Derived(index) if list.has_networks => Step::Networks(index, list),
            _ => Step::List(from, list),
        }
    }
}

/// The trusted proxies: those that are written, and those of lookups.
#[derive(Clone, Debug)]
struct Trusted {
    networks: Networks,
    lists: Vec<Arc<List>>,
}

impl Trusted {
    fn contains(&self, address: IpAddr) -> bool {
        self.networks.contains(address) || self.lists.iter().any(|list| list.contains(address))
    }
}

impl BoundAttributes {
    /// Binds the inputs of all derivations; raw ones get a slot in `names`.
    ///
    /// # Errors
    /// As [`SourceNames::slot`].
    pub fn bind(attributes: &Attributes, names: &mut SourceNames) -> Result<Self, RuleError> {
        let mut bound = BoundAttributes {
            attributes: attributes.clone(),
            steps: Vec::with_capacity(attributes.iter().len()),
        };
        for attribute in attributes.iter() {
            let scope = attributes.scope_of_inputs(attribute);
            let step = match &attribute.derivation {
                Derivation::ClientAddress {
                    peer,
                    forwarded,
                    trusted_proxies,
                    ipv6_prefix,
                } => Step::Client {
                    peer: scope.reference(peer.as_bytes(), names)?,
                    forwarded: scope.reference(forwarded.as_bytes(), names)?,
                    trusted: Trusted {
                        networks: trusted_proxies.clone(),
                        lists: trusted_proxies
                            .lookups()
                            .filter_map(|name| networks_named(scope.iter(), name).cloned())
                            .collect(),
                    },
                    prefixes: Prefixes {
                        ipv4: trusted_proxies.ipv4_prefix,
                        ipv6: *ipv6_prefix,
                    },
                },
                Derivation::Capture { from, pattern } => {
                    Step::Capture(scope.reference(from.as_bytes(), names)?, pattern.clone())
                }
                Derivation::Lookup { from, values } => {
                    let from = scope.reference(from.as_bytes(), names)?;
                    match values.list() {
                        Some(list) => Step::of_list(from, Arc::clone(list)),
                        None => Step::Lookup(from, values.clone()),
                    }
                }
            };
            bound.steps.push((step, OnceLock::new()));
        }
        Ok(bound)
    }

    /// Resolves a name. A raw attribute gets a slot in `names`.
    ///
    /// # Errors
    /// As [`SourceNames::slot`].
    pub fn reference(
        &self,
        name: &[u8],
        names: &mut SourceNames,
    ) -> Result<AttributeRef, RuleError> {
        self.attributes.unscoped().reference(name, names)
    }

    /// The name of the first `client_address`, which says who a request's client is. spec: ban-18
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn client_name(&self) -> Option<&str> {
        self.attributes.unscoped().client_name()
    }

    /// The attribute from which that one reads its forwarded addresses.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn forwarded_name(&self) -> Option<&str> {
        self.attributes.unscoped().forwarded_name()
    }

    /// Whether `network` has a trusted proxy of any `client_address`.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn trusts_any_of(&self, network: Network) -> bool {
        self.steps.iter().any(|(step, _)| match step {
            Step::Client { trusted, .. } => {
                let mut lists = trusted.lists.iter();
                trusted.networks.overlaps(network) || lists.any(|list| list.overlaps(network))
            }
            _ => false,
        })
    }

    /// Has requests read these entries in place of those of the lookup at `index`. spec: que-8
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn supersede(&self, index: usize, entries: Arc<Snapshot>) {
        let (declared, newer) = &self.steps[index];
        let (from, has_networks) = match declared {
            Step::Lookup(from, _) => (*from, false),
            Step::List(from, list) => (*from, list.has_networks),
            Step::Networks(from, _) => (AttributeRef::Derived(*from), true),
            Step::Client { .. } | Step::Capture(..) => return,
        };
        let newer = newer.get_or_init(|| Step::of_list(from, List::new(None, has_networks).into()));
        if let Step::List(_, list) | Step::Networks(_, list) = newer {
            list.replace(entries);
        }
    }

    /// The attributes that were bound.
    pub fn attributes(&self) -> &Attributes {
        &self.attributes
    }
}

/// A derived value.
#[derive(Debug)]
enum Derived<'r> {
    Bytes(Found<'r>),
    Address(AddressText),
    Listed(Listed),
    /// A part of another attribute's value.
    Part(AttributeRef, Range<usize>),
}

/// Computes and caches the attributes of one request.
#[derive(Debug)]
pub struct Resolver<'r, S> {
    bound: &'r BoundAttributes,
    source: &'r S,
    derived: ArrayVec<OnceCell<Derived<'r>>, MAX_DERIVED_ATTRIBUTES>,
    untrusted_peer: Cell<Option<IpAddr>>,
    normal_path: NormalForm<'r>,
    normal_host: NormalForm<'r>,
}

/// The normal form of one attribute, once it is known.
#[derive(Debug, Default)]
struct NormalForm<'r> {
    /// Set if the value is in that form already.
    is_value: Cell<bool>,
    other: OnceCell<Normal<'r>>,
}

impl<'r> NormalForm<'r> {
    /// Out of line, since a [`Normal`] is large.
    #[cold]
    #[inline(never)]
    fn compute(&self, kind: Kind, sent: &'r [u8], value: &[u8]) {
        let normal = kind.normalize(sent);
        if *normal == *value {
            self.is_value.set(true);
        } else {
            let _ = self.other.set(normal);
        }
    }
}

impl<'r, S: Source<'r>> Resolver<'r, S> {
    /// Creates a resolver with an empty cache.
    #[inline]
    pub fn new(bound: &'r BoundAttributes, source: &'r S) -> Self {
        let mut resolver = Self::without_cells(bound, source);
        resolver.add_cells();
        resolver
    }

    /// Calls `f` with a new resolver. It takes some kilobytes, which [`Resolver::new`] copies.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline(always)]
    pub fn with<T>(bound: &'r BoundAttributes, source: &'r S, f: impl FnOnce(&Self) -> T) -> T {
        let mut resolver = Self::without_cells(bound, source);
        resolver.add_cells();
        f(&resolver)
    }

    #[inline(always)]
    fn without_cells(bound: &'r BoundAttributes, source: &'r S) -> Self {
        Resolver {
            bound,
            source,
            derived: ArrayVec::new(),
            untrusted_peer: Cell::new(None),
            normal_path: NormalForm::default(),
            normal_host: NormalForm::default(),
        }
    }

    #[inline(always)]
    fn add_cells(&mut self) {
        for _ in 0..self.bound.steps.len().min(MAX_DERIVED_ATTRIBUTES) {
            self.derived.push(OnceCell::new());
        }
    }

    /// The value of an attribute.
    // spec: attr-1
    #[inline(always)]
    pub fn value(&self, attribute: AttributeRef) -> Found<'_> {
        match attribute {
            AttributeRef::Source(slot) => self.raw(slot),
            AttributeRef::Derived(index) => self.derived_value(index),
        }
    }

    #[inline(never)]
    fn derived_value(&self, index: u8) -> Found<'_> {
        match self.derived(index) {
            Some(Derived::Bytes(found)) => *found,
            Some(Derived::Address(text)) => Found::of(text.bytes()),
            Some(Derived::Listed(listed)) => Found::of(listed.bytes()),
            Some(Derived::Part(whole, range)) => self.part(*whole, range.clone()),
            None => Found::Failed,
        }
    }

    /// The peer, if it is private, untrusted and sent a forwarded header. Set once a client address
    /// has been derived. The adapter counts it and logs a throttled warning.
    // spec: attr-7
    pub fn untrusted_peer(&self) -> Option<IpAddr> {
        self.untrusted_peer.get()
    }

    /// The whole address that the first `client_address` gives. spec: ban-18
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn client_address(&self) -> Option<IpAddr> {
        self.client_address_in(self.bound.attributes.unscoped())
    }

    /// The same for the first in a scope.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn client_address_in(&self, scope: Scope<'_>) -> Option<IpAddr> {
        for (position, (step, _)) in self.bound.steps.iter().enumerate() {
            if let Step::Client {
                peer,
                forwarded,
                trusted,
                ..
            } = step
            {
                if scope.has_position(position) {
                    return self.client(*peer, *forwarded, trusted).ok();
                }
            }
        }
        None
    }

    /// Gives a derived attribute a value, unless it has been computed.
    pub(crate) fn assume(&self, index: usize, value: &'r [u8]) {
        if let Some(cell) = self.derived.get(index) {
            let _ = cell.set(Derived::Bytes(Found::of(value)));
        }
    }

    #[inline(never)]
    fn part(&self, whole: AttributeRef, range: Range<usize>) -> Found<'_> {
        let part = self.value(whole).value().and_then(|value| value.get(range));
        part.map_or(Found::Absent, Found::of)
    }

    #[inline(never)]
    fn raw(&self, slot: u16) -> Found<'r> {
        match self.source.raw(slot) {
            Found::Value(value) => Found::of(value),
            missing => missing,
        }
    }

    /// Returns a derived attribute, computing it on first use. `None` only if `index` belongs to
    /// another configuration.
    #[inline(always)]
    fn derived(&self, index: u8) -> Option<&Derived<'r>> {
        let cell = self.derived.get(usize::from(index));
        debug_assert!(cell.is_some(), "the reference is of this configuration");
        let cell = cell?;
        cell.get().or_else(|| self.fill(cell, index))
    }

    #[inline(never)]
    fn fill<'c>(&self, cell: &'c OnceCell<Derived<'r>>, index: u8) -> Option<&'c Derived<'r>> {
        // Cannot fail: there are no cycles, so `derive` does not set this cell.
        let (declared, newer) = self.bound.steps.get(usize::from(index))?;
        let _ = cell.set(self.derive(newer.get().unwrap_or(declared)));
        cell.get()
    }

    fn derive(&self, step: &'r Step) -> Derived<'r> {
        match step {
            Step::Client {
                peer,
                forwarded,
                trusted,
                prefixes,
            } => match self.client(*peer, *forwarded, trusted) {
                Ok(address) => Derived::Address(AddressText::new(address, *prefixes)),
                Err(missing) => Derived::Bytes(missing.into()),
            },
            Step::Capture(from, pattern) => self.capture(*from, pattern),
            Step::Lookup(from, values) => Derived::Bytes(match self.value(*from) {
                Found::Value(value) => match values.get(value) {
                    Some(found) => Found::of(found.as_bytes()),
                    None => Found::Absent,
                },
                Found::Absent => Found::Absent,
                Found::Failed => Found::Failed,
            }),
            Step::List(from, list) => self.listed(*from, list),
            Step::Networks(from, list) => self.listed_address(*from, list),
        }
    }

    #[inline(always)]
    fn listed(&self, from: AttributeRef, list: &List) -> Derived<'r> {
        match self.value(from) {
            Found::Value(key) => list
                .get(key, self.source.is_for_request())
                .map_or_else(Derived::Bytes, Derived::Listed),
            Found::Absent => Derived::Bytes(Found::Absent),
            Found::Failed => Derived::Bytes(Found::Failed),
        }
    }

    /// A client is looked up by its whole address, whatever prefix it is counted by. spec: lkp-4
    #[inline(never)]
    fn listed_address(&self, from: u8, list: &List) -> Derived<'r> {
        match self.derived(from) {
            Some(Derived::Address(text)) => {
                let found = list.get_address(text.address);
                found.map_or_else(Derived::Bytes, Derived::Listed)
            }
            _ => self.listed(AttributeRef::Derived(from), list),
        }
    }

    #[inline(never)]
    fn capture(&self, from: AttributeRef, pattern: &Glob) -> Derived<'r> {
        let found = match from {
            AttributeRef::Source(slot) => self.raw(slot),
            AttributeRef::Derived(index) => match self.derived(index) {
                Some(Derived::Bytes(found)) => *found,
                // The value does not live for `'r`, so the part is found by its position.
                Some(_) => {
                    let whole = self.value(from).value().unwrap_or_default();
                    let Some(part) = pattern.capture(whole).filter(|part| !part.is_empty()) else {
                        return Derived::Bytes(Found::Absent);
                    };
                    let start = part.as_ptr().addr() - whole.as_ptr().addr();
                    return Derived::Part(from, start..start + part.len());
                }
                None => Found::Failed,
            },
        };
        Derived::Bytes(match found {
            Found::Value(value) => pattern.capture(value).map_or(Found::Absent, Found::of),
            other => other,
        })
    }

    fn client(
        &self,
        peer: AttributeRef,
        forwarded: AttributeRef,
        trusted: &Trusted,
    ) -> Result<IpAddr, Missing> {
        // Without the list, all clients behind a proxy would count as one.
        if trusted.lists.iter().any(|list| list.is_missing()) {
            return Err(Missing::Failed);
        }
        let peer = match self.value(peer) {
            Found::Value(peer) => peer,
            Found::Absent => return Err(Missing::Absent),
            Found::Failed => return Err(Missing::Failed),
        };
        let found = client(
            peer,
            |address| trusted.contains(address),
            || match self.value(forwarded) {
                Found::Value(text) => Ok(text),
                Found::Absent => Ok(&[][..]),
                Found::Failed => Err(Missing::Failed),
            },
        )?;
        match found {
            Client::Address(address) => Ok(address),
            Client::PrivatePeer(peer) => {
                self.untrusted_peer.set(Some(peer));
                Ok(peer)
            }
            Client::Unknown => Err(Missing::Absent),
        }
    }
}

impl<'r, S: Source<'r>> Values for Resolver<'r, S> {
    #[inline(always)]
    fn value(&self, _name: &[u8], at: AttributeRef) -> Found<'_> {
        Resolver::value(self, at)
    }

    fn normal_form(&self, name: &[u8], at: AttributeRef) -> Option<&[u8]> {
        let kind = Kind::of(name)?;
        let AttributeRef::Source(slot) = at else {
            return None;
        };
        let form = match kind {
            Kind::Path => &self.normal_path,
            Kind::Host => &self.normal_host,
        };
        if !form.is_value.get() && form.other.get().is_none() {
            let value = self.raw(slot).value()?;
            let sent = self.source.as_sent(slot).unwrap_or(value);
            if kind.normal_part(sent) == Some(value) {
                form.is_value.set(true);
            } else {
                form.compute(kind, sent, value);
            }
        }
        Some(form.other.get()?)
    }
}

/// Why an address is not known.
enum Missing {
    Absent,
    Failed,
}

impl From<Missing> for Found<'_> {
    fn from(missing: Missing) -> Self {
        match missing {
            Missing::Absent => Found::Absent,
            Missing::Failed => Found::Failed,
        }
    }
}
