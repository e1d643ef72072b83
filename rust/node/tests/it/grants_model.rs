//! Explores every interleaving of the production grant protocol on three members.
//!
//! Channels deliver in order, as `channel.rs` checks of them, while gossip, requests and changes of
//! owner happen at any point. Time stands still, so nothing times out. The oracle is one counter
//! per key. spec: exa-15

use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Ruling, Timeout};
use gabion_admit::{Reading, Verdict};
use gabion_node::ownership::{Books, Event, Ownership, Settled, Times, rank};
use gabion_rule::{ClusterTime, Key, Monotonic};
use gabion_wire::Message;

const MEMBERS: usize = 3;
/// The member that ranks highest for counter 0. Member 1 does for counter 1.
const FIRST: usize = 2;

fn id(member: usize) -> u64 {
    member as u64 + 1
}

/// A counter for which this member outranks the others, and member 0 comes second.
fn counter(index: usize) -> Counter {
    let order = |counter: &Counter| {
        let ranks = [FIRST - index, 0, 1 + index].map(|member| rank(id(member), *counter));
        ranks.is_sorted_by(|a, b| a > b)
    };
    let all = (0..).map(|n| (index as u64, Key::new(n, 0)));
    all.into_iter().find(order).unwrap()
}

/// The hits that a member knows of, by origin and counter.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Known {
    me: usize,
    hits: [[u32; 2]; MEMBERS],
}

impl Books for Known {
    fn peek(&mut self, claim: &Claim) -> Option<Verdict> {
        let used: u32 = self.hits.iter().map(|o| o[claim.counter.0 as usize]).sum();
        let reading = Reading {
            remaining: claim.limit.saturating_sub(used),
            used: used.into(),
            ..Reading::unused(claim.limit)
        };
        Some(match used + claim.hits <= claim.limit {
            true => Verdict::allowed(reading),
            false => Verdict::denied(reading, 1),
        })
    }

    fn own_counts(&mut self, counter: Counter, _: ClusterTime) -> [u32; 2] {
        [self.hits[self.me][counter.0 as usize], 0]
    }

    fn set_granting(&mut self, _: Counter, _: bool) {}

    fn settle(&mut self, counter: Counter, settled: Settled) {
        let known = &mut self.hits[settled.member as usize - 1][counter.0 as usize];
        *known = settled.counts[0].max(*known);
    }
}

/// What happens to member `FIRST`, at any time.
#[derive(Clone, Copy, PartialEq)]
enum Change {
    None,
    Joins,
    Leaves,
    Crashes,
    /// A reload gives it the rule of counter 0.
    AddsRule,
}

struct Scenario {
    limits: [u32; 2],
    /// Each request's member, and the counters that it needs.
    requests: &'static [(usize, &'static [usize])],
    change: Change,
    /// The first request may be abandoned, whether it is parked or holds grants.
    abandons: bool,
    /// A fault: messages do not wait for counts.
    skips_counts: bool,
}

const PLAIN: Scenario = Scenario {
    limits: [1, 1],
    requests: &[(0, &[0]), (1, &[0])],
    change: Change::None,
    abandons: false,
    skips_counts: false,
};

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Request {
    New,
    Parked,
    Granted,
    Done,
}

#[derive(Clone, Debug, Default, Hash)]
struct Channel {
    sent: VecDeque<Event>,
    /// Messages with the sender's counts that they wait for.
    deferred: VecDeque<([u32; 2], Event)>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Deliver(usize, usize),
    Gossip(usize, usize),
    Advance(usize),
    Abandon,
    Change,
}

#[derive(Clone, Default, Hash)]
struct World {
    members: [Hashed; MEMBERS],
    known: [Known; MEMBERS],
    channels: [[Channel; MEMBERS]; MEMBERS],
    requests: Vec<Request>,
    has_changed: bool,
}

/// A member's state, shared between worlds, with its hash.
#[derive(Clone, Default)]
struct Hashed(Rc<Ownership>, u64);

impl Hash for Hashed {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.1.hash(state);
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl World {
    fn new(s: &Scenario) -> World {
        let mut world = World::default();
        for me in 0..MEMBERS {
            world.known[me].me = me;
            let start = |member: &mut Ownership, books: &mut Known, times| {
                let lacks_first = me == FIRST && s.change == Change::AddsRule;
                member.restart(id(me), BTreeSet::from_iter(u64::from(lacks_first)..2));
                member.set_ready(me != FIRST || s.change != Change::Joins, false);
                for peer in (0..MEMBERS).filter(|peer| *peer != me) {
                    member.handle(Event::Opened(id(peer)), books, times);
                }
            };
            world.run(s, me, start).unwrap();
        }
        world.has_changed = true;
        while let Some(action) = world.actions(s).first() {
            world.act(s, *action).unwrap();
        }
        world.requests = vec![Request::New; s.requests.len()];
        world.has_changed = s.change == Change::None;
        world
    }

    fn total(&self, counter: usize) -> u32 {
        self.known.iter().map(|k| k.hits[k.me][counter]).sum()
    }

    fn is_dead(&self, s: &Scenario, member: usize) -> bool {
        let has_crashed = self.has_changed && !self.requests.is_empty();
        member == FIRST && s.change == Change::Crashes && has_crashed
    }

    /// Runs one step of a member, and takes what it puts out.
    fn run(
        &mut self,
        s: &Scenario,
        me: usize,
        step: impl FnOnce(&mut Ownership, &mut Known, Times),
    ) -> Result<(), String> {
        let times = Times {
            mono: Monotonic::ZERO,
            cluster: ClusterTime::ZERO,
            round_trip_ns: 0,
            timeout: Timeout::default(),
        };
        let member = Rc::make_mut(&mut self.members[me].0);
        let known = &mut self.known[me];
        step(member, known, times);
        let sent = member.advance(known, times);
        let rulings = member.take_rulings();
        self.members[me].1 = hash(&*self.members[me].0);
        for out in sent.into_iter().filter(|out| out.message != Message::Ping) {
            let channel = &mut self.channels[me][out.to as usize - 1];
            let event = Event::Message(id(me), out.message);
            match out.after_counts && !s.skips_counts {
                true => channel.deferred.push_back((self.known[me].hits[me], event)),
                false => channel.sent.push_back(event),
            }
        }
        for (ticket, rulings) in rulings {
            let at = ticket as usize;
            if rulings.iter().all(|r| matches!(r, Ruling::Granted(_))) {
                self.requests[at] = Request::Granted;
            } else if s.requests[at]
                .1
                .iter()
                .all(|c| self.total(*c) < s.limits[*c])
            {
                return Err(format!("a wrong denial: {rulings:?}"));
            } else {
                self.end(s, at, Ending::Unused)?;
            }
        }
        Ok(())
    }

    fn end(&mut self, s: &Scenario, at: usize, how: Ending) -> Result<(), String> {
        self.requests[at] = Request::Done;
        let (me, counters) = s.requests[at];
        self.run(s, me, |member, books, times| {
            (0..counters.len()).for_each(|i| member.end((at as u64, i), how, books, times));
        })
    }

    fn actions(&self, s: &Scenario) -> Vec<Action> {
        let mut all = Vec::new();
        for (from, to) in (0..MEMBERS).flat_map(|a| (0..MEMBERS).map(move |b| (a, b))) {
            if from != to && !self.is_dead(s, to) {
                let lags = self.known[to].hits[from] != self.known[from].hits[from];
                let has_message = !self.channels[from][to].sent.is_empty();
                all.extend(has_message.then_some(Action::Deliver(from, to)));
                all.extend(lags.then_some(Action::Gossip(from, to)));
            }
        }
        for (at, request) in self.requests.iter().enumerate() {
            let is_ready = matches!(request, Request::New | Request::Granted);
            let is_open = matches!(request, Request::Parked | Request::Granted);
            all.extend(is_ready.then_some(Action::Advance(at)));
            all.extend((s.abandons && at == 0 && is_open).then_some(Action::Abandon));
        }
        all.extend((!self.has_changed).then_some(Action::Change));
        all
    }

    fn act(&mut self, s: &Scenario, action: Action) -> Result<(), String> {
        match action {
            Action::Deliver(from, to) => {
                let event = self.channels[from][to].sent.pop_front().unwrap();
                self.run(s, to, |member, books, at| member.handle(event, books, at))?;
            }
            Action::Gossip(from, to) => {
                self.known[to].hits[from] = self.known[from].hits[from];
                self.run(s, to, |_, _, _| {})?;
            }
            Action::Advance(at) => self.advance(s, at)?,
            Action::Abandon => self.end(s, 0, Ending::Unused)?,
            Action::Change if s.change == Change::Crashes => {
                self.has_changed = true;
                for channel in &mut self.channels[FIRST][..FIRST] {
                    channel.deferred.clear();
                    channel.sent.push_back(Event::Closed(id(FIRST)));
                }
            }
            Action::Change if s.change == Change::AddsRule => {
                self.has_changed = true;
                self.run(s, FIRST, |member, _, _| {
                    member.set_rules(BTreeSet::from([0, 1]))
                })?;
            }
            Action::Change => {
                self.has_changed = true;
                let joins = s.change == Change::Joins;
                self.run(s, FIRST, |member, _, _| member.set_ready(joins, false))?;
            }
        }
        for (from, to) in (0..MEMBERS).flat_map(|a| (0..MEMBERS).map(move |b| (a, b))) {
            let has = self.known[to].hits[from];
            let is_dead = self.is_dead(s, to);
            let channel = &mut self.channels[from][to];
            let arrived = |(needs, _): &&([u32; 2], _)| needs[0] <= has[0] && needs[1] <= has[1];
            while let Some(&(_, event)) = channel.deferred.front().filter(arrived) {
                channel.deferred.pop_front();
                channel.sent.push_back(event);
            }
            if is_dead {
                *channel = Channel::default();
            }
        }
        Ok(())
    }

    /// Parks a new request, or admits one that has its grants.
    fn advance(&mut self, s: &Scenario, at: usize) -> Result<(), String> {
        let (me, counters) = s.requests[at];
        if self.requests[at] == Request::New {
            self.requests[at] = Request::Parked;
            let claim = |&index: &usize| Claim {
                counter: counter(index),
                hits: 1,
                limit: s.limits[index],
                hold: Hold::Decision,
            };
            let claims = counters.iter().map(claim).collect();
            return self.run(s, me, |member, books, t| {
                member.ask(at as u64, claims, books, t)
            });
        }
        for &index in counters {
            self.known[me].hits[me][index] += 1;
            if self.total(index) > s.limits[index] {
                return Err("an excess".into());
            }
        }
        self.end(s, at, Ending::Charged(ClusterTime::ZERO))
    }

    /// With nothing left to happen, every request has its answer and every grant is back.
    fn check_end(&self, s: &Scenario) -> Result<(), String> {
        let is_idle = |at: usize| self.is_dead(s, at) || self.members[at].0.deadline().is_none();
        match self.requests.iter().all(|r| *r == Request::Done) && (0..MEMBERS).all(is_idle) {
            true => Ok(()),
            false => Err(format!("stuck with {:?}", self.requests)),
        }
    }
}

/// The number of states, or the first violation with the actions that lead to it.
fn explore(s: &Scenario) -> Result<usize, String> {
    fn visit(s: &Scenario, world: &World, seen: &mut BTreeSet<u64>) -> Result<(), String> {
        let actions = world.actions(s);
        if actions.is_empty() {
            return world.check_end(s);
        }
        for action in actions {
            let mut next = world.clone();
            let result = next
                .act(s, action)
                .and_then(|()| match seen.insert(hash(&next)) {
                    true => visit(s, &next, seen),
                    false => Ok(()),
                });
            result.map_err(|error| format!("{action:?}, {error}"))?;
        }
        Ok(())
    }
    let mut seen = BTreeSet::new();
    visit(s, &World::new(s), &mut seen)?;
    println!("{} states", seen.len());
    Ok(seen.len())
}

#[test]
fn requests_on_one_key_get_exactly_its_limit() {
    let scenario = Scenario {
        limits: [2, 0],
        requests: &[(0, &[0]), (1, &[0]), (FIRST, &[0])],
        abandons: true,
        ..PLAIN
    };
    assert!(explore(&scenario).unwrap() > 1_000);
}

#[test]
fn requests_on_keys_of_two_owners_are_all_or_nothing() {
    let scenario = Scenario {
        requests: &[(0, &[0, 1]), (1, &[0]), (FIRST, &[1])],
        ..PLAIN
    };
    assert!(explore(&scenario).unwrap() > 1_000);
}

// spec: exa-6, exa-18
#[test]
fn a_key_stays_exact_while_its_owner_changes() {
    for change in [
        Change::Joins,
        Change::Leaves,
        Change::Crashes,
        Change::AddsRule,
    ] {
        assert!(explore(&Scenario { change, ..PLAIN }).unwrap() > 100);
    }
}

#[test]
fn a_new_owner_that_does_not_wait_for_counts_is_caught() {
    for change in [
        Change::Joins,
        Change::Leaves,
        Change::Crashes,
        Change::AddsRule,
    ] {
        let skips_counts = true;
        let found = explore(&Scenario {
            change,
            skips_counts,
            ..PLAIN
        });
        assert!(found.unwrap_err().ends_with("an excess"));
    }
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn two_keys_stay_exact_while_an_owner_changes_and_asks() {
    for change in [Change::Joins, Change::Leaves] {
        let scenario = Scenario {
            requests: &[(0, &[0, 1]), (1, &[0]), (FIRST, &[0])],
            change,
            abandons: true,
            ..PLAIN
        };
        assert!(explore(&scenario).unwrap() > 100_000);
    }
}

// spec: exa-11
#[test]
fn a_grant_in_flight_outlasts_its_channel_until_it_is_registered_again_or_expires() {
    for returns in [true, false] {
        let mut world = World::new(&PLAIN);
        let counter = counter(0);
        let owner = Rc::make_mut(&mut world.members[FIRST].0);
        let books = &mut world.known[FIRST];
        let mut step = |ms: u64, events: &[Event]| {
            let times = Times {
                mono: Monotonic::from_nanos(ms * 1_000_000),
                cluster: ClusterTime::ZERO,
                round_trip_ns: 0,
                timeout: Timeout::default(),
            };
            events.iter().for_each(|e| owner.handle(*e, books, times));
            let mut sent = owner.advance(books, times).into_iter();
            sent.any(|out| matches!(out.message, Message::Answer { wait_ns: 0, .. }))
        };
        let ask = |member, held| {
            let ask = Message::Ask {
                id: 1,
                counter,
                hits: 1,
                limit: 1,
                held,
                until: 2,
            };
            Event::Message(id(member), ask)
        };
        assert!(step(0, &[ask(0, false)]));
        assert!(!step(1, &[Event::Closed(id(0)), ask(1, false)]));
        if returns {
            let release = Message::Release {
                id: 1,
                counter,
                charged: false,
                at_ns: 0,
                counts: [0; 2],
                cost: 0,
            };
            assert!(!step(2, &[Event::Opened(id(0)), ask(0, true)]));
            assert!(
                step(3, &[Event::Message(id(0), release)]),
                "it counted once"
            );
        } else {
            assert_eq!([step(1_000, &[]), step(1_001, &[])], [false, true]);
        }
    }
}
