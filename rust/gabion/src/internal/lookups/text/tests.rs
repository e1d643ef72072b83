//! The spellings of a list that are accepted, and what is said of the rest.

use std::net::Ipv4Addr;

use super::*;

fn plans() -> Format {
    Format {
        name: "plan".into(),
        from: "user".into(),
        ..Format::default()
    }
}

fn with_column() -> Format {
    Format {
        column: Some("plan".into()),
        ..plans()
    }
}

fn at(path: &str, format: Format) -> Format {
    Format {
        entries: Some(path.into()),
        ..format
    }
}

fn blocked() -> Format {
    Format {
        name: "blocked".into(),
        from: "client".into(),
        has_networks: true,
        is_only_tested: true,
        ..Format::default()
    }
}

/// A format whose values a rule with these options reads.
fn checked(options: &str) -> Format {
    let options = options.replace("TIERS", "tiers: {by: plan, rates: {pro: 5r/s}}");
    let policy = format!(
        "limits: [{{name: r, domain: d, match: request, descriptors: [], rate: 1r/s, {options}}}]"
    );
    let policy = gabion_rule::policy::parse_file("policy.yaml", &policy).unwrap();
    Format {
        checker: Checker::new(&policy.rules, "plan"),
        ..plans()
    }
}

fn parsed(text: &str, format: &Format) -> Parsed {
    parse(&crate::files::without_bom(text.into()), format, [1; 16])
}

/// Each key with its value, in the order of the text.
fn shown(entries: &Snapshot) -> String {
    let show = |key| [key, entries.get(key).unwrap()].join(&b'=');
    let all = Vec::from_iter(entries.keys(0).map(|(key, _)| show(key)));
    String::from_utf8(all.join(&b'|')).unwrap()
}

/// The entries of a text that has neither a fault nor a warning.
#[track_caller]
fn read(text: &str, format: &Format) -> String {
    let Parsed {
        entries,
        fault,
        account,
        ..
    } = parsed(text, format);
    assert!(
        fault.is_none() && account.warnings.is_empty(),
        "{text:?}: {fault:?} {account:?}"
    );
    shown(&entries)
}

#[track_caller]
fn assert_fault(text: &str, format: &Format, expected: &str) {
    let fault = parsed(text, format).fault.map(|fault| fault.to_string());
    assert!(
        fault.as_ref().is_some_and(|own| own.starts_with(expected)),
        "{text:?}: {fault:?}"
    );
}

#[test]
fn ordinary_spellings_give_the_same_entries() {
    for text in [
        "ann pro\nbob free\n",
        "ann pro\nbob free",
        "\u{feff}ann pro\r\nbob free\r\n",
        "ann pro\rbob free\r",
        "ann,pro\rbob,free\r\n \n",
        "# plans\n\n  ann   pro # paid, yearly\n; old\n// older\nbob\t\tfree;\n\n",
        "user plan\nann pro\nbob free\n",
        "ann,pro\nbob,free\n,\n",
        "ann,pro # paid\nbob, \"free\"\n",
        "ann\tpro\nbob\tfree\ncy\t\n",
        "Customer ID,Plan\r\n ann , pro\r\n\r\nbob\u{a0},free\r\ncy,\r\ndan,NULL\r\n",
        "\"customer_id\",\"tier\"\r\n\"ann\",\"pro\"\r\n\"bob\",\"free\"",
        "sep=;\nuser;plan\nann;pro\n\"bob\";free\n;\n",
        "ann,pro,\"1 High St\nLondon\"\nbob,free,5\" disk\n\n",
        "ann pro\nbob free\nann pro\n",
        "id,name,plan\nann,Ann Ltd,pro\nbob,Bob Inc,free\n",
        "plan,user\npro,ann\nfree,bob\n",
        "tier,user\npro,ann\nfree,bob\n",
        ",user,plan\n0,ann,pro\n1,bob,free\n",
        ";user;plan\n;ann;pro\n1;bob;free\n",
        "user,plan\nann,pro,\nbob,free,\n",
        "user,plan,\nann,pro\nbob,free,\n",
        "user|plan\nann|pro\nbob|free\n",
        "user,plan\nann,pro\n\u{feff}user,plan\nbob,free\n",
        "user\tname\tplan\nann\t\tpro\nbob\tStore #2\tfree\ncy\tCy\t\n",
        "user\tplan\nann\t\tpro\t# paid\nbob free\n",
        "user\t\tplan\nann\t\t\tpro\nbob\tfree\n",
        r#"[{"user": "ann", "plan": "pro"}, {"User": "bob", "plan": "free"}, {"user": "cy"}]"#,
        "{\"user\": \"ann\", \"plan\": \"pro\"}\r\n{\"user\": \"bob\", \"plan\": \"free\"}\r\n",
    ] {
        assert_eq!(read(text, &plans()), "ann=pro|bob=free", "{text:?}");
    }
}

#[test]
fn keys_and_values_keep_their_text() {
    for (text, expected) in [
        ("ann\nbob\n", "ann=1|bob=1"),
        ("user\nann\n", "ann=1"),
        ("user pro\nann free\n", "user=pro|ann=free"),
        ("ann,user\nbob,admin\n", "ann=user|bob=admin"),
        ("ann\nbob,pro\n", "ann=1|bob=pro"),
        ("x pro\na,b free\na#b free\n", "x=pro|a,b=free|a#b=free"),
        ("Acme Inc\tPro Plus\n", "Acme Inc=Pro Plus"),
        ("\"Acme, Inc\" pro\n", "Acme, Inc=pro"),
        ("\"a, \"\"b\"\"\",é\n", "a, \"b\"=é"),
        ("auth0|1\nauth0|2\n", "auth0|1=1|auth0|2=1"),
        (
            "a,Store #2\n//8xQz1kP0aY,pro\n",
            "a=Store #2|//8xQz1kP0aY=pro",
        ),
    ] {
        assert_eq!(read(text, &plans()), expected, "{text:?}");
    }
}

#[test]
fn settings_select_the_columns() {
    assert_eq!(
        read("id,email,Plan\n7,a@example.com,pro\n", &with_column()),
        "7=pro"
    );
    let by_email = Format {
        key_column: Some("e_mail".into()),
        ..plans()
    };
    assert_eq!(
        read("user,E-Mail,plan\n7,a@example.com,pro\n", &by_email),
        "a@example.com=pro"
    );
    assert_fault(
        "a,b\n",
        &with_column(),
        ":1: the header row has no column plan",
    );
    assert_fault(
        "plan,a,b\nx,y,z\n",
        &with_column(),
        ":1: the header row has no column user",
    );
}

#[test]
fn what_can_be_read_in_two_ways_gets_a_warning() {
    let addresses = Format {
        ipv6_prefix: Some(64),
        ..plans()
    };
    let regions = Format {
        is_only_tested: false,
        ..blocked()
    };
    for (format, text, entries, warning) in [
        (
            &plans(),
            "id,user,plan\n1,ann,pro\n",
            "ann=pro",
            "from column user, not id",
        ),
        (
            &plans(),
            "id,user,plan\nu_1,Ann,pro\n",
            "u_1=pro",
            "from column id, not user",
        ),
        (
            &plans(),
            "user_id,user,plan\n1,Ann,pro\n",
            "1=pro",
            "column user_id, not user",
        ),
        (
            &plans(),
            "user,plan,plan\nann,pro,x\n",
            "ann=pro",
            "several columns plan",
        ),
        (
            &plans(),
            "Plans\n\nuser,plan\nann,pro\n",
            "ann=pro",
            "line 1 comes before the header",
        ),
        (
            &plans(),
            "user,plan\n#1001,pro\na,b\n",
            "a=b",
            "line 2 is taken as a comment",
        ),
        (
            &plans(),
            "1.23457E+15,pro\n",
            "1.23457E+15=pro",
            "as a spreadsheet rewrites",
        ),
        (
            &plans(),
            "42.0,pro\n",
            "42.0=pro",
            "as a spreadsheet rewrites",
        ),
        (&plans(), "'ann',pro\n", "'ann'=pro", "single quotes"),
        (&plans(), "e\u{301},pro\n", "e\u{301}=pro", "an accent"),
        (&plans(), "ann,\n", "", "none of its rows has a value"),
        (
            &checked("TIERS"),
            "a,Acme,pro\n",
            "a=Acme",
            "none of its values is a tier",
        ),
        (
            &checked("limit_from: plan"),
            "a,5.000\n",
            "a=5.000",
            "thousands separator",
        ),
        (
            &checked("limit_from: plan"),
            "a,1,500\n",
            "a=1",
            "thousands separator",
        ),
        (
            &addresses,
            "2001:db8::7 pro\n",
            "2001:db8::7=pro",
            "set networks: true",
        ),
        (
            &addresses,
            "10.0.0.0/8 pro\n",
            "10.0.0.0/8=pro",
            "set networks: true",
        ),
        (
            &blocked(),
            "192.0.2.0,24\n",
            "192.0.2.0=24",
            "a prefix length as its value",
        ),
        (
            &blocked(),
            "9.0.0.1,203.0.113.5,ssh scan\n",
            "9.0.0.1=203.0.113.5",
            "an address or",
        ),
        (
            &blocked(),
            "9.0.0.1,9.0.0.0/16\n",
            "9.0.0.1=9.0.0.0/16",
            "an address or",
        ),
        (
            &blocked(),
            "ip,enabled\n9.0.0.1,yes\n9.0.0.2,\n",
            "9.0.0.1=yes",
            "line 3 has no value",
        ),
        (&plans(), "9.0.0.0/8\n", "9.0.0.0/8=1", "set networks: true"),
        (
            &plans(),
            "id,user,plan\n12,Ann,pro\n3f,Bob,pro\n",
            "12=pro|3f=pro",
            "from column id, not user",
        ),
        (
            &plans(),
            "api_key,user,plan\nk1,ann,pro\n",
            "ann=pro",
            "from column user, not api_key",
        ),
        (
            &plans(),
            "Created,User ID,Plan\n2026-01-01,ann,pro\n",
            "ann=pro",
            "from column User ID, not Created",
        ),
        (
            &regions,
            "10.0.0.0/8 10.0.0.1\n",
            "10.0.0.0/8=10.0.0.1",
            "an address or",
        ),
    ] {
        let all = parsed(text, format);
        assert_eq!(shown(&all.entries), entries, "{text:?}");
        let said = all.account.warnings.concat();
        assert!(
            all.fault.is_none() && said.contains(warning),
            "{text:?}: {said}"
        );
    }
    let latin = parse(b"caf\xe9,pro\n", &plans(), [1; 16]);
    assert!(latin.account.warnings[0].contains("not UTF-8"));
}

#[test]
fn address_lists_have_ranges_netmasks_comments_and_repeats() {
    for text in [
        "; a block list\nnetwork\n192.0.2.0/24 ; SBL1\n198.51.100.7#ssh\n",
        "192.0.2.0/24,198.51.100.7,192.0.2.0/25\n",
        "192.0.2.0/24 198.51.100.7\n",
        "192.0.2.0/24,\n198.51.100.7, # a, b\n",
        "ip,reason\n192.0.2.0/24,spam\n198.51.100.7,\n",
        "192.0.2.0/24,ssh\n192.0.2.0/24,web\n198.51.100.7,ssh\n",
        "192.0.2.0/24 ssh brute force\n198.51.100.7\n",
        "192.0.2.0 255.255.255.0\n198.51.100.7/255.255.255.255\n",
        "192.0.2.0-192.0.2.255\n198.51.100.7 - 198.51.100.7\n",
        "192.0.2.0 \u{2013} 192.0.2.255\n198.51.100.7 to 198.51.100.7\n",
        "192.0.2.0 /24\n198.51.100.7 netmask 255.255.255.255\n",
        "192.0.2.0,192.0.2.7,AA\n192.0.2.8,192.0.2.10,BB\n192.0.2.11,192.0.2.255,CC\n198.51.100.7",
        "192.0.2.0/24 spam\n9.0.0.1 198.51.100.7 scanners\n",
        "192.0.2.0,192.0.2.255\n198.51.100.7,198.51.100.7,AA\n",
        "192.0.2.0\t192.0.2.255\t24\t90\n198.51.100.7\t198.51.100.7\t32\t1\n",
        "start_ip,end_ip,country\n192.0.2.0,192.0.2.255,AA\n198.51.100.7,,BB\n",
        "address;netmask\n192.0.2.0;255.255.255.0\n198.51.100.7;32\n",
        "seen,ip,port\n2026-01-01,192.0.2.0/24,22\n2026-01-02,198.51.100.7,22\n",
        r#"["192.0.2.0/24", "198.51.100.7"]"#,
    ] {
        let all = parsed(text, &blocked());
        assert!(
            all.fault.is_none() && all.account.warnings.is_empty(),
            "{text:?}: {:?} {:?}",
            all.fault,
            all.account
        );
        let listed = [
            "192.0.1.255",
            "192.0.2.0",
            "192.0.2.255",
            "192.0.3.0",
            "198.51.100.7",
            "198.51.100.8",
        ]
        .map(|address| all.entries.get(address.as_bytes()).is_some());
        assert_eq!(listed, [false, true, true, false, true, false], "{text:?}");
    }
    assert_eq!(read("network,reason\n", &blocked()), "");
    assert_eq!(
        read("::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", &blocked()),
        "::/0=1"
    );
    assert_eq!(read("0.0.0.0-255.255.255.255", &blocked()), "0.0.0.0/0=1");
    for (text, expected) in [
        ("10.0.0.0/8\n10.0.0.300\n", ":2: it is not an address"),
        ("10.0.0.9,192.0.2.1\n", ":1: it has two addresses"),
        ("10.0.0.9-10.0.0.1\n", ":1: its range ends before"),
        ("10.0.0.1-9\n", ":1: its range does not end"),
        ("Unauthorized", ":1: "),
        ("error code: 1015", ":1: "),
        ("IP blocked", ":1: "),
        ("a.com\n10.0.0.1", ":1: "),
    ] {
        assert_fault(text, &blocked(), expected);
    }
}

#[test]
fn a_range_has_exactly_the_addresses_between_its_ends() {
    let address = |number: u32| Ipv4Addr::from_bits(0x0a00_00f0 + number).to_string();
    for first in 1..34 {
        for last in first..34 {
            let text = format!("{}-{}", address(first), address(last));
            let entries = parsed(&text, &blocked()).entries;
            for own in 0..=34 {
                let is_listed = entries.get(address(own).as_bytes()).is_some();
                assert_eq!(is_listed, (first..=last).contains(&own), "{own} in {text}");
            }
        }
    }
}

#[test]
fn the_smaller_of_two_ranges_wins() {
    let regions = Format {
        is_only_tested: false,
        ..blocked()
    };
    let spans = (0..12).flat_map(|first| (first..12).map(move |last| first..=last));
    for outer in spans.clone() {
        for inner in spans.clone() {
            if inner.clone().count() >= outer.clone().count() {
                continue;
            }
            let row = |span: &std::ops::RangeInclusive<u32>, value| {
                format!("10.0.0.{}-10.0.0.{} {value}\n", span.start(), span.end())
            };
            let text = row(&outer, "large") + &row(&inner, "small");
            let all = parsed(&text, &regions);
            assert!(all.fault.is_none(), "{text}");
            for own in 0..12 {
                let spans = [(&inner, &b"small"[..]), (&outer, b"large")];
                let expected = spans.iter().find(|(span, _)| span.contains(&own));
                let found = all.entries.get(format!("10.0.0.{own}").as_bytes());
                assert_eq!(found, expected.map(|(_, value)| *value), "{own} in {text}");
            }
        }
    }
}

#[test]
fn null_lists_no_key_in_a_column_that_is_asked_for() {
    let tested = |column: Option<&str>| Format {
        is_only_tested: true,
        column: column.map(str::to_owned),
        ..plans()
    };
    let text = "user\treason\nann\tfraud\nbob\tNULL\n";
    assert_eq!(read(text, &tested(Some("reason"))), "ann=fraud");
    assert_eq!(read(text, &tested(None)), "ann=fraud|bob=NULL");
    let text = "user,why\nann,fraud\nbob,\n";
    assert_eq!(read(text, &tested(Some("user"))), "ann=ann|bob=bob");
}

#[test]
fn json_is_read_through_a_path() {
    let by_start = Format {
        key_column: Some("start".into()),
        ..blocked()
    };
    let range = r#"[{"start": "192.0.2.0", "end": "192.0.2.255"}]"#;
    assert_eq!(read(range, &by_start), "192.0.2.0/24=1");
    let aws = r#"{"syncToken": "1", "prefixes": [
        {"ip_prefix": "192.0.2.0/24", "service": "AMAZON"},
        {"ip_prefix": "192.0.2.0/24", "service": "CLOUDFRONT"},
        {"ip_prefix": "198.51.100.0/24", "service": "S3"}],
        "ipv6_prefixes": [{"ipv6_prefix": "2001:db8::/32", "service": "CLOUDFRONT"}]}"#;
    let cloudfront = "$.*[?@.service=='CLOUDFRONT']['ip_prefix','ipv6_prefix']";
    assert_eq!(
        read(aws, &at(cloudfront, blocked())),
        "2001:db8::/32=1|192.0.2.0/24=1"
    );
    let all = at("$..['ip_prefix','ipv6_prefix']", blocked());
    assert_eq!(parsed(aws, &all).entries.count(), 3);

    let spamhaus = "{\"cidr\":\"192.0.2.0/24\",\"sblid\":\"SBL1\"}\n{\"type\":\"metadata\"}\n";
    assert_eq!(read(spamhaus, &at("$.cidr", blocked())), "192.0.2.0/24=1");
    for (path, text) in [
        ("$.*", r#"{"42": "pro"}"#),
        ("$.users.*", r#"{"users": {"42": {"plan": "pro"}}}"#),
        ("$.data", r#"{"data": [{"user": 42, "plan": "pro"}]}"#),
    ] {
        assert_eq!(read(text, &at(path, plans())), "42=pro");
    }
    assert_eq!(read(r#"{"data": []}"#, &at("$.data", plans())), "");
    for (text, expected) in [
        (
            r#"{"error": "down"}"#,
            ":1: it is JSON, and has nothing at $.data",
        ),
        ("{\"data\": [\n{\"user\": ", ":2: it is not valid JSON"),
        (
            r#"{"data": [{"user": 1}, {"user": 1e30}]}"#,
            ": entry 2: its key is a number",
        ),
        ("ann pro", ":1: it is not JSON"),
    ] {
        assert_fault(text, &at("$.data", plans()), expected);
    }
}

#[test]
fn a_bad_line_is_reported_with_its_number() {
    for (text, expected) in [
        ("ann pro\n\n# c\nbob pro plus\n", ":4: it has 3 fields"),
        ("user,plan\r\n\"a\nb\",\r\nbob\r\n", ":2: it has a control"),
        (
            "user,plan,note\r\na,x,\"1\r\n2\"\r\nbob\r\n",
            ":4: it has 1 fields",
        ),
        ("user,plan\nann,pro\nAcme, Inc,\n", ":3: it has 3 fields"),
        (
            "ann,pro\nbob,pro,\"x\ncy,pro\n",
            ":2: a quote is not closed",
        ),
        (
            "ann,pro,\"x\nbob,pro,\"y\ncy,pro\n",
            ":1: a quote is not closed",
        ),
        ("ann,pro\n,pro\n", ":2: its key is empty"),
        ("ann pro\n\0\0\0", ":2: it has a control character"),
        ("ann pro\nann free\n", ":2: line 1 gives the same key"),
        ("```csv\nann,pro\n```\n", ":1: it is a code fence"),
        ("\n<!DOCTYPE html>\n", ":1: it is an HTML"),
        ("PK\x03\x04", ":1: it is a workbook"),
        (
            "{\"error\": \"down\"}",
            ": entry 1: it is JSON without a member user",
        ),
    ] {
        assert_fault(text, &plans(), expected);
    }
}

#[test]
fn a_line_that_would_demote_a_customer_is_refused() {
    for (options, text, expected) in [
        ("limit_from: plan", "a 5\nb", ":2: it has no value"),
        ("limit_from: plan", "a,5,000", ":1: its number has a comma"),
        ("limit_from: plan", "a;5.000", ":1: its number has a point"),
        ("TIERS", "Unauthorized", ":1: it has no value"),
        ("TIERS", "a|pro", ":1: it has no value"),
        (
            "TIERS",
            "a Pro",
            ":1: rule r spells the tier \"Pro\" as \"pro\"",
        ),
        (
            "TIERS, limit_from: plan",
            "a gold",
            ":1: \"gold\" is neither a rate nor a tier",
        ),
    ] {
        assert_fault(text, &checked(options), expected);
    }
    assert_eq!(read("a gold\nb pro", &checked("TIERS")), "a=gold|b=pro");
    assert_eq!(
        read("a", &checked("tiers: {by: plan, rates: {'1': 5r/s}}")),
        "a=1"
    );
}

#[test]
fn the_good_rows_of_a_faulty_text_are_kept_apart() {
    let text = "user,plan\nann,pro\nbob,gold\ncy,\"5\ndan,7\nann,9\n";
    let all = parsed(text, &checked("TIERS, limit_from: plan"));
    assert!(all
        .fault
        .unwrap()
        .to_string()
        .ends_with("2 more rows are bad"));
    assert!(all.entries.is_partial());
    assert_eq!(shown(&all.entries), "ann=pro|dan=7");
    for (text, is_plausible) in [
        ("ann pro\nbob pro plus\n", true),
        (
            "{\"user\n{\"user\": 1, \"plan\": \"pro\"}\n{\"user\": 2}\n",
            true,
        ),
        ("Access denied\nPlease try again later\n", false),
        ("Plans pro\nann,pro\nbob,pro\n", false),
    ] {
        let all = parsed(text, &checked("TIERS"));
        assert!(all.fault.is_some(), "{text:?}");
        assert_eq!(all.is_plausible, is_plausible, "{text:?}");
    }
}

#[test]
fn the_account_shows_the_first_rows_without_credentials() {
    let text = "user,plan\nann,pro\ncy,\nexample_0000aaaa1111bbbb2222,free\n";
    let account = parsed(text, &plans()).account;
    let layout =
        "it has fields separated by commas, keys in column user, and values in column plan";
    assert_eq!(account.layout, layout);
    let rows = [
        r#"line 2 maps "ann" to "pro""#,
        r#"line 4 maps "***" to "free""#,
    ];
    assert_eq!(account.first_rows, rows);
    assert_eq!(account.notes, ["line 3 has no value, and is left out"]);
}

/// Every short text over the characters that mean something.
#[test]
fn no_text_panics() {
    const ALPHABET: [&str; 10] = [
        "\"", ",", ";", "\t", " ", "#", "\n", "user", "10.0.0.0", "-",
    ];
    let formats = [plans(), blocked()];
    for mut number in 0..10_000 {
        let mut text = String::new();
        for _ in 0..4 {
            text += ALPHABET[number % ALPHABET.len()];
            number /= ALPHABET.len();
        }
        for format in &formats {
            let all = parsed(&text, format);
            assert_eq!(all.entries.is_partial(), all.fault.is_some(), "{text:?}");
        }
    }
}
