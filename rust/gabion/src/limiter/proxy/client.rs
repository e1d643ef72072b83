//! Reads the address of a proxy's client. spec: ban-18

use std::borrow::Cow;
use std::cell::OnceCell;
use std::net::IpAddr;

use gabion_rule::attributes::{Found, Resolver};
use gabion_rule::internal::network::address_in;
use gabion_rule::RuleTable;

use crate::limiter::policy::Policy;
use crate::pipeline::internal::caller::Caller;
use crate::pipeline::internal::clients::{is_forwarded, ADDRESS_NAMES};

/// Calls its argument with the name and the value of each header of a request.
pub(super) type EachHeader<'h> = &'h dyn Fn(&mut dyn FnMut(&[u8], &[u8]));

/// The most raw attributes that are read for a `client_address`, which has two inputs.
const READS_MAX: usize = 4;

/// The [`address`] of a sampled request, and of all while any network is banned or exempt.
#[inline(always)]
pub(super) fn if_needed<'v>(
    policy: &Policy,
    domain: &str,
    is_sampled: bool,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
    if !is_sampled {
        policy.keys_with_clients()?;
    }
    address(&policy.ruleset.rules, domain, value)
}

/// Compares a sampled client with the addresses that proxies have forwarded. spec: ban-21
pub(super) fn compare_forwarded<'v>(
    caller: &mut Caller,
    policy: &Policy,
    domain: &str,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
    headers: EachHeader<'_>,
) {
    // This one may be bound to a header of any name.
    let attributes = policy.ruleset.rules.attributes().attributes();
    let name = attributes.scope(domain).forwarded_name();
    if let Some(list) = value(name.unwrap_or("forwarded")) {
        caller.compare(&list);
    }
    headers(&mut |name, list| {
        if is_forwarded(name) {
            caller.compare_header(name, list);
        }
    });
}

/// That of the policy's `client_address`, or else the proxy's own.
#[inline(never)]
pub(in crate::limiter) fn address<'v>(
    table: &RuleTable,
    domain: &str,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
    let mut names = ADDRESS_NAMES.into_iter();
    derived(table, domain, value).or_else(|| names.find_map(|name| address_in(&value(name)?)))
}

fn derived<'v>(
    table: &RuleTable,
    domain: &str,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
    let scope = table.attributes().attributes().scope(domain);
    scope.client_name()?;
    let kept: [OnceCell<Option<Cow<'v, [u8]>>>; READS_MAX] = Default::default();
    let source = |slot| {
        let free = kept.iter().find(|cell| cell.get().is_none());
        let (Some(free), Ok(name)) = (free, str::from_utf8(table.sources().name(slot))) else {
            return Found::Failed;
        };
        let read = free.get_or_init(|| value(name));
        read.as_deref().map_or(Found::Absent, Found::of)
    };
    Resolver::with(table.attributes(), &source, |values| {
        values.client_address_in(scope)
    })
}
