//! The warning about a block list that covers a trusted proxy. spec: lkp-9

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
fn check_warns_only_if_the_list_denies_a_trusted_address() {
    let files = directory(&[("list", "10.0.0.0/8 bad\n2001:db8::7 bad\n")]);
    let spared = format!(
        "{DENY}}}\n- {{name: spare, domain: d, match: request, descriptors: [], \
         only_if: [{{own: '*'}}], mode: unlimited, replaces: [block]"
    );
    for (trusted, options, proxy) in [
        ("10.1.2.3", DENY, Some("10.1.2.3")),
        ("'2001:db8::/64'", DENY, Some("2001:db8::7")),
        ("'lookup:own'", DENY, Some("10.1.0.0")),
        (
            "10.1.2.3",
            "rate: 9r/m, tiers: {by: listed, rates: {bad: 0}}",
            Some("10.1.2.3"),
        ),
        ("192.0.2.1", DENY, None),
        ("10.1.2.3", "only_if: [{listed: worse}], mode: deny", None),
        ("10.1.2.3", "only_if: [{listed: '*'}], rate: 9r/m", None),
        ("10.1.2.3", "except_if: [{listed: '*'}], mode: deny", None),
        (
            "10.1.2.3",
            &format!("{DENY}, except_if: [{{client: 10.1.0.0/16}}]"),
            None,
        ),
        (
            "10.1.2.3",
            &format!("{DENY}, except_if: [{{own: '*'}}]"),
            None,
        ),
        ("10.1.2.3", &spared, None),
    ] {
        let printed = check(&blocking(&files, trusted, "file: DIR/list", options)).unwrap();
        match proxy {
            Some(proxy) => printed.assert_contains_all(&[
                &format!("warning: lookup listed: it covers the trusted proxy {proxy}, so rule"),
                "g.yaml:6",
            ]),
            None => assert!(!printed.contains("trusted proxy"), "{printed}"),
        }
    }
}

#[test]
fn a_member_warns_when_its_list_comes_to_cover_a_proxy() {
    let files = directory(&[("list", "203.0.113.0/24\n")]);
    let member = Member::start(&blocking(
        &files,
        "10.1.2.3",
        "file: DIR/list, copy_dir: DIR",
        DENY,
    ));
    member.wait_state("/state", "ready");
    let is_shown = || {
        member.snapshot()["lookups"][0]["warnings"]
            .to_string()
            .contains("10.1.2.3")
    };
    assert!(!is_shown() && !member.log().contains("lookup_blocks_proxy"));
    files.replace("list", "203.0.113.0/24\n10.0.0.0/8\n");
    member
        .log_line("lookup_blocks_proxy")
        .assert_contains("10.1.2.3");
    wait_for("the warning", is_shown);
    files.replace("list", "203.0.113.0/24\n192.0.2.0/24\n");
    wait_for("its end", || !is_shown());
    member.reload(&blocking(
        &files,
        "10.9.9.9",
        "values: {10.0.0.0/8: '1'}",
        DENY,
    ));
    member.log_line("the trusted proxy 10.9.9.9");
}
