//! Reloads, rule options and the admin API. Rules are slow token buckets, so nothing refills.

use std::io::{Read as _, Seek as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gabion::{AdminService, Builder, Cluster, Limiter};
use gabion_testkit::Scratch;
use gabion_testkit::wait::{until, wait_for};
use serde_json::Value;
use tower_service::Service as _;

fn policy(rules: &[&str]) -> String {
    let rule = |rule| format!("- {{domain: d, rate: 1r/d, descriptors: [{{key: key}}], {rule}}}\n");
    format!("limits:\n{}", String::from_iter(rules.iter().map(rule)))
}

fn limiter(rules: &[&str]) -> Limiter {
    Limiter::builder(policy(rules)).build().unwrap()
}

fn metric(limiter: &Limiter, series: &str) -> u64 {
    let page = limiter.metrics();
    let value = page.lines().find_map(|line| line.strip_prefix(series));
    value.unwrap().trim().parse().unwrap()
}

#[test]
fn a_reload_keeps_counts_and_a_refused_one_changes_nothing() {
    let limiter = limiter(&["name: a, burst: 5, raw_body: old"]);
    let held = limiter.check_n(&[("key", "k")], 6);
    assert_eq!(limiter.check_key("k").remaining(), Some(4));

    let wider = policy(&["name: new, burst: 50", "name: a, burst: 8, raw_body: new"]);
    limiter.reload(wider).unwrap();
    assert_eq!(limiter.check_key("k").remaining(), Some(6));
    assert_eq!(held.denial().unwrap().body.as_deref(), Some("old"));

    let error = limiter.reload(policy(&["name: a, brust: 1"])).unwrap_err();
    assert!(error.to_string().contains("policy:2"), "{error}");
    assert!(limiter.reload_file("absent.yaml").is_err());
    assert_eq!(limiter.check_key("k").remaining(), Some(5));

    limiter.reload(policy(&["name: new, burst: 50"])).unwrap();
    assert_eq!(limiter.check_key("k").remaining(), Some(47));
    limiter.reload(policy(&["name: a, burst: 8"])).unwrap();
    assert_eq!(limiter.check_key("k").remaining(), Some(4), "it returns");
    let reloads = |result| format!("gabion_config_reloads_total{{result=\"{result}\"}}");
    assert_eq!(
        ["done", "refused"].map(|r| metric(&limiter, &reloads(r))),
        [3, 2]
    );
}

#[test]
fn checks_on_many_threads_lose_no_hit_to_reloads() {
    let a = "name: a, burst: 20000";
    let b = "name: b, burst: 24000";
    let policy = |rules: &[&str]| policy(rules).replace("1r/d", "60r/d");
    let limiter = Limiter::builder(policy(&[a])).build().unwrap();
    let done = AtomicBool::new(false);
    let check = || {
        (0..10_000)
            .filter(|_| limiter.check_key("k").is_allowed())
            .count()
    };
    let allowed: usize = std::thread::scope(|scope| {
        scope.spawn(|| {
            for rules in [&[b, a][..], &[a], &[a, b]].into_iter().cycle() {
                limiter.reload(policy(rules)).unwrap();
                if done.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        let counts = [(); 3].map(|()| scope.spawn(check)).map(|t| t.join());
        done.store(true, Ordering::Relaxed);
        counts.into_iter().map(Result::unwrap).sum()
    });
    // A busy machine can stop a check for longer than a reload waits. That is counted.
    let races = metric(&limiter, "gabion_fail_open_total{cause=\"reload_race\"}");
    let excess = allowed.checked_sub(20_000).unwrap() as u64;
    assert!(excess <= 3 * races, "{excess} too many in {races} races");
    let counts = limiter.counts("a").unwrap();
    assert_eq!(counts.allowed + counts.denied, 30_000);
}

#[test]
fn a_cluster_member_keeps_sharing_after_a_reload() {
    let member = |peer: Option<std::net::SocketAddr>| {
        let mut cluster = Cluster::new(([127, 0, 0, 1], 0).into());
        cluster.peers.listed.extend(peer.map(Into::into));
        let builder = Limiter::builder(policy(&["name: a, burst: 9"]));
        builder.cluster(cluster).build().unwrap()
    };
    let first = member(None);
    let second = member(Some(until("a socket", || first.gossip_addr())));
    let left = |limiter: &Limiter| limiter.check_n(&[("key", "k")], 0).remaining();
    assert!(first.check_n(&[("key", "k")], 4).is_allowed());
    wait_for("the counts", || left(&second) == Some(5));

    let rules = ["name: b, burst: 99", "name: a, burst: 9"];
    second.reload(policy(&rules)).unwrap();
    assert_eq!(second.check_key("k").remaining(), Some(4));
    wait_for("the new hit", || left(&first) == Some(4));
    assert!(first.check_key("k").is_allowed());
    wait_for("the peer's hit", || left(&second) == Some(3));
}

/// One attribute under one rule needs no selection, and a list of descriptors always does.
#[test]
fn the_fast_path_answers_and_counts_as_the_general_one() {
    for rules in [
        &["name: a, burst: 7"][..],
        &["name: a, burst: 9", "name: b, burst: 4"],
        &["name: a, burst: 9", "name: b, burst: 4, mode: dry_run"],
    ] {
        let both = limiter(rules);
        let general = limiter(rules);
        for step in 0..400_usize {
            let key = "k".repeat(step * step % 23);
            let name = if step % 17 == 0 { "other" } else { "key" };
            let slow = |limiter| Limiter::check_descriptors(limiter, &[&[(name, &key)]], 1);
            let found = match step % 3 {
                0 => slow(&both),
                _ => both.check(&[(name, &key)]),
            };
            let [found, expected] = [found, slow(&general)]
                .map(|d| (d.is_allowed(), d.rule(), d.remaining(), d.would_deny()));
            assert_eq!(found, expected, "{rules:?}, step {step}");
        }
        assert_eq!(both.counts("a"), general.counts("a"));
        assert_eq!(both.counts("b"), general.counts("b"));
        for decision in ["allowed", "denied"] {
            let series = format!("gabion_requests_total{{decision=\"{decision}\"}}");
            assert_eq!(metric(&both, &series), metric(&general, &series));
        }
    }
}

#[test]
fn a_cost_above_an_enforced_limit_never_fits() {
    let limiter = limiter(&["name: a, burst: 5", "name: b, burst: 1, mode: dry_run"]);
    let outcomes = [6, 5, 5].map(|hits| limiter.check_n(&[("key", "k")], hits));
    let outcomes = outcomes.map(|decision| (decision.is_allowed(), decision.never_fits()));
    assert_eq!(outcomes, [(false, true), (true, false), (false, false)]);
}

// spec: rule-20
#[test]
fn an_unlimited_rule_exempts_only_while_its_flag_is_on() {
    let vip = "name: vip, domain: d, mode: unlimited, descriptors: [{key: key, value: v}]";
    for (test, flag, exempt) in [
        ("if", "on", true),
        ("if", "off", false),
        ("unless", "on", false),
    ] {
        let all = policy(&["name: all, burst: 1"]);
        let text = format!("flags: {{f: {{default: {flag}}}}}\n{all}- {{{vip}, {test}_flag: f}}");
        let limiter = Limiter::builder(text).build().unwrap();
        let verdicts = [(); 2].map(|()| limiter.check_key("v").is_allowed());
        assert_eq!(verdicts, [true, exempt], "{test}_flag, {flag}");
    }
}

#[test]
fn delay_spaces_the_requests_after_the_first_few() {
    let limiter = limiter(&["name: a, burst: 4, delay: 1"]);
    let days = |_| {
        let decision = limiter.check_key("k");
        let delay = decision.delay().map(|d| d.as_secs().div_ceil(86_400));
        (decision.is_allowed(), delay)
    };
    let expected = [
        (true, None),
        (true, None),
        (true, Some(1)),
        (true, Some(2)),
        (false, None),
    ];
    assert_eq!([0; 5].map(days), expected);
}

#[test]
fn a_delay_names_its_own_rule_and_not_the_one_nearest_its_limit() {
    let limiter = limiter(&["name: tight, burst: 3", "name: slow, burst: 9, delay: 0"]);
    let [first, second] = [0; 2].map(|_| limiter.check_key("k"));
    assert_eq!((first.delayed_by(), second.rule()), (None, Some("tight")));
    assert_eq!(second.delayed_by(), Some("slow"));
}

#[test]
fn a_rule_with_log_writes_its_denials_with_the_key_as_text() {
    let policy = policy(&["name: a, burst: 1, log: {message: slow down, fields: [user]}"]);
    let limiter = Limiter::builder(policy.replace("key: key", "key: user"));
    let limiter = limiter.build().unwrap();
    let user = [("user", "a\n\u{202e}")];
    let disk = Scratch::new();
    let file = Arc::new(std::fs::File::create_new(disk.0.join("log")).unwrap());
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(Arc::clone(&file));
    tracing::subscriber::with_default(subscriber.finish(), || {
        assert!(limiter.check(&user).is_allowed());
        assert!(!limiter.check(&user).is_allowed());
    });
    let mut log = String::new();
    (&*file).rewind().unwrap();
    (&*file).read_to_string(&mut log).unwrap();
    assert_eq!(log.lines().count(), 1, "{log}");
    for part in [
        "slow down",
        r#"shown="[[\"user\""#,
        r"user=a\\x0a\\xe2\\x80\\xae",
        "event=\"denied\"",
    ] {
        assert!(log.contains(part), "{log}");
    }
}

async fn call(admin: &mut AdminService, line: &str, token: &str) -> (u16, Value) {
    let (method, uri) = line.split_once(' ').unwrap();
    let request = http::Request::builder().method(method).uri(uri);
    let request = request.header("authorization", format!("Bearer {token}"));
    let response = admin.call(request.body(()).unwrap()).await.unwrap();
    let body = serde_json::from_str(response.body()).unwrap_or_default();
    (response.status().as_u16(), body)
}

// spec: ban-15, ban-16
#[tokio::test]
async fn the_admin_api_names_a_client_only_to_a_reader_with_the_token() {
    let disk = Scratch::new();
    let token = "0123456789abcdef";
    let builder = Limiter::builder(policy(&["name: a, burst: 1"]));
    let limiter = builder.sample_keys().show_credentials().build().unwrap();
    assert!(limiter.check_key("ann").is_allowed() && !limiter.check_key("ann").is_allowed());
    let admin = limiter.admin().token_file(disk.file("token", token));
    let admin = &mut admin.unwrap();
    for (given, expected) in [("", "id=#"), (token, "key=ann")] {
        let (_, page) = call(admin, "GET /denied", given).await;
        let key = page["rules"][0]["keys"][0]["key"].as_str().unwrap();
        assert!(key.starts_with(expected), "{key}");
    }
}

#[test]
fn a_command_does_its_work_off_the_serving_thread() {
    let disk = Scratch::new();
    let token = "0123456789abcdef0123456789abcdef";
    let file = disk.file("policy.yaml", &policy(&["name: a, burst: 9"]));
    let limiter = Builder::from_file(&file).unwrap().build().unwrap();
    let admin = &mut limiter
        .admin()
        .token_file(disk.file("token", token))
        .unwrap();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let tokio = builder
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    let (release, released) = std::sync::mpsc::channel::<()>();
    tokio.spawn_blocking(move || released.recv());
    let ban = call(admin, "POST /ban?limiter=a&entry=key=k&for=1h", token);
    let request = async {
        assert!(limiter.check_key("k").is_allowed());
        drop(release);
    };
    let ((status, _), ()) = tokio.block_on(async { tokio::join!(ban, request) });
    assert_eq!(status, 200);
    assert!(!limiter.check_key("k").is_allowed());
}

// spec: ban-22
#[tokio::test]
async fn a_member_that_has_left_confirms_no_ban() {
    let disk = Scratch::new();
    let token = "0123456789abcdef0123456789abcdef";
    let builder = Limiter::builder(policy(&["name: a, burst: 9"]));
    let limiter = builder.state_file(disk.0.join("state")).build().unwrap();
    let admin = &mut limiter
        .admin()
        .token_file(disk.file("token", token))
        .unwrap();
    let ban = |key| format!("POST /ban?limiter=a&entry=key={key}&for=1h");
    assert_eq!(call(admin, &ban("early"), token).await.0, 200);
    assert!(limiter.shutdown(std::time::Duration::from_secs(60)));
    assert_eq!(call(admin, &ban("late"), token).await.0, 503);
}

#[tokio::test]
async fn the_admin_api_explains_resets_and_reloads() {
    let disk = Scratch::new();
    let token = "0123456789abcdef0123456789abcdef";
    let file = disk.0.join("policy.yaml");
    let token_file = disk.0.join("token");
    std::fs::write(&file, policy(&["name: a, burst: 2"])).unwrap();
    std::fs::write(&token_file, token).unwrap();
    let limiter = Builder::from_file(&file)
        .unwrap()
        .sample_keys()
        .build()
        .unwrap();
    let admin = &mut limiter.admin().token_file(token_file).unwrap();
    let allowed = || {
        (0..200)
            .filter(|_| limiter.check_key("k").is_allowed())
            .count()
    };
    assert_eq!(allowed(), 2);

    let (_, explained) = call(admin, "GET /explain?domain=d&descriptor=key=k", "").await;
    assert_eq!(explained["answer"]["code"], "OVER_LIMIT");
    let (_, rules) = call(admin, "GET /rules", "").await;
    assert_eq!(rules[0]["counts"]["denied"], 198);
    let (_, keys) = call(admin, "GET /keys", token).await;
    assert!(keys.to_string().contains("key=k"), "{keys}");

    let reset = "POST /reset?limiter=a&entry=key=k";
    assert_eq!(call(admin, reset, "wrong").await.0, 401);
    assert_eq!(call(admin, reset, token).await.0, 200);
    assert_eq!(allowed(), 2);

    std::fs::write(&file, policy(&["name: a, burst: 5"])).unwrap();
    assert_eq!(call(admin, "POST /reload", token).await.0, 200);
    assert_eq!(allowed(), 3);
    std::fs::write(&file, "limits: [").unwrap();
    assert_eq!(call(admin, "POST /reload", token).await.0, 409);
    assert_eq!(call(admin, "GET /readyz", "").await.0, 200);
}

// spec: srv-1
#[test]
fn a_console_below_a_prefix_lists_the_keys_of_a_peer() {
    let cluster = || Cluster::new("127.0.0.1:0".parse().unwrap());
    let builder = || Limiter::builder(policy(&["name: a, burst: 64"]));
    let serving = builder().sample_keys().cluster(cluster()).build().unwrap();
    let mut joined = cluster();
    let address = until("an address", || serving.gossip_addr()).to_string();
    joined.peers.listed.push(address.parse().unwrap());
    let asked = builder().cluster(joined).build().unwrap();
    assert!((0..64).all(|_| serving.check_key("elsewhere").is_allowed()));
    let disk = Scratch::new();
    let token = "0123456789abcdef";
    let admin = asked.admin().token_file(disk.file("token", token));
    let mut router = axum::Router::new().nest_service("/ops", admin.unwrap());
    let mut get = |path| {
        let request = http::Request::get(path).header("gabion-token", token);
        let request = request.body(axum::body::Body::empty());
        gabion_testkit::wait::block_on(async {
            let body = router.call(request.unwrap()).await.unwrap().into_body();
            let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            String::from_utf8(bytes.into()).unwrap()
        })
    };
    assert!(get("/ops/ui/").contains("<title>Gabion</title>"));
    wait_for("the key", || get("/ops/ui/state").contains("key=elsewhere"));
    wait_for("the peer's totals", || {
        let traffic = get("/ops/ui/traffic?range=1h");
        traffic.contains("\"totals\":[64,0,0,0]") && traffic.contains("Rust library")
    });
}
