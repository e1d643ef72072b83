//! Finds out whether a request's client is banned or exempt. spec: ban-18

use std::net::IpAddr;

use gabion::pipeline::caller::Caller;
use gabion::pipeline::clients::Client;
use gabion::pipeline::{Check, Summary};
use gabion::rule::RuleIdx;
use gabion::rule::attributes::{Found, Resolver};
use gabion::rule::network::hops_in;
use gabion::table::RawMem;
use gabion::table::denied::DeniedKeys;

use super::{Evaluator, RequestContext, Variable};
use crate::zone::Zone;

impl<R: RequestContext> Evaluator<'_, R> {
    /// That of the policy's `client_address`. No bound on sizes applies, or a client could hide
    /// behind a long header.
    #[inline(never)]
    fn derived_address(&self) -> Option<IpAddr> {
        if let Some(address) = self.client.get() {
            return Some(address);
        }
        let attributes = self.catalog.table.attributes();
        attributes.client_name()?;
        let source = |slot: u16| {
            let value = self.request.value(Variable::Attribute(slot.into()));
            value.map_or(Found::Failed, Found::of)
        };
        Resolver::with(attributes, &source, Resolver::client_address)
    }

    /// Implements [`gabion::pipeline::Store::client`].
    #[inline(always)]
    pub(super) fn held_client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        if !self.catalog.sources.is_empty() {
            return self.held_client_of_policy(keys, now_ms);
        }
        Client::at(self.request.address()?, keys, now_ms)
    }

    /// Out of line, so that nginx's own address goes straight into the search of its family.
    #[inline(never)]
    fn held_client_of_policy(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let address = self.derived_address().or_else(|| self.request.address())?;
        Client::at(address, keys, now_ms)
    }

    /// Passes the forwarded lists in a rule's key to `read`. Other variables stay unread, since
    /// nginx would cache a value that is not final yet.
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
                .filter(|(name, _)| names.iter().any(|own| own == name));
            read(&mut entries.map(|(_, list)| *list))
        })
    }

    /// Implements [`gabion::pipeline::Store::client_in_key`].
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

    /// What a sampled request says about its client. spec: ban-21
    pub(super) fn describe(&self, summary: Summary<'_>, caller: &mut Caller) {
        for finding in summary.findings() {
            if caller.is_unknown() {
                self.with_forwarded(finding.check.rule, |lists| {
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

    #[inline(never)]
    fn is_among(&self, keys: &DeniedKeys, zone: &Zone<RawMem>, checks: &[Check]) -> bool {
        let now_ms = self.zone_time_ns(zone) / 1_000_000;
        if self.held_client(keys, now_ms).is_some() {
            return true;
        }
        self.settings.addresses.has_forwarded_keys()
            && checks
                .iter()
                .any(|check| self.forwarded_client(check.rule, keys, now_ms).is_some())
    }
}
