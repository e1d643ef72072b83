//! Changes of plan, against a textbook bucket and a textbook counter.

use gabion_admit::{GcraPlan, Plan, Reading};
use gabion_rule::own_limits::buckets::KeyPlan;
use gabion_rule::own_limits::{OwnLimit, rows};
use gabion_rule::{
    Algorithm, Applies, ClusterTime, Counted, CounterIdentity, Holds, Key, Meter, Mode, Sliding,
};
use gabion_table::{RawMem, SubSpec, Table};

use crate::{Batch, Check, Cost, Location, Store};

const SECOND_NS: u64 = 1_000_000_000;
const PERIOD_NS: u64 = 1_000 * SECOND_NS;
const START: ClusterTime = ClusterTime::from_nanos(1_800_000 * PERIOD_NS);
const PARTS: u32 = 1 << 28;
const KEY: Key = Key {
    a: 0x1234_5678_9abc,
    b: 0x0fed_cba9_8765,
};

struct Member {
    table: Table<RawMem>,
    unit: u32,
    now: ClusterTime,
}

impl Store for Member {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.table)
    }
}

/// An outcome, as a client sees it.
struct Answer {
    is_allowed: bool,
    reading: Reading,
    wait_ns: u64,
}

impl Member {
    fn new(plan: Plan, unit: u32) -> Member {
        let spec = SubSpec {
            identity: CounterIdentity([1; 16]),
            plan,
            cardinality: None,
        };
        Member {
            table: Table::private(1 << 20, &[spec]).unwrap(),
            unit,
            now: START,
        }
    }

    /// Every plan's bucket fills in one period.
    fn bucket() -> Member {
        let plan = GcraPlan::new(PARTS.into(), PERIOD_NS, PARTS, 2 * PERIOD_NS);
        Member::new(Plan::Gcra(plan.with_lineage(1)), 1)
    }

    fn window(unit: u32, buckets: u64) -> Member {
        let plan = Plan::new(&Algorithm::Window {
            limit: u32::MAX,
            window_ns: PERIOD_NS,
            bucket_ns: PERIOD_NS / buckets,
            sliding: Sliding::Live,
        });
        Member::new(plan.map_window(|window| window.with_unit(unit)), unit)
    }

    fn batch(&self, limit: u64, cost: Cost) -> Batch {
        let narrow = u32::try_from(limit.div_ceil(self.unit.into())).unwrap_or(u32::MAX);
        let own = match self.table.plan(0).unwrap().as_bucket() {
            Some(_) => OwnLimit::Bucket {
                burst: narrow,
                scale: PARTS / narrow,
            },
            None => OwnLimit::Window {
                units: narrow,
                hits: limit,
            },
        };
        let applies = Applies {
            rule: 0,
            key: KEY,
            limit: None,
            counted: Counted::Now,
        };
        let mut check = Check::new(applies, Location::in_first_zone(0), Mode::Enforce, cost);
        if self.unit > 1 {
            check = check.metered(Meter::new(1, self.unit, Holds::Nothing), limit);
        }
        let mut batch = Batch::default();
        batch.checks.push(check.limited(own, own));
        batch
    }

    /// Decides a request, and asserts that a preview gives the same outcome.
    fn ask(&self, limit: u64, hits: u64) -> Answer {
        let mut batch = self.batch(limit, Cost { hits, ..Cost::ONE });
        let previewed = batch.preview(self, self.now).denied;
        let summary = batch.decide(self, self.now, |_, _| {});
        assert_eq!(previewed, summary.denied, "{hits} under {limit}");
        let verdict = summary.findings().next().unwrap().charge.verdict;
        Answer {
            is_allowed: !summary.denied,
            reading: verdict.reading,
            wait_ns: verdict.retry_after_ns,
        }
    }

    fn refund(&self, limit: u64, hits: u64) {
        let cost = Cost {
            hits,
            refund: true,
            ..Cost::ONE
        };
        self.batch(limit, cost).decide(self, self.now, |_, _| {});
    }

    fn admits(&self, limit: u64) -> u64 {
        let mut admitted = 0;
        while self.ask(limit, 1).is_allowed {
            admitted += 1;
        }
        admitted
    }

    fn used(&self) -> u64 {
        rows::used(&self.table.rows_at(0, self.now), KEY, self.unit)
    }
}

/// A linear congruential generator.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (self.0 >> 16) % bound
    }

    fn pick(&mut self, all: &[u64]) -> u64 {
        all[usize::try_from(self.below(all.len() as u64)).unwrap()]
    }
}

#[test]
fn a_bucket_keeps_its_hits_up_to_the_new_burst() {
    let plans = [1, 7, 10, 1_000, 4_096];
    for (old, new) in plans
        .into_iter()
        .flat_map(|old| plans.map(|new| (old, new)))
    {
        for spent in [1, old / 2, old] {
            let mut member = Member::bucket();
            assert!(member.ask(old, spent).is_allowed);
            let case = format!("{spent} of {old}, then {new}");
            assert_eq!(member.admits(new), new.saturating_sub(spent), "{case}");
            // It refills at the new rate from the first request on.
            let wait_ns = member.ask(new, 1).wait_ns;
            assert!(wait_ns.abs_diff(PERIOD_NS / new) < SECOND_NS / 10, "{case}");
            member.now += PERIOD_NS / 2 + SECOND_NS / 1_000;
            assert_eq!(member.admits(new), new / 2, "{case}");
        }
    }
}

#[test]
fn a_new_plan_begins_with_the_debt_of_the_last_and_not_of_a_larger_one_before() {
    for spent in [1, 20, 1_000] {
        let mut member = Member::bucket();
        assert!(member.ask(1 << 20, spent).is_allowed);
        let mut owed = spent.min(30);
        for plan in [30, 40, 41, 42] {
            // The first plan refills 1,048 hits in this time, and the others none.
            assert_eq!(member.admits(plan), plan - owed, "{spent}, then {plan}");
            member.now += SECOND_NS;
            owed = plan;
        }
    }
}

#[test]
fn a_plan_that_was_left_for_a_larger_one_adds_no_debt() {
    let mut member = Member::bucket();
    assert_eq!(member.admits(32), 32);
    member.now += SECOND_NS;
    assert!(member.ask(1 << 20, 1).is_allowed);
    member.now += SECOND_NS;
    assert_eq!(member.admits(64), 64);
}

#[test]
fn a_small_plan_between_two_large_ones_forgives_nothing() {
    let member = Member::bucket();
    let admitted = [1_024, 8, 2_048].map(|plan| member.admits(plan));
    assert_eq!(admitted, [1_024, 0, 1_024]);
}

#[test]
fn the_markers_of_alternating_plans_stay_low() {
    let mut member = Member::bucket();
    for plan in [512, 1_024].into_iter().cycle().take(400) {
        assert!(member.ask(plan, 1).is_allowed);
    }
    member.now += 2 * PERIOD_NS;
    let table = &member.table;
    table.each_plan(0, KEY, member.now, &mut |plan, _| panic!("{plan:?}"));
}

#[test]
fn alternating_plans_get_what_the_largest_allows_and_no_more() {
    const LARGEST: u64 = 256;
    let hit_ns = PERIOD_NS / LARGEST;
    for seed in 0..20 {
        let mut dice = Dice(seed);
        let mut member = Member::bucket();
        assert!(member.ask(LARGEST, 1).is_allowed);
        // When the textbook bucket of the largest plan is full again.
        let mut full_at = member.now + hit_ns;
        for step in 0..3_000 {
            member.now += dice.below(4) * hit_ns;
            let plan = dice.pick(&[4, 32, 128, LARGEST]);
            let hits = 1 + dice.below(4);
            let full_after = full_at.max(member.now) + hits * hit_ns;
            let fits = full_after <= member.now + PERIOD_NS;
            let is_allowed = member.ask(plan, hits).is_allowed;
            let is_right = is_allowed == fits || (fits && plan < LARGEST);
            assert!(is_right, "seed {seed}, step {step}, plan {plan}");
            if is_allowed {
                full_at = full_after;
            }
        }
    }
}

#[test]
fn a_key_returns_to_its_own_row_and_refunds_reach_every_plan() {
    let mut member = Member::bucket();
    assert_eq!(member.admits(8), 8);
    assert!(member.ask(64, 8).is_allowed);
    member.refund(64, 12);
    assert_eq!(member.ask(64, 0).reading.used, 4);
    assert_eq!(member.admits(8), 8);
    member.now += 2 * PERIOD_NS;
    assert_eq!(member.admits(64), 64);
    let own_row = member.table.read(0, KEY, member.now);
    assert_eq!(own_row.used, PARTS.into());
}

/// As at a member that has served a request before its peers' counts arrived.
#[test]
fn of_two_first_plans_the_one_with_more_debt_has_the_keys_row() {
    let member = Member::bucket();
    assert!(member.ask(1_024, 1).is_allowed);
    let earlier = KeyPlan {
        scale: PARTS / 8,
        is_first: true,
    };
    let table = &member.table;
    let now = member.now;
    let owed = table.mirror(0, KEY, PARTS.into(), now);
    table.keep_marker(0, earlier.marker(KEY), 0, owed, now);
    assert_eq!(member.admits(1_024), 1_024 - 8);
}

#[test]
fn a_key_with_very_many_plans_gets_no_more_than_the_largest() {
    let member = Member::bucket();
    let plans = (100..140).cycle().take(1_000);
    let admitted = plans.filter(|plan| member.ask(*plan, 1).is_allowed).count();
    assert!((100..=139).contains(&admitted), "{admitted}");
}

#[test]
fn a_window_counts_exactly_under_limits_of_any_size() {
    let limits = [500, 1_000_000, 3 << 30, 5_000_000_000, 10_000_000_000_000];
    for seed in 0..60 {
        let mut dice = Dice(seed);
        let member = Member::window([1, 100, 10_000][usize::try_from(seed % 3).unwrap()], 1);
        let mut used: u64 = 0;
        // Limits rise, as a rule, so that each is met.
        for step in 0..1_000 {
            let limit = match dice.below(4) {
                0 => dice.pick(&limits),
                _ => limits[step / 200],
            };
            let most = dice.pick(&[9, limit / 50, limit / 50, limit / 9]);
            let hits = dice.below(most);
            if dice.below(8) == 0 && limit >= used {
                member.refund(limit, hits / 4);
                used = used.saturating_sub(hits / 4);
            } else {
                let answer = member.ask(limit, hits);
                let fits = used + hits <= limit;
                assert_eq!(answer.is_allowed, fits, "seed {seed}, step {step}");
                used += if fits { hits } else { 0 };
            }
            assert_eq!(member.used(), used, "seed {seed}, step {step}");
        }
    }
}

#[test]
fn small_charges_are_exact_beyond_a_full_ordinary_row() {
    let member = Member::window(1, 1);
    let limit = 5_000_000_000;
    assert!(member.ask(4_000_000_000, 3_999_999_999).is_allowed);
    assert!(member.ask(limit, 999_750_001).is_allowed);
    assert_eq!(member.admits(limit), 250_000);
    assert_eq!(member.used(), limit);
    assert_eq!(member.ask(limit, 1).wait_ns, PERIOD_NS);
}

#[test]
fn a_sliding_window_waits_for_whichever_row_expires() {
    let mut member = Member::window(1, 10);
    let limit = 9_000_000_000;
    let bucket_ns = PERIOD_NS / 10;
    for hits in [2_000_000_000, 3_000_000_000, 4_000_000_000] {
        assert!(member.ask(limit, hits).is_allowed);
        member.now += bucket_ns;
    }
    assert_eq!(member.ask(limit, 1_000_000_000).wait_ns, 7 * bucket_ns);
    assert_eq!(member.ask(limit, 4_000_000_000).wait_ns, 8 * bucket_ns);
    member.now += 7 * bucket_ns;
    assert_eq!(member.used(), 7_000_000_000);
    assert!(!member.ask(1_000, 1).is_allowed);
    assert!(member.ask(limit, 2_000_000_000).is_allowed);
}
