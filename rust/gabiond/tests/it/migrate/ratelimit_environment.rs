//! The reference service's environment, and its features that are too new for the differential
//! test in `envoy/reference`.

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use gabion_server::protocol::{descriptor, request};
use gabion_testkit::member::{Ports, launch};
use gabion_testkit::process::Process;
use gabion_testkit::wait::wait_for;
use serde_json::{Value, json};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::common::{Scratch, client_of, ended_with, gabiond, http_get, http_post};

const LIMITS: &str = "
domain: d
descriptors:
- {key: k, detailed_metric: true, rate_limit: {unit: month, requests_per_unit: 3}}
- key: a
  quota_mode: true
  metadata: {pool: {name: a, size: 1}}
  rate_limit: {unit: day, requests_per_unit: 1}
- key: b
  quota_mode: true
  metadata: {pool: {name: b, spare: true}}
  rate_limit: {unit: day, requests_per_unit: 2}
";

/// `env` is a list of `NAME=value`; relative paths start in `dir`.
pub(crate) fn command(dir: &Scratch, name: &str, env: &str) -> Command {
    std::fs::create_dir_all(dir.0.join("config")).unwrap();
    dir.file("config/limits", LIMITS);
    let env = format!(
        "RUNTIME_ROOT=. HOST=127.0.0.1 PORT=0 GRPC_HOST=localhost GRPC_PORT=0 DEBUG_PORT=0 \
         DEBUG_HOST=127.0.0.1 USE_STATSD=false GABION_ADMIN_BIND=off {env}"
    );
    let mut command = Command::new(std::path::absolute(gabiond().get_program()).unwrap());
    command.env_clear().envs([crate::common::clock_shift()]);
    command
        .arg0(name)
        .args((name == "gabiond").then_some("--reference-env"));
    command
        .current_dir(&dir.0)
        .envs(env.split(' ').filter_map(|pair| pair.split_once('=')));
    command
}

pub(crate) async fn start(dir: &Scratch, name: &str, env: &str) -> (Process, Ports) {
    launch(name, command(dir, name, env), &dir.0.join("ports"))
        .await
        .unwrap()
}

pub(crate) fn evaluate(ports: &Ports, keys: &[&str], value: &str) -> Value {
    let descriptor = |key| json!({"entries": [{"key": key, "value": value}]});
    let body = json!({"domain": "d", "descriptors": Vec::from_iter(keys.iter().map(descriptor))});
    let (_, answer) = http_post(ports.get("json").unwrap(), "/json", &body.to_string());
    serde_json::from_str(&answer).unwrap()
}

pub(crate) fn port(process: &Process, variable: &str) -> SocketAddr {
    let line = process.log_line(&format!("{variable} serves: "));
    let mut words = line.split(' ').skip_while(|word| *word != "serves:");
    words.nth(1).unwrap().parse().unwrap()
}

#[tokio::test]
async fn quotas_deny_once_all_are_used_and_unspent_ones_give_their_metadata() {
    let dir = Scratch::new();
    let (_process, ports) = start(&dir, "ratelimit", "RESPONSE_DYNAMIC_METADATA=true").await;
    for (codes, pool) in [
        (["OK"; 3], json!({"name": "a", "size": 1.0, "spare": true})),
        (
            ["OK", "OVER_LIMIT", "OK"],
            json!({"name": "b", "spare": true}),
        ),
        (["OVER_LIMIT"; 3], Value::Null),
    ] {
        let answer = evaluate(&ports, &["a", "b", "k"], "x");
        let code = |at: usize| &answer["statuses"][at]["code"];
        assert_eq!(
            json!([answer["overallCode"], code(0), code(1)]),
            json!(codes)
        );
        assert_eq!(answer["dynamicMetadata"]["metadata"]["pool"], pool);
    }
}

#[tokio::test]
async fn the_option_keeps_native_headers_and_a_calendar_month_ends_on_the_first() {
    let dir = Scratch::new();
    let env = "LIMIT_RESPONSE_HEADERS_ENABLED=1 LIMIT_LIMIT_HEADER=X-RateLimit-Limit \
               USE_CALENDAR_MONTH_RATE_LIMIT=true";
    let (_process, ports) = start(&dir, "gabiond", env).await;
    let answer = evaluate(&ports, &["k"], "x");
    let headers = answer["responseHeadersToAdd"].as_array().unwrap();
    let names: Vec<_> = headers
        .iter()
        .filter_map(|header| header["key"].as_str())
        .collect();
    assert_eq!(names[..2], ["x-ratelimit-remaining", "x-ratelimit-reset"]);
    assert_eq!(
        names[2..],
        [
            "X-RateLimit-Limit",
            "RateLimit-Remaining",
            "RateLimit-Reset"
        ]
    );
    assert_eq!(answer["statuses"][0]["currentLimit"]["unit"], "MONTH");
    // The member's clock is up to an hour ahead.
    let reset: u64 = headers[4]["value"].as_str().unwrap().parse().unwrap();
    let end = std::time::SystemTime::now() + Duration::from_secs(reset + 3_700);
    let end = prost_types::Timestamp::from(end).to_string();
    assert!(end.contains("-01T00") || end.contains("-01T01"), "{end}");
}

#[tokio::test]
async fn request_headers_per_unit_headers_and_statistics_without_dots_follow_their_variables() {
    let dir = Scratch::new();
    let env = "LIMIT_REQUEST_HEADERS_ENABLED=1 LIMIT_REQUEST_LIMIT_HEADER=X-Quota LOG_LEVEL=info \
               LIMIT_PER_UNIT_HEADERS_ENABLED=1 SANITIZE_DESCRIPTOR_METRIC_DOTS=1";
    let (process, ports) = start(&dir, "ratelimit", env).await;
    let answer = evaluate(&ports, &["k", "b", "a"], "shop.example");
    let headers = |field: &str| {
        let all = answer[field].as_array().unwrap().iter();
        Vec::from_iter(all.map(|h| format!("{}={}", h["key"], h["value"]).replace('"', "")))
    };
    assert_eq!(
        headers("requestHeadersToAdd")[..2],
        ["X-Quota=1", "RateLimit-Remaining=0"]
    );
    assert_eq!(
        headers("responseHeadersToAdd").join(" "),
        "RateLimit-Limit-Days=1 RateLimit-Remaining-Days=0 \
         RateLimit-Limit-Months=3 RateLimit-Remaining-Months=2"
    );
    let stats = http_get(port(&process, "DEBUG_PORT"), "/stats").1;
    assert!(
        stats.contains("rate_limit.d.k_shop_example.total_hits: 1"),
        "{stats}"
    );
    assert!(!process.log().contains("no effect"));
}

// spec: ban-15
#[tokio::test]
async fn a_statistic_is_not_named_after_a_credential() {
    let dir = Scratch::new();
    let (process, ports) = start(&dir, "ratelimit", "LOG_LEVEL=info").await;
    evaluate(&ports, &["k"], "example_live_9f8e7d6c5b4a39281706");
    let stats = http_get(port(&process, "DEBUG_PORT"), "/stats").1;
    assert!(stats.contains("rate_limit.d.k_***"), "{stats}");
    assert!(!stats.contains("example_live"), "{stats}");
}

/// The limit on the key `k` in a domain, or null.
fn limit_in(ports: &Ports, domain: &str) -> Value {
    let call = json!({"domain": domain, "descriptors": [{"entries": [{"key": "k"}]}]});
    let (_, answer) = http_post(ports.get("json").unwrap(), "/json", &call.to_string());
    let answer: Value = serde_json::from_str(&answer).unwrap();
    answer["statuses"][0]["currentLimit"]["requestsPerUnit"].clone()
}

fn daily(domain: &str, limit: u32) -> String {
    let limit = json!({"unit": "day", "requests_per_unit": limit});
    json!({"domain": domain, "descriptors": [{"key": "k", "rate_limit": limit}]}).to_string()
}

#[tokio::test]
async fn files_beside_the_directory_are_read_unless_the_root_is_not_watched() {
    for (env, expected) in [
        ("", json!([3, 4, 5, null, null])),
        (
            "RUNTIME_WATCH_ROOT=false",
            json!([3, null, null, null, null]),
        ),
        (
            "RUNTIME_APPDIRECTORY=config.d",
            json!([null, null, 5, null, null]),
        ),
        (
            "RUNTIME_APPDIRECTORY=x.y",
            json!([null, null, null, null, 7]),
        ),
    ] {
        let dir = Scratch::new();
        dir.file("config.yaml", &daily("beside", 4));
        dir.file("config.d/a.yaml", &daily("below", 5));
        dir.file("configs.yaml", &daily("other", 6));
        dir.file("x/y.yaml", &daily("dotted", 7));
        let (_process, ports) = start(&dir, "ratelimit", env).await;
        let domains = ["d", "beside", "below", "other", "dotted"];
        let limits = domains.map(|domain| limit_in(&ports, domain));
        assert_eq!(json!(limits), expected, "{env}");
    }
}

#[tokio::test]
async fn files_without_their_directory_are_served_and_followed() {
    let dir = Scratch::new();
    dir.file("limits/config.yaml", &daily("a", 4));
    let (_process, ports) = start(&dir, "ratelimit", "RUNTIME_SUBDIRECTORY=limits").await;
    assert_eq!(limit_in(&ports, "a"), 4);
    dir.replace("limits/config.yaml", &daily("a", 5));
    wait_for("the edit", || limit_in(&ports, "a") == 5);
    dir.file("limits/config.more.yaml", &daily("b", 6));
    wait_for("the new file", || limit_in(&ports, "b") == 6);
    dir.file("limits/config/c.yaml", &daily("c", 7));
    wait_for("the new directory", || limit_in(&ports, "c") == 7);
}

#[tokio::test]
async fn a_json_call_can_multiply_its_unit() {
    let dir = Scratch::new();
    let (_process, ports) = start(&dir, "ratelimit", "").await;
    let limit = json!({"requestsPerUnit": 5, "unit": "SECOND", "unitMultiplier": 2});
    let descriptor = json!({"entries": [{"key": "k", "value": "x"}], "limit": limit});
    let call = json!({"domain": "d", "descriptors": [descriptor]});
    let (_, answer) = http_post(ports.get("json").unwrap(), "/json", &call.to_string());
    let answer: Value = serde_json::from_str(&answer).unwrap();
    assert_eq!(answer["statuses"][0]["currentLimit"], limit);
    let reset = &answer["statuses"][0]["durationUntilReset"];
    assert!(reset == "1s" || reset == "2s", "{reset}");
}

#[tokio::test]
async fn the_variables_of_calendar_years_weeks_and_streams_are_named_as_unused() {
    let dir = Scratch::new();
    let env = "USE_CALENDAR_MONTH_RATE_LIMIT=true RUNTIME_WATCH_ROOT=true \
               USE_CALENDAR_YEAR_RATE_LIMIT=true YEAR_RATE_LIMIT_START_MONTH=April \
               WEEK_RATE_LIMIT_RESET_DAY=Monday GRPC_MAX_CONCURRENT_STREAMS=9";
    let (process, _) = start(&dir, "ratelimit", env).await;
    process.log_line(
        "no effect: GRPC_MAX_CONCURRENT_STREAMS, USE_CALENDAR_YEAR_RATE_LIMIT, \
         WEEK_RATE_LIMIT_RESET_DAY, YEAR_RATE_LIMIT_START_MONTH",
    );
}

#[tokio::test]
async fn unused_variables_are_named_at_any_log_level() {
    let dir = Scratch::new();
    let env = "LOG_LEVEL=ERROR LOG_FORMAT=json REDIS_AUTH=secret CACHE_KEY_PREFIX=p STATSD_PORT=1";
    let (process, _) = start(&dir, "ratelimit", env).await;
    let line: Value = serde_json::from_str(&process.log()).unwrap();
    let message = "these variables have no effect: CACHE_KEY_PREFIX, REDIS_AUTH, STATSD_PORT";
    assert_eq!(
        (&line["@message"], &line["level"]),
        (&json!(message), &json!("warning"))
    );
}

#[test]
fn a_wrong_variable_is_named() {
    let dir = Scratch::new();
    dir.file(
        "mapper",
        "mappings: [{match: '(', match_type: regex, name: n}]",
    );
    for env in [
        "SHADOW_MODE=perhaps",
        "GRPC_PORT=65536",
        "LOG_LEVEL=loud",
        "CONFIG_TYPE=etcd",
        "NEAR_LIMIT_RATIO=80%",
        "GRPC_MAX_CONNECTION_AGE=5",
        &format!("GRPC_UDS=/{}", "x".repeat(200)),
        "GRPC_SERVER_TLS_CERT=absent GRPC_SERVER_USE_TLS=true",
        "LIMIT_RESET_HEADER=a:b LIMIT_RESPONSE_HEADERS_ENABLED=true",
        "PROMETHEUS_MAPPER_YAML=mapper USE_PROMETHEUS=true",
        "EXTRA_TAGS=zone USE_STATSD=true",
    ] {
        let output = command(&dir, "ratelimit", env)
            .args(["check", "--reference-env"])
            .output();
        let error = ended_with(&output.unwrap(), 1);
        let name = env.split('=').next().unwrap();
        assert!(error.contains(&format!("variable {name}: ")), "{error}");
    }
}

// spec: ban-15
#[tokio::test]
async fn statistics_are_not_named_after_a_credential_that_a_rule_names() {
    const SECRET: &str = "example_live_9f8e7d6c5b4a39281706";
    let dir = Scratch::new();
    let command = command(&dir, "ratelimit", "LOG_LEVEL=info");
    let limit = "rate_limit: {unit: day, requests_per_unit: 1}";
    let limits = format!("domain: d\ndescriptors: [{{key: k, value: {SECRET}, {limit}}}]");
    dir.file("config/limits", &limits);
    let launched = launch("ratelimit", command, &dir.0.join("ports")).await;
    let (process, ports) = launched.unwrap();
    let answer = evaluate(&ports, &["k"], SECRET).to_string();
    let pages = ["/rlconfig", "/stats"].map(|page| http_get(port(&process, "DEBUG_PORT"), page).1);
    for page in pages {
        assert!(page.contains("d.k_***") && !page.contains(SECRET), "{page}");
    }
    assert!(!answer.contains(SECRET), "{answer}");
}

#[tokio::test]
async fn a_broken_file_keeps_rules_and_counts_and_client_text_stays_text() {
    let dir = Scratch::new();
    let statsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    let env = format!(
        "LOG_LEVEL=info USE_PROMETHEUS=true PROMETHEUS_ADDR=127.0.0.1:0 PROMETHEUS_PATH=/m \
         USE_DOG_STATSD=true STATSD_HOST=127.0.0.1 STATSD_PORT={} STATS_FLUSH_INTERVAL=50ms \
         EXTRA_TAGS=zone:a USE_DOG_STATSD_MOGRIFIERS=h DOG_STATSD_MOGRIFIER_H_NAME=hits \
         DOG_STATSD_MOGRIFIER_H_PATTERN=k_(.*).total_hits DOG_STATSD_MOGRIFIER_H_TAGS=k:$1",
        statsd.local_addr().unwrap().port()
    );
    let (process, ports) = start(&dir, "ratelimit", &env).await;
    let remaining =
        || evaluate(&ports, &["k"], "\"\n:1|c,")["statuses"][0]["limitRemaining"].clone();
    assert_eq!(remaining(), 2);
    dir.file("config/limits", "domain: d\ndescriptors: [{ky: k}]");
    process.log_line("config/limits:2:");
    assert_eq!(remaining(), 1);
    let limits = http_get(port(&process, "DEBUG_PORT"), "/rlconfig").1;
    assert!(
        limits.starts_with("d.k: unit=MONTH requests_per_unit=3,"),
        "{limits}"
    );
    let page = http_get(port(&process, "PROMETHEUS_ADDR"), "/m").1;
    assert!(
        page.contains(r#"total_hits{domain="d",key1="k_\"__1_c,"} 2"#),
        "{page}"
    );
    let mut packet = [0; 2_000];
    statsd
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let line = std::iter::repeat_with(|| {
        let length = statsd.recv(&mut packet).unwrap();
        let lines = String::from_utf8_lossy(&packet[..length]);
        lines
            .lines()
            .find(|line| line.starts_with("hits:"))
            .map(str::to_owned)
    })
    .flatten()
    .next()
    .unwrap();
    assert!(line.ends_with("|c|#zone:a,k:\"__1_c_"), "{line}");
}

#[tokio::test]
async fn mutual_tls_follows_the_variables() {
    let dir = Scratch::new();
    let key = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let cert = key.cert.pem();
    let key = key.signing_key.serialize_pem();
    dir.file("cert", &cert);
    dir.file("key", &key);
    let env = "GRPC_SERVER_USE_TLS=true GRPC_SERVER_TLS_CERT=cert GRPC_SERVER_TLS_KEY=key \
               GRPC_CLIENT_TLS_CACERT=cert";
    let (_process, ports) = start(&dir, "ratelimit", env).await;
    let anonymous = ClientTlsConfig::new()
        .domain_name("localhost")
        .ca_certificate(Certificate::from_pem(&cert));
    let known = anonymous.clone().identity(Identity::from_pem(cert, key));
    for (tls, served) in [(known, true), (anonymous, false)] {
        let endpoint = Endpoint::new(format!("https://{}", ports.get("envoy").unwrap())).unwrap();
        let mut client = client_of(endpoint.tls_config(tls).unwrap().connect_lazy());
        let answer = client.should_rate_limit(request("d", vec![descriptor(&[("k", "x")])]));
        assert_eq!(answer.await.is_ok(), served);
    }
}
