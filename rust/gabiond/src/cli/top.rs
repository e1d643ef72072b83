//! `gabiond top`: a live view of a member, with rates computed from consecutive snapshots.

mod networks;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use gabion_admin::api::routes::Route;
use gabion_admin::reply::{KeyList, NetworkList, Peer, RuleStatus, Status, field};
use gabion_table::limits::OPEN_LIMIT;
use serde::Deserialize as _;
use serde_json::Value;

use super::client::Query;
use super::columns::{duration, or_dash};
use super::{Member, denied};

/// The most rules, and the most peers, on one page.
const ROWS_MAX: usize = 20;
/// The most keys on one page.
const KEYS_MAX: usize = 10;
/// The width of the name column, in characters.
const NAME_MAX: usize = 32;

/// A page of keys, with the busiest networks if it has them.
struct Keys {
    list: KeyList,
    networks: Option<NetworkList>,
}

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
        let mut before = self.snapshot()?;
        let mut taken = Instant::now();
        let mut left = self.pages;
        while left != Some(0) {
            std::thread::sleep(Duration::from_secs_f64(self.delay));
            let now = self.snapshot()?;
            let seconds = taken.elapsed().as_secs_f64();
            taken = Instant::now();
            let mut text = page(&before, &now, seconds);
            if let Some(keys) = self.keys(Route::Keys, KEYS_MAX)? {
                text.push_str(&keys_part(&keys.list));
                if let Some(list) = keys.networks.filter(|list| !list.busiest.is_empty()) {
                    // Only the banned networks of this page are needed, so it asks for few keys.
                    let banned = self
                        .keys(Route::Bans, 1)?
                        .and_then(|bans| bans.list.clients);
                    text.push_str(&networks::part(&list, &banned.unwrap_or_default()));
                }
            }
            let denied = self.keys(Route::Denied, ROWS_MAX)?;
            if let Some(table) = denied.and_then(|keys| denied::table(&keys.list, false, ROWS_MAX))
            {
                text.push_str(&format!("\nDENIED in the cluster\n{table}"));
            }
            before = now;
            left = left.map(|left| left - 1);
            // On a terminal, move the cursor home and clear the screen.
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

    fn snapshot(&self) -> Result<Snapshot, String> {
        let json = self.member.read(Query::new(Route::Snapshot))?;
        Snapshot::parse(&json).map_err(|error| self.member.malformed(&error))
    }

    /// `None` if the request fails, as it does while key sampling is off.
    fn keys(&self, route: Route, most: usize) -> Result<Option<Keys>, String> {
        let query = Query::new(route).with("top", [most]);
        let Ok(json) = self.member.read::<Value>(query) else {
            return Ok(None);
        };
        let list = KeyList::deserialize(&json).map_err(|error| self.member.malformed(&error))?;
        let networks = NetworkList::deserialize(&json["networks"]).ok();
        Ok(Some(Keys { list, networks }))
    }
}

/// What a page shows of `/snapshot`.
struct Snapshot {
    /// What kind of member it is.
    program: &'static str,
    status: Status,
    rules: Vec<RuleStatus>,
    /// The rows in use in the counter table.
    live_rows: u64,
    /// `None` without gossip.
    peers: Option<Vec<Peer>>,
}

impl Snapshot {
    fn parse(json: &Value) -> serde_json::Result<Self> {
        let live_rows = match &json["table"] {
            Value::Null => 0,
            table => field(table, "live")?,
        };
        // nginx lists no peers until gossip has started.
        let peers = match &json["gossip"] {
            Value::Null => None,
            gossip => Some(field::<Option<_>>(gossip, "peers")?.unwrap_or_default()),
        };
        // `/snapshot` does not name its program, but only nginx adds `zones`, and only gabiond
        // `ports`.
        let program = match (json.get("zones"), json.get("ports")) {
            (Some(_), _) => "Gabion for nginx",
            (None, Some(_)) => "gabiond",
            (None, None) => "Gabion",
        };
        Ok(Self {
            program,
            status: Status::deserialize(json)?,
            rules: field(json, "rules")?,
            live_rows,
            peers,
        })
    }

    /// The calls that failed open or were invalid.
    fn undecided(&self) -> u64 {
        self.status.fail_open.values().sum()
    }
}

/// One rule's rates between two snapshots.
struct Line<'s> {
    rule: &'s RuleStatus,
    allowed: f64,
    denied: f64,
    /// The requests that the rule would have denied, if it were not a dry run.
    would_deny: f64,
}

impl Line<'_> {
    fn total(&self) -> f64 {
        self.allowed + self.denied + self.would_deny
    }
}

/// Events per second. A counter that decreased is assumed to have restarted from zero.
#[allow(clippy::cast_precision_loss)] // only displayed
fn rate(before: u64, now: u64, seconds: f64) -> f64 {
    now.checked_sub(before).unwrap_or(now) as f64 / seconds.max(0.001)
}

/// The rates of each rule, busiest first. Rules are paired by name, since a reload can reorder
/// them.
fn lines<'s>(before: &Snapshot, now: &'s Snapshot, seconds: f64) -> Vec<Line<'s>> {
    let before: HashMap<_, _> = before
        .rules
        .iter()
        .map(|rule| ((&rule.domain, &rule.name), &rule.counts))
        .collect();
    let mut lines = Vec::new();
    for rule in &now.rules {
        let old = before.get(&(&rule.domain, &rule.name));
        let new = &rule.counts;
        lines.push(Line {
            rule,
            allowed: rate(old.map_or(0, |old| old.allowed), new.allowed, seconds),
            denied: rate(old.map_or(0, |old| old.denied), new.denied, seconds),
            would_deny: rate(old.map_or(0, |old| old.would_deny), new.would_deny, seconds),
        });
    }
    // The sort is stable, so idle rules stay in configuration order.
    lines.sort_by(|a, b| b.total().total_cmp(&a.total()));
    lines
}

fn shortened(text: &str, most: usize) -> String {
    if text.chars().count() > most {
        text.chars().take(most - 1).chain(['~']).collect()
    } else {
        text.to_owned()
    }
}

/// Renders what happened between two snapshots.
fn page(before: &Snapshot, now: &Snapshot, seconds: f64) -> String {
    let mut page = String::new();
    let old = &before.status.decisions;
    let new = &now.status.decisions;
    let _ = writeln!(
        page,
        "{} {}  {}  up {}\nrequests/s: {:.0} allowed, {:.0} denied; {:.0} fail-open or \
         invalid; {} rows live",
        now.program,
        now.status.version,
        now.status.state,
        duration(now.status.uptime_ms / 1_000),
        rate(old.allowed, new.allowed, seconds),
        rate(old.denied, new.denied, seconds),
        rate(before.undecided(), now.undecided(), seconds),
        now.live_rows,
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
            shortened(&line.rule.name, NAME_MAX),
            line.allowed,
            line.denied,
            line.would_deny,
            or_dash(
                line.rule
                    .over_admission
                    .as_ref()
                    .map(|bound| bound.bound_hits)
            ),
            line.rule.mode,
            shortened(&line.rule.rule, 60),
        );
    }
    if lines.len() > ROWS_MAX {
        let _ = writeln!(page, "and {} more rules", lines.len() - ROWS_MAX);
    }
    match &now.peers {
        Some(peers) => page + &peers_part(peers),
        None => page + "\nno gossip: this member counts alone\n",
    }
}

#[allow(clippy::cast_precision_loss)] // only displayed
fn milliseconds(ns: u64) -> String {
    format!("{:.2}", ns as f64 / 1e6)
}

fn peers_part(peers: &[Peer]) -> String {
    let mut part = format!(
        "\n{:<24} {:<7} {:>9} {:>12}\n",
        "PEER", "STATE", "RTT ms", "STALENESS ms"
    );
    for peer in peers.iter().take(ROWS_MAX) {
        let state = match (peer.up, peer.hears_us) {
            (true, true) => "up",
            // This member hears the peer, but the peer does not hear this member.
            (true, false) => "one-way",
            (false, _) => "down",
        };
        let _ = writeln!(
            part,
            "{:<24} {:<7} {:>9} {:>12}",
            peer.address,
            state,
            or_dash(peer.rtt_ns.map(milliseconds)),
            or_dash(peer.staleness_ns.map(milliseconds)),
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
fn keys_part(page: &KeyList) -> String {
    let mut keys = denied::all_keys(page);
    keys.sort_by_key(|(_, key)| Reverse(key.hits));
    let whose = match page.members {
        Some(_) => "in the cluster",
        None => "at this member",
    };
    let mut part = format!(
        "\nBUSIEST {whose}\n{:<NAME_MAX$} {:>11} {:>19}  KEY\n",
        "RULE", "RECENT HITS", "USED"
    );
    for (rule, key) in keys.into_iter().take(KEYS_MAX) {
        let used = key.used.unwrap_or(0);
        let used = if key.limit == u64::from(OPEN_LIMIT) {
            format!("{used} of unlimited")
        } else {
            format!("{used} of {}", key.limit)
        };
        let _ = writeln!(
            part,
            "{:<NAME_MAX$} {:>11} {used:>19}  {}",
            shortened(&rule.rule, NAME_MAX),
            key.hits,
            key.key,
        );
    }
    let Some(members) = &page.members else {
        return part;
    };
    for (peers, why) in [
        (&members.no_answer, "no answer"),
        (&members.earlier_release, "an earlier release"),
        (&members.no_samples, "keys are not sampled there"),
        (&members.other_secret, "another counter secret"),
    ] {
        if !peers.is_empty() {
            let peers = peers[..peers.len().min(ROWS_MAX)].join(" ");
            let _ = writeln!(part, "without the clients of {peers}: {why}");
        }
    }
    part
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn state(uptime_ms: u64, api: (u64, u64), login: u64) -> Snapshot {
        Snapshot::parse(&json_of(uptime_ms, api, login)).unwrap()
    }

    fn json_of(uptime_ms: u64, api: (u64, u64), login: u64) -> Value {
        let rule = |name: &str, allowed: u64, denied: u64| {
            json!({
                "name": name, "domain": "edge", "rule": "edge: route, 10 per 1m",
                "mode": "enforce",
                "counts": {"allowed": allowed, "denied": denied, "would_deny": 0,
                           "near_limit": 0, "hits": 0, "left_out": {}},
                "over_admission": {"bound_hits": 17, "held_back_hits": 0, "under_way_hits": 0,
                                   "unreachable_hits": 0, "staleness_ns": 0},
            })
        };
        json!({
            "version": "1.2.3", "state": "ready", "uptime_ms": uptime_ms,
            "decisions": {"allowed": api.0 + login, "denied": api.1, "descriptors": 0,
                          "unmatched_descriptors": 0},
            "fail_open": {"table_full": 0},
            "table": {"live": 7}, "ports": {},
            "rules": [rule("login", login, 0), rule("api", api.0, api.1)],
            "gossip": {"peers": [
                {"address": "10.0.0.2:7946", "up": true, "hears_us": true, "rtt_ns": 1_500_000,
                 "staleness_ns": 2_000_000},
                {"address": "10.0.0.3:7946", "up": true, "hears_us": false},
            ]},
        })
    }

    #[test]
    fn only_gabiond_is_called_gabiond() {
        let mut json = json_of(0, (0, 0), 0);
        json.as_object_mut().unwrap().remove("ports");
        let title = |json: &Value| {
            let snapshot = Snapshot::parse(json).unwrap();
            page(&snapshot, &snapshot, 1.0)
        };
        assert!(title(&json).starts_with("Gabion 1.2.3 "));
        json["zones"] = json!([]);
        assert!(title(&json).starts_with("Gabion for nginx 1.2.3 "));
    }

    #[test]
    fn a_page_shows_rates_the_busiest_rule_first() {
        let before = state(0, (10, 0), 5);
        let now = state(93_784_000, (30, 40), 9);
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
    fn a_restarted_member_gives_a_page_and_a_renamed_field_an_error() {
        let before = state(9_000, (1_000, 5), 5);
        let now = state(1_000, (6, 0), 0);
        assert!(page(&before, &now, 1.0).contains("6 allowed, 0 denied"));
        let mut json = json_of(0, (0, 0), 0);
        json["gossip"] = Value::Null;
        let page = page(&before, &Snapshot::parse(&json).unwrap(), 1.0);
        assert!(page.contains("counts alone"), "{page}");
        let counts = json["rules"][1]["counts"].as_object_mut().unwrap();
        let allowed = counts.remove("allowed").unwrap();
        counts.insert("admitted".to_owned(), allowed);
        let error = Snapshot::parse(&json).err().unwrap().to_string();
        assert!(error.contains("rules: missing field `allowed`"), "{error}");
    }

    #[test]
    fn keys_are_shown_as_the_member_names_them() {
        let keys = json!([{"key": "user=alice", "used": 9, "limit": 10, "hits": 9, "hits_error": 0,
                           "over_limit": 0, "dry_run": false, "by_hand": false}]);
        let rule = json!({"rule": "api", "domain": "d", "keys": keys, "keys_held": 1,
                          "keys_denied": 0, "keys_banned": 0});
        let page = json!({"rules": [rule], "denied_within_s": 600});
        let part = keys_part(&KeyList::deserialize(&page).unwrap());
        assert!(
            part.contains("user=alice") && part.contains("9 of 10"),
            "{part}"
        );
        assert!(part.contains("BUSIEST at this member"), "{part}");
    }
}
