//! The text of notices about accepted rules.

use std::fmt;

use crate::duration::DurationText;
use crate::error::{At, Notice, NoticeKind};
use crate::rule::Rule;

impl Notice {
    /// A notice that `later` never matches, because `earlier` shadows it.
    pub(crate) fn never_matches(later: &Rule, earlier: &Rule) -> Notice {
        Notice {
            rule: later.name.clone(),
            place: later.place.clone(),
            kind: NoticeKind::NeverMatches {
                by: earlier.name.clone(),
                by_place: earlier.place.clone(),
            },
        }
    }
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
