//! A simulated cluster behind a load balancer, with every answer recorded for the oracle.

use std::collections::VecDeque;

use gabion_node::{DEFERRAL_NS, Fanout, Progress};
use gabion_oracle::{BoundReport, History, Policy, Request, Rule, Summary};
use gabion_rule::limits::MIN_TOKEN_EPOCH_NS;
use gabion_rule::{Algorithm, RuleIdx};

use super::policy;
use crate::adapter::check;
use crate::clock::WORLD_UNIX_NS;
use crate::config::{Fault, MS, SECOND, SimRule, WorldConfig};
use crate::{World, member};

/// Time for members to meet and stop reporting each other as unreachable.
const WARM_UP_NS: u64 = 3 * SECOND;
/// Interval of readiness probes and of the steps of an operation.
const PROBE_NS: u64 = 50 * MS;
/// Interval at which reported bounds are read.
const SCRAPE_NS: u64 = 250 * MS;
/// A silent peer counts as unreachable after 2.5 s, and the next scrape shows it. spec: bnd-6
const PARTITION_NOTICED_NS: u64 = 2_500 * MS + SCRAPE_NS;
/// Time for anti-entropy to repair what a partition or forwarding lost. spec: dis-14
const REPAIR_NS: u64 = 5 * SECOND;
/// Two turns of an idle driver, one at each end, and the pause between emission rounds.
const PROCESSING_NS: u64 = 25 * MS;
/// A member that is still catching up or handing over after this long goes ahead anyway.
const STEP_TIMEOUT_NS: u64 = 5 * SECOND;

/// One step of an operation on a member.
#[derive(Clone, Copy, Debug)]
enum Step {
    Drain,
    Replace { clock_error_ns: i64 },
    AwaitReady,
    Reload,
}

/// A cluster under comparison.
pub struct Trial {
    world: World,
    history: History,
    /// Members that the load balancer sends requests to.
    serving: Vec<bool>,
    /// Each member's key secret.
    secrets: Vec<u32>,
    steps: VecDeque<(usize, Step)>,
    step_started_ns: u64,
    /// When replication has recovered from the last partition or reload.
    repaired_ns: u64,
    /// The burst that every request asks for, if it is not its rule's.
    burst: Option<u32>,
}

impl Trial {
    /// Starts the members of `config` and lets them meet.
    pub fn new(config: WorldConfig) -> Trial {
        Trial::of(World::seeded(config))
    }

    /// [`Trial::new`] for one token bucket, all of whose callers lower its burst to `burst`. The
    /// members are set up as by `TableSpecs::set_least_burst`, and must not be replaced or
    /// reloaded. spec: bkt-11
    ///
    /// # Panics
    /// `config` has other rules than one token bucket.
    pub fn with_smaller_burst(mut config: WorldConfig, burst: u32) -> Trial {
        let [rule] = &mut config.rules[..] else {
            panic!("a trial with a smaller burst has one rule");
        };
        let (Policy::TokenBucket { rate, burst: own }, Algorithm::TokenBucket { epoch_ns, .. }) =
            (policy(&rule.algorithm), &mut rule.algorithm)
        else {
            panic!("only a token bucket has a burst");
        };
        *epoch_ns = (*epoch_ns / u64::from(own) * u64::from(burst)).max(MIN_TOKEN_EPOCH_NS);
        let mut world = World::seeded(config);
        for index in 0..world.members() {
            world.members[index].lower_limit(&world.config, 0, burst);
            world.update_peers(index);
        }
        let mut trial = Trial::of(world);
        trial.history.rules[0] = Rule::new(Policy::TokenBucket { rate, burst });
        trial.burst = Some(burst);
        trial
    }

    fn of(world: World) -> Trial {
        let config = &world.config;
        let rules = config
            .rules
            .iter()
            .map(|rule| Rule::new(policy(&rule.algorithm)));
        let mut trial = Trial {
            history: History {
                rules: rules.collect(),
                ..History::default()
            },
            serving: vec![true; config.members],
            secrets: vec![0; config.members],
            steps: VecDeque::new(),
            step_started_ns: 0,
            repaired_ns: 0,
            burst: None,
            world,
        };
        trial.world.sweeps = false;
        trial.history.report_delay_ns = trial.replication_ns() + SCRAPE_NS;
        trial.run_for(WARM_UP_NS);
        trial
    }

    /// The simulated cluster.
    pub fn world(&self) -> &World {
        &self.world
    }

    fn unix_ns(&self) -> u64 {
        WORLD_UNIX_NS + self.world.now_ns
    }

    /// The longest that a hit takes to reach every member of a connected cluster.
    fn replication_ns(&self) -> u64 {
        let config = &self.world.config;
        let held_ns = if config.defers() {
            DEFERRAL_NS
        } else {
            config.node.heartbeat_ns
        };
        let direct_ns = held_ns + config.calm.delay_max_ns + PROCESSING_NS;
        match config.node.fanout {
            Fanout::Members(_) => direct_ns + REPAIR_NS,
            _ => direct_ns,
        }
    }

    /// The error of the worst serving clock, up to what synchronization can excuse: the one-way
    /// delay, which round trips cannot measure, and the 20 ms by which hosts are not followed.
    fn clock_error_ns(&self) -> u64 {
        let serving = self.world.members.iter().filter(|m| self.serving[m.index]);
        let errors = serving.map(|m| {
            m.clock
                .cluster(self.world.now_ns)
                .as_nanos()
                .abs_diff(self.unix_ns())
        });
        errors
            .max()
            .unwrap_or(0)
            .min(self.world.config.calm.delay_max_ns + 20 * MS)
    }

    /// Lets time pass while operations proceed.
    pub fn run_for(&mut self, for_ns: u64) {
        let until_ns = self.world.now_ns + for_ns;
        for probe in self.world.now_ns / PROBE_NS + 1..=until_ns / PROBE_NS {
            self.world.run_until(probe * PROBE_NS);
            self.step();
            if self.world.now_ns % SCRAPE_NS == 0 {
                self.scrape();
            }
        }
        self.world.run_until(until_ns);
    }

    /// Lets time pass until all operations have ended.
    pub fn complete_operations(&mut self) {
        while !self.steps.is_empty() {
            self.run_for(PROBE_NS);
        }
    }

    /// Sends one request with `(rule, key, hits)` charges to `member`, or to the next member that
    /// serves. Returns whether it was admitted.
    pub fn request(&mut self, member: usize, charges: &[(RuleIdx, u32, u32)]) -> bool {
        let count = self.serving.len();
        let mut candidates = (member..member + count).map(|index| index % count);
        let member = candidates
            .find(|index| self.serving[*index])
            .unwrap_or(member);
        let checks = charges.iter().map(|&(rule, key, hits)| {
            let mut key = member::key(rule, key);
            key.b ^= u64::from(self.secrets[member]);
            check(rule, key, hits, self.burst)
        });
        let (admitted, decided) = self.world.decide(member, checks);
        let observed = charges
            .iter()
            .zip(&decided)
            .map(|(&(rule, key, hits), decided)| gabion_oracle::Charge {
                rule: usize::from(rule),
                key,
                hits,
                remaining: Some(decided.verdict.reading.remaining),
                replicated_ns: self.repaired_ns.max(self.unix_ns() + self.replication_ns()),
            });
        let request = Request {
            member,
            sent_ns: self.unix_ns(),
            answered_ns: self.unix_ns(),
            clock_error_ns: self.clock_error_ns(),
            admitted,
            charges: observed.collect(),
        };
        self.history.requests.push(request);
        admitted
    }

    /// Queues the graceful replacement of `member` by one on a host with this clock error.
    pub fn replace(&mut self, member: usize, clock_error_ns: i64) {
        let steps = [
            Step::Drain,
            Step::Replace { clock_error_ns },
            Step::AwaitReady,
        ];
        self.steps.extend(steps.map(|step| (member, step)));
    }

    /// Replaces `member` at once and keeps sending it requests, as without a readiness probe.
    pub fn replace_unprobed(&mut self, member: usize, clock_error_ns: i64) {
        self.world.replace(member, clock_error_ns);
    }

    /// Queues the replacement of all members, each once the previous one is ready.
    pub fn roll_out(&mut self) {
        for member in 0..self.serving.len() {
            self.replace(member, 0);
        }
    }

    /// Changes the limit, rate or burst of a rule. Members reload one after the other.
    pub fn change_rule(&mut self, index: usize, rule: SimRule) {
        let (now_ns, members) = (self.unix_ns(), self.serving.len());
        let during = now_ns..now_ns + members as u64 * PROBE_NS;
        self.history.rules[index].change(during, policy(&rule.algorithm));
        self.world.config.rules[index] = rule;
        for member in 0..members {
            self.steps.push_front((member, Step::Reload));
        }
    }

    /// Changes a rule by restarting one member after the other.
    pub fn roll_out_rule(&mut self, index: usize, rule: SimRule) {
        let (from_ns, new) = (self.unix_ns(), policy(&rule.algorithm));
        self.world.config.rules[index] = rule;
        self.roll_out();
        self.complete_operations();
        let during = from_ns..self.unix_ns();
        self.history.rules[index].change(during, new);
    }

    /// Resets a key at `member`. The oracle knows no resets, so do not finish such a trial.
    pub fn reset_key(&mut self, member: usize, rule: RuleIdx, key: u32) -> bool {
        let target = &mut self.world.members[member];
        let now = target.now(self.world.now_ns);
        target
            .node
            .reset_keys(&[(rule, member::key(rule, key))], now)
            .is_ok()
    }

    /// Gives `member` a key secret that the others do not have.
    pub fn change_secret(&mut self, member: usize) {
        self.secrets[member] = self.secrets.iter().max().map_or(0, |last| last + 1);
        for (member, secret) in self.world.members.iter_mut().zip(&self.secrets) {
            member.node.set_key_fingerprint(secret + 1);
        }
    }

    /// Cuts the members whose bit is set in `side` off from the others for a while.
    pub fn partition(&mut self, side: u64, for_ns: u64) {
        self.world.apply(Fault::Partition { side });
        self.world
            .schedule_fault(self.world.now_ns + for_ns, Fault::Heal);
        self.history.report_delay_ns = self.history.report_delay_ns.max(PARTITION_NOTICED_NS);
        self.interrupt_replication(for_ns + REPAIR_NS);
    }

    /// Cuts `member` off, and takes it out of discovery and the load balancer. It keeps running.
    pub fn cut_off(&mut self, member: usize) {
        self.serving[member] = false;
        self.world.apply(Fault::Partition { side: 1 << member });
        self.list(member, false);
    }

    /// Undoes [`Trial::cut_off`]. The member gets requests once it has had time to catch up.
    pub fn let_back(&mut self, member: usize) {
        self.world.apply(Fault::Heal);
        self.list(member, true);
        self.run_for(REPAIR_NS);
        self.serving[member] = true;
    }

    fn list(&mut self, member: usize, listed: bool) {
        self.world.members[member].unlisted = !listed;
        (0..self.serving.len()).for_each(|other| self.world.update_peers(other));
    }

    /// Extends the deadline of hits that are in flight now or admitted within `for_ns`.
    fn interrupt_replication(&mut self, for_ns: u64) {
        let now_ns = self.unix_ns();
        self.repaired_ns = self.repaired_ns.max(now_ns + for_ns);
        let charges = self
            .history
            .requests
            .iter_mut()
            .flat_map(|r| &mut r.charges);
        for charge in charges.filter(|charge| charge.replicated_ns > now_ns) {
            charge.replicated_ns = charge.replicated_ns.max(self.repaired_ns);
        }
    }

    /// Compares all answers with the oracle.
    pub fn finish(mut self) -> Summary {
        self.run_for(self.history.report_delay_ns);
        self.history.check()
    }

    fn step(&mut self) {
        let Some(&(index, step)) = self.steps.front() else {
            return;
        };
        let now_ns = self.world.now_ns;
        let waits = now_ns < self.step_started_ns + STEP_TIMEOUT_NS;
        let member = &mut self.world.members[index];
        match step {
            Step::Drain => {
                self.serving[index] = false;
                member.hand_over(now_ns);
                self.world.wake(index, now_ns);
            }
            Step::Replace { .. } if waits && !member.node.has_handed_over() => return,
            Step::AwaitReady if waits && member.progress() != Progress::CaughtUp => return,
            Step::Replace { clock_error_ns } => self.world.replace(index, clock_error_ns),
            Step::AwaitReady => self.serving[index] = true,
            Step::Reload => {
                self.world.reload(index);
                // The new session shakes hands in two round trips, and its flush timer restarts.
                let handshake_ns = 4 * self.world.config.calm.delay_max_ns;
                self.interrupt_replication(handshake_ns + self.replication_ns());
            }
        }
        self.steps.pop_front();
        self.step_started_ns = now_ns;
    }

    fn scrape(&mut self) {
        let at_ns = self.unix_ns();
        for member in &self.world.members {
            let bounds = member.node.bounds(member.now(self.world.now_ns));
            let reports = bounds
                .rules
                .iter()
                .enumerate()
                .map(|(rule, bound)| BoundReport {
                    member: member.index,
                    rule,
                    at_ns,
                    hits: bound.bound_hits,
                });
            self.history.bounds.extend(reports);
        }
    }
}
