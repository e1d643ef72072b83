//! Invalid values of every directive. `nginx -t` must name the directive, a fix and the line.

use std::collections::BTreeSet;

use gabion_nginx::config::{level, settings};

use crate::common::server::*;

const ZONE: &str = "gabion_limit_zone zone=z:1m;";
const RULE: &str = "gabion_limit_rule a $binary_remote_addr rate=9r/w;";

/// `DIRECTIVE WORDS => ADVICE`. An indented row is for the directive above it.
const HTTP_CASES: &str = r#"
gabion_limit_zone api:64m => write zone=NAME:SIZE
    zone=:64m => write zone=NAME:SIZE
    zone=y => write zone=NAME:SIZE
    zone=y:8k => from 65536 to
    zone=y:64mx => from 65536 to
    zone=y:-1 => from 65536 to
    zone=y:99999999999999999999 => from 65536 to
    zone=z:1m => exists already
    zone=y:1m zone=x:1m => write zone=NAME:SIZE [local]
gabion_limit_rule $uri rate=1r/s => first word is the rule's name
    b => no key to count by
    b rate=1r/s => no key to count by
    b $uri => rate is missing
    b $uri rate= => write rate=VALUE
    b $uri rate=fast => rate=fast
    b $uri rate=0r/s => mode=disabled
    b $uri rate=-1r/s => rate=-1r/s
    b $uri rate=1r/q => rate=1r/q
    b $uri rate=1r/s rate=2r/s => rate is 1r/s already
    b $uri rate=300000T/s => more than 200000000000000000
    b $uri rate=1r/m window=1s => less than one hit
    b $uri rate=1r/s window=1 => window=1
    b $uri rate=1r/s window=500d => window=500d
    b $uri rate=1r/s window=1s bucket=2s => bucket
    b $uri rate=1r/s bucket=0s => bucket=0s
    b $uri rate=1r/s burst=0 => burst=0
    b $uri rate=1r/s burst=4294967296 => burst=4294967296
    b $uri rate=1r/s burst=2 window=1m => cannot be combined
    b $uri rate=1r/s burst=2 sliding=live => cannot be combined
    b $uri rate=1r/s sliding=fast => sliding=fast
    b $uri rate=1r/s mode=on => mode=on
    b $uri rate=1r/s mode=enforce dry_run => mode is enforce already
    b $uri rate=1r/s cardinality=0 => cardinality=0
    b $uri rate=1r/s cardinality=many => cardinality=many
    b $uri rate=1r/s cardinality=1000000 => "gabion_limit_zone" value "z":
    b $uri rate=1r/s error_budget=200% => error_budget=200%
    b $uri rate=1r/s pace=slow => pace=slow
    b $uri rate=1r/s except_if=internal => write except_if=$name
    b $uri rate=1r/s only_if=internal => write only_if=$name
    b $uri rate=1r/s only_if=$nosuch => with map, geo or set
    b $uri rate=1r/s fallback=$uri => without variables
    b $uri rate=1r/s except_if=$nosuch => with map, geo or set
    b $uri rate=1r/s zone=zz => did you mean z?
    b $uri rte=1r/s => did you mean rate=?
    b $uri fast => neither a binding
    b key:text rate=1r/s => no variable
    b :$uri rate=1r/s => the key before the colon
    b $uri uri:$host rate=1r/s => bound twice
    b $uri-x rate=1r/s => it is not a variable
    b $nosuch rate=1r/s => is not defined
    b k:$uri-$nosuch rate=1r/s => is not defined
    a $uri rate=1r/s => has the name of another rule
    b $binary_remote_addr rate=2r/w limiter=a => same domain, limiter
    a $uri rate=5r/s domain=d limiter=x => two domains
    b $uri rate=1r/s flag=f => did you mean if_flag=?
    b $uri rate=1r/s if_flag=f unless_flag=g => keep if_flag= or unless_flag=
    b $uri rate=1r/s unless_flag=f => declare it with gabion_flag
gabion_flag f default=maybe => "gabion_flag" value "f default=maybe"
    f on => write gabion_flag NAME default=on
    f by= => and by=KEY
    a default=200% => not one of: on, off
gabion_bind user => write gabion_bind KEY $variable
    $uri path => the attribute's name comes first
gabion_rules_file DIR/undeclared.yaml => undeclared.yaml:3:
    /no/such => it cannot be read
    /proc => a directory
    DIR/latin.yaml => not valid UTF-8
    DIR/misspelt.yaml => misspelt.yaml:3:
    DIR/unbound.yaml => gabion_limit_rule f user-id:$var
gabion_admin_token_file /no/such => it cannot be read
gabion_peers edge => port
    127.0.0.1 => write 10.0.0.7:7946
    127.0.0.1:0 => has port 0
    127.0.0.1:65536 => write 10.0.0.7:7946
gabion_peers_file a b => exactly one value
gabion_gossip_bind nowhere => not an address with a port
    127.0.0.1:65536 => from 0 to 65535
gabion_gossip_cluster 18446744073709551616 => is not a number
gabion_gossip_fanout many => is expected
gabion_gossip_target_err_bps 0 => outside 1 to 10000
    10001 => outside 1 to 10000
gabion_gossip_min_emit_interval 1x => unit
gabion_gossip_heartbeat_interval 1ms => outside 10ms to
gabion_gossip_packets_per_second 1 => outside 10 to
gabion_auth_key_file /no/such => No such file
    DIR/misspelt.yaml => "gabion_auth_key_file"
gabion_key_secret_file DIR/misspelt.yaml => 32 hexadecimal digits
gabion_discovery_dns edge => port
gabion_discovery_self_addr edge => not an address with a port
gabion_discovery_kubernetes perhaps => neither true nor false
gabion_discovery_namespace_allow Edge => lower-case
gabion_discovery_service_allow edge_ => lower-case
gabion_discovery_gossip_port 65536 => 1 to 65535
gabion_storage_max_cells 1 => outside 1024 to
gabion_storage_peer_capacity x => not a size
gabion_storage_max_descriptor_bytes 0 => from 1 to
gabion_storage_max_key_bytes 5m => from 1 to
gabion_runtime_rng_seed +5 => a whole number
gabion_runtime_member_place 65535 => 65534
gabion_state_file /var/lib/ => expected a file
gabion_events_url localhost/events => must start with http://
gabion_events_token_file a b => exactly one value
gabion_events_ca_file a b => exactly one value
gabion_state_interval 1ms => 100ms
gabion_observe_values hidden => masked, shown, hashed
gabion_exact_timeout 50ms => write min=TIME, max=TIME
    max=1s max=2s => write min=TIME, max=TIME
    max=0s => outside 1ms to 1h
    min=soon => write a duration
    min=1s max=500ms => min is above max
gabion_node_id_seed '' => leave it out
"#;

/// The same for directives of a location.
const LOCATION_CASES: &str = r#"
gabion maybe => write gabion on or gabion off
    on off => write gabion on or gabion off
gabion_limit b => there is no such rule
    aa => did you mean a?
    a off => off cannot be combined
    a a => named twice
    r1 r2 r3 r4 r5 r6 r7 r8 r9 r10 r11 r12 r13 r14 r15 r16 r17 => at most 16 rules
    '' => there is no such rule
gabion_domain edge => no rule of gabion_rules_file reads requests in this domain
    a b => exactly one value
    '' => a domain of the rules file is expected
gabion_reject_status 200 => from 400 to 599
    399 => from 400 to 599
    600 => from 400 to 599
    0429 => from 400 to 599
    teapot => from 400 to 599
gabion_headers itf => did you mean ietf?
    x off => use it alone
gabion_log_level loud => not one of info, notice, warn, error
    debug => not one of info, notice, warn, error
gabion_reject_body slow json => such as application/json
    $nosuch => unknown "nosuch" variable
gabion_status xml => json, prometheus or ready
"#;

fn cases(table: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    let mut directive = "";
    table.trim().lines().map(move |row| {
        let (line, advice) = row.split_once(" => ").expect(row);
        let (first, words) = line.split_once(' ').expect(row);
        directive = if first.is_empty() { directive } else { first };
        (directive, words.trim_start(), advice)
    })
}

/// Errors found after parsing, or reported by nginx itself. These have no line number.
const WITHOUT_LINE: [&str; 2] = ["$nosuch", "b $uri rate=1r/s cardinality=1000000"];

fn folder() -> Folder {
    let folder = Folder::new();
    std::fs::write(folder.0.join("latin.yaml"), b"limits: [{name: \xe9}]\n").expect("a file");
    let misspelt = "limits:\n- name: ip\n  rte: 5r/s\n  descriptors: [{key: remote_addr}]\n";
    folder.write("misspelt.yaml", misspelt);
    let unbound = "limits:\n- {name: f, domain: d, rate: 5r/s, descriptors: [{key: user-id}]}\n";
    folder.write("unbound.yaml", unbound);
    let undeclared = "limits:\n- {name: f, domain: d, rate: 5r/s, descriptors: [{key: k}],\n   \
                      if_flag: fast}\n";
    folder.write("undeclared.yaml", undeclared);
    folder
}

/// Describes what the error for one invalid line lacks; empty if it is complete.
fn missing(folder: &Folder, http: &str, (directive, words, advice): (&str, &str, &str)) -> String {
    let (accepted, printed) = check_in(folder, http);
    let printed = printed.replace(&folder.0.display().to_string(), "DIR");
    let mut parts = vec![advice.to_owned()];
    if !WITHOUT_LINE.contains(&words) {
        parts.push("nginx.conf:".to_owned());
        parts.push(format!("gabion: \"{directive}\""));
    }
    parts.retain(|part| !printed.contains(part));
    match accepted || !parts.is_empty() {
        true => format!("\n{directive} {words}\nsays: {printed}\nand not: {parts:?}\n"),
        false => String::new(),
    }
}

#[test]
fn invalid_values_in_http_are_rejected_with_directive_fix_and_line() {
    let folder = folder();
    let mut all = String::new();
    for case in cases(HTTP_CASES) {
        let (directive, words, _) = case;
        let line = format!("{directive} {words};").replace("DIR", &folder.0.display().to_string());
        let http = format!("{ZONE} {RULE}\n{line}\nserver {{ listen 127.0.0.1:PORT; }}");
        all += &missing(&folder, &http, case);
    }
    assert!(all.is_empty(), "{all}");
}

#[test]
fn invalid_values_in_a_location_are_rejected_with_directive_fix_and_line() {
    let folder = folder();
    let mut all = String::new();
    for case in cases(LOCATION_CASES) {
        let (directive, words, _) = case;
        for (before, after) in [
            ("server { listen 127.0.0.1:PORT; location / {", "} }"),
            ("server { listen 127.0.0.1:PORT;", "}"),
            ("", "server { listen 127.0.0.1:PORT; }"),
        ] {
            if directive == "gabion_status" && !before.contains("location") {
                continue;
            }
            let http = format!("{ZONE} {RULE} {before}\n{directive} {words};\n{after}");
            all += &missing(&folder, &http, case);
        }
    }
    assert!(all.is_empty(), "{all}");
}

/// The directive that is blamed, lines of `http` beside a policy, and the advice.
const POLICY_CASES: &str = "
gabion_domain gabion_domain edeg; => did you mean edge?
gabion_bind gabion_domain edge; => write gabion_bind user $variable
    gabion_domain edge; gabion_bind user $http_x_user; => write gabion_bind user-id $variable
gabion_limit_rule gabion_limit_rule p user:$http_x_user; => with gabion_bind KEY $variable
    gabion_limit_rule p except_if=$http_x_free; => belong in its file";

#[test]
fn mistakes_between_a_policy_and_its_nginx_name_the_line_to_write() {
    let folder = folder();
    let mut all = String::new();
    let policy = "limits:\n- {name: p, domain: edge, match: request, rate: 5r/s, \
                  descriptors: [{key: user}]}\n";
    let odd = "- {name: q, domain: edge, match: request, rate: 5r/s, \
               descriptors: [{key: user-id}]}\n";
    for (directive, lines, advice) in cases(POLICY_CASES) {
        let more = if lines.contains("gabion_bind") {
            odd
        } else {
            ""
        };
        folder.write("policy.yaml", &format!("{policy}{more}"));
        let http = format!(
            "{ZONE} gabion_rules_file DIR/policy.yaml; {lines} server {{ listen 127.0.0.1:PORT; }}"
        );
        let (accepted, printed) = check_in(&folder, &http);
        let is_clear =
            printed.contains(&format!("gabion: \"{directive}\"")) && printed.contains(advice);
        if accepted || !is_clear {
            all += &format!("\n{lines}\nsays: {printed}\nand not: {advice}\n");
        }
    }
    // An attribute that no rule uses needs no variable.
    folder.write("policy.yaml", policy);
    let http = format!("{ZONE} gabion_rules_file DIR/policy.yaml; gabion_bind usr $uri;");
    let (accepted, printed) = check_in(&folder, &http);
    assert!(
        accepted && printed.contains("no rule asks for this attribute"),
        "{printed}"
    );
    let http = format!("{http} log_format who $gabion_attr_usr; access_log off;");
    let (accepted, printed) = check_in(&folder, &http);
    assert!(
        accepted && printed.contains("did you mean gabion_attr_user?"),
        "{printed}"
    );
    assert!(all.is_empty(), "{all}");
}

#[test]
fn every_directive_has_a_wrong_value_above() {
    let tried: BTreeSet<&str> = cases(HTTP_CASES)
        .chain(cases(LOCATION_CASES))
        .map(|(directive, ..)| directive)
        .collect();
    let known = settings::DIRECTIVES.iter().chain(&level::DIRECTIVES);
    let untried: Vec<&&str> = known.filter(|name| !tried.contains(*name)).collect();
    assert!(untried.is_empty(), "{untried:?}");
}

#[test]
fn a_directive_at_the_wrong_place_or_twice_at_one_level_is_refused() {
    let in_location =
        |line: &str, advice| refused(&site(RULE, &format!("location / {{\n{line}\n}}")), advice);
    for name in settings::DIRECTIVES {
        in_location(&format!("{name} x;"), "is not allowed here");
    }
    let own = ["gabion_reject_body", "gabion_status"];
    for name in level::DIRECTIVES.iter().chain(&own) {
        in_location(&format!("if ($uri) {{ {name} x; }}"), "is not allowed here");
    }
    for line in [
        "gabion on; gabion off;",
        "gabion_reject_status 429; gabion_reject_status 503;",
        "gabion_headers x; gabion_headers off;",
        "gabion_log_level info; gabion_log_level warn;",
        "gabion_reject_body a; gabion_reject_body b;",
    ] {
        in_location(line, "given at this level already");
    }
    in_location(
        "gabion_limit a; gabion_limit off;",
        "off cannot be combined",
    );
    in_location("gabion_limit a; gabion_limit a;", "named twice");
    for line in ["gabion_limit;", "gabion_status json x;"] {
        in_location(line, "invalid number of arguments in \"gabion_");
    }
}

#[test]
fn a_setting_given_twice_or_without_what_it_needs_is_refused() {
    for once in [
        "gabion_gossip_bind 127.0.0.1:0;",
        "gabion_gossip_cluster a;",
        "gabion_node_id_seed a;",
        "gabion_storage_max_cells 2048;",
    ] {
        refused(&site(&format!("{RULE} {once} {once}"), ""), "given already");
    }
    refused(RULE, "write gabion_limit_zone zone=gabion:16m");
    let unbound = format!("{ZONE} {RULE} gabion_peers 127.0.0.1:1;");
    refused(&unbound, "write gabion_gossip_bind");
}
