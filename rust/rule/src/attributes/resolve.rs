//! Computes the attributes of one request, each on first use and without allocating. This code is
//! on the request path, so rare cases are kept out of line.

use std::cell::{Cell, OnceCell};
use std::hint::cold_path;
use std::mem::ManuallyDrop;
use std::net::{IpAddr, Ipv4Addr};

use arrayvec::ArrayVec;

use super::address::AddressText;
use super::bound::{BoundAttributes, Origin, Origins, Trusted};
use super::client::{Hop, client};
use super::derived::LookupTable;
use super::glob::Glob;
use super::list::{List, Listed};
use super::normalize::{OwnText, lowered_and_trimmed};
use super::path::PathCache;
use super::scope::Scope;
use super::value::{AttributeRef, Found, SentPath, Values};
use crate::limits::MAX_DERIVED_ATTRIBUTES;
use crate::network::{Prefixes, address_in};

/// An adapter's raw attributes for a request whose data lives for `'r`.
pub trait Source<'r> {
    /// The raw attribute for an index of [`super::SourceNames`]. May be called repeatedly.
    fn raw(&self, source_index: u16) -> Found<'r>;

    /// Like [`Source::raw`], but an empty value is absent. A source that never gives an empty value
    /// can override this to skip the check.
    #[inline(always)]
    fn found(&self, source_index: u16) -> Found<'r> {
        match self.raw(source_index) {
            Found::Value(value) => Found::of(value),
            missing => missing,
        }
    }

    /// The IPv4 address whose canonical text is this value of an attribute, if the adapter has the
    /// number. That saves parsing the text.
    #[inline(always)]
    fn ipv4_of(&self, _value: &[u8]) -> Option<Ipv4Addr> {
        None
    }

    /// The path as the client sent it, if the adapter has normalized the attribute itself, and may
    /// have rewritten it, as nginx does with `$uri`.
    fn as_sent(&self, _index: u16) -> Option<&'r [u8]> {
        None
    }

    /// False if the attributes come from an operator's query, whose lookups are not recorded.
    fn is_for_request(&self) -> bool {
        true
    }
}

impl<'r, F: Fn(u16) -> Found<'r>> Source<'r> for F {
    fn raw(&self, source_index: u16) -> Found<'r> {
        self(source_index)
    }
}

/// A derived value.
#[derive(Debug)]
enum Derived<'r> {
    /// A text in the request or in the policy, or the reason why there is none.
    Bytes(Found<'r>),
    /// An address whose canonical text is in the request already.
    Hop(Hop<'r>),
    /// An address or a network whose text had to be formatted.
    Address(AddressText),
    /// A value in a lookup's list, which keeps that version of the list alive.
    Listed(Listed),
    /// A text that was made for this request, or copied from another cell of the resolver, which
    /// cannot be borrowed for `'r`.
    Own(OwnText),
}

impl Derived<'_> {
    /// The whole address, if this is a client's.
    fn address(&self) -> Option<IpAddr> {
        match self {
            Derived::Hop(hop) => Some(hop.address),
            Derived::Address(text) => Some(text.address),
            _ => None,
        }
    }
}

/// Computes and caches the attributes of one request.
#[derive(Debug)]
pub struct Resolver<'r, S> {
    /// How to compute each derived attribute (its *origin*).
    bound: &'r BoundAttributes,
    source: &'r S,
    /// One cell for each origin, in the same order.
    derived: ArrayVec<OnceCell<Derived<'r>>, MAX_DERIVED_ATTRIBUTES>,
    /// See [`Resolver::untrusted_peer`].
    untrusted_peer: Cell<Option<IpAddr>>,
    path: PathCache<'r>,
}

impl<'r, S: Source<'r>> Resolver<'r, S> {
    /// Creates a resolver with an empty cache.
    #[inline]
    pub fn new(bound: &'r BoundAttributes, source: &'r S) -> Self {
        let mut resolver = Self::without_cells(bound, source);
        resolver.add_cells();
        resolver
    }

    /// Calls `f` with a new resolver. A resolver takes some kilobytes, which returning it from
    /// [`Resolver::new`] would copy.
    #[inline(always)]
    pub fn with<T>(bound: &'r BoundAttributes, source: &'r S, f: impl FnOnce(&Self) -> T) -> T {
        let mut resolver = Self::without_cells(bound, source);
        resolver.add_cells();
        f(&resolver)
    }

    /// [`Resolver::client_address`] for a caller that needs no other attribute.
    #[inline(always)]
    pub fn only_client_address(bound: &'r BoundAttributes, source: &'r S) -> Option<IpAddr> {
        // A resolver without cells that reads no path owns nothing, so it need not be dropped.
        let resolver = ManuallyDrop::new(Self::without_cells(bound, source));
        let (_, inputs, trusted) = resolver.first_client(bound.attributes().unscoped())?;
        let [AttributeRef::Source(peer), AttributeRef::Source(forwarded)] = inputs else {
            return Self::with(bound, source, Self::client_address);
        };
        let hop = resolver.client([peer, forwarded], trusted, |index| source.found(index));
        Some(hop.ok()?.address)
    }

    #[inline(always)]
    fn without_cells(bound: &'r BoundAttributes, source: &'r S) -> Self {
        Resolver {
            bound,
            source,
            derived: ArrayVec::new(),
            untrusted_peer: Cell::new(None),
            path: PathCache::default(),
        }
    }

    #[inline(always)]
    fn add_cells(&mut self) {
        for _ in 0..self.bound.origins.len().min(MAX_DERIVED_ATTRIBUTES) {
            self.derived.push(OnceCell::new());
        }
    }

    /// The value of an attribute.
    // spec: attr-1
    #[inline(always)]
    pub fn value(&self, attribute: AttributeRef) -> Found<'_> {
        match attribute {
            AttributeRef::Source(source_index) => self.raw(source_index),
            AttributeRef::Path(source_index) => self.normal_path(source_index),
            AttributeRef::Derived(index) => self.derived_value(index),
        }
    }

    #[inline(never)]
    fn normal_path(&self, source_index: u16) -> Found<'_> {
        match self.raw(source_index) {
            Found::Value(sent) if self.source.as_sent(source_index).is_none() => {
                Found::of(self.path.normal(sent))
            }
            found => found,
        }
    }

    #[inline(never)]
    fn derived_value(&self, index: u8) -> Found<'_> {
        match self.derived(index) {
            Some(Derived::Bytes(found)) => *found,
            Some(Derived::Hop(hop)) => Found::Value(hop.text),
            Some(Derived::Address(text)) => Found::of(text.bytes()),
            Some(Derived::Listed(listed)) => Found::of(listed.bytes()),
            Some(Derived::Own(text)) => Found::of(text),
            None => Found::Failed,
        }
    }

    /// The peer, if it is private, untrusted and sent a forwarded header. Set once a client address
    /// has been derived. The adapter counts it and logs a throttled warning.
    // spec: attr-7
    pub fn untrusted_peer(&self) -> Option<IpAddr> {
        self.untrusted_peer.get()
    }

    /// The address that the first `client_address` gives. It is *whole*: not cut to the prefix by
    /// which clients are counted. spec: ban-18
    pub fn client_address(&self) -> Option<IpAddr> {
        self.client_address_in(self.bound.attributes().unscoped())
    }

    /// The whole address that the first `client_address` of a scope gives.
    ///
    /// A member can run several policies, and a *scope* has the attributes that one of them can
    /// see.
    #[inline]
    pub fn client_address_in(&self, scope: Scope<'_>) -> Option<IpAddr> {
        let (position, inputs, trusted) = self.first_client(scope)?;
        if let Some(address) = self.derived.get(position)?.get().and_then(Derived::address) {
            return Some(address);
        }
        // No rule has derived the address yet. Only the address is needed, so no text is formatted,
        // and the cell is left alone.
        let hop = self.client(inputs, trusted, |input| self.value(input));
        Some(hop.ok()?.address)
    }

    /// Like [`Resolver::client_address_in`], but only if a rule has derived the address already. It
    /// reads no attribute.
    #[inline(never)]
    pub fn known_client_address(&self, scope: Scope<'_>) -> Option<IpAddr> {
        let (position, ..) = self.first_client(scope)?;
        self.derived.get(position)?.get()?.address()
    }

    /// The position, the inputs and the proxies of the first `client_address` in a scope.
    #[inline]
    fn first_client(&self, scope: Scope<'_>) -> Option<(usize, [AttributeRef; 2], &'r Trusted)> {
        for (position, origin) in self.bound.origins.iter().enumerate() {
            if let Origin::Client {
                peer,
                forwarded,
                trusted,
                ..
            } = &origin.declared
                && scope.has_position(position)
            {
                return Some((position, [*peer, *forwarded], trusted));
            }
        }
        None
    }

    /// Gives a derived attribute the value that an operator has supplied, unless it has been
    /// computed.
    pub(crate) fn assume(&self, index: usize, value: &'r [u8]) {
        if let Some(cell) = self.derived.get(index) {
            let _ = cell.set(Derived::Bytes(Found::of(value)));
        }
    }

    #[inline(never)]
    fn raw(&self, source_index: u16) -> Found<'r> {
        self.source.found(source_index)
    }

    /// Returns a derived attribute, computing it on first use. `None` only if `index` belongs to
    /// another configuration.
    #[inline(always)]
    fn derived(&self, index: u8) -> Option<&Derived<'r>> {
        let cell = self.derived.get(usize::from(index));
        debug_assert!(cell.is_some(), "the reference is of this configuration");
        let cell = cell?;
        if cell.get().is_none() {
            self.fill(cell, index);
        }
        cell.get()
    }

    /// Computes an attribute into its cell. `newer` is set in an nginx worker that a reload has
    /// replaced, and has a lookup's entries from the new configuration.
    #[inline(always)]
    fn fill(&self, cell: &OnceCell<Derived<'r>>, index: u8) {
        if let Some(Origins { declared, newer }) = self.bound.origins.get(usize::from(index)) {
            // Cannot fail: there are no cycles, so `derive` does not set this cell.
            let _ = cell.set(self.derive(newer.get().unwrap_or(declared)));
        }
    }

    #[inline(always)]
    fn derive(&self, origin: &'r Origin) -> Derived<'r> {
        match origin {
            Origin::Client {
                peer,
                forwarded,
                trusted,
                prefixes,
            } => self.derive_client([*peer, *forwarded], trusted, *prefixes),
            Origin::Capture(from, pattern) => self.capture(*from, pattern),
            Origin::Normalize(from) => self.normalized(*from),
            Origin::Lookup(from, values) => self.looked_up(*from, values),
            Origin::List(from, list) => self.listed(*from, list),
            Origin::Networks(from, list) => self.listed_address(*from, list),
        }
    }

    /// Computes a `client_address`. `inputs` are the peer and the forwarded header.
    #[inline(never)]
    fn derive_client(
        &self,
        inputs: [AttributeRef; 2],
        trusted: &Trusted,
        prefixes: Prefixes,
    ) -> Derived<'r> {
        let found = match inputs {
            [AttributeRef::Source(peer), AttributeRef::Source(forwarded)] => {
                self.client([peer, forwarded], trusted, |source_index| {
                    self.raw(source_index)
                })
            }
            _ => self.client_of_derived(inputs, trusted),
        };
        match found {
            // The request has the canonical text of an IPv4 address, so it need not be formatted.
            Ok(hop) if !hop.text.is_empty() && prefixes.ipv4 >= 32 => Derived::Hop(hop),
            Ok(hop) => {
                cold_path();
                Derived::Address(AddressText::new(hop.address, prefixes))
            }
            Err(missing) => {
                cold_path();
                Derived::Bytes(missing.into())
            }
        }
    }

    /// Finds the client when an input is itself derived. The text of such an input does not live
    /// for `'r`, so the result has only the address, which is formatted again.
    #[cold]
    fn client_of_derived(
        &self,
        inputs: [AttributeRef; 2],
        trusted: &Trusted,
    ) -> Result<Hop<'r>, Missing> {
        let hop = self.client(inputs, trusted, |input| self.value(input))?;
        Ok(Hop {
            address: hop.address,
            text: &[],
        })
    }

    /// Looks an attribute up in the fixed pairs of a policy.
    #[inline(never)]
    fn looked_up(&self, from: AttributeRef, values: &'r LookupTable) -> Derived<'r> {
        Derived::Bytes(match self.value(from) {
            Found::Value(value) => match values.get(value) {
                Some(found) => Found::of(found.as_bytes()),
                None => Found::Absent,
            },
            Found::Absent => Found::Absent,
            Found::Failed => Found::Failed,
        })
    }

    /// Looks an attribute up in a list whose entries can be replaced at run time.
    #[inline(never)]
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
        match self.derived(from).and_then(Derived::address) {
            Some(address) => {
                let found = list.get_address(address);
                found.map_or_else(Derived::Bytes, Derived::Listed)
            }
            // The input is no client's address, so its text is looked up.
            None => self.listed(AttributeRef::Derived(from), list),
        }
    }

    #[inline(never)]
    fn normalized(&self, from: AttributeRef) -> Derived<'r> {
        match self.value(from) {
            Found::Value(value) => Derived::Own(lowered_and_trimmed(value)),
            Found::Absent => Derived::Bytes(Found::Absent),
            Found::Failed => Derived::Bytes(Found::Failed),
        }
    }

    /// The part of an attribute that the pattern's `{}` matches. It is absent if there is no match.
    #[inline(never)]
    fn capture(&self, from: AttributeRef, pattern: &Glob) -> Derived<'r> {
        let found = match from {
            AttributeRef::Source(source_index) => self.raw(source_index),
            AttributeRef::Path(source_index) => return self.capture_in_path(source_index, pattern),
            AttributeRef::Derived(index) => match self.derived(index) {
                Some(Derived::Bytes(found)) => *found,
                Some(_) => {
                    let whole = self.value(from).value().unwrap_or_default();
                    return Derived::Own(pattern.capture(whole).unwrap_or_default().into());
                }
                None => Found::Failed,
            },
        };
        Derived::Bytes(match found {
            Found::Value(value) => pattern.capture(value).map_or(Found::Absent, Found::of),
            other => other,
        })
    }

    /// As `capture`, where the pattern matches as loosely as `only_if`. spec: pol-23
    fn capture_in_path(&self, source_index: u16, pattern: &Glob) -> Derived<'r> {
        let value = match self.raw(source_index) {
            Found::Value(value) => value,
            missing => return Derived::Bytes(missing),
        };
        let usual = match self.source.as_sent(source_index) {
            Some(_) => Some(value),
            None => self.path.usual(value),
        };
        if let Some(path) = usual {
            let part = pattern.capture_loosely(path);
            return Derived::Bytes(part.map_or(Found::Absent, Found::of));
        }
        cold_path();
        let readings = self.path.readings().into_iter();
        let mut texts = readings.flat_map(|readings| readings.for_captures());
        let part = texts.find_map(|path| pattern.capture_loosely(path));
        Derived::Own(part.unwrap_or_default().into())
    }

    /// Finds the client behind a peer and a forwarded header, whose values `read` gives.
    #[inline(always)]
    fn client<'t, Input>(
        &self,
        [peer, forwarded]: [Input; 2],
        trusted: &Trusted,
        read: impl Fn(Input) -> Found<'t>,
    ) -> Result<Hop<'t>, Missing> {
        // A list of trusted proxies has not loaded. The address is then unreadable, because all
        // clients behind a proxy would otherwise count as one.
        if trusted.lists.iter().any(|list| list.is_missing()) {
            return Err(Missing::Failed);
        }
        let peer = match read(peer) {
            Found::Value(peer) => peer,
            Found::Absent => return Err(Missing::Absent),
            Found::Failed => return Err(Missing::Failed),
        };
        let peer = match self.source.ipv4_of(peer) {
            Some(address) => Hop {
                address: address.into(),
                text: peer,
            },
            // A peer that is no address, such as a Unix socket, gives no client.
            None => Hop::parse(peer).ok_or(Missing::Absent)?,
        };
        let found = client(
            peer,
            |address| trusted.contains(address),
            || match read(forwarded) {
                Found::Value(text) => Ok(text),
                Found::Absent => Ok(&[][..]),
                Found::Failed => Err(Missing::Failed),
            },
        )?;
        if found.is_private_peer {
            self.untrusted_peer.set(Some(found.hop.address));
        }
        Ok(found.hop)
    }
}

impl<'r, S: Source<'r>> Values for Resolver<'r, S> {
    #[inline(always)]
    fn value(&self, _name: &[u8], at: AttributeRef) -> Found<'_> {
        Resolver::value(self, at)
    }

    #[inline(never)]
    fn sent_path(&self, at: AttributeRef) -> SentPath<'_> {
        // A derived attribute that is called `path` is taken as it is.
        let AttributeRef::Path(source_index) = at else {
            return SentPath::AsValue;
        };
        match self.source.as_sent(source_index) {
            Some(sent) => {
                let value = self.raw(source_index).value().unwrap_or_default();
                self.path.sent(sent, value)
            }
            None => {
                let readings = self.path.readings();
                readings.map_or(SentPath::AsValue, SentPath::Unusual)
            }
        }
    }

    fn whole_address(&self, at: AttributeRef) -> Option<IpAddr> {
        match at {
            AttributeRef::Derived(index) => self.derived(index)?.address(),
            AttributeRef::Source(_) | AttributeRef::Path(_) => None,
        }
    }

    #[cold]
    fn looks_up_proxy(&self, at: AttributeRef) -> bool {
        let Some((from, list)) = self.bound.networks_lookup(at) else {
            return false;
        };
        let address = self.whole_address(from);
        let address = address.or_else(|| address_in(self.value(from).value()?));
        address.is_some_and(|address| self.bound.is_proxy(address, list))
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
