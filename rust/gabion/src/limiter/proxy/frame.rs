//! Reads each attribute of a proxy's request when it is first needed, and keeps it for the rest of
//! the decision.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::net::IpAddr;

use gabion_rule::attributes::{Found, Resolver, Source};
use gabion_rule::{KeyEntries, RuleIdx, without_query};

use super::client;
use crate::http_request::Field;
use crate::limiter::attributes::Frame;
use crate::limiter::domain::Domain;
use crate::limiter::policy::Policy;
use crate::pipeline::Entry;
use crate::pipeline::caller::Caller;

/// Gives an attribute by its name, and by its field if every request has it.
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

/// Room for the values that an adapter has had to copy, by the index of their attribute.
pub(super) type Copies = OnceCell<Box<[OnceCell<Vec<u8>>]>>;

/// The raw attributes of a request.
pub(super) struct Inputs<'k, 'r, R> {
    pub(super) domain: &'r Domain,
    /// One for each of the domain's attributes.
    pub(super) known: &'k [Cell<Option<Known<'r>>>],
    pub(super) copies: &'r Copies,
    pub(super) read: R,
}

impl<'r, 'v: 'r, R: Read<'v>> Inputs<'_, 'r, R> {
    /// Out of line, so that a value which is known costs no saved registers.
    #[inline(never)]
    fn read_first(&self, at: usize) -> Found<'r> {
        let attribute = &self.domain.attributes[at];
        let value = match (self.read)(&attribute.name, attribute.field) {
            Some(Cow::Borrowed(value)) => value,
            Some(Cow::Owned(value)) => self.keep(at, value),
            None => &[],
        };
        let seen = match attribute.field {
            Some(Field::Path) => without_query(value).len(), // spec: pol-10
            _ => value.len(),
        };
        let known = Known { value, seen };
        self.known[at].set(Some(known));
        known.found()
    }

    #[cold]
    fn keep(&self, at: usize, value: Vec<u8>) -> &'r [u8] {
        let cells = || self.known.iter().map(|_| OnceCell::new()).collect();
        self.copies.get_or_init(cells)[at].get_or_init(|| value)
    }

    /// The attribute with this index, unless its value is missing or empty.
    #[inline(never)]
    pub(super) fn entry(&self, at: usize) -> Option<Entry<'r>> {
        let name = self.domain.attributes[at].name.as_bytes();
        if self.known[at].get().is_none() {
            self.read_first(at);
        }
        let value = self.known[at].get()?.value;
        (!value.is_empty()).then_some((name, value))
    }

    /// Any attribute, whether or not the domain's rules name it.
    fn any(&self, name: &str) -> Option<Cow<'r, [u8]>> {
        let mut attributes = self.domain.attributes.iter();
        match attributes.position(|attribute| *attribute.name == *name) {
            Some(at) => self.entry(at).map(|(_, value)| value.into()),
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
    fn raw(&self, slot: u16) -> Found<'x> {
        self.found(slot)
    }

    // spec: pol-1
    #[inline(always)]
    fn found(&self, slot: u16) -> Found<'x> {
        let Some(&Some(at)) = self.domain.by_slot.get(usize::from(slot)) else {
            return Found::Absent;
        };
        match self.known.get(usize::from(at)).map(Cell::get) {
            Some(Some(known)) => known.found(),
            Some(None) => self.read_first(at.into()),
            None => Found::Absent,
        }
    }
}

/// The raw and the derived attributes of a request.
pub(super) struct Values<'f, 'x, 'k, 'r, R> {
    pub(super) policy: &'x Policy,
    pub(super) inputs: &'x Inputs<'k, 'r, R>,
    pub(super) resolver: &'f Resolver<'x, Inputs<'k, 'r, R>>,
    pub(super) headers: EachHeader<'f>,
    pub(super) entries: OnceCell<Vec<Entry<'r>>>,
}

impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> Frame for Values<'_, 'x, '_, 'r, R> {
    fn entries(&self) -> &[Entry<'_>] {
        let all = (0..self.inputs.known.len()).filter_map(|at| self.inputs.entry(at));
        self.entries.get_or_init(|| all.collect())
    }

    fn key(&self, rule: RuleIdx) -> KeyEntries<'_> {
        let key = self.policy.ruleset.rules.counted_by(rule, self.resolver);
        key.unwrap_or_default()
    }

    fn client(&self) -> Option<IpAddr> {
        let attributes = self.policy.ruleset.rules.attributes().attributes();
        let scope = attributes.scope(&self.inputs.domain.name);
        let known = self.resolver.known_client_address(scope);
        known.or_else(|| {
            client::address(&self.policy.ruleset.rules, scope, &|name| {
                self.inputs.any(name)
            })
        })
    }

    fn compare_forwarded(&self, caller: &mut Caller) {
        // This one may be bound to a header of any name.
        let attributes = self.policy.ruleset.rules.attributes().attributes();
        let name = attributes.scope(&self.inputs.domain.name).forwarded_name();
        if let Some(list) = self.inputs.any(name.unwrap_or("forwarded")) {
            caller.compare(&list);
        }
        client::compare_headers(caller, self.headers);
    }
}
