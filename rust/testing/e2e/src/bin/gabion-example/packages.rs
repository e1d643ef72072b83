//! A walkthrough of the package registries example.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};

use gabion_envoy_e2e::AnyError;
use gabion_envoy_e2e::doors::{Answer, Cluster, Doors, Programs, until, wire};

use crate::{check, explain, heading, introduce, print, proxies};

const FLAG: &str = "virtual_registries_skip_authenticated_throttles";
const GENERAL: &str = "throttle_authenticated_api";
const DEDICATED: &str = "virtual_registries_endpoints_api_limit";
const PATH: &str = "/api/v4/virtual_registries/packages/maven/42/com/example/app/1.0/app-1.0.pom";
const USER: [(&str, &str); 3] = [
    ("X-User", "ci"),
    ("X-Plan", "ultimate"),
    ("X-Forwarded-For", "203.0.113.50"),
];

/// Runs the shipped policy, starting with the dedicated limit in dry run.
pub(crate) fn show() -> Result<(), AnyError> {
    let dry = |name: &str, text: String| match name {
        "policy.yaml" => text.replace("  window: 15s", "  mode: dry_run\n  window: 15s"),
        _ => text,
    };
    let programs = Programs::find()?;
    let mut doors = Doors::start(programs, "virtual-registries", Cluster::Joined, &dry)?;
    introduce(&doors);
    flag_off(&doors)?;
    flag_on(&doors)?;
    enforced(&mut doors)?;
    one_bucket(&doors)?;
    heading("Why: each rule's decision on the request");
    let request = format!("path={PATH},method=GET,peer=127.0.0.1,forwarded=203.0.113.50,user=ci");
    let text = explain(&doors, "edge", &request)?;
    check(text.contains(GENERAL), "explain names the rules")
}

fn flag_off(doors: &Doors) -> Result<(), AnyError> {
    heading("Flag off: ten jobs of one user fetch packages. The general throttle: 2,000 a minute");
    let (passed, denied) = jobs(doors, 6_000)?;
    println!("{passed} passed, then:");
    let denied = denied.ok_or("none of 6,000 requests was denied")?;
    print("one of the jobs", &format!("GET {PATH}"), &denied);
    check(
        denied.header("ratelimit-name") == Some(GENERAL),
        "the general throttle denies",
    )
}

fn flag_on(doors: &Doors) -> Result<(), AnyError> {
    heading("Flag on, for both proxies at once; the dedicated limit is in dry run");
    let header = r#"-H "Authorization: Bearer $TOKEN""#;
    println!(
        "$ curl -X POST {header} '{}/flags/{FLAG}?value=on'",
        doors.admin
    );
    let answer = doors.admin(&format!("POST /flags/{FLAG}?value=on"))?;
    println!("{}", answer.body.trim_end());
    for (name, proxy) in proxies(doors) {
        until("the flag", || {
            let answer = wire::ask(proxy, &format!("GET {PATH}"), &USER)?;
            Ok((answer.status == 200).then_some(()))
        })?;
        println!("{name}: the same user -> 200");
    }
    let (passed, denied) = jobs(doors, 6_000)?;
    println!("{passed} of 6,000 passed. What the limit would have done, from /metrics:");
    check(denied.is_none(), "a dry run denies nothing")?;
    let page = doors.admin("GET /metrics")?.body;
    for metric in [
        "gabion_rule_limit_hits",
        "gabion_rule_allowed_total",
        "gabion_rule_near_limit_total",
        "gabion_rule_dry_run_denied_total",
    ] {
        let wanted =
            |line: &&str| line.starts_with(&format!("{metric}{{")) && line.contains(DEDICATED);
        println!("{}", page.lines().find(wanted).ok_or(metric)?);
    }
    Ok(())
}

fn enforced(doors: &mut Doors) -> Result<(), AnyError> {
    heading("The dedicated limit is enforced, by a reload of the one file: 4,000 in 15 seconds");
    doors.reload(&|text| text.replace("  mode: dry_run\n", ""))?;
    let (mut passed, mut denied) = jobs(doors, 8_500)?;
    if denied.is_none() {
        println!("This machine sends fewer than 4,000 in 15 seconds. Again, with 4,000 a day:");
        doors.reload(&|text| text.replace("16000r/m\n  window: 15s", "4000r/d"))?;
        (passed, denied) = jobs(doors, 8_500)?;
    }
    println!("{passed} passed, then:");
    let denied = denied.ok_or("none of 8,500 requests was denied")?;
    print("one of the jobs", &format!("GET {PATH}"), &denied);
    check(
        denied.header("ratelimit-name") == Some(DEDICATED),
        "the dedicated limit denies",
    )?;
    println!(
        "The general throttle still counts the user elsewhere; container paths are not exempt:"
    );
    for line in [
        "GET /api/v4/projects",
        "GET /v2/virtual_registries/container/42/library/alpine/manifests/latest",
    ] {
        let answer = wire::ask(doors.nginx, line, &USER)?;
        println!("nginx: {line} -> {}", answer.status);
    }
    Ok(())
}

fn one_bucket(doors: &Doors) -> Result<(), AnyError> {
    heading("200 made-up registry ids of one address: one bucket, though no id is valid");
    let client = [("X-Forwarded-For", "203.0.113.77"), ("X-Answer", "404")];
    let (mut left, mut decreases) = (0, 0);
    for id in 0..200 {
        let line = format!("GET /api/v4/virtual_registries/packages/npm/9{id:03}/left-pad");
        let answer = wire::ask(doors.envoy, &line, &client)?;
        check(answer.status == 404, "the upstream does not know the id")?;
        let now_left = answer.number("x-ratelimit-remaining");
        decreases += u32::from(now_left < left);
        left = now_left;
    }
    println!("X-RateLimit-Remaining is {left} after 200 requests with 200 ids");
    // It falls with every request except the first of each window.
    check(decreases >= 180, "made-up ids share one bucket")
}

/// Sends up to `most` requests from ten jobs, five per proxy, stopping at the first denial. Returns
/// how many passed, and that denial.
fn jobs(doors: &Doors, most: usize) -> Result<(usize, Option<Answer>), AnyError> {
    let (passed, sent) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let denied = std::sync::Mutex::new(None);
    let job = |proxy| -> Result<(), AnyError> {
        let mut connection = wire::Connection::open(proxy, Ipv4Addr::LOCALHOST)?;
        for n in 1.. {
            if sent.fetch_add(1, Ordering::Relaxed) >= most {
                break;
            }
            // nginx ends a connection after 1,000 requests.
            if n % 900 == 0 {
                connection = wire::Connection::open(proxy, Ipv4Addr::LOCALHOST)?;
            }
            let answer = connection.ask(&format!("GET {PATH}"), &USER)?;
            if answer.status == 429 {
                sent.fetch_add(most, Ordering::Relaxed);
                if let Ok(mut denied) = denied.lock() {
                    *denied = Some(answer);
                }
                return Ok(());
            }
            passed.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    let job = &job;
    std::thread::scope(|scope| -> Result<(), AnyError> {
        let doors = [doors.nginx, doors.envoy].into_iter().cycle().take(10);
        let jobs: Vec<_> = doors.map(|proxy| scope.spawn(move || job(proxy))).collect();
        for job in jobs {
            job.join()
                .unwrap_or_else(|_| Err("a job panicked".into()))?;
        }
        Ok(())
    })?;
    let denied = denied.into_inner().unwrap_or_default();
    Ok((passed.into_inner(), denied))
}
