//! The spellings of a list that are accepted, and the errors for the rest.

use super::*;

/// Each key with its value, in the order of the text.
fn read(text: &str, column: Option<&str>, has_networks: bool) -> Result<String, String> {
    let format = Format {
        name: "plan",
        from: "user",
        column,
        has_networks,
        checker: &Checker::default(),
    };
    let bytes = crate::files::without_bom(text.into());
    let snapshot = parse(bytes, &format, [1; 16]).map_err(|bad| bad.to_string())?;
    let show = |key| [key, snapshot.get(key).unwrap()].join(&b'=');
    let all = Vec::from_iter(snapshot.keys(0).map(|(key, _)| show(key)));
    Ok(String::from_utf8(all.join(&b'|')).unwrap())
}

#[test]
fn ordinary_spellings_give_the_same_entries() {
    for text in [
        "ann pro\nbob free\n",
        "ann pro\nbob free",
        "\u{feff}ann pro\r\nbob free\r\n",
        "ann pro\rbob free\r",
        "# plans\n\n  ann   pro # paid, yearly\n; old\n// older\nbob\t\tfree;\n\n",
        "user plan\nann pro\nbob free\n",
        "ann,pro\nbob,free\n,\n",
        "Customer ID,Plan\r\n ann , pro\r\n\r\nbob,free\r\ncy,\r\n",
        "\"customer_id\",\"tier\"\r\n\"ann\",\"pro\"\r\n\"bob\",\"free\"",
        "sep=;\nuser;plan\nann;pro\n\"bob\";free\n",
        "ann,pro,\"1 High St\nLondon\"\nbob,free,5\" disk\n\n",
        "ann pro\nbob free\nann pro\n",
        "id,name,plan\nann,Ann Ltd,pro\nbob,Bob Inc,free\n",
    ] {
        assert_eq!(
            read(text, None, false).as_deref(),
            Ok("ann=pro|bob=free"),
            "{text:?}"
        );
    }
}

#[test]
fn keys_and_values_keep_their_text() {
    for (text, expected) in [
        ("ann\nbob\n", "ann=1|bob=1"),
        ("user\nann\n", "ann=1"),
        ("user pro\nann free\n", "user=pro|ann=free"),
        ("ann\nbob,pro\n", "ann=1|bob=pro"),
        ("x pro\na,b free\na#b free\n", "x=pro|a,b=free|a#b=free"),
        ("Acme Inc\tPro Plus\n", "Acme Inc=Pro Plus"),
        ("\"Acme Inc\" pro\n", "Acme Inc=pro"),
        ("\"a, \"\"b\"\"\",é\n", "a, \"b\"=é"),
    ] {
        assert_eq!(read(text, None, false).as_deref(), Ok(expected), "{text:?}");
    }
    let text = "id,email,Plan\n7,a@example.com,pro\n";
    assert_eq!(read(text, Some("plan"), false).unwrap(), "7=pro");
    let text = "; a block list\nnetwork\n192.0.2.0/24 ; SBL1\n2001:db8::/32\n";
    let expected = "192.0.2.0/24=1|2001:db8::/32=1";
    assert_eq!(read(text, None, true).unwrap(), expected);
}

#[test]
fn a_bad_line_is_reported_with_its_number() {
    for (text, expected) in [
        ("ann pro\n\n# c\nbob pro plus\n", "line 4: it has 3 fields"),
        (
            "user,plan\r\n\"a\nb\",\r\nbob\r\n",
            "line 2: it has a control",
        ),
        (
            "user,plan,note\r\na,x,\"1\r\n2\"\r\nbob\r\n",
            "line 4: it has 1 fields",
        ),
        (
            "ann,pro\nbob,pro,\"x\ncy,pro\n",
            "line 2: a quote is not closed",
        ),
        ("ann,pro\n,pro\n", "line 2: its key is empty"),
        ("ann pro\n\0\0\0", "line 2: it has a control character"),
        ("ann pro\nann free\n", "line 2: line 1 gives the same key"),
        ("\n<!DOCTYPE html>\n", "line 1: it is an HTML"),
        ("{\"error\": \"down\"}", "line 1: it is JSON"),
    ] {
        let error = read(text, None, false).unwrap_err();
        assert!(error.starts_with(expected), "{text:?}: {error}");
    }
    let error = read("10.0.0.0/8\n10.0.0.300\n", None, true).unwrap_err();
    assert!(error.starts_with("line 2: "), "{error}");
    for message in [
        "Unauthorized",
        "error code: 1015",
        "IP blocked",
        "a.com\n10.0.0.1",
    ] {
        let error = read(message, None, true).unwrap_err();
        assert!(error.starts_with("line 1: "), "{error}");
    }
    assert_eq!(read("network,reason\n", None, true).unwrap(), "");
    let error = read("a,b\n", Some("plan"), false).unwrap_err();
    assert_eq!(error, "line 1: the header row has no column plan");
}

#[test]
fn a_line_that_would_demote_a_customer_is_refused() {
    for (options, text, expected) in [
        ("limit_from: plan", "a 5\nb", "it has no value"),
        ("limit_from: plan", "a,5,000", "its number has a comma"),
        ("TIERS", "Unauthorized", "it has no value"),
        ("TIERS", "a|pro", "it has no value"),
        ("TIERS", "a Pro", "spells the tier \"Pro\" as \"pro\""),
        (
            "TIERS, limit_from: plan",
            "a gold",
            "neither a rate nor a tier",
        ),
        ("TIERS", "a gold", "accepted"),
        ("tiers: {by: plan, rates: {'1': 5r/s}}", "a", "accepted"),
    ] {
        let options = options.replace("TIERS", "tiers: {by: plan, rates: {pro: 5r/s}}");
        let policy = format!(
            "limits: [{{name: r, domain: d, match: request, descriptors: [], rate: 1r/s,
             {options}}}]"
        );
        let policy = gabion_rule::policy::parse_file("policy.yaml", &policy).unwrap();
        let format = Format {
            name: "plan",
            from: "user",
            column: None,
            has_networks: false,
            checker: &Checker::new(&policy.rules, "plan"),
        };
        let result = parse(text.into(), &format, [1; 16]);
        let said = result.map_or_else(|bad| bad.why, |_| "accepted".to_owned());
        assert!(said.contains(expected), "{text:?}: {said}");
    }
}
