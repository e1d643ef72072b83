//! Validates a rule's settings, applies defaults, and builds the [`Rule`]. [`Rule::to_spec`]
//! converts a rule back into its settings.
//!
//! A `RuleSpec` has the settings mostly as unchecked text. nginx directives and YAML both come
//! through here, so they build the same rule. All errors of a rule are reported at once, and
//! contradictory settings are rejected with a hint. The submodules validate the descriptors, the
//! limit, and the options of request policies.
//!
//! A *notice* is a warning that does not reject the rule. A *limiter* is the name of a rule's
//! counters. The *pace* says how the *members*, the instances of a cluster, share a limit. A rule's
//! *tiers* give it other limits by the value of an attribute.

use crate::condition::Alternative;
use crate::control::Switch;
use crate::denial::Denial;
use crate::duration::{DurationText, shorten};
use crate::error::{Notice, NoticeKind, Place, RuleError};
use crate::limits::{MAX_NAME_BYTES, MAX_REPLACED};
use crate::log_line::LogLine;
use crate::notify::Thresholds;
use crate::overdraft::Overdraft;
use crate::pace::{Pace, check_pace, pace_of};
use crate::price::Price;
use crate::queue::{self, Queue};
use crate::rate::parse_ppm;
use crate::reference::drop_native_notices;
use crate::reference::entry::Entry;
use crate::rule::{Fallback, Matching, Mode, QUOTA, Rule, Sliding, ValuePattern};
use crate::scalar::Decimal;
use crate::tier::ChargeAfter;

mod combinations;
mod descriptors;
mod limit;
mod vocabulary;

pub(crate) use limit::nominal_ns;
pub use vocabulary::TiersSpec;

/// One descriptor entry as a configuration gives it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DescriptorSpec {
    /// Key.
    pub key: Vec<u8>,
    /// Text of the pattern: `*`, `abc*`, or an exact value; `None` is any.
    pub value: Option<Vec<u8>>,
    /// Whether all values that match share one counter; not for an exact value.
    pub shared: bool,
    /// The substitute for an absent or unknown value, with `match: request`.
    pub fallback: Option<Fallback>,
}

impl DescriptorSpec {
    /// Whether it has a counter for each of several values.
    fn varies(&self) -> bool {
        let value = self.value.as_deref().map(ValuePattern::parse);
        !self.shared && !matches!(value, Some(ValuePattern::Exact(_)))
    }
}

/// The settings of one rule, as written in a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleSpec {
    /// Name, required.
    pub name: String,
    /// Domain, required: nginx passes `nginx` by default.
    pub domain: Option<String>,
    /// Named set of counters; the rule's name by default.
    pub limiter: Option<String>,
    /// What is counted. Needs at least one entry, except with `match: request`.
    pub descriptors: Vec<DescriptorSpec>,
    /// `all` (default), `path` or `request`. Written `match`.
    pub matching: Option<String>,
    /// Limiters that are skipped for a request that this rule matches.
    pub replaces: Vec<String>,
    /// `100r/s`; required for `enforce`, `dry_run` and `quota`.
    pub rate: Option<String>,
    /// `1m`; the rate's period by default.
    pub window: Option<String>,
    /// `1s`; the window by default.
    pub bucket: Option<String>,
    /// The capacity of a token bucket; excludes `window`, `bucket` and `sliding`.
    pub burst: Option<String>,
    /// `live` (default), `strict` or `weighted`.
    pub sliding: Option<String>,
    /// The most counters that the rule may hold.
    pub cardinality: Option<String>,
    /// `enforce` (default), `dry_run`, `quota`, `disabled`, `deny` or `unlimited`.
    pub mode: Option<String>,
    /// Keys of the descriptor whose values have metric series of their own.
    pub metric_values: Vec<String>,
    /// `fast` (default), `exact` or `strict`.
    pub pace: Option<String>,
    /// The number of members that share the limit. Required by `pace=strict`, and invalid
    /// otherwise.
    pub members: Option<String>,
    /// `1%`, `100bps` or `10000ppm`; 1 % by default.
    pub error_budget: Option<String>,
    /// The declared flag that switches the rule: `if_flag` or `unless_flag`.
    pub switch: Option<Switch>,
    /// The rule applies only if one of these holds.
    pub only_if: Vec<Alternative>,
    /// The rule does not apply if one of these holds.
    pub except_if: Vec<Alternative>,
    /// Limits by the value of an attribute.
    pub tiers: Option<TiersSpec>,
    /// When the rule applies, later ones of its domain do not.
    pub last: bool,
    /// Charged when the response is known, with `match: request`.
    pub charge: Option<ChargeAfter>,
    /// See [`Rule::reserve`].
    pub reserve: bool,
    /// See [`Rule::estimate`].
    pub estimate: Option<Price>,
    /// See [`Rule::cost`].
    pub cost: Option<Price>,
    /// See [`Rule::expiry_ns`].
    pub expiry_ns: Option<u64>,
    /// See [`Rule::overdraft`].
    pub overdraft: Overdraft,
    /// See [`Rule::delay`].
    pub delay: Option<u32>,
    /// See [`Rule::queue`].
    pub queue_size: Option<u32>,
    /// See [`Rule::queue`].
    pub queue_timeout_ns: Option<u64>,
    /// See [`Rule::queue_fair_by`].
    pub queue_fair_by: Option<String>,
    /// See [`Rule::ban_seconds`].
    pub ban_seconds: Option<u32>,
    /// See [`Rule::ban_after`].
    pub ban_after: Option<u32>,
    /// See [`Rule::notify`].
    pub notify: Option<Thresholds>,
    /// See [`Rule::reference`].
    pub reference: Option<Entry>,
    /// See [`Rule::metadata`].
    pub metadata: Option<String>,
    /// The response to a denied client.
    pub denial: Option<Denial>,
    /// How denials are logged.
    pub log: Option<LogLine>,
    /// Where the rule was written.
    pub place: Option<Place>,
}

impl RuleSpec {
    /// Builds the rule.
    ///
    /// # Errors
    /// The first error found; [`RuleSpec::build_all`] returns all of them.
    pub fn build(&self) -> Result<(Rule, Vec<Notice>), RuleError> {
        self.build_all().map_err(|mut errors| errors.swap_remove(0))
    }

    /// Builds the rule.
    ///
    /// # Errors
    /// Every error of the rule, at least one, in the order in which settings are checked.
    pub fn build_all(&self) -> Result<(Rule, Vec<Notice>), Vec<RuleError>> {
        let mut check = Validator {
            spec: self,
            unit: 1,
            period_ns: crate::Rate::UNUSED.per_ns,
            errors: Vec::new(),
            notices: Vec::new(),
        };
        let name = check.name("name", Some(&self.name));
        let domain = check.name("domain", self.domain.as_deref());
        let limiter = check.limiter();
        let matching = check.matching();
        let descriptors = check.descriptors(matching);
        check.compatibility(matching, &descriptors);
        check.log(matching, &descriptors);
        check.replaces();
        // An invalid setting takes its default, so that the other settings are still checked.
        let mode = check.mode().unwrap_or_default();
        check.metric_values();
        let pace = check.pace().unwrap_or_default();
        let sliding = check.sliding();
        let cardinality = check.cardinality();
        let budget = check.error_budget();
        let limit = check.limit(mode, sliding);
        let algorithm = limit.as_ref().map(|(_, algorithm)| algorithm);
        check.errors.extend(check_pace(
            pace,
            self.burst.is_some(),
            self.tiers.is_some(),
            algorithm,
        ));
        check.pace_of_units(pace);
        let tiers = check.tiers(limit);
        let queue = check.keep(self.queue()).flatten();
        let (Some(name), Some(domain), Some(limiter), Some((rate, algorithm))) =
            (name, domain, limiter, limit)
        else {
            return Err(check.errors);
        };
        if !check.errors.is_empty() {
            return Err(check.errors);
        }
        let rule = Rule {
            name,
            domain,
            limiter,
            descriptors,
            matching,
            replaces: self.replaces.clone(),
            rate,
            algorithm,
            mode,
            quota: self.mode.as_deref() == Some(QUOTA),
            metric_values: self.metric_values.clone(),
            pace,
            cardinality,
            error_budget: budget,
            switch: self.switch.clone(),
            only_if: self.only_if.clone(),
            except_if: self.except_if.clone(),
            tiers,
            last: self.last,
            charge: self.charge.clone(),
            reserve: self.reserve,
            estimate: self.estimate.clone(),
            cost: self.cost.clone(),
            expiry_ns: self.expiry_ns,
            overdraft: self.overdraft,
            delay: self.delay,
            queue,
            queue_fair_by: queue.and(self.queue_fair_by.clone()),
            ban_seconds: self.ban_seconds,
            ban_after: self.ban_after,
            notify: self.notify,
            reference: self.reference,
            metadata: self.metadata.clone(),
            denial: self.denial.clone(),
            log: self.log.clone(),
            place: self.place.clone(),
        };
        finish(rule, check.notices)
    }

    /// The queue that `queue` and `queue_timeout` describe. A size of 0 is no queue.
    ///
    /// # Errors
    /// `queue_timeout` or `queue_fair_by` is given without `queue`.
    pub fn queue(&self) -> Result<Option<Queue>, RuleError> {
        let has_others = self.queue_timeout_ns.is_some() || self.queue_fair_by.is_some();
        match self.queue_size {
            None if has_others => Err(RuleError::Missing {
                setting: "queue",
                hint: "the number of requests that may wait, such as 20",
            }),
            None | Some(0) => Ok(None),
            Some(size) => Ok(Some(Queue {
                size,
                timeout_ns: self.queue_timeout_ns.unwrap_or(queue::TIMEOUT_DEFAULT_NS),
            })),
        }
    }
}

/// Checks how the options of a rule combine, and completes its notices.
fn finish(rule: Rule, mut notices: Vec<Notice>) -> Result<(Rule, Vec<Notice>), Vec<RuleError>> {
    combinations::check(&rule).map_err(|error| vec![error])?;
    // Warns about patterns that are valid, but probably do not match what was meant.
    notices.extend(crate::lookalikes::of_rule(&rule));
    if rule.reference.is_some() {
        drop_native_notices(&mut notices);
    }
    Ok((rule, notices))
}

const MODES: [Mode; 5] = [
    Mode::Enforce,
    Mode::DryRun,
    Mode::Disabled,
    Mode::DenyAll,
    Mode::Unlimited,
];
const MATCHINGS: [Matching; 3] = [Matching::All, Matching::Path, Matching::Request];
const SLIDINGS: [Sliding; 3] = [Sliding::Live, Sliding::Strict, Sliding::Weighted];

/// Validates one spec, collecting errors and notices.
struct Validator<'s> {
    spec: &'s RuleSpec,
    /// The [`Rule::unit`], once the window is known: how many hits one count stands for. It is 1
    /// unless a limit exceeds 32 bits.
    unit: u32,
    /// The period of its rate as it is written, once that is known.
    period_ns: u64,
    errors: Vec<RuleError>,
    notices: Vec<Notice>,
}

impl Validator<'_> {
    /// Returns the value, or records the error.
    fn keep<T>(&mut self, result: Result<T, RuleError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.errors.push(error);
                None
            }
        }
    }

    fn notice(&mut self, kind: NoticeKind) {
        self.notices.push(Notice {
            rule: self.spec.name.clone(),
            place: self.spec.place.clone(),
            kind,
        });
    }

    /// Checks that a name is not empty, not too long, and free of control characters.
    fn name(&mut self, setting: &'static str, text: Option<&str>) -> Option<String> {
        let hint = "a name of letters, digits, - and _";
        let Some(text) = text.filter(|t| !t.is_empty()) else {
            self.errors.push(RuleError::Missing { setting, hint });
            return None;
        };
        let why = if text.len() > MAX_NAME_BYTES {
            format!("it is longer than {MAX_NAME_BYTES} bytes")
        } else if text.chars().any(char::is_control) {
            "it has a control character".to_owned()
        } else {
            return Some(text.to_owned());
        };
        self.errors.push(RuleError::Malformed {
            setting,
            text: shorten(text),
            why,
            hint,
        });
        None
    }

    fn limiter(&mut self) -> Option<String> {
        let spec = self.spec;
        match spec.limiter.as_deref() {
            Some(limiter) => self.name("limiter", Some(limiter)),
            None => Some(spec.name.clone()),
        }
    }

    fn unknown_word(
        &mut self,
        setting: &'static str,
        text: &str,
        words: &[&str],
        known: &'static str,
    ) {
        let suggestion = crate::scalar::nearest(text, words.iter().copied());
        self.errors.push(RuleError::UnknownWord {
            setting,
            text: shorten(text),
            suggestion: suggestion.map(str::to_owned),
            known,
        });
    }

    fn mode(&mut self) -> Option<Mode> {
        let text = self.spec.mode.as_deref()?;
        if text == QUOTA {
            // `quota` is a dry run that is also reported in the response. `Rule::quota` records it.
            return Some(Mode::DryRun);
        }
        let mode = MODES.into_iter().find(|mode| mode.word() == text);
        if mode.is_none() {
            let words: Vec<&str> = MODES.map(Mode::word).into_iter().chain([QUOTA]).collect();
            self.unknown_word(
                "mode",
                text,
                &words,
                "enforce, dry_run, quota, disabled, deny, unlimited",
            );
        }
        mode
    }

    /// Rejects keys whose value cannot vary: their one series would duplicate the rule's.
    // spec: rule-32
    fn metric_values(&mut self) {
        let spec = self.spec;
        for key in &spec.metric_values {
            let mut entries = spec.descriptors.iter();
            if !entries.any(|entry| entry.key == key.as_bytes() && entry.varies()) {
                self.errors.push(RuleError::Malformed {
                    setting: "metric_values",
                    text: shorten(key),
                    why: "no descriptor entry of this key has values that vary".to_owned(),
                    hint:
                        "keys of the rule's descriptors without value, or with one that ends in *",
                });
            }
        }
    }

    // spec: rule-19
    fn matching(&mut self) -> Matching {
        let Some(text) = self.spec.matching.as_deref() else {
            return Matching::All;
        };
        let found = MATCHINGS.into_iter().find(|m| m.word() == text);
        if found.is_none() {
            let words = MATCHINGS.map(Matching::word);
            self.unknown_word("match", text, &words, "all, path, request");
        }
        found.unwrap_or_default()
    }

    // spec: rule-21
    fn replaces(&mut self) {
        let spec = self.spec;
        let own = spec.limiter.as_deref().unwrap_or(&spec.name);
        if spec.replaces.iter().any(|name| name == own) {
            self.errors.push(RuleError::Conflict {
                first: "limiter",
                second: "replaces",
                why: "a rule cannot replace its own limiter; name the others",
            });
        }
        if spec.replaces.len() > MAX_REPLACED {
            self.errors.push(RuleError::OutOfRange {
                setting: "replaces",
                text: format!("{} names", spec.replaces.len()),
                why: format!("a rule replaces at most {MAX_REPLACED} limiters"),
            });
        }
    }

    fn pace(&mut self) -> Option<Pace> {
        let spec = self.spec;
        if let Some(text) = spec.pace.as_deref().filter(|t| !Pace::WORDS.contains(t)) {
            self.unknown_word("pace", text, &Pace::WORDS, "fast, exact, strict");
            return None;
        }
        let members = match &spec.members {
            Some(text) => Some(self.integer("members", text)?),
            None => None,
        };
        let pace = pace_of(spec.pace.as_deref(), spec.members.as_ref(), members);
        self.keep(pace)
    }

    /// Rejects `strict` for a limit beyond 32 bits, which is counted in units of
    /// several hits and cannot be divided into shares.
    fn pace_of_units(&mut self, pace: Pace) {
        if self.unit > 1 && pace.is_strict() {
            self.errors.push(RuleError::Conflict {
                first: "rate",
                second: "pace",
                why: "a limit above 4294967295 cannot be divided into shares; use fast or exact",
            });
        }
    }

    fn sliding(&mut self) -> Sliding {
        let Some(text) = self.spec.sliding.as_deref() else {
            return Sliding::Live;
        };
        let sliding = SLIDINGS.into_iter().find(|sliding| sliding.word() == text);
        if sliding.is_none() {
            let words = SLIDINGS.map(Sliding::word);
            self.unknown_word("sliding", text, &words, "live, strict, weighted");
        }
        sliding.unwrap_or_default()
    }

    fn cardinality(&mut self) -> Option<u32> {
        let text = self.spec.cardinality.as_deref()?;
        self.integer("cardinality", text)
    }

    /// Parses an integer from 1 to 2^32 - 1.
    fn integer(&mut self, setting: &'static str, text: &str) -> Option<u32> {
        let hint = "a whole number";
        // A scale of 1 means that there is no fraction, and nothing may follow the number.
        let Some((Decimal { digits, scale: 1 }, "")) = Decimal::split(text) else {
            let why = "it is not plain digits".to_owned();
            self.errors.push(RuleError::Malformed {
                setting,
                text: shorten(text),
                why,
                hint,
            });
            return None;
        };
        let number = u32::try_from(digits).ok().filter(|n| *n > 0);
        if number.is_none() {
            let why = match setting {
                "burst" => "it is 1 to 4294967295; burst=1 spaces hits evenly",
                _ => "it is 1 to 4294967295",
            };
            let text = shorten(text);
            self.errors.push(RuleError::OutOfRange {
                setting,
                text,
                why: why.to_owned(),
            });
        }
        number
    }

    // spec: rule-7
    fn error_budget(&mut self) -> Option<u32> {
        let text = self.spec.error_budget.as_deref()?;
        let parsed = parse_ppm(text);
        self.keep(parsed)
    }
}

impl Rule {
    /// The tiers as they are written, without `limit_from`, which a `TiersSpec` stores as an entry
    /// with an empty value.
    pub(crate) fn listed_tiers(&self) -> Option<TiersSpec> {
        let mut spec = self.tiers_spec()?;
        spec.rates.retain(|(value, _)| !value.is_empty());
        if spec.rates.is_empty() {
            return None;
        }
        Some(spec)
    }

    fn tiers_spec(&self) -> Option<TiersSpec> {
        Some(TiersSpec::written(
            self.tiers.as_ref()?,
            self.is_concurrency(),
        ))
    }

    /// The settings that build this rule again, in canonical form.
    pub fn to_spec(&self) -> RuleSpec {
        RuleSpec {
            name: self.name.clone(),
            domain: Some(self.domain.clone()),
            limiter: Some(self.limiter.clone()),
            descriptors: self
                .descriptors
                .iter()
                .map(|d| DescriptorSpec {
                    key: d.key.clone(),
                    value: match &d.value {
                        ValuePattern::Any => None,
                        value => Some(value.text()),
                    },
                    shared: d.shared,
                    fallback: d.fallback.clone(),
                })
                .collect(),
            matching: Some(self.matching.word().to_owned()),
            replaces: self.replaces.clone(),
            rate: Some(self.rate_text()),
            window: self
                .algorithm
                .window_ns()
                .map(|ns| DurationText(ns).to_string()),
            bucket: self
                .algorithm
                .bucket_ns()
                .map(|ns| DurationText(ns).to_string()),
            sliding: self.algorithm.sliding().map(|s| s.word().to_owned()),
            burst: self.algorithm.burst().map(|burst| burst.to_string()),
            cardinality: self.cardinality.map(|c| c.to_string()),
            mode: Some(self.mode_word().to_owned()),
            metric_values: self.metric_values.clone(),
            pace: Some(self.pace.word().to_owned()),
            members: self.pace.members().map(|members| members.to_string()),
            error_budget: self.error_budget.map(|ppm| format!("{ppm}ppm")),
            switch: self.switch.clone(),
            only_if: self.only_if.clone(),
            except_if: self.except_if.clone(),
            tiers: self.tiers_spec(),
            last: self.last,
            charge: self.charge.clone(),
            reserve: self.reserve,
            estimate: self.estimate.clone(),
            cost: self.cost.clone(),
            expiry_ns: self.expiry_ns,
            overdraft: self.overdraft,
            delay: self.delay,
            queue_size: self.queue.map(|queue| queue.size),
            queue_timeout_ns: self.queue.map(|queue| queue.timeout_ns),
            queue_fair_by: self.queue_fair_by.clone(),
            ban_seconds: self.ban_seconds,
            ban_after: self.ban_after,
            notify: self.notify,
            reference: self.reference,
            metadata: self.metadata.clone(),
            denial: self.denial.clone(),
            log: self.log.clone(),
            place: self.place.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
