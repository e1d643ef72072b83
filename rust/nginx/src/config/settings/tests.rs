//! Tests of the directives of the `http` level.
use gabion_discovery::PeerAddress;

use super::*;

fn apply(settings: &mut Settings, line: &str) -> Result<(), ConfError> {
    let words: Vec<&str> = line.split(' ').collect();
    settings.apply(words[0], &words[1..], Place::new("nginx.conf", 3, 0))
}

#[test]
fn a_configuration_as_deployed_loads() {
    let mut settings = Settings::default();
    for line in [
        "gabion_limit_zone zone=api:64m",
        "gabion_limit_rule ip $binary_remote_addr rate=10r/s",
        "gabion_gossip_bind 127.0.0.1:7946",
        "gabion_gossip_cluster 0x1f",
        "gabion_gossip_fanout auto",
        "gabion_gossip_target_err_bps 100",
        "gabion_gossip_min_emit_interval 1ms",
        "gabion_discovery_namespace_allow a b",
        "gabion_discovery_service_allow edge",
        "gabion_discovery_self_addr 127.0.0.1:7946",
        "gabion_storage_max_cells 1m",
        "gabion_storage_peer_capacity 64",
        "gabion_storage_max_descriptor_bytes 4k",
        "gabion_storage_max_key_bytes 256",
        "gabion_runtime_rng_seed 7",
        "gabion_node_id_seed edge-1",
        "gabion_peers 127.0.0.1:1 [::1]:2",
    ] {
        apply(&mut settings, line).unwrap_or_else(|e| panic!("{line}: {e}"));
    }
    settings.finish().unwrap();
    assert_eq!(settings.zones[0].bytes, 64 << 20);
    assert_eq!(settings.member.gossip.cluster().tag(), 31);
    assert_eq!(settings.member.gossip.error_budget_ppm(), Some(10_000));
    assert_eq!(settings.member.discovery.listed.len(), 2);
    assert!(settings.kubernetes.is_some());
    let watched = settings.member.discovery.watched();
    let most = settings.member.discovery.peers_max.unwrap();
    assert_eq!(watched.namespaces, ["a", "b"]);
    assert_eq!(
        (watched.services[0].to_string(), most),
        ("edge".to_owned(), 64)
    );
    assert_eq!(
        (settings.key_bytes_max, settings.descriptor_bytes_max),
        (256, 4096)
    );
    assert_eq!(settings.notices.len(), 1, "{:#?}", settings.notices);
}

#[test]
fn numbers_beyond_their_range_are_refused_not_truncated() {
    for (line, expected) in [
        ("gabion_limit_zone api:64m", "write zone=NAME:SIZE"),
        ("gabion_limit_zone zone=api:", "from 65536 to"),
        ("gabion_limit_zone zone=api:8k", "from 65536 to"),
        ("gabion_limit_zone zone=api:99999999999g", "from 65536 to"),
        ("gabion_gossip_bind nowhere", "not an address with a port"),
        (
            "gabion_gossip_bind 127.0.0.1:65536",
            "not an address with a port",
        ),
        (
            "gabion_gossip_cluster 18446744073709551616",
            "is not a number",
        ),
        ("gabion_gossip_target_err_bps 0", "outside 1 to 10000"),
        ("gabion_gossip_target_err_bps 10001", "outside 1 to 10000"),
        ("gabion_gossip_min_emit_interval 1x", "unit"),
        ("gabion_gossip_heartbeat_interval 1ms", "outside 10ms to"),
        ("gabion_gossip_fanout 4294967296", "from 0 to 4294967295"),
        ("gabion_storage_max_cells 1", "outside 1024 to"),
        ("gabion_storage_max_key_bytes -1", "from 1 to"),
        ("gabion_runtime_rng_seed +5", "a whole number"),
        ("gabion_node_id_seed ", "leave it out"),
        ("gabion_peers edge", "port"),
        ("gabion_peers 127.0.0.1:0", "has port 0"),
        ("gabion_discovery_dns edge", "port"),
        ("gabion_discovery_self_addr a b", "exactly one value"),
        ("gabion_discovery_namespace_allow a A", "lower-case"),
        ("gabion_discovery_service_allow a b/c/d", "lower-case"),
        ("gabion_discovery_gossip_port 65536", "1 to 65535"),
        (
            "gabion_discovery_kubernetes perhaps",
            "neither true nor false",
        ),
        ("gabion_storage_peer_capacity -1", "not a size"),
        ("gabion_auth_key_file /no/such/file", "No such file"),
        ("gabion_rules_file /", "a directory"),
        ("gabion_flag a b", "write gabion_flag NAME default=on"),
        ("gabion_flag default=on", "write gabion_flag NAME"),
        ("gabion_flag a default=101%", "not one of: on, off"),
        ("gabion_flag a default=on x", "write gabion_flag NAME"),
    ] {
        let error = apply(&mut Settings::default(), line)
            .unwrap_err()
            .to_string();
        let name = line.split(' ').next().unwrap();
        assert!(error.starts_with(&format!("\"{name}\"")), "{error}");
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn a_world_readable_key_file_gets_a_notice() {
    use std::os::unix::fs::PermissionsExt as _;
    let file = std::env::temp_dir().join(format!("gabion-nginx-keys-{}", std::process::id()));
    std::fs::write(&file, format!("1:{}\n", "5a".repeat(32))).unwrap();
    for (mode, notices) in [(0o644, 1), (0o640, 0)] {
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        let mut settings = Settings::default();
        let line = format!("gabion_auth_key_file {}", file.display());
        apply(&mut settings, &line).unwrap();
        settings.finish().unwrap();
        let open = |notice: &&String| notice.contains("everybody on this machine can read");
        assert_eq!(
            settings.notices.iter().filter(open).count(),
            notices,
            "{mode:o}"
        );
        assert!(!settings.notices.concat().contains("5a5a"));
    }
    std::fs::remove_file(&file).unwrap();
}

#[test]
fn conflicting_or_incomplete_directives_are_rejected() {
    let mut settings = Settings::default();
    apply(&mut settings, "gabion_limit_rule ip $a rate=1r/s").unwrap();
    let error = settings.finish().unwrap_err().to_string();
    assert!(error.contains("zone=gabion:16m"), "{error}");
    let mut settings = Settings::default();
    apply(&mut settings, "gabion_peers 127.0.0.1:1").unwrap();
    let error = settings.finish().unwrap_err().to_string();
    assert!(error.contains("gabion_gossip_bind 0.0.0.0:7946"), "{error}");
    let mut settings = Settings::default();
    apply(&mut settings, "gabion_gossip_bind :0").unwrap();
    let error = apply(&mut settings, "gabion_gossip_bind :1")
        .unwrap_err()
        .to_string();
    assert!(error.contains("given already"), "{error}");
    let mut settings = Settings::default();
    apply(&mut settings, "gabion_limit_zone zone=a:1m").unwrap();
    let error = apply(&mut settings, "gabion_limit_zone zone=a:2m")
        .unwrap_err()
        .to_string();
    assert!(error.contains("exists already"), "{error}");
    let mut settings = Settings::default();
    apply(&mut settings, "gabion_flag a default=30%").unwrap();
    apply(&mut settings, "gabion_flag b").unwrap();
    let error = apply(&mut settings, "gabion_flag a").unwrap_err();
    assert!(error.to_string().contains("declared already"), "{error}");
    let shares = settings.flags.iter().map(|flag| flag.default.get());
    assert_eq!(shares.collect::<Vec<_>>(), [30, 100]);
}

#[test]
fn every_directive_of_the_table_is_known() {
    for name in DIRECTIVES {
        let error = Settings::default().apply(name, &["\u{1}"], Place::new("f", 1, 0));
        let text = error.err().map(|e| e.to_string()).unwrap_or_default();
        assert!(!text.contains("no such directive"), "{name}: {text}");
    }
}

#[test]
fn list_directives_add_up() {
    let mut settings = Settings::default();
    for line in [
        "gabion_gossip_bind 127.0.0.1:1",
        "gabion_peers a.test:1 127.0.0.1:2",
        "gabion_peers b.test:3 a.test:1",
        "gabion_discovery_dns c.test:4 d.test:5",
        "gabion_discovery_dns e.test:6",
        "gabion_discovery_namespace_allow one",
        "gabion_discovery_namespace_allow two one",
        "gabion_discovery_service_allow one",
        "gabion_discovery_service_allow two",
    ] {
        apply(&mut settings, line).unwrap();
    }
    settings.finish().unwrap();
    let texts = |list: &[PeerAddress]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(
        texts(&settings.member.discovery.listed),
        ["a.test:1", "127.0.0.1:2", "b.test:3"]
    );
    assert_eq!(
        texts(&settings.member.discovery.dns),
        ["c.test:4", "d.test:5", "e.test:6"]
    );
    let watched = settings.member.discovery.watched();
    assert_eq!((watched.namespaces.len(), watched.services.len()), (2, 2));
}

#[test]
fn one_zone_too_many_is_refused_with_the_limit() {
    let mut settings = Settings::default();
    let mut zone = |n| apply(&mut settings, &format!("gabion_limit_zone zone=z{n}:64Ki"));
    (0..4_096).try_for_each(&mut zone).unwrap();
    assert!(
        zone(4_096)
            .unwrap_err()
            .to_string()
            .contains("more than 4096 zones")
    );
}
