//! Decides a request whose rules have their own prices.

use std::borrow::Cow;

use super::{Attempt, Member, Parked, Request};

/// As [`Member::attempt`]. `prices` gives the hits of the rule with a name, or its estimate if it
/// reserves. With `None` the rule has those of the request.
pub fn attempt_priced<'m, 'v>(
    member: &'m Member,
    request: Request<'_>,
    parked: Option<Parked>,
    value: impl Fn(&str) -> Option<Cow<'v, [u8]>>,
    prices: &dyn Fn(&str, bool) -> Option<u64>,
) -> Attempt<'m> {
    member.select_and_decide(request, parked, member.0.is_sampled(), value, Some(prices))
}
