//! What can be read in two ways gets a warning.

use super::*;

#[track_caller]
fn assert_doubt(format: &Format, text: &str, entries: &str, warning: &str) {
    let all = parsed(text, format);
    assert_eq!(shown(&all.entries), entries, "{text:?}");
    let said = all.account.warnings.concat();
    assert!(
        all.row_error.is_none() && said.contains(warning),
        "{text:?}: {said}"
    );
}

#[test]
fn columns_that_could_be_meant() {
    assert_doubt(
        &with_column(),
        "plan,seats\npro,5\n",
        "5=pro",
        "column seats, not plan",
    );
    assert_doubt(
        &plans(),
        "user,plan,plan\nann,pro,x\n",
        "ann=pro",
        "several columns plan",
    );
    assert_doubt(
        &blocked(),
        "reporter,port,ip\n9.0.0.1,22,9.0.0.7\n",
        "9.0.0.1=22",
        "column reporter, not ip",
    );
}

#[test]
fn rows_that_are_left_out_and_keys_that_were_rewritten() {
    for (text, entries, warning) in [
        (
            "Plans\n\nuser,plan\nann,pro\n",
            "ann=pro",
            "line 1 comes before the header",
        ),
        (
            "user,plan\n#1001,pro\na,b\n",
            "a=b",
            "line 2 is taken as a comment",
        ),
        ("ann,\n", "", "none of its rows has a value"),
        (
            "1.23457E+15,pro\n",
            "1.23457E+15=pro",
            "as a spreadsheet rewrites",
        ),
        ("42.0,pro\n", "42.0=pro", "as a spreadsheet rewrites"),
        ("'ann',pro\n", "'ann'=pro", "single quotes"),
        ("e\u{301},pro\n", "e\u{301}=pro", "an accent"),
        ("9.0.0.0/8\n", "9.0.0.0/8=1", "set networks: true"),
    ] {
        assert_doubt(&plans(), text, entries, warning);
    }
    let latin = parse(b"caf\xe9,pro\n", &plans(), [1; 16]);
    assert!(latin.account.warnings[0].contains("not UTF-8"));
}

#[test]
fn values_that_a_rule_may_misread() {
    assert_doubt(
        &checked("TIERS"),
        "a,Acme,pro\n",
        "a=Acme",
        "none of its values is a tier",
    );
    for (text, entries) in [("a,5.000\n", "a=5.000"), ("a,1,500\n", "a=1")] {
        assert_doubt(
            &checked("limit_from: plan"),
            text,
            entries,
            "thousands separator",
        );
    }
}

#[test]
fn addresses_that_may_mean_more() {
    let clients = Format {
        prefixes: Some(Prefixes { ipv4: 32, ipv6: 64 }),
        ..plans()
    };
    for key in ["2001:db8::7", "10.0.0.0/8"] {
        let (text, entries) = (format!("{key} pro\n"), format!("{key}=pro"));
        assert_doubt(&clients, &text, &entries, "set networks: true");
    }
    for (text, entries) in [
        ("192.0.2.0,24\n", "192.0.2.0=24"),
        ("9.0.0.1,203.0.113.5,ssh scan\n", "9.0.0.1=203.0.113.5"),
        ("ip,until\n9.0.0.1,9.0.0.7\n", "9.0.0.1=9.0.0.7"),
        ("9.0.0.1,9.0.0.0/16\n", "9.0.0.1=9.0.0.0/16"),
    ] {
        assert_doubt(&blocked(), text, entries, "a prefix length as its value");
    }
    let switched = "ip,enabled\n9.0.0.1,yes\n9.0.0.2,\n";
    assert_doubt(&blocked(), switched, "9.0.0.1=yes", "line 3 has no value");
    let regions = Format {
        is_only_tested: false,
        ..blocked()
    };
    assert_doubt(
        &regions,
        "10.0.0.0/8 10.0.0.1\n",
        "10.0.0.0/8=10.0.0.1",
        "an address or",
    );
}

// spec: prc-2
#[test]
fn a_price_is_never_guessed() {
    let policy = "attributes: {plan: {lookup: {from: model, values: {a: 1}}}}
limits: [{name: r, domain: d, match: request, descriptors: [{key: u}], rate: 9r/d, cost: plan}]";
    let policy = gabion_rule::policy::parse_limits("test", policy).unwrap();
    let table = gabion_rule::RuleTable::with_attributes(policy.rules, &policy.attributes).unwrap();
    let format = Format {
        checker: Checker::of_table(
            &table,
            table.scope(&table.rules()[0]).named("plan").unwrap(),
        ),
        ..plans()
    };
    for (text, why) in [
        ("key,input,output\ns,3,15\n", "several columns"),
        ("s,0,6\n", "one price"),
        ("s 0,6\n", "one price"),
        ("s\n", "a price needs one"),
    ] {
        let row_error = parsed(text, &format).row_error.expect(text).to_string();
        assert!(row_error.contains(why), "{row_error}");
    }
}

#[test]
fn a_table_without_its_keys() {
    assert_doubt(
        &with_column(),
        "plan\npro\n",
        "pro=pro",
        "it has no column user",
    );
}

#[test]
fn listed_keys_that_may_be_meant_as_switched_off() {
    for value in ["false", "FALSE", "f", "no", "0"] {
        let text = format!("client,blocked\n192.0.2.1,{value}\n");
        assert_doubt(
            &blocked(),
            &text,
            &format!("192.0.2.1={value}"),
            "line 2 has a value such as",
        );
    }
    for (text, warning) in [
        (
            r#"[{"client": "::1", "blocked": false}]"#,
            "entry 1 has a value such as",
        ),
        (
            r#"[{"client": "::1"}, {"client": "::2", "blocked": true}]"#,
            "entry 1 is listed although",
        ),
    ] {
        let said = parsed(text, &blocked()).account.warnings.concat();
        assert!(said.contains(warning), "{text}: {said}");
    }
}

#[test]
fn a_name_that_a_json_object_has_twice() {
    let format = Format {
        entries: Some("$.all.*".into()),
        ..blocked()
    };
    for (second, is_repeated) in [("::1", true), ("::2", false)] {
        let others = r#""a": [null, true, -1, 0.5, {"::1": ""}]"#;
        let text = format!(r#"{{{others}, "all": {{"::1": 1, "{second}": 2}}}}"#);
        let said = parsed(&text, &format).account.warnings.concat();
        assert_eq!(said.contains("written twice"), is_repeated, "{said}");
    }
}
