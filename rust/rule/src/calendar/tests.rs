//! The periods of calendars, and the mistakes in their settings.

use super::*;
use crate::attributes::given::with_given;
use crate::policy::{parse_limits, policy_to_yaml};
use crate::{ClusterTime, Rule};

fn policy(options: &str) -> String {
    format!("limits:\n- name: a\n  by: customer\n  {options}\n")
}

fn rule(options: &str) -> Rule {
    let mut policy = parse_limits("p.yaml", &policy(options)).unwrap();
    policy.rules.remove(0)
}

/// The bounds of the period that has `now`.
fn period(anchor: Anchor, now: &str) -> String {
    let now = now.parse::<Timestamp>().unwrap().as_nanosecond();
    let days = anchor.period_of(anchor.today(ClusterTime::from_nanos(now.try_into().unwrap())));
    let text = |day| Timestamp::from_nanosecond(anchor.midnight(day).as_nanos().into()).unwrap();
    format!("{} {}", text(days.start), text(days.end)).replace(":00:00Z", "")
}

#[test]
fn periods_are_those_of_a_billing_system() {
    #[rustfmt::skip]
    let cases = [
        ("mo", "month", "2027-02-10T12:00Z", "2027-02-01T00 2027-03-01T00"),
        ("mo", "month, starts: 2026-08-31", "2027-02-27T23:59Z", "2027-01-31T00 2027-02-28T00"),
        ("mo", "month, starts: 2026-08-31", "2027-02-28T00:00Z", "2027-02-28T00 2027-03-31T00"),
        ("mo", "month, starts: 2026-08-31", "2028-03-01T00:00Z", "2028-02-29T00 2028-03-31T00"),
        ("mo", "month, starts: 2030-05-15", "2027-01-02T00:00Z", "2026-12-15T00 2027-01-15T00"),
        ("y", "year, starts: 2024-02-29", "2027-06-01T00:00Z", "2027-02-28T00 2028-02-29T00"),
        ("y", "year", "2027-12-31T23:59Z", "2027-01-01T00 2028-01-01T00"),
        ("w", "week", "2027-01-10T12:00Z", "2027-01-04T00 2027-01-11T00"),
        ("w", "week, starts: 2026-12-03", "2027-01-10T12:00Z", "2027-01-07T00 2027-01-14T00"),
        // Days of 23 and 25 hours, and a day without a midnight.
        ("d", "day, zone: Europe/Berlin", "2027-03-28T12:00Z", "2027-03-27T23 2027-03-28T22"),
        ("d", "day, zone: europe/berlin", "2027-10-31T12:00Z", "2027-10-30T22 2027-10-31T23"),
        ("d", "day, zone: America/Santiago", "2024-09-08T12:00Z", "2024-09-08T04 2024-09-09T03"),
        // That time is on the 15th in Tokyo.
        ("mo", "month, zone: Asia/Tokyo, starts: '2026-12-14T20:00:00Z'", "2027-01-14T15:00Z",
            "2027-01-14T15 2027-02-14T15"),
    ];
    for (unit, window, now, expected) in cases {
        let rule = rule(&format!(
            "rate: 900r/{unit}\n  window: {{calendar: {window}}}"
        ));
        assert_eq!(rule.full_limit(), 900, "{window}");
        let anchor = rule.calendar.unwrap().anchor;
        assert_eq!(period(anchor, now), expected, "{window}");
    }
}

#[test]
fn an_unreadable_value_gives_way_to_the_rules_own_window() {
    let options = "rate: 9r/mo\n  window: {calendar: month, starts: since, zone: tz}";
    let table = RuleTable::build(vec![rule(options)]).unwrap();
    for (since, tz, expected, faults) in [
        ("2026-03-20", "Asia/Dubai", "2026-12-19T20 2027-01-19T20", 0),
        ("1774000000", "", "2026-12-20T00 2027-01-20T00", 0),
        (" 2026-03-20 09:30:00", "", "2026-12-20T00 2027-01-20T00", 0),
        ("20/03/2026", "Asia/Dubai", "2026-12-31T20 2027-01-31T20", 1),
        ("2026-02-30", "Mars/Base", "2027-01-01T00 2027-02-01T00", 2),
    ] {
        let given = [(&b"since"[..], since.as_bytes()), (b"tz", tz.as_bytes())];
        let reported = std::cell::Cell::new(0);
        let anchor = with_given(&table, &given, |values| {
            of_request(&table, 0, values, |_| reported.update(|count| count + 1))
        });
        assert_eq!(period(anchor.unwrap(), "2027-01-10T12:00Z"), expected);
        assert_eq!(reported.get(), faults, "{since} {tz}");
    }
}

#[test]
fn mistakes_are_refused_with_their_line_and_key() {
    #[rustfmt::skip]
    let cases = [
        ("9r/mo", "{calendar: month, zone: Europe/Berln}", "no time zone has this name"),
        ("9r/mo", "{calendar: month, zone: '+02:00'}", "no time zone has this name"),
        ("9r/mo", "{calendar: month, starts: 15}", "a date like 2027-01-31"),
        ("9r/mo", "{calendar: quarter}", "month"),
        ("9r/mo", "{calendar: year}", "write the rate per year"),
        ("9r/d", "{calendar: month}", "write the rate per month"),
        ("9r/d", "{calendar: day}\n  bucket: 1h", "a calendar"),
        ("9r/d", "{calendar: day}\n  queue: 5", "a calendar"),
        ("9r/d", "{calendar: day}\n  pace: strict\n  members: 1", "a calendar"),
    ];
    for (rate, window, expected) in cases {
        let text = policy(&format!("rate: {rate}\n  window: {window}"));
        let error = parse_limits("p.yaml", &text).unwrap_err()[0].to_string();
        assert!(
            error.contains("p.yaml:") && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn a_date_and_a_zone_are_printed_and_keep_the_counters() {
    let with = |window: &str| format!("rate: 9r/mo\n  window: {window}");
    let anchored = rule(&with(
        "{calendar: month, starts: since, zone: Europe/Berlin}",
    ));
    let text = policy(&with(
        "{calendar: month, starts: since, zone: Europe/Berlin}",
    ));
    let printed = policy_to_yaml(&parse_limits("p.yaml", &text).unwrap()).unwrap();
    let again = parse_limits("p.yaml", &printed).unwrap();
    assert_eq!(again.rules[0].calendar, anchored.calendar);
    let plain = rule(&with("{calendar: month}"));
    assert_eq!(plain.identity(), anchored.identity());
    assert_ne!(plain.digest(), anchored.digest());
    assert_ne!(plain.identity(), rule(&with("calendar_month")).identity());
}

/// Stored counts depend on these keys.
#[test]
fn the_keys_of_a_period_never_change() {
    let key = Key::new(7, 0xffff_1234_5678).on_day(20_828);
    assert_eq!((key.a, key.b, key.day()), (7, 0x515c_1234_5678, 20_828));
    assert_eq!(key.continued_by(20_833), Key::new(7, 0x4355_0724));
}
