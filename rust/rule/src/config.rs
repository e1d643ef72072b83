//! A rule as its author writes it.
//!
//! Every format fills a [`RuleConfig`]: YAML and nginx's directives through serde, and the
//! envoyproxy/ratelimit format and a registry's TOML directly. Each value is checked as it is read.
//! [`RuleConfig::build`] then checks how the options combine, and gives the [`crate::Rule`].

use serde::{Deserialize, Serialize};

use crate::attributes::Glob;
use crate::calendar::CalendarConfig;
use crate::condition::Alternative;
use crate::duration::DurationText;
use crate::error::Place;
use crate::log_line::LogLine;
use crate::notify::Thresholds;
use crate::overdraft::Overdraft;
use crate::policy::values::Entries;
use crate::price::Price;
use crate::rate::Rate;
use crate::reference::entry::Entry;
use crate::rule::{Matching, Sliding};

mod build;
mod combinations;
mod descriptors;
mod directive;
mod handling;
mod limit;
pub(crate) mod parse;
pub(crate) mod patterns;
mod print;
mod vocabulary;

pub use directive::{DIRECTIVE_OPTIONS, OptionError};
pub(crate) use limit::nominal_ns;
pub use print::{Difference, differences};

/// The domain of a rule that names none.
pub const DOMAIN_DEFAULT: &str = "api";

/// The options of one rule, in the order in which they are printed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct RuleConfig {
    /// The name, which is required.
    pub name: String,
    /// The domain; [`DOMAIN_DEFAULT`] by default. nginx's directives fill in `nginx`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The name of the counters; the rule's name by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limiter: Option<String>,
    /// The attributes to count by. It is short for `descriptors` with `match: request`.
    #[serde(
        deserialize_with = "parse::names",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub by: Vec<String>,
    /// How the rule is matched. See [`crate::Rule::is_match_implied`] for the default.
    #[serde(rename = "match", skip_serializing_if = "Option::is_none")]
    pub matching: Option<Matching>,
    /// The rate. A rule that counts needs this or `concurrency`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<WrittenRate>,
    /// The window; the rate's period by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<WindowConfig>,
    /// The step by which the window slides; the whole window by default.
    #[serde(
        deserialize_with = "parse::bucket",
        skip_serializing_if = "Option::is_none"
    )]
    pub bucket: Option<DurationText>,
    /// How the buckets are summed; `live` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sliding: Option<Sliding>,
    /// The capacity of a token bucket, which takes the place of a window.
    #[serde(
        deserialize_with = "parse::burst",
        skip_serializing_if = "Option::is_none"
    )]
    pub burst: Option<u32>,
    /// The most requests in flight, which takes the place of a rate.
    #[serde(
        deserialize_with = "parse::concurrency",
        skip_serializing_if = "Option::is_none"
    )]
    pub concurrency: Option<u32>,
    /// How many requests may wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueConfig>,
    /// Another spelling of `queue.timeout`.
    #[serde(
        deserialize_with = "parse::queue_timeout",
        skip_serializing_if = "Option::is_none"
    )]
    pub queue_timeout: Option<DurationText>,
    /// Another spelling of `queue.fair_by`.
    #[serde(
        deserialize_with = "parse::fair_by",
        skip_serializing_if = "Option::is_none"
    )]
    pub queue_fair_by: Option<String>,
    /// See [`crate::Rule::reserve`]. An `estimate` implies it.
    #[serde(
        deserialize_with = "parse::reserve",
        skip_serializing_if = "Option::is_none"
    )]
    pub reserve: Option<bool>,
    /// See [`crate::Rule::estimate`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub estimate: Option<Price>,
    /// See [`crate::Rule::cost`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost: Option<Price>,
    /// See [`crate::Rule::expiry_ns`].
    #[serde(
        deserialize_with = "parse::expiry",
        skip_serializing_if = "Option::is_none"
    )]
    pub expiry: Option<DurationText>,
    /// See [`crate::Rule::delay`].
    #[serde(
        deserialize_with = "parse::delay",
        skip_serializing_if = "Option::is_none"
    )]
    pub delay: Option<u32>,
    /// The length of a ban, in whole seconds.
    #[serde(
        deserialize_with = "parse::ban",
        skip_serializing_if = "Option::is_none"
    )]
    pub ban: Option<DurationText>,
    /// See [`crate::Rule::ban_after`].
    #[serde(
        deserialize_with = "parse::ban_after",
        skip_serializing_if = "Option::is_none"
    )]
    pub ban_after: Option<u32>,
    /// See [`crate::Rule::notify`].
    #[serde(
        deserialize_with = "parse::notify",
        skip_serializing_if = "Option::is_none"
    )]
    pub notify: Option<Thresholds>,
    /// See [`crate::Rule::cardinality`].
    #[serde(
        deserialize_with = "parse::cardinality",
        skip_serializing_if = "Option::is_none"
    )]
    pub cardinality: Option<u32>,
    /// What happens with the verdict; `enforce` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<ModeWord>,
    /// The flag that must be on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_flag: Option<String>,
    /// The flag that must be off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unless_flag: Option<String>,
    /// How the members share the limit. By default, a small limit is `exact` and any other `fast`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pace: Option<PaceWord>,
    /// The number of shares, under `pace: strict` only.
    #[serde(
        deserialize_with = "parse::members",
        skip_serializing_if = "Option::is_none"
    )]
    pub members: Option<u32>,
    /// See [`crate::Rule::last`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<bool>,
    /// See [`crate::Rule::error_budget`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_budget: Option<ErrorBudget>,
    /// See [`crate::Rule::overdraft`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdraft: Option<Overdraft>,
    /// See [`crate::Rule::reference`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<Entry>,
    /// See [`crate::Rule::metadata`].
    #[serde(
        deserialize_with = "parse::metadata",
        skip_serializing_if = "Option::is_none"
    )]
    pub metadata: Option<String>,
    /// See [`crate::Rule::replaces`].
    #[serde(
        deserialize_with = "parse::names",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub replaces: Vec<String>,
    /// See [`crate::Rule::metric_values`].
    #[serde(
        deserialize_with = "parse::names",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub metric_values: Vec<String>,
    /// See [`crate::Rule::only_if`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub only_if: Vec<Alternative>,
    /// See [`crate::Rule::except_if`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except_if: Vec<Alternative>,
    /// Other limits, which the value of an attribute selects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tiers: Option<TiersConfig>,
    /// The attribute whose value is itself a request's limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_from: Option<String>,
    /// When a request is charged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charge: Option<ChargeConfig>,
    /// See [`crate::Rule::log`].
    #[serde(
        serialize_with = "print::on_one_line",
        skip_serializing_if = "Option::is_none"
    )]
    pub log: Option<LogLine>,
    /// The HTTP status of a denial.
    #[serde(
        deserialize_with = "parse::status",
        skip_serializing_if = "Option::is_none"
    )]
    pub status: Option<u16>,
    /// The body of a denial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_body: Option<String>,
    /// The media type of `raw_body`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_body_type: Option<String>,
    /// Further headers of a denial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_headers: Option<Entries<String>>,
    /// What is counted. Only a rule with `match: request` may have no entry.
    pub descriptors: Vec<DescriptorConfig>,
    /// Where the rule was written.
    #[serde(skip)]
    pub place: Option<Place>,
}

/// One item of `descriptors`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct DescriptorConfig {
    /// The key.
    pub key: String,
    /// The pattern of the value: `*`, `abc*`, or an exact value. `None` matches any value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value under which a request is counted if its own is absent or not `known`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// The values that have counters of their own. If empty, all values have.
    #[serde(
        default,
        deserialize_with = "parse::names",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub known: Vec<String>,
    /// Whether all values that match share one counter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

impl DescriptorConfig {
    /// An entry that gives each value of `key` a counter.
    pub fn new(key: impl Into<String>) -> Self {
        DescriptorConfig {
            key: key.into(),
            ..DescriptorConfig::default()
        }
    }
}

/// A rate with the period that it was written with, which is the rule's default window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenRate {
    pub(crate) rate: Rate,
    pub(crate) period_ns: u64,
}

/// The value of `error_budget`, in parts per million.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorBudget(pub u32);

/// The values of `mode`. Each but `quota` is a [`crate::Mode`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ModeWord {
    /// Count and deny.
    #[default]
    Enforce,
    /// Count, but never deny.
    DryRun,
    /// A dry run whose verdicts are also listed in the response.
    Quota,
    /// Match nothing.
    Disabled,
    /// Deny whatever matches.
    Deny,
    /// Admit whatever matches.
    Unlimited,
}

/// The values of `pace`. Together with `members`, each is a [`crate::Pace`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PaceWord {
    /// Each member decides from the counts that it knows.
    Fast,
    /// Each request asks its key's owner.
    Exact,
    /// Each member has a fixed share.
    Strict,
}

/// The value of `window`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum WindowConfig {
    /// A length, as in `window: 5m`.
    Length(DurationText),
    /// A mapping, as in `window: {calendar: day, zone: Europe/Berlin}`.
    Calendar(#[serde(serialize_with = "print::on_one_line")] CalendarConfig),
}

/// The value of `queue`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum QueueConfig {
    /// Only the size, as in `queue: 10`.
    Size(u32),
    /// A mapping, as in `queue: {size: 10, timeout: 30s}`.
    Mapping(QueueMapping),
}

/// `queue`, written as a mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct QueueMapping {
    /// See [`crate::queue::Queue::size`]. A size of 0 is no queue.
    #[serde(deserialize_with = "parse::queue_size")]
    pub size: u32,
    /// The longest wait.
    #[serde(
        default,
        deserialize_with = "parse::queue_timeout",
        skip_serializing_if = "Option::is_none"
    )]
    pub timeout: Option<DurationText>,
    /// See [`crate::Rule::queue_fair_by`].
    #[serde(
        default,
        deserialize_with = "parse::fair_by",
        skip_serializing_if = "Option::is_none"
    )]
    pub fair_by: Option<String>,
}

/// The value of `tiers`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TiersConfig {
    /// The attribute whose value selects a tier.
    pub by: String,
    /// Each value with its limit, such as `100r/s`, `500`, `0` or `unlimited`. The limits stay
    /// text, because their meaning depends on the rule's own rate.
    pub rates: Entries<String>,
}

/// The value of `charge`.
// spec: pol-16, pol-17
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ChargeConfig {
    /// When the request is charged.
    pub after: ChargeTime,
    /// The statuses of the responses that are charged. If empty, all are.
    #[serde(
        default,
        deserialize_with = "patterns::statuses",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub status: Vec<Glob>,
    /// The flag that must be on for the charge to wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_flag: Option<String>,
    /// The flag that must be off for the charge to wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unless_flag: Option<String>,
}

/// The values of `charge.after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChargeTime {
    /// On arrival, as without the option.
    Request,
    /// Once the response is known.
    Response,
}

#[cfg(test)]
mod tests;
