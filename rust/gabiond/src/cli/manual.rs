//! `gabiond ban` and `gabiond exempt`: decide about one key by hand, or list the keys that were.

use std::fmt::Write as _;

use serde_json::Value;

use super::client::query;
use super::top::{count, format_uptime, list, text};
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
    route: &'static str,
    listing: &'static str,
    /// The field of a listed key that has the seconds left.
    left: &'static str,
    state: &'static str,
}

pub(super) const BAN: Kind = Kind {
    route: "ban",
    listing: "bans",
    left: "/banned_s",
    state: "banned",
};

pub(super) const EXEMPT: Kind = Kind {
    route: "exempt",
    listing: "exemptions",
    left: "/exempt_s",
    state: "exempt",
};

impl Manual {
    pub(super) fn run(self, kind: &Kind) -> Result<String, String> {
        let mut pairs = vec![("rule", self.rule.clone()), ("domain", self.domain.clone())];
        if self.list {
            pairs.push(("top", Some(u32::MAX.to_string())));
            let page = self.member.json(&query(kind.listing, pairs));
            return Ok(listing(&page.map_err(|error| error.to_string())?, kind));
        }
        let entries = self.entries.iter().chain(&self.key);
        pairs.extend(entries.map(|entry| ("entry", Some(entry.clone()))));
        pairs.push(("for", self.term.or(Some("0".to_owned()))));
        let usage = format!("usage: gabiond {} RULE KEY --for TIME", kind.route);
        let reply = self.member.command(&query(kind.route, pairs), &usage)?;
        let mut lines = String::new();
        for counter in list(&reply, "/counters") {
            let [rule, domain, key] = ["/rule", "/domain", "/key"].map(|at| text(counter, at));
            let note = match (counter["dry_run"] == true, counter["was_counted"] == true) {
                _ if self.lift => "",
                (true, _) => " (the rule is a dry run, so it only reports)",
                (_, false) => " (no recent hits; check the value if you expected some)",
                _ => "",
            };
            let _ = writeln!(lines, "{rule} of domain {domain}: {key}{note}");
        }
        lines += text(&reply, "/message");
        match reply["found"] == false {
            true => Err(lines),
            false => Ok(lines + "\n"),
        }
    }
}

fn listing(page: &Value, kind: &Kind) -> String {
    let rows = list(page, "/rules").iter().flat_map(|rule| {
        list(rule, "/keys").iter().map(move |key| {
            let by = if key["by_hand"] == true {
                "hand"
            } else {
                "rule"
            };
            let [domain, name] = ["/domain", "/rule"].map(|at| text(rule, at).to_string());
            let left = format_uptime(count(key, kind.left) * 1_000);
            [
                domain,
                name,
                left,
                by.to_owned(),
                text(key, "/key").to_string(),
            ]
        })
    });
    match Vec::from_iter(rows) {
        rows if rows.is_empty() => format!("no key is {} under this member's rules\n", kind.state),
        rows => super::columns::table(["DOMAIN", "RULE", "LEFT", "BY", "KEY"], &rows),
    }
}
