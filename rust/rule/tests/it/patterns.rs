//! Common notations match, and values that only look like patterns get a warning with a fix.

use gabion_rule::attributes::{Found, Resolver};
use gabion_rule::policy::{Policy, parse_limits, policy_to_yaml};
use gabion_rule::reference::{self, Options, SourceFile};
use gabion_rule::{Context, FlagStates, KeyHasher, RuleTable};

const RULE: &str = "limits:\n- name: a\n  domain: d\n  match: request\n  rate: 1r/s\n  ";

fn load(settings: &str) -> Policy {
    parse_limits("p.yaml", &format!("{RULE}{settings}\n")).expect(settings)
}

/// Whether the last rule applies to a request, evaluated as in a real decision.
fn applies(policy: &Policy, request: &[(&str, &str)]) -> bool {
    let table = RuleTable::with_attributes(policy.rules.clone(), &policy.attributes);
    let table = table.expect("valid rules");
    let source = |source_index| {
        let name = table.sources().name(source_index);
        let entry = request.iter().find(|(key, _)| key.as_bytes() == name);
        entry.map_or(Found::Absent, |(_, value)| Found::of(value.as_bytes()))
    };
    let context = Context {
        hasher: &KeyHasher::new([0; 16]),
        generation: &|_| 0,
        flags: &FlagStates::new(&|_| None),
    };
    let values = Resolver::new(table.attributes(), &source);
    let mut found = false;
    let aside = &mut Default::default();
    let scan = gabion_rule::Scan::Indexed;
    table.for_each_request_rule(b"d", &values, &context, aside, scan, |rule, result| {
        found |= usize::from(rule) + 1 == policy.rules.len() && result.is_ok();
    });
    found
}

/// A key, a pattern, values that match, and values that do not.
const NOTATIONS: [(&str, &str, &str, &str); 12] = [
    ("method", "post", "POST Post", "PUT POSTS"),
    ("request_method", "Delete", "DELETE", "GET"),
    ("auth_method", "post", "", "POST"),
    (
        "peer",
        "10.0.0.0/8",
        "10.1.2.3 ::ffff:10.0.0.1",
        "11.0.0.0 10",
    ),
    (
        "anything",
        "2001:db8::/32",
        "2001:db8:1::/64",
        "2001:db9::1",
    ),
    ("peer", "2001:DB8:0::1", "2001:db8::1", "2001:db8::2"),
    ("peer", "preset:loopback", "127.0.0.9 ::1", "10.0.0.1"),
    (
        "path",
        "/users/{id}",
        "/users/7",
        "/users/ /users/7/x /users",
    ),
    (
        ":path",
        "/a/{x}/b/{y}.json",
        "/a/1/b/2.json",
        "/a//b/2.json",
    ),
    ("uri", "/users/{user_id}/*", "/users/7/a/b", "/users/7"),
    ("route", "/users/{id}", "", "/users/me"),
    ("upstream_status", "5xx", "500 599", "499 5000 5"),
];

#[test]
fn notations_match_what_they_say_and_their_own_text_with_and_without_the_index() {
    let others = (0..300).map(|n| {
        format!("- {{name: t{n}, domain: d, match: request, rate: 1r/s, only_if: [{{t: t{n}}}]}}\n")
    });
    let indexed = RULE.replace(
        "limits:\n",
        &format!("limits:\n{}", String::from_iter(others)),
    );
    for (key, pattern, matching, other) in NOTATIONS {
        for start in [RULE, &indexed] {
            let text = format!("{start}only_if: [{{'{key}': '{pattern}'}}]\n");
            let policy = parse_limits("p.yaml", &text).expect(pattern);
            assert_eq!(policy.notices, [], "{pattern}");
            let printed = parse_limits("p.yaml", &policy_to_yaml(&policy).unwrap()).expect(pattern);
            for policy in [policy, printed] {
                for value in matching.split_whitespace().chain([pattern]) {
                    assert!(applies(&policy, &[(key, value)]), "{pattern} {value}");
                }
                for value in other.split(' ').chain([""]) {
                    assert!(!applies(&policy, &[(key, value)]), "{pattern} {value}");
                }
            }
        }
    }
}

#[test]
fn status_classes_and_ranges_charge_exactly_their_statuses() {
    for (text, range) in [
        ("4xx", 400..=499),
        ("5XX", 500..=599),
        ("40x", 400..=409),
        ("400-499", 400..=499),
        ("401 - 403", 401..=403),
        ("4xx-5xx", 400..=599),
    ] {
        let policy = load(&format!("charge: {{after: response, status: [{text}]}}"));
        assert_eq!(policy.notices, [], "{text}");
        let charged = (0..1_100).filter(|n| applies(&policy, &[("status", &n.to_string())]));
        assert!(charged.eq(range), "{text}");
    }
}

#[test]
fn a_capture_can_be_combined_with_placeholders() {
    let capture = "attributes: {post: {capture: {from: path, pattern: '/u/{id}/p/{}'}}}";
    let policy = load(&format!("only_if: [{{post: '9'}}]\n{capture}"));
    assert!(applies(&policy, &[("path", "/u/7/p/9")]));
    assert!(!applies(&policy, &[("path", "/u/9/p/7")]));
}

/// A condition, and how the warning about it ends.
const CONDITIONS: [(&str, &str); 29] = [
    ("path: '/users/{user:[0-9]+}'", r#"write "/users/{user}""#),
    ("peer: preset:privat", "or preset:cloudflare"),
    ("method: 'p*'", r#"write "P*""#),
    ("plan: “free”", r#"write "free""#),
    ("method: 'POST|PUT'", r#"write ["POST", "PUT"]"#),
    ("method: 'POST, PUT'", r#"write ["POST", "PUT"]"#),
    ("method: GET HEAD", r#"write ["GET", "HEAD"]"#),
    ("method: '^(GET|HEAD)$'", r#"write ["GET", "HEAD"]"#),
    ("method: PSOT", r#"write "POST""#),
    ("method: ANY", r#"write "*""#),
    ("method: '!GET'", "swap only_if and except_if"),
    ("plan: 'free|pro'", r#"write ["free", "pro"]"#),
    ("plan: 'free '", r#"write "free""#),
    ("path: '^/users/.*'", r#"write "/users/*""#),
    ("path: '~ ^/api/'", r#"write "/api/*""#),
    (r"path: '/users/\d+$'", r#"write "/users/{id}""#),
    ("path: '/v[12]?/[a-z]+'", "* matches any text"),
    ("path: users/*", r#"write "/users/*""#),
    ("path: '*.php'", r#"write "/*.php""#),
    ("path: 'https://a.example/b'", r#"write "/b""#),
    ("path: '/search?q=*'", "an attribute of its own"),
    ("path: '/users/:id/<name>'", r#"write "/users/{id}/{name}""#),
    ("path: '/files/{rest=**}'", r#"write "/files/*""#),
    ("path: '/{a,b}/c'", r#"write ["/a/c", "/b/c"]"#),
    ("path: '/a/**/b'", "one pattern for each depth"),
    ("endpoint: '/users/{id}'", "write * for each"),
    ("peer: 10.0.0.1/8", "like 10.0.0.0/8"),
    ("peer: 10.0.0.1-10.0.0.9", "like 10.0.0.0/8"),
    ("peer: '10.0.0.0/8, ::1'", r#"write ["10.0.0.0/8", "::1"]"#),
];

/// Other settings, and how the warning about each ends.
const SETTINGS: [(&str, &str); 14] = [
    (
        "charge: {after: response, status: '4040'}",
        "rising range (400-499)",
    ),
    ("descriptors: [{key: ｕser\u{200b}}]", r#"write "user""#),
    (
        "charge: {after: response, status: '401,403'}",
        r#"write ["401", "403"]"#,
    ),
    (
        "charge: {after: response, status: '>=400'}",
        r#"write "400-599""#,
    ),
    (
        "charge: {after: response, status: 499-400}",
        "rising range (400-499)",
    ),
    (r"charge: {after: response, status: '4\d\d'}", "any text"),
    ("only_if: [{status: '401'}]", "status: [...]}"),
    ("descriptors: [{key: status}]", "status: [...]}"),
    (
        "descriptors: [{key: method, value: post}]",
        r#"write "POST""#,
    ),
    (
        "descriptors: [{key: path, value: '/u/{id}'}]",
        r#"[{path: ["/u/{id}"]}]"#,
    ),
    (
        "descriptors: [{key: ip, value: 10.0.0.0/8}]",
        r#"[{ip: ["10.0.0.0/8"]}]"#,
    ),
    (
        "descriptors: [{key: k, fallback: x, known: ['a*']}]",
        r#"[{k: ["a*"]}]"#,
    ),
    ("tiers: {by: method, rates: {get: 2r/s}}", r#"write "GET""#),
    (
        "attributes: {a: {lookup: {from: peer, values: {10.0.0.0/8: x}}}}",
        r#"["10.0.0.0/8"]}]"#,
    ),
];

#[test]
fn lookalikes_are_reported_with_their_line_and_spelling() {
    let conditions = CONDITIONS.map(|(text, end)| (format!("except_if: [{{{text}}}]"), end));
    let settings = SETTINGS.map(|(text, end)| (text.replace("attributes", "\nattributes"), end));
    for (text, end) in conditions.into_iter().chain(settings) {
        let notices = load(&text).notices;
        assert!(
            notices.len() == 1 && notices[0].is_warning(),
            "{text}: {notices:?}"
        );
        let line = match &*text {
            _ if end == "status: [...]}" => 2,
            text if text.starts_with('\n') => 7,
            _ => 6,
        };
        let said = notices[0].to_string();
        assert!(
            said.starts_with(&format!("p.yaml:{line}:")) && said.ends_with(end),
            "{said}"
        );
        if let Some((key, meant)) = text.split_once(": [{").zip(end.strip_prefix("write ")) {
            let key = key.1.split(':').next().expect("a key");
            if key != "key" && meant.starts_with(['"', '[']) {
                assert_eq!(
                    load(&format!("only_if: [{{{key}: {meant}}}]")).notices,
                    [],
                    "{meant}"
                );
            }
        }
    }
}

#[test]
fn ordinary_values_get_no_warning() {
    for text in [
        "only_if: [{user: 'auth0|5f7c', host: 'www.*', version: 'v1.*', peer: '10.0.*'}]",
        "only_if: [{agent: 'Mozilla/5.0 (KHTML, like Gecko)*', method: [GetUser, PURGE]}]",
        "only_if: [{path: ['*', '*/a', '/a/**', '/.well-known/*', '/v1/a:get', '/a,b', '']}]",
        "only_if: [{city: [Zürich, '東京（本社）']}]",
        "only_if: [{project_path: group/project, day: 2026-01-02, status: ['', '401']}]",
        "descriptors: [{key: masked_remote_address, value: 10.0.0.0/8}, {key: path, value: api}]",
        "descriptors: [{key: client_ip, value: '2001:db8::/64'}]",
        "except_if: [{status: 5xx}]\n  charge: {after: response, status: ['4*', 14, UNAVAILABLE]}",
    ] {
        assert_eq!(load(text).notices, [], "{text}");
    }
}

#[test]
fn reference_files_keep_their_meaning_and_get_the_warning() {
    let text = "domain: d\ndescriptors:\n- key: remote_address\n  value: 10.0.0.0/8\n  \
                rate_limit: {unit: day, requests_per_unit: 1}\n";
    let file = SourceFile {
        name: "r.yaml".into(),
        bytes: text.into(),
    };
    let policy = reference::read(&[file], Options::default()).expect("a valid file");
    let said = policy.notices[0].to_string();
    assert!(
        said.starts_with("r.yaml:3:") && said.contains("looks like a network"),
        "{said}"
    );
}

#[test]
fn an_error_that_a_no_break_space_causes_names_it() {
    for (file, text) in [
        (
            "p.yaml",
            "limits: []\nflags:\n  a:\n    default:\u{a0}25%\n",
        ),
        ("p.toml", "burst =\u{a0}5\n"),
    ] {
        let errors = gabion_rule::policy::parse_file(file, text).expect_err(text);
        assert!(errors[0].message.contains("no-break space"), "{errors:?}");
    }
}
