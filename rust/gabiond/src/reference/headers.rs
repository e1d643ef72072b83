//! The headers that the `LIMIT_*` variables of envoyproxy/ratelimit turn on.
//!
//! They are derived from the finished status of each descriptor, as that service derives them, so
//! that clients see the same headers as before.

use bytes::Bytes;

use super::Process;
use crate::protocol::{DescriptorStatus, HeaderValue, RateLimitResponse, Unit};

/// Adds the configured headers. `denying` is the last descriptor that is over its limit.
#[inline]
pub(super) fn add(process: &Process, denying: Option<usize>, response: &mut RateLimitResponse) {
    let statuses = &response.statuses;
    let to_client = &mut response.response_headers_to_add;
    if process.per_unit_headers {
        per_unit(statuses, to_client);
    }
    if !process.headers.is_empty() {
        describe(&process.headers, denying, statuses, to_client);
    }
    if !process.request_headers.is_empty() {
        let to_upstream = &mut response.request_headers_to_add;
        describe(&process.request_headers, denying, statuses, to_upstream);
    }
}

/// Describes the limit that denies, or else the first one with the least remaining. `names` are
/// those of the limit, remaining and reset headers, in that order.
fn describe(
    names: &[Bytes],
    denying: Option<usize>,
    statuses: &[DescriptorStatus],
    headers: &mut Vec<HeaderValue>,
) {
    let denying = denying.map(|at| &statuses[at]);
    let Some(status) = denying.or_else(|| nearest(statuses.iter())) else {
        return;
    };
    let reset = status.duration_until_reset.map_or(0, |reset| reset.seconds);
    let values = [limit(status), status.limit_remaining.into(), reset];
    // These replace native headers of the same names.
    headers.retain(|header| {
        !names
            .iter()
            .any(|name| name.eq_ignore_ascii_case(&header.key))
    });
    for (name, value) in names.iter().zip(values) {
        headers.push(header(name.clone(), value));
    }
}

/// Describes the limit with the least remaining of each unit.
fn per_unit(statuses: &[DescriptorStatus], headers: &mut Vec<HeaderValue>) {
    for (unit, word) in [
        (Unit::Second, "Seconds"),
        (Unit::Minute, "Minutes"),
        (Unit::Hour, "Hours"),
        (Unit::Day, "Days"),
        (Unit::Week, "Weeks"),
        (Unit::Month, "Months"),
        (Unit::Year, "Years"),
    ] {
        let of_unit = statuses.iter().filter(|status| {
            status
                .current_limit
                .as_ref()
                .is_some_and(|limit| limit.unit() == unit && limit.unit_multiplier.is_none())
        });
        if let Some(status) = nearest(of_unit) {
            let remaining = status.limit_remaining.into();
            for (name, value) in [("Limit", limit(status)), ("Remaining", remaining)] {
                headers.push(header(format!("RateLimit-{name}-{word}").into(), value));
            }
        }
    }
}

/// The first status with the least remaining, among those that have a limit. An unlimited
/// descriptor has `u32::MAX` remaining.
fn nearest<'s>(all: impl Iterator<Item = &'s DescriptorStatus>) -> Option<&'s DescriptorStatus> {
    let limited = all.filter(|s| s.current_limit.is_some() && s.limit_remaining < u32::MAX);
    limited.min_by_key(|status| status.limit_remaining)
}

fn limit(status: &DescriptorStatus) -> i64 {
    let limit = status.current_limit.as_ref();
    limit.map_or(0, |limit| limit.requests_per_unit.into())
}

fn header(key: Bytes, value: i64) -> HeaderValue {
    HeaderValue {
        key,
        value: value.to_string().into(),
        ..HeaderValue::default()
    }
}
