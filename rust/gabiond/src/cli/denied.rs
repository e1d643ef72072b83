//! `gabiond denied`: the keys that the cluster has denied lately, or banned.
//!
//! It reads one page of the admin API, `/denied`, `/bans` or the last day's history, and prints it
//! as tables or as JSON. `gabiond top` shows the same table of keys.

mod day;

use std::cmp::Reverse;
use std::fmt::Write as _;

use gabion_admin::api::routes::Route;
use gabion_admin::reply::{KeyList, ListedKey, RuleKeys};

use super::Member;
use super::client::Query;
use super::columns::{duration, or_dash};
use super::manual::client_table;

#[derive(Debug, clap::Args)]
pub(super) struct Denied {
    /// List only this rule.
    rule: Option<String>,
    /// List only the rules of this domain.
    #[arg(long)]
    domain: Option<String>,
    /// List only banned keys.
    #[arg(long)]
    bans: bool,
    /// List the denials, delays and events of the last day.
    #[arg(long, conflicts_with = "bans")]
    day: bool,
    /// List the last day of only this key, value, address or network.
    #[arg(long, conflicts_with = "bans")]
    key: Option<String>,
    /// List at most this many keys of each rule.
    #[arg(long, default_value_t = 1_000, value_name = "N")]
    top: usize,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: Member,
}

impl Denied {
    pub(super) fn run(self) -> Result<String, String> {
        let is_of_day = self.day || self.key.is_some();
        let route = match (is_of_day, self.bans) {
            (true, _) => Route::History,
            (false, true) => Route::Bans,
            (false, false) => Route::Denied,
        };
        let query = Query::new(route)
            .with("top", [self.top])
            .with("rule", &self.rule)
            .with("domain", &self.domain);
        if is_of_day {
            let (past, json) = self.member.read_with_json(query.with("key", &self.key))?;
            return Ok(if self.json {
                format!("{json:#}\n")
            } else {
                day::text(&past)
            });
        }
        let (page, json): (KeyList, _) = self.member.read_with_json(query)?;
        if self.json {
            return Ok(format!("{json:#}\n"));
        }
        let minutes = page.denied_within_s / 60;
        // A client is an address or a network that is banned under all rules, unlike a rule's key.
        let clients = client_table(page.clients.as_deref().unwrap_or_default());
        Ok(match (clients, table(&page, self.bans, usize::MAX)) {
            (Some(clients), Some(keys)) => format!("{clients}\n{keys}"),
            (Some(table), None) | (None, Some(table)) => table,
            (None, None) if self.bans => "no key is banned under this member's rules\n".to_owned(),
            (None, None) => {
                format!("no key was denied under this member's rules in {minutes} minutes\n")
            }
        })
    }
}

/// The keys of all rules of a page, each with its rule.
pub(super) fn all_keys(page: &KeyList) -> Vec<(&RuleKeys, &ListedKey)> {
    page.rules
        .iter()
        .flat_map(|rule| rule.keys.iter().map(move |key| (rule, key)))
        .collect()
}

/// Up to `most` keys of a `/denied` or `/bans` page, with bans first; `None` if it has none. Keys
/// are never shortened, so that they can be pasted.
pub(super) fn table(page: &KeyList, only_bans: bool, most: usize) -> Option<String> {
    // The totals include the keys that the page left out.
    let total: u64 = page
        .rules
        .iter()
        .map(|rule| {
            if only_bans {
                rule.keys_banned
            } else {
                rule.keys_denied
            }
        })
        .sum();
    if total == 0 {
        return None;
    }
    let mut keys = all_keys(page);
    // `over_limit` is the key's number of recent denials.
    keys.sort_by_key(|(_, key)| Reverse((key.banned_s.is_some(), key.over_limit)));
    keys.truncate(most);
    let mut domain_width = "DOMAIN".len();
    let mut rule_width = "RULE".len();
    for (rule, _) in &keys {
        domain_width = domain_width.max(rule.domain.chars().count());
        rule_width = rule_width.max(rule.rule.chars().count());
    }
    let mut table = format!(
        "{:<domain_width$} {:<rule_width$} {:>9} {:>9} {:>12} {:<7} KEY\n",
        "DOMAIN", "RULE", "DENIALS", "LAST", "BANNED FOR", "MODE"
    );
    for (rule, key) in &keys {
        let mode = if key.dry_run { "dry run" } else { "enforce" };
        let _ = writeln!(
            table,
            "{:<domain_width$} {:<rule_width$} {:>9} {:>9} {:>12} {mode:<7} {}",
            rule.domain,
            rule.rule,
            key.over_limit,
            or_dash(key.last_denied_s.map(duration)),
            or_dash(key.banned_s.map(duration)),
            key.key,
        );
    }
    let more = total.saturating_sub(keys.len() as u64);
    if more > 0 {
        let _ = writeln!(
            table,
            "and {more} more; gabiond denied --top N lists N of each rule"
        );
    }
    Some(table)
}
