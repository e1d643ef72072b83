//! A block list spares a trusted proxy. spec: lkp-10

use super::*;

const DENY: &str = "only_if: [{listed: '*'}], mode: deny";

/// A configuration whose lookup `listed` has this source, and whose last rule has these options.
fn blocking(files: &Scratch, trusted: &str, source: &str, options: &str) -> String {
    let config = format!(
        "attributes:
  client: {{client_address: {{trusted_proxies: [{trusted}]}}}}
  listed: {{lookup: {{from: client, networks: true, {source}}}}}
  own: {{lookup: {{from: peer, networks: true, values: {{10.1.0.0/16: '1'}}}}}}
limits:
- {{name: block, domain: d, match: request, descriptors: [{{key: client}}], {options}}}\n"
    );
    config.replace("DIR", text(&files.0))
}

#[test]
fn a_block_list_spares_a_trusted_proxy_but_not_a_client_behind_it() {
    let files = directory(&[("list", "10.0.0.0/8 bad\n203.0.113.0/24 bad\n")]);
    for options in [DENY, "rate: 900r/m, tiers: {by: listed, rates: {bad: 0}}"] {
        for trusted in ["10.1.2.3", "'lookup:own'"] {
            let source = "file: DIR/list, copy_dir: DIR";
            let member = Member::start(&blocking(&files, trusted, source, options));
            member.wait_state("/state", "ready");
            for (call, code) in [
                ("peer=10.1.2.3", OK),
                ("peer=10.1.2.3,forwarded=192.0.2.1", OK),
                ("peer=10.1.2.3,forwarded=203.0.113.7", OVER),
                ("peer=10.1.2.3,forwarded=10.9.9.9", OVER),
                ("peer=10.9.9.9", OVER),
            ] {
                let found = member.code(&format!("d {call}"));
                assert_eq!(found, code, "{trusted}, {options}: {call}");
            }
        }
    }
}

#[test]
fn other_rules_deny_a_trusted_proxy() {
    let files = Scratch::new();
    let source = "values: {10.0.0.0/8: bad}";
    for options in [
        "mode: deny",
        "only_if: [{path: /admin}], mode: deny",
        "only_if: [{listed: '*'}, {path: /admin}], mode: deny",
        "only_if: [{client: {networks: [10.0.0.0/8]}}], mode: deny",
    ] {
        let member = Member::start(&blocking(&files, "10.1.2.3", source, options));
        assert_eq!(
            member.code("d peer=10.1.2.3,path=/admin"),
            OVER,
            "{options}"
        );
    }
}
