//! A short notation for rate-limit calls and their responses.

use std::collections::BTreeMap;

use gabion_server::protocol::{RateLimitOverride, RateLimitUnit};

use super::*;

pub const OK: Code = Code::Ok;
pub const OVER: Code = Code::OverLimit;

/// Parses `DOMAIN[*HITS]` followed by descriptors, each `key=value,...[@LIMIT/UNIT][*HITS]`.
/// A descriptor that starts with `-` is a refund. A unit can have a multiplier, as in `10xMINUTE`.
pub fn call(text: &str) -> RateLimitRequest {
    let mut words = text.split(' ').map(|word| match word.split_once('*') {
        Some((word, hits)) => (word, Some(hits.parse::<u64>().unwrap())),
        None => (word, None),
    });
    let (domain, hits) = words.next().unwrap();
    let mut request = request(domain, Vec::new());
    request.hits_addend = hits.unwrap_or(0).try_into().unwrap();
    for (word, hits) in words {
        let (entries, limit) = word.split_once('@').unwrap_or((word, ""));
        let refund = entries.strip_prefix('-');
        let entries = refund.unwrap_or(entries).split_terminator(',');
        let mut one = descriptor(&Vec::from_iter(entries.map(|e| e.split_once('=').unwrap())));
        one.hits_addend = hits;
        one.is_negative_hits = refund.is_some();
        one.limit = limit.split_once('/').map(|(n, period)| {
            let (multiplier, unit) = period.split_once('x').unwrap_or(("", period));
            RateLimitOverride {
                requests_per_unit: n.parse().unwrap(),
                unit: RateLimitUnit::from_str_name(unit).unwrap().into(),
                unit_multiplier: multiplier.parse().ok(),
            }
        });
        request.descriptors.push(one);
    }
    request
}

/// Blocking calls in the notation of [`call`].
pub trait Calls {
    fn hit(&self, text: &str) -> RateLimitResponse;

    fn hit_times(&self, text: &str, times: usize) {
        (0..times).for_each(|_| drop(self.hit(text)));
    }

    fn code(&self, text: &str) -> Code {
        self.hit(text).overall_code()
    }

    fn left(&self, text: &str) -> u32 {
        self.hit(text).statuses[0].limit_remaining
    }

    /// How many calls pass before the first denial, up to 100.
    fn admits(&self, text: &str) -> usize {
        (0..100).take_while(|_| self.code(text) == OK).count()
    }

    /// Checks the overall code and each status: `RULE REMAINING[ OVER]`, with `-` for no rule.
    #[track_caller]
    fn expect(&self, text: &str, statuses: &str) -> RateLimitResponse {
        let answer = self.hit(text);
        let found = answer.statuses.iter().map(|status| {
            let name = status.current_limit.as_ref().map_or(&b"-"[..], |l| &l.name);
            assert_ne!(status.code(), Code::Unknown);
            let code = if status.code() == OK { "" } else { " OVER" };
            format!("{} {}{code}", name.escape_ascii(), status.limit_remaining)
        });
        assert_eq!(Vec::from_iter(found).join(", "), statuses, "{text}");
        let overall = if statuses.contains("OVER") { OVER } else { OK };
        assert_eq!(answer.overall_code(), overall, "{text}");
        answer
    }
}

impl Calls for Member {
    fn hit(&self, text: &str) -> RateLimitResponse {
        block_on(async { tokio::time::timeout(PATIENCE, self.evaluate(call(text))).await }).unwrap()
    }
}

impl Calls for gabion_server::member::Member {
    fn hit(&self, text: &str) -> RateLimitResponse {
        self.service().answer(&call(text))
    }
}

/// Waits, without charging, until each member shows that `left` hits remain.
#[track_caller]
pub fn all_see<'m, M: Calls + 'm>(members: impl IntoIterator<Item = &'m M>, call: &str, left: u32) {
    for member in members {
        wait_for(call, || member.left(&format!("{call}*0")) == left);
    }
}

/// The first status's limit.
pub fn limit(answer: &RateLimitResponse) -> (u32, Unit) {
    let limit = answer.statuses[0].current_limit.as_ref().unwrap();
    (limit.requests_per_unit, limit.unit())
}

/// The first status's seconds until reset, which must be whole.
pub fn reset(answer: &RateLimitResponse) -> i64 {
    let reset = answer.statuses[0].duration_until_reset.unwrap();
    assert_eq!(reset.nanos, 0);
    reset.seconds
}

pub fn headers(answer: &RateLimitResponse) -> BTreeMap<String, String> {
    let all = answer.response_headers_to_add.iter();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let map: BTreeMap<_, _> = all.map(|h| (text(&h.key), text(&h.value))).collect();
    assert_eq!(map.len(), answer.response_headers_to_add.len(), "each once");
    map
}
