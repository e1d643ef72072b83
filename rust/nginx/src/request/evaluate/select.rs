//! Selects the rules that apply to a request, and reads a variable only when a rule needs it.
//!
//! A client whose network is banned or exempt is *held*. spec: ban-18

use std::cell::Cell;
use std::hint::cold_path;
use std::net::{IpAddr, Ipv4Addr};

use arrayvec::ArrayVec;
use gabion_pipeline::caller::Caller;
use gabion_pipeline::clients::Client;
use gabion_pipeline::stats::Cause;
use gabion_pipeline::{Check, Entry, Rules, Selector};
use gabion_rule::address_keys::{AddressForm, is_subscriber};
use gabion_rule::attributes::{AttributeRef, Found, Resolver, Source};
use gabion_rule::network::hops_in;
use gabion_rule::{
    DescriptorPattern, Dropped, Entries, KeyEntries, LogValues, Matching, Mode, RuleIdx, Values,
};
use gabion_table::RawMem;
use gabion_table::denied::DeniedKeys;

use super::{Evaluator, Pass, RequestContext, Scope, Variable, Warning};
use crate::limits::BINDS_MAX;
use crate::memory::zone::Zone;
use crate::request::truth::is_true;

/// The request's attributes by index, each read at most once.
pub(super) struct Attributes<'a, R> {
    evaluator: &'a Evaluator<'a, R>,
    /// By index; `None` until the attribute is read.
    known: ArrayVec<Cell<Option<Found<'a>>>, BINDS_MAX>,
}

impl<'a, R: RequestContext> Attributes<'a, R> {
    /// Evaluates an attribute and caches it. This is out of line, so that reading a cached value
    /// need not save any registers.
    #[inline(never)]
    fn read_first(&self, index: u16, known: &Cell<Option<Found<'a>>>) -> Found<'a> {
        let value = self.evaluator.read(Variable::Attribute(index.into()));
        let found = self.evaluator.as_rules_see(index, value);
        known.set(Some(found));
        found
    }
}

impl<'x, 'a: 'x, R: RequestContext> Source<'x> for Attributes<'a, R> {
    fn raw(&self, index: u16) -> Found<'x> {
        self.found(index)
    }

    #[inline(always)]
    fn found(&self, index: u16) -> Found<'x> {
        match self.known.get(usize::from(index)) {
            Some(known) => known.get().unwrap_or_else(|| self.read_first(index, known)),
            None => Found::Failed,
        }
    }

    #[inline(always)]
    fn ipv4_of(&self, value: &[u8]) -> Option<Ipv4Addr> {
        Unbounded(self.evaluator).ipv4_of(value)
    }

    /// The path as the client sent it, if the attribute is `$uri`, which nginx decodes and may
    /// rewrite.
    #[inline(always)]
    fn as_sent(&self, index: u16) -> Option<&'x [u8]> {
        let source = self.evaluator.catalog.sources.get(usize::from(index))?;
        if source.template == "$uri" {
            Some(self.evaluator.request.target())
        } else {
            None
        }
    }
}

/// The request's attributes, without a cache and without the bounds on sizes.
struct Unbounded<'e, 'a, R>(&'e Evaluator<'a, R>);

impl<'x, 'a: 'x, R: RequestContext> Source<'x> for Unbounded<'_, 'a, R> {
    #[inline(always)]
    fn raw(&self, index: u16) -> Found<'x> {
        let value = self.0.request.value(Variable::Attribute(index.into()));
        self.0.as_rules_see(index, value)
    }

    /// Avoids parsing an address. `$remote_addr` points to the text that nginx has made of the
    /// connection's address, so a value at the same pointer is that address.
    #[inline(always)]
    fn ipv4_of(&self, value: &[u8]) -> Option<Ipv4Addr> {
        let request = self.0.request;
        match std::ptr::eq(value, request.peer()).then(|| request.address())?? {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }
    }
}

/// Wraps a key's entries for the selector. They are values of variables, so none is treated as a
/// path with a query.
#[inline(always)]
fn as_entries<'e>(entries: &'e [Entry<'e>]) -> Entries<'e> {
    Entries {
        entries,
        has_query: false,
    }
}

impl<'a, R: RequestContext> Evaluator<'a, R> {
    /// Selects the rules that the location names, then those of its domain (`program`). A *plain*
    /// scope reads no attributes.
    #[inline(always)]
    pub(super) fn select(
        &self,
        scope: &Scope<'_>,
        is_sampled: bool,
        selector: &mut Selector<'_, Self, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        if scope.is_plain {
            return self.select_plain(scope.rules, selector);
        }
        self.with_attributes(|values| {
            if !scope.rules.is_empty() {
                cold_path();
                self.select_named(scope.rules, values, selector);
            }
            if let Some(program) = scope.program {
                // The named rules are passed, so that they are not selected twice.
                selector.program(program, values, scope.rules);
            }
            // A request can also get a partial pass, such as one before its delay. Only the whole
            // pass counts the peer.
            if let (Some(peer), Pass::Whole) = (values.untrusted_peer(), scope.pass) {
                self.note_untrusted_peer(peer);
            }
            if is_sampled {
                cold_path();
                // Keeps the client's address for `describe`, if a rule has derived it anyway.
                let scope = self.table().attributes().attributes().unscoped();
                self.client.set(values.known_client_address(scope));
            }
        });
    }

    /// Selects rules that need no attributes.
    #[inline(never)]
    fn select_plain(
        &self,
        rules: &[RuleIdx],
        selector: &mut Selector<'_, Self, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        for &rule in rules {
            self.select_bound(rule, selector);
        }
    }

    /// Selects the rules that `gabion_limit` names, whether they read attributes or bindings.
    #[inline(never)]
    fn select_named(
        &self,
        rules: &[RuleIdx],
        values: &impl Values,
        selector: &mut Selector<'_, Self, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        for &at in rules {
            let rule = &self.bound(at).rule;
            match rule.matching {
                _ if rule.mode == Mode::Disabled => {}
                Matching::Request => selector.rule_by_attributes(at, values),
                _ => self.select_bound(at, selector),
            }
        }
    }

    /// Counts and logs forwarded headers from a proxy that is not trusted. A request that resumes
    /// after a wait is left out, since it was counted before the wait.
    #[cold]
    fn note_untrusted_peer(&self, peer: IpAddr) {
        if self.request.is_resumed() {
            return;
        }
        if let Some(zone) = self.first_zone() {
            zone.note_event(Cause::UntrustedForwarded);
            self.request.warn(Warning::UntrustedPeer(peer));
        }
    }

    /// Selects a rule whose key comes from its own bindings.
    #[inline(always)]
    fn select_bound(
        &self,
        rule: RuleIdx,
        selector: &mut Selector<'_, Self, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let bound = &self.bound(rule).rule;
        if bound.mode == Mode::Disabled {
            return;
        }
        let [only] = &*bound.descriptors else {
            return self.select_by_several(rule, selector);
        };
        // Most keys have one entry. In an array of constant length, that entry stays in registers.
        match self
            .check_conditions(rule)
            .and_then(|()| self.read_entry(rule, 0, only))
        {
            Ok(entry) => selector.rule_by_entries(rule, as_entries(&[entry])),
            Err(why) => selector.add(rule, Err(why)),
        }
    }

    #[inline(never)]
    fn select_by_several(
        &self,
        rule: RuleIdx,
        selector: &mut Selector<'_, Self, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let mut entries = KeyEntries::new();
        match self.read_bindings(rule, &mut entries) {
            Ok(()) => selector.rule_by_entries(rule, as_entries(&entries)),
            Err(why) => selector.add(rule, Err(why)),
        }
    }

    #[inline(always)]
    fn read_bindings(&self, rule: RuleIdx, entries: &mut KeyEntries<'a>) -> Result<(), Dropped> {
        self.check_conditions(rule)?;
        for (at, pattern) in self.bound(rule).rule.descriptors.iter().enumerate() {
            let entry = self.read_entry(rule, at, pattern)?;
            entries.try_push(entry).map_err(|_| Dropped::Unreadable)?;
        }
        Ok(())
    }

    /// Evaluates a rule's `except_if=` and `only_if=`. The error says why the rule is skipped.
    #[inline(always)]
    pub(super) fn check_conditions(&self, rule: RuleIdx) -> Result<(), Dropped> {
        let bound = self.bound(rule);
        // The statistics count both conditions as `exempted`, so both give `Dropped::ExceptIf`.
        if bound.except_if.is_some() && self.holds(Variable::ExceptIf(rule))? {
            return Err(Dropped::ExceptIf);
        }
        if bound.only_if.is_some() && !self.holds(Variable::OnlyIf(rule))? {
            return Err(Dropped::ExceptIf);
        }
        Ok(())
    }

    #[inline(always)]
    fn holds(&self, condition: Variable) -> Result<bool, Dropped> {
        let value = self.request.value(condition).ok_or(Dropped::Unreadable)?;
        Ok(is_true(value))
    }

    /// Reads the binding at position `at`. An empty value skips the rule, unless it has a fallback.
    #[inline(always)]
    fn read_entry(
        &self,
        rule: RuleIdx,
        at: usize,
        pattern: &'a DescriptorPattern,
    ) -> Result<Entry<'a>, Dropped> {
        let fallback = || self.bound(rule).fallback.as_ref().ok_or(Dropped::Absent);
        let value = match self.read(Variable::Binding(rule, at)) {
            None => return Err(Dropped::Unreadable),
            Some([]) => fallback()?.as_bytes(),
            Some(value) => match self.bound(rule).rule.address_forms.get(at) {
                Some(&form @ (AddressForm::Binary | AddressForm::BinaryAsText))
                    if form.may_change(value) =>
                {
                    self.address_in_form(value, form)
                }
                _ => value,
            },
        };
        // A rule may apply only to certain values.
        if !pattern.value.matches(value) {
            return Err(Dropped::Value);
        }
        Ok((&pattern.key, value))
    }

    /// What rules see of an attribute whose template has this value.
    #[inline(always)]
    fn as_rules_see(&self, index: u16, value: Option<&'a [u8]>) -> Found<'a> {
        let Some(value) = value else {
            return Found::Failed;
        };
        if matches!(value.len(), 4 | 16) && self.catalog.sources[usize::from(index)].may_be_binary {
            return Found::of(self.address_in_form(value, AddressForm::BinaryAsText));
        }
        Found::of(value)
    }

    /// The text of the client's address, if `value` is its bytes and `form` counts it as text. A
    /// `map` can also give any other value, which stays as it is.
    #[inline(never)]
    fn address_in_form(&self, value: &'a [u8], form: AddressForm) -> &'a [u8] {
        let Some(address) = self.request.address() else {
            return value;
        };
        let is_address = match address {
            IpAddr::V4(address) => {
                *value == address.octets() || *value == address.to_ipv6_mapped().octets()
            }
            IpAddr::V6(address) => *value == address.octets(),
        };
        if is_address && (form == AddressForm::BinaryAsText || is_subscriber(address)) {
            self.request.peer()
        } else {
            value
        }
    }

    /// `None` if the value cannot be evaluated or is too long. It also adds up the lengths, by
    /// which the caller rejects a request whose values are too large together.
    #[inline(always)]
    fn read(&self, variable: Variable) -> Option<&'a [u8]> {
        let value = self.request.value(variable)?;
        self.bytes.set(self.bytes.get() + value.len() as u64);
        if value.len() as u64 > self.settings.key_bytes_max {
            cold_path();
            self.too_long.set(true);
            return None;
        }
        Some(value)
    }

    /// Calls `f` with the request's attributes, which are read on demand.
    #[inline(never)]
    pub(super) fn with_attributes<'s, T>(
        &'s self,
        f: impl FnOnce(&Resolver<'_, Attributes<'s, R>>) -> T,
    ) -> T {
        self.with_attributes_given(&[], f)
    }

    /// As `with_attributes`, but the `given` values override the values at their indices. Costs use
    /// this for values from before a redirect.
    #[inline(always)]
    pub(super) fn with_attributes_given<'s, T>(
        &'s self,
        given: &'s [(usize, Vec<u8>)],
        f: impl FnOnce(&Resolver<'_, Attributes<'s, R>>) -> T,
    ) -> T {
        let mut source = Attributes {
            evaluator: self,
            known: ArrayVec::new(),
        };
        let sources = self.catalog.sources.iter().take(BINDS_MAX);
        // The status is absent until the response is known.
        let at_start = sources.map(|source| source.is_status.then_some(Found::Absent));
        source.known.extend(at_start.map(Cell::new));
        for (index, value) in given {
            source.known[*index].set(Some(Found::of(value)));
        }
        Resolver::with(self.table().attributes(), &source, f)
    }

    /// Calls `f` with the entries that make up the request's key under `rule`.
    pub(crate) fn with_key<T>(
        &self,
        rule: RuleIdx,
        f: impl FnOnce(&[Entry<'_>]) -> T,
    ) -> Option<T> {
        if self.bound(rule).rule.matching == Matching::Request {
            return self
                .with_attributes(|values| Some(f(&self.table().counted_by(rule, values)?)));
        }
        let mut entries = KeyEntries::new();
        self.read_bindings(rule, &mut entries).ok()?;
        Some(f(&entries))
    }

    /// Calls `f` with the attributes that a rule's log line shows.
    pub(crate) fn with_log_values<T>(
        &self,
        rule: RuleIdx,
        f: impl FnOnce(&LogValues<'_>) -> T,
    ) -> T {
        self.with_attributes(|values| f(&self.table().log_values(rule, values)))
    }

    /// Calls `f` with the attribute called `name`, if the request has it.
    pub(crate) fn with_attribute<T>(&self, name: &[u8], f: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let mut derived = self.table().attributes().attributes().iter();
        let at = match derived.position(|attribute| attribute.name.as_bytes() == name) {
            Some(at) => AttributeRef::Derived(u8::try_from(at).ok()?),
            None => AttributeRef::raw(name, self.table().sources().find(name)?),
        };
        self.with_attributes(|values| values.value(at).value().map(f))
    }

    /// The address that the policy's `client_address` gives. No bound on sizes applies, or a client
    /// could hide behind a long header.
    #[inline(never)]
    fn derived_address(&self) -> Option<IpAddr> {
        if let Some(address) = self.client.get() {
            return Some(address);
        }
        let attributes = self.catalog.table.attributes();
        // Returns `None` if the policy has no `client_address`.
        attributes.client_name()?;
        Resolver::only_client_address(attributes, &Unbounded(self))
    }

    /// Implements [`gabion_pipeline::Store::client`]: the client, if it is among the banned and
    /// exempt networks in `keys`. Without attributes (`sources`), the client is nginx's address.
    #[inline(always)]
    pub(super) fn held_client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        if !self.catalog.sources.is_empty() {
            return self.held_client_of_policy(keys, now_ms);
        }
        Client::at(self.request.address()?, keys, now_ms)
    }

    /// Looks up the client by the policy's `client_address`, or else by nginx's address. This is
    /// out of line, so that in `held_client` nginx's address goes straight into the search for IPv4
    /// or IPv6.
    #[inline(never)]
    fn held_client_of_policy(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let address = self.derived_address().or_else(|| self.request.address())?;
        Client::at(address, keys, now_ms)
    }

    /// Passes the *forwarded lists* in a rule's key to `read`. Those are entries with addresses
    /// that proxies have supplied, as in `X-Forwarded-For`.
    ///
    /// It returns `None` for a rule without such an entry, and reads none of that rule's variables,
    /// since nginx would cache a value that is not final yet.
    fn with_forwarded<T>(
        &self,
        rule: RuleIdx,
        read: impl FnOnce(&mut dyn Iterator<Item = &[u8]>) -> T,
    ) -> Option<T> {
        let names = self.settings.addresses.forwarded_entries(rule.into());
        if names.is_empty() {
            return None;
        }
        self.with_key(rule, |key| {
            let entries = key
                .iter()
                .filter(|(name, _)| names.iter().any(|forwarded| forwarded == name));
            read(&mut entries.map(|(_, list)| *list))
        })
    }

    /// Implements [`gabion_pipeline::Store::client_in_key`]: a held client among the addresses
    /// (*hops*) of the forwarded lists in a rule's key.
    pub(super) fn forwarded_client(
        &self,
        rule: RuleIdx,
        keys: &DeniedKeys,
        now_ms: u64,
    ) -> Option<Client> {
        self.with_forwarded(rule, |lists| {
            Client::forwarded(lists.flat_map(hops_in), keys, now_ms)
        })?
    }

    /// Tells `caller` a sampled request's client address: from a forwarded list in a rule's key, or
    /// else from the policy or the connection. The forwarded headers are then compared with it.
    /// spec: ban-21
    ///
    /// To *follow* an address is to record that bans are looked up under it. The comparison shows
    /// whether that address is really a proxy, whose ban would shut out everyone behind it.
    pub(super) fn describe(&self, checks: &[Check], caller: &mut Caller) {
        for check in checks {
            if caller.is_unknown() {
                self.with_forwarded(check.rule, |lists| {
                    for list in lists {
                        caller.follow_list(list);
                    }
                });
            }
        }
        if caller.is_unknown()
            && let Some(address) = self.derived_address().or_else(|| self.request.address())
        {
            caller.follow(address.into());
        }
        self.request
            .each_forwarded_header(&mut |name, list| caller.compare_header(name, list));
    }

    /// Whether the client is banned or exempt under any of the rules.
    #[inline(always)]
    pub(super) fn has_held_client(&self, zone: &Zone<RawMem>, checks: &[Check]) -> bool {
        match zone.table.denied_keys() {
            Some(keys) if keys.has_clients() => self.is_among(keys, zone, checks),
            _ => false,
        }
    }

    /// The search of [`Evaluator::has_held_client`], which runs only if any client is held.
    #[inline(never)]
    fn is_among(&self, keys: &DeniedKeys, zone: &Zone<RawMem>, checks: &[Check]) -> bool {
        let now_ms = self.zone_time(zone).as_millis();
        if self.held_client(keys, now_ms).is_some() {
            return true;
        }
        self.settings.addresses.has_forwarded_keys()
            && checks
                .iter()
                .any(|check| self.forwarded_client(check.rule, keys, now_ms).is_some())
    }
}
