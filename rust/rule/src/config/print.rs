//! Converts a rule back into its options, to print it or to compare it with another rule.

use serde::{Serialize, Serializer};
use serde_saphyr::FlowMap;

use super::{
    ChargeConfig, ChargeTime, DescriptorConfig, ErrorBudget, ModeWord, PaceWord, QueueConfig,
    RuleConfig, TiersConfig, WindowConfig, WrittenRate,
};
use crate::control::Switch;
use crate::duration::DurationText;
use crate::overdraft::Overdraft;
use crate::pace::Pace;
use crate::policy::export::one_line_values;
use crate::policy::keys_of;
use crate::policy::values::Entries;
use crate::rate::Rate;
use crate::rule::{DescriptorPattern, Mode, Rule, Sliding, ValuePattern};
use crate::tier::{ChargeAfter, Tiers};

/// The most characters of a value that a log line shows.
const SHOWN_CHARS_MAX: usize = 200;

impl RuleConfig {
    /// The options that build `rule` again, without those that have their default. Invalid UTF-8 is
    /// replaced, since YAML cannot hold it.
    pub fn of(rule: &Rule) -> RuleConfig {
        let mut config = RuleConfig::complete(rule);
        omit(&mut config.limiter, rule.name.clone());
        if rule.is_match_implied {
            config.matching = None;
        }
        // A disabled rule keeps any other rate, because the rate sets its window, and so identifies
        // its counters.
        if !rule.mode.counts() {
            omit(&mut config.rate, WrittenRate::UNUSED);
        }
        if rule.algorithm.bucket_ns() == rule.algorithm.window_ns() {
            config.bucket = None;
        }
        let period = WindowConfig::Length(DurationText(rule.period_ns()));
        omit(&mut config.window, period);
        omit(&mut config.sliding, Sliding::Live);
        omit(&mut config.reserve, false);
        omit(&mut config.mode, ModeWord::Enforce);
        if rule.is_pace_implied {
            config.pace = None;
        }
        // `queue: 0` declines the queue that the pace would imply.
        if rule.queue.is_none() && rule.may_imply_queue() {
            config.queue = Some(QueueConfig::Size(0));
        }
        omit(&mut config.last, false);
        omit(&mut config.overdraft, Overdraft::Auto);
        config
    }

    /// Each option that is set, with its value as one line of YAML.
    pub fn options(&self) -> Vec<(&'static str, String)> {
        one_line_values(self)
    }

    /// The options of `rule`, with the defaults written out.
    fn complete(rule: &Rule) -> RuleConfig {
        let denial = rule.denial.clone().unwrap_or_default();
        let has_headers = !denial.headers.is_empty();
        RuleConfig {
            name: rule.name.clone(),
            domain: Some(rule.domain.clone()),
            limiter: Some(rule.limiter.clone()),
            matching: Some(rule.matching),
            queue: rule
                .stated_queue()
                .map(|queue| QueueConfig::Size(queue.size)),
            queue_timeout: rule
                .stated_queue()
                .map(|queue| DurationText(queue.timeout_ns)),
            queue_fair_by: rule.queue_fair_by.clone(),
            reserve: Some(rule.reserve),
            estimate: rule.estimate.clone(),
            cost: rule.cost.clone(),
            expiry: rule.expiry_ns.map(DurationText),
            delay: rule.delay,
            ban: rule.ban_ns().map(DurationText),
            ban_after: rule.ban_after,
            notify: rule.notify,
            cardinality: rule.cardinality,
            mode: Some(mode_word(rule)),
            if_flag: flag_name(rule.switch.as_ref(), true),
            unless_flag: flag_name(rule.switch.as_ref(), false),
            pace: Some(pace_word(rule.pace)),
            members: rule.pace.members(),
            last: Some(rule.last),
            error_budget: rule.error_budget.map(ErrorBudget),
            overdraft: Some(rule.overdraft),
            reference: rule.reference,
            metadata: rule.metadata.clone(),
            replaces: rule.replaces.clone(),
            metric_values: rule.metric_values.clone(),
            only_if: rule.only_if.clone(),
            except_if: rule.except_if.clone(),
            tiers: rule
                .tiers
                .as_ref()
                .and_then(|tiers| TiersConfig::of(tiers, rule)),
            limit_from: rule.limit_from().map(text),
            charge: rule.charge.as_ref().map(charge),
            log: rule.log.clone(),
            status: denial.status,
            raw_body: denial.body,
            raw_body_type: denial.content_type,
            raw_headers: has_headers.then_some(Entries(denial.headers)),
            descriptors: rule.descriptors.iter().map(descriptor).collect(),
            place: rule.place.clone(),
            ..RuleConfig::limit_of(rule)
        }
    }

    /// Only the options that set the limit.
    fn limit_of(rule: &Rule) -> RuleConfig {
        let mut config = RuleConfig {
            sliding: rule.algorithm.sliding(),
            ..RuleConfig::default()
        };
        if rule.is_concurrency() {
            config.concurrency = Some(rule.algorithm.limit());
            return config;
        }
        config.rate = Some(WrittenRate {
            rate: rule.rate,
            period_ns: rule.period_ns(),
        });
        let length = rule.algorithm.window_ns().map(DurationText);
        config.window = match &rule.calendar {
            Some(calendar) => Some(WindowConfig::Calendar(calendar.config().clone())),
            None => length.map(WindowConfig::Length),
        };
        config.bucket = rule.algorithm.bucket_ns().map(DurationText);
        config.burst = rule.algorithm.burst();
        config
    }
}

impl WrittenRate {
    /// The placeholder in a rule that counts nothing and has no rate.
    pub(super) const UNUSED: WrittenRate = WrittenRate {
        rate: Rate::UNUSED,
        period_ns: Rate::UNUSED.per_ns,
    };
}

impl TiersConfig {
    /// The `tiers` of `rule`; `None` if it has only `limit_from`.
    pub(crate) fn of(tiers: &Tiers, rule: &Rule) -> Option<TiersConfig> {
        if tiers.all().is_empty() {
            return None;
        }
        let all = tiers.all().iter();
        let rates = all.map(|tier| (text(&tier.value), tier.text(rule.is_concurrency())));
        Some(TiersConfig {
            by: text(tiers.by()),
            rates: Entries(rates.collect()),
        })
    }
}

/// Prints a mapping in YAML's flow style.
pub(super) fn on_one_line<S: Serializer>(
    mapping: &impl Serialize,
    to: S,
) -> Result<S::Ok, S::Error> {
    FlowMap(mapping).serialize(to)
}

fn omit<T: PartialEq>(option: &mut Option<T>, default: T) {
    if *option == Some(default) {
        *option = None;
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn mode_word(rule: &Rule) -> ModeWord {
    match rule.mode {
        Mode::Enforce => ModeWord::Enforce,
        Mode::DryRun if rule.quota => ModeWord::Quota,
        Mode::DryRun => ModeWord::DryRun,
        Mode::Disabled => ModeWord::Disabled,
        Mode::DenyAll => ModeWord::Deny,
        Mode::Unlimited => ModeWord::Unlimited,
    }
}

fn pace_word(pace: Pace) -> PaceWord {
    match pace {
        Pace::Fast => PaceWord::Fast,
        Pace::Exact => PaceWord::Exact,
        Pace::Strict { .. } => PaceWord::Strict,
    }
}

/// The name of a switch's flag, if the switch wants the flag `on` or off as given.
fn flag_name(switch: Option<&Switch>, on: bool) -> Option<String> {
    match switch {
        Some(switch) if switch.on == on => Some(switch.flag.name.clone()),
        _ => None,
    }
}

fn charge(charge: &ChargeAfter) -> ChargeConfig {
    ChargeConfig {
        after: ChargeTime::Response,
        status: charge.statuses.clone(),
        if_flag: flag_name(charge.switch.as_ref(), true),
        unless_flag: flag_name(charge.switch.as_ref(), false),
    }
}

fn descriptor(pattern: &DescriptorPattern) -> DescriptorConfig {
    let mut config = DescriptorConfig::new(text(&pattern.key));
    config.shared = pattern.shared;
    if pattern.value != ValuePattern::Any {
        config.value = Some(text(&pattern.value.text()));
    }
    if let Some(fallback) = &pattern.fallback {
        config.fallback = Some(text(&fallback.value));
        config.known = fallback.known.iter().map(|value| text(value)).collect();
    }
    config
}

/// A setting that a reload has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The option, or the kind of declaration.
    pub setting: &'static str,
    /// The old value, on one line.
    pub old: String,
    /// The new value, on one line.
    pub new: String,
}

impl Difference {
    pub(crate) fn new(setting: &'static str, old: String, new: String) -> Difference {
        Difference { setting, old, new }
    }
}

/// Each option in which two rules differ. Long values are shortened.
pub fn differences(old: &Rule, new: &Rule) -> Vec<Difference> {
    let mut all = Vec::new();
    let old_config = compared_config(old);
    let new_config = compared_config(new);
    // Printing is slow, and most rules of a reload have at most moved to another line.
    if old_config == new_config {
        return all;
    }
    let old_options = old_config.options();
    let new_options = new_config.options();
    for &key in keys_of::<RuleConfig>() {
        let was = value_of(&old_options, key);
        let is = value_of(&new_options, key);
        if was != is {
            all.push(Difference::new(key, shown(was), shown(is)));
        }
    }
    // A limit beyond 32 bits is counted in units of several hits. The unit is no option, but a
    // change of it restarts the counters, so it is reported.
    if old.unit() != new.unit() {
        all.push(Difference::new(
            "hits per count",
            old.unit().to_string(),
            new.unit().to_string(),
        ));
    }
    all
}

/// A rule's options, without its place, and without a rate that its mode does not use.
fn compared_config(rule: &Rule) -> RuleConfig {
    let mut config = RuleConfig::complete(rule);
    config.place = None;
    if matches!(rule.mode, Mode::DenyAll | Mode::Unlimited) {
        config.rate = None;
    }
    config
}

fn value_of<'o>(options: &'o [(&str, String)], key: &str) -> Option<&'o str> {
    let (_, value) = options.iter().find(|(name, _)| *name == key)?;
    Some(value)
}

fn shown(value: Option<&str>) -> String {
    let value = value.unwrap_or("none");
    match value.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &value[..end]),
        None => value.to_owned(),
    }
}
