//! Reads each attribute of a proxy's request when a rule first needs it.
//!
//! Each read is a call into the proxy, so [`Inputs`] caches the raw attributes on the stack.
//! [`Values`] adds the attributes that the policy derives from them.
//!
//! Values borrow from the proxy for `'v` where they can, and are otherwise kept in [`Copies`] for
//! `'r`. `'x` is the lifetime of the resolver of derived attributes.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::net::IpAddr;

use gabion_rule::attributes::given::Scope;
use gabion_rule::attributes::{Found, Resolver, Source};
use gabion_rule::network::address_in;
use gabion_rule::{KeyEntries, RuleIdx, RuleTable, without_query};

use crate::http_request::Field;
use crate::limiter::attributes::Frame;
use crate::limiter::domain::Domain;
use crate::limiter::policy::Policy;
use gabion_pipeline::Entry;
use gabion_pipeline::caller::Caller;
use gabion_pipeline::clients::{ADDRESS_NAMES, is_forwarded};

/// The proxy's callback that reads an attribute by its name. For a standard attribute it also gets
/// the `Field`, so that it need not compare names.
pub trait Read<'v>: Fn(&str, Option<Field>) -> Option<Cow<'v, [u8]>> {}

impl<'v, F: Fn(&str, Option<Field>) -> Option<Cow<'v, [u8]>>> Read<'v> for F {}

/// Calls its argument with the name and the value of each header of a request.
pub(super) type EachHeader<'h> = &'h dyn Fn(&mut dyn FnMut(&[u8], &[u8]));

/// An attribute that has been read. Its value is empty if the request lacks it.
#[derive(Clone, Copy)]
pub(super) struct Known<'r> {
    value: &'r [u8],
    /// The length of what rules with `match: request` see, which for a path ends at its query.
    seen: usize,
}

/// Room for the values that the proxy has had to copy, by the index of their attribute. It is
/// allocated for the first such value.
pub(super) type Copies = OnceCell<Box<[OnceCell<Vec<u8>>]>>;

/// The raw attributes of a request.
pub(super) struct Inputs<'k, 'r, R> {
    pub(super) domain: &'r Domain,
    /// One for each attribute that the rules of the request's domain read.
    /// It is `None` until the attribute has been read.
    pub(super) known: &'k [Cell<Option<Known<'r>>>],
    pub(super) copies: &'r Copies,
    pub(super) read: R,
}

impl<'r, 'v: 'r, R: Read<'v>> Inputs<'_, 'r, R> {
    /// Reads an attribute from the proxy, and caches it. This is out of line, so that the caller
    /// saves no registers when the value is cached already.
    #[inline(never)]
    fn read_first(&self, index: usize) -> Found<'r> {
        let attribute = &self.domain.attributes[index];
        let value = match (self.read)(&attribute.name, attribute.field) {
            Some(Cow::Borrowed(value)) => value,
            Some(Cow::Owned(value)) => self.keep(index, value),
            None => &[],
        };
        let seen = match attribute.field {
            Some(Field::Path) => without_query(value).len(), // spec: pol-10
            _ => value.len(),
        };
        let known = Known { value, seen };
        self.known[index].set(Some(known));
        known.found()
    }

    /// Stores an owned value, so that it can be borrowed for the rest of the request.
    #[cold]
    fn keep(&self, index: usize, value: Vec<u8>) -> &'r [u8] {
        let cells = || self.known.iter().map(|_| OnceCell::new()).collect();
        self.copies.get_or_init(cells)[index].get_or_init(|| value)
    }

    /// The attribute with this index, unless its value is missing or empty. Unlike `Known::found`,
    /// it gives a path with its query.
    #[inline(never)]
    pub(super) fn entry(&self, index: usize) -> Option<Entry<'r>> {
        let name = self.domain.attributes[index].name.as_bytes();
        if self.known[index].get().is_none() {
            self.read_first(index);
        }
        let value = self.known[index].get()?.value;
        (!value.is_empty()).then_some((name, value))
    }

    /// Any attribute, whether or not the domain's rules name it. Only those that they name are
    /// cached.
    fn any(&self, name: &str) -> Option<Cow<'r, [u8]>> {
        let mut attributes = self.domain.attributes.iter();
        match attributes.position(|attribute| *attribute.name == *name) {
            Some(index) => self.entry(index).map(|(_, value)| value.into()),
            None => (self.read)(name, Field::named(name)),
        }
    }
}

impl<'r> Known<'r> {
    #[inline(always)]
    fn found(self) -> Found<'r> {
        self.value.get(..self.seen).map_or(Found::Absent, Found::of)
    }
}

impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> Source<'x> for Inputs<'_, 'r, R> {
    fn raw(&self, source: u16) -> Found<'x> {
        self.found(source)
    }

    /// Reads the attribute with this index among the raw attributes of all domains. `by_source`
    /// maps that to the domain's own list. An empty value is absent. spec: pol-1
    #[inline(always)]
    fn found(&self, source: u16) -> Found<'x> {
        let Some(&Some(index)) = self.domain.by_source.get(usize::from(source)) else {
            return Found::Absent;
        };
        match self.known.get(usize::from(index)).map(Cell::get) {
            Some(Some(known)) => known.found(),
            Some(None) => self.read_first(index.into()),
            None => Found::Absent,
        }
    }
}

/// The raw and the derived attributes of a request.
pub(super) struct Values<'f, 'x, 'k, 'r, R> {
    pub(super) policy: &'x Policy,
    pub(super) inputs: &'x Inputs<'k, 'r, R>,
    /// Computes and caches the derived attributes.
    pub(super) resolver: &'f Resolver<'x, Inputs<'k, 'r, R>>,
    pub(super) headers: EachHeader<'f>,
    /// All raw attributes that have a value, once something has asked for that list.
    pub(super) entries: OnceCell<Vec<Entry<'r>>>,
}

impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> Frame for Values<'_, 'x, '_, 'r, R> {
    fn entries(&self) -> &[Entry<'_>] {
        let all = (0..self.inputs.known.len()).filter_map(|index| self.inputs.entry(index));
        self.entries.get_or_init(|| all.collect())
    }

    fn key(&self, rule: RuleIdx) -> KeyEntries<'_> {
        let key = self.policy.ruleset.rules.counted_by(rule, self.resolver);
        key.unwrap_or_default()
    }

    fn client(&self) -> Option<IpAddr> {
        let attributes = self.policy.ruleset.rules.attributes().attributes();
        // The scope has the derived attributes that this domain can read. If a rule has derived the
        // client's address already, nothing more is read.
        let scope = attributes.scope(&self.inputs.domain.name);
        let known = self.resolver.known_client_address(scope);
        known.or_else(|| {
            client_address(&self.policy.ruleset.rules, scope, &|name| {
                self.inputs.any(name)
            })
        })
    }

    /// Shows `caller` every list of forwarded addresses in a sampled request. That reveals whether
    /// the supposed client is itself a proxy, so that an operator can be warned before banning it.
    fn compare_forwarded(&self, caller: &mut Caller) {
        // The forwarded list may be bound to a header of any name.
        let attributes = self.policy.ruleset.rules.attributes().attributes();
        let name = attributes.scope(&self.inputs.domain.name).forwarded_name();
        if let Some(list) = self.inputs.any(name.unwrap_or("forwarded")) {
            caller.compare(&list);
        }
        (self.headers)(&mut |name, list| {
            if is_forwarded(name) {
                caller.compare_header(name, list);
            }
        });
    }
}

/// The most raw attributes that are read for a `client_address`. That has two inputs, the peer and
/// the forwarded list, so this leaves room to spare. A further read fails.
const READS_MAX: usize = 4;

/// The client's address: that of the policy's `client_address` attribute, or else the address that
/// the proxy reports. spec: ban-18
#[inline(never)]
fn client_address<'v>(
    table: &RuleTable,
    scope: Scope<'_>,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
    let mut names = ADDRESS_NAMES.into_iter();
    derived_address(table, scope, value)
        .or_else(|| names.find_map(|name| address_in(&value(name)?)))
}

/// Resolves the policy's `client_address`; `None` if the domain has no such attribute. It has a
/// resolver of its own, because the request's resolver reads only the inputs of the domain's rules.
fn derived_address<'v>(
    table: &RuleTable,
    scope: Scope<'_>,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
    scope.client_name()?;
    // The resolver borrows the values that it reads, so each is kept in a cell here.
    let kept: [OnceCell<Option<Cow<'v, [u8]>>>; READS_MAX] = Default::default();
    let source = |index| {
        let free = kept.iter().find(|cell| cell.get().is_none());
        let (Some(free), Ok(name)) = (free, str::from_utf8(table.sources().name(index))) else {
            return Found::Failed;
        };
        let read = free.get_or_init(|| value(name));
        read.as_deref().map_or(Found::Absent, Found::of)
    };
    Resolver::with(table.attributes(), &source, |values| {
        values.client_address_in(scope)
    })
}
