//! Divides a full pool between rules, by deciding whose rows a new key may evict.
//!
//! When a key's sets are full, it evicts from the rule with the most lines, if that rule holds over
//! an eighth more than the key's rule would. Another rule's exhausted row is evicted only if that
//! rule holds 16 times as much, or more than 82% of the pool. A key flood can thus neither unblock
//! the keys of a smaller rule nor starve another rule. [`Priority`] describes how rules that hold
//! quotas are protected further. spec: use-4
// defines: adm-35

use gabion_admit::period::Priority;

use crate::Table;
use crate::layout::Sub;
use crate::limits::{HOARDING_PERCENT, STARVED_RATIO};
use crate::mem::Mem;
use crate::worth::Worth;

/// A rule with at most an eighth of the pool is spared when a rule of higher priority takes hardly
/// used rows.
const SPARED_DIVISOR: u64 = 8;
/// No pool has this many lines, so the bits from here on can order the weights by priority.
const PRIORITY_SHIFT: u32 = 48;

/// Whether this many lines are more than 82% of the pool, and so past its rated load.
fn is_hoard(lines: u64, sub: &Sub) -> bool {
    lines * 100 > sub.pool.line_count() as u64 * HOARDING_PERCENT
}

fn is_over_half(lines: u64, sub: &Sub) -> bool {
    lines * 2 > sub.pool.line_count() as u64
}

/// Whether a rule that holds `owned` lines yields a row to a rule of higher priority, which would
/// hold `wanted`.
fn yields(owner: &Sub, owned: u64, wanted: u64, worth: &Worth) -> bool {
    if worth.is_slight() {
        owned > owner.pool.line_count() as u64 / SPARED_DIVISOR && !is_hoard(wanted, owner)
    } else {
        is_over_half(owned, owner) && !is_over_half(wanted, owner)
    }
}

/// The weight of a row by the sizes of the two rules alone; `None` if it may not be evicted.
///
/// A rule of 1,000 lines loses an ordinary row to a rule that would hold up to 888 lines. Unless it
/// has over 82% of the pool, it loses an exhausted row only to a rule that would hold up to 62.
fn weight_by_size(owner: &Sub, owned: u64, wanted: u64, worth: &Worth) -> Option<u64> {
    if worth.exhausted && !is_hoard(owned, owner) {
        // The weight is an eighth of the usual one, so that rows of other rules that are not
        // exhausted tend to go first.
        return (owned > wanted * STARVED_RATIO).then_some(owned * 2 / STARVED_RATIO);
    }
    // The margin keeps two rules of one size from evicting each other in turn.
    (owned > wanted + wanted / 8).then_some(owned)
}

impl<M: Mem> Table<M> {
    /// The lines that a rule holds: its rows, including expired ones, times the lines of one row.
    fn lines_of(&self, sub: &Sub) -> u64 {
        self.held(sub) * sub.lines as u64
    }

    /// How strongly `taker`, the rule of a new key, should prefer to evict a row of `owner`; `None`
    /// when it may not. `evict` calls this for each row of another rule in the new key's sets, and
    /// prefers the greatest weight.
    pub(crate) fn weight(&self, taker: &Sub, owner: &Sub, worth: &Worth) -> Option<u64> {
        let wanted = self.lines_of(taker) + taker.lines as u64;
        let owned = self.lines_of(owner);
        if owner.priority > taker.priority && !self.crowds_out(owner, taker, wanted) {
            return None;
        }
        let is_outranked = owner.priority < taker.priority && yields(owner, owned, wanted, worth);
        let weight = if is_outranked {
            owned
        } else {
            weight_by_size(owner, owned, wanted, worth)?
        };
        // Rows of the lowest priority go first, whatever the sizes of the rules. `LongPlans` is the
        // highest priority, and so gets rank 0.
        let rank = Priority::LongPlans as u64 - owner.priority as u64;
        Some(rank << PRIORITY_SHIFT | weight)
    }

    /// Whether `taker` evicts a hardly used row of its own rather than this row of `owner`.
    ///
    /// Even a row with few hits is spared unless `owner` is the larger rule. A flood often reaches
    /// a daily and a monthly quota at once. If the monthly quota took all invented keys of the
    /// daily quota, further keys could only replace the daily quota's customers.
    pub(crate) fn is_spared(&self, taker: &Sub, owner: &Sub, worth: &Worth) -> bool {
        taker.priority.spares(owner.priority)
            && (!worth.has_few_hits() || self.lines_of(owner) <= self.lines_of(taker))
    }

    /// Whether `owner` leaves too little to a rule of lower priority, alone or with others.
    ///
    /// That is so if `owner` has over 82% of the pool. It is also so if `owner` has over 16 times
    /// what `taker` would hold, and all rules of higher priority than `taker` have over 82%
    /// together.
    fn crowds_out(&self, owner: &Sub, taker: &Sub, wanted: u64) -> bool {
        let owned = self.lines_of(owner);
        if is_hoard(owned, owner) {
            return true;
        }
        if owned <= wanted * STARVED_RATIO {
            return false;
        }
        let higher = self
            .layout
            .subs
            .iter()
            .filter(|sub| sub.priority > taker.priority);
        is_hoard(higher.map(|sub| self.lines_of(sub)).sum(), owner)
    }
}

#[cfg(test)]
mod tests {
    use gabion_admit::{GcraPlan, Plan};
    use gabion_rule::{ClusterTime, RuleIdx};

    use crate::tests::{S, T0, fixed, key, one};
    use crate::{Loss, RawMem, Table};

    const DAY: u64 = 86_400 * S;
    const QUOTAS: RuleIdx = 0;
    const ADDRESSES: RuleIdx = 1;
    const LOGINS: RuleIdx = 2;

    fn table() -> Table<RawMem> {
        let rules = [
            fixed(1, 100_000, 30 * DAY),
            fixed(2, 1_000, DAY),
            fixed(3, 10, DAY),
        ];
        Table::private(256 << 10, &rules).unwrap()
    }

    /// Each key comes twice, which passes the doorkeeper.
    fn flood(table: &Table<RawMem>, rule: RuleIdx, keys: std::ops::Range<u64>, now: ClusterTime) {
        for of in keys {
            one(table, rule, of, 2, now);
            one(table, rule, of, 2, now);
        }
    }

    #[test]
    fn a_flood_takes_no_quota_whether_it_comes_first_or_in_the_next_period() {
        for (comes_first, flood_at) in [(false, T0), (true, T0), (false, T0 + 30 * DAY)] {
            let table = table();
            // After a flood, quotas are spread less evenly. At two thirds, it depends on the keys
            // whether one finds only quotas in its sets.
            let customers = table.capacity(QUOTAS) * if comes_first { 18 } else { 20 } / 30;
            if comes_first {
                flood(&table, ADDRESSES, 0..20_000, T0);
            }
            for of in 0..customers {
                one(&table, QUOTAS, of, 1, T0);
            }
            flood(&table, ADDRESSES, 20_000..40_000, flood_at);
            flood(&table, LOGINS, 0..50, flood_at);
            for of in 0..customers {
                assert_eq!(table.read_previous(QUOTAS, key(of), T0 + 30 * DAY), 1);
            }
            assert!((0..50).all(|of| table.read(LOGINS, key(of), flood_at).used == 4));
            assert_eq!(table.losses_at(QUOTAS, T0), []);
            assert!(table.losses_at(ADDRESSES, flood_at).contains(&Loss::Here));
        }
    }

    #[test]
    fn quotas_take_exhausted_rows_until_they_have_half_of_the_table() {
        let rules = [fixed(1, 100_000, 30 * DAY), fixed(2, 2, 3_600 * S)];
        let table = Table::private(256 << 10, &rules).unwrap();
        let rows = table.capacity(QUOTAS);
        flood(&table, ADDRESSES, 0..20_000, T0);
        let customers = rows * 2 / 5;
        for of in 0..customers {
            one(&table, QUOTAS, of, 1, T0);
        }
        assert!((0..customers).all(|of| table.read(QUOTAS, key(of), T0).used == 1));
        assert_eq!(table.losses_at(QUOTAS, T0), []);

        flood(&table, QUOTAS, customers..20_000, T0);
        let blocked = (0..20_000).filter(|of| table.read(ADDRESSES, key(*of), T0).used == 2);
        assert_eq!(blocked.count() as u64, rows / 2);
    }

    #[test]
    fn a_flood_under_a_weekly_rule_takes_no_row_of_smaller_daily_plans() {
        let rules = [fixed(1, u32::MAX, DAY), fixed(2, 100, 7 * DAY)];
        let table = Table::private(256 << 10, &rules).unwrap();
        let customers = table.capacity(QUOTAS) * 2 / 5;
        for of in 0..customers {
            one(&table, QUOTAS, of, 1, T0);
        }
        flood(&table, ADDRESSES, 0..20_000, T0);
        assert!((0..customers).all(|of| table.read(QUOTAS, key(of), T0).used == 1));
        assert_eq!(table.losses_at(QUOTAS, T0), []);
    }

    #[test]
    fn new_keys_take_the_rows_of_a_flood_before_those_of_a_short_previous_period() {
        let rules = [fixed(1, u32::MAX, 60 * S), fixed(2, 1_000, DAY)];
        let table = Table::private(256 << 10, &rules).unwrap();
        let customers = table.capacity(QUOTAS) / 4;
        let later = T0 + 60 * S;
        flood(&table, ADDRESSES, 0..20_000, T0);
        for of in 0..customers {
            one(&table, QUOTAS, of, 1, T0);
        }
        for of in customers..2 * customers {
            one(&table, QUOTAS, of, 1, later);
        }
        assert!((0..customers).all(|of| table.read_previous(QUOTAS, key(of), later) == 1));
        assert_eq!(table.losses_at(QUOTAS, T0), []);
    }

    /// Each invented key has two calls, of which a full table counts the second.
    fn invent(table: &Table<RawMem>, rules: &[RuleIdx], keys: std::ops::Range<u64>) {
        for of in keys {
            for &rule in rules {
                one(table, rule, of, 1, T0);
                one(table, rule, of, 1, T0);
            }
        }
    }

    /// Gives each customer `hits` under each rule, and lets the gossip thread collect them.
    fn serve(table: &Table<RawMem>, rules: &[RuleIdx], customers: u64, hits: u32) {
        for of in 0..customers {
            for &rule in rules {
                while table.read(rule, key(of), T0).used == 0 {
                    one(table, rule, of, hits, T0);
                }
            }
        }
        table.drain_dirty(usize::MAX, T0, &mut |_| {});
    }

    fn evicted(table: &Table<RawMem>, rule: RuleIdx, customers: u64) -> usize {
        let used = (0..customers).map(|of| table.read(rule, key(of), T0).used);
        used.filter(|used| *used == 0).count()
    }

    // spec: adm-28
    #[test]
    fn a_flood_evicts_its_own_keys_and_no_customer_of_any_kind_of_rule() {
        let mut bucket = fixed(1, 1, DAY);
        bucket.plan = Plan::Gcra(GcraPlan::new(100_000, 30 * DAY, 100_000, DAY));
        for rule in [
            fixed(1, 100_000, 30 * DAY),
            fixed(1, 100_000, 3_600 * S),
            fixed(1, 1_000, DAY),
            fixed(1, u32::MAX, DAY),
            bucket,
        ] {
            let table = Table::private(256 << 10, std::slice::from_ref(&rule)).unwrap();
            let customers = table.capacity(QUOTAS) / 4;
            invent(&table, &[QUOTAS], 10_000..20_000);
            serve(&table, &[QUOTAS], customers, 3);
            invent(&table, &[QUOTAS], 20_000..30_000);
            assert_eq!(evicted(&table, QUOTAS, customers), 0, "{rule:?}");
        }
    }

    // spec: use-4
    #[test]
    fn a_flood_under_one_quota_evicts_no_customer_of_another() {
        let rules = [fixed(1, 100_000, 30 * DAY), fixed(2, u32::MAX, 30 * DAY)];
        let table = Table::private(256 << 10, &rules).unwrap();
        let customers = table.capacity(0) / 2;
        serve(&table, &[0], customers, 50);
        invent(&table, &[1], 10_000..30_000);
        assert_eq!(evicted(&table, 0, customers), 0);
    }

    // spec: use-4
    #[test]
    fn a_flood_under_a_daily_and_a_monthly_quota_evicts_no_customer_of_either() {
        let rules = [fixed(1, u32::MAX, DAY), fixed(2, u32::MAX, 30 * DAY)];
        let table = Table::private(256 << 10, &rules).unwrap();
        let customers = table.capacity(0) / 6;
        serve(&table, &[0, 1], customers, 10);
        invent(&table, &[0, 1], 10_000..30_000);
        assert_eq!([0, 1].map(|rule| evicted(&table, rule, customers)), [0, 0]);
    }

    #[test]
    fn a_flood_of_quotas_takes_no_used_counter_and_starves_nobody() {
        let table = table();
        let users = table.capacity(ADDRESSES) / 3;
        for of in 0..users {
            one(&table, ADDRESSES, of, 500, T0);
        }
        flood(&table, QUOTAS, 0..20_000, T0);
        assert!((0..users).all(|of| table.read(ADDRESSES, key(of), T0).used == 500));
        assert_ne!(table.losses_at(QUOTAS, T0), []);

        let table = self::table();
        flood(&table, QUOTAS, 0..20_000, T0);
        let logins = table.capacity(LOGINS) / 8;
        flood(&table, LOGINS, 0..logins, T0);
        assert!((0..logins).all(|of| table.read(LOGINS, key(of), T0).used == 4));
    }
}
