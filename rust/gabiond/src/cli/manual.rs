//! `gabiond ban` and `gabiond exempt`: decide about one key by hand, or list the keys that were.

use std::fmt::Write as _;

use gabion::internal::admin::reply::{KeyList, ListedKey, ManualChange};
use gabion::internal::admin::Route;

use super::client::Query;
use super::columns::{duration, table};
use super::denied::all_keys;
use super::Member;

#[derive(Debug, clap::Args)]
pub(super) struct Manual {
    /// The rule: its `limiter`, or its name where it has none.
    #[arg(required_unless_present = "list")]
    rule: Option<String>,
    /// The key: its value, or KEY=VALUE as `denied`, `top` or /keys shows it.
    #[arg(conflicts_with = "entries", required_unless_present_any = ["entries", "list"])]
    key: Option<String>,
    /// For how long, such as 15m, 1h or 30d.
    #[arg(long = "for", value_name = "TIME", required_unless_present_any = ["lift", "list"])]
    term: Option<String>,
    /// End it now.
    #[arg(long, conflicts_with = "term")]
    lift: bool,
    /// List those that are active.
    #[arg(long, conflicts_with_all = ["key", "entries", "term", "lift"])]
    list: bool,
    /// Only in this domain, where several domains have a rule of this name.
    #[arg(long)]
    domain: Option<String>,
    /// One entry of a key that has several; repeat the option for each.
    #[arg(long = "entry", value_name = "KEY=VALUE")]
    entries: Vec<String>,
    #[command(flatten)]
    member: Member,
}

/// The routes and words of one of the two commands.
pub(super) struct Kind {
    command: &'static str,
    route: Route,
    listing: Route,
    seconds_left: fn(&ListedKey) -> Option<u64>,
    state: &'static str,
}

pub(super) const BAN: Kind = Kind {
    command: "ban",
    route: Route::Ban,
    listing: Route::Bans,
    seconds_left: |key| key.banned_s,
    state: "banned",
};

pub(super) const EXEMPT: Kind = Kind {
    command: "exempt",
    route: Route::Exempt,
    listing: Route::Exemptions,
    seconds_left: |key| key.exempt_s,
    state: "exempt",
};

impl Manual {
    pub(super) fn run(self, kind: &Kind) -> Result<String, String> {
        let query = Query::new(if self.list { kind.listing } else { kind.route })
            .with("rule", &self.rule)
            .with("domain", &self.domain);
        if self.list {
            let page = self.member.read(query.with("top", [u32::MAX]))?;
            return Ok(listing(&page, kind));
        }
        let query = query
            .with("entry", self.entries.iter().chain(&self.key))
            .with("for", [self.term.as_deref().unwrap_or("0")]);
        let usage = format!("usage: gabiond {} RULE KEY --for TIME", kind.command);
        let reply: ManualChange = self.member.command(query, &usage)?;
        let mut lines = String::new();
        for counter in &reply.counters {
            let note = if self.lift {
                ""
            } else if counter.dry_run {
                " (the rule is a dry run, so it only reports)"
            } else if !counter.was_counted {
                " (no recent hits; check the value if you expected some)"
            } else {
                ""
            };
            let _ = writeln!(
                lines,
                "{} of domain {}: {}{note}",
                counter.rule, counter.domain, counter.key
            );
        }
        lines += &reply.message;
        if reply.found {
            Ok(lines + "\n")
        } else {
            Err(lines)
        }
    }
}

fn listing(page: &KeyList, kind: &Kind) -> String {
    let mut rows = Vec::new();
    for (rule, key) in all_keys(page) {
        let by = if key.by_hand == Some(true) {
            "hand"
        } else {
            "rule"
        };
        rows.push([
            rule.domain.clone(),
            rule.rule.clone(),
            duration((kind.seconds_left)(key).unwrap_or(0)),
            by.to_owned(),
            key.key.clone(),
        ]);
    }
    if rows.is_empty() {
        return format!("no key is {} under this member's rules\n", kind.state);
    }
    table(["DOMAIN", "RULE", "LEFT", "BY", "KEY"], &rows)
}
