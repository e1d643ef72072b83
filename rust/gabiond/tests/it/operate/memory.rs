//! A member's resident memory follows its use, and stays within what `check` states.

use crate::common::*;
use gabion_testkit::procfs::status;

const MIB: u64 = 1 << 20;
const RULE: &str = "- {name: r, domain: d, rate: 1r/w, descriptors: [{key: k}]";

/// The heap, the stacks and the tables. Code is left out, since a test's build has far more of it.
fn private_bytes(member: &Member) -> u64 {
    status(member.child.id(), "RssAnon:").unwrap() * 1_024
}

#[test]
fn notify_and_ban_take_no_memory_before_the_first_request() {
    let idle = |options: &str| {
        let member = Member::start_gossiping(&format!("limits:\n{RULE}{options}}}\n"));
        private_bytes(&member)
    };
    let plain = idle("");
    let rich = idle(", notify: [80%], ban: 1h");
    assert!(rich < plain + 2 * MIB, "{plain} and {rich} bytes");
}

#[test]
fn memory_comes_back_after_a_large_export() {
    let scratch = Scratch::new();
    let entries = (0..10_000).map(|n| format!("customer-{n} pro\n"));
    let list = scratch.file("plans.txt", &String::from_iter(entries));
    let member = Member::start(&format!(
        "attributes: {{plan: {{lookup: {{from: k, file: '{}'}}}}}}\nlimits:\n{RULE}, \
         match: request, tiers: {{by: plan, rates: {{pro: 9r/w}}}}}}\n",
        text(&list)
    ));
    member.wait_state("/state", "ready");
    let before = private_bytes(&member);
    let page = member.json("GET /usage?lookup=plan", 200);
    assert_eq!(page["usage"].as_array().unwrap().len(), 10_000);
    // The page's text alone takes more than this.
    wait_for("the page to be freed", || {
        private_bytes(&member) < before + 2 * MIB
    });
}

#[tokio::test]
async fn a_member_whose_tables_are_full_stays_within_the_stated_total() {
    let config = format!(
        "storage: {{table_bytes: 1m}}\nlog: {{denials: 0}}\nlimits:\n\
         {RULE}, notify: [100%], ban: 1h}}\n"
    );
    let member = Member::start_gossiping(&config);
    let mut client = member.client().await;
    // More keys than the counters, the bans and the history can hold. Each is denied once.
    for first in (0..56_000).step_by(200) {
        let keys = (first..first + 200).map(|n| descriptor(&[("k", &format!("{n:0>100}"))]));
        let call = request("d", keys.collect());
        for _ in 0..2 {
            client.should_rate_limit(call.clone()).await.unwrap();
        }
    }
    for page in ["/bans", "/history", "/metrics"] {
        assert_eq!(member.get(page).0, 200);
    }
    let snapshot = member.snapshot();
    assert!(snapshot["table"]["evicted_rows"].as_u64().unwrap() > 0);
    let pid = member.child.id();
    let peak = (status(pid, "VmHWM:").unwrap() - status(pid, "RssFile:").unwrap()) * 1_024;
    let stated = snapshot["memory"]["total_bytes"].as_u64().unwrap();
    println!("{} of {} MiB", peak / MIB, stated / MIB);
    // Most of the rest is for bursts of events, which a log that keeps up does not cause.
    assert!((stated / 10..stated).contains(&peak), "{peak} of {stated}");
}
