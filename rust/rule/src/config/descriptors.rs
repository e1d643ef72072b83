//! Converts a rule's descriptors and their fallbacks.
//!
//! A value that looks like a wildcard but is matched literally only gets a notice.

use std::borrow::Cow;

use super::build::Validator;
use super::{DescriptorConfig, RuleConfig};
use crate::duration::shorten;
use crate::error::{NoticeKind, RuleError};
use crate::limits::{MAX_DESCRIPTOR_ENTRIES, MAX_KNOWN, MAX_NAME_BYTES, MAX_VALUE_BYTES};
use crate::rule::{DescriptorPattern, Fallback, Matching, ValuePattern};

impl RuleConfig {
    /// The same rule with `descriptors` and `match: request` in place of `by`.
    pub(super) fn in_long_form(&self) -> Result<Cow<'_, RuleConfig>, RuleError> {
        if self.by.is_empty() {
            return Ok(Cow::Borrowed(self));
        }
        if !self.descriptors.is_empty() {
            let why = "by is short for descriptors; keep one of the two";
            return Err(RuleError::invalid("by", why));
        }
        if matches!(self.matching, Some(Matching::All | Matching::Path)) {
            let why = "by means match: request; remove match, or write descriptors instead of by";
            return Err(RuleError::invalid("match", why));
        }
        for name in &self.by {
            if name.is_empty() || name.contains([',', '$']) || name.contains(char::is_whitespace) {
                return Err(RuleError::Malformed {
                    setting: "by",
                    text: shorten(name),
                    why: "it is not the name of one attribute".to_owned(),
                    hint: "by: user, or a list such as by: [user, path]",
                });
            }
        }
        Ok(Cow::Owned(RuleConfig {
            descriptors: self.by.iter().map(DescriptorConfig::new).collect(),
            matching: Some(Matching::Request),
            ..self.clone()
        }))
    }
}

impl Validator<'_> {
    // spec: rule-8, rule-9
    pub(super) fn descriptors(&mut self) -> Vec<DescriptorPattern> {
        let config = self.config;
        let matching = config.matching.unwrap_or_default();
        let setting = "descriptors";
        if config.descriptors.is_empty() && matching != Matching::Request {
            let hint = "at least one key to count by, as in by: user";
            self.errors.push(RuleError::Missing { setting, hint });
        }
        if config.descriptors.len() > MAX_DESCRIPTOR_ENTRIES {
            self.errors.push(RuleError::OutOfRange {
                setting,
                text: format!("{} entries", config.descriptors.len()),
                why: format!("a descriptor has at most {MAX_DESCRIPTOR_ENTRIES}"),
            });
        }
        let entries = config.descriptors.iter().take(MAX_DESCRIPTOR_ENTRIES);
        let patterns = Vec::from_iter(entries.map(|entry| self.descriptor(matching, entry)));
        self.check_metric_values(&patterns);
        patterns
    }

    /// Rejects keys whose value cannot vary: their one series would duplicate the rule's.
    // spec: rule-32
    fn check_metric_values(&mut self, patterns: &[DescriptorPattern]) {
        for key in &self.config.metric_values {
            let hint = "keys of the rule's descriptors without value, or with one that ends in *";
            let varies = patterns.iter().any(|pattern| {
                let is_exact = matches!(pattern.value, ValuePattern::Exact(_));
                pattern.key == key.as_bytes() && !pattern.shared && !is_exact
            });
            if !varies {
                self.errors.push(RuleError::Malformed {
                    setting: "metric_values",
                    text: shorten(key),
                    why: "no descriptor entry of this key has values that vary".to_owned(),
                    hint,
                });
            }
        }
    }

    fn descriptor(&mut self, matching: Matching, entry: &DescriptorConfig) -> DescriptorPattern {
        let setting = "descriptors";
        let key = entry.key.clone();
        let value = entry.value.as_deref().map(str::as_bytes);
        if entry.key.is_empty() {
            let hint = "a descriptor key";
            self.errors.push(RuleError::Missing { setting, hint });
        }
        if entry.key.len() > MAX_NAME_BYTES || value.is_some_and(|v| v.len() > MAX_VALUE_BYTES) {
            self.errors.push(RuleError::OutOfRange {
                setting,
                text: shorten(&key),
                why: format!(
                    "a key has at most {MAX_NAME_BYTES} bytes, and a value {MAX_VALUE_BYTES}"
                ),
            });
        }
        let mut pattern = DescriptorPattern::new(entry.key.clone(), value);
        pattern.shared = entry.shared;
        let has_star = key.contains('*') || value.is_some_and(|value| value.contains(&b'*'));
        // In a rule from an envoyproxy/ratelimit file, which has `match: path`, a star is a
        // wildcard anywhere. A value that parses as exact can then still match many values.
        let may_vary = has_star && matching == Matching::Path;
        if entry.shared && !may_vary && matches!(pattern.value, ValuePattern::Exact(_)) {
            self.errors.push(RuleError::Conflict {
                first: "shared",
                second: setting,
                why: "an exact value has one counter anyway; share a value that ends in *",
            });
        }
        match &pattern.value {
            // With `match: request` an empty value is an error instead, which is reported
            // elsewhere.
            ValuePattern::Exact(exact) if exact.is_empty() && matching != Matching::Request => {
                self.notice(NoticeKind::EmptyValue { key });
            }
            // Only a trailing star is a wildcard, so a star before the last byte is matched
            // literally.
            ValuePattern::Exact(inner) | ValuePattern::Prefix(inner)
                if inner
                    .split_last()
                    .is_some_and(|(_, rest)| rest.contains(&b'*')) =>
            {
                let value = String::from_utf8_lossy(&pattern.value.text()).into_owned();
                self.notice(NoticeKind::LiteralStar { key, value });
            }
            _ => {}
        }
        if let Some(value) = &entry.fallback {
            pattern.fallback = Some(self.fallback(&pattern, value, &entry.known));
        } else if !entry.known.is_empty() {
            self.errors.push(RuleError::Malformed {
                setting,
                text: shorten(&entry.key),
                why: "known requires fallback".to_owned(),
                hint: "a fallback, or leave known out",
            });
        }
        pattern
    }

    /// Validates a descriptor's fallback, and sorts its known values.
    // spec: pol-6
    fn fallback(&mut self, part: &DescriptorPattern, value: &str, known: &[String]) -> Fallback {
        let setting = "descriptors";
        if part.value != ValuePattern::Any {
            self.errors.push(RuleError::Malformed {
                setting,
                text: shorten(&String::from_utf8_lossy(&part.key)),
                why: "value and fallback cannot be combined".to_owned(),
                hint: "the good values in known instead of value",
            });
        }
        let mut values = known.iter().map(String::as_str).chain([value]);
        if values.any(|value| value.is_empty() || value.len() > MAX_VALUE_BYTES) {
            self.errors.push(RuleError::OutOfRange {
                setting,
                text: shorten(&String::from_utf8_lossy(&part.key)),
                why: format!("fallback and known values have 1 to {MAX_VALUE_BYTES} bytes"),
            });
        }
        if known.len() > MAX_KNOWN {
            self.errors.push(RuleError::OutOfRange {
                setting,
                text: format!("{} known values", known.len()),
                why: format!("there are at most {MAX_KNOWN}; use a lookup attribute for more"),
            });
        }
        let mut known = Vec::from_iter(known.iter().map(|value| value.clone().into_bytes()));
        // Requests find their value by a binary search.
        known.sort();
        known.dedup();
        Fallback {
            value: value.into(),
            known,
        }
    }
}
