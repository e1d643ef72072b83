//! Tests of the status and the rule that an answer shows, for decisions on real tables.

use super::*;
use gabion_admit::Plan;
use gabion_pipeline::{Batch, Check, Cost, Location, Store};
use gabion_rule::{Algorithm, Applies, ClusterTime, Counted, CounterIdentity, Key, Mode, Sliding};
use gabion_table::{RawMem, SubSpec, Table};

const NOW: ClusterTime = ClusterTime::from_nanos(1_700_000_000_000_000_000);
const HOUR_NS: u64 = 3_600_000_000_000;

fn table(limits: &[u32]) -> Table<RawMem> {
    let subs: Vec<SubSpec> = (1u8..)
        .zip(limits)
        .map(|(name, limit)| SubSpec {
            identity: CounterIdentity([name; 16]),
            plan: Plan::new(&Algorithm::Window {
                limit: *limit,
                window_ns: HOUR_NS,
                bucket_ns: HOUR_NS,
                sliding: Sliding::Live,
            }),
            cardinality: None,
        })
        .collect();
    Table::private(1 << 20, &subs).unwrap()
}

/// A charge of the rule at this index of the only table.
fn check(rule: u16, mode: Mode) -> Check {
    let applies = Applies {
        rule,
        key: Key::new(u64::from(rule) + 1, 5),
        limit: None,
        counted: Counted::Now,
    };
    Check::new(applies, Location::in_first_zone(rule), mode, Cost::ONE)
}

struct OneZone(Table<RawMem>);

impl Store for OneZone {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.0)
    }
}

impl OneZone {
    fn decide(&self, checks: &[Check]) -> Answer {
        let mut batch = Batch::default();
        let mut status = Status::Exempted;
        batch.checks.extend(checks.iter().cloned());
        let summary = batch.decide(self, NOW, |finding, _| status = status.after(finding));
        Answer::new(status, &summary).0
    }
}

fn status_and_rule(answer: Answer) -> (Status, u16) {
    (answer.status, answer.shown.unwrap().0)
}

#[test]
fn a_dry_run_marks_and_never_denies() {
    let zone = OneZone(table(&[1, 3]));
    let both = [check(0, Mode::DryRun), check(1, Mode::Enforce)];
    assert_eq!(status_and_rule(zone.decide(&both)), (Status::Passed, 1));
    for _ in 0..2 {
        let answer = zone.decide(&both);
        assert_eq!(status_and_rule(answer), (Status::RejectedDryRun, 0));
        assert!(!answer.in_headers);
    }
    assert_eq!(zone.decide(&both).status, Status::Rejected);
    let only = zone.decide(&both[..1]);
    assert_eq!(only.status, Status::RejectedDryRun);
    assert!(!only.in_headers);
}

#[test]
fn what_cannot_be_counted_is_admitted_and_marked() {
    let zone = OneZone(table(&[1]));
    assert_eq!(zone.decide(&[]).status, Status::Exempted);
    let unknown_rule = zone.decide(&[check(9, Mode::Enforce)]);
    assert_eq!(unknown_rule.status, Status::Bypassed);
    assert_eq!(unknown_rule.shown, None);
    let counted = zone.decide(&[check(0, Mode::Enforce)]);
    assert_eq!(counted.status, Status::Passed);
}

#[test]
fn headers_describe_the_rule_that_is_nearest_or_denies() {
    let zone = OneZone(table(&[60, 2]));
    let both = [check(0, Mode::Enforce), check(1, Mode::Enforce)];
    assert_eq!(status_and_rule(zone.decide(&both)), (Status::Passed, 1));
    zone.decide(&both);
    let denied = zone.decide(&both);
    assert_eq!(status_and_rule(denied), (Status::Rejected, 1));
    assert!(denied.in_headers);
    let (_, shown) = denied.shown.unwrap();
    assert_eq!(shown.remaining(), 0);
    assert!(shown.denied_for_ns > Some(0));
    let closed = zone.decide(&[check(0, Mode::DenyAll)]);
    assert_eq!(closed.status, Status::Rejected);
}
