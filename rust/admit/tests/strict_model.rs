//! An exhaustive model of `pace=strict` in a small cluster: every order of requests, restarts that
//! lose all counts, late joiners, and delayed or lost updates. No window ever exceeds its limit,
//! and a bug planted in each part of the rule is found. spec: pace-9
#![allow(clippy::unwrap_used)] // a test

use std::collections::BTreeSet;

use gabion_admit::{Pacing, WindowPlan};
use gabion_rule::{ClusterTime, Sliding};

const BUCKET_NS: u64 = 100;
const TICK_NS: u64 = 50;

/// A part of the rule to omit, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    Nothing,
    /// New counters admit at once.
    NoWait,
    /// A member beyond `members=` gets a share too.
    SurplusPart,
    /// Every member's share is at least one hit.
    OneHitFloor,
    /// Remote hits count, but no share is enforced.
    NoPart,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    born_at: Option<ClusterTime>,
    /// Local hits by epoch, since the last restart.
    own: Vec<u32>,
    /// The remote hits that it has received for the counted epochs.
    heard: u32,
    restarts: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    now: ClusterTime,
    members: Vec<Member>,
    /// Hits admitted by all members, by epoch.
    truth: Vec<u32>,
}

struct Model {
    plan: WindowPlan,
    /// `members=`.
    parts: u32,
    ticks: u64,
    restarts: u8,
    bug: Bug,
}

impl Model {
    fn counting(&self, epoch: u64) -> std::ops::RangeInclusive<usize> {
        let first = epoch.saturating_sub(u64::from(self.plan.closed));
        usize::try_from(first).unwrap()..=usize::try_from(epoch).unwrap()
    }

    fn start(&self, members: usize) -> World {
        let epochs = usize::try_from(self.ticks * TICK_NS / BUCKET_NS + 1).unwrap();
        let member = Member {
            born_at: None,
            own: vec![0; epochs],
            heard: 0,
            restarts: 0,
        };
        World {
            now: ClusterTime::ZERO,
            members: vec![member; members],
            truth: vec![0; epochs],
        }
    }

    /// One request at one member. The first request after a restart records the start time.
    fn hit(&self, world: &World, ordinal: usize) -> World {
        let mut next = world.clone();
        let now = world.now;
        let member = &mut next.members[ordinal];
        let born_at = *member.born_at.get_or_insert(now + 1);
        let (epoch, _) = self.plan.split(now);
        let mut ordinal_number = u32::try_from(ordinal).unwrap();
        if self.bug == Bug::SurplusPart {
            ordinal_number %= self.parts;
        }
        let mut part = Pacing::strict(self.parts, ordinal_number).part_of(self.plan.limit);
        match self.bug {
            Bug::OneHitFloor => part = part.max(1),
            Bug::NoPart => part = self.plan.limit,
            _ => {}
        }
        let knows = self.plan.unknown_ns(born_at, now).is_none() || self.bug == Bug::NoWait;
        let own: u32 = member.own[self.counting(epoch)].iter().sum();
        let fits = self.plan.fits(u64::from(own + member.heard), 1);
        if knows && own < part && fits {
            let at = usize::try_from(epoch).unwrap();
            member.own[at] += 1;
            next.truth[at] += 1;
        }
        next
    }

    fn after(&self, world: &World) -> Vec<World> {
        let mut all = Vec::new();
        let (epoch, _) = self.plan.split(world.now);
        for ordinal in 0..world.members.len() {
            all.push(self.hit(world, ordinal));
            let own: u32 = world.members[ordinal].own[self.counting(epoch)]
                .iter()
                .sum();
            let truth: u32 = world.truth[self.counting(epoch)].iter().sum();
            // An update may be arbitrarily old, but never exceeds the true count.
            let mut told = world.clone();
            told.members[ordinal].heard = truth - own;
            all.push(told);
            if world.members[ordinal].restarts < self.restarts {
                let mut again = world.clone();
                let fresh = &mut again.members[ordinal];
                fresh.born_at = None;
                fresh.own.iter_mut().for_each(|count| *count = 0);
                fresh.heard = 0;
                fresh.restarts += 1;
                all.push(again);
            }
        }
        if world.now.as_nanos() < self.ticks * TICK_NS {
            let mut later = world.clone();
            later.now += TICK_NS;
            let (after, _) = self.plan.split(later.now);
            if after != epoch {
                // Remote hits of expired epochs are dropped; keeping them would only deny more.
                later.members.iter_mut().for_each(|m| m.heard = 0);
            }
            all.push(later);
        }
        all
    }

    /// The most that was ever admitted in one window, and how many states that took.
    fn explore(&self, members: usize) -> (u32, usize) {
        let start = self.start(members);
        let mut seen = BTreeSet::from([start.clone()]);
        let mut open = vec![start];
        let mut worst = 0;
        while let Some(world) = open.pop() {
            let (epoch, _) = self.plan.split(world.now);
            worst = worst.max(world.truth[self.counting(epoch)].iter().sum());
            for next in self.after(&world) {
                if seen.insert(next.clone()) {
                    open.push(next);
                }
            }
            if worst > self.plan.limit {
                break; // found
            }
        }
        (worst, seen.len())
    }
}

fn model(limit: u32, parts: u32, buckets: u64, sliding: Sliding, bug: Bug) -> Model {
    Model {
        plan: WindowPlan::new(limit, BUCKET_NS * buckets, BUCKET_NS, sliding),
        parts,
        ticks: 2 + 2 * buckets,
        restarts: 1,
        bug,
    }
}

#[test]
fn strict_never_admits_more_than_the_limit_in_any_order_of_events() {
    explore_all(&[(4, 2, 1, Sliding::Live, 2), (3, 2, 1, Sliding::Live, 2)]);
}

#[test]
#[ignore = "a quarter of an hour without optimisation: run it with --profile explore -- --ignored"]
fn strict_holds_with_a_surplus_member_and_in_sliding_windows() {
    explore_all(&[
        (4, 2, 1, Sliding::Live, 3),
        (3, 2, 1, Sliding::Live, 3),
        (4, 2, 2, Sliding::Live, 2),
        (4, 2, 1, Sliding::Strict, 2),
    ]);
}

fn explore_all(worlds: &[(u32, u32, u64, Sliding, usize)]) {
    for &(limit, parts, buckets, sliding, members) in worlds {
        let model = model(limit, parts, buckets, sliding, Bug::Nothing);
        let (worst, states) = model.explore(members);
        println!("limit {limit}, {parts} parts, {members} members: worst {worst}, {states} states");
        assert!(
            worst <= limit && limit - worst < parts,
            "worst {worst} of {limit}"
        );
        assert!(states > 100);
    }
}

#[test]
fn every_part_of_the_rule_is_needed() {
    let cases = [
        (Bug::NoWait, 4, 2, 2),
        (Bug::SurplusPart, 4, 2, 3),
        (Bug::OneHitFloor, 2, 3, 3),
        (Bug::NoPart, 4, 2, 2),
    ];
    for (bug, limit, parts, members) in cases {
        let (worst, _) = model(limit, parts, 1, Sliding::Live, bug).explore(members);
        println!("{bug:?}: {worst} of {limit}");
        assert!(worst > limit, "{bug:?} was not found");
    }
}
