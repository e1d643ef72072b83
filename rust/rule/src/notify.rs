//! The rule option `notify`: the percentages of a key's limit at which an event is reported.
//!
//! The option is a set of whole percentages from 1 to 100. Each is written with `%`, since a bare
//! number could also mean hits. It needs a window, because only a window has a quota that is used
//! up within a period. It changes no verdict, so it is in neither the identity of the rule's
//! counters nor the digest by which members compare their settings.
// defines: evt-1

use std::fmt;

use crate::duration::shorten;
use crate::error::RuleError;
use crate::rule::Rule;

/// A set of whole percentages from 1 to 100. Bit 80 stands for 80%.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Thresholds(u128);

impl Thresholds {
    /// Parses percentages that are separated by commas, such as `80%,100%`.
    pub(crate) fn parse(text: &str) -> Result<Thresholds, RuleError> {
        let mut bits = 0;
        for word in text.split(',') {
            bits |= 1 << parse_percent(word.trim())?;
        }
        Ok(Thresholds(bits))
    }

    /// The percentages, in rising order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (1..=100).filter(move |percent| self.0 >> percent & 1 == 1)
    }

    /// The highest threshold; `None` if the set is empty.
    pub fn highest(self) -> Option<u8> {
        self.0.checked_ilog2()?.try_into().ok()
    }

    /// The thresholds that are at most `percent`. With 2, the mask is `0b111`.
    #[must_use]
    pub fn up_to(self, percent: u8) -> Thresholds {
        Thresholds(self.0 & ((2 << percent.min(100)) - 1))
    }

    /// The thresholds that exceed `percent`.
    #[must_use]
    pub fn above(self, percent: u8) -> Thresholds {
        Thresholds(self.0 ^ self.up_to(percent).0)
    }
}

/// Writes `80%,100%`.
impl fmt::Display for Thresholds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = Vec::from_iter(self.iter().map(|percent| format!("{percent}%")));
        f.write_str(&words.join(","))
    }
}

/// Reads `80%`. The number is parsed as a float, so that `50.0%` is accepted and `99.5%` gets a
/// precise error.
fn parse_percent(word: &str) -> Result<u8, RuleError> {
    let number = word.strip_suffix('%').map(str::trim_end);
    let why = match number.map(str::parse::<f64>) {
        Some(Ok(percent)) => match (1..=100).find(|whole| f64::from(*whole) == percent) {
            Some(whole) => return Ok(whole),
            None => "it is not a whole percentage from 1% to 100%",
        },
        None if word.parse::<f64>().is_ok() => "without % it could be hits or a share",
        _ => "it is not a percentage",
    };
    Err(RuleError::Malformed {
        setting: "notify",
        text: shorten(word),
        why: why.to_owned(),
        hint: "shares of the limit, such as 80%,100%",
    })
}

/// Refuses `notify` in a rule that has no periods: a concurrency limit, or a token bucket
/// (`burst`).
pub(crate) fn check(rule: &Rule) -> Result<(), RuleError> {
    let first = if rule.notify.is_none() {
        return Ok(());
    } else if rule.is_concurrency() {
        "concurrency"
    } else if rule.algorithm.burst().is_some() {
        "burst"
    } else {
        return Ok(());
    };
    Err(RuleError::Conflict {
        first,
        second: "notify",
        why: "only a window has a quota that is used up within a period; put notify on a rule \
              with a window",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RuleTable;
    use crate::policy::{parse_limits, policy_to_yaml};

    fn policy(options: &str) -> String {
        format!("limits:\n- name: a\n  domain: d\n  descriptors: [{{key: k}}]\n  {options}\n")
    }

    fn table(text: &str) -> RuleTable {
        let read = parse_limits("p.yaml", text).unwrap();
        RuleTable::with_attributes(read.rules, &read.attributes).unwrap()
    }

    #[test]
    fn ordinary_spellings_are_read_and_printed() {
        for (written, expected) in [
            ("[80%, 100%]", &[80, 100][..]),
            ("[\"100%\", '80 %', 80%]", &[80, 100]),
            ("80%", &[80]),
            ("1%, 50.0%", &[1, 50]),
            ("\n  - 90%", &[90]),
            ("[]", &[]),
        ] {
            let text = policy(&format!("rate: 9r/d\n  notify: {written}"));
            let printed = policy_to_yaml(&parse_limits("p.yaml", &text).unwrap()).unwrap();
            for text in [text, printed] {
                let found = table(&text).notify(0).unwrap_or_default();
                assert_eq!(Vec::from_iter(found.iter()), expected, "{text}");
            }
        }
    }

    #[test]
    fn doubtful_shares_and_rules_without_periods_are_refused() {
        for (options, why) in [
            ("notify: 80\n  rate: 9r/d", "hits or a share"),
            ("notify: [0.8]\n  rate: 9r/d", "hits or a share"),
            ("notify: [0%]\n  rate: 9r/d", "from 1% to 100%"),
            ("notify: [50%, 101%]\n  rate: 9r/d", "from 1% to 100%"),
            ("notify: 99.5%\n  rate: 9r/d", "whole percentage"),
            ("notify: true\n  rate: 9r/d", "not a percentage"),
            ("notify: 80%\n  rate: 9r/d\n  burst: 3", "only a window"),
            ("notify: 80%\n  concurrency: 3", "only a window"),
        ] {
            let error = parse_limits("p.yaml", &policy(options)).unwrap_err()[0].to_string();
            assert!(error.starts_with("p.yaml:5:"), "{error}");
            assert!(error.contains("notify") && error.contains(why), "{error}");
        }
    }

    #[test]
    fn the_option_changes_neither_counters_nor_digests() {
        let plain = table(&policy("rate: 9r/d"));
        let notifying = table(&policy("rate: 9r/d\n  notify: 80%"));
        assert_eq!(plain.identities(), notifying.identities());
        assert_eq!(plain.digests(), notifying.digests());
    }

    #[test]
    fn a_set_is_split_at_a_percentage() {
        let all = Thresholds::parse("1%,80%,100%").unwrap();
        assert_eq!(all.up_to(0).highest(), None);
        assert_eq!(all.up_to(79).to_string(), "1%");
        assert_eq!(all.up_to(80).highest(), Some(80));
        assert_eq!(all.up_to(255), all);
        assert_eq!(all.above(80).to_string(), "100%");
    }
}
