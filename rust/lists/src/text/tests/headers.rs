//! How the header and its columns are found.

use super::*;

fn tiers() -> Format {
    checked("TIERS")
}

fn limits() -> Format {
    checked("limit_from: plan")
}

#[test]
fn the_column_that_is_named_like_from_has_the_keys() {
    for text in [
        "id,user,plan\n1,ann,pro\n",
        "Id;Plan;User\n1;pro;ann\n",
        "api_key,plan,user\nk1,pro,ann\n",
        "id,user,stufe\n1,ann,pro\n",
        "user,stufe\nann,pro\n",
        "plan,User ID\npro,ann\n",
    ] {
        for format in [plans(), tiers()] {
            assert_eq!(read(text, &format), "ann=pro", "{text:?}");
        }
    }
    let listed = Format {
        is_only_tested: true,
        ..plans()
    };
    assert_eq!(read("id,user\n1,ann\n", &listed), "ann=1");
}

#[test]
fn a_first_line_that_cannot_be_an_entry_is_the_header() {
    for (format, text, entries) in [
        (tiers(), "email,tier\nann,pro\n", "ann=pro"),
        (limits(), "email,tier\nann,5\n", "ann=5"),
        (limits(), "Kunde;Höchstzahl\nann;5\n", "ann=5"),
        (plans(), ",stufe\nann,pro\n", "ann=pro"),
        (blocked(), "ip,reason\n192.0.2.1,spam\n", "192.0.2.1=spam"),
        (blocked(), "Adresse\n192.0.2.1\n", "192.0.2.1=1"),
        (blocked(), "Tag;Quelle\nMontag;192.0.2.1\n", "192.0.2.1=1"),
        (
            blocked(),
            "day,ip,agent\n1,::1,Chrome/120.0.0.0\n",
            "::1=Chrome/120.0.0.0",
        ),
        (blocked(), "IP Address,Reason\n", ""),
    ] {
        assert_eq!(read(text, &format), entries, "{text:?}");
        let notes = parsed(text, &format).account.notes;
        assert_eq!(
            notes,
            ["line 1 cannot be an entry, and is taken as the header"]
        );
    }
}

#[test]
fn a_first_line_that_can_be_an_entry_is_kept() {
    for (format, text, entries) in [
        (tiers(), "ann,free\nbob,pro\n", "ann=free|bob=pro"),
        (tiers(), "user pro\nann free\n", "user=pro|ann=free"),
        (tiers(), "ann,user\nbob,pro\n", "ann=user|bob=pro"),
        (plans(), "ann,user\nbob,user\n", "ann=user|bob=user"),
        (plans(), "ann,plan\nbob,plan\n", "ann=plan|bob=plan"),
        (plans(), "user,100\n", "user=100"),
        (blocked(), "192.0.2.1,blocked\n", "192.0.2.1=blocked"),
    ] {
        assert_eq!(read(text, &format), entries, "{text:?}");
    }
}

#[test]
fn a_mistyped_first_entry_is_an_error_and_no_header() {
    for (format, text) in [
        (limits(), "ann,5x\nbob,5\n"),
        (limits(), "cus_17,lots\nbob,5\n"),
        (limits(), "ann@example.com,lots\nbob,5\n"),
        (checked("TIERS, limit_from: plan"), "ann,Pro\nbob,5\n"),
        (blocked(), "10.0.0.300,spam\n10.0.0.1,spam\n"),
        (blocked(), "l0.0.0.1,spam\n10.0.0.1,spam\n"),
        (blocked(), "Access denied, try later\n"),
    ] {
        assert_fault(text, &format, ":1: ");
    }
}

#[test]
fn a_title_that_is_no_header_is_the_only_bad_row() {
    for text in [
        "Our block list\n192.0.2.1\n",
        "Blocked addresses\n192.0.2.1\n",
        "Blocklist\n192.0.2.1,1\n",
    ] {
        assert_fault(text, &blocked(), ":1: it is not an address");
        assert_eq!(shown(&parsed(text, &blocked()).entries), "192.0.2.1=1");
    }
}

#[test]
fn the_tiers_show_which_column_has_the_values() {
    for text in [
        "tier,user\npro,ann\nfree,bob\n",
        "tier,user_id\npro,ann\nfree,bob\n",
        "name,user\npro,ann\nfree,bob\n",
        "tier,name,user\npro,Ann,ann\nfree,Bob,bob\n",
    ] {
        assert_eq!(read(text, &tiers()), "ann=pro|bob=free", "{text:?}");
    }
}

#[test]
fn an_ambiguous_list_is_refused_with_the_setting_that_decides() {
    for (format, text, expected) in [
        (
            plans(),
            "Account,User ID,Plan\na,1,pro\n",
            ":1: its keys could be in column Account or User ID; set key_column",
        ),
        (
            plans(),
            "ann,user\nbob,admin\n",
            ":1: it could be a header or an entry; set key_column",
        ),
        (
            plans(),
            "plan,seats\npro,5\n",
            ":1: the header row has no column user; name the column of the keys in key_column",
        ),
        (
            limits(),
            "id,seats,user\n1,5,ann\n",
            ":1: the header row has no column plan; name the column of the values in column",
        ),
        (
            blocked(),
            "ip\n",
            ":1: it is not an address, and could be an error message; if it is the header",
        ),
        (
            blocked(),
            "seen,source,target\nMonday,192.0.2.1,192.0.2.9\n",
            ":1: its keys could be in column source or target; set key_column",
        ),
    ] {
        assert_fault(text, &format, expected);
    }
}
