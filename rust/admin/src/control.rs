//! Holds the reset generations and flags of one process, where decisions read them without a lock.
//!
//! The `Registry` keeps all values under a mutex, by the hash of their name, and outlives
//! configuration reloads. Each loaded policy gets its own `Switches`: arrays of atomic words that a
//! request indexes by rule or by flag. The registry writes every update through to them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gabion_observe::events::Events;
use gabion_rule::{
    ControlCommand, ControlState, FlagIdx, RuleTable, Share, applied, concerns, flag_name,
    limiter_name,
};

/// The reset generation of each rule and the override of each flag, in a rule table's order.
#[derive(Debug)]
pub struct Switches {
    generations: Words,
    flags: Words,
}

/// One packed [`ControlState`] word per entry, with the limiter and flag names whose updates it
/// receives.
///
/// `ControlState` has room for both a reset generation and a flag's percentage. A word here uses
/// only one of the two.
#[derive(Debug)]
struct Words {
    /// For each word, the hashed name of its limiter and that of its flag, if it has one.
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
    fn of(&self, at: usize) -> ControlState {
        let word = self.words.get(at);
        word.map_or_else(ControlState::default, |word| {
            ControlState::from_word(word.load(Ordering::Relaxed))
        })
    }

    /// Called only under the [`Registry`] lock, so the load and the store cannot race.
    fn apply(&self, command: ControlCommand) {
        for (&(limiter, flag), word) in self.names.iter().zip(&self.words) {
            if concerns(limiter, flag, command) {
                let before = ControlState::from_word(word.load(Ordering::Relaxed));
                word.store(applied(before, command).word(), Ordering::Relaxed); // see `of`
            }
        }
    }
}

/// Every reset generation and flag override that this process knows.
#[derive(Debug, Default)]
pub struct Registry {
    all: Mutex<State>,
    /// The member's events. They are kept here because both commands and policies emit events, and
    /// both already have the registry.
    pub events: Arc<Events>,
}

#[derive(Debug, Default)]
struct State {
    /// The reset generation of each limiter that has been reset, by its hashed name.
    generations: BTreeMap<u64, u32>,
    /// The latest setting of each flag, by its hashed name. `None` restores the flag's default.
    flags: BTreeMap<u64, Option<Share>>,
    /// The switches of the loaded policies: two while a policy replaces another, otherwise one.
    subscribers: Vec<Weak<Switches>>,
}

impl Switches {
    fn new(rules: &RuleTable) -> Self {
        let limiters = rules
            .rules()
            .iter()
            .map(|rule| (limiter_name(&rule.domain, &rule.limiter), None));
        // A flag's word belongs to no limiter, and 0 stands for that.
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
    pub fn generation(&self, rule: usize) -> u32 {
        self.generations.of(rule).generation()
    }

    /// A flag's override; `None` if its declared default applies.
    #[inline]
    pub fn flag(&self, flag: FlagIdx) -> Option<Share> {
        self.flags.of(usize::from(flag)).share()
    }

    fn apply(&self, command: ControlCommand) {
        self.generations.apply(command);
        self.flags.apply(command);
    }
}

impl Registry {
    /// Creates the switches for a newly loaded policy, with the present values, and subscribes them
    /// to later updates.
    pub fn board(&self, rules: &RuleTable) -> Arc<Switches> {
        let board = Arc::new(Switches::new(rules));
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        for (&(limiter, _), word) in board.generations.names.iter().zip(&board.generations.words) {
            if let Some(&generation) = all.generations.get(&limiter) {
                let state = applied(
                    ControlState::default(),
                    ControlCommand::Reset {
                        limiter,
                        generation,
                    },
                );
                word.store(state.word(), Ordering::Relaxed); // not shared yet
            }
        }
        for (&flag, &share) in &all.flags {
            board.apply(ControlCommand::Flag { flag, share });
        }
        all.subscribers.retain(|board| board.strong_count() > 0);
        all.subscribers.push(Arc::downgrade(&board));
        board
    }

    /// Applies an update. Decisions see it when this returns.
    pub fn take(&self, command: ControlCommand) {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        match command {
            ControlCommand::Reset {
                limiter,
                generation,
            } => {
                // Updates can arrive in any order, and a generation must never go back.
                let known = all.generations.entry(limiter).or_default();
                *known = generation.max(*known);
            }
            ControlCommand::Flag { flag, share } => {
                // Gossip has already chosen among members' settings, so the last update applies.
                all.flags.insert(flag, share);
            }
        }
        for board in all.subscribers.iter().filter_map(Weak::upgrade) {
            board.apply(command);
        }
    }

    /// The reset generation of a limiter; 0 before its first reset.
    pub fn generation(&self, limiter: u64) -> u32 {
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
        known.take(ControlCommand::Reset {
            limiter,
            generation: 4,
        });
        let second = known.board(&rules);
        let flag = flag_name("f");
        let share = Some(Share::OFF);
        known.take(ControlCommand::Flag { flag, share });
        known.take(ControlCommand::Reset {
            limiter,
            generation: 3,
        });
        for board in [&first, &second] {
            assert_eq!([0, 1, 2, 9].map(|at| board.generation(at)), [4, 4, 0, 0]);
            assert_eq!([0, 1].map(|at| board.flag(at)), [share, None]);
        }
        drop(first);
        let third = known.board(&rules);
        assert_eq!((third.generation(0), third.flag(0)), (4, share));
        assert_eq!(known.all.lock().expect("whole").subscribers.len(), 2);
    }
}
