//! Rules and zones that a reload removes, and that return with their counts.

use crate::common::server::*;
use crate::http::Connection;

/// The declaration and the use of a limit of 100, by its name.
fn limit(name: &str) -> [String; 2] {
    let rule = |words| {
        [
            // An owner would not follow the frozen clock.
            format!("gabion_limit_rule {name} $arg_k pace=fast {words};"),
            format!("gabion_limit {name};"),
        ]
    };
    match name {
        "bucket" => rule("rate=1r/d burst=100"),
        "zoned" => rule("rate=100r/w zone=own; gabion_limit_zone zone=own:64k"),
        "req" => [
            "gabion_limit_req_zone $arg_k zone=req:64k rate=1r/m;".to_owned(),
            "gabion_limit_req zone=req burst=99 nodelay;".to_owned(),
        ],
        _ => rule("rate=100r/w"),
    }
}

fn config(head: &str, names: &[&str]) -> String {
    let declared = String::from_iter(names.iter().map(|name| limit(name)[0].clone()));
    let location = |name: &&str| format!("location /{name} {{ {} empty_gif; }}", limit(name)[1]);
    let locations = String::from_iter(names.iter().map(location));
    let admin = "location /admin/ { gabion_admin token_file=token; }";
    site(
        &format!("{head} {declared} gabion_headers x;"),
        &(locations + admin),
    )
}

fn start(http: &str) -> Nginx {
    let folder = Folder::new();
    folder.write("token", "0123456789abcdef");
    Nginx::start_in(folder, "1", http)
}

const ALL: [&str; 4] = ["window", "bucket", "zoned", "req"];

#[test]
fn a_rule_is_right_at_its_first_request_after_any_absence() {
    for head in ["", "gabion_gossip_bind 127.0.0.1:0;"] {
        // Nothing refills while the clock is frozen.
        let site = crate::common::clock::Frozen::start(
            "1",
            &config(head, &[]).replace(" token_file=token", ""),
        );
        let nginx = &site.nginx;
        nginx.folder.write("token", "0123456789abcdef");
        let mut hits = std::collections::BTreeMap::new();
        for names in [
            &ALL[..],
            &ALL[1..],
            &["other", "req"],
            &ALL,
            &[],
            &[],
            &ALL[..2],
            &["other"],
            &ALL,
        ] {
            nginx.reload(&config(head, names));
            for name in names {
                let hits = hits.entry(name).and_modify(|hits| *hits += 1).or_insert(1);
                assert_eq!(
                    nginx.left(&format!("/{name}?k=x")),
                    100 - *hits,
                    "{name} of {names:?}"
                );
            }
            let shown = nginx.get("/state").body + &nginx.get("/metrics").body;
            for (name, text) in [
                ("zoned", "\"own\""),
                ("req", "\"req\""),
                ("window", "\"window\""),
            ] {
                assert_eq!(
                    shown.contains(text),
                    names.contains(&name),
                    "{name} of {names:?}"
                );
            }
        }
    }
}

#[test]
fn a_removed_rule_keeps_its_reset_and_learns_the_hits_of_peers() {
    let a = udp_port();
    let b = udp_port();
    let [here, there] = [(a, b), (b, a)].map(|(own, peer)| {
        format!("gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{peer};")
    });
    let names = ["window", "bucket"];
    let one = start(&config(&here, &names));
    let two = start(&config(&there, &names));
    one.statuses("/window?k=x", 7);
    let token = "Authorization: Bearer 0123456789abcdef\r\n";
    let reset = Connection::open(one.port)
        .unwrap()
        .request("POST /admin/reset?limiter=window", token);
    assert_eq!(reset.unwrap().status, 200);
    wait_for("the reset", || {
        two.state()["gossip"]["node_counters"]["registers"] == 1
    });
    let session = || one.state()["gossip"]["session"].as_u64();
    let before = session();
    one.reload(&config(&here, &[]));
    wait_for("the next driver", || {
        session() > before && one.state()["gossip"]["unreachable_peers"] == 0
    });
    for name in names {
        two.statuses(&format!("/{name}?k=x"), 30);
    }
    // The peer hands its counts over as it leaves, so they can come from nowhere else later.
    signal_to(two.master_pid(), "QUIT");
    wait_for("its exit", || !two.folder.0.join("nginx.pid").exists());
    one.reload(&config(&here, &names));
    assert_eq!(names.map(|name| one.left(&format!("/{name}?k=x"))), [69; 2]);
}

#[test]
fn removed_rules_take_no_space_from_configured_ones() {
    // Each set of rules nearly fills the zone.
    let of = |set: usize| {
        let rule = |n| format!("gabion_limit_rule r{set}_{n} $arg_k rate=9r/w cardinality=40;");
        limited(&String::from_iter((0..120).map(rule)), &format!("r{set}_0"))
            .replace("z:1m", "z:64k")
    };
    let nginx = Nginx::start("1", &of(0));
    for (step, set) in [1, 2, 3, 4, 1, 2].into_iter().enumerate() {
        nginx.reload(&of(set));
        assert_eq!(nginx.left("/?k=x"), if step < 4 { 8 } else { 7 });
    }
    assert_eq!(nginx.errors(), "");
}
