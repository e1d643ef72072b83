//! What one Envoy reads from a request, and how it answers.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy::render;
use gabion_testkit::envoy_config::{ANY_PORT, filter, listener, module_filter, route, typed};
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::{avoid_midnight, block_on};
use gabion_testkit::{procfs, source_root};
use serde_json::{Value, json};

use crate::module::proxy::{Backend, Proxy, allowing, per_user, plain_listener};

#[test]
fn the_shipped_example_limits_and_reports() {
    let backend = Backend::start();
    let text = std::fs::read_to_string(source_root().join("envoy/module.yaml")).unwrap();
    let upstream = backend.0.address().port();
    let ports = [
        ("admin", 0),
        ("listener", 0),
        ("gabion-admin", 0),
        ("upstream", upstream),
    ];
    let proxy = Proxy::start_with(&render(&text, &ports).unwrap(), |c| {
        _ = c.arg("--disable-hot-restart")
    });
    assert_eq!([0; 5].map(|_| proxy.remaining("ann")), [4, 3, 2, 1, 0]);
    let denied = proxy.as_user("ann");
    assert_eq!(
        (denied.status, &*denied.body),
        (429, r#"{"error":"slow down"}"#)
    );
    assert_eq!(denied.header("content-type"), Some("application/json"));
    assert_eq!(denied.header("x-envoy-ratelimited"), Some("true"));
    assert!((600..=720).contains(&denied.number("retry-after")));
    let exempt = proxy.get("/healthz", &[("x-user", "ann")]);
    assert_eq!((exempt.status, exempt.header("ratelimit")), (200, None));
    assert_eq!(backend.0.served(), 6);

    proxy.envoy.process.log_line("429 / rule=per_user");
    proxy.wait_for_stat("gabion_requests.decision.allowed", 5);
    proxy.wait_for_stat("gabion_rule_denied.domain.edge.rule.per_user", 1);
    let explained = proxy.json("/explain?domain=edge&descriptor=user=ann");
    assert_eq!(
        explained["descriptors"][0]["rules"][1]["remaining"], 0,
        "{explained}"
    );
    let reset = proxy.admin(
        "POST /reset?limiter=per_user&domain=edge&entry=user=ann",
        &[],
    );
    assert_eq!(
        (reset.status, proxy.remaining("ann")),
        (200, 4),
        "{reset:?}"
    );
}

#[test]
fn a_header_is_found_among_any_number_of_others() {
    avoid_midnight(120);
    let yaml = "bind: {user: {header: X-User}, site: {header: Host}}\nlimits:\n\
                - {name: a, domain: edge, descriptors: [{key: user}, {key: site}], rate: 1r/d}";
    let options = json!({"common_http_protocol_options": {"max_headers_count": 200}});
    let listener = listener(ANY_PORT, &[module_filter(yaml)], &[route("/", "")], options);
    let backend = Backend::start();
    let proxy = Proxy::start(&backend.behind(&[listener]));
    let mut connection = Connection::to(proxy.envoy.listener).unwrap();
    for count in 0..150 {
        let others = String::from_iter((0..count).map(|n| format!("x-user{n}: {n}\r\n")));
        let alone = format!("x-user: {count}\r\n");
        let padded = format!("{others}X-USER: {count}\r\nx-user: second\r\n");
        let statuses = [alone, padded].map(|all| connection.request("GET /", &all).unwrap().status);
        assert_eq!(statuses, [200, 429], "after {count} others");
    }
}

fn copying_filter() -> Value {
    let copy = |header, key, kind| {
        let to = json!({"metadata_namespace": "copied", "key": key, "type": kind});
        json!({"header": header, "on_header_present": to})
    };
    let rules = [
        copy("x-two", "text", "STRING"),
        copy("x-number", "number", "NUMBER"),
    ];
    filter(
        "copy",
        "header_to_metadata.v3.Config",
        json!({"request_rules": rules}),
    )
}

fn state_filter() -> Value {
    let state = |key, text| {
        let format = json!({"text_format_source": {"inline_string": text}});
        json!({"object_key": key, "factory_key": "envoy.string", "format_string": format})
    };
    let states = [state("first", "three"), state("second", "four")];
    filter(
        "state",
        "set_filter_state.v3.Config",
        json!({"on_request_headers": states}),
    )
}

#[test]
fn attributes_come_from_every_kind_of_source() {
    avoid_midnight(120);
    let sources = [
        ("header", "{header: X-One}", "one"),
        ("metadata", "{metadata: copied, key: text}", "two"),
        ("number", "{metadata: copied, key: number}", "42"),
        ("route", "{route_metadata: own, key: beta}", "true"),
        ("state", "{filter_state: first}", "three"),
        ("second_state", "{filter_state: second}", "four"),
        ("constant", "{value: five}", "five"),
        (
            "peer",
            "",
            if knows_peer() {
                "127.0.0.9"
            } else {
                "2001:db8::7"
            },
        ),
        ("remote_address", "", "2001:db8::7"),
        ("forwarded", "", "2001:db8::7"),
        ("host", "", "api.example"),
        ("method", "", "DELETE"),
        ("path", "", "/a/b"),
    ];
    let bind = sources.iter().filter(|(_, source, _)| !source.is_empty());
    let bind: String = bind
        .map(|(name, source, _)| format!("  {name}: {source}\n"))
        .collect();
    let keys = sources.map(|(name, _, value)| format!("{{key: {name}, value: '{value}'}}"));
    let yaml = format!(
        "bind:\n{bind}limits:\n\
         - {{name: all, domain: edge, match: request, rate: 1r/d, descriptors: [{}]}}",
        keys.join(", ")
    );
    let filters = [copying_filter(), state_filter(), module_filter(&yaml)];
    let (backend, mut route) = (Backend::start(), route("/", ""));
    route["metadata"] = json!({"filter_metadata": {"own": {"beta": true}}});
    let proxy = Proxy::start(&backend.behind(&[listener(ANY_PORT, &filters, &[route], json!({}))]));
    let status = |one: &str| {
        let socket =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket
            .bind(&std::net::SocketAddr::from((Ipv4Addr::new(127, 0, 0, 9), 0)).into())
            .unwrap();
        socket.connect(&proxy.envoy.listener.into()).unwrap();
        let headers = format!(
            "Host: API.example.:8443\r\nx-one: {one}\r\nx-two: two\r\nx-number: 42\r\n\
             x-forwarded-for: 2001:db8::7\r\n"
        );
        let mut connection = Connection::over_tcp(socket.into()).unwrap();
        connection
            .request("DELETE /a/b?q", &headers)
            .unwrap()
            .status
    };
    assert_eq!(["one", "other", "one"].map(status), [200, 200, 429]);
    // Envoy logs each read with the wrong type: one for the number, and two for the boolean.
    let log = proxy.envoy.process.log();
    assert_eq!(log.matches("[error]").count(), 3, "{log}");
    assert_eq!(log.contains("peer is the same as"), !knows_peer(), "{log}");
}

fn knows_peer() -> bool {
    let mut envoy = std::process::Command::new(gabion_testkit::envoy::find().unwrap());
    let version = envoy.arg("--version").output().unwrap().stdout;
    !String::from_utf8_lossy(&version).contains("/1.39.")
}

#[test]
fn routes_select_domains_bind_attributes_and_opt_out() {
    let yaml = "
domain: edge
bind: {user: {header: x-user}, kind: off}
limits:
- {name: users, domain: edge, match: request, descriptors: [{key: user}], rate: 1r/d, burst: 1}
- {name: uploads, domain: files, descriptors: [{key: kind, value: upload}, {key: user}],
   rate: 1r/d, burst: 6}
- {name: trial, domain: files, match: request, descriptors: [{key: user}], rate: 1r/d, burst: 2,
   mode: dry_run}";
    let mut disabled = route("/disabled", "");
    disabled["typed_per_filter_config"] =
        json!({"gabion": typed("config.route.v3.FilterConfig", json!({"disabled": true}))});
    let routes = [
        route(
            "/upload",
            "{domain: files, bind: {kind: {value: upload}}, hits: 2, reject_status: 503}",
        ),
        route("/download", "domain: files"),
        route("/off", "domain: off"),
        route("/typo", "domain: flies"),
        disabled,
        route("/", ""),
    ];
    let format =
        "%REQ(:PATH)% %DYNAMIC_METADATA(gabion:verdict)% %DYNAMIC_METADATA(gabion:would_deny)%\n";
    let log = json!({"log_format": {"text_format_source": {"inline_string": format}}});
    let log = typed("extensions.access_loggers.stream.v3.StdoutAccessLog", log);
    let more = json!({"access_log": [{"name": "log", "typed_config": log}]});
    let backend = Backend::start();
    let proxy =
        Proxy::start(&backend.behind(&[listener(ANY_PORT, &[module_filter(yaml)], &routes, more)]));
    let four = |path| [0; 4].map(|_| proxy.get(path, &[("x-user", "ann")]).status);
    assert_eq!(four("/"), [200, 429, 429, 429]);
    assert_eq!(four("/upload"), [200, 200, 200, 503]);
    assert_eq!(
        ["/download", "/off", "/disabled", "/typo"].map(four),
        [[200; 4]; 4]
    );
    proxy.envoy.process.log_line("/download would_deny trial");
    assert!(
        proxy
            .envoy
            .process
            .log_line("unknown_domain")
            .contains("flies")
    );
    proxy.wait_for_stat("gabion_fail_open.cause.no_domain", 4);
    // The dry run saw each request once, although an upload has two descriptors.
    proxy.wait_for_stat("gabion_rule_allowed.domain.files.rule.trial", 1);
    proxy.wait_for_stat("gabion_rule_dry_run_denied.domain.files.rule.trial", 7);
}

#[test]
fn a_table_is_resident_only_as_far_as_it_is_used() {
    let backend = Backend::start();
    let resident_kib = |size: &str| {
        let proxy = backend.plain(&format!(
            "storage: {{table_bytes: {size}}}\n{}",
            allowing(5)
        ));
        assert_eq!(proxy.remaining("ann"), 4);
        procfs::status(proxy.envoy.process.id(), "RssAnon:").unwrap()
    };
    let more_kib = resident_kib("100m").saturating_sub(resident_kib("1m"));
    assert!(more_kib < 30_000, "{more_kib} KiB for one key");
}

#[test]
fn only_denials_have_headers_by_default() {
    let backend = Backend::start();
    let proxy = backend.plain(&allowing(1).replace("response_headers: [always, all]\n", ""));
    assert_eq!(proxy.as_user("ann").header("x-ratelimit-limit"), None);
    let denied = proxy.as_user("ann");
    assert_eq!(
        (
            denied.number("x-ratelimit-limit"),
            denied.header("ratelimit")
        ),
        (1, None)
    );
}

#[test]
fn metric_values_gives_each_value_its_series() {
    let backend = Backend::start();
    let policy = per_user("rate: 1r/h, burst: 5, metric_values: [user]");
    let proxy = backend.plain(&format!("admin_bind: 127.0.0.1:0\n{policy}"));
    assert_eq!(
        ["ann", "ann", "bob"].map(|user| proxy.remaining(user)),
        [4, 3, 4]
    );
    let metrics = proxy.admin("GET /metrics", &[]).body;
    for (user, count) in [("ann", 2), ("bob", 1)] {
        let labels = format!("domain=\"edge\",rule=\"per_user\",values=\"user={user}\"");
        let line = format!("gabion_rule_value_allowed_total{{{labels}}} {count}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
}

#[test]
fn a_delayed_request_waits_with_its_body_and_may_hang_up() {
    let backend = Backend::start();
    let proxy = backend.plain(&per_user("rate: 2r/s, burst: 50, delay: 0"));
    let (start, body) = (Instant::now(), "b".repeat(20_000));
    let request = format!(
        "POST / HTTP/1.1\r\nHost: a\r\nx-user: ann\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let send = || {
        let mut connection = Connection::to(proxy.envoy.listener).unwrap();
        connection.send_raw(&request).unwrap();
        connection
    };
    for mut connection in [0; 4].map(|_| send()) {
        assert_eq!(connection.receive().unwrap().status, 200);
    }
    assert!(
        start.elapsed() >= Duration::from_millis(1_450),
        "{:?}",
        start.elapsed()
    );
    drop([0; 3].map(|_| send()));
    assert_eq!(proxy.as_user("ann").status, 200);
}

#[test]
fn a_denied_grpc_call_is_resource_exhausted() {
    let backend = Backend::start();
    let proxy = backend.plain(&per_user("rate: 1r/d, mode: deny, raw_body: slow"));
    let head = block_on(async {
        let socket = tokio::net::TcpStream::connect(proxy.envoy.listener)
            .await
            .unwrap();
        let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        let call = tonic::codegen::http::Request::post("http://a/service/Method");
        let call = call
            .header("content-type", "application/grpc")
            .header("x-user", "ann");
        let (response, _body) = client.send_request(call.body(()).unwrap(), true).unwrap();
        response.await.unwrap().into_parts().0
    });
    let statuses = Vec::from_iter(head.headers.get_all("grpc-status"));
    assert_eq!(statuses, ["8"], "{head:?}");
    assert_eq!(
        (head.status.as_u16(), &head.headers["grpc-message"]),
        (200, &"slow".parse().unwrap())
    );
}

/// Only a debug build of the module can be made to panic.
#[test]
fn a_panic_admits_the_request_and_is_reported() {
    let backend = Backend::start();
    let config = backend.behind(&[plain_listener(
        ANY_PORT,
        &per_user("rate: 1r/d, mode: deny"),
    )]);
    let plant = |command: &mut std::process::Command| {
        _ = command
            .arg("--disable-hot-restart")
            .env("GABION_PLANT", "edge")
    };
    let proxy = Proxy::start_with(&config.to_string(), plant);
    assert_eq!([0; 3].map(|_| proxy.as_user("ann").status), [200; 3]);
    assert!(
        proxy
            .envoy
            .process
            .log_line("planted by a test")
            .contains("[error]")
    );
    proxy.wait_for_stat("gabion_fail_open.cause.internal", 3);
    let page = wire::ask(
        proxy.envoy.admin,
        "GET /stats/prometheus?filter=gabion_fail",
        &[],
    )
    .unwrap()
    .body;
    assert!(
        page.contains(r#"envoy_dynamicmodulescustom_gabion_fail_open{cause="internal"} 3"#),
        "{page}"
    );
}
