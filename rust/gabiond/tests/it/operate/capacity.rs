//! Memory, evictions, large policies, and the agreement of `check` with start-up.

use crate::common::*;
use gabion_rule::parse_size_bytes;
use gabion_server::config::{Config, Variables};
use gabion_table::SubSpec;

const PER_ADDRESS: &str =
    "limits:\n- {name: ip, domain: d, rate: 2r/h, descriptors: [{key: ip}]}\n";

/// A per-address rule, and a rule for each of `count` tenants.
fn tenants(count: usize) -> String {
    let rule = |n| {
        format!("- {{name: t{n}, domain: d, rate: 2r/h, descriptors: [{{key: t, value: t{n}}}]}}\n")
    };
    PER_ADDRESS.to_owned() + &(0..count).map(rule).collect::<String>()
}

/// The alphanumeric word that follows `start` in `text`.
fn after<'t>(text: &'t str, start: &str) -> &'t str {
    let (_, rest) = text.split_once(start).expect(start);
    rest.split(|c: char| !c.is_alphanumeric()).next().unwrap()
}

/// The total that `check` states, in bytes.
fn stated(config: &str) -> u64 {
    let output = check(config).unwrap();
    after(&output, "\nmemory: ").parse::<u64>().unwrap() << 20
}

#[test]
fn check_and_snapshot_state_one_total_that_follows_the_table_size() {
    let config = |storage| format!("{PER_ADDRESS}{GOSSIP}storage: {{{storage}}}\n");
    let member = Member::start(&config("table_bytes: 1m"));
    let memory = || member.snapshot()["memory"].clone();
    let small = memory();
    let total = small["total_bytes"].as_u64().unwrap();
    assert_eq!(
        total.next_multiple_of(1 << 20),
        stated(&config("table_bytes: 1m"))
    );
    assert!(total < 90 << 20, "{small}");
    assert!(stated(&config("table_bytes: 1m, max_cells: 4000000")) > total + (200 << 20));

    member.reload(&(config("table_bytes: 8Mi") + PORTS));
    assert_eq!(memory()["table_bytes"], 8 << 20);
    assert!(memory()["gossip_bytes"].as_u64() > small["gossip_bytes"].as_u64());
}

/// A large policy with a sliding window, which has the largest cell budget.
fn demanding_policy() -> String {
    tenants(1_000) + "- {name: s, domain: d, rate: 9r/h, bucket: 1m, descriptors: [{key: s}]}\n"
}

/// The memory limit of a manifest's first container.
fn memory_limit(manifest: &str) -> u64 {
    let words = manifest.replace('{', " ");
    let words = words.split_whitespace().collect::<Vec<_>>().join(" ");
    parse_size_bytes(after(&words, "limits: memory: ")).unwrap()
}

#[test]
fn the_memory_limits_of_gabionds_manifests_cover_the_stated_total() {
    for path in [
        "helm/gabion/values.yaml",
        "helm/gabion/ci/production-values.yaml",
        "kubernetes/base/gabion.yaml",
    ] {
        let manifest = source(&format!("deploy/{path}"));
        assert!(!manifest.contains("max_cells:"), "{path}");
        let policy = demanding_policy();
        let table = after(&manifest, "table_bytes: ");
        let total = stated(&format!(
            "{policy}{GOSSIP}storage: {{table_bytes: {table}}}"
        ));
        assert!(
            total <= memory_limit(&manifest),
            "{path} needs {} MiB",
            total >> 20
        );
    }
}

#[test]
fn the_memory_limits_of_nginxs_manifests_cover_the_stated_total() {
    const NGINX_ITSELF: u64 = 32 << 20;
    let policy = Config::parse("policy", &demanding_policy(), &Variables::default()).unwrap();
    let rules: Vec<_> = policy.rules.rules().iter().map(SubSpec::least).collect();
    for (directory, name) in [("nginx", "nginx"), ("overlays/nginx-sidecar", "app")] {
        let conf = source(&format!("deploy/kubernetes/{directory}/nginx.conf"));
        assert!(!conf.contains("max_cells"), "{directory}");
        let zone = parse_size_bytes(after(&conf, "zone=gabion:")).unwrap();
        let mut tunables = gabion_node::Tunables::default();
        gabion_driver::size_tunables(&mut tunables, zone, &rules, None);
        // A reload briefly holds a second zone.
        let total = gabion_driver::memory_bound(zone, &rules, &tunables) + zone + NGINX_ITSELF;
        let limit = memory_limit(&source(&format!(
            "deploy/kubernetes/{directory}/{name}.yaml"
        )));
        assert!(total <= limit, "{directory} needs {} MiB", total >> 20);
    }
}

#[tokio::test]
async fn evicting_live_counts_is_logged_with_the_remedy() {
    let member = Member::start(&format!("{PER_ADDRESS}storage: {{table_bytes: 64k}}\n"));
    let keys = (0..3_000).map(|n| descriptor(&[("ip", &n.to_string())]));
    member.evaluate(request("d", keys.collect())).await;
    let line = member.log_line("evicted");
    line.assert_contains_all(&["WARN", "storage.table_bytes"]);
    assert!(member.snapshot()["table"]["evicted_rows"].as_u64().unwrap() > 0);
}

#[test]
fn check_refuses_what_start_up_refuses_in_the_same_words() {
    let scratch = Scratch::new();
    let socket = format!("unix:{}/s", text(&scratch.0));
    for (config, reason) in [
        (
            format!("{PORTS}storage: {{table_bytes: 64k}}\n{}", tenants(5_000)),
            "storage.table_bytes: 65536 bytes are too small: 5001 rules need",
        ),
        (
            format!("envoy_bind: {socket}\nadmin_bind: {socket}\nlimits: []"),
            "beside envoy_bind",
        ),
    ] {
        let file = scratch.file("g.yaml", &config);
        let checked = failure(&["check", text(&file)]);
        let started = failure(&[text(&file)]);
        assert!(
            started.contains(reason) && checked.ends_with(&started),
            "{checked}{started}"
        );
    }
}

#[test]
fn idle_rules_leave_the_table_to_a_busy_one() {
    let member = in_process(&tenants(1_000));
    let ask = |n: u32| request("d", vec![descriptor(&[("ip", &(n % 5_000).to_string())])]);
    let answers = (0..15_000).map(|n| member.service().answer(&ask(n)).overall_code());
    assert_eq!(answers.filter(|code| *code == Code::Ok).count(), 10_000);
}

#[test]
fn fifty_thousand_rules_are_served_at_default_settings() {
    let member = Member::start(&(tenants(49_999) + GOSSIP));
    assert_eq!(member.admits("d t=t49998"), 2);
    let metrics = member.get("/metrics").1;
    assert!(metrics.contains("\ngabion_rules 50000\n") && metrics.len() < 1 << 20);
    let explained = member.get("/explain?domain=d&descriptor=t=t49998").1;
    let explained = &serde_json::from_str::<Value>(&explained).unwrap()["descriptors"][0];
    assert_eq!(explained["rules"][1_000]["verdict"], "denies");
    assert_eq!(explained["rules_omitted"], 48_999);
}

#[test]
fn a_file_for_each_of_many_tenants_is_read_and_every_one_is_watched() {
    const TENANTS: usize = 6_000;
    let files = Scratch::new();
    let tenant = |n: usize, limit: u32| {
        let limit = format!("rate_limit: {{unit: hour, requests_per_unit: {limit}}}");
        format!("domain: t{n}\ndescriptors: [{{key: k, {limit}}}]\n")
    };
    for n in 0..TENANTS {
        files.file(&format!("{n}.yaml"), &tenant(n, 2));
    }
    let member = Member::start(&format!("reference: {{directory: {:?}}}\n", files.0));
    assert_eq!(member.admits("t0 k=a"), 2);
    let last = std::fs::read_dir(&files.0)
        .unwrap()
        .last()
        .unwrap()
        .unwrap()
        .path();
    let n = last.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    std::fs::write(last, tenant(n, 7)).unwrap();
    wait_for("the change", || member.left(&format!("t{n} k=b*0")) == 7);
}

#[test]
fn fifty_thousand_tenants_keep_their_limit_overrides() {
    let member = in_process(PER_ADDRESS);
    let codes = (0..100_000).map(|n| member.code(&format!("d tenant={}@1/HOUR", n % 50_000)));
    assert_eq!(codes.filter(|code| *code == OK).count(), 50_000);
}

#[test]
fn the_sizing_page_gives_the_totals_that_check_states() {
    let page = source("docs/operations/sizing.md").replace(',', "");
    let totals = |table: &str, option: &str| {
        let rule = PER_ADDRESS.replace("]}", &format!("]{option}}}"));
        [(", state_file: off", ""), ("", ""), ("", GOSSIP)].map(|(storage, gossip)| {
            let storage = format!("storage: {{table_bytes: {table}{storage}}}\n");
            stated(&format!("{rule}{storage}{gossip}")) >> 20
        })
    };
    for table in ["16m", "96m", "1g"] {
        let [unsaved, alone, gossiping] = totals(table, "");
        page.assert_contains(&format!(" | {unsaved} | {alone} | {gossiping} |"));
    }
    let plain = totals("16m", "");
    for (name, value) in [("ban", "1h"), ("notify", "[80%]")] {
        let all = totals("16m", &format!(", {name}: {value}"));
        let [alone, gossiping] = [0, 2].map(|at| all[at] - plain[at]);
        page.assert_contains(&format!("| `{name}` | {alone} | {gossiping} |"));
    }
}

fn bucket_of_1000_keys(options: &str) -> String {
    format!(
        "limits:
- {{name: r, domain: d, match: request, descriptors: [{{key: user}}], rate: 2r/d, burst: 2,
   cardinality: 1000, {options}}}\n"
    )
}

// spec: adm-36
#[test]
fn a_bucket_with_plans_holds_as_many_keys_as_its_cardinality() {
    for plans in ["tiers: {by: plan, rates: {pro: 4r/d}}", "limit_from: plan"] {
        let member = in_process(&bucket_of_1000_keys(plans));
        let admitted = |users: u32| {
            let codes = (0..4 * users).map(|n| member.code(&format!("d user={}", n % users)));
            codes.filter(|code| *code == OK).count()
        };
        assert_eq!(admitted(1_000), 2_000, "{plans}");
        // It is still a cap: these keys evict each other.
        assert!(admitted(3_000) > 4_000, "{plans}");
    }
}

#[test]
fn plans_do_not_raise_the_table_size_that_a_cardinality_requires() {
    let sized = |options, bytes: &str| {
        let storage = format!("storage: {{table_bytes: {bytes}, override_cardinality: 0}}");
        check(&(bucket_of_1000_keys(options) + &storage))
    };
    let refusal = sized("mode: enforce", "64k").unwrap_err();
    let need = after(&refusal, "cardinalities need ");
    sized("limit_from: plan", need).unwrap();
    let refusal = sized("limit_from: plan", "64k").unwrap_err();
    assert_eq!(after(&refusal, "cardinalities need "), need);
}
