//! The table of rule options. Reading YAML and nginx directives, printing a policy and comparing
//! two rules all iterate over it.
//!
//! A new option takes a row here and a field in [`Extensions`].

use crate::ban;
use crate::duration::{parse_duration_ns, shorten, DurationText, IN_FLIGHT};
use crate::error::{Notice, RuleError};
use crate::extensions::Extensions;
use crate::internal::queue::{self, Queue};
use crate::limits::DEFAULT_ERROR_BUDGET_PPM;
use crate::overdraft::Overdraft;
use crate::policy::print::{self, scalar};
use crate::rate::{parse_ppm, Rate};
use crate::reference::{drop_native_notices, parse_metadata};
use crate::rule::Rule;
use crate::scalar::parse_bool;
use crate::spec::RuleSpec;

/// Gives a value of an option as YAML, or `None` if the rule has none.
type Value = fn(&Rule, &Extensions) -> Option<String>;
type Parse = fn(&mut Extensions, &str) -> Result<(), RuleError>;

/// One option of a rule.
#[derive(Clone, Copy, Debug)]
pub struct RuleOption {
    /// Its name.
    pub key: &'static str,
    pub(crate) input: Input,
    in_directives: bool,
    value: Value,
    default: Value,
}

/// Where an option's text goes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Input {
    Spec(fn(&mut RuleSpec) -> &mut Option<String>),
    Extension(Parse),
    /// The option stands for several settings of the spec.
    Shorthand(fn(&mut RuleSpec, &str) -> Result<(), RuleError>),
    /// The option is not a plain scalar, and has its own reader.
    Structured,
}

/// Every option but `name`, in the order in which they are printed. In a row, `or` gives the
/// default, which printing omits.
#[rustfmt::skip]
pub static OPTIONS: &[RuleOption] = &[
    spec("domain", |s| &mut s.domain, |r, _| text(&r.domain)),
    spec("limiter", |s| &mut s.limiter, |r, _| text(&r.limiter)).or(|r, _| text(&r.name)),
    spec("match", |s| &mut s.matching, |r, _| text(r.matching.word()))
        .or(|_, _| text("all")).yaml_only(),
    // A disabled rule keeps its rate, which gives its window and so its counters.
    spec("rate", |s| &mut s.rate, |r, _| text(r.rate).filter(|_| !r.is_concurrency()))
        .or(|r, _| text(Rate::UNUSED).filter(|_| !r.mode.counts())),
    spec("window", |s| &mut s.window, window).or(|r, _| text(DurationText(r.rate.unit_ns()))),
    spec("bucket", |s| &mut s.bucket,
        |r, e| window(r, e).and(text(DurationText(r.algorithm.bucket_ns()?))))
        .or(window),
    spec("sliding", |s| &mut s.sliding, |r, _| text(r.algorithm.sliding()?.word()))
        .or(|_, _| text("live")),
    spec("burst", |s| &mut s.burst, |r, _| text(r.algorithm.burst()?)),
    option("concurrency", Input::Shorthand(concurrency),
        |r, _| r.is_concurrency().then(|| r.algorithm.limit().to_string())),
    extension("queue", |e, t| queue::parse_size(t).map(|n| e.queue_size = Some(n)),
        |_, e| text(Queue::of(e)?.size)),
    extension("queue_timeout", |e, t| queue::parse_timeout(t).map(|n| e.queue_timeout_ns = Some(n)),
        |_, e| text(DurationText(Queue::of(e)?.timeout_ns))),
    extension("reserve", |e, t| switch("reserve", t).map(|on| e.reserve = on),
        |_, e| Some(e.reserve.to_string())).or(FALSE),
    extension("expiry", |e, t| expiry(t).map(|ns| e.expiry_ns = Some(ns)),
        |_, e| text(DurationText(e.expiry_ns?))).yaml_only(),
    extension("delay", |e, t| count("delay", t).map(|n| e.delay = Some(n)), |_, e| text(e.delay?)),
    extension("ban", |e, t| ban::parse_seconds(t).map(|s| e.ban_seconds = Some(s)),
        |_, e| text(DurationText(u64::from(e.ban_seconds?) * 1_000_000_000))),
    extension("ban_after", |e, t| ban::parse_denials(t).map(|n| e.ban_after = Some(n)),
        |_, e| text(e.ban_after?)),
    spec("cardinality", |s| &mut s.cardinality, |r, _| text(r.cardinality?)),
    spec("mode", |s| &mut s.mode, |r, _| text(r.mode_word())).or(|_, _| text("enforce")),
    structured("if_flag", |r, _| flag(r, "if_flag")),
    structured("unless_flag", |r, _| flag(r, "unless_flag")),
    spec("pace", |s| &mut s.pace, |r, e| text(e.pace_word(r))).or(|_, _| text("fast")),
    spec("members", |s| &mut s.members, |r, _| text(r.pace.members()?)),
    structured("last", |r, _| Some(r.last.to_string())).or(FALSE),
    spec("error_budget", |s| &mut s.error_budget,
        |r, e| e.sets_error_budget(r).then(|| format!("{}ppm", r.error_budget_ppm))),
    extension("overdraft", |e, t| Overdraft::parse(t).map(|value| e.overdraft = value),
        |_, e| Some(e.overdraft.word().to_owned())).or(FALSE),
    extension("reference", |e, t| t.parse().map(|entry| e.reference = Some(entry)),
        |_, e| text(e.reference?)).yaml_only(),
    extension("metadata", |e, t| parse_metadata(t).map(|json| e.metadata = Some(json)),
        |_, e| text(e.metadata.as_ref()?)).yaml_only(),
    structured("replaces", |r, _| print::names(&r.replaces)),
    structured("metric_values", |r, _| print::names(&r.metric_values)),
    structured("only_if", |r, _| print::conditions(&r.only_if)),
    structured("except_if", |r, _| print::conditions(&r.except_if)),
    structured("tiers", |r, _| r.listed_tiers().as_ref().map(print::tiers)),
    structured("limit_from", |r, _| text(String::from_utf8_lossy(r.limit_from()?))),
    structured("charge", |r, _| r.charge.as_ref().map(print::charge)),
    structured("log", |r, _| r.log.as_ref().map(print::log)),
    structured("raw_body", |r, _| text(r.denial.as_ref()?.body.as_ref()?)),
    structured("raw_body_type", |r, _| text(r.denial.as_ref()?.content_type.as_ref()?)),
    structured("raw_headers", |r, _| print::headers(r.denial.as_ref()?)),
    structured("descriptors", |r, _| Some(print::descriptors(&r.descriptors))),
];

const FALSE: Value = |_, _| Some("false".to_owned());

const fn option(key: &'static str, input: Input, value: Value) -> RuleOption {
    RuleOption {
        key,
        input,
        in_directives: true,
        value,
        default: |_, _| None,
    }
}

const fn spec(
    key: &'static str,
    field: fn(&mut RuleSpec) -> &mut Option<String>,
    value: Value,
) -> RuleOption {
    option(key, Input::Spec(field), value)
}

const fn extension(key: &'static str, parse: Parse, value: Value) -> RuleOption {
    option(key, Input::Extension(parse), value)
}

const fn structured(key: &'static str, value: Value) -> RuleOption {
    option(key, Input::Structured, value).yaml_only()
}

impl RuleOption {
    const fn or(self, default: Value) -> Self {
        RuleOption { default, ..self }
    }

    const fn yaml_only(self) -> Self {
        RuleOption {
            in_directives: false,
            ..self
        }
    }

    /// The option's value as YAML, unless omitting it means the same.
    pub fn unless_default(&self, rule: &Rule, extensions: &Extensions) -> Option<String> {
        let value = (self.value)(rule, extensions)?;
        ((self.default)(rule, extensions).as_ref() != Some(&value)).then_some(value)
    }
}

impl Extensions {
    /// Sets the option `key`, if it is one of these.
    ///
    /// # Errors
    /// `text` is not a valid value.
    #[doc(hidden)]
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), RuleError> {
        match OPTIONS
            .iter()
            .find(|option| option.key == key)
            .map(|option| option.input)
        {
            Some(Input::Extension(parse)) => parse(self, text),
            _ => Ok(()),
        }
    }

    /// [`Rule::describe`], followed by these options, except those at their default or with the
    /// value `reference` or `tree`.
    pub fn describe(&self, rule: &Rule) -> String {
        let mut line = rule.describe();
        if self.exact {
            line += " pace=exact";
        }
        for option in OPTIONS
            .iter()
            .filter(|o| matches!(o.input, Input::Extension(_)))
        {
            match option.unless_default(rule, self).as_deref() {
                None | Some("reference" | "tree") => {}
                Some("true") => line += &format!(" {}", option.key),
                Some(value) => line += &format!(" {}={value}", option.key),
            }
        }
        line
    }
}

/// The options that an nginx directive writes as `key=value`.
pub fn directive_options() -> impl Iterator<Item = &'static RuleOption> + Clone {
    OPTIONS.iter().filter(|option| option.in_directives)
}

/// Each option in which two rules differ: its key, and its old and new value, each shortened to one
/// line.
pub fn differences(
    old: (&Rule, &Extensions),
    new: (&Rule, &Extensions),
) -> Vec<(&'static str, String, String)> {
    let changed = |option: &RuleOption| {
        let [old, new] = [old, new].map(|(rule, extensions)| match rule.mode {
            crate::Mode::DenyAll | crate::Mode::Unlimited if option.key == "rate" => None,
            _ => (option.value)(rule, extensions),
        });
        (old != new).then(|| (option.key, print::summary(old), print::summary(new)))
    };
    let units = [old, new].map(|(rule, _)| rule.unit());
    let unit = (units[0] != units[1])
        .then(|| ("hits per count", units[0].to_string(), units[1].to_string()));
    let options = OPTIONS.iter().filter(|_| old != new).filter_map(changed);
    options.chain(unit).collect()
}

/// A rule whose options are being read.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    /// The options that become a [`Rule`].
    pub spec: RuleSpec,
    /// The others.
    pub extensions: Extensions,
    errors: Vec<RuleError>,
}

impl Draft {
    /// Sets a scalar option. [`Draft::build`] reports an invalid value.
    pub fn set(&mut self, option: &RuleOption, text: &str) {
        match option.input {
            Input::Spec(field) => *field(&mut self.spec) = Some(text.to_owned()),
            Input::Extension(parse) => self.errors.extend(parse(&mut self.extensions, text).err()),
            Input::Shorthand(set) => self.errors.extend(set(&mut self.spec, text).err()),
            Input::Structured => {}
        }
        let budget = self.spec.error_budget.as_deref().map(parse_ppm);
        self.extensions.error_budget_explicit = budget == Some(Ok(DEFAULT_ERROR_BUDGET_PPM));
        if option.key == "pace" {
            let exact = self.spec.pace.take_if(|pace| pace == crate::pace::EXACT);
            self.extensions.exact = exact.is_some();
        }
    }

    /// Whether [`Draft::extensions`] differs from its default, or one of its options was given an
    /// invalid value.
    pub fn is_extended(&self) -> bool {
        !self.errors.is_empty() || self.extensions != *Extensions::NONE
    }

    /// Validates all options and builds the rule.
    ///
    /// # Errors
    /// Every error of the rule.
    pub fn build(&self) -> Result<(Rule, Vec<Notice>), Vec<RuleError>> {
        let mut built = self.spec.build_all();
        if let (Ok((_, notices)), Some(_)) = (&mut built, self.extensions.reference) {
            drop_native_notices(notices);
        }
        let mut errors = match &built {
            Ok((rule, _)) => Vec::from_iter(self.extensions.check(rule).err()),
            Err(errors) => errors.clone(),
        };
        errors.extend_from_slice(&self.errors);
        if errors.is_empty() {
            built
        } else {
            Err(errors)
        }
    }
}

fn text(value: impl ToString) -> Option<String> {
    Some(scalar(&value.to_string()))
}

fn window(rule: &Rule, _: &Extensions) -> Option<String> {
    text(DurationText(rule.algorithm.window_ns()?)).filter(|_| !rule.is_concurrency())
}

/// Replaces the settings of a rate, which have been read by now. spec: slt-1
fn concurrency(spec: &mut RuleSpec, text: &str) -> Result<(), RuleError> {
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
        None => slots.map(drop).ok_or_else(|| not_slots(text)),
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

fn switch(setting: &'static str, text: &str) -> Result<bool, RuleError> {
    parse_bool(text).ok_or_else(|| RuleError::Malformed {
        setting,
        text: shorten(text),
        why: "the estimate is the request's number of hits, not a setting".to_owned(),
        hint: "true or false",
    })
}

fn expiry(text: &str) -> Result<u64, RuleError> {
    const RANGE_NS: std::ops::RangeInclusive<u64> = 100_000_000..=7 * 86_400_000_000_000;
    let ns = Some(parse_duration_ns("expiry", text)?).filter(|ns| RANGE_NS.contains(ns));
    ns.ok_or_else(|| RuleError::OutOfRange {
        setting: "expiry",
        text: shorten(text),
        why: "it is 100ms to 1w".to_owned(),
    })
}

fn flag(rule: &Rule, key: &str) -> Option<String> {
    text(&rule.switch.as_ref().filter(|s| s.word() == key)?.flag.name)
}

fn count(setting: &'static str, text: &str) -> Result<u32, RuleError> {
    text.parse().map_err(|_| RuleError::Malformed {
        setting,
        text: shorten(text),
        why: "it is not a number of requests".to_owned(),
        hint: "a whole number from 0",
    })
}
