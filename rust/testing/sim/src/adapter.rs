//! The simulated adapter: decides requests with the production pipeline, and wakes the driver.
//!
//! Simulated rules have no conditions and keys are numbers, so requests skip rule selection. A
//! member either reports its hits to the driver, as every adapter does, or leaves the driver to
//! poll, as nginx does if it gets no pipe. The `wake` checker verifies the first kind. spec: pmp-8

use std::collections::BTreeMap;

use gabion_pipeline::wake::POLL_MIN_NS;
use gabion_pipeline::{Batch, Check, Cost, Location, Store};
use gabion_rule::{Applies, Counted, Key, Mode, RuleIdx};

use crate::config::{Plant, WorldConfig};
use crate::mem::SimMem;
use crate::member::{Member, SimTable};
use crate::world::{Answer, BATCH_NS, World};

/// Which members report their hits to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wakers {
    None,
    All,
    EvenMembers,
}

impl Wakers {
    pub(crate) fn of_seed(config: &WorldConfig) -> Wakers {
        match config.seed % 3 {
            // A waker would make the turns timely again.
            _ if config.plant == Plant::LateTurns => Wakers::None,
            0 => Wakers::EvenMembers,
            1 => Wakers::None,
            _ => Wakers::All,
        }
    }

    pub(crate) fn includes(self, member: usize) -> bool {
        self == Wakers::All || self == Wakers::EvenMembers && member % 2 == 0
    }
}

/// The `wake` checker's record of one member since its last poll.
#[derive(Debug, Default)]
pub(crate) struct Unpolled {
    /// The peers that the member had at that poll.
    peers: usize,
    /// The hits of each key.
    hits: BTreeMap<Key, u64>,
    /// When the hits became urgent.
    urgent_ns: Option<u64>,
}

impl Unpolled {
    pub(crate) fn new(peers: usize) -> Self {
        Unpolled {
            peers,
            ..Unpolled::default()
        }
    }
}

impl Store for Member {
    type Mem = SimMem;

    fn counters(&self, _zone: u16) -> Option<&SimTable> {
        Some(&self.table)
    }
}

/// An enforced check of the rule with this index in the member's table.
pub(crate) fn check(rule: RuleIdx, key: Key, hits: u32, limit: Option<u32>) -> Check {
    let applies = Applies {
        rule,
        key,
        limit,
        counted: Counted::Now,
    };
    let cost = Cost {
        hits: hits.into(),
        ..Cost::ONE
    };
    Check::new(applies, Location::in_first_zone(rule), Mode::Enforce, cost)
}

impl World {
    /// Decides one request at a member. Returns whether it is admitted, and each check's answer.
    pub(crate) fn decide(
        &mut self,
        index: usize,
        checks: impl IntoIterator<Item = Check>,
    ) -> (bool, Vec<Answer>) {
        let (member, now_ns) = (&self.members[index], self.now_ns);
        let (mut batch, mut wakes) = (Batch::default(), false);
        batch.checks.extend(checks);
        let mut answers = Vec::new();
        let now = member.clock.cluster(now_ns);
        let summary = batch.decide(member, now, |finding, denied| {
            let (verdict, fail_open) = (finding.charge.verdict, finding.charge.fail_open);
            wakes |= member.note(finding, denied, now_ns);
            answers.push(Answer { verdict, fail_open });
        });
        if wakes {
            self.wake_for_hits(index);
        }
        self.note_request(index);
        (!summary.denied, answers)
    }

    pub(crate) fn wake_for_hits(&mut self, index: usize) {
        self.members[index].rouse(self.now_ns);
        self.wake(index, self.now_ns + BATCH_NS);
    }

    /// Notes a request, or the end of one, and wakes a driver that rests.
    pub(crate) fn note_request(&mut self, index: usize) {
        if self.members[index].note_request(self.now_ns) {
            self.wake(index, self.now_ns + BATCH_NS);
        }
    }

    /// Notes an admission for the `wake` checker. The thresholds are the specification's.
    pub(crate) fn note_unpolled(&mut self, member: usize, key: Key, hits: u32, answer: &Answer) {
        let (unpolled, reading) = (&mut self.members[member].unpolled, answer.verdict.reading);
        if !self.wakers.includes(member) || unpolled.peers == 0 || hits == 0 {
            return;
        }
        let waiting = unpolled.hits.entry(key).or_default();
        *waiting += u64::from(hits);
        let of_all = *waiting * (unpolled.peers as u64 + 1);
        let share_taken = 2 * of_all >= u64::from(reading.remaining) + *waiting;
        if share_taken || reading.remaining <= reading.limit / 2 {
            unpolled.urgent_ns.get_or_insert(self.now_ns);
        }
    }

    /// `wake`: a healthy driver polls within 1 ms of urgent hits.
    pub(crate) fn check_wake(&mut self, index: usize) {
        let member = &self.members[index];
        let Some(urgent_ns) = member.unpolled.urgent_ns else {
            return;
        };
        self.report.checks += 1;
        let waited_ns = self.now_ns - urgent_ns;
        if waited_ns > POLL_MIN_NS && member.healthy_from_ns() < urgent_ns {
            let detail = format!("urgent hits have waited {waited_ns} ns for a poll");
            self.violate("wake", index, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Keys, Load, MS, SECOND};
    use crate::swarm::fixed;

    /// Three members with wakers, and about 100 requests.
    fn world(limit: u32, hits: u32, keys: Keys) -> World {
        let mut config = WorldConfig::calm(2, 3, vec![fixed(limit, 3_600 * SECOND)]);
        config.loads.push(Load {
            hits,
            ..Load::poisson(keys, 30 * MS, 3 * SECOND..6 * SECOND)
        });
        World::seeded(config)
    }

    #[test]
    fn a_lost_wake_up_is_a_violation() {
        // A key that gets half used, and keys that lose a fifth of their quota at once.
        for (limit, hits, keys) in [(100, 1, Keys::One(0)), (100, 20, Keys::Fresh)] {
            let mut sound = world(limit, hits, keys);
            sound.run_until(7 * SECOND);
            assert_eq!(sound.violation(), None);

            let mut broken = world(limit, hits, keys);
            broken.members[1].loses_wake_ups = true;
            // These requests are so rare that each would also end a rest.
            broken.members[1].may_rest = false;
            broken.run_until(7 * SECOND);
            let found = broken
                .violation()
                .map(|found| (found.checker, found.member));
            assert_eq!(found, Some(("wake", 1)), "{keys:?}");
        }
    }

    // spec: pmp-18
    #[test]
    fn an_idle_member_rests_and_still_sends_an_urgent_hit_at_once() {
        // The members of the first seed report no hits.
        for seed in [1, 2] {
            let config = WorldConfig::calm(seed, 2, vec![fixed(1, 3_600 * SECOND)]);
            let mut world = World::seeded(config);
            world.run_until(5 * SECOND);
            let due = (0..1_000).map(|_| {
                world.run_for(MS);
                world.member(0).pump_due_ns
            });
            let polls = due.collect::<std::collections::BTreeSet<_>>().len();
            assert!(polls <= 6, "{polls} polls in a second");
            for key in 0..10 {
                assert!(world.request(0, 0, key, 1).is_some_and(|a| a.allowed()));
                world.run_for(MS);
                assert!(world.request(1, 0, key, 1).is_some_and(|a| !a.allowed()));
                world.run_for(333 * MS);
            }
            assert_eq!(world.violation(), None);
        }
    }

    /// The worst of each figure, under 20 requests a second that are each urgent.
    #[derive(Debug, Default)]
    struct LightTraffic {
        /// Until the peer has a hit.
        delay_ns: u64,
        bound_hits: u64,
        staleness_ns: u64,
        polls: usize,
    }

    const STEP_NS: u64 = MS / 10;

    fn under_light_traffic(seed: u64, rests: bool) -> LightTraffic {
        let config = WorldConfig::calm(seed, 2, vec![fixed(1, 3_600 * SECOND)]);
        let mut world = World::seeded(config);
        for member in &mut world.members {
            member.may_rest = rests;
        }
        world.run_until(5 * SECOND);
        let mut worst = LightTraffic::default();
        let mut polls = std::collections::BTreeSet::new();
        for n in 0..100 {
            assert!(world.request(0, 0, n, 1).is_some_and(|a| a.allowed()));
            let sent_ns = world.now_ns;
            let key = crate::member::key(0, n);
            // The pauses differ, so that requests meet every phase of the polls.
            for _ in 0..400 + n * 7 % 200 {
                world.run_for(STEP_NS);
                let peer = world.member(1);
                let now = peer.now(world.now_ns);
                if peer.table.read(0, key, now.cluster).used == 0 {
                    worst.delay_ns = worst.delay_ns.max(world.now_ns - sent_ns);
                }
                let sender = world.member(0);
                let reported = sender.node.bounds(sender.now(world.now_ns)).rules[0];
                worst.bound_hits = worst.bound_hits.max(reported.bound_hits);
                worst.staleness_ns = worst.staleness_ns.max(reported.staleness_ns);
                polls.insert(sender.pump_due_ns);
            }
        }
        assert_eq!(world.violation(), None);
        worst.polls = polls.len();
        worst
    }

    // spec: pmp-18
    #[test]
    fn resting_between_rare_requests_neither_delays_urgent_hits_nor_widens_the_bound() {
        for seed in [1, 2] {
            let [polling, resting] = [false, true].map(|rests| under_light_traffic(seed, rests));
            println!("polling: {polling:?}\nresting: {resting:?}");
            assert!(resting.delay_ns <= polling.delay_ns);
            assert!(resting.bound_hits <= polling.bound_hits);
            // It rises steadily until an ack arrives, so its peak is known to within a step.
            assert!(resting.staleness_ns <= polling.staleness_ns + STEP_NS);
            assert!(resting.polls * 2 < polling.polls);
        }
    }

    #[test]
    fn a_waker_saves_polls_while_keys_are_far_from_their_limits() {
        let polls = |seed| {
            let mut config = WorldConfig::calm(seed, 2, vec![fixed(1_000_000, 3_600 * SECOND)]);
            let load = Load::poisson(Keys::Uniform(100), MS / 5, 3 * SECOND..5 * SECOND);
            config.loads.push(load);
            let mut world = World::seeded(config);
            world.run_until(4 * SECOND);
            let due = (0..10_000).map(|_| {
                world.run_for(MS / 10);
                world.member(0).pump_due_ns
            });
            due.collect::<std::collections::BTreeSet<_>>().len()
        };
        let (polling, woken) = (polls(1), polls(2));
        assert!(polling > 900 && woken < 200, "{polling} and {woken} polls");
    }
}
