//! The history against a clock of the test's own.

use gabion_rule::Monotonic;
use gabion_rule::policy::parse_limits;
use serde_json::json;

use super::*;

const START_S: u64 = 1_800_000_000;

fn table() -> RuleTable {
    let text = "limits:
- {name: quiet, domain: d, descriptors: [{key: q}], rate: 5r/d}
- {name: flooded, domain: d, descriptors: [{key: f}], rate: 5r/d}";
    let policy = parse_limits("test", text).unwrap();
    RuleTable::with_attributes(policy.rules, &policy.attributes).unwrap()
}

fn deny(history: &History, rules: &RuleTable, rule: RuleIdx, key: u64, at_s: u64) {
    note(history, rules, Kind::Denied.into(), rule, key, at_s);
}

fn note(history: &History, rules: &RuleTable, deed: Deed, rule: RuleIdx, key: u64, at_s: u64) {
    let hash = fnv1a(FNV_START, &key.to_le_bytes());
    let occasion = Occasion {
        rules,
        rule,
        key: Key::new(hash, hash >> 32),
        now: ClusterTime::from_nanos((START_S + at_s) * SECOND_NS),
        name: &|| None,
    };
    history.note(occasion, deed, 5, 0);
}

fn spells(history: &History, rule: &str, at_s: u64) -> Vec<(u64, u64, u64)> {
    let rows = history.ledger.rows(START_S + at_s);
    let rows = rows.filter(|row| row.rule == rule);
    let mut all = Vec::from_iter(rows.map(|r| (r.first_s - START_S, r.last_s - START_S, r.count)));
    all.sort_unstable();
    all
}

// spec: his-1
#[test]
fn last_night_stays_apart_from_this_morning_for_a_day() {
    let history = History::default();
    let rules = table();
    for at_s in [0, 0, 900, 4_500, 30_000, 30_001] {
        deny(&history, &rules, 0, 1, at_s);
    }
    let both = [(0, 4_500, 4), (30_000, 30_001, 2)];
    assert_eq!(spells(&history, "quiet", 4_500 + DAY_S), both);
    assert_eq!(spells(&history, "quiet", 4_501 + DAY_S), both[1..]);
    assert_eq!(history.rules.lost_s(rule_id(&rules, 0)), 0);
}

// spec: his-2
#[test]
fn a_flood_displaces_only_its_own_rule_and_that_is_known() {
    let history = History::default();
    let rules = table();
    for key in 0..2_000 {
        deny(&history, &rules, 0, key, 0);
    }
    for key in 0..100_000 {
        deny(&history, &rules, 1, 10_000 + key, 1 + key / 1_000);
    }
    assert_eq!(spells(&history, "quiet", 200).len(), 2_000);
    assert_eq!(history.rules.lost_s(rule_id(&rules, 0)), 0);
    let lost_s = history.rules.lost_s(rule_id(&rules, 1)) - START_S;
    let kept = spells(&history, "flooded", 200).into_iter();
    let later = kept.filter(|(first_s, ..)| *first_s > lost_s).count() as u64;
    assert!(
        lost_s > 0 && later == (100 - lost_s) * 1_000,
        "{lost_s} {later}"
    );
}

// spec: his-2
#[test]
fn a_banned_network_displaces_no_other_key_of_its_rule() {
    let history = History::default();
    let rules = table();
    for key in 0..2_000 {
        deny(&history, &rules, 1, key, 0);
    }
    let deed = Deed {
        kind: Kind::Banned,
        network: "2001:db8::/48".parse().ok(),
    };
    for key in 0..50_000 {
        note(&history, &rules, deed, 1, 10_000 + key, 1);
    }
    let rows = history.ledger.rows(START_S + 2);
    assert_eq!(rows.filter(|row| row.network.is_empty()).count(), 2_000);
}

// spec: his-3
#[test]
fn the_bans_of_one_rule_displace_no_other_event() {
    let journal = History::default().journal;
    let add = |kind, rule, at_s| {
        let event = json!({"type": kind, "rule": rule, "seconds": 60, "message": "é".repeat(900)});
        journal.add(event.as_object().unwrap().clone(), START_S + at_s);
    };
    add("banned_by_hand", "flooded", 0);
    add("banned", "quiet", 0);
    for at_s in 1..=1_000 {
        add("banned", "flooded", at_s);
    }
    let first = |at_s| {
        journal
            .events(START_S + at_s)
            .filter(|e| e["unix_s"] == START_S)
            .count()
    };
    assert_eq!([first(60 + DAY_S), first(61 + DAY_S)], [2, 0]);
    assert_eq!(journal.lost_s(), START_S + 1_000 - 256);
}

// spec: srv-6
#[test]
fn a_network_of_many_addresses_leads_among_many_networks() {
    let networks = History::default().networks;
    let now = Monotonic::from_nanos(1);
    for n in 0..30_000_u32 {
        let [.., high, low] = n.to_be_bytes();
        for client in [
            format!("10.{high}.{low}.1"),
            format!("::ffff:203.0.113.{low}"),
            format!("2001:db8:7:{n:x}::1"),
            format!("2001:db8:7:{n:x}::2"),
        ] {
            networks.record(client.parse().unwrap(), 1, now);
        }
    }
    let ranking = networks.ranking(2, now);
    let expected = [("2001:db8:7::/48", 60_000), ("203.0.113.0/24", 30_000)];
    let expected = expected.map(|(network, hits)| (network.to_owned(), hits, 0));
    assert_eq!((ranking.total, ranking.busiest), (120_000, expected.into()));
}

// spec: ban-21
#[test]
fn a_ban_of_any_sampled_proxy_or_hop_is_doubted() {
    use gabion_rule::manual::Kind::{Ban, Exemption};
    use gabion_rule::network::network_in;

    let history = History::default();
    let now = gabion_driver::monotonic_now();
    let network = |text: &str| network_in(text.as_bytes()).unwrap();
    for list in [
        "203.0.113.5, 198.51.100.7, 10.1.1.3, 10.1.1.2, 10.1.1.1",
        "unknown, 2001:db8::9",
    ] {
        let mut caller = Caller::default();
        caller.follow_list(list.as_bytes());
        history.note_address(&caller, now);
    }
    for proxy in ["192.0.2.1", "192.0.2.2"] {
        let mut caller = Caller::default();
        caller.follow(network(proxy));
        caller.compare(b"203.0.113.7");
        history.note_address(&caller, now);
    }
    let doubts = |text| [Ban, Exemption].map(|kind| history.doubt(kind, network(text)).is_some());
    for hop in ["198.51.100.0/24", "10.1.1.1", "2001:db8::/48"] {
        assert_eq!(doubts(hop), [true, false], "{hop}");
    }
    assert_eq!(["192.0.2.1", "192.0.2.2"].map(doubts), [[true; 2]; 2]);
    assert_eq!(doubts("203.0.113.0/24"), [false; 2]);
    history.forget_addresses();
    assert_eq!(
        ["192.0.2.1", "10.1.1.1"].map(doubts),
        [[true; 2], [true, false]]
    );
    let scraper = network("203.0.113.0/24");
    assert!(
        history
            .caveat(Ban, scraper)
            .unwrap()
            .contains("last reload")
    );
    let mut caller = Caller::default();
    caller.follow(network("203.0.113.7"));
    history.note_address(&caller, now);
    assert_eq!(history.caveat(Ban, scraper), None);
}
