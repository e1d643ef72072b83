//! The `reference` option, which holds the envoyproxy/ratelimit settings that native rules lack.
//!
//! That service is configured with a tree of descriptors, and Gabion converts each node to a flat
//! rule. An `Entry` keeps what the conversion would lose, so that the rule still matches and
//! reports as in the service. It has a text form so that a converted policy can be printed and
//! loaded again.
//!
//! A *level* is one key of the path from the root to the node.

use std::fmt;
use std::str::FromStr;

use crate::duration::shorten;
use crate::error::RuleError;
use crate::limits::MAX_DESCRIPTOR_ENTRIES;
use crate::rule::{DescriptorPattern, Rule, ValuePattern};

/// Marks a rule as a node of an envoyproxy/ratelimit descriptor tree, which is matched by that
/// service's search. Its text form is a list of words, such as `tree named shadow`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The descriptor has no `rate_limit`, and only ends the search.
    pub no_limit: bool,
    /// Its `requests_per_unit` is 0.
    pub zero: bool,
    /// Its limit has a name, which is the rule's limiter.
    pub named: bool,
    /// `shadow_mode`: the limit counts and reports, but never denies.
    pub shadow: bool,
    /// `quota_mode`: the limit denies only once all quotas of a request are used.
    pub quota: bool,
    /// The service-wide `SHADOW_MODE` environment variable.
    pub global_shadow: bool,
    /// The service-wide `QUOTA_MODE` environment variable.
    pub global_quota: bool,
    /// `detailed_metric`: the limit's metrics include the values of all levels.
    pub detailed: bool,
    /// One bit for each level that has `value_to_metric`, which puts the level's value in the
    /// metrics. The root is the lowest bit.
    pub measured: u32,
    /// One bit for each level whose value is `*`, as opposed to absent. The native rule has the
    /// same pattern for both, but their composite keys differ: `user_*` and `user`.
    pub stars: u32,
}

impl Entry {
    /// The composite keys of `rule`'s path: `key` or `key_value` for each level.
    pub fn path(self, rule: &Rule) -> impl Iterator<Item = Vec<u8>> + '_ {
        let levels = rule.descriptors.iter().zip(0..MAX_DESCRIPTOR_ENTRIES);
        levels.map(move |(level, at)| self.composite(level, at).concat())
    }

    /// The composite key of level `at` in pieces, of which the first is the key.
    pub fn composite(self, level: &DescriptorPattern, at: usize) -> [&[u8]; 4] {
        match &level.value {
            ValuePattern::Exact(value) => [&level.key, b"_", value, b""],
            ValuePattern::Prefix(prefix) => [&level.key, b"_", prefix, b"*"],
            ValuePattern::Any if has_level(self.stars, at) => [&level.key, b"_", b"", b"*"],
            ValuePattern::Any => [&level.key, b"", b"", b""],
        }
    }

    fn flags(&mut self) -> [(&'static str, &mut bool); 8] {
        [
            ("no_limit", &mut self.no_limit),
            ("zero", &mut self.zero),
            ("named", &mut self.named),
            ("shadow", &mut self.shadow),
            ("quota", &mut self.quota),
            ("global_shadow", &mut self.global_shadow),
            ("global_quota", &mut self.global_quota),
            ("detailed", &mut self.detailed),
        ]
    }

    /// Applies one word of the text form; `None` if it is unknown.
    fn set(&mut self, word: &str) -> Option<()> {
        match word.split_once('=') {
            Some(("measured", level)) => self.measured |= parse_level(level)?,
            Some(("star", level)) => self.stars |= parse_level(level)?,
            // This word sets nothing. It gives an entry without any flag a text.
            _ if word == "tree" => {}
            _ => {
                let (_, flag) = self.flags().into_iter().find(|(name, _)| *name == word)?;
                *flag = true;
            }
        }
        Some(())
    }
}

/// Whether a level is in a set. The root is the lowest bit, so `0b101` has levels 0 and 2.
#[inline]
fn has_level(levels: u32, level: usize) -> bool {
    (levels >> level) & 1 == 1
}

/// The set that has only the level with this number.
fn parse_level(text: &str) -> Option<u32> {
    1u32.checked_shl(text.parse().ok()?)
}

impl FromStr for Entry {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let mut entry = Entry::default();
        for word in text.split_whitespace() {
            entry.set(word).ok_or_else(|| RuleError::Malformed {
                setting: "reference",
                text: shorten(word),
                why: "this word is unknown".to_owned(),
                hint: "tree, or the value that gabiond import printed",
            })?;
        }
        Ok(entry)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tree")?;
        // `flags` also serves parsing, so it needs a mutable entry.
        let mut copy = *self;
        for (word, is_set) in copy.flags() {
            if *is_set {
                write!(f, " {word}")?;
            }
        }
        for (word, levels) in [("measured", self.measured), ("star", self.stars)] {
            for level in (0..u32::BITS as usize).filter(|level| has_level(levels, *level)) {
                write!(f, " {word}={level}")?;
            }
        }
        Ok(())
    }
}
