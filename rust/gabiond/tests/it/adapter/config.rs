//! Configuration loading: accepted values, defaults and error messages.

use std::time::Duration;

use crate::common::*;
use gabion_admit::headers::Families;
use gabion_server::config::{Answers, Config, ConfigError, Variables, When};

const LIMITS: &str = "limits:\n- {name: ip, domain: edge, rate: 10r/s, \
                      descriptors: [{key: remote_address}]}\n";

fn load(text: &str) -> Result<Config, ConfigError> {
    load_with(text, &[])
}

fn load_with(text: &str, variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let environment = variables
        .iter()
        .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()));
    Config::parse("g.yaml", text, &Variables::new(environment))
}

fn refusal(text: &str) -> String {
    load(text).map(|_| ()).unwrap_err().to_string()
}

#[test]
fn the_smallest_file_has_defaults() {
    let config = load(LIMITS).unwrap();
    assert_eq!(config.envoy_bind, None);
    assert_eq!(config.admin_bind.unwrap().to_string(), "127.0.0.1:9090");
    assert_eq!(config.drain_timeout, Duration::from_secs(5));
    assert_eq!(config.answers, Answers::default());
    assert!(config.gossip.is_none());
    assert_eq!(config.rules.rules().len(), 1);
}

#[test]
fn a_deployed_file_with_every_knob_loads() {
    let text = format!(
        "envoy_bind: 127.0.0.1:0\nadmin_bind: off\ndrain_timeout: 2s\nresponse_headers: always\n\
         {LIMITS}\
         gossip: {{bind: ':7946', cluster_id_hash: '0x1f', fanout: 3, \
         target_err_bps: 50, min_emit_interval: 2ms}}\n\
         discovery: {{static: ['10.0.0.1:7946', '[::1]:7946'], dns: 'gabion.example:7946', \
         file: /etc/peers, self_addr: '10.0.0.9:7946', namespace_allow: [a], service_allow: b}}\n\
         storage: {{max_cells: 100000, \
         peer_capacity: 10, max_descriptor_count: 8, max_descriptor_bytes: 4k, \
         max_key_bytes: 1024, table_bytes: 8m}}\n\
         runtime: {{rng_seed: 7, node_id_seed: web-1, worker_threads: 3, \
         clock_ahead: 30s}}\n\
         server: {{keepalive_interval: off, idle_timeout: off, max_connection_age: 1h, \
         socket_mode: 0o666}}\n"
    );
    let config = load(&text).unwrap();
    assert!(config.admin_bind.is_none() && config.server.keepalive_interval.is_none());
    assert_eq!(config.server.socket_mode, 0o666);
    assert_eq!(config.drain_timeout, Duration::from_secs(2));
    assert_eq!(config.storage.max_descriptor_count, 8);
    assert_eq!(config.storage.max_descriptor_bytes, 4096);
    assert_eq!(config.storage.max_key_bytes, 1024);
    assert_eq!(config.storage.table_bytes, 8 << 20);
    assert_eq!(config.runtime.seeds.rng_seed, Some(7));
    assert_eq!(config.runtime.clock_ahead_ns, 30_000_000_000);
    let gossip = config.gossip.unwrap();
    assert_eq!(gossip.bind.to_string(), "0.0.0.0:7946");
    assert_eq!(gossip.cluster.tag(), 0x1f);
    assert_eq!(gossip.error_budget_ppm, Some(5_000));
    assert_eq!(gossip.tunables.min_emit_interval_ns, 2_000_000);
    assert_eq!(config.max_cells, Some(100_000));
    assert_eq!(gossip.tunables.fanout, gabion_node::Fanout::Members(3));
    assert_eq!(gossip.discovery.listed.len(), 2);
    assert_eq!(
        gossip.discovery.dns,
        ["gabion.example:7946".parse().unwrap()]
    );
    assert!(gossip.discovery.uses_kubernetes());
    let watched = gossip.discovery.watched();
    assert_eq!(watched.namespaces, ["a"]);
    assert_eq!(watched.services[0].to_string(), "b");
    assert_eq!(watched.port.to_string(), "gossip");
    assert_eq!(gossip.discovery.peers_max, Some(10));
    let needed = ["peer_capacity", "service_allow", "namespace_allow"];
    let notices = config.notices.concat();
    assert!(!needed.iter().any(|key| notices.contains(key)), "{notices}");
}

#[test]
fn discovery_by_kubernetes_is_on_when_something_is_named_or_when_it_is_switched_on() {
    let with = |discovery: &str| {
        let text = format!("{LIMITS}gossip: {{bind: ':0'}}\ndiscovery: {{{discovery}}}\n");
        load(&text).unwrap().gossip.unwrap().discovery
    };
    for off in [
        "",
        "namespace_allow: []",
        "service_allow: [a], kubernetes: false",
    ] {
        assert!(!with(off).uses_kubernetes(), "{off}");
    }
    for on in [
        "kubernetes: true",
        "namespace_allow: a",
        "service_allow: [a/b]",
    ] {
        assert!(with(on).uses_kubernetes(), "{on}");
    }
    let port = with("kubernetes: true, gossip_port: 7946");
    assert_eq!(port.watched().port.to_string(), "7946");
    // Without `gossip`, Kubernetes settings are still accepted.
    let alone = load(&format!("{LIMITS}discovery: {{namespace_allow: [a]}}\n")).unwrap();
    assert!(alone.gossip.is_none());
}

#[test]
fn all_errors_are_reported_together_in_file_order() {
    let error = refusal(
        "envoy_bind: nonsense\nlimits:\n- {name: a, domain: d, rate: 0r/s, \
         descriptors: [{key: k}]}\nstorage: {table_bytes: 1}\nunknown: 1\n",
    );
    let places: Vec<&str> = error
        .lines()
        .filter_map(|line| line.split(": ").nth(1))
        .collect();
    assert_eq!(
        places,
        [
            "envoy_bind",
            "limits[0].rate",
            "storage.table_bytes",
            "unknown"
        ],
        "{error}"
    );
}

/// A setting, its value, and parts of the only error.
const ERRORS: &str = r#"
envoy_bnd | 127.0.0.1:1 | g.yaml:1:1: envoy_bnd | did you mean envoy_bind?
envoy_bind | 127.0.0.1:65536
envoy_bind | unix:run/x | g.yaml:1:13: envoy_bind | absolute path
envoy_bind | unix:/run/ | is a directory
envoy_bind | nowhere | unix:/path/of/socket
admin_bind | unix:/LONG | at most 107
drain_timeout | 5
drain_timeout | 2h
response_headers | alwys | did you mean always?
response_headers | [x, iets] | did you mean ietf?
response_headers | [denied, off] | keep one
response_headers | [off, x] | off sends no headers
server.max_connections | 0 | outside 1
server.max_conections | 5 | did you mean max_connections?
server.socket_mode | 0888 | 0660
server.socket_mode | 1777 | 0660
server.keepalive_timeout | off | off
server.keepalive_interval | 1ms | 10ms
server.idle_timeout | 30s | keepalive_interval
server.max_request_bytes | 1g | 64
server.reflection | maybe | true
tls | {cert_file: /a} | tls.key_file | required
tls.cert_file | /a, key_file: /b | cannot be read
storage.max_descriptor_count | 4294967297
storage.max_cells | 4294967296
storage.table_bytes | 99999999999999999999
runtime.worker_threads | 0
runtime.rng_seed | 18446744073709551616
gossip | {cluster_id: a} | gossip.bind
gossip.fanuot | 3 | g.yaml:1:10: | did you mean fanout?
gossip.cluster_id_hash | 18446744073709551616
gossip.cluster_id_hash | -1
gossip.cluster_id_hash | 1, cluster_id: a | keep one of them
gossip.target_err_bps | 10001
gossip.fanout | 4294967296
gossip.fanout | some
gossip.tick_interval | 10ms | unknown key
discovery | {static: ['10.0.0.1:1']} | requires a gossip section
discovery.dns | 'a b:1'
discovery.static | ['10.0.0.1:0']
discovery.namespace_allow | [Prod] | "Prod" is not a valid namespace
discovery.service_allow | [a/b/c] | "a/b/c" is not a valid Service
discovery.service_allow | [b/c], namespace_allow: [a] | namespace_allow lacks the namespace
discovery.gossip_port | 0 | "0" is not a valid port
discovery.kubernetes | perhaps
discovery.self_addr | pod"#;

#[test]
fn a_bad_setting_is_refused_with_its_key_and_advice() {
    for row in ERRORS.replace("LONG", &"x".repeat(200)).lines().skip(1) {
        let cells = Vec::from_iter(row.split(" | "));
        let path = cells[0];
        let value = cells[1];
        let yaml = match path.split_once('.') {
            None => format!("{path}: {value}"),
            Some(("gossip", key)) => format!("gossip: {{{key}: {value}, bind: ':1'}}"),
            Some((section, key)) => format!("{section}: {{{key}: {value}}}\n{GOSSIP}"),
        };
        let error = refusal(&format!("{yaml}\n{LIMITS}"));
        assert_eq!(error.lines().count(), 1, "{error}");
        error.assert_contains(path);
        error.assert_contains_all(&cells[2..]);
    }
    refusal("admin_tls: {key_fil: /b}")
        .assert_contains("admin_tls.key_fil: unknown key; did you mean key_file?");
    let same = LIMITS[8..].replace("name: ip", "name: b, limiter: ip");
    let error = refusal(&format!("{LIMITS}{same}"));
    error.assert_contains_all(&["g.yaml:3:3", "g.yaml:2:3"]);
    assert_eq!(error.lines().count(), 1, "{error}");
}

#[test]
fn cluster_ids_in_hexadecimal_and_decimal_are_the_same() {
    let tag = |id: &str| {
        load(&format!("{LIMITS}gossip: {{bind: ':1', {id}}}\n"))
            .unwrap()
            .gossip
            .unwrap()
            .cluster
    };
    assert_eq!(
        tag("cluster_id_hash: 0xDEADBEEF"),
        tag("cluster_id_hash: 3735928559")
    );
    assert_eq!(tag("cluster_id: '31'"), tag("cluster_id_hash: 0x1f"));
}

#[test]
fn environment_variables_win_over_the_file_and_are_checked_alike() {
    let text = format!("envoy_bind: 127.0.0.1:1\n{LIMITS}");
    let config = load_with(
        &text,
        &[
            ("GABION_ENVOY_BIND", "127.0.0.1:2"),
            ("GABION_GOSSIP_BIND", "127.0.0.1:3"),
            ("GABION_GOSSIP_CLUSTER_ID", "edge"),
            ("GABION_DISCOVERY_STATIC", "127.0.0.1:4, 127.0.0.1:5"),
            ("GABION_STORAGE_TABLE_BYTES", "1m"),
            ("PATH", "/bin"),
        ],
    )
    .unwrap();
    assert_eq!(config.envoy_bind.unwrap().tcp().unwrap().port(), 2);
    assert_eq!(config.storage.table_bytes, 1 << 20);
    let gossip = config.gossip.unwrap();
    assert_eq!(gossip.bind.port(), 3);
    assert_eq!(gossip.discovery.listed.len(), 2);
    let error = load_with(&text, &[("GABION_STORAGE_MAX_CELLS", "many")])
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("environment variable GABION_STORAGE_MAX_CELLS: storage.max_cells"));
}

#[test]
fn a_misspelt_variable_is_an_error_and_an_unknown_one_is_a_notice() {
    let error = load_with(LIMITS, &[("GABION_GOSIP_BIND", ":1")])
        .unwrap_err()
        .to_string();
    error.assert_contains("did you mean GABION_GOSSIP_BIND?");
    let config = load_with(LIMITS, &[("GABION_SOMETHING_ELSE_ENTIRELY", "1")]).unwrap();
    assert!(
        config
            .notices
            .concat()
            .contains("GABION_SOMETHING_ELSE_ENTIRELY")
    );
    let config = load_with(LIMITS, &[("GABION_PORT_8081_TCP_ADDR", "10.0.0.1")]).unwrap();
    assert!(!config.notices.concat().contains("GABION_PORT"));
}

#[test]
fn an_empty_or_malformed_configuration_gets_a_clear_error() {
    assert!(refusal("").contains("empty"), "{}", refusal(""));
    assert!(refusal("- a\n- b\n").contains("found a list"));
    assert!(refusal("a: [").contains("not YAML"));
    assert!(refusal("{}").contains("limits"), "{}", refusal("{}"));
    assert!(load("limits: []\n").is_ok());
}

#[test]
fn gossip_outside_loopback_without_a_counter_secret_gets_a_notice() {
    let config = |ip| load(&format!("{LIMITS}gossip: {{bind: '{ip}:1'}}")).unwrap();
    let notices = |ip| config(ip).notices.concat();
    notices("0.0.0.0").assert_contains_all(&["ignores all other hosts", "collisions"]);
    assert!(!notices("127.0.0.1").contains("collisions"));
}

#[test]
fn a_world_readable_key_file_gets_a_notice_and_is_never_quoted() {
    use std::os::unix::fs::PermissionsExt as _;
    let scratch = Scratch::new();
    let file = scratch.file("keys", &format!("1:{}\n", "5a".repeat(32)));
    for (mode, output) in [(0o644, 1), (0o604, 1), (0o640, 0), (0o600, 0)] {
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        let keys = file.display();
        let text = format!("{LIMITS}gossip: {{bind: '0.0.0.0:1', auth_key_file: '{keys}'}}\n");
        let config = load(&text).unwrap();
        let open = |notice: &&String| notice.contains("everybody on this machine can read");
        let notices: Vec<_> = config.notices.iter().filter(open).collect();
        assert_eq!(notices.len(), output, "{mode:o}: {:?}", config.notices);
        let all = format!("{config:?}");
        assert!(
            !all.contains("5a5a5a") && !all.contains("90, 90, 90"),
            "{all}"
        );
    }
}

#[test]
fn response_headers_take_a_word_or_a_list_and_refuse_the_rest() {
    let read = |text: &str| {
        let config = load(&format!("{LIMITS}response_headers: {text}\n"));
        config.map(|config| (config.answers.headers, config.answers.families))
    };
    let basic = Answers::default().families;
    assert_eq!(read("off").unwrap(), (When::Off, basic));
    assert_eq!(read("[always]").unwrap(), (When::Always, basic));
    assert_eq!(read("all").unwrap(), (When::Denied, Families::ALL));
    let ietf = Families {
        ietf: true,
        name: true,
        ..Families::NONE
    };
    assert_eq!(read("[ietf, always, name]").unwrap(), (When::Always, ietf));
    let config = load_with(LIMITS, &[("GABION_RESPONSE_HEADERS", "always, ietf, name")]);
    assert_eq!(config.unwrap().answers.families, ietf);
    let config = load(&format!("{LIMITS}dynamic_metadata: always\n")).unwrap();
    assert_eq!(config.answers.metadata, When::Always);
}

/// Loads a configuration with these policy files beside it, outside the working directory.
fn load_beside(config: &str, files: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let scratch = directory(files);
    let path = scratch.file("gabiond.yaml", config);
    Config::load(&path, &Variables::default())
}

const SHARED: &str = "flags: {new: {default: off}}\nattributes:\n  client_ip: {client_address: \
    {peer: peer, forwarded: forwarded, trusted_proxies: [127.0.0.1]}}\nlimits:\n- {name: per, \
    domain: edge, match: request, descriptors: [{key: client_ip}], rate: 5r/m, if_flag: new}\n";

#[test]
fn policy_files_add_to_the_limits_and_are_relative_to_the_configuration() {
    let more = SHARED.replace("name: per", "name: other");
    let files = [("a.yaml", SHARED), ("b.yaml", more.as_str())];
    let config = load_beside(
        "rules_file: [a.yaml, b.yaml]\nlimits:\n- {name: own, domain: edge, rate: 1r/m, \
         descriptors: [{key: k}]}\n",
        &files,
    )
    .unwrap();
    let names: Vec<&str> = config
        .rules
        .rules()
        .iter()
        .map(|r| r.name.as_str())
        .collect();
    assert_eq!(names, ["own", "per", "other"]);
    // Identical declarations in two files are merged.
    assert_eq!(config.flags.len(), 1);
    assert_eq!(config.watched.len(), 3);
    let one = load_beside("rules_file: a.yaml\n", &files).unwrap();
    assert_eq!(one.rules.rules().len(), 1);
}

#[test]
fn conflicts_and_errors_in_policy_files_are_reported_with_their_location() {
    let refusal = |other: &str| {
        let files = [("a.yaml", SHARED), ("b.yaml", other)];
        let refused = load_beside("rules_file: [a.yaml, b.yaml]\n", &files);
        refused.unwrap_err().to_string()
    };
    for (change, advice) in [
        (
            ("default: off", "default: on"),
            "flag new is declared differently at",
        ),
        (("[127.0.0.1]", "[127.0.0.2]"), "client_ip"),
        (("name: per", "name: per, limiter: other"), "a.yaml:"),
        (("5r/m", "fast"), "b.yaml:5:"),
        (("if_flag: new", "if_flag: nwe"), "did you mean new"),
    ] {
        let output = refusal(&SHARED.replace(change.0, change.1));
        assert!(output.contains(advice), "{advice}: {output}");
    }
    let missing = load_beside("rules_file: gone.yaml\n", &[]);
    let missing = missing.unwrap_err().to_string();
    missing.assert_contains_all(&["gabiond.yaml:1:", "gone.yaml"]);
}

#[test]
fn a_registrys_block_is_checked_and_expanded_to_a_policy_that_gives_the_same_rules() {
    let scratch = Scratch::new();
    let toml = "[storage]\nx = 1\n[api.rate_limit]\nglobal_rps = 1000.5\ntrusted_proxies = \
                [\"10.0.0.0/8\"]\n";
    let path = scratch.file("registry.toml", toml);
    let expand = |path: &std::path::Path| stdout(&["check", "--expand", text(path)]);
    let written = expand(&path);
    for text in ["registry_global", "10.0.0.0/8", "TOOMANYREQUESTS"] {
        assert!(written.contains(text), "{text}: {written}");
    }
    let native = scratch.file("native.yaml", &written);
    assert_eq!(expand(&native), written);
    let one = Config::load(&path, &Variables::default()).unwrap();
    let other = Config::load(&native, &Variables::default()).unwrap();
    let digests = |config: &Config| -> Vec<_> {
        let rules = config.rules.rules().iter();
        rules.map(|rule| (rule.identity(), rule.digest())).collect()
    };
    assert_eq!(digests(&one), digests(&other));
    let bad = scratch.file("bad.toml", "[api.rate_limit]\nper_ip_rsp = 5\n");
    let output = failure(&["check", text(&bad)]);
    output.assert_contains_all(&["bad.toml:2:1:", "per_ip_rps"]);
}
