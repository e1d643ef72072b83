//! Tests of the errors and notices for invalid reference files.

use super::*;

fn errors_of(files: &[SourceFile], options: Options) -> Vec<String> {
    match read(files, options) {
        Ok(policy) => panic!("accepted: {policy:#?}"),
        Err(errors) => errors.iter().map(ToString::to_string).collect(),
    }
}

fn errors(text: &str) -> Vec<String> {
    errors_of(&[file("c.yaml", text)], Options::default())
}

fn error(text: &str) -> String {
    let mut all = errors(text);
    assert_eq!(all.len(), 1, "{all:#?}");
    all.remove(0)
}

/// A file with one descriptor, followed by `lines`.
fn with(lines: &str) -> String {
    format!("domain: d\ndescriptors:\n- key: k\n{lines}\n")
}

#[test]
fn a_misspelt_key_is_refused_with_place_and_suggestion() {
    assert_eq!(
        error(&with(
            "  rate_limit: {unlimied: true, unit: day, requests_per_unit: 1}"
        )),
        "c.yaml:4:16: descriptors[0].rate_limit.unlimied: unknown key; did you mean \
         unlimited?"
    );
    assert_eq!(
        error(&with("  ratelimit: {unit: day, requests_per_unit: 1}")),
        "c.yaml:4:3: descriptors[0].ratelimit: unknown key; did you mean rate_limit?"
    );
    assert!(error("domain: d\ndescriptor: []\n").ends_with("did you mean descriptors?"));
    let unit = error(&with("  rate_limit: {unit: days, requests_per_unit: 1}"));
    assert!(
        unit.starts_with("c.yaml:4:22: ") && unit.ends_with("did you mean day?"),
        "{unit}"
    );
}

#[test]
fn a_composite_key_twice_is_refused_naming_both_places() {
    let twice = "
domain: d
descriptors:
- key: a
  descriptors:
  - {key: b, value: c}
  - {key: other}
  - {key: b, value: c}
";
    assert_eq!(
        error(twice),
        "c.yaml:8:5: descriptors[0].descriptors[2]: composite key d.a.b_c is already given at \
         c.yaml:6:5; remove one of the two"
    );
    let spelt_alike = "domain: d\ndescriptors: [{key: a, value: b_c}, {key: a_b, value: c}]\n";
    assert!(error(spelt_alike).contains("composite key d.a_b_c is already given at c.yaml:2:15"));
}

#[test]
fn a_domain_in_two_files_is_refused_or_merged() {
    let one = file("one.yaml", "domain: d\ndescriptors: [{key: a}, {key: b}]\n");
    let two = file(
        "two.yaml",
        "# more\ndomain: d\ndescriptors: [{key: b}, {key: c}]\n",
    );
    let files = [one, two];
    let messages = errors_of(&files, Options::default());
    assert_eq!(messages.len(), 1, "{messages:#?}");
    assert!(
        messages[0].starts_with("two.yaml:2:9: domain: domain d is already given at one.yaml:1:9"),
        "{messages:?}"
    );
    let merge = Options {
        merge_domains: true,
        ..Options::default()
    };
    let messages = errors_of(&files, merge);
    assert_eq!(messages.len(), 1, "{messages:#?}");
    assert!(
        messages[0].starts_with("two.yaml:3:15: ")
            && messages[0].contains("given at one.yaml:2:25"),
        "{messages:?}"
    );
    let three = file("three.yaml", "domain: d\ndescriptors: [{key: c}]\n");
    let merged = read(&[files[0].clone(), three], merge).unwrap();
    assert_eq!(merged.rules.len(), 3);
}

#[test]
fn malformed_files_give_clear_errors() {
    assert_eq!(
        error(""),
        "c.yaml:1:1: the file is empty; a mapping is expected"
    );
    assert_eq!(
        error("# only a comment\n"),
        "c.yaml:1:1: the file is empty; a mapping is expected"
    );
    assert!(error("- domain: d\n").contains("found a list"));
    assert!(error("domain: {a: b}\n").contains("expected a single value"));
    let latin = SourceFile {
        name: "latin.yaml".to_owned(),
        bytes: b"domain: d\n# \xE9\n".to_vec(),
    };
    let messages = errors_of(&[latin], Options::default());
    assert_eq!(
        messages,
        ["latin.yaml:2:3: the file is not UTF-8 text; save it as UTF-8"]
    );
    let mut bomb = String::from("a: &a [x,x,x,x,x,x,x,x,x,x]\n");
    for (from, to) in ('a'..='i').zip('b'..='j') {
        let items = vec![format!("*{from}"); 10].join(",");
        bomb += &format!("{to}: &{to} [{items}]\n");
    }
    assert!(error(&bomb).contains("aliases expand to more than"));
}

#[test]
fn invalid_and_contradictory_files_are_refused() {
    let refused = |text: &str, part| {
        let messages = errors(text).join("\n");
        assert!(
            messages.starts_with("c.yaml:") && messages.contains(part),
            "{messages}"
        );
    };
    refused("descriptors: []", "domain: this key is required");
    refused("domain: ''", "domain: it is empty");
    refused("domain: d\ndomain: e", "already given");
    let no_wildcard = "it requires a wildcard";
    for (descriptor, part) in [
        ("{value: v}", "key: this key is required"),
        ("{key: ''}", "key: it is empty"),
        ("text", "expected a mapping"),
        ("{key: k, metadata: gold}", "expected a mapping"),
        ("{key: k, share_threshold: true}", no_wildcard),
        ("{key: k, value: v, share_threshold: true}", no_wildcard),
    ] {
        refused(&format!("domain: d\ndescriptors: [{descriptor}]"), part);
    }
    for (limit, part) in [
        ("COUNT: 1", "unit: this key is required"),
        ("unit: unknown, COUNT: 1", "is not one of"),
        ("unit: day, COUNT: -1", "not a whole number"),
        ("unit: day, COUNT: 4294967296", "is outside"),
        ("unlimited: true, unit: day", "cannot be combined"),
        ("unlimited: perhaps", "neither true nor false"),
        ("unit: day, replaces: [{name: ''}]", "name: it is empty"),
        (
            "unit: day, name: n, replaces: [{name: n}]",
            "replace itself",
        ),
    ] {
        let limit = limit.replace("COUNT", "requests_per_unit");
        refused(&with(&format!("  rate_limit: {{{limit}}}")), part);
    }
}

#[test]
fn errors_in_all_files_are_reported_together() {
    let wrong = "domain: d\ndescriptors: [{ky: a}, {key: a, rate_limit: {unit: fortnight}}]\n";
    let files = [
        file("a.yaml", wrong),
        file("b.yaml", ""),
        file("c.yaml", "domain: x\n"),
    ];
    let messages = errors_of(&files, Options::default());
    assert_eq!(messages.len(), 4, "{messages:#?}");
    assert!(messages[3].starts_with("b.yaml:1:1"), "{messages:#?}");
    let doubles = "{key: k},".repeat(200);
    let many = format!("domain: d\ndescriptors: [{doubles}]\n");
    let messages = errors(&many);
    assert_eq!(messages.len(), crate::limits::MAX_REPORTED_ERRORS + 1);
    assert!(messages[64].ends_with("135 more errors after this one are not shown"));
}

#[test]
fn settings_without_effect_get_a_notice() {
    let policy = load(
        "
domain: d
descriptors:
- {key: a, shadow_mode: true}
- {key: b, rate_limit: {unit: day, shadow_mode: true}}
- {key: c, rate_limit: {unlimited: true, requests_per_unit: 3}}
- {key: e, rate_limit: {unit: day, requests_per_unit: 3, replaces: [{name: gone}]}}
---
domain: e
",
    );
    let messages = notices(&policy).join("\n");
    for part in [
        "c.yaml:4:3: rule a: shadow_mode and quota_mode have no effect without a limit",
        "c.yaml:5:24: rule b: requests_per_unit is missing, so it is 0",
        "c.yaml:5:36: rule b: shadow_mode has no effect here; it belongs next to key",
        "c.yaml:9:1: rule d: only the first YAML document is read",
        "c.yaml:6:24: rule c: requests_per_unit has no effect with unlimited: true",
        "c.yaml:7:3: rule e: it replaces gone, but no limit in the domain has that name",
    ] {
        assert!(messages.contains(part), "{part}\n{messages}");
    }
    assert!(policy.rules.iter().all(|rule| rule.replaces.is_empty()));
}
