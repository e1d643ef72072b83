//! Lookups that follow a file or a URL.

mod fetching;
mod keeping;
mod proxies;
pub(crate) mod server;

use crate::common::*;
use server::Server;

const PLANS: &str = "limits:
- {name: plan, domain: d, match: request, descriptors: [{key: user}], rate: 1r/h,
   limit_from: plan, replaces: [anyone]}
- {name: anyone, domain: d, match: request, descriptors: [{key: user}], rate: 2r/h}
";

/// A configuration whose lookup has this source, and keeps its copy in `files`.
fn config(source: &str, files: &Scratch) -> String {
    let dir = files.0.display();
    let source = source.replace("DIR", &dir.to_string());
    format!(
        "attributes: {{plan: {{lookup: {{from: user, copy_dir: '{dir}', {source}}}}}}}\n{PLANS}"
    )
}

fn start(source: &str, files: &Scratch) -> Member {
    let member = Member::start(&config(source, files));
    member.wait_state("/state", "ready");
    member
}

/// A server that has no list yet, and the source of a lookup that polls it.
fn failing_server() -> (Server, String) {
    let server = Server::start();
    server.answer("HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n");
    let source = format!("url: '{}', every: 500ms", server.url());
    (server, source)
}

fn limit_of(member: &Member, user: &str) -> u32 {
    limit(&member.hit(&format!("d user={user}*0"))).0
}

/// Waits until the last attempt has failed for this reason.
#[track_caller]
fn fails_with(member: &Member, reason: &str) {
    wait_for(reason, || {
        let error = member.snapshot()["lookups"][0]["error"].to_string();
        error.contains(reason)
    });
    assert_eq!(member.metric("gabion_lookup_failing lookup=plan"), 1.0);
}

#[test]
fn a_file_is_followed_and_a_bad_one_changes_nothing() {
    let files = directory(&[("plans", "ann 5\n")]);
    let source = "file: DIR/plans, max_size: 1k";
    let member = start(source, &files);
    assert_eq!(["ann", "bob"].map(|user| limit_of(&member, user)), [5, 1]);
    files.replace("plans", "ann 7\nbob 9\n");
    wait_for("the new plan", || limit_of(&member, "bob") == 9);
    for (text, reason) in [
        (
            "ann 1\nbob lots\n",
            "plans:2: rule plan cannot take its limit",
        ),
        ("", "it has no keys"),
        ("<html>", "HTML"),
        (&"ann 1\n".repeat(200), "max_size"),
    ] {
        files.replace("plans", text);
        fails_with(&member, reason);
        member.reload(&member.config());
        assert_eq!(limit_of(&member, "ann"), 7);
    }
    std::fs::remove_file(files.0.join("plans")).unwrap();
    fails_with(&member, "cannot be read");
    let restarted = start(source, &files);
    assert_eq!(limit_of(&restarted, "ann"), 7, "from the copy on disk");
    assert!(restarted.metric("gabion_lookup_age_seconds lookup=plan") < 600.0);
    files.replace("plans", "ann 3\n");
    for member in [member, restarted] {
        wait_for("the recovery", || limit_of(&member, "ann") == 3);
        member.wait_state("/lookups/0/error", Value::Null);
    }
}

#[test]
fn check_reports_a_bad_line() {
    let files = directory(&[("plans", "ann 5\n\nbob 1 2\n")]);
    let report = check(&config("file: DIR/plans", &files)).unwrap();
    report.assert_contains("plans:3: it has 3 fields");
    files.replace("plans", "id,user,plan\n1,ann,5\n");
    let report = check(&config("file: DIR/plans", &files)).unwrap();
    report.assert_contains(r#"note: lookup plan: line 2 maps "ann" to "5""#);
    files.replace("plans", "id,user_id,plan\n1,ann,5\n");
    let error = check(&config("file: DIR/plans", &files)).unwrap_err();
    error.assert_contains("plans:1: its keys could be in column id or user_id; set key_column");
    let error = check(&config("file: a, entries: prefixes", &files)).unwrap_err();
    error.assert_contains("entries: it is no JSONPath");
    let error = check(&config("file: a, every: 1s", &files)).unwrap_err();
    error.assert_contains("g.yaml:1:");
    error.assert_contains("every: it requires url");
}

// spec: lkp-6
#[test]
fn a_file_without_entries_or_a_copy_fails_a_check_a_start_and_a_reload() {
    let files = directory(&[("empty", ""), ("page", "<html>")]);
    let without_lookup = "limits: [{name: anyone, domain: d, by: user, rate: 2r/h}]\n";
    let member = Member::start(without_lookup);
    for (file, reason) in [
        ("missing", "cannot be read"),
        ("empty", "it has no keys"),
        ("page", "HTML"),
    ] {
        let config = format!("{PORTS}{}", config(&format!("file: DIR/{file}"), &files));
        let expected = ["lookup plan has no usable list and no saved copy", reason];
        check(&config).unwrap_err().assert_contains_all(&expected);
        failure(&[text(&files.file("gabiond.yaml", &config))]).assert_contains_all(&expected);
        member.put(&config);
        let (status, _, body) = member.send("POST", "/reload", "");
        assert_eq!(status, 409, "{body}");
        body.assert_contains_all(&expected);
        assert_eq!(limit_of(&member, "ann"), 2);
    }
    files.replace("page", "ann 5\n");
    member.post("/reload");
    wait_for("the list", || limit_of(&member, "ann") == 5);
}

#[test]
fn a_check_passes_with_a_saved_copy_an_allowed_empty_list_or_a_url() {
    let files = directory(&[("plans", "ann 5\n"), ("empty", "")]);
    check(&config("file: DIR/empty, min_keys: 0", &files)).unwrap();
    let (_server, url) = failing_server();
    check(&config(&url, &files)).unwrap();
    let member = start("file: DIR/plans", &files);
    // The member reports this only after it has saved the list before it.
    files.replace("plans", "");
    fails_with(&member, "it has no keys");
    let report = check(&config("file: DIR/plans", &files)).unwrap();
    report.assert_contains("warning: lookup plan: ");
}

fn ok(headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: {length}\r\n\r\n{body}")
}

#[test]
fn a_url_is_polled_and_a_bad_answer_changes_nothing() {
    let files = directory(&[("token", "s3cret\n")]);
    let server = Server::start();
    server.answer(ok("ETag: \"v1\"\r\n", "ann 5\n"));
    let url = server.url();
    let source =
        format!("url: '{url}/p?sig=s3cret', every: 500ms, token_file: DIR/token, max_size: 1k");
    let member = start(&source, &files);
    assert_eq!(limit_of(&member, "ann"), 5);
    server.wait_for_request("authorization: Bearer s3cret\r\n");
    server.answer("HTTP/1.1 304 Not Modified\r\n\r\n");
    server.wait_for_request("if-none-match: \"v1\"\r\n");
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    for (answer, reason) in [
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nann 1\n".into(),
            "truncated",
        ),
        (
            "HTTP/1.0 200 OK\r\n\r\nann 1\n".into(),
            "neither Content-Length",
        ),
        (format!("{chunked}6\r\nann 1\n\r\n"), "truncated"),
        (ok("", ""), "no keys"),
        (
            format!("{chunked}600\r\n{}\r\n0\r\n\r\n", "ann 1\n".repeat(256)),
            "max_size",
        ),
        (ok("Content-Type: text/html\r\n", "Service 1"), "HTML"),
        (ok("", "ann 1\n").replace("200 OK", "503 Busy"), "503"),
    ] {
        server.answer(&answer);
        fails_with(&member, reason);
        assert_eq!(limit_of(&member, "ann"), 5);
    }
    server.answer(format!("{chunked}6\r\nann 8\n\r\n0\r\n\r\n"));
    wait_for("the new plan", || limit_of(&member, "ann") == 8);
    let shown = member.log() + &member.get("/snapshot").1 + &member.get("/metrics").1;
    assert!(!shown.contains("s3cret"), "{shown}");
    drop(member);
    server.answer("");
    let restarted = start(&format!("{source}, timeout: 100ms"), &files);
    fails_with(&restarted, "within the timeout");
    assert_eq!(limit_of(&restarted, "ann"), 8);
}

#[test]
fn the_token_stays_with_its_host() {
    let files = directory(&[("token", "s3cret")]);
    let first = Server::start();
    let other = Server::start();
    let moved = format!("Location: {}/moved\r\nContent-Length: 0", other.url());
    first.answer(format!("HTTP/1.1 302 Found\r\n{moved}\r\n\r\n"));
    other.answer(ok("", "ann 5\n"));
    let member = start(
        &format!("url: '{}', token_file: DIR/token", first.url()),
        &files,
    );
    assert_eq!(limit_of(&member, "ann"), 5);
    first.wait_for_request("s3cret");
    assert!(!other.wait_for_request("GET /moved").contains("s3cret"));
}

#[test]
fn a_certificate_is_verified() {
    let [server, other] = [(); 2].map(|()| Server::start_tls());
    let files = Scratch::new();
    server.answer(ok("", "ann 5\n"));
    let source = format!("url: '{}', ca_file: DIR/ca.pem", server.url());
    files.file("ca.pem", &other.certificate);
    let member = Member::start(&config(&source, &files));
    fails_with(&member, "certificate");
    files.replace("ca.pem", &server.certificate);
    member.wait_state("/lookups/0/loaded", true);
}

#[test]
fn without_a_copy_a_member_is_not_ready_and_then_only_counts_where_it_has_no_bound() {
    let files = Scratch::new();
    let (server, source) = failing_server();
    let member = Member::start(&config(&source, &files));
    member.log_line("lookup_failed");
    // A stalled machine may have used up the wait.
    let is_ready = member.get("/readyz").0 == 200;
    assert!(!is_ready || member.snapshot()["uptime_ms"].as_u64() > Some(10_000));
    member.log_line("lookup_missing");
    member.wait_state("/state", "ready");
    assert_eq!(member.admits("d user=ann"), 100);
    assert_eq!(member.metric("gabion_lookup_loaded lookup=plan"), 0.0);
    server.answer(ok("", "ann 5\n"));
    member.wait_state("/lookups/0/loaded", true);
    assert_eq!(
        ["d user=ann", "d user=bob"].map(|call| member.admits(call)),
        [0, 1]
    );
}

#[test]
fn members_report_a_lasting_difference() {
    let files = ["ann 5\nbob 6\n", "ann 5\n"].map(|plans| directory(&[("plans", plans)]));
    let members =
        (files.each_ref()).map(|own| Member::start_gossiping(&config("file: DIR/plans", own)));
    introduce(&members.each_ref());
    let peer = members[1].gossip.unwrap().to_string();
    members[0].wait_state("/lookups/0/differs_at", json!([peer]));
    members[0].log_line("lookup_differs").assert_contains(&peer);
    files[1].replace("plans", "bob,6\r\nann,5\r\n");
    members[0].wait_state("/lookups/0/differs_at", json!([]));
    assert_eq!(members[0].snapshot()["gossip"]["differences"], json!([]));
}

#[test]
fn lists_of_networks_name_proxies_and_block_clients() {
    let files = directory(&[
        ("proxies", "10.0.0.0/8\n"),
        (
            "blocked",
            "192.0.2.0/24 block\n192.0.2.128/25 allow\n2001:db8::/32 block\n2001:db8::7 allow\n",
        ),
    ]);
    let list = |from, file| {
        let dir = files.0.display();
        format!(
            "{{lookup: {{from: {from}, networks: true, file: '{dir}/{file}', copy_dir: '{dir}'}}}}"
        )
    };
    let member = Member::start(&format!(
        "attributes:
  proxies: {}
  client: {{client_address: {{trusted_proxies: ['lookup:proxies'], ipv6_prefix: 64}}}}
  listed: {}
limits:
- {{name: block, domain: d, match: request, descriptors: [{{key: client}}], rate: 1r/s, mode: deny,
   only_if: [{{listed: block}}]}}",
        list("peer", "proxies"),
        list("client", "blocked")
    ));
    member.wait_state("/state", "ready");
    for (call, code) in [
        ("peer=192.0.2.127", OVER),
        ("peer=192.0.2.128", OK),
        ("peer=2001:db8:5::1", OVER),
        ("peer=2001:db8::7", OK),
        ("peer=10.1.1.1,forwarded=192.0.2.1", OVER),
        ("peer=172.16.0.1,forwarded=192.0.2.1", OK),
    ] {
        assert_eq!(member.code(&format!("d {call}")), code, "{call}");
    }
    files.replace("proxies", "172.16.0.0/12\n");
    let call = "d peer=172.16.0.1,forwarded=192.0.2.1";
    wait_for("the new proxy", || member.code(call) == OVER);
}

#[test]
fn listed_keys_and_usage_show_the_active_plan() {
    let files = directory(&[("plans", "ann 2\n")]);
    let member = start("file: DIR/plans", &files);
    assert_eq!(member.admits("d user=ann"), 2);
    files.replace("plans", "ann 50\n");
    let usage = || member.json("GET /usage?rule=plan&entry=ann", 200)["usage"][0].clone();
    wait_for("the upgrade", || usage()["value"] == "50");
    let page = member.json("GET /keys?rule=plan", 200);
    page["rules"][0]["keys"][0].assert_fields("used=2 limit=50");
}

#[test]
fn commands_report_a_bad_file_and_a_misspelt_name() {
    let files = directory(&[("plans", "ann 2\n")]);
    let config = config("file: DIR/plans", &files);
    let path = files.file("a.yaml", &config);
    let explain = ["explain", "d", "user=ann", "--config", text(&path)];
    stdout(&explain).assert_contains("0 of 2 used");
    assert_eq!(std::fs::read_dir(&files.0).unwrap().count(), 2, "no copy");
    files.replace("plans", "ann 2\nx y z\n");
    let failed = gabiond().args(explain).output().unwrap();
    assert!(!failed.status.success());
    assert!(String::from_utf8_lossy(&failed.stderr).contains("plans:2: "));
    let path = files.file(
        "a.yaml",
        &config.replace("limit_from: plan", "limit_from: plans"),
    );
    stdout(&["check", text(&path)]).assert_contains("did you mean plan?");
}
