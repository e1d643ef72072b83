//! `gabiond denied --day`: prints the cluster's history of the last day as up to three tables.
//!
//! The first has the periods in which one rule denied, delayed or banned one key. The second has
//! events, such as reloads and manual bans. The third names the members whose history is
//! incomplete, and why.

use std::fmt::Write as _;

use gabion_admin::reply::{Past, PastGap, Spell};
use serde_json::Value;

use crate::cli::columns::{or_dash, table, timestamp};

fn time(unix_s: u64) -> String {
    or_dash(timestamp(unix_s))
}

fn spell_row(spell: &Spell) -> [String; 8] {
    let reason = spell.ban.as_ref().and_then(|ban| ban["reason"].as_str());
    let mut what = spell.what.clone();
    // The key was denied because this network is banned.
    if let Some(network) = &spell.network {
        what += &format!(" as {network}");
    }
    // A spell of delays has a mean wait, and a ban may have a reason.
    if let Some(ms) = spell.mean_ms {
        what += &format!(" ({ms} ms each)");
    } else if let Some(reason) = reason {
        what += &format!(" ({reason})");
    }
    [
        time(spell.first_unix_s),
        time(spell.last_unix_s),
        spell.count.to_string(),
        or_dash(spell.limit),
        spell.domain.clone(),
        spell.rule.clone(),
        what,
        spell.key.clone(),
    ]
}

fn event_row(event: &Value) -> [String; 6] {
    // Each type of event has its own fields, so a column shows the first of several that is
    // present.
    let first_of = |fields: &[&str]| or_dash(fields.iter().find_map(|name| event[name].as_str()));
    [
        time(event["unix_s"].as_u64().unwrap_or(0)),
        first_of(&["member"]),
        first_of(&["type"]),
        first_of(&["rule", "limiter", "flag", "lookup"]),
        first_of(&["client", "key"]),
        first_of(&["reason", "message"]),
    ]
}

/// The last column is the time from which nothing is missing for the gap's reason.
fn gap_row(gap: &PastGap) -> [String; 4] {
    [
        gap.member.clone(),
        gap.reason.replace('_', " "),
        or_dash(gap.rule.as_ref()),
        or_dash(gap.whole_since_unix_s.map(time)),
    ]
}

pub(super) fn text(past: &Past) -> String {
    let mut text = if past.keys.is_empty() {
        "no denial or delay of the last day is known\n".to_owned()
    } else {
        let header = [
            "FIRST", "LAST", "REQUESTS", "LIMIT", "DOMAIN", "RULE", "WHAT", "KEY",
        ];
        table(header, &Vec::from_iter(past.keys.iter().map(spell_row)))
    };
    if !past.events.is_empty() {
        let header = ["TIME", "MEMBER", "EVENT", "OF", "KEY", "NOTE"];
        let rows = Vec::from_iter(past.events.iter().map(event_row));
        let _ = write!(text, "\n{}", table(header, &rows));
    }
    if !past.gaps.is_empty() {
        let header = ["INCOMPLETE AT", "WHY", "RULE", "WHOLE SINCE"];
        let rows = Vec::from_iter(past.gaps.iter().map(gap_row));
        let _ = write!(text, "\n{}", table(header, &rows));
    }
    text
}
