//! The spellings of a list that are accepted, and what is said of the rest.

mod doubts;
mod headers;
mod networks;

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
    parse(
        &gabion_support::files::decode(text.as_bytes()),
        format,
        [1; 16],
    )
}

/// Each key with its value, in the order of the text.
fn shown(entries: &Snapshot) -> String {
    let show = |key| [key, entries.get(key).unwrap()].join(&b'=');
    let all = Vec::from_iter(entries.keys(0).map(|(key, _)| show(key)));
    String::from_utf8(all.join(&b'|')).unwrap()
}

/// The entries of a text that has neither an error nor a warning.
#[track_caller]
fn read(text: &str, format: &Format) -> String {
    let Parsed {
        entries,
        row_error,
        account,
        ..
    } = parsed(text, format);
    assert!(
        row_error.is_none() && account.warnings.is_empty(),
        "{text:?}: {row_error:?} {account:?}"
    );
    shown(&entries)
}

#[track_caller]
fn assert_fault(text: &str, format: &Format, expected: &str) {
    let row_error = parsed(text, format)
        .row_error
        .map(|row_error| row_error.to_string());
    assert!(
        row_error
            .as_ref()
            .is_some_and(|message| message.starts_with(expected)),
        "{text:?}: {row_error:?}"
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
        "\"user_id\",\"tier\"\r\n\"ann\",\"pro\"\r\n\"bob\",\"free\"",
        "sep=;\nuser;plan\nann;pro\n\"bob\";free\n;\n",
        "ann,pro,\"1 High St\nLondon\"\nbob,free,5\" disk\n\n",
        "ann pro\nbob free\nann pro\n",
        "id,name,plan\nann,Ann Ltd,pro\nbob,Bob Inc,free\n",
        "plan,user\npro,ann\nfree,bob\n",
        ",user,plan\n0,ann,pro\n1,bob,free\n",
        ";user;plan\n;ann;pro\n1;bob;free\n",
        "user,plan\nann,pro,\nbob,free,\n",
        "user,plan,\nann,pro\nbob,free,\n",
        "user|plan\nann|pro\nbob|free\n",
        "user,plan\nann,pro\n\u{feff}user,plan\nbob,free\n",
        "user\tname\tplan\nann\t\tpro\nbob\tStore #2\tfree\ncy\tCy\t\n",
        "user\tplan\nann\t\tpro\t# paid\nbob free\n",
        "user\t\tplan\nann\t\t\tpro\nbob\tfree\n",
        "user\tplan\nann\tpro ; paid\nbob\tfree;\n",
        ",plan\nann,pro\nbob,free\n",
        "\"\",\"tier\",\"seats\"\nann,pro,5\nbob,free,1\n",
        ";user;plan\nann;pro\nbob;free\n",
        "#\tuser\tplan\nann\tpro\nbob\tfree\n",
        "//Customers and plans\n//==========\nann,pro\n//INTERNAL\nbob,free\n",
        "ann,pro,Ann Ltd\nbob,free,\"Big\" Bob\n",
        "name,comment,user,tier\nAnn,,ann,pro\nBob,,bob,free\n",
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
fn a_lookup_can_be_named_after_its_keys() {
    let partners = Format {
        name: "partner".into(),
        ..checked("TIERS")
    };
    for text in [
        "partner,tier\nann,pro\n",
        "partner,tier,since\nann,pro,2020\n",
    ] {
        assert_eq!(read(text, &partners), "ann=pro", "{text:?}");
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
        ("$[ * ]", r#"{"42": "pro"}"#),
        ("$[?@=='pro']", r#"{"42": "pro", "43": "free"}"#),
        ("$[?@['paid']]", r#"{"42": {"plan": "pro", "paid": 1}}"#),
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
    assert!(
        all.row_error
            .unwrap()
            .to_string()
            .ends_with("2 more rows are bad")
    );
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
        assert!(all.row_error.is_some(), "{text:?}");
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
            assert_eq!(
                all.entries.is_partial(),
                all.row_error.is_some(),
                "{text:?}"
            );
        }
    }
}
