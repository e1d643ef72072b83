//! Checks the options that read attributes: conditions, tiers, flags and the fields of `log`.
//!
//! A rule with `match: request` can read any attribute, whereas other rules see only the keys of
//! their descriptor.

use std::collections::BTreeSet;

use super::ChargeTime;
use super::build::Validator;
use super::limit::Limit;
use crate::calendar::Calendar;
use crate::condition::{Alternative, Test};
use crate::control::Switch;
use crate::duration::shorten;
use crate::error::RuleError;
use crate::limits::{MAX_ALTERNATIVES, MAX_CLAUSES, MAX_PATTERNS, MAX_TIERS, MAX_VALUE_BYTES};
use crate::own_limits::{Basis, OwnLimit};
use crate::rule::{DescriptorPattern, Matching, Mode, ValuePattern};
use crate::tier::{Tier, Tiers};

fn text(bytes: &[u8]) -> String {
    shorten(&String::from_utf8_lossy(bytes))
}

impl Validator<'_> {
    /// Checks the sizes of the conditions, and that the settings are compatible with the rule's
    /// `match`.
    ///
    /// A rule with `match: all` or `match: path` sees only the descriptor that it matched. It may
    /// have conditions, tiers and flags, but only on its own descriptor keys. It cannot have
    /// `fallback` or `charge`, or combine conditions with `mode: unlimited`.
    // defines: pol-8
    pub(super) fn check_attributes(
        &mut self,
        parts: &[DescriptorPattern],
        switch: Option<&Switch>,
        calendar: Option<&Calendar>,
    ) {
        let config = self.config;
        let matching = config.matching.unwrap_or_default();
        self.log(matching, parts);
        self.conditions("only_if", &config.only_if);
        self.conditions("except_if", &config.except_if);
        if matching == Matching::Request {
            return self.request(parts);
        }
        let conditional = !config.only_if.is_empty() || !config.except_if.is_empty();
        if conditional && self.mode() == Mode::Unlimited {
            self.errors.push(RuleError::Conflict {
                first: "only_if and except_if",
                second: "mode",
                why: "an unlimited rule exempts whole descriptors; write match: request, and \
                      replaces or last to choose the rules to skip",
            });
        }
        if config
            .charge
            .as_ref()
            .is_some_and(|charge| charge.after == ChargeTime::Response)
        {
            self.errors.push(RuleError::Conflict {
                first: "match",
                second: "charge",
                why: "charge needs match: request; add that, or remove charge",
            });
        }
        if let Some(part) = parts.iter().find(|part| part.fallback.is_some()) {
            self.errors.push(RuleError::Malformed {
                setting: "descriptors",
                text: text(&part.key),
                why: "fallback replaces a missing key, which only match: request allows".to_owned(),
                hint: "match: request, or leave fallback out",
            });
        }
        for (setting, list) in [
            ("only_if", &config.only_if),
            ("except_if", &config.except_if),
        ] {
            let clauses = list.iter().flat_map(|alternative| &alternative.clauses);
            self.check_visible(setting, clauses.map(|clause| &*clause.key), matching, parts);
        }
        let limit_from = config.limit_from.as_deref();
        // An empty name has its own error, and a `by` that is also `limit_from` is checked only
        // once.
        if let Some(tiers) = &config.tiers
            && !tiers.by.is_empty()
            && limit_from != Some(&tiers.by)
        {
            self.check_visible("tiers", [tiers.by.as_bytes()], matching, parts);
        }
        if let Some(name) = limit_from
            && !name.is_empty()
        {
            self.check_visible("limit_from", [name.as_bytes()], matching, parts);
        }
        if let Some(calendar) = calendar {
            self.check_visible("window", calendar.attributes(), matching, parts);
        }
        if let Some(switch) = switch {
            self.check_visible(switch.word(), switch.flag.by.as_deref(), matching, parts);
        }
    }

    /// Checks that the logged fields are available to the rule.
    // spec: pol-21
    fn log(&mut self, matching: Matching, parts: &[DescriptorPattern]) {
        let Some(log) = &self.config.log else {
            return;
        };
        self.errors.extend(log.errors());
        if matching != Matching::Request {
            let names = log.fields.iter().map(String::as_bytes);
            self.check_visible("log", names, matching, parts);
        }
    }

    /// Checks that all `names` are keys of the descriptor.
    fn check_visible<'n>(
        &mut self,
        setting: &'static str,
        names: impl IntoIterator<Item = &'n [u8]>,
        matching: Matching,
        parts: &[DescriptorPattern],
    ) {
        let mut reported = BTreeSet::new();
        for name in names {
            if parts.iter().any(|part| part.key == name) || reported.contains(name) {
                continue;
            }
            reported.insert(name);
            let keys: Vec<String> = parts.iter().map(|part| text(&part.key)).collect();
            let key = text(name);
            let near = crate::scalar::nearest(&key, keys.iter().map(String::as_str));
            self.errors.push(RuleError::NeverSeen {
                setting,
                suggestion: near.map(str::to_owned),
                key,
                matching: matching.word(),
                known: keys.join(", "),
            });
        }
    }

    /// Checks the descriptors of a rule with `match: request`.
    // spec: pol-3, pol-6
    fn request(&mut self, parts: &[DescriptorPattern]) {
        let mut seen = BTreeSet::new();
        for part in parts {
            let key = text(&part.key);
            if !seen.insert(&part.key) {
                self.errors.push(RuleError::Malformed {
                    setting: "descriptors",
                    text: key.clone(),
                    why: "the key is listed twice".to_owned(),
                    hint: "each attribute once",
                });
            }
            if matches!(&part.value, ValuePattern::Exact(value) if value.is_empty()) {
                self.errors.push(RuleError::Malformed {
                    setting: "descriptors",
                    text: key,
                    why: "an empty value is an absent attribute, so this rule would never apply"
                        .to_owned(),
                    hint: "only_if with this key and \"\", or a fallback",
                });
            }
        }
    }

    fn conditions(&mut self, setting: &'static str, list: &[Alternative]) {
        let advice = "put several patterns of one key into a list";
        self.at_most(
            setting,
            list.len(),
            MAX_ALTERNATIVES,
            "alternatives",
            advice,
        );
        for alternative in list {
            let advice = "an alternative names each attribute once";
            self.at_most(
                setting,
                alternative.clauses.len(),
                MAX_CLAUSES,
                "keys",
                advice,
            );
            for clause in &alternative.clauses {
                if let Test::Like(patterns) = &clause.test {
                    let advice = "use prefixes, or a lookup attribute";
                    self.at_most(setting, patterns.len(), MAX_PATTERNS, "patterns", advice);
                }
            }
        }
    }

    /// Checks that a setting has no more than `most` of `what`.
    fn at_most(
        &mut self,
        setting: &'static str,
        count: usize,
        most: usize,
        what: &str,
        advice: &str,
    ) {
        if count > most {
            self.errors.push(RuleError::OutOfRange {
                setting,
                text: format!("{count} {what}"),
                why: format!("there are at most {most}; {advice}"),
            });
        }
    }

    /// Converts `tiers` and `limit_from`. With `limit_from` alone, the rule gets tiers without any
    /// rates. `own` is `None` if the rule's own limit is invalid.
    // spec: pol-14, pol-24
    pub(super) fn tiers(&mut self, own: Option<&Limit>) -> Option<Tiers> {
        let limit_from = self.config.limit_from.as_deref();
        if limit_from == Some("") {
            self.errors.push(RuleError::invalid(
                "limit_from",
                "it is empty; name an attribute",
            ));
            return None;
        }
        let (by, rates) = match &self.config.tiers {
            Some(tiers) => (&*tiers.by, &tiers.rates.0[..]),
            None => (limit_from?, &[][..]),
        };
        let setting = "tiers";
        // `has_shares` only caps the limits that come from `limit_from`, so it is unused here.
        let basis = own.map(|own| Basis {
            rate: own.rate,
            period_ns: own.period_ns,
            algorithm: own.algorithm,
            unit: own.unit,
            has_shares: false,
        });
        // A token bucket with tiers counts in *parts*, fixed fractions of a full bucket, and a hit
        // takes fewer parts under a higher rate. The rule's own rate must be expressible in parts
        // too.
        if let Some(basis) = basis.filter(|basis| basis.algorithm.burst().is_some()) {
            self.keep(basis.limit(basis.rate));
        }
        if by.is_empty() || (rates.is_empty() && limit_from.is_none()) {
            self.errors.push(RuleError::Missing {
                setting,
                hint: "by: the attribute, and rates: a rate for each value",
            });
        }
        let advice = "group values with a lookup attribute";
        self.at_most(setting, rates.len(), MAX_TIERS, "rates", advice);
        let mut tiers = Vec::new();
        for (value, rate) in rates {
            let value = value.as_bytes();
            if value.is_empty() {
                let why = "a tier's value is empty; the rule's own rate applies to such requests";
                self.errors.push(RuleError::invalid("tiers.rates", why));
            }
            if value.len() > MAX_VALUE_BYTES {
                self.errors.push(RuleError::OutOfRange {
                    setting,
                    text: text(value),
                    why: format!("a tier's value has 1 to {MAX_VALUE_BYTES} bytes"),
                });
            }
            if let Some(basis) = &basis {
                match tier(basis, value, rate) {
                    Ok(tier) => tiers.push(tier),
                    Err(error) => self.errors.push(in_tier(value, &error)),
                }
            }
        }
        Some(Tiers::new(
            by.into(),
            tiers,
            limit_from.map(Vec::from),
            own?.period_ns,
        ))
    }
}

/// Builds one tier from its text. Its limit is in the units of the rule's window, or is the burst
/// of a token bucket.
fn tier(basis: &Basis, value: &[u8], text: &str) -> Result<Tier, RuleError> {
    let rate = basis.parse(text)?;
    let limit = match basis.limit(rate)? {
        OwnLimit::Zero => 0,
        OwnLimit::Unlimited => u32::MAX,
        OwnLimit::Window { units, .. } => units,
        OwnLimit::Bucket { burst, .. } => burst,
    };
    let value = value.to_vec();
    Ok(Tier { value, rate, limit })
}

/// Wraps an error in a tier's rate, so that it points at `tiers`.
fn in_tier(value: &[u8], error: &RuleError) -> RuleError {
    RuleError::Malformed {
        setting: "tiers",
        text: text(value),
        why: error.to_string(),
        hint: match error {
            RuleError::OutOfRange { .. }
            | RuleError::Malformed {
                setting: "concurrency",
                ..
            } => "another limit",
            _ => "a rate that gives at least one hit in the rule's window",
        },
    }
}
