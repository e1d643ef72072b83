//! Reset generations and flag overrides of one process. Decisions read them without a lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gabion_observe::events::Events;
use gabion_rule::{
    FlagIdx, Order, Orders, RuleTable, Share, applied, concerns, flag_name, limiter_name,
};

/// The reset generation of each rule and the override of each flag, in a rule table's order.
#[derive(Debug)]
pub struct Switches {
    generations: Words,
    flags: Words,
}

/// One packed [`Orders`] word per entry, with the limiter and flag names whose updates it receives.
#[derive(Debug)]
struct Words {
    names: Box<[(u64, Option<u64>)]>,
    words: Box<[AtomicU64]>,
}

impl Words {
    fn new(names: impl Iterator<Item = (u64, Option<u64>)>) -> Self {
        let names: Box<[_]> = names.collect();
        Self {
            words: names.iter().map(|_| AtomicU64::new(0)).collect(),
            names,
        }
    }

    /// The load is relaxed, because a word publishes no other memory.
    #[inline]
    fn of(&self, at: usize) -> Orders {
        let word = self.words.get(at);
        word.map_or_else(Orders::default, |word| {
            Orders::from_word(word.load(Ordering::Relaxed))
        })
    }

    /// Called only under the [`Registry`] lock, so the load and the store cannot race.
    fn apply(&self, order: Order) {
        for (names, word) in self.names.iter().zip(&self.words) {
            if concerns(*names, order) {
                let before = Orders::from_word(word.load(Ordering::Relaxed));
                word.store(applied(before, order).word(), Ordering::Relaxed); // see `of`
            }
        }
    }
}

/// Every reset generation and flag override that this process knows.
#[derive(Debug, Default)]
pub struct Registry {
    all: Mutex<State>,
    /// They are here because commands and policies, which all have the registry, emit them.
    pub events: Arc<Events>,
}

#[derive(Debug, Default)]
struct State {
    generations: BTreeMap<u64, u32>,
    flags: BTreeMap<u64, Option<Share>>,
    /// Two while a policy replaces another, else one.
    subscribers: Vec<Weak<Switches>>,
}

impl Switches {
    fn new(rules: &RuleTable) -> Self {
        let limiters = rules
            .rules()
            .iter()
            .map(|rule| (limiter_name(&rule.domain, &rule.limiter), None));
        // 0 stands for no limiter.
        let flags = rules
            .flags()
            .iter()
            .map(|flag| (0, Some(flag_name(&flag.name))));
        Self {
            generations: Words::new(limiters),
            flags: Words::new(flags),
        }
    }

    /// The reset generation of a rule's counters.
    #[inline]
    pub fn era(&self, rule: usize) -> u32 {
        self.generations.of(rule).era()
    }

    /// A flag's override; `None` if its declared default applies.
    #[inline]
    pub fn flag(&self, flag: FlagIdx) -> Option<Share> {
        self.flags.of(usize::from(flag)).share()
    }

    fn apply(&self, order: Order) {
        self.generations.apply(order);
        self.flags.apply(order);
    }
}

impl Registry {
    /// The current state for `rules`, kept up to date from now on.
    pub fn board(&self, rules: &RuleTable) -> Arc<Switches> {
        let board = Arc::new(Switches::new(rules));
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        for (&(limiter, _), word) in board.generations.names.iter().zip(&board.generations.words) {
            if let Some(&era) = all.generations.get(&limiter) {
                let orders = applied(Orders::default(), Order::Era { limiter, era });
                word.store(orders.word(), Ordering::Relaxed); // not shared yet
            }
        }
        for (&flag, &share) in &all.flags {
            board.apply(Order::Flag { flag, share });
        }
        all.subscribers.retain(|board| board.strong_count() > 0);
        all.subscribers.push(Arc::downgrade(&board));
        board
    }

    /// Applies an update. Decisions see it when this returns.
    pub fn take(&self, order: Order) {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        match order {
            Order::Era { limiter, era } => {
                let known = all.generations.entry(limiter).or_default();
                *known = era.max(*known);
            }
            Order::Flag { flag, share } => {
                all.flags.insert(flag, share);
            }
        }
        for board in all.subscribers.iter().filter_map(Weak::upgrade) {
            board.apply(order);
        }
    }

    /// The reset generation of a limiter; 0 before its first reset.
    pub fn era(&self, limiter: u64) -> u32 {
        let all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        all.generations.get(&limiter).copied().unwrap_or(0)
    }

    /// A flag's override; `None` if its declared default applies.
    pub fn flag(&self, flag: u64) -> Option<Share> {
        let all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        all.flags.get(&flag).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_rule::policy::parse_limits;

    const RULES: &str = "{flags: {f: }, limits: [\
        {name: a, domain: d, limiter: l, rate: 1r/s, descriptors: [{key: k}], if_flag: f}, \
        {name: b, domain: d, limiter: l, rate: 1r/s, descriptors: [{key: other}]}, \
        {name: c, domain: e, limiter: l, rate: 1r/s, descriptors: [{key: k}], if_flag: f}]}";

    #[test]
    fn old_and_new_subscribers_see_every_update() {
        let rules = parse_limits("test", RULES).expect("good").rules;
        let rules = RuleTable::build(rules).expect("rules");
        let known = Registry::default();
        let first = known.board(&rules);
        let limiter = limiter_name("d", "l");
        known.take(Order::Era { limiter, era: 4 });
        let second = known.board(&rules);
        let flag = flag_name("f");
        let share = Some(Share::OFF);
        known.take(Order::Flag { flag, share });
        known.take(Order::Era { limiter, era: 3 });
        for board in [&first, &second] {
            assert_eq!([0, 1, 2, 9].map(|at| board.era(at)), [4, 4, 0, 0]);
            assert_eq!([0, 1].map(|at| board.flag(at)), [share, None]);
        }
        drop(first);
        let third = known.board(&rules);
        assert_eq!((third.era(0), third.flag(0)), (4, share));
        assert_eq!(known.all.lock().expect("whole").subscribers.len(), 2);
    }
}
