//! Counts the lines that were skipped, and judges whether the rest can stand for the logs.
//!
//! A limit that is chosen from part of the traffic may be too low. So the report warns, and
//! `--suggest` refuses, if more than [`DROPPED_PERCENT`] of the requests were lost. Lines that do
//! not resemble a request, such as those of nginx's error log, do not count for that.

use std::collections::BTreeMap;

use memchr::memmem;
use serde::Serialize;

use crate::replay::limits::{DROPPED_PERCENT, LINE_BYTES};
use crate::replay::show::{count, share};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Cause {
    /// It is so far out of order that its second had already been replayed.
    Late,
    /// It is longer than `LINE_BYTES`.
    Oversize,
    /// It fits no known format.
    Unrecognised,
}

#[derive(Serialize)]
struct Tally {
    lines: u64,
    /// The location and text of the first.
    example: String,
}

#[derive(Default, Serialize)]
#[serde(transparent)]
pub(in crate::replay) struct Skipped {
    by_cause: BTreeMap<Cause, Tally>,
    /// The skipped lines that are requests or resemble one.
    #[serde(skip)]
    requests: u64,
    /// The lines of whole files that are nginx's error log.
    #[serde(skip)]
    errors: u64,
    /// A `--reorder` that would have waited for every late line.
    #[serde(skip)]
    reorder_s: u64,
}

/// Whether a line names an HTTP method, and is no error message. Containers mix the error logs of
/// nginx and Caddy into the access log, and those messages quote requests too.
pub(super) fn resembles_request(line: &[u8]) -> bool {
    let methods = ["GET", "POST", "PUT", "HEAD", "DELETE", "PATCH", "OPTIONS"];
    let errors = [", client: ", "http.log.error", "http.handlers."];
    contains_any(line, &methods) && !contains_any(line, &errors)
}

fn contains_any(line: &[u8], texts: &[&str]) -> bool {
    texts
        .iter()
        .any(|text| memmem::find(line, text.as_bytes()).is_some())
}

impl Skipped {
    pub(super) fn add(&mut self, cause: Cause, line: &[u8], example: impl FnOnce() -> String) {
        // A late line was parsed as a request. An oversize line is not parsed, and is assumed to be
        // one.
        self.requests += u64::from(cause != Cause::Unrecognised || resembles_request(line));
        let tally = self.by_cause.entry(cause).or_insert_with(|| Tally {
            lines: 0,
            example: example(),
        });
        tally.lines += 1;
    }

    /// Notes a log without any request. If it is nginx's error log, nothing is missing.
    pub(super) fn add_log(&mut self, first_line: &str, lines: u64) {
        let levels = [
            " [notice] ",
            " [warn] ",
            " [error] ",
            " [crit] ",
            " [alert] ",
            " [emerg] ",
        ];
        if contains_any(first_line.as_bytes(), &levels) {
            self.errors += lines;
        }
    }

    /// Notes that a late line would have been in time with this `--reorder`.
    pub(super) fn needs_reorder(&mut self, reorder_s: u64) {
        self.reorder_s = self.reorder_s.max(reorder_s);
    }

    /// The report's notes, one for each cause.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> + '_ {
        self.by_cause.iter().map(|(cause, tally)| {
            let why = match cause {
                Cause::Oversize => &format!("longer than {} KiB", LINE_BYTES >> 10),
                Cause::Late => "further out of order than --reorder allows",
                Cause::Unrecognised => "in no known format",
            };
            let lines = count(tally.lines, "line");
            format!("skipped {lines} {why}, such as {}", tally.example)
        })
    }

    /// Says how many requests were skipped and what to do, if they exceed `DROPPED_PERCENT`. `read`
    /// is the number of requests that were not skipped.
    pub(in crate::replay) fn lost_requests(&self, read: u64) -> Option<String> {
        let lost = real_share(self.requests, read, "request")?;
        let remedy = if self.by_cause.contains_key(&Cause::Late) {
            &format!(
                "name each log as a file of its own, or add --reorder {}m",
                self.reorder_s.div_ceil(60)
            )
        } else {
            "describe those lines with --log-format, or filter them out"
        };
        Some(format!("{lost} were skipped; {remedy}"))
    }

    /// As `lost_requests`, but counts every skipped line outside nginx's error logs. A request in
    /// an unknown format need not resemble one, so this casts doubt on a suggested limit.
    pub(in crate::replay) fn lost_lines(&self, read: u64) -> Option<String> {
        let lines: u64 = self.by_cause.values().map(|tally| tally.lines).sum();
        let lost = real_share(lines.saturating_sub(self.errors), read, "line")?;
        Some(format!("{lost} were skipped, and may be requests"))
    }
}

/// The lost share as text, if it is above [`DROPPED_PERCENT`].
fn real_share(lost: u64, read: u64, noun: &str) -> Option<String> {
    (lost * 100 > (lost + read) * DROPPED_PERCENT).then(|| share(lost, lost + read, noun))
}
