//! `gabiond usage`: what one key, or every key of a lookup, has used.
//!
//! An export may be used for billing, so it must be complete or say what it lacks. It waits a while
//! for a member that is still catching up, and starts again if the lookup or the period changes
//! between pages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gabion_admin::api::routes::Route;
use gabion_admin::reply::{GapReason, KeyUsage, UsageGap, UsagePage};
use gabion_admin::usage_csv;
use serde_json::{Value, json};

use super::Member;
use super::client::Query;
use super::columns::{duration, or_dash, table};

/// How many times a listing is read if its lookup or its period changes between pages.
const ATTEMPTS: usize = 3;
/// How long an export waits for a member that is still copying counts from its peers.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause between two reads during that wait.
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(super) struct Usage {
    /// The name of the rule. With --lookup, the default is every rule that counts by the lookup's
    /// keys.
    #[arg(required_unless_present = "lookup")]
    rule: Option<String>,
    /// The key's value, such as alice, or user=alice.
    #[arg(conflicts_with = "entries", required_unless_present_any = ["entries", "lookup"])]
    key: Option<String>,
    /// Show every key in this lookup's list, and the keys that left the list during the period.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["key", "entries"])]
    lookup: Option<String>,
    /// Show the last complete period of a fixed or calendar window, instead of the current period.
    #[arg(long)]
    previous: bool,
    /// Show only the rules of this domain.
    #[arg(long)]
    domain: Option<String>,
    /// One attribute of the key, or an attribute that selects its limit. Repeat the option for
    /// each.
    #[arg(long = "entry", value_name = "KEY=VALUE")]
    entries: Vec<String>,
    /// Print CSV.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Exit with 0 although the export has gaps, which are still named on standard error.
    #[arg(long)]
    allow_gaps: bool,
    #[command(flatten)]
    member: Member,
}

/// What the command prints.
pub(super) struct Report {
    /// For standard output.
    pub(super) text: String,
    /// For standard error: what the text may lack.
    pub(super) warnings: Vec<String>,
    /// Whether this is an export that may lack counts, and the operator has not accepted that.
    pub(super) is_incomplete: bool,
}

/// What has been read so far, in the form that will be printed.
#[derive(Default)]
struct Output {
    /// The rows as CSV or JSON.
    text: String,
    /// The rows of the table, if neither of those formats was asked for.
    rows: Vec<[String; 7]>,
    /// The gaps of all pages, each once.
    missing: Vec<UsageGap>,
    /// When counting began, by the page that gives the latest time.
    counted_since: Option<String>,
    /// The start of the period of each domain and rule.
    periods: BTreeMap<(String, String), BTreeSet<Option<String>>>,
    /// Whether a rule's period changed between two pages.
    has_mixed_periods: bool,
}

/// Whether the member is still catching up, so that waiting may make the page complete. The counts
/// that it receives can close the page's other gaps too.
fn is_pending(page: &UsagePage) -> bool {
    let mut reasons = page.missing.iter().map(|gap| gap.reason);
    reasons.any(|reason| reason == GapReason::CatchingUp)
}

impl Usage {
    pub(super) fn run(self) -> Result<Report, String> {
        let deadline = Instant::now() + PATIENCE;
        let mut last = None;
        for _ in 0..ATTEMPTS {
            // An attempt during which the lookup changed gives `None`, and keeps the earlier
            // result.
            last = self.read(deadline)?.or(last);
            if last.as_ref().is_some_and(|read| !read.has_mixed_periods) {
                break;
            }
        }
        // Mixed periods are accepted after the last attempt, since a window may be shorter than a
        // listing takes. Each row names its own period.
        let output = last.ok_or("the lookup keeps changing while it is read; try again")?;
        let warnings = output.missing.iter();
        let warnings = warnings.map(|gap| format!("the usage is incomplete: {}", gap.message));
        let mut warnings = Vec::from_iter(warnings);
        if let Some(since) = &output.counted_since
            && self.previous
            && warnings.is_empty()
        {
            warnings.push(format!("counting began at {since}"));
        }
        Ok(Report {
            text: self.render(&output),
            warnings,
            is_incomplete: self.is_export() && !output.missing.is_empty() && !self.allow_gaps,
        })
    }

    fn is_export(&self) -> bool {
        self.lookup.is_some() || self.previous
    }

    fn render(&self, output: &Output) -> String {
        if self.csv {
            return usage_csv::header(self.previous) + &output.text;
        }
        if self.json {
            return format!(
                "{{\"complete\":{},\"missing\":{},\"counted_since\":{},\"usage\":[{}\n]}}\n",
                output.missing.is_empty(),
                json!(output.missing),
                json!(output.counted_since),
                output.text.trim_end_matches(',')
            );
        }
        let time = if self.previous { "PERIOD" } else { "RESET IN" };
        let header = ["DOMAIN", "RULE", "USED", "LIMIT", time, "VALUE", "KEY"];
        table(header, &output.rows)
    }

    /// Reads the page that starts at `offset`. An export repeats the read until the member has
    /// caught up or `deadline` has passed.
    fn read_page(&self, offset: u64, deadline: Instant) -> Result<(UsagePage, Value), String> {
        loop {
            let query = Query::new(Route::Usage)
                .with("rule", &self.rule)
                .with("domain", &self.domain)
                .with("lookup", &self.lookup)
                .with("period", self.previous.then_some("previous"))
                .with("offset", [offset])
                .with("entry", self.entries.iter().chain(&self.key));
            let (page, json) = self.member.read_with_json(query)?;
            if !self.is_export() || !is_pending(&page) || Instant::now() >= deadline {
                return Ok((page, json));
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Reads all pages; `None` if they are not of one version of the lookup.
    fn read(&self, deadline: Instant) -> Result<Option<Output>, String> {
        let mut output = Output::default();
        let mut first_digest = None;
        let mut next_offset = Some(0);
        while let Some(offset) = next_offset {
            let (page, json) = self.read_page(offset, deadline)?;
            // The digest identifies the version of the lookup, and offsets are valid only within
            // one.
            if *first_digest.get_or_insert_with(|| page.digest.clone()) != page.digest {
                return Ok(None);
            }
            next_offset = page.next_offset.flatten();
            output.note(&page);
            if self.csv {
                output.text += &usage_csv::rows(&page.usage, self.previous);
            } else if self.json {
                let rows = json["usage"].as_array().into_iter().flatten();
                output.text.extend(rows.map(|row| format!("\n{row},")));
            } else {
                let rows = page.usage.into_iter();
                output.rows.extend(rows.map(|row| self.cells(row)));
            }
        }
        Ok(Some(output))
    }

    /// One row of the table. If the key is counted under another key's counter, the last cell names
    /// both.
    fn cells(&self, row: KeyUsage) -> [String; 7] {
        let is_past = self.previous || row.state.as_deref() == Some("removed");
        let verb = if is_past { "counted as" } else { "shares" };
        // A state, such as `removed` for a key that has left the lookup, takes the limit's place.
        let limit = match (row.state, row.limit) {
            (Some(state), _) => state,
            (None, None) if row.unlimited => "unlimited".to_owned(),
            (None, limit) => or_dash(limit),
        };
        let time = match (row.period_start, row.period_end) {
            (Some(start), Some(end)) if self.previous => format!("{start}/{end}"),
            _ => or_dash(row.reset_s.map(duration)),
        };
        [
            row.domain,
            row.rule,
            row.used.to_string(),
            limit,
            time,
            or_dash(row.value),
            match row.counter {
                Some(counter) if counter != row.key => format!("{} ({verb} {counter})", row.key),
                _ => row.key,
            },
        ]
    }
}

impl Output {
    /// Adds the gaps and the periods of a page.
    fn note(&mut self, page: &UsagePage) {
        if page.counted_since > self.counted_since {
            self.counted_since.clone_from(&page.counted_since);
        }
        for gap in &page.missing {
            if !self.missing.contains(gap) {
                self.missing.push(gap.clone());
            }
        }
        let mut starts = BTreeMap::<_, BTreeSet<_>>::new();
        for row in &page.usage {
            let of_rule = starts.entry((row.domain.clone(), row.rule.clone()));
            of_rule.or_default().insert(row.period_start.clone());
        }
        // A page is read at one moment, so several periods on it are the customers' own.
        for (rule, starts) in starts.into_iter().filter(|(_, starts)| starts.len() == 1) {
            let known = self.periods.entry(rule).or_insert_with(|| starts.clone());
            self.has_mixed_periods |= *known != starts;
        }
    }
}
