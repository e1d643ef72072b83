//! Seeded random policies and requests get the same answers from both modules, gabiond and the
//! library.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use gabion::{Families, Limiter};
use gabion_envoy_e2e::doors::{Answer, Cluster, Doors, Programs, compare, wire};
use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster, listener, module_filter, route};
use gabion_testkit::port;
use gabion_testkit::wait::block_on;
use serde_json::json;

struct Random(u64);

impl Random {
    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        items[(self.0 >> 33) as usize % items.len()]
    }

    fn policy(&mut self) -> (Vec<String>, String) {
        let rules = Vec::from_iter((0..self.pick(&[2, 3, 5, 9])).map(|at| self.rule(at)));
        let text = format!(
            "flags: {{half: {{default: 50%}}}}\nlimits:\n{}",
            rules.concat()
        );
        (rules, text)
    }

    fn rule(&mut self, index: usize) -> String {
        let limit = self.pick(&[2, 3, 5, 8, 20, 100]);
        // Each bucket has its own refill time, days from any other, so timing breaks no tie.
        let rate = match self.pick(&[0, 0, 1, 2]) {
            0 => format!("{limit}r/d"),
            1 => format!("{limit}r/d, tiers: {{by: plan, rates: {{pro: 12r/d}}}}"),
            _ => format!("1r/{}d, burst: {}", 3 + 2 * index, limit.min(20)),
        };
        let key = self.pick(&[
            "{key: user}",
            "{key: user}, {key: path}",
            "{key: user, fallback: nobody}, {key: method}",
            "{key: plan, value: pro}",
        ]);
        let options = [
            self.pick(&[
                "",
                "",
                "only_if: [{path: '/a/*'}],",
                "except_if: [{plan: pro}],",
                "if_flag: half,",
            ]),
            self.pick(&[
                "",
                "",
                "",
                "",
                "mode: dry_run,",
                "mode: dry_run,",
                "mode: disabled,",
                "mode: deny,",
            ]),
            self.pick(&[
                "",
                "",
                "",
                "",
                "last: true,",
                if index > 0 { "replaces: [r0]," } else { "" },
            ]),
            self.pick(&[
                "",
                if rate.contains("burst") {
                    ""
                } else {
                    "overdraft: true,"
                },
            ]),
            self.pick(&["", "", "", "ban: 20d,", "ban: 25d, ban_after: 3,"]),
        ];
        format!(
            "- {{name: r{index}, domain: edge, match: request, rate: {rate}, descriptors: [{key}], \
             {} raw_body: r{index}, raw_body_type: text/plain}}\n",
            options.join(" ")
        )
    }
}

/// The samples of the counters that decisions raise. Only nginx counts delays.
fn counts(metrics: &str) -> BTreeSet<&str> {
    let wanted = |line: &&str| {
        let name = line.split(['{', ' ']).next().unwrap();
        let of_rule = name.starts_with("gabion_rule_") && name.ends_with("_total");
        of_rule && name != "gabion_rule_requests_total" && !name.ends_with("_delayed_total")
            || ["gabion_requests_total", "gabion_fail_open_total"].contains(&name)
    };
    metrics.lines().filter(wanted).collect()
}

fn adapters(policy: &str) -> Doors {
    let change = |name: &str, text: String| match name {
        "policy.yaml" => policy.to_owned(),
        "nginx.conf" => text.replace("gabion_status;", "gabion_status prometheus;"),
        // Without Envoy's second call, after the response, which gabiond counts as a request.
        "envoy.yaml" => {
            let (head, rest) = text.split_once("  - apply_on_stream_done").unwrap();
            format!("{head}{}", &rest[rest.find("routes:").unwrap()..])
        }
        _ => text,
    };
    Doors::start(
        Programs::find().unwrap(),
        "virtual-registries",
        Cluster::Apart,
        &change,
    )
    .unwrap()
}

/// Envoy with the module, and the address of its admin API.
fn module(doors: &Doors, policy: &str) -> (Envoy, SocketAddr) {
    let (dir, admin) = (doors.folder().join("module"), port::reserve().unwrap());
    let yaml = format!(
        "admin_bind: {admin}\ngossip: {{bind: '127.0.0.1:0', cluster_id: edge}}\n\
         response_headers: [always, all]\n\
         bind: {{user: {{header: x-user}}, plan: {{header: x-plan}}}}\n{policy}"
    );
    let listener = listener(
        ANY_PORT,
        &[module_filter(&yaml)],
        &[route("/", "")],
        json!({}),
    );
    let upstream = cluster("upstream", doors.upstream.address(), false);
    let config = format!("{:#}", bootstrap(&[listener], &[upstream]));
    std::fs::create_dir(&dir).unwrap();
    let program = envoy::find().unwrap();
    (
        block_on(envoy::start_text(&program, &dir, &config, &[])).unwrap(),
        admin,
    )
}

fn answer(limiter: &Limiter, attributes: &[(&str, &str)]) -> Answer {
    let decision = limiter.check(attributes);
    let mut headers = vec![("content-type".to_owned(), "text/plain".to_owned())];
    decision.headers(Families::ALL, |name, value| {
        headers.push((name.to_lowercase(), String::from_utf8_lossy(value).into()));
    });
    Answer {
        status: if decision.is_allowed() { 200 } else { 429 },
        headers,
        body: decision
            .denial()
            .and_then(|denial| denial.body.clone())
            .unwrap_or_default(),
    }
}

#[test]
fn random_policies_give_equal_verdicts_headers_and_counts() {
    let (long, mut seen) = ("x".repeat(5_000), BTreeSet::new());
    let seeds = std::env::var("GABION_PARITY_SEEDS").map_or(8, |seeds| seeds.parse().unwrap());
    for seed in 1..=seeds {
        let mut random = Random(seed);
        let (rules, policy) = random.policy();
        println!("seed {seed}\n{policy}");
        let doors = adapters(&policy);
        let (module, module_admin) = module(&doors, &policy);
        // The same cluster id, and so the same keys for the partial flag, but no peers.
        let mut cluster = gabion::Cluster::new(([127, 0, 0, 1], 0).into());
        cluster.id = gabion::ClusterId::parse("edge").unwrap();
        let limiter = Limiter::builder(policy).cluster(cluster).build().unwrap();
        let start = Instant::now();
        for _ in 0..100 {
            let (method, path) = (
                random.pick(&["GET", "DELETE"]),
                random.pick(&["/a/1", "/a/1?q", "/a/2", "/b"]),
            );
            let (user, plan) = (
                random.pick(&["", "ann", "bob", "cy", &long]),
                random.pick(&["", "free", "pro"]),
            );
            let (line, headers) = (
                format!("{method} {path}"),
                [("x-user", user), ("x-plan", plan)],
            );
            let served = doors.both(&line, &headers);
            let attributes = [
                ("method", method),
                ("path", path),
                ("user", user),
                ("plan", plan),
            ];
            let inside_envoy = wire::ask(module.listener, &line, &headers).unwrap();
            for other in [answer(&limiter, &attributes), inside_envoy] {
                compare::same_within(&served, &other, start.elapsed().as_secs()).unwrap();
            }
            let shown = served.header("ratelimit-name");
            let rule = shown.map(|name| &rules[name[1..].parse::<usize>().unwrap()]);
            assert!(
                !rule.is_some_and(|rule| rule.contains("dry_run")),
                "{served:?}"
            );
            seen.insert((served.status, shown.is_some()));
        }
        let gabiond = doors.admin("GET /metrics").unwrap().body;
        let mut expected = counts(&gabiond);
        expected.retain(|line| !line.contains("(overrides)"));
        assert!(expected.len() > 4 * rules.len(), "{gabiond}");
        for (to, page) in [(doors.nginx, "GET /gabion"), (module_admin, "GET /metrics")] {
            assert_eq!(counts(&wire::ask(to, page, &[]).unwrap().body), expected);
        }
        assert_eq!(counts(&limiter.metrics()), expected);
    }
    assert_eq!(seen, [(200, false), (200, true), (429, true)].into());
}
