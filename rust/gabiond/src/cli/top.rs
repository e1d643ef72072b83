//! `gabiond top`: a live view of a member, with rates computed from consecutive snapshots.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{denied, Member};

/// The most rules, and the most peers, on one page.
const ROWS_MAX: usize = 20;
/// The most keys on one page.
const KEYS_MAX: usize = 10;
/// The width of the name column, in characters.
const NAME_MAX: usize = 32;

/// Show a running member live.
#[derive(Debug, clap::Args)]
pub struct Top {
    /// Seconds between refreshes.
    #[arg(long, short = 'd', default_value_t = 1.0, value_name = "SECONDS")]
    delay: f64,
    /// Exit after this many refreshes; by default, run until interrupted.
    #[arg(long, short = 'n', value_name = "PAGES")]
    pages: Option<u64>,
    #[command(flatten)]
    member: Member,
}

impl Top {
    /// Prints a page after each delay.
    ///
    /// # Errors
    /// The delay is out of range, or the member does not respond.
    pub fn run(self) -> Result<String, String> {
        if !(self.delay >= 0.1 && self.delay <= 3_600.0) {
            return Err("--delay must be between 0.1 and 3600 seconds".to_owned());
        }
        let live = std::io::stdout().is_terminal();
        let mut before = self.state()?;
        let mut taken = Instant::now();
        let mut left = self.pages;
        while left != Some(0) {
            std::thread::sleep(Duration::from_secs_f64(self.delay));
            let now = self.state()?;
            let seconds = taken.elapsed().as_secs_f64();
            taken = Instant::now();
            let mut text = page(&before, &now, seconds);
            // The request fails if key sampling is off; the section is then left out.
            if let Ok(keys) = self.member.json(&format!("/keys?top={KEYS_MAX}")) {
                text.push_str(&keys_part(&keys));
            }
            // Earlier releases do not have this page.
            let denied = self.member.json(&format!("/denied?top={ROWS_MAX}")).ok();
            if let Some(table) = denied.and_then(|page| denied::table(&page, false, ROWS_MAX)) {
                text.push_str(&format!("\nDENIED in the cluster\n{table}"));
            }
            before = now;
            left = left.map(|left| left - 1);
            let start = if live { "\x1b[H\x1b[2J" } else { "" };
            let end = if left == Some(0) { "" } else { "\n" };
            let mut out = std::io::stdout();
            let shown = write!(out, "{start}{text}{end}").and_then(|()| out.flush());
            if shown.is_err() {
                break; // standard output was closed
            }
        }
        Ok(String::new())
    }

    fn state(&self) -> Result<Value, String> {
        self.member.json("/snapshot").map_err(|e| e.to_string())
    }
}

/// One rule's rates between two snapshots.
struct Line<'v> {
    name: &'v str,
    text: &'v str,
    mode: &'v str,
    allowed: f64,
    denied: f64,
    would_deny: f64,
    /// The over-admission bound in hits; `None` without gossip.
    bound: Option<u64>,
}

pub(super) fn count(state: &Value, path: &str) -> u64 {
    state.pointer(path).and_then(Value::as_u64).unwrap_or(0)
}

pub(super) fn text<'v>(state: &'v Value, path: &str) -> &'v str {
    state.pointer(path).and_then(Value::as_str).unwrap_or("?")
}

pub(super) fn list<'v>(state: &'v Value, path: &str) -> &'v [Value] {
    let found = state.pointer(path).and_then(Value::as_array);
    found.map_or(&[], Vec::as_slice)
}

/// Events per second. A counter that decreased is assumed to have restarted from zero.
#[allow(clippy::cast_precision_loss)] // only displayed
fn rate(before: u64, now: u64, seconds: f64) -> f64 {
    now.checked_sub(before).unwrap_or(now) as f64 / seconds.max(0.001)
}

fn lines<'v>(before: &Value, now: &'v Value, seconds: f64) -> Vec<Line<'v>> {
    let before: HashMap<_, _> = list(before, "/rules")
        .iter()
        .map(|rule| ((&rule["domain"], &rule["name"]), rule))
        .collect();
    let mut lines: Vec<Line> = list(now, "/rules")
        .iter()
        .map(|rule| {
            let old = before.get(&(&rule["domain"], &rule["name"]));
            let per_second = |what: &str| {
                let old = old.map_or(0, |old| count(old, what));
                rate(old, count(rule, what), seconds)
            };
            Line {
                name: text(rule, "/name"),
                text: text(rule, "/rule"),
                mode: text(rule, "/mode"),
                allowed: per_second("/counts/allowed"),
                denied: per_second("/counts/denied"),
                would_deny: per_second("/counts/would_deny"),
                bound: rule
                    .pointer("/over_admission/bound_hits")
                    .and_then(Value::as_u64),
            }
        })
        .collect();
    let weight = |line: &Line| line.allowed + line.denied + line.would_deny;
    // The sort is stable, so idle rules stay in configuration order.
    lines.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
    lines
}

fn shortened(text: &str, most: usize) -> String {
    match text.chars().count() > most {
        true => text.chars().take(most - 1).chain(['~']).collect(),
        false => text.to_owned(),
    }
}

/// Renders what happened between two snapshots.
fn page(before: &Value, now: &Value, seconds: f64) -> String {
    let mut page = String::new();
    let per_second = |path: &str| rate(count(before, path), count(now, path), seconds);
    let fail_open = |state: &Value| -> u64 {
        let causes = state["fail_open"].as_object();
        causes.map_or(0, |causes| causes.values().filter_map(Value::as_u64).sum())
    };
    let undecided = rate(fail_open(before), fail_open(now), seconds);
    let _ = writeln!(
        page,
        "gabiond {}  {}  up {}\nrequests/s: {:.0} allowed, {:.0} denied; {:.0} fail-open or \
         invalid; {} rows live",
        text(now, "/version"),
        text(now, "/state"),
        format_uptime(count(now, "/uptime_ms")),
        per_second("/decisions/allowed"),
        per_second("/decisions/denied"),
        undecided,
        count(now, "/table/live"),
    );
    let lines = lines(before, now, seconds);
    let _ = writeln!(
        page,
        "\n{:<NAME_MAX$} {:>10} {:>9} {:>9} {:>7}  MODE     RULE",
        "NAME", "ALLOWED/s", "DENIED/s", "DRY RUN/s", "BOUND"
    );
    for line in lines.iter().take(ROWS_MAX) {
        let _ = writeln!(
            page,
            "{:<NAME_MAX$} {:>10.0} {:>9.0} {:>9.0} {:>7}  {:<8} {}",
            shortened(line.name, NAME_MAX),
            line.allowed,
            line.denied,
            line.would_deny,
            line.bound.map_or("-".to_owned(), |hits| hits.to_string()),
            line.mode,
            shortened(line.text, 60),
        );
    }
    if lines.len() > ROWS_MAX {
        let _ = writeln!(page, "and {} more rules", lines.len() - ROWS_MAX);
    }
    page.push_str(&peers_part(now));
    page
}

fn peers_part(now: &Value) -> String {
    if now["gossip"].is_null() {
        return "\nno gossip: this member counts alone\n".to_owned();
    }
    let mut part = format!(
        "\n{:<24} {:<7} {:>9} {:>12}\n",
        "PEER", "STATE", "RTT ms", "STALENESS ms"
    );
    let peers = list(now, "/gossip/peers");
    #[allow(clippy::cast_precision_loss)] // only displayed
    let ms = |peer: &Value, what: &str| match peer[what].as_u64() {
        Some(ns) => format!("{:.2}", ns as f64 / 1e6),
        None => "-".to_owned(),
    };
    for peer in peers.iter().take(ROWS_MAX) {
        let both = peer["up"] == true && peer["hears_us"] == true;
        let state = match (both, peer["up"] == true) {
            (true, _) => "up",
            (false, true) => "one-way",
            (false, false) => "down",
        };
        let _ = writeln!(
            part,
            "{:<24} {:<7} {:>9} {:>12}",
            text(peer, "/address"),
            state,
            ms(peer, "rtt_ns"),
            ms(peer, "staleness_ns"),
        );
    }
    if peers.is_empty() {
        part.push_str("none known yet\n");
    } else if peers.len() > ROWS_MAX {
        let _ = writeln!(part, "and {} more peers", peers.len() - ROWS_MAX);
    }
    part
}

/// The busiest keys of all rules, and the peers whose clients are missing from them.
fn keys_part(page: &Value) -> String {
    let rules = list(page, "/rules").iter();
    let keys = rules.flat_map(|rule| list(rule, "/keys").iter().map(move |key| (rule, key)));
    let mut keys = Vec::from_iter(keys);
    keys.sort_by_key(|(_, key)| Reverse(count(key, "/hits")));
    // Earlier releases list only their own keys.
    let whose = page
        .get("members")
        .map_or("at this member", |_| "in the cluster");
    let mut part = format!(
        "\nBUSIEST {whose}\n{:<NAME_MAX$} {:>11} {:>19}  KEY\n",
        "RULE", "RECENT HITS", "USED"
    );
    for (rule, key) in keys.into_iter().take(KEYS_MAX) {
        let used = format!("{} of {}", count(key, "/used"), count(key, "/limit"));
        let _ = writeln!(
            part,
            "{:<NAME_MAX$} {:>11} {used:>19}  {}",
            shortened(text(rule, "/rule"), NAME_MAX),
            count(key, "/hits"),
            text(key, "/key"),
        );
    }
    for (gap, why) in [
        ("no_answer", "no answer"),
        ("earlier_release", "an earlier release"),
        ("no_samples", "keys are not sampled there"),
        ("other_secret", "another counter secret"),
    ] {
        let peers = list(page, &format!("/members/{gap}")).iter();
        let peers = Vec::from_iter(peers.filter_map(Value::as_str).take(ROWS_MAX));
        if !peers.is_empty() {
            let _ = writeln!(part, "without the clients of {}: {why}", peers.join(" "));
        }
    }
    part
}

pub(super) fn format_uptime(ms: u64) -> String {
    let seconds = ms / 1_000;
    let (days, hours) = (seconds / 86_400, seconds / 3_600 % 24);
    let (minutes, rest) = (seconds / 60 % 60, seconds % 60);
    match days {
        0 => format!("{hours}:{minutes:02}:{rest:02}"),
        _ => format!("{days}d {hours}:{minutes:02}:{rest:02}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn state(uptime_ms: u64, api: (u64, u64), login: u64) -> Value {
        let rule = |name: &str, allowed: u64, denied: u64| {
            json!({
                "name": name, "domain": "edge", "rule": "edge: route, 10 per 1m",
                "mode": "enforce",
                "counts": {"allowed": allowed, "denied": denied, "would_deny": 0},
                "over_admission": {"bound_hits": 17},
            })
        };
        json!({
            "version": "1.2.3", "state": "ready", "uptime_ms": uptime_ms,
            "decisions": {"allowed": api.0 + login, "denied": api.1},
            "fail_open": {"table_full": 0},
            "table": {"live": 7},
            "rules": [rule("login", login, 0), rule("api", api.0, api.1)],
            "gossip": {"peers": [
                {"address": "10.0.0.2:7946", "up": true, "hears_us": true, "rtt_ns": 1_500_000,
                 "staleness_ns": 2_000_000},
                {"address": "10.0.0.3:7946", "up": true, "hears_us": false},
            ]},
        })
    }

    #[test]
    fn a_page_shows_rates_the_busiest_rule_first() {
        let (before, now) = (state(0, (10, 0), 5), state(93_784_000, (30, 40), 9));
        let page = page(&before, &now, 2.0);
        assert!(
            page.contains("gabiond 1.2.3  ready  up 1d 2:03:04"),
            "{page}"
        );
        assert!(page.contains("12 allowed, 20 denied"), "{page}");
        let lines: Vec<&str> = page.lines().collect();
        let api = lines.iter().position(|line| line.starts_with("api "));
        let login = lines.iter().position(|line| line.starts_with("login "));
        assert!(api < login, "{page}");
        let words: Vec<&str> = lines[api.unwrap()].split_whitespace().collect();
        assert_eq!(words[..5], ["api", "10", "20", "0", "17"]);
        assert!(
            page.contains("10.0.0.2:7946            up           1.50         2.00"),
            "{page}"
        );
        assert!(page.contains("10.0.0.3:7946            one-way"), "{page}");
    }

    #[test]
    fn a_restarted_member_or_a_sparse_snapshot_still_gives_a_page() {
        let (before, now) = (state(9_000, (1_000, 5), 5), state(1_000, (6, 0), 0));
        assert!(page(&before, &now, 1.0).contains("6 allowed, 0 denied"));
        let page = page(&json!({}), &json!({"gossip": null}), 1.0);
        assert!(page.contains("counts alone"), "{page}");
    }

    #[test]
    fn keys_are_shown_as_the_member_names_them() {
        let keys = json!([{"key": "user=alice", "used": 9, "limit": 10}]);
        let keys = json!({"rules": [{"rule": "api", "keys": keys}]});
        let part = keys_part(&keys);
        assert!(
            part.contains("user=alice") && part.contains("9 of 10"),
            "{part}"
        );
        assert!(part.contains("BUSIEST at this member"), "{part}");
    }
}
