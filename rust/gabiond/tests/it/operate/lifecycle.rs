//! The process life cycle: start-up and its errors, ports, probes and draining.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use crate::common::*;
use gabion_server::protocol::SERVICE_NAME;
use gabion_testkit::retry_after_stall;
use rustix::process::{Resource, getrlimit, setrlimit};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const RULES: &str = "limits:\n- {name: ip, domain: edge, rate: 3r/d, descriptors: [{key: ip}]}\n";
/// Timeouts beyond the deadline of any test: a process that waits for one fails the test.
const LONG_DRAIN: &str = "drain_timeout: 10m\nserver: {handshake_timeout: 10m}\n";

#[test]
fn check_prints_the_location_of_an_error_and_exits_with_one() {
    check(RULES).unwrap().assert_contains("ok, 1 rule");
    let error = check("limits:\n- {nam: x}\n").unwrap_err();
    error.assert_contains("g.yaml:2:4: limits[0].nam: unknown key; did you mean name?");
}

#[test]
fn missing_empty_unreadable_and_strange_files_are_named() {
    let scratch = Scratch::new();
    let empty = scratch.file("empty.yaml", "");
    let binary = scratch.0.join("binary.yaml");
    std::fs::write(&binary, b"\x7fELF\x00\x01\xff").unwrap();
    let missing = scratch.0.join("missing.yaml");
    for (path, word) in [
        (text(&missing), "cannot be read"),
        (text(&empty), "the file is empty"),
        (text(&scratch.0), "this is a directory"),
        (text(&binary), "not UTF-8"),
        ("/dev/null", "a device, pipe or socket"),
    ] {
        for arguments in [&[path][..], &["--config", path], &["check", path]] {
            let stderr = failure(arguments);
            assert!(
                stderr.contains(word) && stderr.contains(path),
                "{path}: {stderr}"
            );
        }
    }
}

#[test]
fn start_up_exits_with_one_if_a_port_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap();
    let scratch = Scratch::new();
    for (envoy, admin, setting) in [
        (addr.to_string(), "off".to_owned(), "envoy_bind"),
        ("127.0.0.1:0".into(), addr.to_string(), "admin_bind"),
    ] {
        let config = format!("envoy_bind: '{envoy}'\nadmin_bind: '{admin}'\n{RULES}");
        let file = scratch.file("taken.yaml", &config);
        let stderr = failure(&[text(&file)]);
        stderr.assert_contains_all(&[setting, &addr.to_string()]);
    }
}

#[test]
fn a_gossip_port_in_use_is_logged_and_retried_while_requests_are_served() {
    let taken = UdpSocket::bind(gabion_testkit::port::reserve().unwrap()).unwrap();
    let addr = taken.local_addr().unwrap();
    let gossip = format!("gossip: {{bind: '{addr}', cluster_id: test}}\n");
    let member = Member::start(&format!("{gossip}{RULES}"));
    assert_eq!(member.gossip, None);
    let answer = member.hit("edge ip=a");
    assert_eq!(answer.overall_code(), Code::Ok);
    member
        .log()
        .assert_contains("the gossip port cannot be bound");
    drop(taken);
    member.wait_state("/gossip/bound", addr.to_string());
}

#[test]
fn with_no_reachable_peer_a_member_is_ready_within_seconds() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let peer = silent.local_addr().unwrap();
    let discovery = format!("discovery: {{static: ['{peer}']}}\n");
    retry_after_stall(|| {
        let start = Instant::now();
        let member = Member::start_with(&format!("{PORTS}{GOSSIP}{discovery}{RULES}"), &[]);
        assert_eq!(member.get("/healthz"), (200, "ok\n".into()));
        let serving = Instant::now();
        wait_for("it is ready", || {
            let answer = member.get("/readyz");
            if answer.0 != 200 {
                assert_eq!(answer, (503, "starting\n".into()));
            }
            answer.0 == 200
        });
        assert!(start.elapsed() >= Duration::from_secs(5), "ready too early");
        match serving.elapsed() {
            took if took < Duration::from_secs(7) => Ok(()),
            took => Err(format!("ready only after {took:?}")),
        }
    });
}

#[test]
fn the_admin_port_serves_probes_and_the_snapshot() {
    let member = Member::start(RULES);
    assert_eq!(member.get("/healthz"), (200, "ok\n".into()));
    assert_eq!(member.get("/readyz"), (200, "ready\n".into()));
    assert_eq!(member.get("/nothing").0, 404);
    assert!(member.get("/").1.contains("/snapshot"));
    let snapshot = member.snapshot();
    assert_eq!(snapshot["state"], "ready");
    assert_eq!(snapshot["addresses"]["envoy"], member.envoy.to_string());
    assert_eq!(snapshot["rules"][0]["limit"], 3);
    assert!(snapshot["rules"][0]["capacity_keys"].as_u64().unwrap() > 1_000);
    assert_eq!(snapshot["gossip"], serde_json::Value::Null);
    assert!(snapshot["fail_open"]["table_full"].is_u64());
}

#[test]
fn environment_variables_reach_the_process() {
    let config = format!("envoy_bind: 192.0.2.1:1\nadmin_bind: 192.0.2.1:1\n{RULES}");
    let environment = [
        ("GABION_ENVOY_BIND", "127.0.0.1:0"),
        ("GABION_ADMIN_BIND", "127.0.0.1:0"),
    ];
    let member = Member::start_with(&config, &environment);
    assert_eq!(member.get("/healthz").0, 200);
    let scratch = Scratch::new();
    let file = scratch.file("g.yaml", RULES);
    let output = gabiond()
        .arg(&file)
        .env("GABION_ENVOY_BNID", "127.0.0.1:0")
        .output()
        .unwrap();
    let stderr = ended_with(&output, 1);
    stderr.assert_contains("did you mean GABION_ENVOY_BIND?");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_notifies_health_watchers_and_exits_at_once_without_clients() {
    let mut member = Member::start(&format!("{LONG_DRAIN}{RULES}"));
    let mut watcher = HealthClient::new(member.channel().await);
    let request = HealthCheckRequest {
        service: SERVICE_NAME.to_owned(),
    };
    let mut states = watcher.watch(request).await.unwrap().into_inner();
    let first = states.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::Serving);
    member.terminate();
    let second = states.message().await.unwrap().unwrap();
    assert_eq!(second.status(), ServingStatus::NotServing);
    drop((states, watcher));
    assert_eq!(member.wait().code(), Some(0), "{}", member.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_member_serves_until_a_polling_health_checker_has_noticed() {
    let mut member = Member::start(&format!("{LONG_DRAIN}{RULES}"));
    let mut checker = HealthClient::new(member.channel().await);
    checker.check(HealthCheckRequest::default()).await.unwrap();
    member.terminate();
    wait_for("it drains", || member.get("/readyz").0 == 503);
    for expected in [Code::Ok, Code::Ok, Code::Ok, Code::OverLimit] {
        let call = call("edge ip=a");
        assert_eq!(member.evaluate(call).await.overall_code(), expected);
    }
    let answer = checker.check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(answer.into_inner().status(), ServingStatus::NotServing);
    assert_eq!(member.wait().code(), Some(0), "{}", member.log());
}

#[tokio::test]
async fn idle_and_stuck_connections_do_not_outlive_the_drain() {
    let mut member = Member::start(&format!("drain_timeout: 1s\n{RULES}"));
    let _idle = TcpStream::connect(member.envoy).unwrap();
    let mut stuck = TcpStream::connect(member.envoy).unwrap();
    stuck
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .unwrap(); // and never reads the answer
    let _half = TcpStream::connect(member.admin).unwrap();
    let mut open = member.client().await;
    open.should_rate_limit(call("edge ip=a")).await.unwrap();
    // A stream that the server would hold open for ever.
    let mut health = HealthClient::new(member.channel().await);
    let mut watched = health
        .watch(HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(watched.message().await.unwrap().is_some());
    member.shut_down();
    assert!(member.log().contains("connections open after 1s"));
}

/// A JSON call in progress at shutdown is answered, and an idle connection does not delay the exit.
#[test]
fn the_json_port_drains_like_the_others() {
    let mut member = Member::start(&format!("json_bind: 127.0.0.1:0\n{LONG_DRAIN}{RULES}"));
    let json = member.ports.get("json").unwrap();
    let _idle = TcpStream::connect(json).unwrap();
    let body = r#"{"domain":"edge","descriptors":[{"entries":[{"key":"ip","value":"a"}]}]}"#;
    let mut half = TcpStream::connect(json).unwrap();
    half.set_read_timeout(Some(PATIENCE)).unwrap();
    let head = format!(
        "POST /json HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n",
        body.len()
    );
    // `100 Continue` shows that the server has started on the call.
    write!(half, "{head}Expect: 100-continue\r\n\r\n").unwrap();
    let mut asked = [0; 25];
    half.read_exact(&mut asked).unwrap();
    assert!(asked.starts_with(b"HTTP/1.1 100 Continue"), "{asked:?}");
    member.terminate();
    wait_for("it drains", || member.get("/readyz").0 == 503);
    half.write_all(body.as_bytes()).unwrap();
    let mut answer = String::new();
    half.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert_eq!(member.wait().code(), Some(0), "{}", member.log());
    assert!(
        !member.log().contains("clients still had connections"),
        "{}",
        member.log()
    );
}

#[test]
fn a_member_that_leaves_is_down_for_the_others_at_once() {
    retry_after_stall(|| {
        let [mut a, b] = [RULES; 2].map(Member::start_gossiping);
        introduce(&[&a, &b]);
        a.terminate();
        let silent_ms = until("b knows", || {
            let peer = b.snapshot()["gossip"]["peers"][0].take();
            (peer["up"] == false).then(|| peer["last_heard_ms_ago"].as_u64().unwrap())
        });
        assert_eq!(a.wait().code(), Some(0));
        // The failure detector needs 5 s of silence, so anything sooner is the leave message.
        match silent_ms {
            ..4_000 => Ok(()),
            _ => Err(format!("seen down only after {silent_ms} ms")),
        }
    });
}

#[test]
fn the_log_is_throttled() {
    let member = Member::start(RULES);
    member.scratch.file("gabiond.yaml", "limits: wrong\n");
    let reload = || assert_eq!(member.send("POST", "/reload", "").0, 409);
    let lines = || member.log().matches("was refused").count();
    let start = Instant::now();
    for _ in 0..30 {
        reload();
    }
    // A slow machine may span several throttle windows, each of which allows ten lines.
    let windows = 1 + usize::try_from(start.elapsed().as_secs()).unwrap() / 10;
    assert!((10..=10 * windows).contains(&lines()), "{} lines", lines());
}

#[test]
fn hundreds_of_idle_or_garbage_connections_do_not_block_other_clients() {
    let member = Member::start(RULES);
    // The other tests of this process need descriptors too.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();
    let idle: Vec<TcpStream> = (0..900)
        .map_while(|_| TcpStream::connect(member.envoy).ok())
        .collect();
    assert!(idle.len() > 500, "{}", idle.len());
    let garbage: Vec<TcpStream> = (0..20)
        .map_while(|i| {
            let mut stream = TcpStream::connect(member.envoy).ok()?;
            let words: [&[u8]; 3] = [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x00", &[0xff; 512]];
            let _ = stream.write_all(words[i % 3]);
            Some(stream)
        })
        .collect();
    let answer = member.hit("edge ip=a");
    assert_eq!(answer.overall_code(), Code::Ok);
    assert_eq!(member.get("/healthz").0, 200);
    drop((idle, garbage));
}
