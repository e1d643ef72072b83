//! An interactive world, which the caller steps through time and sends commands to.
//!
//! Each command is appended to the scenario with its time, so a replay gives the same trace. An
//! invalid command is rejected and changes nothing.

use std::collections::BTreeSet;
use std::path::Path;

use gabion_rule::RuleIdx;

use crate::config::{Arrival, Fault, Keys, Load, MS, SECOND, Target, WorldConfig};
use crate::scenario::{self, MAX_TIME_NS, ScenarioError};
use crate::world::{Event, World};

/// The most hits in a burst.
pub const BURST_MOST: u32 = 100_000;
/// The highest rate of a load, in requests per second.
pub const RATE_MOST: u64 = 100_000;
/// The most commands in a run.
pub const DONE_MOST: usize = 100_000;
/// The longest that [`Live::step_round`] runs.
pub const ROUND_MOST_NS: u64 = SECOND;
/// The resolution of [`Live::step_round`].
const ROUND_STEP_NS: u64 = MS / 2;
/// The end time of something that lasts until it is stopped.
const OPEN_NS: u64 = MAX_TIME_NS;

/// Why a command was rejected. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum LiveError {
    /// A number is out of range.
    #[error("{what} is {value}; it may be {least} to {most}")]
    Range {
        /// The parameter.
        what: &'static str,
        /// Its value.
        value: u64,
        /// The minimum.
        least: u64,
        /// The maximum.
        most: u64,
    },
    /// The command is invalid in the current state.
    #[error("{0}")]
    State(String),
    /// The resulting scenario is invalid.
    #[error(transparent)]
    Scenario(#[from] ScenarioError),
}

/// A burst of requests at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Burst {
    /// At which member.
    pub member: usize,
    /// How many requests, of one hit each.
    pub hits: u32,
    /// Under which rule.
    pub rule: RuleIdx,
    /// For which key.
    pub key: u32,
    /// Evenly spread over this time.
    pub over_ns: u64,
}

/// A world that records the commands given to it.
pub struct Live {
    world: World,
    /// The times of scenario events. No two share a time, so their order in the list is irrelevant.
    taken: BTreeSet<u64>,
}

fn within(what: &'static str, value: u64, least: u64, most: u64) -> Result<(), LiveError> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    Err(LiveError::Range {
        what,
        value,
        least,
        most,
    })
}

fn started(config: WorldConfig) -> World {
    let mut world = World::seeded(config);
    world.record();
    world
}

impl Live {
    /// Starts a recording world at true time 0.
    ///
    /// # Errors
    /// [`ScenarioError`] when it cannot be run.
    pub fn new(config: WorldConfig) -> Result<Live, ScenarioError> {
        scenario::validate(Path::new("run"), &config)?;
        let loads = config.loads.iter().map(|load| load.from_ns);
        let faults = config.faults.iter().map(|fault| fault.0);
        let commands = config.commands.iter().map(|command| command.0);
        let taken = loads.chain(faults).chain(commands).collect();
        let world = started(config);
        Ok(Live { world, taken })
    }

    /// The world.
    pub fn world(&self) -> &World {
        &self.world
    }

    /// The world, to take its records.
    pub fn world_mut(&mut self) -> &mut World {
        &mut self.world
    }

    /// The scenario, including all commands so far.
    pub fn config(&self) -> &WorldConfig {
        self.world.config()
    }

    /// True time now.
    pub fn now_ns(&self) -> u64 {
        self.world.now_ns()
    }

    /// Runs for `by_ns`, or at most `most_events` events (0: no limit). Returns the new time.
    pub fn step(&mut self, by_ns: u64, most_events: u64) -> u64 {
        let until_ns = self.now_ns().saturating_add(by_ns);
        self.run(until_ns, most_events)
    }

    fn run(&mut self, until_ns: u64, most_events: u64) -> u64 {
        let most = if most_events == 0 {
            u64::MAX
        } else {
            most_events
        };
        self.world.run_some(until_ns.min(MAX_TIME_NS), most);
        self.now_ns()
    }

    /// Runs until a frame with counts is sent and all frames then in flight have arrived, for at
    /// most [`ROUND_MOST_NS`]. Returns the new time.
    pub fn step_round(&mut self) -> u64 {
        let end_ns = self.now_ns().saturating_add(ROUND_MOST_NS);
        let telling = |live: &Live| live.world.records().map_or(0, |records| records.telling);
        let before = telling(self);
        while self.now_ns() < end_ns && telling(self) == before {
            self.step(ROUND_STEP_NS, 0);
        }
        let arrived_ns = self.world.records().map_or(0, |held| held.arrived_by_ns);
        self.run(arrived_ns.clamp(self.now_ns(), end_ns), 0)
    }

    /// Moves towards `to_ns` by at most `most_events` events, replaying from the start to go back.
    /// Returns the new time; call it until that is `to_ns`.
    pub fn seek(&mut self, to_ns: u64, most_events: u64) -> u64 {
        if to_ns < self.now_ns() {
            self.world = started(self.world.config().clone());
        }
        self.run(to_ns, most_events)
    }

    /// Removes the scenario's future events.
    pub fn forget_later(&mut self) {
        let now_ns = self.now_ns();
        let mut config = self.world.config().clone();
        config.loads.retain(|load| load.from_ns <= now_ns);
        config.faults.retain(|fault| fault.0 <= now_ns);
        config.commands.retain(|command| command.0 <= now_ns);
        self.taken.retain(|at_ns| *at_ns <= now_ns);
        self.world = started(config);
        self.world.run_until(now_ns);
    }

    /// The next free time after now.
    fn free_ns(&mut self) -> Result<u64, LiveError> {
        let done = self.taken.len();
        within(
            "the number of things done",
            done as u64,
            0,
            DONE_MOST as u64 - 1,
        )?;
        let mut at_ns = self.now_ns() + 1;
        while self.taken.contains(&at_ns) {
            at_ns += 1;
        }
        within("the time", at_ns, 0, MAX_TIME_NS)?;
        Ok(at_ns)
    }

    fn member(&self, member: usize) -> Result<(), LiveError> {
        let last = self.world.members() as u64 - 1;
        within("the member", member as u64, 0, last)
    }

    fn rule(&self, rule: RuleIdx) -> Result<(), LiveError> {
        let last = self.config().rules.len() as u64 - 1;
        within("the rule", u64::from(rule), 0, last)
    }

    /// Injects `fault` at the next free nanosecond, and returns that time.
    ///
    /// # Errors
    /// It names an unknown member, or lasts too long.
    pub fn fault(&mut self, fault: Fault) -> Result<u64, LiveError> {
        for member in fault.members() {
            self.member(member)?;
        }
        within("how long it lasts", fault.lasts_ns(), 0, MAX_TIME_NS)?;
        let at_ns = self.free_ns()?;
        self.taken.insert(at_ns);
        self.world.schedule_fault(at_ns, fault);
        self.world.run_until(at_ns);
        Ok(at_ns)
    }

    /// Starts a request stream now. Returns its index and start time.
    ///
    /// # Errors
    /// It names an unknown member or rule.
    pub fn load(&mut self, load: Load) -> Result<(usize, u64), LiveError> {
        self.rule(load.rule)?;
        if let Target::One(member) = load.target {
            self.member(member)?;
        }
        let at_ns = self.free_ns()?;
        let lasts_ns = load.until_ns.saturating_sub(load.from_ns);
        let load = Load {
            from_ns: at_ns,
            until_ns: at_ns.saturating_add(lasts_ns).min(OPEN_NS),
            ..load
        };
        self.taken.insert(at_ns);
        let number = self.world.schedule_load(load);
        self.world.run_until(at_ns);
        Ok((number, at_ns))
    }

    /// A burst at one member.
    ///
    /// # Errors
    /// It names an unknown member or rule, or is too large.
    pub fn burst(&mut self, burst: Burst) -> Result<u64, LiveError> {
        self.member(burst.member)?;
        within("hits", u64::from(burst.hits), 1, u64::from(BURST_MOST))?;
        within("over_ns", burst.over_ns, 0, 3_600 * SECOND)?;
        let hits = u64::from(burst.hits);
        let every_ns = (burst.over_ns / hits).max(1);
        let (_, at_ns) = self.load(Load {
            rule: burst.rule,
            keys: Keys::One(burst.key),
            target: Target::One(burst.member),
            arrival: Arrival::Steady { every_ns },
            hits: 1,
            from_ns: 0,
            until_ns: every_ns * hits,
        })?;
        Ok(at_ns)
    }

    /// Starts an open-ended stream at a fixed rate, over `keys` Zipf-distributed keys.
    ///
    /// # Errors
    /// It names an unknown member or rule, or a number is out of range.
    pub fn stream(
        &mut self,
        rule: RuleIdx,
        per_second: u64,
        keys: u32,
        target: Target,
        steady: bool,
    ) -> Result<(usize, u64), LiveError> {
        within("per_second", per_second, 1, RATE_MOST)?;
        within("keys", u64::from(keys), 1, 1_000_000)?;
        let every_ns = SECOND / per_second;
        self.load(Load {
            rule,
            keys: if keys == 1 {
                Keys::One(0)
            } else {
                Keys::Zipf(keys)
            },
            target,
            arrival: if steady {
                Arrival::Steady { every_ns }
            } else {
                Arrival::Poisson { mean_ns: every_ns }
            },
            hits: 1,
            from_ns: 0,
            until_ns: OPEN_NS,
        })
    }

    /// Streams that still run.
    pub fn running(&self) -> Vec<(usize, Load)> {
        let now_ns = self.now_ns();
        let runs = |load: &Load| load.until_ns > now_ns + 1;
        let loads = self.config().loads.iter().copied().enumerate();
        loads.filter(|(_, load)| runs(load)).collect()
    }

    /// Ends a stream now.
    ///
    /// # Errors
    /// There is no such stream.
    pub fn stop(&mut self, load: usize) -> Result<u64, LiveError> {
        let loads = self.config().loads.len() as u64;
        let last = loads.checked_sub(1);
        let last = last.ok_or_else(|| LiveError::State("there is no load to stop".to_owned()))?;
        within("the load", load as u64, 0, last)?;
        let at_ns = self.now_ns() + 1;
        self.world.stop_load(load, at_ns);
        Ok(at_ns)
    }

    /// Kills a member until [`Live::start`].
    ///
    /// # Errors
    /// It is already down.
    pub fn kill(&mut self, member: usize) -> Result<u64, LiveError> {
        self.member(member)?;
        if !self.world.member(member).here(self.now_ns()) {
            let why = format!("member {member} is down or away already; start it first");
            return Err(LiveError::State(why));
        }
        self.fault(Fault::Restart {
            member,
            down_ns: OPEN_NS,
            moves: false,
            wall_error_ns: 0,
        })
    }

    /// Starts a killed member, with empty memory.
    ///
    /// # Errors
    /// It is running, or has left.
    pub fn start(&mut self, member: usize) -> Result<u64, LiveError> {
        self.member(member)?;
        let held = self.world.member(member);
        if held.gone || held.here(self.now_ns()) {
            let why = match held.gone {
                true => format!("member {member} has left, or has not joined yet"),
                false => format!("member {member} runs already"),
            };
            return Err(LiveError::State(why));
        }
        self.fault(Fault::Restart {
            member,
            down_ns: 0,
            moves: false,
            wall_error_ns: 0,
        })
    }

    /// The run so far, for `--replay`. Future events are dropped, streams end now, and killed
    /// members start now.
    pub fn scenario(&self) -> WorldConfig {
        let now_ns = self.now_ns();
        let mut config = self.config().clone();
        config.loads.retain(|load| load.from_ns <= now_ns);
        for load in &mut config.loads {
            load.until_ns = load.until_ns.min(now_ns + 1);
        }
        config.faults.retain(|fault| fault.0 <= now_ns);
        config.commands.retain(|command| command.0 <= now_ns);
        for (at_ns, fault) in &mut config.faults {
            if let Fault::Restart { down_ns, .. } = fault {
                *down_ns = (*down_ns).min((now_ns + 1).saturating_sub(*at_ns));
            }
        }
        config
    }
}

impl World {
    /// Its scenario.
    pub fn config(&self) -> &WorldConfig {
        &self.config
    }

    pub(crate) fn schedule_fault(&mut self, at_ns: u64, fault: Fault) {
        self.config.faults.push((at_ns, fault));
        self.schedule(at_ns, Event::Fault(self.config.faults.len() - 1));
    }

    fn schedule_load(&mut self, load: Load) -> usize {
        self.config.loads.push(load);
        let number = self.config.loads.len() - 1;
        self.schedule(load.from_ns, Event::Load(number));
        number
    }

    fn stop_load(&mut self, load: usize, at_ns: u64) {
        let until_ns = &mut self.config.loads[load].until_ns;
        *until_ns = (*until_ns).min(at_ns);
    }
}
