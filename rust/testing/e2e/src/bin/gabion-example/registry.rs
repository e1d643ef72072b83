//! A walkthrough of the container registry example.

use std::time::Duration;

use gabion_envoy_e2e::AnyError;
use gabion_envoy_e2e::doors::{Cluster, Doors, Programs, until, wire};

use crate::{burst, check, explain, heading, introduce, print, proxies};

const MANIFEST: &str = "GET /v2/myapp/manifests/latest";
const CLIENT: [(&str, &str); 1] = [("X-Forwarded-For", "203.0.113.50")];

/// Runs the example with the policy as it is shipped.
pub(crate) fn show() -> Result<(), AnyError> {
    let as_shipped = |_: &str, text: String| text;
    let mut doors = Doors::start(Programs::find()?, "registry", Cluster::Joined, &as_shipped)?;
    introduce(&doors);
    one_address(&doors)?;
    two_seconds(&doors)?;
    denials(&mut doors)?;
    others(&doors)?;
    untrusted_peer(&doors)?;
    reasons(&doors)
}

fn one_address(doors: &Doors) -> Result<(), AnyError> {
    heading(
        "One address sends 400 requests, alternating between proxies. Burst 100, then 50 a second",
    );
    let (passed, _) = burst(doors, 400, MANIFEST, &CLIENT)?;
    println!("{passed} passed: the burst of 100, plus the refill. Both proxies share one count");
    check(passed >= 100, "a burst of 100 passes")
}

fn denials(doors: &mut Doors) -> Result<(), AnyError> {
    // A busy machine may not outrun a refill of 50 a second.
    heading("A reload slows the refill to 1 a second, and the address sends 200 more");
    doors.reload(&|text| text.replace("per_ip_rps = 50", "per_ip_rps = 1"))?;
    println!("{} passed", burst(doors, 200, MANIFEST, &CLIENT)?.0);
    heading("A denial from each proxy: the same response, in the registry's error format");
    for (name, proxy) in proxies(doors) {
        // The bucket may have refilled by one in the meantime.
        let denied = until("a denial", || {
            let answer = wire::ask(proxy, MANIFEST, &CLIENT)?;
            Ok((answer.status == 429).then_some(answer))
        })?;
        print(name, MANIFEST, &denied);
        check(
            denied.body.contains("TOOMANYREQUESTS"),
            "the body is the registry's",
        )?;
        check(
            denied.number("retry-after") >= 1,
            "Retry-After is at least 1",
        )?;
    }
    Ok(())
}

fn others(doors: &Doors) -> Result<(), AnyError> {
    heading("Meanwhile: another address, and /admin, which has its own counter");
    let other = [("X-Forwarded-For", "203.0.113.51")];
    for (line, headers) in [(MANIFEST, &other), ("GET /admin/gc", &CLIENT)] {
        for (name, proxy) in proxies(doors) {
            let answer = wire::ask(proxy, line, headers)?;
            println!("{name}: {line} of {} -> {}", headers[0].1, answer.status);
            check(answer.status == 200, "others pass")?;
        }
    }
    Ok(())
}

fn untrusted_peer(doors: &Doors) -> Result<(), AnyError> {
    heading("An untrusted peer (127.0.0.2) sends X-Forwarded-For, which is ignored");
    let untrusted = [127, 0, 0, 2].into();
    let answer = wire::ask_from(untrusted, doors.envoy, MANIFEST, &CLIENT)?;
    println!(
        "Envoy: {MANIFEST} -> {}: counted as 127.0.0.2",
        answer.status
    );
    check(answer.status == 200, "an untrusted header is ignored")?;
    let line = until("the warning", || Ok(log_line(doors, "untrusted peer")))?;
    println!("gabiond's log: {line}");
    Ok(())
}

fn two_seconds(doors: &Doors) -> Result<(), AnyError> {
    heading("After two seconds the address has its 100 again");
    // A delayed update from the other member delays the refill, so it may take another attempt.
    until("100 to be back after two seconds", || {
        std::thread::sleep(Duration::from_secs(2));
        let (passed, _) = burst(doors, 100, MANIFEST, &CLIENT)?;
        println!("{passed} of 100 passed");
        Ok((passed >= 98).then_some(()))
    })
}

fn reasons(doors: &Doors) -> Result<(), AnyError> {
    heading("Why: the log line of a denial, and each rule's decision on a request");
    burst(doors, 200, MANIFEST, &CLIENT)?;
    let line = until("the line", || Ok(log_line(doors, "rate limit exceeded")))?;
    println!("{line}\n");
    let text = explain(
        doors,
        "registry",
        "path=/v2/myapp/manifests/latest,peer=127.0.0.1,forwarded=203.0.113.50",
    )?;
    check(text.contains("registry_per_ip"), "explain names the rules")
}

fn log_line(doors: &Doors, words: &str) -> Option<String> {
    let log = doors.log("gabiond");
    let line = log.lines().find(|line| line.contains(words));
    line.map(str::to_owned)
}
