//! Tests `strict` shares on real memory.

use super::*;
use crate::tests::{S, T0, admits, key, one, window};
use crate::{Charge, SubSpec};
use gabion_admit::Outcome;
use gabion_rule::{Mode, Sliding};
use std::sync::Arc;

/// A window of 10 s in `buckets`, with this pacing.
fn shared(limit: u32, buckets: u64, sliding: Sliding, pacing: Pacing) -> SubSpec {
    let spec = window(1, limit, 10 * S, 10 * S / buckets, sliding);
    SubSpec {
        plan: spec.plan.paced(pacing),
        ..spec
    }
}

fn strict(limit: u32, members: u32, ordinal: u32) -> SubSpec {
    shared(limit, 1, Sliding::Live, Pacing::strict(members, ordinal))
}

fn table(spec: SubSpec) -> Table<crate::RawMem> {
    Table::private(1 << 18, &[spec]).unwrap()
}

/// The start of the first window that is complete for counters first used at `T0`.
const KNOWN: ClusterTime = T0.saturating_add(10 * S);

#[test]
fn new_counters_admit_nothing_before_their_first_complete_window() {
    let t = table(strict(40, 4, 0));
    let first = one(&t, 0, 7, 1, T0 + S).verdict;
    assert_eq!(
        (first.outcome, first.retry_after_ns),
        (Outcome::Denied, 9 * S)
    );
    assert!(first.is_on_share());
    assert_eq!(admits(&t, 0, 7, 3, KNOWN - 1), 0);
    assert_eq!(admits(&t, 0, 7, 40, KNOWN), 10);
    assert_eq!(admits(&t, 0, 7, 40, KNOWN + 10 * S), 10);
    assert_eq!(t.stats().share_denials, 1 + 3 + 30 + 30);
}

#[test]
fn a_member_admits_its_share_whatever_the_remote_counts() {
    for heard in [None, Some(5), Some(40), Some(4_000_000_000)] {
        let t = table(strict(43, 4, 3));
        assert_eq!(admits(&t, 0, 7, 1, T0), 0);
        if let Some(total) = heard {
            t.publish_remote(0, key(7), KNOWN.as_nanos() / (10 * S), total, KNOWN);
        }
        let admitted = admits(&t, 0, 7, 50, KNOWN);
        let expected = if heard.is_some_and(|total| total >= 40) {
            0..=3
        } else {
            10..=10
        };
        assert!(expected.contains(&admitted), "{heard:?}: {admitted}");
    }
    let surplus = table(strict(43, 4, 4));
    assert_eq!(
        admits(&surplus, 0, 7, 1, T0) + admits(&surplus, 0, 7, 50, KNOWN),
        0
    );
}

#[test]
fn sliding_parts_count_own_hits_of_closed_buckets() {
    for sliding in [Sliding::Live, Sliding::Strict] {
        let t = table(shared(40, 5, sliding, Pacing::strict(4, 0)));
        assert_eq!(admits(&t, 0, 7, 1, T0), 0);
        let known = T0 + 14 * S;
        assert_eq!(admits(&t, 0, 7, 6, known), 6, "{sliding:?}");
        assert_eq!(admits(&t, 0, 7, 6, known + 2 * S), 4);
        assert_eq!(admits(&t, 0, 7, 6, known + 8 * S), 0);
        let gone = known + if sliding == Sliding::Live { 10 } else { 12 } * S;
        assert_eq!(admits(&t, 0, 7, 6, gone), 6);
    }
}

#[test]
fn a_limit_of_its_own_is_divided_and_several_rules_are_decided_alike() {
    let t = table(strict(40, 4, 0));
    assert_eq!(admits(&t, 0, 7, 1, T0), 0);
    let two = || {
        let charge = Charge::new(0, key(7), 1, Mode::Enforce, 0).with_limit(80);
        let mut both = [charge.clone(), Charge::new(0, key(8), 0, Mode::DryRun, 1)];
        t.decide(&mut both, KNOWN).outcome == Outcome::Allowed
    };
    assert_eq!((0..50).filter(|_| two()).count(), 20);
    assert_eq!(t.read(0, key(7), KNOWN).remaining, 0);
}

#[test]
fn a_clock_that_is_set_back_far_forgets_and_a_successor_does_not() {
    let t = Arc::new(table(strict(40, 4, 0)));
    assert_eq!(admits(&t, 0, 7, 1, T0), 0);
    assert_eq!(admits(&t, 0, 7, 4, KNOWN), 4);
    let mut next = table(strict(48, 4, 0));
    next.inherit(&[strict(48, 4, 0)], &t, &[strict(40, 4, 0)]);
    assert_eq!(
        admits(&next, 0, 7, 20, KNOWN),
        8,
        "it knows what was admitted before"
    );
    let before = KNOWN - 40 * S;
    assert_eq!(admits(&t, 0, 7, 20, before + S), 0);
    assert_eq!(
        admits(&t, 0, 7, 20, before + 10 * S),
        10,
        "once a window began since then"
    );
    t.forget_before(before + 11 * S);
    assert_eq!(admits(&t, 0, 7, 20, before + 19 * S), 0);
}
