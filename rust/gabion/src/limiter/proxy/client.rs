//! Reads the address of a proxy's client. spec: ban-18

use std::borrow::Cow;
use std::cell::OnceCell;
use std::net::IpAddr;

use gabion_rule::RuleTable;
use gabion_rule::attributes::given::Scope;
use gabion_rule::attributes::{Found, Resolver};
use gabion_rule::network::address_in;

use super::frame::EachHeader;
use crate::pipeline::caller::Caller;
use crate::pipeline::clients::{ADDRESS_NAMES, is_forwarded};

/// The most raw attributes that are read for a `client_address`, which has two inputs.
const READS_MAX: usize = 4;

/// Compares a sampled client with the headers in which proxies forward addresses. spec: ban-21
pub(super) fn compare_headers(caller: &mut Caller, headers: EachHeader<'_>) {
    headers(&mut |name, list| {
        if is_forwarded(name) {
            caller.compare_header(name, list);
        }
    });
}

/// That of the policy's `client_address`, or else the proxy's own.
#[inline(never)]
pub(super) fn address<'v>(
    table: &RuleTable,
    scope: Scope<'_>,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
    let mut names = ADDRESS_NAMES.into_iter();
    derived(table, scope, value).or_else(|| names.find_map(|name| address_in(&value(name)?)))
}

fn derived<'v>(
    table: &RuleTable,
    scope: Scope<'_>,
    value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
) -> Option<IpAddr> {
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
