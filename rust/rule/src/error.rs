//! Errors that reject a rule, and notices about rules that are accepted, with the text of both.
//!
//! Each error shows what was written and what to write instead.

use std::fmt;
use std::sync::Arc;

use thiserror::Error;

use crate::duration::DurationText;
use crate::rule::Rule;

/// A position in a configuration file. Lines and columns count from 1, columns in characters. 0
/// means unknown; nginx, for example, reports only lines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    /// File name as the operator gave it.
    pub file: Arc<str>,
    /// Line, from 1; 0 if unknown.
    pub line: u32,
    /// Column in characters, from 1; 0 if unknown.
    pub column: u32,
}

impl Place {
    /// A position in `file`.
    pub fn new(file: impl Into<Arc<str>>, line: u32, column: u32) -> Self {
        Place {
            file: file.into(),
            line,
            column,
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
            if self.column > 0 {
                write!(f, ":{}", self.column)?;
            }
        }
        Ok(())
    }
}

/// Prints ` (file:line:column)`, or nothing when the position is unknown.
pub(crate) struct At<'a>(pub(crate) &'a Option<Place>);

impl fmt::Display for At<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(place) => write!(f, " ({place})"),
            None => Ok(()),
        }
    }
}

/// Why a rule or a set of rules was rejected. The active rules are unaffected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RuleError {
    /// A setting that has no default is absent.
    #[error("{setting} is missing: {hint}")]
    Missing {
        /// Name of the setting.
        setting: &'static str,
        /// What to write.
        hint: &'static str,
    },
    /// A text does not follow the grammar of its setting.
    #[error("{setting}={text}: {why}; write {hint}")]
    Malformed {
        /// Name of the setting.
        setting: &'static str,
        /// The text, shortened.
        text: String,
        /// What is wrong with it.
        why: String,
        /// An example of a valid value.
        hint: &'static str,
    },
    /// A keyword is not one that the setting accepts.
    #[error(
        "{setting}={text} is not known{}; it is one of {known}",
        suggest(suggestion)
    )]
    UnknownWord {
        /// Name of the setting.
        setting: &'static str,
        /// The word.
        text: String,
        /// The most similar valid keyword, if any is close.
        suggestion: Option<String>,
        /// All valid keywords.
        known: &'static str,
    },
    /// A number or a duration is outside what the setting can hold.
    #[error("{setting}={text} is out of range: {why}")]
    OutOfRange {
        /// Name of the setting.
        setting: &'static str,
        /// The text.
        text: String,
        /// The range, and what to do.
        why: String,
    },
    /// A setting does not fit the rest of its rule or policy.
    #[error("{why}")]
    Invalid {
        /// The key path of the setting, such as `charge.after`.
        setting: &'static str,
        /// What is wrong, and what to write.
        why: String,
    },
    /// The rate admits nothing at all.
    #[error(
        "{text} admits nothing; write mode=disabled to switch the rule off, mode=deny to deny all"
    )]
    ZeroRate {
        /// The rate as written.
        text: String,
    },
    /// The window is so short that the limit in it rounds down to nothing.
    #[error("{rate} over {window} is less than one hit; write window={least} or longer")]
    LimitBelowOne {
        /// The rate as written.
        rate: String,
        /// The window as written or taken from the rate.
        window: String,
        /// Shortest window that holds one hit.
        least: String,
    },
    /// The limit of the window is too large. The bound in the message is 2 * 10^9 counts of 10^8
    /// hits each, which is the largest unit in which a rule can count.
    #[error(
        "{rate} over {window} is {limit} hits, more than 200000000000000000; write a lower rate or \
         a shorter window"
    )]
    LimitTooLarge {
        /// The rate as written.
        rate: String,
        /// The window.
        window: String,
        /// The limit it would be.
        limit: u128,
    },
    /// The attribute that `limit_from` names gives a request a limit that is too small or too large
    /// for its rule to count. This is only a warning, and rejects no rule.
    #[error("the rule cannot count this limit, so the nearest that it can count applies")]
    LimitApproximated,
    /// Two settings exclude each other.
    #[error("{first} and {second} cannot be combined: {why}")]
    Conflict {
        /// One setting.
        first: &'static str,
        /// The other one.
        second: &'static str,
        /// Which one to keep.
        why: &'static str,
    },
    /// Two rules would share one set of counters.
    #[error(
        "rule {second}{} counts in the same counters as rule {first}{}: same domain, limiter, \
             descriptors, window, bucket and algorithm; give one of them another limiter= or \
             remove it",
        At(second_place),
        At(first_place)
    )]
    SameCounters {
        /// Name of the rule that came first.
        first: String,
        /// Where it was written.
        first_place: Option<Place>,
        /// Name of the rule that came second.
        second: String,
        /// Where it was written.
        second_place: Option<Place>,
    },
    /// Two rules of one domain have one name.
    #[error(
        "rule {name}{} has the name of another rule of its domain{}; rename one of them",
        At(second_place),
        At(first_place)
    )]
    SameName {
        /// The name.
        name: String,
        /// Where the first rule was written.
        first_place: Option<Place>,
        /// Where the second rule was written.
        second_place: Option<Place>,
    },
    /// A rule replaces a limiter that no rule of its domain has.
    #[error(
        "rule {rule}{} replaces {name}, and no rule of its domain has this limiter{}",
        At(place),
        suggest(suggestion)
    )]
    UnknownReplaced {
        /// Name of the rule.
        rule: String,
        /// Where it was written.
        place: Option<Place>,
        /// The name it replaces.
        name: String,
        /// The most similar known name, if any is close.
        suggestion: Option<String>,
    },
    /// More rules than an index can name.
    #[error("{count} rules are more than {most}; split the configuration over several members")]
    TooManyRules {
        /// Rules in the configuration.
        count: usize,
        /// Rules one configuration may hold.
        most: usize,
    },
    /// A rule that matches whole descriptors names an attribute that its descriptor does not have.
    #[error(
        "{setting} names {key}, which this rule can never see: with match: {matching} its \
             descriptor has the keys {known} and no other{}; write match: request to look at all \
             attributes of a request",
        suggest(suggestion)
    )]
    NeverSeen {
        /// Name of the setting.
        setting: &'static str,
        /// The attribute.
        key: String,
        /// How the rule matches.
        matching: &'static str,
        /// The keys that it has.
        known: String,
        /// The most similar key, if any is close.
        suggestion: Option<String>,
    },
    /// A domain has too many rules with `match: request`.
    #[error(
        "domain {domain} has {count} rules with match: request, more than {most}; split them over \
             domains, or use tiers, lookups and conditions with several alternatives"
    )]
    TooManyRequestRules {
        /// The domain.
        domain: String,
        /// Rules found.
        count: usize,
        /// Rules allowed.
        most: usize,
    },
    /// Too many combinations of value patterns over one set of descriptor keys. Each combination,
    /// or *signature*, costs every matching request one search.
    #[error(
        "domain {domain}, keys {keys}: {count} combinations of exact, any and prefix lengths \
             are more than {most}; use prefixes of fewer different lengths"
    )]
    TooManySignatures {
        /// The domain.
        domain: String,
        /// The descriptor keys.
        keys: String,
        /// Combinations found.
        count: usize,
        /// Combinations allowed.
        most: usize,
    },
}

impl RuleError {
    pub(crate) fn invalid(setting: &'static str, why: impl Into<String>) -> RuleError {
        RuleError::Invalid {
            setting,
            why: why.into(),
        }
    }

    /// The setting that the error is about, so that a reader can point at it; empty when it is
    /// about the rule as a whole.
    pub fn setting(&self) -> &'static str {
        match self {
            RuleError::Missing { setting, .. }
            | RuleError::Malformed { setting, .. }
            | RuleError::UnknownWord { setting, .. }
            | RuleError::OutOfRange { setting, .. }
            | RuleError::Invalid { setting, .. }
            | RuleError::NeverSeen { setting, .. } => setting,
            RuleError::ZeroRate { .. } => "rate",
            RuleError::LimitBelowOne { .. } | RuleError::LimitTooLarge { .. } => "rate",
            RuleError::Conflict { second, .. } => second,
            _ => "",
        }
    }

    /// Where the offending rule was written, for errors about two rules.
    pub fn place(&self) -> Option<&Place> {
        match self {
            RuleError::SameCounters { second_place, .. }
            | RuleError::SameName { second_place, .. } => second_place.as_ref(),
            RuleError::UnknownReplaced { place, .. } => place.as_ref(),
            _ => None,
        }
    }
}

fn suggest(suggestion: &Option<String>) -> String {
    suggestion
        .as_ref()
        .map(|s| format!(" (did you mean {s}?)"))
        .unwrap_or_default()
}

/// Something an operator should know about a rule that was accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Name of the rule.
    pub rule: String,
    /// Where it was written.
    pub place: Option<Place>,
    /// What was done.
    pub kind: NoticeKind,
}

impl Notice {
    /// A notice about `rule`, at the location where the rule was written.
    pub(crate) fn about(rule: &Rule, kind: NoticeKind) -> Notice {
        let place = rule.place.clone();
        let rule = rule.name.clone();
        Notice { rule, place, kind }
    }

    /// A notice that `later` never matches. Only the first matching rule with `match: path`
    /// applies, and `earlier` matches all that `later` does.
    pub(crate) fn never_matches(later: &Rule, earlier: &Rule) -> Notice {
        let by = earlier.name.clone();
        let by_place = earlier.place.clone();
        Notice::about(later, NoticeKind::NeverMatches { by, by_place })
    }

    /// Whether the rule probably does not do what its author meant. Adapters log these as warnings.
    pub fn is_warning(&self) -> bool {
        use NoticeKind::{MisspeltLookup, NeedsStatus, PlainText, SharedBan};
        matches!(
            self.kind,
            PlainText { .. } | MisspeltLookup { .. } | NeedsStatus | SharedBan
        )
    }
}

/// The kinds of [`Notice`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NoticeKind {
    /// The window would have had more buckets than a counter can hold, so each was made longer.
    BucketCoarsened {
        /// Bucket as written, ns.
        from_ns: u64,
        /// The bucket that is used instead, ns.
        to_ns: u64,
        /// The window, ns.
        window_ns: u64,
    },
    /// The bucket does not divide the window, so the limit holds over whole buckets.
    WindowRoundedUp {
        /// Window as written, ns.
        window_ns: u64,
        /// Time that really counts, ns.
        counted_ns: u64,
    },
    /// `value: ""` matches only an empty value.
    EmptyValue {
        /// Descriptor key.
        key: String,
    },
    /// A star that is not the last character is an ordinary character.
    LiteralStar {
        /// Descriptor key.
        key: String,
        /// The value as written.
        value: String,
    },
    /// Another rule always comes first.
    NeverMatches {
        /// Name of that rule.
        by: String,
        /// Where it was written.
        by_place: Option<Place>,
    },
    /// A remark on a configuration file of envoyproxy/ratelimit.
    Reference {
        /// What was done.
        what: String,
    },
    /// A rate is set with a mode that does not use it.
    RateUnused {
        /// The mode's keyword.
        mode: &'static str,
    },
    /// A value looks like a pattern, but is matched literally.
    PlainText {
        /// The attribute or descriptor key.
        key: String,
        /// The value as written.
        value: String,
        /// What it looks like.
        what: &'static str,
        /// What to write instead.
        advice: String,
    },
    /// The rule requires `status`, which a request that can still be denied does not have.
    NeedsStatus,
    /// It bans a counter that many clients share.
    SharedBan,
    /// Its limit depends on an attribute whose name is close to that of an unused lookup.
    MisspeltLookup {
        /// The name as written.
        written: String,
        /// The lookup's name.
        lookup: String,
    },
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(place) = &self.place {
            write!(f, "{place}: ")?;
        }
        write!(f, "rule {}: {}", self.rule, self.kind)
    }
}

impl fmt::Display for NoticeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoticeKind::BucketCoarsened {
                from_ns,
                to_ns,
                window_ns,
            } => write!(
                f,
                "bucket={} would need {} buckets for window={}; bucket={} is used",
                DurationText(*from_ns),
                window_ns.div_ceil((*from_ns).max(1)),
                DurationText(*window_ns),
                DurationText(*to_ns)
            ),
            NoticeKind::WindowRoundedUp {
                window_ns,
                counted_ns,
            } => write!(
                f,
                "the bucket does not divide window={}; the limit holds over {}",
                DurationText(*window_ns),
                DurationText(*counted_ns)
            ),
            NoticeKind::EmptyValue { key } => write!(
                f,
                "descriptor {key} matches only an empty value; leave value out to match any"
            ),
            NoticeKind::LiteralStar { key, value } => write!(
                f,
                "descriptor {key}: a star inside {value} is an ordinary character; only a last one \
                 is a wildcard"
            ),
            NoticeKind::NeverMatches { by, by_place } => write!(
                f,
                "it never matches: rule {by}{} comes first for all that it could match",
                At(by_place)
            ),
            NoticeKind::Reference { what } => f.write_str(what),
            NoticeKind::RateUnused { mode } => write!(f, "mode={mode} uses no rate"),
            NoticeKind::PlainText {
                key,
                value,
                what,
                advice,
            } => write!(
                f,
                "{key}: {value:?} looks like {what} and may never match; {advice}"
            ),
            NoticeKind::MisspeltLookup { written, lookup } => write!(
                f,
                "its limit depends on {written}, and no rule uses the lookup {lookup}; did you \
                 mean {lookup}?"
            ),
            NoticeKind::SharedBan => f.write_str(
                "its ban is on a counter that clients share, so one client can lock out all \
                 others; add a key that identifies the client, or remove ban",
            ),
            NoticeKind::NeedsStatus => f.write_str(
                "it never denies, because a request has no status until its response is known; \
                 select statuses with charge: {after: response, status: [...]}",
            ),
        }
    }
}
