//! Draws a scenario from a seed: its date, members, policy, nginx site and steps.

pub(super) mod billing;
pub(super) mod defaults;
pub(super) mod rules;
pub(super) mod steps;

use std::collections::BTreeSet;

use super::ideal::Ideal;
use super::ideal::counter::day_of_month;
use super::policy::{Customer, Layout, Policy, SITE, Source};
use super::scenario::{DAY_S, LATE_S, Member, Scenario, Setup, Site, Stock};
use crate::operations::plan::Random;
use defaults::Defaults;

/// A user that looks like an API key.
pub(super) const CREDENTIAL: &str = "example_live_9f8e7d6c5b4a39281706f5e4d3c2b1a0";
const USERS: [&str; 3] = ["ann", "bob", "42"];
/// 2027-01-01.
const FIRST_DAY: u64 = 20_819;

pub(super) struct Dice(Random);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.0.word() % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn any<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        let at = self.below(all.len().max(1) as u64);
        all.get(usize::try_from(at).unwrap()).cloned()
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        self.any(all).unwrap()
    }

    /// Each item with a chance of one in `count`, in a random order.
    fn some<T>(&mut self, all: impl IntoIterator<Item = T>, count: u64) -> Vec<T> {
        let mut some = Vec::from_iter(all);
        some.retain(|_| self.one_in(count));
        some.sort_by_cached_key(|_| self.below(1 << 30));
        some
    }
}

/// Half of the runs start on the last day of a month, and a quarter on that of a week.
/// In half, midnight is near enough to wait for.
fn start(dice: &mut Dice) -> u64 {
    let mut days = FIRST_DAY + dice.below(4 * 365)..;
    let day = match dice.below(4) {
        0 | 1 => days.find(|day| day_of_month(day + 1) == 1),
        2 => days.find(|day| (day + 1) % 7 == 0),
        _ => days.next(),
    };
    let second = match dice.one_in(2) {
        true => DAY_S - LATE_S,
        false => 60 + dice.below(21 * 3_600),
    };
    day.unwrap() * DAY_S + second
}

fn customer(dice: &mut Dice) -> Customer {
    let plan = dice.pick(&["pro", "pro", "pro", "free", "suspended", "vip"]);
    Customer {
        plan: plan.into(),
        quota: match dice.one_in(12) {
            true => 5_000_000_000,
            false => 2 + dice.below(12),
        },
    }
}

fn site(dice: &mut Dice, policy: &Policy) -> Site {
    let rules = policy.rules.iter().filter(|rule| rule.domain == SITE);
    let limiters = Vec::from_iter(rules.map(|rule| rule.limiter().to_owned()));
    let stock = [
        Stock::LimitReq,
        Stock::LimitConn,
        Stock::AuthRequest,
        Stock::Mirror,
        Stock::Realip,
        Stock::Gzip,
    ];
    Site {
        server: dice.some(limiters.clone(), 2),
        first: dice.some(limiters.clone(), 2),
        target: dice.some(limiters, 4),
        limit_conn: dice.any(&[Some(2), Some(4), None, None]).flatten(),
        other_zones: None,
        resizes: None,
        stock: BTreeSet::from_iter(dice.some(stock, 3)),
        admin_inherits: dice.one_in(2),
    }
}

fn setup(dice: &mut Dice, rolls_back: bool) -> Setup {
    let mut members = vec![Member::Gabiond1, Member::Gabiond2];
    members.extend(dice.some([Member::Gabiond3, Member::Module, Member::Layer], 2));
    if !dice.one_in(4) {
        members.push(Member::Nginx);
    }
    members.sort();
    let mut policy = Policy {
        flag_is_on: dice.one_in(2),
        flag_is_boolean: dice.one_in(12),
        source: dice.pick(&[Source::Values, Source::File, Source::File, Source::Url]),
        omits_columns: dice.one_in(3),
        blocked: vec![
            dice.pick(&["198.51.100.0/24", "2001:db8::/32", "2001:db8:1::5"])
                .into(),
        ],
        nests_queues: dice.one_in(2),
        groups_ipv4: dice.one_in(2),
        layout: dice.pick(&[Layout::Plain, Layout::Export, Layout::JsonLines]),
        ..Policy::default()
    };
    for number in 0..3 + dice.below(4) {
        let rule = rules::draw(dice, &format!("r{number}"), &policy);
        policy.rules.push(rule);
    }
    Setup {
        start: start(dice),
        members,
        rolls_back,
        customers: [USERS[0], USERS[1]]
            .map(|user| (user.into(), customer(dice)))
            .into(),
        site: site(dice, &policy),
        policy,
    }
}

/// The same seed gives the same scenario. Every fourth seed has rollbacks.
pub(super) fn scenario(seed: u64) -> Scenario {
    let dice = &mut Dice(Random(seed));
    let rolls_back = seed.is_multiple_of(4);
    let mut defaults = Defaults::new(seed, rolls_back);
    loop {
        let mut setup = setup(dice, rolls_back);
        defaults.vary_policy(&mut setup.policy);
        if let Ok(ideal) = Ideal::new(&setup) {
            let steps = steps::draw(dice, defaults, ideal);
            return Scenario { setup, steps };
        }
    }
}
