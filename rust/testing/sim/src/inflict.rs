//! Injects faults into a world, and ends them.

use gabion_node::Input;
use gabion_node::limits::FUTURE_EPOCHS_MAX;
use gabion_rule::{ClusterTime, Key, RuleIdx};

use crate::config::{Fault, Plant, SECOND};
use crate::member::{self, Member};
use crate::world::{BATCH_NS, Event, World};

/// Discovery reports a join or a leave within this time.
const DISCOVERY_NS: u64 = 2 * SECOND;

/// Selects the second address of a member that discovery lists twice.
pub(crate) const SECOND_ADDRESS: u32 = 249;

impl World {
    pub(crate) fn update_peers(&mut self, index: usize) {
        let now_ns = self.now_ns;
        let mut peers = Vec::new();
        if self.members[index].gone {
            return;
        }
        if !self.members[index].no_peers {
            let others = self.members.iter().filter(|m| m.index != index && !m.gone);
            peers.extend(others.filter(|m| !m.unlisted).map(|member| member.addr));
            let twice = &self.config.two_addresses;
            let seconds = twice.iter().filter(|&&member| member != index);
            peers.extend(seconds.map(|&member| member::address(member, SECOND_ADDRESS)));
        }
        let member = &mut self.members[index];
        let now = member.now(now_ns);
        member.node.handle(Input::Peers(&peers), now);
        self.wake(index, now_ns + BATCH_NS);
    }

    /// Makes a running member wait for silent peers as it does under DNS or Kubernetes.
    pub fn expect_late_peers(&mut self, member: usize) {
        self.members[member].pump.expect_late_peers(true);
    }

    /// Injects a fault now.
    pub fn apply(&mut self, fault: Fault) {
        self.last_fault_ns = self.now_ns;
        match fault {
            Fault::Network(fault) => self.network.fault = fault,
            Fault::Partition { side } => self.partition(side),
            Fault::OneWay { from, to } => self.network.set_cut(from, to, true),
            Fault::Apart { one, other } => {
                self.network.set_cut(one, other, true);
                self.network.set_cut(other, one, true);
            }
            Fault::Mend { one, other } => {
                self.network.set_cut(one, other, false);
                self.network.set_cut(other, one, false);
            }
            Fault::Clog { from, to, for_ns } => {
                self.network.clog(from, to, self.now_ns + for_ns);
            }
            Fault::Heal => self.network.heal(),
            Fault::Join { member } => self.join(member),
            _ => {
                // The remaining faults affect one member, and are ignored if it is gone.
                if fault
                    .members()
                    .iter()
                    .all(|&member| !self.members[member].gone)
                {
                    self.apply_to_member(fault);
                }
            }
        }
    }

    fn apply_to_member(&mut self, fault: Fault) {
        match fault {
            Fault::Restart {
                member,
                down_ns,
                moves,
                wall_error_ns,
            } => {
                self.restart(member, down_ns, moves, wall_error_ns);
            }
            Fault::LeaderChange { member } => self.change_leader(member),
            Fault::DriverStops { member, for_ns } => self.stop_driver(member, for_ns),
            Fault::Sleep {
                member,
                for_ns,
                clock_stops,
            } => {
                self.sleep(member, for_ns, clock_stops);
            }
            Fault::Slow {
                member,
                pause_ns,
                for_ns,
            } => {
                let state = &mut self.members[member];
                state.slow_until_ns = self.now_ns + for_ns;
                state.slow_pause_ns = pause_ns;
                // The iteration that is already scheduled is late too.
                let due_ns = std::mem::replace(&mut state.wake_at_ns, u64::MAX);
                self.wake(member, due_ns);
                self.push(self.now_ns + for_ns, Event::Recover(member));
            }
            Fault::ClockStep { member, by_ns } => {
                let before = self.members[member].clock.cluster(self.now_ns);
                self.members[member].step_clock(self.now_ns, by_ns);
                self.clock_changed(member, before);
                self.wake(member, self.now_ns);
            }
            Fault::Leave { member } => self.leave(member),
            Fault::Peers { member, none } => {
                self.members[member].no_peers = none;
                self.update_peers(member);
            }
            _ => {}
        }
    }

    /// Handles a step of a member's clock from `before`. After a step back, its hits in epochs
    /// too far ahead for any node to accept are discarded. spec: time-5
    pub(crate) fn clock_changed(&mut self, member: usize, before: ClusterTime) {
        let (life, clock) = (self.members[member].life, &self.members[member].clock);
        let now = clock.cluster(self.now_ns);
        if now >= before {
            return;
        }
        let lowest = &mut self.members[member].stepped_back_to;
        *lowest = Some(lowest.map_or(now, |lowest| lowest.min(now)));
        let firsts = self.config.rules.iter().map(|rule| {
            let plan = rule.plan();
            let ahead = self
                .config
                .node
                .max_skew_ns
                .div_ceil(plan.epoch_ns().max(1));
            plan.epoch_of(now) + ahead.min(FUTURE_EPOCHS_MAX) + 1
        });
        let firsts: Vec<u64> = firsts.collect();
        self.truth.void_from(&firsts, life);
        self.lose_counts_expired_early(member, before);
    }

    /// A step back from `before` revives the epochs that the fast clock had ended. The member may
    /// have expired its hits in those epochs, and then only a peer can return them. No peer has
    /// them if the member was cut off, or was too far ahead for its rows to be accepted. Hits that
    /// any member still holds must converge as usual. spec: time-5
    fn lose_counts_expired_early(&mut self, member: usize, before: ClusterTime) {
        let state = &self.members[member];
        let now = state.clock.cluster(self.now_ns);
        let mut lost = Vec::new();
        for (rule, key) in self.truth.counters() {
            let plan = self.plan(rule);
            let live = u64::from(plan.live_epochs());
            let first_live = plan.epoch_of(now).saturating_sub(live - 1);
            let last_ended = plan.epoch_of(before).saturating_sub(live);
            for (epoch, truth) in self.truth.epochs(rule, key, first_live..=last_ended) {
                if state.own(rule, key, epoch) >= truth.of(state.life) {
                    continue;
                }
                let mut peers = self.members.iter().filter(|m| m.index != member && !m.gone);
                if !peers.any(|peer| peer.remote(rule, key, epoch) >= truth.others(peer.life)) {
                    lost.push((rule, key, epoch));
                }
            }
        }
        for (rule, key, epoch) in lost {
            self.truth.void(rule, key, epoch);
        }
    }

    fn change_leader(&mut self, member: usize) {
        if self.members[member].here(self.now_ns) {
            self.lose_counts_held_back(member);
            self.members[member].change_leader(&self.config, self.now_ns);
            self.update_peers(member);
        }
    }

    /// After a step back, the hits of later epochs are only bases, which end with their pump.
    /// spec: pmp-10
    fn lose_counts_held_back(&mut self, member: usize) {
        let state = &mut self.members[member];
        let Some(lowest) = state.stepped_back_to.take() else {
            return;
        };
        let rules = self.config.rules.iter();
        let firsts = Vec::from_iter(rules.map(|rule| rule.plan().epoch_of(lowest) + 1));
        self.truth.void_from(&firsts, state.life);
    }

    fn stop_driver(&mut self, member: usize, for_ns: u64) {
        let until = self.now_ns + for_ns;
        let held = &mut self.members[member].stopped_until_ns;
        *held = (*held).max(until);
        self.push(until, Event::Recover(member));
    }

    /// Starts a late member. Discovery reports it to each peer after a random delay.
    fn join(&mut self, index: usize) {
        let started = !self.config.later.contains(&index)
            || self.by_address.contains_key(&self.members[index].addr);
        if started || !self.members[index].gone {
            return;
        }
        let mut member = self.fresh_member(index, None, 0);
        member.gone = false;
        self.by_address.insert(member.addr, index);
        self.members[index] = member;
        self.update_peers(index);
        // A member that is down asks discovery when it starts.
        for other in 0..self.members.len() {
            if self.members[other].away_until_ns > self.now_ns {
                self.update_peers(other);
            }
        }
        self.rediscover(index);
    }

    /// Stops a member gracefully. Its last frames are still delivered.
    fn leave(&mut self, index: usize) {
        if !self.members[index].driving(self.now_ns) {
            return;
        }
        let mut out = Vec::new();
        self.members[index].leave(self.config.plant, self.now_ns, &mut out);
        for (to, bytes) in out {
            self.send(index, to, bytes);
        }
        self.rediscover(index);
    }

    /// Stops a member gracefully and starts one with another identity and address in its place.
    pub(crate) fn replace(&mut self, index: usize, wall_error_ns: i64) {
        self.leave(index);
        self.members[index].identity.node = self.rng.next_u64() | 1;
        self.restart(index, 0, true, wall_error_ns);
    }

    /// Makes a member adopt the world's current rules, after a last turn under the old ones. Every
    /// other member keeps its node, as gabiond does. The rest replace theirs, as nginx does.
    pub(crate) fn reload(&mut self, index: usize) {
        if index % 2 == 1 {
            self.members[index].reload_in_place(&self.config, self.now_ns);
            return self.wake(index, self.now_ns);
        }
        self.members[index].pump_due_ns = self.now_ns;
        self.serve(index);
        let old = &self.members[index].node;
        let (tombstones, mut counts, mut cursor) = (old.tombstones_since(0), Vec::new(), Some(0));
        while let Some((batch, next)) = cursor.map(|from| old.export(from, 4_096)) {
            counts.extend(batch);
            cursor = next;
        }
        self.members[index].carry_table(&self.config, self.now_ns);
        self.change_leader(index);
        // As the driver does. A row cannot publish hits again in slots of another width.
        // spec: state-10
        let member = &mut self.members[index];
        member.pump.prepare(&mut member.node);
        member.node.merge_tombstones(&tombstones);
        member.node.restore(&counts, member.now(self.now_ns));
    }

    fn rediscover(&mut self, but: usize) {
        for other in (0..self.members.len()).filter(|&other| other != but) {
            let at_ns = self.now_ns + self.rng.between(0, DISCOVERY_NS);
            self.push(at_ns, Event::Discover(other));
        }
    }

    fn sleep(&mut self, member: usize, for_ns: u64, clock_stops: bool) {
        if !self.members[member].here(self.now_ns) {
            return;
        }
        let until = self.now_ns + for_ns;
        self.members[member].away_until_ns = until;
        if clock_stops {
            // Safe to do early, since nothing reads the clock during the sleep.
            self.members[member].clock.lose(until, for_ns);
        }
        self.push(until, Event::Recover(member));
    }

    fn partition(&mut self, side: u64) {
        for from in 0..self.members.len() {
            for to in 0..self.members.len() {
                if (side >> (from % 64)) & 1 != (side >> (to % 64)) & 1 {
                    self.network.set_cut(from, to, true);
                }
            }
        }
    }

    pub(crate) fn restart(&mut self, index: usize, down_ns: u64, moves: bool, wall_error_ns: i64) {
        let identity = self.members[index].identity;
        let addr = self.members[index].addr;
        let no_peers = self.members[index].no_peers;
        let mut member = self.fresh_member(index, Some(identity), wall_error_ns);
        member.addr = if moves {
            member::address(index, self.lives)
        } else {
            addr
        };
        member.no_peers = no_peers;
        member.away_until_ns = self.now_ns + down_ns;
        self.by_address.remove(&addr);
        self.by_address.insert(member.addr, index);
        self.members[index] = member;
        for other in 0..self.members.len() {
            if moves || other == index {
                self.update_peers(other);
            }
        }
        self.push(self.now_ns + down_ns, Event::Recover(index));
    }

    /// Restarts member `index` at the same address, with another cluster tag.
    pub fn set_cluster(&mut self, index: usize, cluster: u32) {
        self.members[index].identity.cluster = cluster;
        self.restart(index, 0, false, 0);
    }

    pub(crate) fn on_recover(&mut self, index: usize) {
        self.last_fault_ns = self.now_ns;
        // Its clock may have stopped, which understates the ages that it reports.
        self.recent.stepped(self.now_ns);
        if !self.members[index].gone {
            self.wake(index, self.now_ns);
        }
    }

    /// Whether a fault is active in the network or in a member that has not left.
    pub fn troubled(&self) -> bool {
        let now = self.now_ns;
        let mut there = self.members.iter().filter(|m| !m.gone);
        let wrong =
            |m: &Member| !m.driving(now) || m.no_peers || m.slow(now) || m.identity.cluster != 1;
        there.any(wrong) || self.network.troubled(now)
    }

    /// Records the time if a fault is active.
    pub(crate) fn note_active_fault(&mut self) {
        if self.troubled() {
            self.last_fault_ns = self.now_ns;
        }
    }

    /// Ends all faults, runs for `settle_ns` and checks convergence. Returns whether all checks
    /// passed.
    pub fn settle(&mut self) -> bool {
        let there = self.members.iter().filter(|m| !m.gone);
        let well_ns = there.map(Member::healthy_from_ns).max().unwrap_or(0);
        let free_ns = self.network.clogged_until_ns();
        self.run_until(well_ns.max(free_ns).max(self.now_ns));
        self.apply(Fault::Heal);
        for index in 0..self.members.len() {
            if self.members[index].no_peers {
                self.apply(Fault::Peers {
                    member: index,
                    none: false,
                });
            }
        }
        self.run_for(self.config.settle_ns);
        if self.violation.is_none() {
            self.sweep();
            self.compare_views();
            self.compare_commands();
        }
        self.violation.is_none()
    }

    /// Applies the injected bugs that falsify counts, after each admission.
    pub(crate) fn falsify_counts(&mut self, member: usize, rule: RuleIdx, key: Key, epoch: u64) {
        let truth = self.truth.epoch(rule, key, epoch);
        let now = self.members[member].now(self.now_ns);
        let state = &mut self.members[member];
        let Some(rule) = state.local(rule) else {
            return;
        };
        match self.config.plant {
            Plant::DoubleAnnounce => {
                let count = u32::try_from(truth.of(state.life) * 2).unwrap_or(u32::MAX);
                state.node.handle(
                    Input::Own {
                        limiter: rule,
                        key,
                        epoch,
                        count,
                    },
                    now,
                );
            }
            Plant::CorruptTotals => {
                let total = truth.others(state.life) + 1;
                state
                    .table
                    .publish_remote(rule, key, epoch, total, now.cluster);
            }
            Plant::Hoard => {
                for made_up in 1..20u64 {
                    let key = Key {
                        a: key.a ^ made_up,
                        b: key.b ^ truth.total(),
                    };
                    state.node.handle(
                        Input::Own {
                            limiter: rule,
                            key,
                            epoch,
                            count: 1,
                        },
                        now,
                    );
                }
            }
            _ => {}
        }
    }
}
