//! The `tiers`, `limit_from` and `charge` options: limits that depend on an attribute, and
//! deferred charges.

use smallvec::SmallVec;

use crate::attributes::AttributeRef;
use crate::attributes::glob::Glob;
use crate::bindings::Operand;
use crate::control::Switch;
use crate::rate::Rate;
use crate::rule::Rule;

/// The word for no limit, and the hits of its [`Tier::rate`].
pub(crate) const UNLIMITED: &str = "unlimited";
pub(crate) const UNLIMITED_HITS: u64 = u64::MAX;

/// Limits selected by the value of one attribute: `tiers: {by: ATTRIBUTE, rates: {VALUE: RATE}}`.
///
/// There are up to 64 exact values, and each rate is scaled to the rule's window. If the attribute
/// is absent or its value is not listed, the rule's own limit applies. If the attribute cannot be
/// read, the rule is skipped. Tiers share the rule's counters, so a key that changes tier keeps its
/// usage.
///
/// A limit of `0` denies without charging, and does not count towards a ban. `unlimited` never
/// denies. A window still counts the hits of an unlimited key, and a token bucket does not.
// defines: pol-14
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tiers {
    by: Vec<u8>,
    /// Sorted by value; values are unique.
    tiers: Vec<Tier>,
    /// The attribute whose value is itself a limit.
    limit_from: Option<Vec<u8>>,
    /// The period of the rule's rate as it was written. A limit that is a plain number is per this
    /// period: under `100r/m`, a tier of `500` means `500r/m`.
    period_ns: u64,
}

/// One value and its limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tier {
    /// The attribute's exact value.
    pub value: Vec<u8>,
    /// The rate as written. Its hits are `u64::MAX` for `unlimited`.
    pub rate: Rate,
    /// Hits in the rule's window, or a token bucket's burst; `u32::MAX` for `unlimited`.
    pub limit: u32,
}

impl Tier {
    /// Whether it is neither 0 nor `unlimited`.
    pub(crate) fn is_finite(&self) -> bool {
        ![0, UNLIMITED_HITS].contains(&self.rate.hits)
    }

    /// Its limit as it is written: a rate, or a plain number in a `concurrency` rule.
    pub(crate) fn text(&self, is_concurrency: bool) -> String {
        match self.rate.hits {
            UNLIMITED_HITS => UNLIMITED.to_owned(),
            hits if hits == 0 || is_concurrency => hits.to_string(),
            _ => self.rate.to_string(),
        }
    }
}

impl Tiers {
    /// Creates tiers selected by the attribute `by`. The first of any duplicate values wins.
    pub(crate) fn new(
        by: Vec<u8>,
        mut tiers: Vec<Tier>,
        limit_from: Option<Vec<u8>>,
        period_ns: u64,
    ) -> Self {
        tiers.sort_by(|a, b| a.value.cmp(&b.value));
        tiers.dedup_by(|later, first| later.value == first.value);
        Tiers {
            by,
            tiers,
            limit_from,
            period_ns,
        }
    }

    /// Name of the attribute.
    pub fn by(&self) -> &[u8] {
        &self.by
    }

    /// The tiers, sorted by value.
    pub fn all(&self) -> &[Tier] {
        &self.tiers
    }

    pub(crate) fn find(&self, value: &[u8]) -> Option<&Tier> {
        let found = self
            .tiers
            .binary_search_by(|t| t.value.as_slice().cmp(value));
        self.tiers.get(found.ok()?)
    }

    pub(crate) fn limit_from(&self) -> Option<&[u8]> {
        self.limit_from.as_deref()
    }

    /// Whether a value of `limit_from` is the name of a tier instead of a limit. That is possible
    /// only if `tiers` and `limit_from` read the same attribute.
    pub(crate) fn is_tier_in_limit_from(&self, value: &[u8]) -> bool {
        self.limit_from() == Some(&self.by) && self.find(value).is_some()
    }
}

/// The limits of a rule's tiers, in the form in which requests read them.
#[derive(Debug)]
pub(crate) struct BoundTiers {
    /// The attribute whose value selects the tier.
    pub(crate) by: Operand,
    /// The limit of the rule itself.
    pub(crate) default: u32,
    limits: Box<[TierLimit]>,
}

#[derive(Debug)]
struct TierLimit {
    /// A short value is stored inline, which saves a cache miss.
    value: SmallVec<[u8; 16]>,
    limit: u32,
}

impl BoundTiers {
    pub(crate) fn new(tiers: &Tiers, by: AttributeRef, default: u32) -> BoundTiers {
        let limits = tiers.all().iter().map(|tier| TierLimit {
            value: SmallVec::from_slice(&tier.value),
            limit: tier.limit,
        });
        BoundTiers {
            by: Operand::new(tiers.by(), by),
            default,
            limits: limits.collect(),
        }
    }

    /// The limit of a value's tier, or else the rule's own.
    #[inline(always)]
    pub(crate) fn limit_for(&self, value: &[u8]) -> u32 {
        // A rule has few tiers, and most differ in length, so a scan beats a binary search.
        let tier = self.limits.iter().find(|tier| *tier.value == *value);
        tier.map_or(self.default, |tier| tier.limit)
    }

    /// The highest limit among the tiers and the rule itself.
    pub(crate) fn highest(&self) -> u32 {
        let limits = self.limits.iter().map(|tier| tier.limit);
        limits.fold(self.default, u32::max)
    }
}

impl Rule {
    /// The period that a plain number in its `tiers` or `limit_from` stands for.
    pub(crate) fn period_ns(&self) -> u64 {
        match &self.tiers {
            Some(tiers) => tiers.period_ns,
            None => self.rate.unit_ns(),
        }
    }

    /// The rule's rate as text, with the period that it was written with, so that plain numbers in
    /// its tiers keep their meaning when the text is parsed again.
    pub fn rate_text(&self) -> String {
        self.rate.text_over(self.period_ns())
    }
}

/// A deferred charge: the limit is checked before the request and charged after the response.
///
/// The attribute `status` tells the two phases apart:
///
/// - Without it, the rule denies if the request's hits would not fit, and charges nothing.
/// - With it, such rules are the only `match: request` rules evaluated. Each is charged if its
///   statuses match, even past the limit, and never denies. Requests that are in flight when the
///   limit is reached thus pass, and are counted.
///
/// For gabiond, Envoy needs a second `rate_limits` entry with `apply_on_stream_done: true` and a
/// `status` attribute. Envoy sends that for denied requests too, so the rule should list the
/// statuses to charge.
///
/// The modules and the library instead charge the rules that admitted the request, once the head of
/// its response is known. nginx waits for its log phase if the rule has `cost=`, or if `status` is
/// bound to another variable. It reads the cost only then, since the cost may depend on the
/// response. Until then the request has 1 hit, also in a queue.
///
/// A rule with `reserve` is always charged when its request is settled, so its `charge` takes no
/// flag.
// defines: pol-16
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChargeAfter {
    /// Patterns for the statuses to charge. If empty, every status is charged.
    pub statuses: Vec<Glob>,
    /// `if_flag` or `unless_flag` inside `charge`. The charge is deferred only while this test
    /// holds, and is otherwise immediate. gabiond evaluates the two phases separately, so a request
    /// that is in flight when the flag changes may be charged twice or not at all.
    // defines: pol-17
    pub switch: Option<Switch>,
}

impl ChargeAfter {
    /// Whether a response of this status is charged.
    ///
    /// The modules and the tower layer translate gRPC first: a 200 with a `grpc-status` counts as
    /// that code's HTTP status, such as 401 for 16. A gRPC response without that header is charged
    /// when its trailers arrive, or as 499 if they never do. nginx reports 000 for a request that
    /// ends without a response, which also matches 499 and 0.
    // defines: pol-22
    pub fn fits(&self, status: &[u8]) -> bool {
        let lists = |status: &[u8]| self.statuses.iter().any(|pattern| pattern.matches(status));
        // nginx has 000 instead of 499 if the client closes its QUIC connection.
        self.statuses.is_empty()
            || lists(status)
            || (status == b"000" && (lists(b"499") || lists(b"0")))
    }
}
