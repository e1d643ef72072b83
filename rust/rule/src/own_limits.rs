//! Finds the limit of one request under a rule with `tiers` or `limit_from`.
//!
//! `limit_from` takes precedence over the tier. Either way the key keeps its counter, and only the
//! limit that it is compared with differs.
//!
//! A window simply compares its count with the key's limit. A token bucket, however, refills all
//! its keys at one rate, so a bucket with either option counts *parts* of its burst, and a key's
//! rate sets how many parts a hit takes, which is its *scale*. With `rate: 10r/s, burst: 20` there
//! are 2^28 parts, which refill in 2 s. A key of 50r/s gets a burst of 100, and pays 2^28 / 100
//! parts a hit.
//!
//! A row of the counter table has 32 bits. A window counts in units of one or more hits, and a key
//! whose limit is too large for that also uses a coarse row with a larger unit.
// spec: pol-14, pol-24

pub mod buckets;
mod plan;
pub mod rows;
#[cfg(test)]
mod tests;

pub use plan::Plan;
use rows::Tally;

use super::lists;
use super::price::Weight;
use crate::attributes::list::BARE_VALUE;
use crate::attributes::{Attribute, Attributes, Derivation, Found};
use crate::config::nominal_ns;
use crate::duration::shorten;
use crate::error::RuleError;
use crate::meter::{UNITS_MAX, limit_of};
use crate::rate::Rate;
use crate::request::Values;
use crate::rule::{Algorithm, Rule};
use crate::table::{RuleIdx, RuleTable};
use crate::tier::{UNLIMITED, UNLIMITED_HITS};

/// The number of parts into which a burst is divided. A 32-bit counter can then hold a debt of 16
/// bursts.
const PARTS_MAX: u64 = 1 << 28;
/// Fewer parts are used if they would refill faster than this.
const PARTS_PER_NS_MAX: u64 = 2;
/// The fewest parts in a hit. Their number is rounded down, so this keeps a rate within 1 %.
const PARTS_PER_HIT_MIN: u128 = 100;

/// The most units in the limit of a coarse row.
const COARSE_UNITS_MAX: u64 = 4_000_000_000;

/// A limit that the rule can count, and whether it is the limit that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Nearest {
    limit: OwnLimit,
    is_exact: bool,
}

/// What one request may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnLimit {
    /// The limit is 0, so the request is denied.
    Zero,
    /// Any amount.
    Unlimited,
    /// Hits in the rule's window, or requests in flight.
    Window {
        /// In [`Rule::unit`]s, rounded up; `u32::MAX` if the key's ordinary row cannot hold it.
        units: u32,
        /// In hits.
        hits: u64,
    },
    /// A token bucket.
    Bucket {
        /// In hits.
        burst: u32,
        /// The parts that one hit takes.
        scale: u32,
    },
}

impl OwnLimit {
    /// A window's limit, under a rule with this unit.
    pub fn of_hits(hits: u64, unit: u32) -> OwnLimit {
        let units = match u32::try_from(hits.div_ceil(unit.into())) {
            Ok(units) if unit == 1 || u128::from(units) <= UNITS_MAX => units,
            _ => u32::MAX,
        };
        OwnLimit::Window { units, hits }
    }

    /// The most hits that one request may have; `None` if that has no bound.
    pub(crate) fn most_hits(self) -> Option<u64> {
        match self {
            OwnLimit::Zero => Some(0),
            OwnLimit::Unlimited => None,
            OwnLimit::Window { hits, .. } => Some(hits),
            OwnLimit::Bucket { burst, .. } => Some(burst.into()),
        }
    }
}

/// The settings of a rule that turn a tier's or a request's rate into an [`OwnLimit`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Basis {
    /// The rule's own rate.
    pub(crate) rate: Rate,
    /// The period of a limit that is written as a plain number.
    pub(crate) period_ns: u64,
    pub(crate) algorithm: Algorithm,
    /// The hits in one unit of a window's count.
    pub(crate) unit: u32,
    /// Whether the members of the cluster divide a limit among them, as with `pace: strict`. A
    /// limit from `limit_from` must then fit 32 bits.
    pub(crate) has_shares: bool,
}

/// The parts in a full token bucket.
fn parts_of(algorithm: &Algorithm) -> u32 {
    let most = algorithm.period_ns().saturating_mul(PARTS_PER_NS_MAX);
    u32::try_from(most.min(PARTS_MAX)).unwrap_or(u32::MAX)
}

impl Basis {
    fn of(rule: &Rule, unit: u32) -> Basis {
        Basis {
            rate: rule.rate,
            period_ns: rule.period_ns(),
            algorithm: rule.algorithm,
            unit,
            has_shares: rule.pace.is_strict(),
        }
    }

    fn is_concurrency(&self) -> bool {
        self.algorithm.window_ns() == Some(crate::limits::IN_FLIGHT_NS)
    }

    /// Reads `100r/m`, a number that takes the place of the rule's own, `0` or `unlimited`.
    /// Allocates only for an error.
    pub(crate) fn parse(&self, text: &str) -> Result<Rate, RuleError> {
        let text = text.trim();
        let per_ns = self.period_ns;
        if text.eq_ignore_ascii_case(UNLIMITED) {
            let hits = UNLIMITED_HITS;
            return Ok(Rate { hits, per_ns });
        }
        if !self.is_concurrency() {
            return Rate::parse_or_count(text, per_ns);
        }
        let slots: u32 = text
            .parse()
            .map_err(|_| crate::config::parse::not_slots(text))?;
        Ok(Rate {
            hits: slots.into(),
            per_ns,
        })
    }

    /// The limit that a rate gives. Allocates only for an error.
    pub(crate) fn limit(&self, rate: Rate) -> Result<OwnLimit, RuleError> {
        match (rate.hits, self.algorithm.window_ns()) {
            (0, _) => Ok(OwnLimit::Zero),
            (UNLIMITED_HITS, _) => Ok(OwnLimit::Unlimited),
            (_, Some(window_ns)) => {
                let units = limit_of(rate, window_ns, self.unit)?;
                let hits = rate.limit_over(nominal_ns(rate, window_ns)?);
                let hits = u64::try_from(hits).unwrap_or(u64::MAX);
                Ok(OwnLimit::Window { units, hits })
            }
            (_, None) => self.bucket(rate),
        }
    }

    /// The burst of a key with this rate, and the parts that one of its hits takes.
    ///
    /// The burst grows with the rate, so that every key's bucket fills in the same time: it is the
    /// rule's burst times the key's rate over the rule's rate. The scale is the parts of a full
    /// bucket divided by that burst. Both are computed from one exact fraction, and rounded down.
    fn burst_and_scale(&self, rate: Rate) -> (u128, u128) {
        let rate_of_rule = self.rate.reduced();
        let rate_of_key = rate.reduced();
        // The key's burst is `over / under`.
        let over = (u128::from(rate_of_key.hits) * u128::from(rate_of_rule.per_ns))
            .saturating_mul(self.algorithm.limit().into());
        let under = u128::from(rate_of_rule.hits) * u128::from(rate_of_key.per_ns);
        let scale = under.saturating_mul(parts_of(&self.algorithm).into()) / over;
        (over / under, scale)
    }

    /// The token bucket for a rate, or an error if the rule's parts cannot express it.
    fn bucket(&self, rate: Rate) -> Result<OwnLimit, RuleError> {
        let (burst, scale) = self.burst_and_scale(rate);
        let why = match (u32::try_from(burst), u32::try_from(scale)) {
            (Ok(burst @ 1..), Ok(parts)) if scale >= PARTS_PER_HIT_MIN => {
                return Ok(OwnLimit::Bucket {
                    burst,
                    scale: parts,
                });
            }
            (Ok(0), _) => "its bucket would hold less than one hit; raise the rule's burst",
            _ => "its bucket would be too large to count; lower the rule's burst, or use a window",
        };
        Err(RuleError::OutOfRange {
            setting: "rate",
            text: rate.to_string(),
            why: why.to_owned(),
        })
    }

    /// Parses a value of `limit_from`. A number of slots beyond 32 bits is clamped, not rejected.
    fn read(&self, value: &[u8]) -> Result<Nearest, RuleError> {
        let text = String::from_utf8_lossy(value);
        match text.trim().parse() {
            Ok(hits) if hits != UNLIMITED_HITS && self.is_concurrency() => {
                let per_ns = self.period_ns;
                self.nearest(Rate { hits, per_ns })
            }
            _ => self.nearest(self.parse(&text)?),
        }
    }

    /// The limit that a rate gives, or else the nearest limit that the rule can count. Does not
    /// allocate for a valid rate.
    ///
    /// A rule cannot count a limit below one hit, a limit beyond its coarse row (see [`rows`]), or
    /// a burst with fewer than 100 parts in a hit. In a tier or in a lookup's `values`, such a
    /// limit is a configuration error. In a list or a request, the nearest limit applies, with a
    /// warning. A window then allows 1 hit, or the most that it can count. A bucket holds at least
    /// 1 hit and a hit takes at least 1 part, so it can refill too fast.
    // defines: pol-26
    fn nearest(&self, rate: Rate) -> Result<Nearest, RuleError> {
        match (rate.hits, self.algorithm.window_ns()) {
            (0 | UNLIMITED_HITS, _) => Ok(Nearest {
                limit: self.limit(rate)?,
                is_exact: true,
            }),
            (_, Some(window_ns)) => {
                Ok(self.nearest_window(rate.limit_over(nominal_ns(rate, window_ns)?)))
            }
            (_, None) => Ok(self.nearest_bucket(rate)),
        }
    }

    /// Clamps a window's limit to what the rule can count. A limit that needs the key's coarse row,
    /// since the ordinary row cannot hold it, has `u32::MAX` units.
    ///
    /// Strict and concurrency limits have no coarse row, so they must fit 32 bits, in which
    /// `u32::MAX` is reserved. A rule with a unit above 1 puts at most `UNITS_MAX` units in the
    /// ordinary row, which leaves room for refunds and for hits past the limit.
    // spec: bud-3
    fn nearest_window(&self, wanted: u128) -> Nearest {
        let most = if self.has_shares || self.is_concurrency() {
            u64::from(u32::MAX - 1)
        } else {
            COARSE_UNITS_MAX * u64::from(Tally::Coarse.unit(self.unit))
        };
        let hits = u64::try_from(wanted).unwrap_or(u64::MAX).clamp(1, most);
        Nearest {
            limit: OwnLimit::of_hits(hits, self.unit),
            is_exact: u128::from(hits) == wanted,
        }
    }

    /// A bucket holds at least one hit, and a hit takes at least one part.
    fn nearest_bucket(&self, rate: Rate) -> Nearest {
        let parts = parts_of(&self.algorithm).max(1);
        let (burst, scale) = self.burst_and_scale(rate);
        let limit = OwnLimit::Bucket {
            burst: u32::try_from(burst).unwrap_or(u32::MAX).clamp(1, parts),
            scale: u32::try_from(scale).unwrap_or(u32::MAX).clamp(1, parts),
        };
        Nearest {
            limit,
            is_exact: burst > 0 && scale >= PARTS_PER_HIT_MIN,
        }
    }
}

/// Whether a rule is a token bucket that counts parts of its burst. A rule with only `limit_from`
/// also has `tiers`, with an empty list.
pub fn is_scaled(rule: &Rule) -> bool {
    rule.tiers.is_some() && rule.algorithm.burst().is_some()
}

/// The attribute whose value is a request's limit.
pub fn limit_from(rule: &Rule) -> Option<&[u8]> {
    rule.limit_from()
}

/// The algorithm that a rule's counters follow. A scaled bucket fills in the same time as the
/// rule's, but its burst is in parts.
pub fn counted_algorithm(rule: &Rule) -> Algorithm {
    if let Some(calendar) = &rule.calendar {
        calendar.anchor.unit.counted(rule.algorithm.limit())
    } else if is_scaled(rule) {
        rule.algorithm.with_burst_in(parts_of(&rule.algorithm))
    } else {
        rule.algorithm
    }
}

/// The limit of requests that have none of their own. A token bucket that is not scaled is
/// described as a `Window` too, with its burst as the limit.
pub fn default_of(rule: &Rule) -> OwnLimit {
    let unit = rule.unit();
    if is_scaled(rule)
        && let Ok(bucket) = Basis::of(rule, unit).bucket(rule.rate)
    {
        return bucket;
    }
    OwnLimit::Window {
        units: rule.algorithm.limit(),
        hits: rule.limit_in_hits(rule.algorithm.limit(), unit),
    }
}

/// The limits of a rule's tiers.
pub(crate) fn of_tiers(rule: &Rule) -> impl Iterator<Item = OwnLimit> + '_ {
    let basis = Basis::of(rule, rule.unit());
    rule.all_tiers()
        .filter_map(move |tier| basis.limit(tier.rate).ok())
}

/// The highest limit that any key can have, which a request gets while its lookup has not loaded.
/// Without tiers, `limit_from` has no such bound. spec: lkp-6
#[cold]
fn highest(rule: &Rule) -> OwnLimit {
    if rule
        .tiers
        .as_ref()
        .is_some_and(|tiers| tiers.all().is_empty())
    {
        return OwnLimit::Unlimited;
    }
    let size = |limit: &OwnLimit| limit.most_hits().unwrap_or(u64::MAX);
    let all = of_tiers(rule).chain([default_of(rule)]);
    all.max_by_key(size).unwrap_or(OwnLimit::Unlimited)
}

/// The limit of a request whose tier or `limit_from` cannot be read: the highest limit if the rule
/// waits for a lookup to load, and otherwise `None`.
#[cold]
fn of_unreadable(table: &RuleTable, index: RuleIdx) -> Option<OwnLimit> {
    let rule = table.rule(index)?;
    lists::is_awaited_by(table, index).then(|| highest(rule))
}

/// The limit of the tier with this value, or else the rule's own.
pub fn of_tier(rule: &Rule, value: &[u8]) -> OwnLimit {
    let tier = rule.tiers.as_ref().and_then(|tiers| tiers.find(value));
    let limit = tier.and_then(|tier| Basis::of(rule, rule.unit()).limit(tier.rate).ok());
    limit.unwrap_or_else(|| default_of(rule))
}

/// The limit that a value of `limit_from` gives; `None` if the value is not a valid limit.
pub fn of_value(rule: &Rule, value: &[u8]) -> Option<OwnLimit> {
    Some(Basis::of(rule, rule.unit()).read(value).ok()?.limit)
}

/// Restores a limit from the one number that a request keeps for it: a window's units, or a
/// bucket's scale. `None` and 0 mean the rule's own limit, and `u32::MAX` means unlimited.
pub fn recall(rule: &Rule, kept: Option<u32>) -> OwnLimit {
    match kept {
        None | Some(0) => default_of(rule),
        Some(u32::MAX) => OwnLimit::Unlimited,
        Some(scale) if is_scaled(rule) => OwnLimit::Bucket {
            burst: parts_of(&rule.algorithm) / scale,
            scale,
        },
        Some(units) => OwnLimit::Window {
            units,
            hits: rule.limit_in_hits(units, rule.unit()),
        },
    }
}

/// The parts that a hit takes at the rule's own rate; 1 unless it [`is_scaled`].
pub fn default_scale(rule: &Rule) -> u32 {
    match default_of(rule) {
        OwnLimit::Bucket { scale, .. } => scale,
        _ => 1,
    }
}

/// Converts a reported limit, which for a token bucket is its burst, to the number that [`recall`]
/// takes.
pub fn kept_of(rule: &Rule, limit: u32) -> u32 {
    if is_scaled(rule) && limit < u32::MAX {
        parts_of(&rule.algorithm).checked_div(limit).unwrap_or(0)
    } else {
        limit
    }
}

/// Whether [`crate::Applies::limit`] leaves a rule's limit to [`of_request`]. It does if the limit
/// is not one plain number: with `limit_from`, a scaled bucket, or a tier of 0 or `unlimited`.
#[inline]
pub fn is_deferred(table: &RuleTable, rule: RuleIdx) -> bool {
    table.step(rule).is_some_and(|step| step.defers_limit)
}

/// The limit of a request: the value of its `limit_from`, or else its tier's limit, or else the
/// rule's.
///
/// If an attribute cannot be read, the result is `None`. The exception is a lookup that has not
/// loaded, which gives the highest limit. `invalid` is called with the reason if the value of
/// `limit_from` is not a limit, or is a limit that the rule can only approximate.
pub fn of_request(
    table: &RuleTable,
    index: RuleIdx,
    values: &(impl Values + ?Sized),
    invalid: impl FnOnce(&RuleError),
) -> Option<OwnLimit> {
    let rule = table.rule(index)?;
    let Some(tiers) = &rule.tiers else {
        return Some(default_of(rule));
    };
    // The bindings are precomputed references to the attributes that the rule reads.
    let bindings = table.step(index)?.bindings.as_ref()?;
    let basis = Basis::of(rule, table.meter(index).map_or(1, |meter| meter.unit));
    if let Some(name) = tiers.limit_from() {
        match values.value(name, bindings.limit_from) {
            Found::Failed => return of_unreadable(table, index),
            // If both options read the same attribute, its value may name a tier instead of a
            // limit. That case falls through to the tiers, and so does an invalid or absent value.
            Found::Value(value) if !tiers.is_tier_in_limit_from(value) => match basis.read(value) {
                Ok(Nearest { limit, is_exact }) => {
                    if !is_exact {
                        invalid(&RuleError::LimitApproximated);
                    }
                    return Some(limit);
                }
                Err(error) => invalid(&error),
            },
            Found::Value(_) | Found::Absent => {}
        }
    }
    let tier = match values.value(tiers.by(), bindings.tier) {
        Found::Failed => return of_unreadable(table, index),
        Found::Value(value) => tiers.find(value),
        Found::Absent => None,
    };
    let limit = tier.and_then(|tier| basis.limit(tier.rate).ok());
    Some(limit.unwrap_or_else(|| default_of(rule)))
}

/// The value by which a rule selects the tier of a request.
pub fn tier_value<'v>(
    table: &RuleTable,
    index: RuleIdx,
    values: &'v impl Values,
) -> Option<&'v [u8]> {
    let tiers = table.rule(index)?.tiers.as_ref()?;
    let bindings = table.step(index)?.bindings.as_ref()?;
    match values.value(tiers.by(), bindings.tier) {
        Found::Value(value) => Some(value),
        Found::Absent | Found::Failed => None,
    }
}

/// Checks the values of one attribute against the rules that take their limit or tier from it.
#[derive(Clone, Debug, Default)]
pub struct Checker {
    readers: Vec<Reader>,
    /// Whether a rule's price uses the values as factors.
    has_weights: bool,
}

/// A rule that takes its limit or tier from the attribute.
#[derive(Clone, Debug)]
struct Reader {
    /// The rule's name, for messages.
    rule: String,
    /// The tiers that a value can name, sorted.
    tiers: Vec<Vec<u8>>,
    /// Present if a value can also be a limit.
    basis: Option<Basis>,
}

impl Reader {
    /// `None` if the rule takes neither from the attribute called `name`.
    fn new(rule: &Rule, name: &[u8]) -> Option<Reader> {
        // Only a rule with `match: request` reads the attributes of a request.
        if rule.matching != crate::Matching::Request {
            return None;
        }
        let declared = rule.tiers.as_ref()?;
        let mut tiers = Vec::new();
        if declared.by() == name {
            tiers.extend(declared.all().iter().map(|tier| tier.value.clone()));
        }
        let basis = if declared.limit_from() == Some(name) {
            Some(Basis::of(rule, rule.unit()))
        } else if tiers.is_empty() {
            return None;
        } else {
            None
        };
        Some(Reader {
            rule: rule.name.clone(),
            tiers,
            basis,
        })
    }

    fn has_tier(&self, value: &[u8]) -> bool {
        self.tiers
            .binary_search_by(|tier| tier[..].cmp(value))
            .is_ok()
    }

    /// Why the rule cannot count the limit in this value exactly; `None` if it can.
    fn why_approximated(&self, value: &[u8]) -> Option<String> {
        let basis = self.basis?;
        if self.has_tier(value) || basis.read(value).ok()?.is_exact {
            return None;
        }
        // `read` has clamped the value. The strict conversion fails on it instead, and says why.
        let why = match basis.parse(&String::from_utf8_lossy(value)) {
            Ok(rate) => basis.limit(rate).err(),
            Err(error) => Some(error),
        };
        Some(match why {
            Some(RuleError::LimitTooLarge { .. }) | None => {
                format!("it is more than rule {} can count", self.rule)
            }
            Some(error) => format!("rule {} cannot take its limit from it: {error}", self.rule),
        })
    }

    /// Accepts a tier, or a limit if the rule has `limit_from`. A tier in the wrong case is an
    /// error. Any other value is accepted only by a rule without `limit_from`, which gives it the
    /// default limit.
    fn check(&self, value: &[u8]) -> Result<(), String> {
        let rule = &self.rule;
        if self.has_tier(value) {
            return Ok(());
        }
        let error = match self.basis.map(|basis| basis.read(value)) {
            Some(Ok(_)) => return Ok(()),
            Some(Err(error)) => Some(error),
            None => None,
        };
        let other_case = self
            .tiers
            .iter()
            .find(|tier| tier.eq_ignore_ascii_case(value));
        let is_word = !value.first().is_some_and(u8::is_ascii_digit) && !self.tiers.is_empty();
        let shown = shorten(&String::from_utf8_lossy(value));
        match (other_case, error) {
            (Some(tier), _) => Err(format!(
                "rule {rule} spells the tier {shown:?} as \"{}\"",
                tier.escape_ascii()
            )),
            (None, Some(_)) if is_word => Err(format!(
                "{shown:?} is neither a rate nor a tier of rule {rule}; add it to the rule's tiers"
            )),
            (None, Some(error)) => Err(format!(
                "rule {rule} cannot take its limit from it: {error}"
            )),
            (None, None) => Ok(()),
        }
    }
}

impl Checker {
    /// Checks the derived attribute called `name` against these rules.
    pub fn new<'r>(rules: impl IntoIterator<Item = &'r Rule>, name: &str) -> Checker {
        let readers = rules
            .into_iter()
            .filter_map(|rule| Reader::new(rule, name.as_bytes()))
            .collect();
        Checker {
            readers,
            has_weights: false,
        }
    }

    /// Checks a lookup against a whole policy, whose prices may also take their weights from it.
    pub fn of_table(table: &RuleTable, lookup: &Attribute) -> Checker {
        let attributes = table.attributes().attributes();
        let rules = attributes.rules_seeing(lookup, table.rules());
        Checker {
            has_weights: rules
                .clone()
                .any(|rule| super::price::has_weights(rule, &lookup.name)),
            ..Checker::new(rules, &lookup.name)
        }
    }

    /// Whether the values are part of a price.
    pub fn has_weights(&self) -> bool {
        self.has_weights
    }

    /// Whether the values are limits.
    pub fn has_limits(&self) -> bool {
        self.readers.iter().any(|reader| reader.basis.is_some())
    }

    /// Whether a value is a tier of some rule. `None` unless the values can only be tiers.
    pub fn names_tier(&self, value: &[u8]) -> Option<bool> {
        if self.readers.is_empty() || self.has_limits() {
            return None;
        }
        Some(self.readers.iter().any(|reader| reader.has_tier(value)))
    }

    /// Whether a value is a tier of some rule, or differs from such a tier only in case.
    pub fn has_tier_in_any_case(&self, value: &[u8]) -> bool {
        let mut tiers = self.readers.iter().flat_map(|reader| &reader.tiers);
        tiers.any(|tier| tier.eq_ignore_ascii_case(value))
    }

    /// Checks that every rule can use a value.
    ///
    /// # Errors
    /// The first rule that cannot use the value, and why.
    pub fn check(&self, value: &[u8]) -> Result<(), String> {
        if self.has_weights && Weight::parse(value).is_none() {
            return Err(Weight::HINT.to_owned());
        }
        self.readers
            .iter()
            .try_for_each(|reader| reader.check(value))?;
        self.check_keeps_plan(value)
    }

    /// Refuses a negotiated rate in the place of a plan that another rule needs for its tiers.
    fn check_keeps_plan(&self, value: &[u8]) -> Result<(), String> {
        let readers = || self.readers.iter();
        if readers().any(|reader| reader.has_tier(value)) {
            return Ok(());
        }
        let of_limit = readers().find(|reader| reader.basis.is_some() && !reader.tiers.is_empty());
        let of_tier = readers().find(|reader| reader.basis.is_none());
        let (Some(Reader { rule, .. }), Some(other)) = (of_limit, of_tier) else {
            return Ok(());
        };
        Err(format!(
            "this rate would leave the key without a plan in rule {}; keep the plan here, and put \
             the rate into a column of its own, for the limit_from of rule {rule}",
            other.rule
        ))
    }

    /// Why some rule cannot count the limit in this value exactly, and applies the nearest limit
    /// instead; `None` if every rule can.
    pub fn why_approximated(&self, value: &[u8]) -> Option<String> {
        let mut readers = self.readers.iter();
        readers.find_map(|reader| reader.why_approximated(value))
    }

    /// Checks that a list may have a *bare* key, which is a key without a value.
    ///
    /// A bare key gets the value `1`. Where values are limits, such a line is more likely cut off,
    /// or an error message, than meant as a limit of 1.
    ///
    /// # Errors
    /// The first rule that needs a value.
    pub fn check_bare(&self) -> Result<(), String> {
        if self.has_weights {
            return Err("it has no value, and a price needs one".to_owned());
        }
        for reader in &self.readers {
            if !reader.has_tier(BARE_VALUE.as_bytes()) {
                let rule = &reader.rule;
                return Err(format!("it has no value, and rule {rule} needs one"));
            }
        }
        Ok(())
    }
}

/// Checks the values that are written in the policy, and reports the first bad one of each lookup.
///
/// Only lookups whose values are limits are checked. Unlike in a list or a request, a limit that
/// the rule can only approximate is an error here.
pub(crate) fn check_lookups(rules: &[Rule], attributes: &Attributes) -> Vec<RuleError> {
    let mut errors = Vec::new();
    for attribute in attributes.iter() {
        let Derivation::Lookup { values, .. } = &attribute.derivation else {
            continue;
        };
        let checker = Checker::new(attributes.rules_seeing(attribute, rules), &attribute.name);
        if !checker.has_limits() {
            continue;
        }
        for (_, value) in values.pairs() {
            let why = checker.check(value.as_bytes()).err();
            if let Some(why) = why.or_else(|| checker.why_approximated(value.as_bytes())) {
                errors.push(RuleError::OutOfRange {
                    setting: "values",
                    text: shorten(value),
                    why,
                });
                break;
            }
        }
    }
    errors
}
