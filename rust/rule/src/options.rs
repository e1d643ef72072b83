//! The table of rule options. Reading YAML and nginx directives, printing a policy and comparing
//! two rules all iterate over it.
//!
//! Each row gives an option's key, how its text is stored, and how to print its value, so an option
//! is defined once for all of those uses. A reader passes each option that it finds to a `Draft`,
//! and then builds the rule.

use crate::duration::{DurationText, IN_FLIGHT, parse_duration_ns, shorten};
use crate::error::{Notice, RuleError};
use crate::notify::Thresholds;
use crate::overdraft::Overdraft;
use crate::policy::print::{self, scalar};
use crate::price::{Kind, Price};
use crate::queue::{self};
use crate::rate::Rate;
use crate::reference::parse_metadata;
use crate::rule::{Mode, Rule};
use crate::scalar::parse_bool;
use crate::spec::RuleSpec;

const SECOND_NS: u64 = 1_000_000_000;
const BAN_SECONDS_MAX: u64 = 30 * 86_400;
const BAN_AFTER_MAX: u32 = 1_000_000;

/// Gives a value of an option as YAML, or `None` if the rule has none.
type Value = fn(&Rule) -> Option<String>;
/// Validates an option's text, and stores the result.
type Parse = fn(&mut RuleSpec, &str) -> Result<(), RuleError>;

/// One option of a rule.
#[derive(Clone, Copy, Debug)]
pub struct RuleOption {
    /// Its name.
    pub key: &'static str,
    /// Where its text goes when it is read.
    pub(crate) input: Input,
    /// Whether an nginx directive accepts the option.
    in_directives: bool,
    value: Value,
    /// The value that the option has if it is omitted, which can depend on the rest of the rule.
    /// `value` gives the value that it has in fact.
    default: Value,
}

/// Where an option's text goes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Input {
    /// Into this field of the spec, unchecked until the rule is built.
    Spec(fn(&mut RuleSpec) -> &mut Option<String>),
    /// To a parser, which checks it at once and stores it in the spec.
    Parsed(Parse),
    /// The option has its own YAML reader, usually because it is a list or a mapping, so
    /// `Draft::set` ignores it.
    Structured,
}

/// Every option but `name`, in the order in which they are printed. A row has the key, where its
/// text goes, and its value in a rule. Printing omits a value that equals the default.
pub static OPTIONS: &[RuleOption] = &[
    spec("domain", |spec| &mut spec.domain, |rule| yaml(&rule.domain)),
    spec(
        "limiter",
        |spec| &mut spec.limiter,
        |rule| yaml(&rule.limiter),
    )
    .with_default(|rule| yaml(&rule.name)),
    spec(
        "match",
        |spec| &mut spec.matching,
        |rule| yaml(rule.matching.word()),
    )
    .with_default(|_| yaml("all"))
    .yaml_only(),
    // A window defaults to the period in which the rate is written, and a bucket to the whole
    // window.
    spec("rate", |spec| &mut spec.rate, rate).with_default(default_rate),
    spec("window", |spec| &mut spec.window, window)
        .with_default(|rule| yaml(DurationText(rule.period_ns()))),
    spec("bucket", |spec| &mut spec.bucket, bucket).with_default(window),
    spec(
        "sliding",
        |spec| &mut spec.sliding,
        |rule| yaml(rule.algorithm.sliding()?.word()),
    )
    .with_default(|_| yaml("live")),
    spec(
        "burst",
        |spec| &mut spec.burst,
        |rule| yaml(rule.algorithm.burst()?),
    ),
    parsed("concurrency", set_concurrency, concurrency),
    parsed("queue", set_queue, |rule| yaml(rule.queue?.size)),
    parsed("queue_timeout", set_queue_timeout, |rule| {
        yaml(DurationText(rule.queue?.timeout_ns))
    }),
    parsed("queue_fair_by", set_queue_fair_by, |rule| {
        yaml(rule.queue_fair_by.as_ref()?)
    }),
    parsed("reserve", set_reserve, |rule| {
        Some(rule.reserve.to_string())
    })
    .with_default(FALSE),
    structured("estimate", |rule| {
        Some(Price::of(rule, Kind::Estimate)?.to_string())
    }),
    structured("cost", |rule| {
        Some(Price::of(rule, Kind::Cost)?.to_string())
    }),
    parsed("expiry", set_expiry, |rule| {
        yaml(DurationText(rule.expiry_ns?))
    })
    .yaml_only(),
    parsed("delay", set_delay, |rule| yaml(rule.delay?)),
    parsed("ban", set_ban, |rule| yaml(DurationText(rule.ban_ns()?))),
    parsed("ban_after", set_ban_after, |rule| yaml(rule.ban_after?)),
    parsed("notify", set_notify, |rule| yaml(rule.notify.as_ref()?)),
    spec(
        "cardinality",
        |spec| &mut spec.cardinality,
        |rule| yaml(rule.cardinality?),
    ),
    spec("mode", |spec| &mut spec.mode, |rule| yaml(rule.mode_word()))
        .with_default(|_| yaml("enforce")),
    structured("if_flag", |rule| flag(rule, "if_flag")),
    structured("unless_flag", |rule| flag(rule, "unless_flag")),
    spec("pace", |spec| &mut spec.pace, |rule| yaml(rule.pace.word()))
        .with_default(|_| yaml("fast")),
    spec(
        "members",
        |spec| &mut spec.members,
        |rule| yaml(rule.pace.members()?),
    ),
    structured("last", |rule| Some(rule.last.to_string())).with_default(FALSE),
    // No default is listed, because a written 1% overrides the member's default and must be
    // printed.
    spec("error_budget", |spec| &mut spec.error_budget, error_budget),
    parsed("overdraft", set_overdraft, |rule| {
        Some(rule.overdraft.word().to_owned())
    })
    .with_default(FALSE),
    parsed("reference", set_reference, |rule| yaml(rule.reference?)).yaml_only(),
    parsed("metadata", set_metadata, |rule| {
        yaml(rule.metadata.as_ref()?)
    })
    .yaml_only(),
    structured("replaces", |rule| print::names(&rule.replaces)),
    structured("metric_values", |rule| print::names(&rule.metric_values)),
    structured("only_if", |rule| print::conditions(&rule.only_if)),
    structured("except_if", |rule| print::conditions(&rule.except_if)),
    structured("tiers", |rule| {
        rule.listed_tiers().as_ref().map(print::tiers)
    }),
    structured("limit_from", |rule| {
        yaml(String::from_utf8_lossy(rule.limit_from()?))
    }),
    structured("charge", |rule| rule.charge.as_ref().map(print::charge)),
    structured("log", |rule| rule.log.as_ref().map(print::log)),
    structured("raw_body", |rule| {
        yaml(rule.denial.as_ref()?.body.as_ref()?)
    }),
    structured("raw_body_type", |rule| {
        yaml(rule.denial.as_ref()?.content_type.as_ref()?)
    }),
    structured("raw_headers", |rule| print::headers(rule.denial.as_ref()?)),
    structured("descriptors", |rule| {
        Some(print::descriptors(&rule.descriptors))
    }),
];

const FALSE: Value = |_| Some("false".to_owned());

const fn option(key: &'static str, input: Input, value: Value) -> RuleOption {
    RuleOption {
        key,
        input,
        in_directives: true,
        value,
        default: |_| None,
    }
}

/// An option whose text goes into a field of [`RuleSpec`].
const fn spec(
    key: &'static str,
    field: fn(&mut RuleSpec) -> &mut Option<String>,
    value: Value,
) -> RuleOption {
    option(key, Input::Spec(field), value)
}

/// An option that is parsed at once.
const fn parsed(key: &'static str, parse: Parse, value: Value) -> RuleOption {
    option(key, Input::Parsed(parse), value)
}

/// An option that has a YAML reader of its own.
const fn structured(key: &'static str, value: Value) -> RuleOption {
    option(key, Input::Structured, value).yaml_only()
}

impl RuleOption {
    const fn with_default(self, default: Value) -> Self {
        RuleOption { default, ..self }
    }

    /// Keeps the option out of `directive_options`.
    const fn yaml_only(self) -> Self {
        RuleOption {
            in_directives: false,
            ..self
        }
    }

    /// The option's value as YAML, unless omitting it means the same.
    pub fn unless_default(&self, rule: &Rule) -> Option<String> {
        let value = (self.value)(rule)?;
        let default = (self.default)(rule);
        if default.as_ref() == Some(&value) {
            return None;
        }
        Some(value)
    }

    /// The option's value for [`differences`], which ignores a rate that the mode does not use.
    fn compared(&self, rule: &Rule) -> Option<String> {
        if self.key == "rate" && matches!(rule.mode, Mode::DenyAll | Mode::Unlimited) {
            return None;
        }
        (self.value)(rule)
    }
}

impl RuleSpec {
    /// Sets the option `key`, if it is parsed at once. Any other key is ignored.
    ///
    /// # Errors
    /// `text` is not a valid value.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), RuleError> {
        let option = OPTIONS.iter().find(|option| option.key == key);
        match option.map(|option| option.input) {
            Some(Input::Parsed(parse)) => parse(self, text),
            _ => Ok(()),
        }
    }
}

/// The options that an nginx directive writes as `key=value`.
pub fn directive_options() -> impl Iterator<Item = &'static RuleOption> + Clone {
    OPTIONS.iter().filter(|option| option.in_directives)
}

/// Each option in which two rules differ: its key, and its old and new value, each shortened to one
/// line.
pub fn differences(old: &Rule, new: &Rule) -> Vec<(&'static str, String, String)> {
    let mut all = Vec::new();
    if old == new {
        return all;
    }
    for option in OPTIONS {
        let was = option.compared(old);
        let is = option.compared(new);
        if was != is {
            all.push((option.key, print::summary(was), print::summary(is)));
        }
    }
    // A limit beyond 32 bits is counted in units of several hits. The unit is no option, but a
    // change of it restarts the counters, so it is reported.
    let old_unit = old.unit();
    let new_unit = new.unit();
    if old_unit != new_unit {
        all.push(("hits per count", old_unit.to_string(), new_unit.to_string()));
    }
    all
}

/// A rule whose options are being read.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    /// The options that become a [`Rule`].
    pub spec: RuleSpec,
    /// The invalid values so far, which `build` reports together with its own errors.
    errors: Vec<RuleError>,
}

impl Draft {
    /// Sets a scalar option. [`Draft::build`] reports an invalid value.
    pub fn set(&mut self, option: &RuleOption, text: &str) {
        let result = match option.input {
            Input::Spec(field) => {
                *field(&mut self.spec) = Some(text.to_owned());
                Ok(())
            }
            Input::Parsed(parse) => parse(&mut self.spec, text),
            Input::Structured => Ok(()),
        };
        if let Err(error) = result {
            self.errors.push(error);
        }
    }

    /// The invalid values so far.
    pub fn errors(&self) -> &[RuleError] {
        &self.errors
    }

    /// Validates all options and builds the rule.
    ///
    /// # Errors
    /// Every error of the rule.
    pub fn build(&self) -> Result<(Rule, Vec<Notice>), Vec<RuleError>> {
        let built = self.spec.build_all();
        let mut errors = built.as_ref().err().cloned().unwrap_or_default();
        errors.extend_from_slice(&self.errors);
        if errors.is_empty() {
            built
        } else {
            Err(errors)
        }
    }
}

fn yaml(value: impl ToString) -> Option<String> {
    Some(scalar(&value.to_string()))
}

/// The value of `rate`. A disabled rule still has one, because the rate sets its window, and so
/// identifies its counters.
fn rate(rule: &Rule) -> Option<String> {
    if rule.is_concurrency() {
        return None;
    }
    yaml(rule.rate_text())
}

/// A rule that counts must have a rate. Any other rule gets a placeholder if it omits one.
fn default_rate(rule: &Rule) -> Option<String> {
    if rule.mode.counts() {
        return None;
    }
    yaml(Rate::UNUSED)
}

fn window(rule: &Rule) -> Option<String> {
    if rule.is_concurrency() {
        return None;
    }
    yaml(DurationText(rule.algorithm.window_ns()?))
}

fn bucket(rule: &Rule) -> Option<String> {
    if rule.is_concurrency() {
        return None;
    }
    yaml(DurationText(rule.algorithm.bucket_ns()?))
}

fn concurrency(rule: &Rule) -> Option<String> {
    if !rule.is_concurrency() {
        return None;
    }
    Some(rule.algorithm.limit().to_string())
}

fn error_budget(rule: &Rule) -> Option<String> {
    Some(format!("{}ppm", rule.error_budget?))
}

fn flag(rule: &Rule, key: &str) -> Option<String> {
    match &rule.switch {
        Some(switch) if switch.word() == key => yaml(&switch.flag.name),
        _ => None,
    }
}

/// Stores `concurrency: N` as a rate of N hits in a window of a reserved length, so that the rule
/// has an identity, tiers and statistics like any other. The settings of a rate come earlier in
/// [`OPTIONS`], so any conflict with them is visible here.
///
/// An invalid N is stored as 1, so that the rule does not also report a missing rate.
// spec: slt-1
fn set_concurrency(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    let slots = text.trim().parse().ok().filter(|slots: &u32| *slots > 0);
    let others = [
        (
            "rate",
            spec.rate.replace(format!("{}r/s", slots.unwrap_or(1))),
        ),
        ("window", spec.window.replace(IN_FLIGHT.to_owned())),
        ("bucket", spec.bucket.take()),
        ("sliding", spec.sliding.take()),
        ("burst", spec.burst.take()),
    ];
    match others.into_iter().find(|(_, given)| given.is_some()) {
        Some((second, _)) => Err(RuleError::Conflict {
            first: "concurrency",
            second,
            why: "a rule limits either a rate or the requests in flight; write two rules",
        }),
        None if slots.is_none() => Err(not_slots(text)),
        None => Ok(()),
    }
}

pub(crate) fn not_slots(text: &str) -> RuleError {
    RuleError::Malformed {
        setting: "concurrency",
        text: shorten(text),
        why: "it is not a number of requests in flight".to_owned(),
        hint: "a whole number from 1 to 4294967295",
    }
}

fn set_queue(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.queue_size = Some(queue::parse_size(text)?);
    Ok(())
}

fn set_queue_timeout(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.queue_timeout_ns = Some(queue::parse_timeout(text)?);
    Ok(())
}

fn set_queue_fair_by(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.queue_fair_by = Some(queue::parse_fair_by(text)?);
    Ok(())
}

fn set_reserve(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.reserve = parse_bool(text).ok_or_else(|| RuleError::Malformed {
        setting: "reserve",
        text: shorten(text),
        why: "the estimate is the request's number of hits, not a setting".to_owned(),
        hint: "true or false",
    })?;
    Ok(())
}

/// Sets how long gabiond keeps a concurrency slot or a reservation that its caller never releases.
fn set_expiry(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    const RANGE_NS: std::ops::RangeInclusive<u64> = 100_000_000..=7 * 86_400_000_000_000;
    let ns = parse_duration_ns("expiry", text)?;
    if !RANGE_NS.contains(&ns) {
        return Err(RuleError::OutOfRange {
            setting: "expiry",
            text: shorten(text),
            why: "it is 100ms to 1w".to_owned(),
        });
    }
    spec.expiry_ns = Some(ns);
    Ok(())
}

/// Sets how many excess requests of a token bucket nginx serves before it delays the rest.
fn set_delay(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    let requests = text.parse().map_err(|_| RuleError::Malformed {
        setting: "delay",
        text: shorten(text),
        why: "it is not a number of requests".to_owned(),
        hint: "a whole number from 0",
    })?;
    spec.delay = Some(requests);
    Ok(())
}

fn set_ban(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    let ns = parse_duration_ns("ban", text)?;
    if ns % SECOND_NS != 0 || !(1..=BAN_SECONDS_MAX).contains(&(ns / SECOND_NS)) {
        return Err(RuleError::OutOfRange {
            setting: "ban",
            text: shorten(text),
            why: "it is a whole number of seconds from 1s to 30d".to_owned(),
        });
    }
    spec.ban_seconds = u32::try_from(ns / SECOND_NS).ok();
    Ok(())
}

fn set_ban_after(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    let Ok(denials @ 1..=BAN_AFTER_MAX) = text.trim().parse() else {
        return Err(RuleError::Malformed {
            setting: "ban_after",
            text: shorten(text),
            why: "it is not a number of denials".to_owned(),
            hint: "a whole number from 1 to 1000000",
        });
    };
    spec.ban_after = Some(denials);
    Ok(())
}

fn set_notify(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.notify = Some(Thresholds::parse(text)?);
    Ok(())
}

fn set_overdraft(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.overdraft = Overdraft::parse(text)?;
    Ok(())
}

/// Marks the rule as a node of an envoyproxy/ratelimit descriptor tree, with the settings of that
/// service that native rules lack.
fn set_reference(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.reference = Some(text.parse()?);
    Ok(())
}

fn set_metadata(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
    spec.metadata = Some(parse_metadata(text)?);
    Ok(())
}
