//! One client has one key. spec: rule-38

use std::net::Ipv6Addr;

use gabion_rule::address_keys::{AddressForm, counted_network};
use gabion_rule::{KeyHasher, RuleTable};
use proptest::prelude::*;

use crate::common::{HASHER_SECRET, key, names, rule, table};

fn share_a_key(table: &RuleTable, name: &str, first: &str, second: &str) -> bool {
    let key_of = |value| key(table, &[(name, value)]).expect("the rule applies");
    key_of(first) == key_of(second)
}

#[test]
fn a_subscriber_has_one_key_and_other_addresses_stay_whole() {
    let client = "attributes: {client: {client_address: {}}}\n";
    for (head, by, name) in [
        ("", "peer", "peer"),
        ("", "ip", "ip"),
        (client, "client", "peer"),
    ] {
        let table = table(&format!(
            "{head}limits: [{{name: r, by: {by}, rate: 1r/s}}]"
        ));
        assert!(share_a_key(
            &table,
            name,
            "2001:db8:1:2::1",
            "2001:0DB8:1:2:a:b:c:d"
        ));
        for (first, second) in [
            ("2001:db8:1:2::1", "2001:db8:1:3::1"),
            ("::ffff:192.0.2.1", "::ffff:192.0.2.2"),
            ("64:ff9b::c000:201", "64:ff9b::c000:202"),
            ("fd00::1", "fd00::2"),
            ("fe80::1", "fe80::2"),
            ("2001:0:4136:e378::1", "2001:0:4136:e378::2"),
        ] {
            assert!(!share_a_key(&table, name, first, second), "{first}");
        }
    }
}

#[test]
fn a_stated_prefix_and_the_address_of_a_server_keep_each_address_apart() {
    let whole = "attributes: {client: {client_address: {ipv6_prefix: 128}}}\n";
    for (head, by, name) in [(whole, "client", "peer"), ("", "server_ip", "server_ip")] {
        let table = table(&format!(
            "{head}limits: [{{name: r, by: {by}, rate: 1r/s}}]"
        ));
        assert!(
            !share_a_key(&table, name, "2001:db8::1", "2001:db8::2"),
            "{by}"
        );
    }
}

#[test]
fn a_condition_sees_the_whole_address() {
    for options in ["", "ipv4_prefix: 24, ipv6_prefix: 56"] {
        let table = table(&format!(
            "attributes: {{client: {{client_address: {{{options}}}}}}}
limits:
- {{name: r, by: client, rate: 1r/s, except_if: [{{client: ['2001:db8::1', 192.0.2.0/30]}}]}}"
        ));
        for (peer, expected) in [
            ("2001:db8::1", ""),
            ("2001:db8::2", "r"),
            ("192.0.2.1", ""),
            ("192.0.2.9", "r"),
        ] {
            assert_eq!(
                names(&table, &[("peer", peer)]),
                expected,
                "{options} {peer}"
            );
        }
    }
}

#[test]
fn a_flag_selects_all_addresses_of_a_subscriber_or_none() {
    let table = table(
        "flags: {trial: {default: 50%, by: peer}}
limits: [{name: r, by: peer, rate: 1r/s, if_flag: trial}]",
    );
    let selected = |network| {
        let peers = (1..=20).map(|host| format!("2001:db8:{network}::{host}"));
        let applies = |peer: &String| key(&table, &[("peer", peer)]).is_some();
        peers.filter(applies).count()
    };
    let counts = std::collections::BTreeSet::from_iter((1..=20).map(selected));
    assert_eq!(counts, [0, 20].into());
}

#[test]
fn the_former_key_is_the_hash_of_the_whole_text_or_of_the_bytes() {
    let hasher = KeyHasher::new(HASHER_SECRET);
    let subscriber: Ipv6Addr = "2001:db8::1".parse().unwrap();
    for (form, value, former) in [
        (AddressForm::Text, "2001:db8::1", Some(&b"2001:db8::1"[..])),
        (AddressForm::Text, "192.0.2.1", None),
        (
            AddressForm::Binary,
            "2001:db8::1",
            Some(&subscriber.octets()[..]),
        ),
        (
            AddressForm::BinaryAsText,
            "192.0.2.1",
            Some(&[192, 0, 2, 1][..]),
        ),
    ] {
        let mut rule = rule("descriptors: [{key: ip}], rate: 1r/d");
        rule.address_forms = vec![form];
        let identity = rule.identity();
        let table = RuleTable::build(vec![rule]).unwrap();
        let expected = former.map(|bytes| hasher.key(&identity, &[(b"ip", bytes)], 0));
        assert_eq!(
            table.former_key(&hasher, 0, &[(b"ip", value.as_bytes())], 0),
            expected
        );
    }
}

#[test]
fn normalize_gives_the_spellings_of_a_name_one_key() {
    let table = table(
        "attributes: {name: {normalize: {from: account}}}
limits: [{name: r, by: name, rate: 1r/s}]",
    );
    for spelling in [
        "Émile@Example.com",
        " émile@example.com\t",
        "ÉMILE@EXAMPLE.COM\u{a0}",
    ] {
        assert!(
            share_a_key(&table, "account", spelling, "émile@example.com"),
            "{spelling}"
        );
    }
    assert!(!share_a_key(&table, "account", "emile", "émile"));
    assert_eq!(key(&table, &[("account", " ")]), None);
}

proptest! {
    #[test]
    fn an_address_is_counted_as_the_canonical_text_of_its_network(
        first in 0x2002..0x4000_u16,
        others in proptest::array::uniform7(prop_oneof![Just(0), 0..0x200_u16, any::<u16>()]),
    ) {
        let [b, c, d, e, f, g, h] = others;
        let address = Ipv6Addr::new(first, b, c, d, e, f, g, h);
        let table = table("limits: [{name: r, by: ip, rate: 1r/s}]");
        let text = address.to_string();
        let counted = table.with_counted(0, &[(b"ip", text.as_bytes())], |key| key[0].1.to_vec());
        prop_assert_eq!(counted, counted_network(address.into()).to_string().into_bytes());
    }
}
