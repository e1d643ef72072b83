//! Listener updates, changed files, and configurations that are rejected.

use std::process::Command;

use gabion_envoy_e2e::doors::wire;
use gabion_testkit::envoy;
use gabion_testkit::envoy_config::{ANY_PORT, listener, module_filter, route};
use gabion_testkit::member::free_udp_ports;
use gabion_testkit::wait::{until, wait_for};
use gabion_testkit::{Scratch, port};
use serde_json::{Value, json};

use crate::module::cluster::joining;
use crate::module::listeners::{following, publish};
use crate::module::proxy::{Backend, Proxy, allowing, plain_listener};

fn http_filters(listener: &mut Value) -> &mut Vec<Value> {
    let manager = &mut listener["filter_chains"][0]["filters"][0]["typed_config"];
    manager["http_filters"].as_array_mut().unwrap()
}

#[test]
fn listener_updates_keep_counts_and_the_socket_and_a_rejected_one_changes_nothing() {
    let (backend, dir, address) = (Backend::start(), Scratch::new(), port::reserve().unwrap());
    let own = free_udp_ports(1).unwrap()[0];
    let with = |burst| plain_listener(address, &(joining(0, &[own]) + &allowing(burst)));
    let publish = |listeners: &[Value]| publish(&dir, listeners);
    publish(&[with(10)]);
    let proxy = following(&backend, &dir);
    let binds = || proxy.json("/snapshot")["gossip"]["driver_counters"]["binds"].take();
    assert_eq!([0; 2].map(|_| proxy.remaining("ann")), [9, 8]);

    // Named by its path, as Envoy Gateway does, it is still the same module.
    let mut by_path = with(20);
    let path = envoy::module_dir().join("libgabion_envoy.so");
    http_filters(&mut by_path)[0]["typed_config"]["dynamic_module_config"] =
        json!({"module": {"local": {"filename": path}}});
    publish(&[by_path]);
    // Without requests, the new rules apply once the old filter has drained.
    proxy.envoy.process.log_line("reloaded");
    assert_eq!(proxy.remaining("ann"), 17);

    publish(&[plain_listener(
        address,
        &allowing(30).replace("burst", "brust"),
    )]);
    proxy.wait_for_stat("lds.update_rejected", 1);
    assert!(
        proxy
            .envoy
            .process
            .log_line("config_rejected")
            .contains("did you mean burst?")
    );
    // The module accepts this filter, but Envoy rejects the next one.
    let mut broken = with(40);
    http_filters(&mut broken).insert(1, json!({"name": "no.such.filter"}));
    publish(&[broken]);
    proxy.wait_for_stat("lds.update_rejected", 2);
    assert_eq!(proxy.remaining("ann"), 16);

    publish(&[]);
    proxy.wait_for_stat("listener_manager.listener_removed", 1);
    proxy.wait_for_stat("listener_manager.total_listeners_draining", 0);
    publish(&[with(20)]);
    proxy.wait_for_stat("listener_manager.total_listeners_active", 1);
    let ask = || wire::ask(address, "GET /", &[("x-user", "ann")]).ok();
    assert_eq!(
        until("the listener", ask).number("x-ratelimit-remaining"),
        15
    );
    assert_eq!(binds(), 1);
    let log = proxy.envoy.process.log();
    assert_eq!(log.matches("event=\"reloaded\"").count(), 1);
}

#[test]
fn a_rules_file_is_reloaded_when_it_changes_and_writes_need_the_token() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let policy = |burst| allowing(burst).split_once("all]\n").unwrap().1.to_owned();
    let (rules, token) = (
        dir.file("policy.yaml", &policy(10)),
        dir.file("token", "0123456789abcdef"),
    );
    let proxy = backend.plain(&format!(
        "rules_file: {rules:?}\nadmin_bind: 127.0.0.1:0\nadmin_token_file: {token:?}\n\
         bind: {{user: {{header: x-user}}}}\nresponse_headers: always"
    ));
    assert_eq!(proxy.remaining("ann"), 9);
    dir.replace("policy.yaml", &policy(20));
    proxy.envoy.process.log_line("reloaded");
    assert_eq!(proxy.remaining("ann"), 18);
    dir.replace("policy.yaml", &policy(30).replace("key: user", "key: usr"));
    assert!(
        proxy
            .envoy
            .process
            .log_line("reload_refused")
            .contains("usr, which is not bound")
    );
    assert_eq!(proxy.remaining("ann"), 17);
    let bearer = [("authorization", "Bearer 0123456789abcdef")];
    assert_eq!(
        [&[][..], &bearer].map(|headers| proxy.admin("POST /reload", headers).status),
        [401, 409]
    );
}

#[test]
fn without_a_token_file_changes_and_names_need_the_generated_token() {
    let backend = Backend::start();
    let proxy = backend.plain(
        "admin_bind: 127.0.0.1:0\nbind: {user: {header: x-user}}
limits: [{name: a, domain: d, match: request, descriptors: [{key: user}], rate: 1r/d, burst: 1}]",
    );
    let statuses = [(); 2].map(|()| proxy.get("/", &[("x-user", "ann")]).status);
    assert_eq!(statuses, [200, 429]);
    let without_token = [("accept", "*/*")];
    assert_eq!(
        proxy.json("/denied")["rules"][0]["keys"][0]["key"],
        "user=ann"
    );
    assert!(
        !proxy
            .admin("GET /denied", &without_token)
            .body
            .contains("user=ann")
    );
    let reset = |headers| proxy.admin("POST /reset?limiter=a", headers).status;
    assert_eq!([reset(&without_token[..]), reset(&[])], [401, 200]);
}

#[test]
fn a_filter_without_a_domain_follows_the_only_one_of_its_rules_file() {
    let backend = Backend::start();
    let dir = Scratch::new();
    let rules = dir.file("policy.yaml", "limits: []");
    let yaml = format!("rules_file: {rules:?}\nadmin_bind: 127.0.0.1:0\nresponse_headers: always");
    let proxy = backend.plain(&yaml);
    assert_eq!(proxy.get("/", &[]).status, 200);
    for (domain, burst) in [("first", 5), ("second", 9)] {
        let rule = "name: a, match: request, descriptors: [{key: peer}], rate: 1r/d";
        let policy = format!("limits: [{{{rule}, domain: {domain}, burst: {burst}}}]");
        dir.replace("policy.yaml", &policy);
        assert_eq!(proxy.admin("POST /reload", &[]).status, 200);
        assert_eq!(proxy.remaining("ann"), burst - 1);
    }
    assert!(!proxy.envoy.process.log().contains("unknown_domain"));
}

/// Whether Envoy accepts these listeners, and its log.
pub(crate) fn validate(backend: &Backend, listeners: &[Value]) -> (bool, String) {
    let dir = Scratch::new();
    let config = dir.file("envoy.json", &backend.behind(listeners).to_string());
    let mut command = envoy::command(&envoy::find().unwrap(), &config);
    let output = command
        .args(["--mode", "validate"])
        .current_dir(&dir.0)
        .output()
        .unwrap();
    assert_eq!(
        std::fs::read_dir(&dir.0).unwrap().count(),
        1,
        "a check has written a file"
    );
    (
        output.status.success(),
        String::from_utf8_lossy(&output.stderr).into(),
    )
}

/// A policy whose lookup `name` blocks the networks in the file of that name.
fn blocking(files: &Scratch, name: &str) -> String {
    format!(
        "attributes:
  client: {{client_address: {{trusted_proxies: [127.0.0.1]}}}}
  {name}: {{lookup: {{from: client, file: {:?}, copy_dir: {:?}, networks: true}}}}
limits:
- {{name: b, domain: d, match: request, descriptors: [], only_if: [{{{name}: '*'}}], mode: deny}}",
        files.0.join(name),
        files.0
    )
}

fn status_of(proxy: &Proxy, client: &str) -> u16 {
    proxy.get("/", &[("x-forwarded-for", client)]).status
}

// spec: lkp-10
#[test]
fn a_block_list_spares_a_trusted_proxy_but_not_a_client_behind_it() {
    let files = Scratch::new();
    files.file("blocked", "127.0.0.0/8\n203.0.113.0/24\n");
    let backend = Backend::start();
    let proxy = backend.plain(&blocking(&files, "blocked"));
    wait_for("the list", || status_of(&proxy, "203.0.113.7") == 429);
    assert_eq!(proxy.get("/", &[]).status, 200);
}

// spec: lkp-6
#[test]
fn a_missing_list_fails_a_check_but_not_a_start() {
    let files = Scratch::new();
    let backend = Backend::start();
    let yaml = blocking(&files, "blocked");
    let (accepted, log) = validate(&backend, &[plain_listener(ANY_PORT, &yaml)]);
    assert!(!accepted && log.contains("has no usable list"), "{log}");
    let proxy = backend.plain(&yaml);
    proxy.envoy.process.log_line("lookup_failed");
    assert_eq!(status_of(&proxy, "203.0.113.7"), 200);
    files.replace("blocked", "203.0.113.0/24\n");
    wait_for("the list", || status_of(&proxy, "203.0.113.7") == 429);
}

#[test]
fn a_missing_list_fails_an_edit_of_a_rules_file_and_an_update() {
    let files = Scratch::new();
    files.file("blocked", "203.0.113.0/24\n");
    let rules = files.file("policy.yaml", &blocking(&files, "blocked"));
    let address = port::reserve().unwrap();
    let settings = "admin_bind: 127.0.0.1:0\n";
    let yaml = format!("{settings}rules_file: {rules:?}");
    publish(&files, &[plain_listener(address, &yaml)]);
    let backend = Backend::start();
    let proxy = following(&backend, &files);
    wait_for("the list", || status_of(&proxy, "203.0.113.7") == 429);

    files.replace("policy.yaml", &blocking(&files, "edited"));
    let refusal = proxy.admin("POST /reload", &[]);
    assert_eq!(refusal.status, 409);
    assert!(refusal.body.contains("lookup edited has no usable list"));

    let yaml = settings.to_owned() + &blocking(&files, "updated");
    publish(&files, &[plain_listener(address, &yaml)]);
    proxy.wait_for_stat("lds.update_rejected", 1);
    proxy
        .envoy
        .process
        .log_line("lookup updated has no usable list");
    assert_eq!(status_of(&proxy, "203.0.113.7"), 429);
}

#[test]
fn a_check_starts_nothing() {
    let yaml = format!("storage: {{state_file: state}}\n{}", allowing(5));
    let (accepted, log) = validate(&Backend::start(), &[plain_listener(ANY_PORT, &yaml)]);
    assert!(accepted, "{log}");
}

#[test]
fn a_wrong_configuration_is_rejected_with_its_place_and_reason() {
    let (backend, good) = (Backend::start(), allowing(5));
    let rejects = |yaml: &str, route_yaml: &str, reason: &str| {
        let (filters, routes) = ([module_filter(yaml)], [route("/", route_yaml)]);
        let (accepted, log) = validate(
            &backend,
            &[listener(ANY_PORT, &filters, &routes, json!({}))],
        );
        assert!(!accepted && log.contains(reason), "{yaml}\n{reason}\n{log}");
    };
    rejects("", "", "is missing or empty");
    rejects("[]", "", "expected a mapping");
    rejects("domain: edge", "", "limits: this key is required");
    rejects("rules_file: no.yaml", "", "no.yaml: it cannot be read");
    rejects(&good, "hits: lots", "route:1:7: hits: write a whole number");
    rejects(&good, "limits: []", "limits: unknown key");
    let second = "limits:\n- {name: b, domain: other, descriptors: [{key: peer}], rate: 1r/s}";
    for (from, to, reason) in [
        ("{header: x-user}", "x-user", ":1:14: bind.user: write {"),
        ("header:", "heder:", "did you mean header?"),
        ("x-user}", "x-user, value: a}", "exactly one source"),
        ("x-user", "'x user'", "not a header's name"),
        (
            "}}\nresponse_headers: [always, all]\nlimits:",
            "}, out: {response_header: x-out}}\nlimits:\n\
             - {name: p, domain: edge, match: request, descriptors: [], rate: 9r/s, cost: out}",
            "before there is a response",
        ),
        (
            "}}\nresponse_headers: [always, all]\nlimits:",
            "}, out: {response_header: x-out}}\n\
             attributes: {size: {lookup: {from: out, values: {large: 2}}}}\nlimits:\n\
             - {name: p, domain: edge, match: request, descriptors: [], rate: 9r/s, cost: size}",
            "reads out before there is a response",
        ),
        ("{user", "{usr", "read user, which is not bound"),
        ("limits:", "domain: egde\nlimits:", "did you mean edge?"),
        ("limits:", second, "write off, or one of: edge, other"),
        ("limits:", "gossip: {bind: 1}\nlimits:", "not an address"),
        (
            "limits:",
            "costs: {per_usr: {hits: 2}}\nlimits:",
            "did you mean per_user?",
        ),
        (
            "limits:",
            "costs: {per_user: {cost: 2}}\nlimits:",
            "add reserve: true",
        ),
        (
            "limits:",
            "costs: {per_user: {hit: 2}}\nlimits:",
            "did you mean hits?",
        ),
        ("burst", "cardinality: 9000000, burst", "table_bytes"),
    ] {
        rejects(&good.replace(from, to), "", reason);
    }
}

#[test]
fn a_constant_that_no_limit_admits_is_reported() {
    let backend = Backend::start();
    for costs in ["hits: 6", "costs: {per_user: {hits: 6}}"] {
        let listener = plain_listener(ANY_PORT, &format!("{costs}\n{}", allowing(5)));
        let proxy = Proxy::start(&backend.behind(&[listener]));
        let warning = proxy.envoy.process.log_line("config_warning");
        assert!(warning.contains("hits is 6, but it admits at most 5"));
    }
}

#[test]
fn listeners_share_a_member_only_if_they_configure_it_alike() {
    let (backend, other) = (Backend::start(), port::reserve().unwrap());
    let pair = |yaml: &str| {
        let mut second = plain_listener(other, yaml);
        second["name"] = "second".into();
        [plain_listener(ANY_PORT, &allowing(5)), second]
    };
    let (accepted, log) = validate(&backend, &pair(&allowing(6)));
    assert!(
        !accepted && log.contains("use another filter_name"),
        "{log}"
    );
    let proxy = Proxy::start(&backend.behind(&pair(&allowing(5).replace("x-user", "x-name"))));
    assert_eq!(proxy.remaining("ann"), 4);
    let answer = wire::ask(other, "GET /", &[("x-name", "ann")]).unwrap();
    assert_eq!(answer.number("x-ratelimit-remaining"), 3);
}

/// Python, like an old Envoy, has none of the callbacks.
#[test]
fn a_host_without_the_callbacks_is_told_the_minimum_version() {
    let script = "import ctypes, sys
print(ctypes.CDLL(sys.argv[1]).envoy_dynamic_module_on_program_init())";
    let module = envoy::module_dir().join("libgabion_envoy.so");
    let output = Command::new("python3")
        .args(["-c", script])
        .arg(module)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("needs Envoy 1.39 or later"), "{said}");
    assert_eq!(output.stdout, b"0\n");
}

#[test]
fn the_module_needs_no_library_that_a_distroless_image_lacks() {
    let module = envoy::module_dir().join("libgabion_envoy.so");
    let listed = Command::new("ldd").arg(module).output().unwrap().stdout;
    let listed = String::from_utf8_lossy(&listed);
    assert!(
        listed.contains("libc.so") && !listed.contains("libgcc"),
        "{listed}"
    );
}

#[test]
fn a_struct_with_false_for_every_off_is_accepted() {
    let rule = |name: &str, flag: &str| {
        json!({"name": name, "domain": "edge", "match": "request", "if_flag": flag,
            "descriptors": [{"key": "user"}], "rate": "1r/d", "burst": name.len()})
    };
    let settings = json!({
        "admin_bind": false,
        "response_headers": false,
        "storage": {"state_file": false},
        "bind": {"user": {"header": "x-user"}, "kind": false},
        "flags": {"trial": {"default": false}, "launched": {"default": true}},
        "limits": [rule("a", "trial"), rule("bb", "launched")],
    });
    let mut filter = module_filter("");
    filter["typed_config"]["filter_config"] =
        json!({"@type": "type.googleapis.com/google.protobuf.Struct", "value": settings});
    let routes = [route("/free", "domain: false"), route("/", "")];
    let backend = Backend::start();
    let mut proxy =
        Proxy::start(&backend.behind(&[listener(ANY_PORT, &[filter], &routes, json!({}))]));
    assert_eq!(
        [(); 3].map(|()| proxy.as_user("ann").status),
        [200, 200, 429]
    );
    assert_eq!(proxy.as_user("ann").header("retry-after"), None);
    assert_eq!(proxy.get("/free", &[("x-user", "ann")]).status, 200);
    proxy.envoy.process.terminate();
    proxy.envoy.process.wait();
    assert!(!proxy.dir.0.join("false").exists(), "it is no state file");
}
