//! Several members on loopback that share their counts.

use crate::common::*;

const RULES: &str = "limits:\n- {name: ip, domain: edge, rate: 100r/d, descriptors: [{key: ip}]}\n\
                     - {name: few, domain: edge, rate: 5r/d, descriptors: [{key: few}]}\n";

#[test]
fn three_members_count_as_one() {
    let members = cluster::<3>(RULES);
    for (member, hits) in members.iter().zip([40, 30, 20]) {
        assert_eq!(member.code(&format!("edge*{hits} ip=a")), OK);
    }
    all_see(&members, "edge ip=a", 10);
    members[1].expect("edge*10 ip=a", "ip 0");
    all_see(&members, "edge ip=a", 0);
    assert!(members.iter().all(|m| m.code("edge ip=a") == OVER));
}

/// Each hit is replicated before the next, so the sum is exact. The simulator bounds the rest.
#[test]
fn a_rule_or_an_override_of_five_admits_five_in_all() {
    for (rules, call) in [(RULES, "edge few=x"), ("limits: []", "edge user=a@5/DAY")] {
        let members = cluster::<3>(rules);
        for (member, left) in members.iter().cycle().zip((0..5).rev()) {
            assert_eq!(member.code(call), OK);
            all_see(&members, call, left);
        }
        assert!(members.iter().all(|member| member.code(call) == OVER));
    }
}

/// Waits until a rule's reported over-admission bound satisfies `fits`.
fn bound_of(member: &Member, rule: usize, fits: impl Fn(u64) -> bool) -> u64 {
    until("the bound", || {
        let snapshot = member.snapshot();
        let over = &snapshot["rules"][rule]["over_admission"];
        over["bound_hits"].as_u64().filter(|hits| fits(*hits))
    })
}

#[test]
fn the_bound_is_small_while_links_are_up_and_a_limit_for_each_peer_that_is_not() {
    let mut members = Vec::from(cluster::<3>(RULES));
    // 1 % of 100 among 3 members, and of 5: one hit of each other member.
    for member in &members {
        assert_eq!(bound_of(member, 0, |hits| hits <= 2), 2);
        assert_eq!(bound_of(member, 1, |hits| hits <= 2), 2);
        let (_, page) = member.get("/metrics");
        let line = "gabion_rule_over_admission_bound_hits{domain=\"edge\",rule=\"ip\"} 2";
        assert!(page.contains(line), "{page}");
        assert!(page.contains("gabion_gossip_peers_unreachable 0"), "{page}");
        let stale = "gabion_rule_staleness_seconds{domain=\"edge\",rule=\"few\"} ";
        assert!(page.contains(stale), "{page}");
        let (_, output) = member.get("/explain?domain=edge&descriptor=ip=a");
        assert!(output.contains("\"bound_hits\":2"), "{output}");
    }
    let gone = members.remove(2);
    drop(gone);
    for member in &members {
        assert_eq!(bound_of(member, 0, |hits| hits > 100), 101);
        assert_eq!(bound_of(member, 1, |hits| hits > 5), 6);
        assert_eq!(member.snapshot()["gossip"]["unreachable_peers"], 1);
    }
    // Once discovery drops the dead member, it no longer adds to the bound.
    introduce(&members.iter().collect::<Vec<_>>());
    for member in &members {
        assert_eq!(bound_of(member, 0, |hits| hits < 100), 1);
    }
    // Another one joins.
    members.push(Member::start_gossiping(RULES));
    introduce(&members.iter().collect::<Vec<_>>());
    for member in &members {
        assert_eq!(bound_of(member, 0, |hits| hits == 2), 2);
    }
}

#[test]
fn the_same_rules_in_another_order_are_one_set_of_counters() {
    let turned = "limits:\n- {name: few, domain: edge, rate: 5r/d, descriptors: [{key: few}]}\n\
                  - {name: ip, domain: edge, rate: 100r/d, descriptors: [{key: ip}]}\n";
    let [a, b] = [RULES, turned].map(Member::start_gossiping);
    introduce(&[&a, &b]);
    assert_eq!(
        a.snapshot()["config"]["rules_fingerprint"],
        b.snapshot()["config"]["rules_fingerprint"]
    );
    a.hit("edge*60 ip=k");
    b.hit("edge*10 ip=k");
    all_see([&a, &b], "edge ip=k", 30);
}

#[test]
fn hits_before_and_after_a_restart_add_up_everywhere() {
    let [mut a, b] = cluster(RULES);
    b.hit("edge ip=k");
    a.hit("edge*40 ip=k");
    all_see([&b], "edge ip=k", 59);
    a.kill();
    let again = Member::start_gossiping(RULES);
    for (member, peer) in [(&again, &b), (&b, &again)] {
        member
            .scratch
            .replace("peers", &peer.gossip.unwrap().to_string());
    }
    again.wait_state("/gossip/peers/0/hears_us", true);
    again.hit("edge*5 ip=k");
    all_see([&b, &again], "edge ip=k", 54);
}

#[test]
fn members_of_another_cluster_do_not_share() {
    let a = Member::start_gossiping(RULES);
    let b = Member::start_gossiping_in("other", RULES);
    let all = format!("{}\n{}\n", a.gossip.unwrap(), b.gossip.unwrap());
    for member in [&a, &b] {
        member.scratch.replace("peers", &all);
    }
    for member in [&a, &b] {
        until("frames of the other arrive and are refused", || {
            let drops = member.snapshot()["gossip"]["node_counters"]["wrong_cluster"].clone();
            (drops.as_u64().unwrap() > 2).then_some(())
        });
        let peers = member.snapshot()["gossip"]["peers"]
            .as_array()
            .unwrap()
            .clone();
        assert!(peers.iter().all(|peer| peer["up"] == false), "{peers:?}");
        assert_eq!(member.code("edge*100 ip=k"), OK);
    }
}

#[test]
fn a_token_bucket_with_another_rate_is_a_difference() {
    let with = |rate| {
        let rule = "name: b, domain: d, burst: 20, descriptors: [{key: k}]";
        Member::start_gossiping(&format!("limits: [{{{rule}, rate: {rate}}}]\n"))
    };
    let members = ["10r/s", "1r/s"].map(with);
    introduce(&[&members[0], &members[1]]);
    for member in &members {
        let differences = || member.snapshot()["gossip"]["differences"].take();
        wait_for("the difference", || differences()[0].is_object());
        let unknown = member.snapshot()["gossip"]["peers"][0]["rules_not_here"].take();
        assert_eq!(unknown.as_array().map(Vec::len), Some(0));
    }
}

// spec: link-22
#[test]
fn a_peer_older_than_0_5_is_an_error_in_the_log_and_in_the_health() {
    let new = Member::start_gossiping(RULES);
    let old = Member::start_gossiping(RULES);
    let new_address = new.gossip.unwrap();
    let old_address = old.gossip.unwrap();
    let relay = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let relay_address = relay.local_addr().unwrap().to_string();
    // The relay gives one member's frames the version byte of release 0.1, and ends once both
    // members are silent.
    relay
        .set_read_timeout(Some(std::time::Duration::from_secs(30)))
        .unwrap();
    std::thread::spawn(move || {
        let mut frame = [0; 1_200];
        while let Ok((length, from)) = relay.recv_from(&mut frame) {
            let to = if from == old_address {
                frame[0] = 0x10;
                new_address
            } else {
                old_address
            };
            relay.send_to(&frame[..length], to).unwrap();
        }
    });
    for member in [&new, &old] {
        member.scratch.replace("peers", &relay_address);
    }
    let line = new.log_line("peers older than release 0.5.0");
    line.assert_contains("peers_outdated");
    line.assert_contains(&relay_address);
    let problem = until("the problem", || {
        let status = new.snapshot();
        status["gossip"]["problem"].as_str().map(str::to_owned)
    });
    problem.assert_contains("upgrade all members to 0.5.0 first");
    let state = new.json("GET /ui/state", 200);
    assert_eq!(state[0]["findings"]["errors"], serde_json::json!([problem]));
    assert_eq!(new.snapshot()["gossip"]["unreachable_peers"], 1);
}
