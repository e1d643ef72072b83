//! The syntax and arithmetic of nginx's `limit_req`, for the zones of [`crate::config::stock`].
//!
//! `gabion_limit_req` must reject and delay exactly as `limit_req` does, but its counters are token
//! buckets that the cluster shares. A bucket's *depth* is nginx's burst plus the first request. A
//! zone is replicated as precisely as its smallest burst needs.
//!
//! nginx describes a bucket by its *excess*: the requests ahead of this one that have not drained
//! yet, in thousandths. With `rate=2r/s burst=5 delay=1`, the fourth of several simultaneous
//! requests has an excess of 3,000. The first 1,000 are not delayed, so it waits 2,000 / 2,000 per
//! second = 1 s. The seventh would have 6,000, which exceeds the burst, so it is rejected.

use gabion_admit::headers::RuleText;
use gabion_admit::{Outcome, Verdict};
use gabion_rule::limits::{MAX_HITS_PER_SECOND, MAX_WINDOW_NS};

use crate::config::error::ConfError;
use crate::config::stock::{Family, Limit, Zones, positive};

/// nginx keeps rates and excess in thousandths of a request.
const MILLI: u64 = 1_000;
const SECOND_NS: u64 = 1_000_000_000;

/// Thousandths of a request per second, rounded down as in nginx.
#[derive(Clone, Copy)]
pub(crate) struct Rate(u64);

impl Rate {
    /// Parses `10r/s`, `30r/m`, or a bare number per second.
    pub(crate) fn parse(text: &str) -> Option<Rate> {
        let (requests, seconds) = match text.strip_suffix("r/m") {
            Some(requests) => (requests, 60),
            None => (text.strip_suffix("r/s").unwrap_or(text), 1),
        };
        let milli = positive(requests)?.saturating_mul(MILLI) / seconds;
        Some(Rate(milli.min(MAX_HITS_PER_SECOND * MILLI)))
    }

    /// Caps a burst, so that its bucket refills at this rate within the longest window that the
    /// library supports. The depth must also fit 32 bits.
    pub(crate) fn cap(self, burst: u64) -> u32 {
        let depth = self.0.saturating_mul(MAX_WINDOW_NS / SECOND_NS) / MILLI;
        u32::try_from(depth.min(burst.saturating_add(1))).unwrap_or(u32::MAX) - 1
    }

    /// The options of `gabion_limit_rule` that mean the same. Its burst includes the first request,
    /// which nginx's does not.
    pub(crate) fn options(self, burst: u64) -> [String; 2] {
        let rate = format!("rate={}.{:03}r/s", self.0 / MILLI, self.0 % MILLI);
        [rate, format!("burst={}", self.cap(burst) + 1)]
    }
}

/// Parses the arguments of `gabion_limit_req`.
pub(crate) fn parse_limit(args: &[&str]) -> Result<Limit, ConfError> {
    let usage = "write zone=NAME [burst=N] [nodelay | delay=N]";
    let not_a_number = "write a positive whole number, or leave the parameter out";
    let mut limit = Limit::default();
    for &word in args {
        match word.split_once('=') {
            Some(("zone", name)) => name.clone_into(&mut limit.zone),
            Some(("burst", text)) => {
                limit.size = positive(text).ok_or_else(|| invalid(word, not_a_number))?
            }
            Some(("delay", text)) => {
                limit.delay = positive(text).ok_or_else(|| invalid(word, not_a_number))?
            }
            None if word == "nodelay" => limit.delay = u64::MAX,
            _ => return Err(invalid(word, usage)),
        }
    }
    if limit.zone.is_empty() || args.len() > 3 {
        return Err(invalid(&args.join(" "), usage));
    }
    Ok(limit)
}

fn invalid(value: &str, why: &str) -> ConfError {
    ConfError::new(Family::Req.limit_directive(), value, why)
}

/// A zone's bucket as one location uses it.
pub(crate) struct Bucket {
    /// The zone's name.
    pub(crate) zone: String,
    /// The index of its rule in the catalog.
    pub(crate) rule: u16,
    /// nginx's burst: how many requests may be ahead of an admitted one.
    burst: u32,
    /// This location's depth, if that is less than the rule's. The rule has the largest depth of
    /// all locations that use the zone.
    pub(crate) depth: Option<u32>,
    /// The parts of its rate-limit headers that are the same in every response.
    pub(crate) text: RuleText,
    /// The excess that is not delayed, in thousandths.
    delay: u64,
    /// Thousandths of a request per second.
    rate: u64,
}

impl Bucket {
    /// Completes a limit from its zone, whose rule has this index. A limit's `size` is its
    /// `burst=`. `None` if `zones` has no such zone with a rate.
    pub(crate) fn new(limit: &Limit, zones: &Zones, rule: u16) -> Option<Bucket> {
        let rate = zones.declared.get(&limit.zone)?.rate?;
        let burst = rate.cap(limit.size);
        let largest = rate.cap(zones.used.get(&limit.zone)?.largest);
        // The seconds in which an empty bucket refills, which headers show as the window.
        let fill_s = (u64::from(burst + 1) * MILLI).div_ceil(rate.0);
        Some(Bucket {
            zone: limit.zone.clone(),
            rule,
            burst,
            depth: (burst < largest).then_some(burst + 1),
            text: RuleText::named(&limit.zone, fill_s * SECOND_NS),
            delay: limit.delay.saturating_mul(MILLI),
            rate: rate.0,
        })
    }

    /// The requests ahead of this one, in thousandths.
    ///
    /// The whole requests come from the reading, and the fraction from the time that the oldest
    /// request still needs to drain. At 2 r/s, `used` of 4 with 250 ms left gives
    /// `2 * 1000 + 0.25 * 2000 = 2500`. A denied request is over the burst by what drains until it
    /// may retry.
    #[inline(always)]
    pub(crate) fn excess(&self, verdict: &Verdict) -> u64 {
        let (whole, rest_ns) = match (verdict.outcome, verdict.reading.used) {
            (Outcome::Denied, _) => (u64::from(self.burst), verdict.retry_after_ns),
            // `used` is the bucket's debt in requests, rounded up. At most this request is in it.
            (_, 0 | 1) => return 0,
            // `used` includes this request and one that has partly drained.
            (_, used) => (used - 2, verdict.reading.reset_ns),
        };
        whole * MILLI + rest_ns.saturating_mul(self.rate) / SECOND_NS
    }

    /// How long until a request with this excess would fit the burst; `None` if it does.
    pub(crate) fn wait_ns(&self, excess: u64) -> Option<u64> {
        let over = excess.saturating_sub(u64::from(self.burst) * MILLI);
        if over == 0 {
            return None;
        }
        Some(over.saturating_mul(SECOND_NS) / self.rate)
    }

    /// How long an admitted request waits.
    #[inline(always)]
    pub(crate) fn delay_ms(&self, excess: u64) -> u64 {
        match excess.checked_sub(self.delay) {
            Some(queued @ 1..) => queued * 1_000 / self.rate,
            _ => 0,
        }
    }

    /// Whether it delays any request that it admits.
    pub(crate) fn can_delay(&self) -> bool {
        u64::from(self.burst) * MILLI > self.delay
    }
}
