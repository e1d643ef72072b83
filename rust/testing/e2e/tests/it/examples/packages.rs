//! The package registries example on both adapters, with its feature flag on and off.

use std::sync::atomic::{AtomicUsize, Ordering};

use gabion_envoy_e2e::doors::{Cluster, Doors, until, wire};

use crate::examples::common::{denied_by, name, packages, statuses};
use crate::examples::sharing::{Adapter, assert_shared};

const FLAG: &str = "virtual_registries_skip_authenticated_throttles";
const MAVEN: &str =
    "GET /api/v4/virtual_registries/packages/maven/42/com/example/app/1.0/app-1.0.pom";
const NPM: &str = "GET /api/v4/virtual_registries/packages/npm/42/@example/app";
const API: &str = "GET /api/v4/projects";
const GENERAL: &str = "throttle_authenticated_api";
const DEDICATED: &str = "virtual_registries_endpoints_api_limit";

/// Low limits that do not reset during a test.
const SMALL: [(&str, &str); 4] = [
    ("rate: 2000r/m", "rate: 5r/d"),
    ("rate: 16000r/m\n  window: 15s", "rate: 8r/d"),
    ("rate: 10r/m", "rate: 3r/d"),
    ("rate: 500r/m", "rate: 4r/d"),
];

fn small(cluster: Cluster, more: &[(&str, &str)]) -> Doors {
    packages(cluster, &[&SMALL[..], more].concat())
}

/// The same with the flag on by default.
fn small_on(more: &[(&str, &str)]) -> Doors {
    small(
        Cluster::Apart,
        &[&[("default: off", "default: on")], more].concat(),
    )
}

fn user(name: &str) -> [(&str, &str); 2] {
    [("X-User", name), ("X-Forwarded-For", "203.0.113.50")]
}

/// A general limit of 5.
#[test]
fn flag_off_the_sixth_request_is_denied_and_flag_on_none_is_by_that_rule() {
    let five = [("rate: 2000r/m", "rate: 5r/d")];
    let off = packages(Cluster::Apart, &five);
    assert_eq!(statuses(&off, 5, MAVEN, &user("ann")), [200; 5]);
    let until_midnight = || 86_400 - std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() % 86_400;
    let most = until_midnight() + 1;
    let sixth = off.both(MAVEN, &user("ann"));
    assert_eq!((sixth.status, name(&sixth).as_str()), (429, GENERAL));
    let wait = sixth.number("retry-after");
    assert!((until_midnight() - 1..=most).contains(&wait), "{sixth:?}");
    assert_eq!(sixth.body, "Retry later\n");
    let on = packages(
        Cluster::Apart,
        &[&five[..], &[("default: off", "default: on")]].concat(),
    );
    assert_eq!(statuses(&on, 40, MAVEN, &user("ann")), [200; 40]);
    assert_eq!(statuses(&on, 40, NPM, &user("ann")), [200; 40]);
    // The same user elsewhere.
    assert_eq!(statuses(&on, 5, API, &user("ann")), [200; 5]);
}

#[test]
fn flag_on_package_paths_skip_the_general_throttle_and_the_plan_caps() {
    // A plan cap of 6, between the general 5 and the dedicated 8.
    let cap = [("ultimate: 25000r/h", "ultimate: 6r/h")];
    let off = small(Cluster::Apart, &cap);
    let ultimate = [("X-User", "ann"), ("X-Plan", "ultimate")];
    let denied = denied_by_rule(&off, MAVEN, &ultimate);
    assert_eq!(denied, (5, GENERAL.to_owned()));
    let on = small_on(&cap);
    assert_eq!(
        denied_by_rule(&on, MAVEN, &ultimate),
        (8, DEDICATED.to_owned())
    );
    // Package requests left the general limit untouched.
    assert_eq!(denied_by_rule(&on, API, &ultimate), (5, GENERAL.to_owned()));
}

/// How many requests pass, and the rule that denies the next.
fn denied_by_rule(doors: &Doors, line: &str, headers: &[(&str, &str)]) -> (usize, String) {
    for passed in 0..100 {
        let answer = doors.both(line, headers);
        if answer.status == 429 {
            return (passed, name(&answer));
        }
    }
    panic!("{line}: 100 passed");
}

/// One rule for all plans.
#[test]
fn plan_caps_are_by_the_users_plan() {
    let doors = packages(
        Cluster::Apart,
        &[
            ("rate: 5000r/h\n", "rate: 2r/d\n"),
            (
                "{free: 5000r/h, premium: 15000r/h, ultimate: 25000r/h}",
                "{free: 3r/d, premium: 4r/d, ultimate: 6r/d}",
            ),
        ],
    );
    for (user, plan, limit) in [
        ("ann", "free", 3),
        ("bea", "premium", 4),
        ("cora", "ultimate", 6),
        ("dora", "unheard-of", 2),
        ("eve", "", 2),
    ] {
        let headers = [("X-User", user), ("X-Plan", plan)];
        let denied = denied_by_rule(&doors, API, &headers);
        assert_eq!(denied, (limit, "plan_caps".to_owned()), "{plan}");
    }
    // An upgrade applies at once, because all plans share one counter.
    let upgraded = [("X-User", "ann"), ("X-Plan", "ultimate")];
    assert_eq!(statuses(&doors, 4, API, &upgraded), [200, 200, 200, 429]);
}

#[test]
fn flag_on_protected_paths_still_count_package_paths() {
    let login = "PUT /api/v4/virtual_registries/packages/npm/42/-/user/org.couchdb.user:ann";
    for doors in [small(Cluster::Apart, &[]), small_on(&[])] {
        let denied = denied_by_rule(&doors, login, &user("ann"));
        assert_eq!(denied, (3, "throttle_protected_paths".to_owned()));
        // The key is the address, so another path or user shares the counter. Other methods are not
        // counted.
        let sign_in = "POST /users/sign_in";
        assert_eq!(
            denied_by(&doors, sign_in, &user("bea")),
            "throttle_protected_paths"
        );
        assert_eq!(
            denied_by(&doors, "GET /users/sign_in", &user("bea")),
            "passed"
        );
    }
}

#[test]
fn flag_on_the_dedicated_limit_counts_unknown_ids_and_failed_logins() {
    let doors = small_on(&[]);
    for (client, answer, line) in [
        ("203.0.113.1", "401", MAVEN),
        (
            "203.0.113.2",
            "404",
            "GET /api/v4/virtual_registries/packages/maven/9999/x",
        ),
        ("203.0.113.3", "200", NPM),
    ] {
        let headers = [("X-Forwarded-For", client), ("X-Answer", answer)];
        let denied = denied_by_rule(&doors, line, &headers);
        assert_eq!(denied, (8, DEDICATED.to_owned()), "{line}");
    }
}

#[test]
fn flag_off_the_dedicated_limit_counts_only_what_passed_both() {
    let many = [("rate: 5r/d", "rate: 1000r/d")];
    let doors = small(Cluster::Apart, &many);
    for proxy in [doors.nginx, doors.envoy] {
        let ask = |answer: &str| {
            let headers = [("X-User", "ann"), ("X-Answer", answer)];
            wire::ask(proxy, MAVEN, &headers).unwrap()
        };
        for answer in ["401", "403", "404", "422", "500"] {
            for _ in 0..5 {
                assert_eq!(ask(answer).status.to_string(), answer);
            }
        }
        // The charge follows the response, so the count lags slightly.
        let mut passed = 0;
        let denied = until("the limit of valid requests", || {
            let answer = ask("200");
            passed += u32::from(answer.status == 200);
            Ok((answer.status == 429).then_some(answer))
        });
        assert_eq!(name(&denied.unwrap()), DEDICATED);
        assert!((8..=16).contains(&passed), "{passed}");
        // A denied request never reaches the upstream.
        assert_eq!(ask("401").status, 429);
    }
}

/// All effects together, at both adapters, by one reload of the one file.
#[test]
fn a_reload_flips_all_effects_at_both_adapters() {
    let mut doors = small(Cluster::Apart, &[]);
    assert_eq!(
        denied_by_rule(&doors, MAVEN, &user("ann")),
        (5, GENERAL.to_owned())
    );
    doors
        .reload(&|text| text.replace("default: off", "default: on"))
        .unwrap();
    // The dedicated counter is the same under either flag value, so it has the five earlier hits.
    assert_eq!(
        denied_by_rule(&doors, MAVEN, &user("ann")),
        (3, DEDICATED.to_owned())
    );
    assert_eq!(denied_by(&doors, API, &user("ann")), GENERAL);
    doors
        .reload(&|text| text.replace("default: on", "default: off"))
        .unwrap();
    assert_eq!(doors.both(MAVEN, &user("ann")).status, 429);
}

#[test]
fn a_post_flips_the_flag_at_both_adapters_for_all_or_for_a_share() {
    let doors = small(Cluster::Joined, &[("rate: 8r/d", "rate: 100000r/d")]);
    let flag = |value: &str| {
        let answer = doors.admin(&format!("POST /flags/{FLAG}?value={value}"));
        let answer = answer.unwrap();
        assert_eq!(answer.status, 200, "{answer:?}");
        assert!(answer.body.contains("cluster"), "{answer:?}");
    };
    // With the general limit exhausted, a package request passes only if the flag is on.
    until("the general limit", || {
        Ok((doors.either(API, &user("ann")).status == 429).then_some(()))
    })
    .unwrap();
    let passes = |proxy, client: &str| {
        let headers = [("X-User", "ann"), ("X-Forwarded-For", client)];
        wire::ask(proxy, MAVEN, &headers).unwrap().status == 200
    };
    let all_are = |on: bool| {
        until("the flag at both doors", || {
            let seen = [doors.nginx, doors.envoy].map(|proxy| passes(proxy, "203.0.113.50"));
            Ok((seen == [on, on]).then_some(()))
        })
        .unwrap();
    };
    all_are(false);
    flag("on");
    all_are(true);
    flag("off");
    all_are(false);
    flag("30%25");
    // A share of addresses: the same ones at both adapters.
    let clients: Vec<String> = (0..100).map(|n| format!("198.51.100.{n}")).collect();
    let share = until("a share at both doors", || {
        let seen = |proxy| -> Vec<bool> { clients.iter().map(|c| passes(proxy, c)).collect() };
        let (nginx, envoy) = (seen(doors.nginx), seen(doors.envoy));
        let share = nginx.iter().filter(|on| **on).count();
        Ok((nginx == envoy && share > 0).then_some(share))
    });
    let share = share.unwrap();
    assert!((15..=45).contains(&share), "{share} of 100 at 30 %");
    // The flag appears in the status output.
    assert!(doors.admin("GET /snapshot").unwrap().body.contains(FLAG));
    assert!(doors.admin("GET /metrics").unwrap().body.contains(FLAG));
    assert!(doors.nginx_status().unwrap().to_string().contains(FLAG));
}

#[test]
fn internal_api_and_health_paths_stay_throttled_whatever_the_flag() {
    for doors in [small(Cluster::Apart, &[]), small_on(&[])] {
        for (name, line) in [
            ("ann", "GET /api/v4/internal/allowed"),
            ("bea", "GET /-/health"),
            ("cora", "GET /-/readiness"),
        ] {
            let denied = denied_by_rule(&doors, line, &user(name));
            assert_eq!(denied, (5, GENERAL.to_owned()), "{line}");
        }
    }
}

#[test]
fn the_unauthenticated_throttle_skips_virtual_registries_whatever_the_flag() {
    for (doors, dedicated) in [(small(Cluster::Apart, &[]), false), (small_on(&[]), true)] {
        let client = [("X-Forwarded-For", "203.0.113.50"), ("X-Answer", "401")];
        let seen = statuses(&doors, 9, MAVEN, &client);
        assert_eq!(seen[..8], [401; 8]);
        assert_eq!(seen[8], if dedicated { 429 } else { 401 });
        let denied = denied_by_rule(&doors, API, &client);
        assert_eq!(denied, (4, "throttle_unauthenticated".to_owned()));
    }
}

#[test]
fn container_paths_are_not_package_paths() {
    let doors = small_on(&[]);
    for (name, line) in [
        (
            "ann",
            "GET /v2/virtual_registries/container/42/library/alpine/manifests/latest",
        ),
        (
            "bea",
            "GET /v2/acme/dependency_proxy/containers/alpine/manifests/latest",
        ),
        (
            "cora",
            "GET /api/v4/virtual_registries/container/registries/42",
        ),
    ] {
        let denied = denied_by_rule(&doors, line, &user(name));
        assert_eq!(denied, (5, GENERAL.to_owned()), "{line}");
    }
}

#[test]
fn unknown_and_missing_groups_share_one_bucket_of_an_address() {
    let doors = small_on(&[]);
    let mut passed = 0;
    for id in 0..200 {
        let line = format!("GET /api/v4/virtual_registries/packages/maven/9{id:03}/x");
        passed += usize::from(doors.both(&line, &user("ann")).status == 200);
    }
    assert_eq!(passed, 8);
    let missing = "GET /api/v4/virtual_registries/packages/maven";
    assert_eq!(denied_by(&doors, missing, &user("ann")), DEDICATED);
    let rules = doors.json(&format!("/rules?rule={DEDICATED}")).unwrap();
    assert_eq!(rules[0]["live_keys"], 1, "{rules}");
    // Known groups have their own, and ids of one group one together.
    assert_eq!(statuses(&doors, 4, MAVEN, &user("ann")), [200; 4]);
    let sibling = MAVEN.replace("/42/", "/43/");
    assert_eq!(
        statuses(&doors, 5, &sibling, &user("ann")),
        [200, 200, 200, 200, 429]
    );
    assert_eq!(
        denied_by(&doors, &MAVEN.replace("/42/", "/7/"), &user("ann")),
        "passed"
    );
    // Another address is another bucket.
    assert_eq!(
        denied_by(&doors, missing, &[("X-Forwarded-For", "203.0.113.60")]),
        "passed"
    );
}

/// Dry run first, its headroom read from metrics, then enforced.
#[test]
fn the_dedicated_limit_is_rolled_out_in_dry_run() {
    let dry = [("rate: 8r/d", "rate: 8r/d\n  mode: dry_run")];
    let on = [("default: off", "default: on")];
    let mut doors = small(Cluster::Apart, &[&dry[..], &on].concat());
    // In a dry run, nginx sends no rate-limit headers while gabiond reports its count.
    for proxy in [doors.nginx, doors.envoy] {
        for _ in 0..12 {
            assert_eq!(wire::ask(proxy, MAVEN, &user("ann")).unwrap().status, 200);
        }
    }
    let metric = |name: &str| {
        let page = doors.admin("GET /metrics").unwrap().body;
        let label = format!("rule=\"{DEDICATED}\"");
        let line = page
            .lines()
            .find(|line| line.starts_with(&format!("{name}{{")) && line.contains(&label));
        let line = line.unwrap_or_else(|| panic!("no {name} in {page}"));
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    // The metrics that the guide recommends: would-be denials, and requests near the limit.
    assert_eq!(metric("gabion_rule_dry_run_denied_total"), 4.0);
    assert_eq!(metric("gabion_rule_limit_hits"), 8.0);
    assert!(metric("gabion_rule_near_limit_total") >= 1.0);
    assert_eq!(metric("gabion_rule_denied_total"), 0.0);
    doors
        .reload(&|text| text.replace("\n  mode: dry_run", ""))
        .unwrap();
    // Hits from the dry run still count.
    assert_eq!(denied_by(&doors, MAVEN, &user("ann")), DEDICATED);
}

/// Ten jobs as one user. A tenth of the shipped limits.
#[test]
fn ten_jobs_as_one_user() {
    let scaled = [
        ("rate: 2000r/m", "rate: 200r/d"),
        ("rate: 16000r/m\n  window: 15s", "rate: 400r/d"),
    ];
    let off = packages(Cluster::Apart, &scaled);
    let on = packages(
        Cluster::Apart,
        &[&scaled[..], &[("default: off", "default: on")]].concat(),
    );
    for proxy in [off.nginx, off.envoy] {
        assert_eq!(ten_jobs(proxy, 50), (200, 300, 0));
    }
    for proxy in [on.nginx, on.envoy] {
        assert_eq!(ten_jobs(proxy, 50), (400, 0, 100));
    }
}

/// Ten clients send `each` requests; how many pass, and how many each limit denies.
fn ten_jobs(proxy: std::net::SocketAddr, each: usize) -> (usize, usize, usize) {
    let (general, dedicated, passed) = Default::default();
    let counts: [&AtomicUsize; 3] = [&general, &dedicated, &passed];
    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(move || {
                let mut job = wire::Connection::open(proxy, [127, 0, 0, 1].into()).unwrap();
                for _ in 0..each {
                    let answer = job.ask(MAVEN, &user("ci")).unwrap();
                    let which = match (answer.status, name(&answer).as_str()) {
                        (429, GENERAL) => 0,
                        (429, DEDICATED) => 1,
                        (200, _) => 2,
                        other => panic!("{other:?}"),
                    };
                    counts[which].fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    let [general, dedicated, passed] = counts.map(|count| count.load(Ordering::Relaxed));
    (passed, general, dedicated)
}

#[test]
fn both_adapters_share_the_dedicated_count() {
    let doors = small(
        Cluster::Joined,
        &[
            ("rate: 8r/d", "rate: 100r/d"),
            ("default: off", "default: on"),
        ],
    );
    let path = MAVEN.trim_start_matches("GET ");
    let query = format!("domain=edge&descriptor=path={path},method=GET,peer=127.0.0.1,user=ann");
    assert_shared(Adapter::both(&doors), 100, &query, |to| {
        wire::ask(to, MAVEN, &[("X-User", "ann")]).unwrap()
    });
}

#[test]
fn explain_shows_what_the_flag_does() {
    let off = small(Cluster::Apart, &[]);
    let on = small_on(&[]);
    let path = "/api/v4/virtual_registries/packages/maven/42/x";
    let request = format!("path={path},method=GET,peer=127.0.0.1,user=ann");
    let explain = |doors: &Doors| {
        let output = doors.gabiond(&["explain", "edge", &request]).unwrap();
        let text = crate::examples::common::printed(&output);
        println!("{text}");
        text
    };
    let (off, on) = (explain(&off), explain(&on));
    for rule in [GENERAL, DEDICATED, "plan_caps", "throttle_protected_paths"] {
        assert!(off.contains(rule) && on.contains(rule), "{rule}");
    }
    assert!(off.contains(FLAG), "{off}");
    assert!(on.contains("replace"), "{on}");
}
