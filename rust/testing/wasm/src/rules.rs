//! Parses rules for the simulator, from a policy file or from lines of `NAME setting=value ..`.
//!
//! Both forms go through the production parser's [`RuleConfig`], and every error has a line and a
//! column. Conditions, tiers and descriptors are not evaluated: simulated keys are numbers.

use gabion_node::bound_at_rest_hits;
use gabion_rule::config::{DIRECTIVE_OPTIONS, PaceWord};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::policy::{PolicyError, parse_limits};
use gabion_rule::{
    Algorithm, DescriptorConfig, DurationText, Mode, Notice, Pace, Rule, RuleConfig, Sliding,
};
use gabion_sim::config::{SimRule, WorldConfig};
use gabion_sim::scenario::{ScenarioError, validate};
use serde::Serialize;

use crate::limits::{RULES_BYTES_MAX, TABLE_BYTES};

/// Keys with which a policy file begins.
const POLICY_KEYS: [&str; 3] = ["limits:", "flags:", "attributes:"];

/// A parsed rule.
#[derive(Clone, Debug)]
pub struct Understood {
    /// What a page shows of it.
    pub info: RuleInfo,
    /// What a world runs.
    pub rule: SimRule,
}

/// What a page shows of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RuleInfo {
    /// Its name.
    pub name: String,
    /// The rule in line syntax; empty if it came from a scenario.
    pub words: String,
    /// A description in English.
    pub describe: String,
    /// Hits in a window; depth of a bucket.
    pub limit: u32,
    /// The window, or the time that a token bucket takes to fill.
    pub window_ns: u64,
    /// The length of an epoch.
    pub epoch_ns: u64,
    /// `fast`, `exact` or `strict`.
    pub pace: &'static str,
    /// Error budget, parts per million.
    pub error_budget_ppm: u32,
    /// The over-admission bound of an idle cluster.
    pub bound_at_rest_hits: u64,
    /// What an operator should know about it.
    pub notices: Vec<String>,
}

/// An error in the rules' text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RuleFault {
    /// Line, from 1.
    pub line: u32,
    /// Column in characters, from 1.
    pub column: u32,
    /// The setting or key; empty if the error concerns the whole text.
    pub key: String,
    /// What is wrong and what to write.
    pub message: String,
    /// What was probably meant.
    pub suggestion: Option<String>,
}

/// Reads rules for a cluster of `members`.
///
/// # Errors
/// All errors that one pass can find; at least one.
pub fn read(text: &str, members: usize) -> Result<Vec<Understood>, Vec<RuleFault>> {
    if text.len() > RULES_BYTES_MAX {
        let message = format!("longer than {RULES_BYTES_MAX} bytes; leave rules out");
        return Err(vec![error_in_text(message)]);
    }
    let policy = |line: &str| POLICY_KEYS.iter().any(|key| line.starts_with(key));
    let read: Vec<Built> = if text.lines().any(policy) {
        let policy = parse_limits("rules", text);
        let policy = policy.map_err(|errors| errors.iter().map(of_policy).collect::<Vec<_>>())?;
        let of = |rule: &Rule| -> Vec<Notice> {
            let all = policy.notices.iter();
            all.filter(|notice| notice.rule == rule.name)
                .cloned()
                .collect()
        };
        policy
            .rules
            .iter()
            .map(|rule| (rule.clone(), of(rule)))
            .collect()
    } else {
        read_lines(text, members)?
    };
    let is_metered = |(rule, _): &&Built| rule.reserve || rule.is_concurrency() || rule.unit() > 1;
    if let Some((Rule { name, .. }, ..)) = read.iter().find(is_metered) {
        let why = "concurrency, reserve and limits beyond 32 bits are not simulated here";
        return Err(vec![error_in_text(format!("{name}: {why}"))]);
    }
    let understood: Vec<Understood> = read
        .iter()
        .map(|built| to_simulated(built, members))
        .collect();
    check_limits(&understood, members).map_err(|message| vec![error_in_text(message)])?;
    Ok(understood)
}

fn error_in_text(message: String) -> RuleFault {
    RuleFault {
        line: 1,
        column: 1,
        key: String::new(),
        message,
        suggestion: None,
    }
}

fn of_policy(error: &PolicyError) -> RuleFault {
    RuleFault {
        line: error.place.line.max(1),
        column: error.place.column.max(1),
        key: error.key.clone(),
        message: error.message.clone(),
        suggestion: error.suggestion.clone(),
    }
}

/// Checks the rules against the simulator's own limits.
fn check_limits(rules: &[Understood], members: usize) -> Result<(), String> {
    let rules = rules.iter().map(|parsed| parsed.rule.clone()).collect();
    let mut config = WorldConfig::calm(1, members, rules);
    config.table_bytes = TABLE_BYTES;
    validate("".as_ref(), &config).map_err(|error| match error {
        ScenarioError::Invalid { what, .. } => what,
        other => other.to_string(),
    })
}

/// A word and its position.
struct Word<'t> {
    text: &'t str,
    line: u32,
    column: u32,
}

impl Word<'_> {
    fn fault(&self, key: &str, message: String, suggestion: Option<&str>) -> RuleFault {
        RuleFault {
            line: self.line,
            column: self.column,
            key: key.to_owned(),
            message,
            suggestion: suggestion.map(str::to_owned),
        }
    }
}

fn words_of(line: &str, number: u32) -> Vec<Word<'_>> {
    let code = line.split('#').next().unwrap_or_default();
    let mut words = Vec::new();
    let mut rest = code;
    loop {
        rest = rest.trim_start();
        let length = rest.find(char::is_whitespace).unwrap_or(rest.len());
        if length == 0 {
            return words;
        }
        let before = &code[..code.len() - rest.len()];
        words.push(Word {
            text: &rest[..length],
            line: number,
            column: u32::try_from(before.chars().count() + 1).unwrap_or(u32::MAX),
        });
        rest = &rest[length..];
    }
}

type Built = (Rule, Vec<Notice>);

fn read_lines(text: &str, members: usize) -> Result<Vec<Built>, Vec<RuleFault>> {
    let (mut rules, mut faults) = (Vec::<Built>::new(), Vec::new());
    for (line, number) in text.lines().zip(1u32..) {
        let words = words_of(line, number);
        let Some(name) = words.first() else { continue };
        match read_line(&words, members) {
            Ok(built) if rules.iter().any(|(rule, ..)| rule.name == built.0.name) => {
                let message = format!("a rule {} already exists; rename it", name.text);
                faults.push(name.fault("name", message, None));
            }
            Ok(built) => rules.push(built),
            Err(found) => faults.extend(found),
        }
    }
    if rules.is_empty() && faults.is_empty() {
        faults.push(error_in_text(
            "no rule is written; write a line like: api rate=10/s window=10s".to_owned(),
        ));
    }
    match faults.is_empty() {
        true => Ok(rules),
        false => Err(faults),
    }
}

fn read_line(words: &[Word<'_>], members: usize) -> Result<Built, Vec<RuleFault>> {
    let mut faults = Vec::new();
    let (name, settings) = words.split_at(1);
    let name = &name[0];
    if name.text.contains('=') {
        let message = "the first word is the rule's name, of letters, digits, - and _".to_owned();
        faults.push(name.fault("name", message, None));
    }
    let mut options = Vec::new();
    for word in settings {
        match option_of(word, &options) {
            Ok(option) => options.push(option),
            Err(fault) => faults.push(fault),
        }
    }
    if !faults.is_empty() {
        return Err(faults);
    }
    let mut config = RuleConfig::from_options(&options)
        .map_err(|error| vec![fault_at(&error.key, error.message, words)])?;
    config.name = name.text.to_owned();
    config.domain.get_or_insert_with(|| "simulator".to_owned());
    config.descriptors = vec![DescriptorConfig::new("key")];
    if config.pace == Some(PaceWord::Strict) && config.members.is_none() {
        config.members = u32::try_from(members).ok();
    }
    config.build(&[]).map_err(|errors| {
        let errors = errors.iter();
        errors
            .map(|error| fault_at(error.setting(), error.to_string(), words))
            .collect()
    })
}

/// Locates a parser error at the word that it concerns.
fn fault_at(setting: &str, message: String, words: &[Word<'_>]) -> RuleFault {
    let is = |word: &&Word<'_>| {
        let named = word.text.split_once('=');
        named.is_some_and(|(name, _)| name == setting)
    };
    let word = words.iter().find(is).unwrap_or(&words[0]);
    word.fault(setting, message, None)
}

fn option_of<'t>(
    word: &Word<'t>,
    earlier: &[(&str, &str)],
) -> Result<(&'t str, &'t str), RuleFault> {
    let Some((setting, value)) = word.text.split_once('=') else {
        let message = "it is not an option; write setting=value, like rate=10/s".to_owned();
        return Err(word.fault("", message, None));
    };
    if !DIRECTIVE_OPTIONS.contains(&setting) {
        let message = format!("\"{setting}\" is not a rule option here");
        let near = nearest(setting, DIRECTIVE_OPTIONS);
        return Err(word.fault(setting, message, near));
    }
    if let Some((_, first)) = earlier.iter().find(|(key, _)| *key == setting) {
        let message = format!("{setting} is {first} already; keep one of them");
        return Err(word.fault(setting, message, None));
    }
    // Each word is read by itself first, so that the page can mark every invalid word at once.
    if let Err(error) = RuleConfig::from_options(&[(setting, value)]) {
        return Err(word.fault(setting, error.message, None));
    }
    Ok((setting, value))
}

fn to_simulated((rule, notices): &Built, members: usize) -> Understood {
    let sim = SimRule {
        algorithm: rule.algorithm,
        cardinality: rule.cardinality,
        error_budget_ppm: rule.error_budget_ppm(),
        pace: rule.pace,
    };
    let mut notices: Vec<String> = notices.iter().map(Notice::to_string).collect();
    if rule.mode != Mode::Enforce {
        notices.push(format!(
            "mode={} is taken as enforce here",
            rule.mode_word()
        ));
    }
    if rule.tiers.is_some() || !rule.only_if.is_empty() || !rule.except_if.is_empty() {
        notices.push("conditions and tiers are left out here: the limit alone is run".to_owned());
    }
    if rule.overdraft.is_stated() {
        notices.push("overdraft is not simulated: a denied request charges nothing".to_owned());
    }
    if rule.delay.is_some() {
        notices.push("delay is not simulated: admitted requests pass at once".to_owned());
    }
    let mut info = info(&rule.name, &sim, members);
    info.words = format_line(rule);
    info.notices = notices;
    Understood { info, rule: sim }
}

/// What a page shows of a rule of a scenario, which has no name.
pub fn of_scenario(number: usize, rule: &SimRule, members: usize) -> Understood {
    Understood {
        info: info(&format!("rule-{number}"), rule, members),
        rule: rule.clone(),
    }
}

fn info(name: &str, rule: &SimRule, members: usize) -> RuleInfo {
    let plan = rule.plan();
    let window_ns = match rule.algorithm {
        Algorithm::Window { window_ns, .. } => window_ns,
        Algorithm::TokenBucket {
            hits,
            per_ns,
            burst,
            ..
        } => {
            let fills_ns = u128::from(burst) * u128::from(per_ns) / u128::from(hits.max(1));
            u64::try_from(fills_ns).unwrap_or(u64::MAX)
        }
    };
    let bound = match rule.local_pace() {
        Pace::Strict { .. } => 0,
        _ => bound_at_rest_hits(plan.limit(), rule.error_budget_ppm, members as u64),
    };
    RuleInfo {
        name: name.to_owned(),
        words: String::new(),
        describe: describe(rule),
        limit: plan.limit(),
        window_ns,
        epoch_ns: plan.epoch_ns(),
        pace: rule.pace.word(),
        error_budget_ppm: rule.error_budget_ppm,
        bound_at_rest_hits: bound,
        notices: Vec::new(),
    }
}

fn describe(rule: &SimRule) -> String {
    let what = match rule.algorithm {
        Algorithm::Window {
            limit,
            window_ns,
            bucket_ns,
            sliding,
        } => {
            let window = DurationText(window_ns);
            let grain = match (window_ns == bucket_ns, sliding) {
                (true, Sliding::Weighted) => ", the last window counted in part".to_owned(),
                (true, _) => ", fixed window".to_owned(),
                (false, sliding) => {
                    let bucket = DurationText(bucket_ns);
                    format!(", sliding by {bucket} ({})", sliding.word())
                }
            };
            format!("at most {limit} hits in {window}{grain}")
        }
        Algorithm::TokenBucket {
            hits,
            per_ns,
            burst,
            ..
        } => {
            let per = DurationText(per_ns);
            format!("{hits} hits in each {per}, and up to {burst} at once")
        }
    };
    let how = match rule.pace {
        Pace::Exact => "members ask the key's owner before they admit",
        Pace::Fast => "each member decides on its latest counts",
        Pace::Strict { .. } => "each member has a fixed share, so the limit is never exceeded",
    };
    format!("{what}; {how}")
}

/// Formats a rule in line syntax.
fn format_line(rule: &Rule) -> String {
    let mut line = rule.name.clone();
    for (key, value) in RuleConfig::of(rule).options() {
        if DIRECTIVE_OPTIONS.contains(&key) && !["domain", "limiter", "mode"].contains(&key) {
            line += &format!(" {key}={value}");
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(text: &str) -> Vec<RuleFault> {
        read(text, 3).err().unwrap_or_default()
    }

    #[test]
    fn lines_and_policy_files_give_the_same_rule() {
        let line = "# a comment\napi rate=10/s window=10s # of ours\n";
        let yaml = "limits:\n  - name: api\n    domain: d\n    descriptors: [{key: k}]\n    \
                    rate: 10/s\n    window: 10s\n";
        let (one, other) = (read(line, 3).unwrap(), read(yaml, 3).unwrap());
        assert_eq!(one[0].info, other[0].info);
        assert_eq!(
            (one[0].info.limit, one[0].info.window_ns),
            (100, 10_000_000_000)
        );
        assert_eq!(one[0].info.words, "api rate=10r/s window=10s");
    }

    #[test]
    fn a_formatted_rule_parses_to_the_same_rule() {
        let lines = "a rate=10/s\nb rate=100/m bucket=10s sliding=strict error_budget=5%\n\
                     c rate=5/s burst=20 cardinality=99\nd rate=60/m pace=strict\n\
                     e rate=60/m pace=exact";
        let first = read(lines, 6).unwrap();
        let printed: Vec<String> = first
            .iter()
            .map(|parsed| parsed.info.words.clone())
            .collect();
        let again = read(&printed.join("\n"), 6).unwrap();
        for (one, other) in first.iter().zip(&again) {
            assert_eq!(one.info, other.info);
            assert_eq!(one.rule.algorithm, other.rule.algorithm);
            assert_eq!(one.rule.pace, other.rule.pace);
        }
        assert!(printed[3].ends_with("pace=strict members=6"), "{printed:?}");
    }

    #[test]
    fn both_forms_take_pace_exact() {
        let yaml = "limits: [{name: a, domain: d, match: request, rate: 9/min, pace: exact}]";
        for text in [yaml, "a rate=9/min burst=3 pace=exact"] {
            let Understood { info, rule } = &read(text, 3).unwrap()[0];
            assert!(rule.is_exact() && info.pace == "exact", "{info:?}");
            assert!(info.words.contains(" pace=exact"), "{info:?}");
        }
    }

    #[test]
    fn rules_that_count_more_than_hits_are_refused() {
        for text in [
            "a concurrency=2",
            "a rate=9/min reserve=true",
            "a rate=5T/d",
        ] {
            assert!(faults(text)[0].message.contains("not simulated"), "{text}");
        }
    }

    #[test]
    fn an_overdraft_rule_gets_a_notice() {
        let yaml = "limits: [{name: a, domain: d, match: request, rate: 9/min, overdraft: true}]";
        let rules = read(yaml, 3).unwrap();
        assert!(rules[0].info.notices[0].starts_with("overdraft is not simulated"));
    }

    #[test]
    fn every_error_has_its_position() {
        let found = faults("api rate=10/s wndow=10s\n\nb  rate=ten/s  window=1x\n=");
        let places: Vec<_> = found
            .iter()
            .map(|f| (f.line, f.column, f.key.as_str()))
            .collect();
        let wanted = [
            (1, 15, "wndow"),
            (3, 4, "rate"),
            (3, 16, "window"),
            (4, 1, "name"),
        ];
        assert_eq!(places, wanted);
        assert_eq!(found[0].suggestion.as_deref(), Some("window"));
        assert!(found[1].message.contains("ten/s"), "{found:?}");
    }

    #[test]
    fn what_cannot_be_run_is_refused_with_a_reason() {
        for (text, part) in [
            ("", "no rule is written"),
            ("limits: []", "number of rules"),
            ("limits: [{nme: a}]", "name"),
            ("a rate=1/s rate=2/s", "already"),
            ("a rate", "not an option"),
            ("a rate=1/s\na rate=2/s", "already exists"),
        ] {
            let found = faults(text);
            assert!(
                found.iter().any(|f| f.message.contains(part)),
                "{text}: {found:?}"
            );
        }
        assert!(
            faults(&"a".repeat(RULES_BYTES_MAX + 1))[0]
                .message
                .contains("longer")
        );
    }
}
