//! Finds out whether a request's client is banned or exempt. spec: ban-18

use std::net::IpAddr;

use gabion::pipeline::internal::clients::Client;
use gabion::pipeline::Summary;
use gabion::rule::attributes::{Found, Resolver};
use gabion::rule::internal::network::{hops_in, Network};
use gabion::rule::RuleIdx;
use gabion::table::denied::DeniedKeys;
use gabion::table::RawMem;

use super::{Evaluator, RequestContext, Variable};
use crate::zone::Zone;

impl<R: RequestContext> Evaluator<'_, R> {
    /// That of the policy's `client_address`, or else nginx's own.
    #[inline(always)]
    fn client_address(&self) -> Option<IpAddr> {
        if self.catalog.sources.is_empty() {
            return self.request.address();
        }
        self.derived_address().or_else(|| self.request.address())
    }

    /// No bound on sizes applies, or a client could hide behind a long header.
    #[inline(never)]
    fn derived_address(&self) -> Option<IpAddr> {
        let attributes = self.catalog.table.attributes();
        attributes.client_name()?;
        let source = |slot: u16| {
            let value = self.request.value(Variable::Attribute(slot.into()));
            value.map_or(Found::Failed, Found::of)
        };
        let values = Resolver::new(attributes, &source);
        values.client_address()
    }

    /// Implements [`gabion::pipeline::Store::client`].
    #[inline(always)]
    pub(super) fn held_client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        Client::at(self.client_address()?, keys, now_ms)
    }

    /// Visits the forwarded addresses in a rule's key. Other variables stay unread, since nginx
    /// would cache a value that is not final yet.
    fn each_forwarded(&self, rule: RuleIdx, visit: &mut dyn FnMut(Network)) {
        let forwarded = &self.settings.addresses.forwarded;
        let Some(names) = forwarded.get(&self.bound(rule).rule.name) else {
            return;
        };
        self.with_key(rule, |entries| {
            for (name, value) in entries {
                if names.iter().any(|own| own == name) {
                    hops_in(value).map(Network::from).for_each(&mut *visit);
                }
            }
        });
    }

    /// Implements [`gabion::pipeline::Store::client_in_key`].
    pub(super) fn forwarded_client(
        &self,
        rule: RuleIdx,
        keys: &DeniedKeys,
        now_ms: u64,
    ) -> Option<Client> {
        Client::of_any(keys, now_ms, |visit| {
            self.each_forwarded(rule, visit);
            false
        })
    }

    /// The address by which a request counts among the busiest networks.
    pub(super) fn ranked_address(&self, summary: Summary<'_>) -> Option<Network> {
        let mut first = None;
        for finding in summary.findings() {
            self.each_forwarded(finding.check.rule, &mut |address| {
                first.get_or_insert(address);
            });
        }
        first.or_else(|| self.client_address().map(Network::from))
    }

    /// Whether the client may be banned or exempt, which no short path follows.
    #[inline(always)]
    pub(super) fn has_held_client(&self, zone: &Zone<RawMem>) -> bool {
        match zone.table.denied_keys() {
            Some(keys) if keys.has_clients() => self.is_among(keys, zone),
            _ => false,
        }
    }

    #[inline(never)]
    fn is_among(&self, keys: &DeniedKeys, zone: &Zone<RawMem>) -> bool {
        if !self.settings.addresses.forwarded.is_empty() {
            return true;
        }
        let now_ms = self.zone_time_ns(zone) / 1_000_000;
        self.held_client(keys, now_ms).is_some()
    }
}
