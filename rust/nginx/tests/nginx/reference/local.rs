//! How much of a rule other instances see: nothing if it is `local`, or enough for its least burst.

use crate::common::server::*;
use crate::http::Connection;

fn pair(http: &str) -> [Nginx; 2] {
    let a = udp_port();
    let b = udp_port();
    [(a, b, "local"), (b, a, "")].map(|(own, peer, local)| {
        let gossip = format!("gabion_gossip_bind 127.0.0.1:{own}; gabion_peers 127.0.0.1:{peer};");
        let folder = Folder::new();
        folder.write("token", "0123456789abcdef");
        folder.write(
            "rules.yaml",
            "limits: [{name: file, domain: d, rate: 9r/w, descriptors: [{key: uri}]}]",
        );
        Nginx::start_in(folder, "1", &(gossip + &http.replace("HERE", local)))
    })
}

#[test]
fn local_rules_and_zones_count_on_one_instance_only() {
    let names = ["rule", "zone", "bucket", "file", "half"];
    let location = |name| format!("location /{name} {{ gabion_limit {name}; empty_gif; }}");
    let http = site(
        "gabion_limit_zone zone=own:1m local; gabion_rules_file rules.yaml;
         gabion_limit_rule shared $uri rate=100r/w; gabion_limit_rule rule $uri rate=9r/w local;
         gabion_limit_rule zone $uri rate=9r/w zone=own; gabion_limit_rule file local;
         gabion_limit_rule bucket $uri rate=1r/w burst=9 local; gabion_headers on;
         gabion_limit_rule half $uri rate=9r/w HERE;
         gabion_limit_req_zone $uri zone=req:1m rate=1r/m local;",
        &(names.map(location).concat()
            + &location("shared")
            + "location /req { gabion_limit_req zone=req burst=3 nodelay; empty_gif; }
               location /admin/ { gabion_admin token_file=token; }"),
    );
    let [one, two] = pair(&http);
    for (nginx, other, shared) in [(&one, &two, "/shared/1"), (&two, &one, "/shared/2")] {
        for name in names {
            assert_eq!(
                [(); 4].map(|()| nginx.left(&format!("/{name}"))),
                [8, 7, 6, 5],
                "{name}"
            );
        }
        assert_eq!(nginx.statuses("/req", 5), [200, 200, 200, 200, 503]);
        // Once these later hits have arrived, so would the others have.
        nginx.statuses(shared, 20);
        other.wait_for_remaining(shared, 80);
    }
    assert_eq!(names.map(|name| one.left(&format!("/{name}"))), [4; 5]);
    wait_for("a bound in the status", || {
        !one.state()["zones"][1]["rules"][0]["over_admission"].is_null()
    });
    let rule = &one.state()["zones"][1]["rules"][0];
    assert_eq!(
        (&rule["local"], &rule["over_admission"]["bound_hits"]),
        (&true.into(), &0.into())
    );
    for name in ["rule", "bucket"] {
        let line = format!("POST /admin/reset?limiter={name}&entry=uri=/{name}");
        let token = "Authorization: Bearer 0123456789abcdef\r\n";
        let response = Connection::open(one.port)
            .unwrap()
            .request(&line, token)
            .unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        assert_eq!(one.left(&format!("/{name}")), 8, "{response:?}");
    }
}

#[test]
fn local_is_refused_where_it_contradicts_another_word() {
    refused(
        &site("gabion_limit_rule r $uri rate=9r/s pace=exact local;", ""),
        "remove pace=",
    );
    refused(
        "gabion_limit_req_zone $uri zone=z:1m rate=1r/s sync local;",
        "[sync | local]",
    );
    refused("gabion_limit_zone zone=z:1m locale;", "[local]");
}

#[test]
fn the_smallest_burst_of_a_zone_sets_its_accuracy() {
    let http = site(
        "gabion_limit_req_zone $remote_addr zone=alone:1m rate=10r/s;
         gabion_limit_req_zone $remote_addr zone=mixed:1m rate=10r/s;",
        "location /alone { gabion_limit_req zone=alone burst=5; }
         location /unused { gabion_limit_req zone=mixed burst=6000; }
         location /mixed { gabion_limit_req zone=mixed burst=5; }",
    );
    let [one, _two] = pair(&http);
    wait_for("equal bounds", || {
        let state = one.state();
        let bound = |zone: usize| &state["zones"][zone]["rules"][0]["over_admission"]["bound_hits"];
        state["gossip"]["unreachable_peers"] == 0 && bound(1).is_u64() && bound(1) == bound(2)
    });
}
