//! `pace: exact` in running members: parked calls, reports of responses, lapses and settings.

use futures_util::future::join_all;
use gabion_server::config::{Config, Variables};
use gabion_server::protocol::RateLimitService as _;
use gabion_server::snapshot;
use tokio::task::JoinHandle;

use crate::common::*;

/// Members wait for owners however busy the machine is.
const PATIENT: &str = "exact_timeout_min: 2m\njson_bind: 127.0.0.1:0\n";
const RULES: &str = "limits:
- {name: k, domain: d, rate: 5r/h, pace: exact, descriptors: [{key: k}]}
- {name: once, domain: d, rate: 1r/h, pace: exact, descriptors: [{key: once}]}
- {name: fast, domain: d, rate: 9r/h, pace: fast, descriptors: [{key: fast}]}
- {name: cost, domain: d, rate: 9r/h, pace: exact, overdraft: true, descriptors: [{key: cost}]}
- {name: login, domain: d, match: request, rate: 1r/h, pace: exact, descriptors: [{key: user}],
   charge: {after: response, status: [401]}}
";

/// Waits until `limiters` are exact on every member.
pub(crate) fn await_owners(members: &[Member], limiters: usize) {
    let is_exact = |member: &Member| {
        let exact = &member.snapshot()["exact"];
        let all = exact["limiters"].as_object().into_iter().flatten();
        all.filter(|(_, state)| state["reason"].is_null()).count() == limiters
            && exact["owners"].as_array().map(Vec::len) == Some(members.len())
    };
    wait_for("exact rules", || members.iter().all(is_exact));
}

fn exact_cluster<const N: usize>() -> [Member; N] {
    let members = cluster(&format!("{PATIENT}{RULES}"));
    await_owners(&members, 4);
    members
}

fn total(members: &[Member], pointer: &str) -> u64 {
    let own = |member: &Member| member.snapshot().pointer(pointer)?.as_u64();
    members.iter().map(|m| own(m).expect(pointer)).sum()
}

pub(crate) fn asked(members: &[Member]) -> u64 {
    total(members, "/exact/decisions/granted") + total(members, "/exact/decisions/denied")
}

/// Sends 24 calls at once, on one connection to each member. Returns how many were admitted.
fn burst(members: &[Member], text: &str) -> usize {
    block_on(async {
        let clients = join_all(members.iter().map(Member::client)).await;
        let calls = clients.into_iter().cycle().take(24);
        let calls = calls.map(|mut client| async move {
            let answer = client.should_rate_limit(call(text)).await.unwrap();
            usize::from(answer.get_ref().overall_code() == OK)
        });
        join_all(calls).await.into_iter().sum()
    })
}

// spec: exa-7
#[test]
fn a_burst_gets_the_limit_and_is_counted_once() {
    let members = exact_cluster::<3>();
    assert_eq!(burst(&members, "d k=a"), 5);
    let counts = |what: &str| -> u64 {
        let own = |member: &Member| member.counts("k")[what].as_u64().unwrap();
        members.iter().map(own).sum()
    };
    assert_eq!((counts("allowed"), counts("denied")), (5, 19));
    for (what, count) in [("allowed", 5), ("denied", 19), ("descriptors", 24)] {
        assert_eq!(total(&members, &format!("/decisions/{what}")), count);
    }
    all_see(&members, "d k=a", 0);
    let before = asked(&members);
    assert_eq!(burst(&members, "d k=a"), 0);
    assert_eq!(members[0].code("d fast=a"), OK);
    assert_eq!(asked(&members), before, "these needed no owner");

    let body = r#"{"domain": "d", "descriptors": [{"entries": [{"key": "k", "value": "b"}]}]}"#;
    let posts = members.iter().cycle().take(24);
    let posts =
        posts.map(|m| gabion_testkit::http::post(m.ports.get("json").unwrap(), "/json", body));
    let replies = block_on(join_all(posts)).into_iter().map(Result::unwrap);
    assert_eq!(replies.filter(|reply| reply.status == 200).count(), 5);
    assert!(asked(&members) >= before + 5);
}

// spec: exa-1
#[test]
fn a_limit_of_one_is_exact_and_explain_names_the_owner() {
    let members = exact_cluster::<3>();
    let explain = |member: &Member| {
        stdout(&[
            "explain",
            "--member",
            &member.admin.to_string(),
            "d",
            "once=a",
        ])
    };
    let texts = members.each_ref().map(explain);
    let owns = |text: &String| text.contains("owner: this member");
    let owner = texts.iter().position(owns).unwrap();
    let address = format!("owner: {} (node", members[owner].gossip.unwrap());
    for (at, text) in texts.iter().enumerate() {
        text.assert_contains("exact: yes");
        text.assert_contains("answer: OK");
        assert_eq!(text.contains(&address), at != owner, "{text}");
    }
    assert_eq!(burst(&members, "d once=a"), 1);
}

// spec: exa-10
#[test]
fn any_member_takes_the_report_of_a_response() {
    let members = exact_cluster::<2>();
    for _ in 0..3 {
        members[0].expect("d user=a", "login 1");
        members[1].hit("d user=a,status=200");
    }
    members[0].expect("d user=a", "login 1");
    members[1].hit("d user=a,status=401");
    assert_eq!(burst(&members, "d user=a"), 0);
}

// spec: pace-11
#[test]
fn a_small_limit_without_a_pace_holds_against_a_burst() {
    let rules = "limits: [{name: k, domain: d, by: k, rate: 5r/h}]";
    let members = cluster::<3>(&format!("{PATIENT}{rules}"));
    await_owners(&members, 1);
    assert_eq!(burst(&members, "d k=a"), 5);
}

// spec: pace-11, exa-10
#[tokio::test(flavor = "multi_thread")]
async fn by_default_an_attempt_is_held_only_for_a_caller_that_promises_its_status() {
    const PROMISED: &str = "d user=a gabion_will_report=status";
    let member = Member::start(&format!(
        "{PATIENT}limits:
- {{name: login, domain: d, by: user, rate: 1r/h, charge: {{after: response, status: [401]}}}}"
    ));
    let client = member.client().await;
    let code = async |text| park(&member, &client, text).await.await.unwrap();
    for _ in 0..3 {
        assert_eq!(code("d user=a").await, OK);
    }
    assert_eq!(code(PROMISED).await, OK);
    for (status, expected) in [("d user=a,status=200", OK), ("d user=a,status=401", OVER)] {
        let next = park(&member, &client, PROMISED).await;
        member.wait_state("/rules/0/queue/waiting", 1);
        code(status).await;
        assert_eq!(next.await.unwrap(), expected, "after {status}");
    }
}

#[tokio::test]
async fn the_tonic_service_asks_owners_and_the_synchronous_one_does_not() {
    let config = Config::parse("g", &format!("{PATIENT}{RULES}"), &Variables::default());
    let member = gabion_server::member::Member::start(config.unwrap()).unwrap();
    let service = member.service();
    let granted = || snapshot::of(&member)["exact"]["decisions"]["granted"].clone();
    // A member without peers asks only about attempts in flight.
    assert_eq!(service.answer(&call("d user=a")).overall_code(), OK);
    assert_eq!(granted(), 0);
    let answer = service.should_rate_limit(tonic::Request::new(call("d user=b")));
    assert_eq!(answer.await.unwrap().get_ref().overall_code(), OK);
    assert_eq!(granted(), 1);
}

/// Sends a call, and returns when the member has seen it.
async fn park(
    member: &Member,
    client: &RateLimitServiceClient<tonic::transport::Channel>,
    text: &str,
) -> JoinHandle<Code> {
    let seen = || member.snapshot()["decisions"]["descriptors"].as_u64();
    let before = seen();
    let mut client = client.clone();
    let request = call(text);
    let answer = tokio::spawn(async move {
        let answer = client.should_rate_limit(request).await.unwrap();
        answer.get_ref().overall_code()
    });
    wait_for(text, || seen() > before);
    answer
}

// spec: exa-10
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_parked_call_blocks_no_other_and_can_be_cancelled() {
    let member = Member::start(&format!("{PATIENT}{RULES}"));
    let client = member.client().await;
    assert_eq!(member.code("d user=a"), OK);
    let cancelled = park(&member, &client, "d user=a k=a").await;
    assert_eq!(park(&member, &client, "d fast=a").await.await.unwrap(), OK);
    cancelled.abort();
    member.log_line("cancelled");
    let next = park(&member, &client, "d user=a").await;
    member.hit("d user=a,status=200");
    assert_eq!(next.await.unwrap(), OK);
    assert_eq!(member.counts("login")["allowed"], 2);
    member.expect("d*5 k=a", "k 0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_overdraft_is_charged_although_its_call_is_cancelled() {
    let member = Member::start(&format!("{PATIENT}{RULES}"));
    assert_eq!(member.code("d user=a"), OK);
    let client = member.client().await;
    park(&member, &client, "d user=a cost=a*4").await.abort();
    member.log_line("cancelled");
    member.hit("d user=a,status=401");
    all_see([&member], "d cost=a", 5);
}

// spec: exa-10
#[test]
fn the_report_of_a_request_that_may_not_have_been_admitted_releases_nothing() {
    let member = Member::start(&format!("{PATIENT}{RULES}"));
    assert_eq!(member.code("d user=a,status="), OK);
    member.hit("d user=a,status=429");
    member.hit("d user=a,status=0");
    member.reload(&member.config().replace("2m", "100ms"));
    assert_eq!(member.code("d user=a"), OVER);
}

// spec: exa-9, exa-12
#[test]
fn a_stopped_owner_causes_lapses_until_it_is_replaced() {
    let [member, owner] = exact_cluster();
    let is_remote = |key: &u32| {
        let page = member.json(&format!("GET /explain?domain=d&descriptor=k%3D{key}"), 200);
        let mut rules = page["descriptors"][0]["rules"].as_array().unwrap().iter();
        rules.any(|rule| rule["exact"]["owner"]["address"].is_string())
    };
    let mut keys = (0..).filter(is_remote).map(|key| format!("d k={key}"));
    let first = keys.next().unwrap();
    let second = keys.next().unwrap();
    member.reload(&member.config().replace("exact_timeout_min: 2m", ""));
    owner.freeze();
    assert_eq!(member.code(&first), OK);
    assert_eq!(member.snapshot()["exact"]["decisions"]["timeout"], 1);
    member.log_line("exact_lapsed");
    member.reload(&format!("exact_timeout_min: 2m\n{}", member.config()));
    assert_eq!(member.admits(&second), 5);
    let decisions = &member.snapshot()["exact"]["decisions"];
    decisions.assert_fields("granted=5 timeout=1 no_owner=0");
}

// spec: exa-12
#[test]
fn a_peer_timeout_is_still_reported_after_the_peer_is_back() {
    let members = exact_cluster::<2>();
    let timeouts = || total(&members[..1], "/exact/peer_timeouts");
    let before = timeouts();
    members[1].freeze();
    wait_for("the timeout", || timeouts() > before);
    members[1].thaw();
    await_owners(&members, 4);
    members[0].log_line("exact_peer_timeout");
    assert!(members[0].metric("gabion_exact_peer_timeouts_total") >= 1.0);
}

const REFERENCE: &str = "domain: d
descriptors:
- {key: k, rate_limit: {unit: hour, requests_per_unit: 5}}
- {key: shadow, shadow_mode: true, rate_limit: {unit: hour, requests_per_unit: 1}}
";

#[test]
fn one_setting_makes_reference_limits_and_overrides_exact_and_keeps_their_counts() {
    let files = directory(&[("d.yaml", REFERENCE)]);
    let reference = format!("reference: {{directory: '{}', pace: fast}}", text(&files.0));
    let members = cluster::<3>(&format!("{PATIENT}{reference}\n"));
    for (text, left) in [("d k=a", 4), ("d k=a@3/HOUR", 2)] {
        members[0].hit(text);
        all_see(&members, text, left);
    }
    for member in &members {
        member.reload(&member.config().replace("pace: fast", "pace: exact"));
    }
    await_owners(&members, 1 + gabion_server::overrides::UNITS);
    assert_eq!(burst(&members, "d shadow=a"), 24);
    assert_eq!(asked(&members), 0);
    assert_eq!(burst(&members, "d k=a"), 4);
    assert_eq!(burst(&members, "d k=a@3/HOUR"), 2);
    assert!(total(&members, "/exact/decisions/granted") >= 6);
}

#[test]
fn the_environment_sets_the_pace_and_shadow_mode_keeps_overrides_local() {
    let files = directory(&[("d.yaml", REFERENCE)]);
    let config = format!(
        "{PORTS}{GOSSIP}reference: {{directory: '{}'}}",
        text(&files.0)
    );
    for (shadow, timeout_ms) in [("false", json!(120_000)), ("true", Value::Null)] {
        let variables = [
            ("GABION_REFERENCE_PACE", "exact"),
            ("GABION_EXACT_TIMEOUT_MIN", "2m"),
            ("GABION_REFERENCE_SHADOW_MODE", shadow),
        ];
        let member = Member::start_with(&config, &variables);
        assert_eq!(member.snapshot()["exact"]["timeout_ms"], timeout_ms);
    }
}

#[test]
fn the_default_wait_fits_into_envoys_default_timeout() {
    let member = Member::start(RULES);
    assert_eq!(member.snapshot()["exact"]["timeout_ms"], 15);
    member.reload(&format!("{PORTS}exact_timeout_max: 5ms\n{RULES}"));
    assert_eq!(member.snapshot()["exact"]["timeout_ms"], 5);
}

#[test]
fn check_shows_the_pace_and_rejects_bad_settings() {
    let files = directory(&[("d.yaml", REFERENCE)]);
    let reference = format!(
        "reference: {{directory: '{}', pace: exact}}",
        text(&files.0)
    );
    let scratch = Scratch::new();
    for config in [RULES, &reference] {
        let file = scratch.file("g.yaml", &format!("{PORTS}{config}"));
        let expanded = stdout(&["check", "--expand", text(&file)]);
        let exact = |config| check(config).unwrap().matches("pace=exact").count();
        assert!(exact(config) >= 2, "{config}");
        assert_eq!(exact(&expanded), exact(config), "{expanded}");
    }
    for (config, error) in [
        (
            &*reference.replace("exact}", "paced}"),
            "reference.pace: paced is not one of",
        ),
        ("limits: []\nexact_timeout_min: 0s", "exact_timeout_min"),
        (
            "limits: []\nexact_timeout_min: 2s\nexact_timeout_max: 1s",
            "exceeds exact_timeout_max",
        ),
    ] {
        check(config).unwrap_err().assert_contains(error);
    }
}

// spec: rel-1, rel-4, exa-18
#[test]
fn reloads_that_add_and_remove_rules_leave_the_others_exact_and_their_links_up() {
    let members = exact_cluster::<3>();
    let added = [
        "rate: 9r/h",
        "rate: 9r/h, pace: exact",
        "concurrency: 9",
        "rate: 9r/h, burst: 5",
    ];
    let peers_down =
        || Vec::from_iter(members.iter().map(|m| m.log().matches("peer down").count()));
    let sessions = || {
        Vec::from_iter(
            members
                .iter()
                .map(|m| m.snapshot()["gossip"]["session"].as_u64().unwrap()),
        )
    };
    let before = (peers_down(), sessions());
    let mut bursts = 0;
    std::thread::scope(|scope| {
        let reload = |member: &Member| {
            let plain = member.config();
            for options in added.iter().cycle().take(12) {
                let rule =
                    format!("- {{name: new, domain: d, descriptors: [{{key: n}}], {options}}}");
                member.reload(&plain.replace("limits:", &format!("limits:\n{rule}")));
                member.reload(&plain);
            }
        };
        let threads = members
            .each_ref()
            .map(|member| scope.spawn(move || reload(member)));
        while bursts < 3 || !threads.iter().all(|thread| thread.is_finished()) {
            assert_eq!(
                burst(&members, &format!("d k={bursts}")),
                5,
                "burst {bursts}"
            );
            members
                .iter()
                .for_each(|member| _ = member.hit(&format!("d fast={bursts}")));
            bursts += 1;
        }
    });
    for key in 0..bursts {
        all_see(&members, &format!("d fast={key}"), 6);
    }
    assert_eq!((peers_down(), sessions()), before);
    await_owners(&members, 4);
}

// spec: exa-14
#[test]
fn a_rule_is_exact_although_a_listed_peer_has_left_or_never_came() {
    let [mut leaving, first, second] = exact_cluster::<3>();
    let absent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    leaving.shut_down();
    let members = [first, second];
    for member in &members {
        let listed = member.scratch.read("peers");
        (member.scratch).replace(
            "peers",
            &format!("{listed}{}\n", absent.local_addr().unwrap()),
        );
    }
    let line = members[0].log_line("do not answer");
    assert!(line.contains("ERROR") && line.contains("(1 of 3"), "{line}");
    line.assert_contains(&absent.local_addr().unwrap().to_string());
    await_owners(&members, 4);
    assert_eq!(burst(&members, "d k=a"), 5);
}
