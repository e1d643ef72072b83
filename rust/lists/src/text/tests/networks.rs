//! Lists of addresses.

use std::net::Ipv4Addr;

use super::*;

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
        "ip,length\n192.0.2.0,24\n198.51.100.7,32\n",
        "ip,Prefix Length\n192.0.2.0,24\n198.51.100.7,\n",
        "ip,subnet_len\n192.0.2.0,24\n198.51.100.7,32\n",
        "first_host,last_host\n192.0.2.0,192.0.2.255\n198.51.100.7,198.51.100.7\n",
        "seen,ip,port\n2026-01-01,192.0.2.0/24,22\n2026-01-02,198.51.100.7,22\n",
        r#"["192.0.2.0/24", "198.51.100.7"]"#,
    ] {
        let all = parsed(text, &blocked());
        assert!(
            all.row_error.is_none() && all.account.warnings.is_empty(),
            "{text:?}: {:?} {:?}",
            all.row_error,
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
}

#[test]
fn a_bad_address_or_range_is_refused() {
    for (text, expected) in [
        ("10.0.0.0/8\n10.0.0.300\n", ":2: it is not an address"),
        ("10.0.0.9,192.0.2.1\n", ":1: it has two addresses"),
        ("10.0.0.9-10.0.0.1\n", ":1: its range ends before"),
        (
            "9.0.0.1 to 203.0.113.5 port 22\n",
            ":1: its range is so large",
        ),
        (
            "start_ip,end_ip\n10.0.0.1,9\n",
            ":2: its range does not end",
        ),
        ("ip,prefix_length\n10.0.0.0,244\n", ":2: "),
        ("reporter,client,port\n9.0.0.1,9.0.0.300,22\n", ":2: "),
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
fn a_column_that_only_sounds_like_part_of_an_address_has_values() {
    let by_column = Format {
        column: Some("tier".into()),
        ..blocked()
    };
    for (header, value) in [
        ("ip,ban_length", "24"),
        ("ip,ban_length", "3600"),
        ("ip,Ban Length (days)", "30"),
        ("ip,length", "3600"),
        ("ip,length", "7d"),
        ("ip,path_prefix", "/api"),
        ("from_ip,to_port", "22"),
        ("start_ip,end_date", "2027-01-01"),
    ] {
        let text = format!("{header}\n192.0.2.0,{value}\n");
        assert_eq!(read(&text, &blocked()), format!("192.0.2.0={value}"));
    }
    let text = "host,tier,ip_count\n192.0.2.7,pro,4\n";
    assert_eq!(read(text, &by_column), "192.0.2.7=pro");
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
            assert!(all.row_error.is_none(), "{text}");
            for own in 0..12 {
                let spans = [(&inner, &b"small"[..]), (&outer, b"large")];
                let expected = spans.iter().find(|(span, _)| span.contains(&own));
                let found = all.entries.get(format!("10.0.0.{own}").as_bytes());
                assert_eq!(found, expected.map(|(_, value)| *value), "{own} in {text}");
            }
        }
    }
}
