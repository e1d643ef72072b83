//! The campaign for requests in flight: seeded clusters of gabiond, whose members reload, pause,
//! restart, crash and lose a link while callers hold leases and release them at any member.
//! spec: slt-11, slt-12, link-21
//!
//! Every request reserves under a key of its own, so that its charges can be told from all others.
//!
//! - `twice`: no cost is charged more than once, and none is another than the caller reported. A
//!   lease that expires pays its estimate, and then only the difference.
//! - `lost`: every cost is charged, unless a member crashed before it was, or packets are lost and
//!   the peer that its lease was offered to stopped without an answer.
//! - `held`: at the end no member has a slot or a grant, or believes that a peer has one.

mod plan;

use std::collections::BTreeMap;
use std::fmt;

use gabion_pipeline::leases::Lease;
use gabion_pipeline::lifecycle::{End, Lifecycle};
use gabion_pump::Command;
use gabion_rule::in_flight::Report;
use gabion_rule::queue::Tenant;
use gabion_rule::{Holds, Key};
use gabion_table::in_flight::{InUse, Slots as _};
use gabion_wire::Release;

use crate::config::{Fault, MS, SECOND};
use crate::member::key;
use crate::world::holding::Holding;
use crate::{Violation, World};
use plan::{Action, Plan, USERS, Visit};

/// How soon a parked request sees its ruling, and a member that stops takes its next step.
const STEP_NS: u64 = 2 * MS;
/// How long a member may take to hand over. Pauses and partitions are shorter.
const HAND_OVER_NS: u64 = 12 * SECOND;
/// How long after the last action everything must have arrived.
const SETTLE_NS: u64 = 30 * SECOND;
/// Longer than any member stays down before it is started again.
const DOWN_NS: u64 = 60 * SECOND;
const ESTIMATE: u64 = 100;

/// What happened in one or more runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Requests whose cost was charged once.
    pub charged: u64,
    /// Requests whose cost a crash lost.
    pub lost: u64,
    /// Leases that another process took over.
    pub moved: u64,
    /// Graceful restarts.
    pub restarts: u64,
}

impl Tally {
    /// Includes another run.
    pub fn add(&mut self, other: Tally) {
        self.charged += other.charged;
        self.lost += other.lost;
        self.moved += other.moved;
        self.restarts += other.restarts;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} costs charged once, {} lost in crashes; {} leases moved in {} graceful restarts",
            self.charged, self.lost, self.moved, self.restarts
        )
    }
}

/// What the oracle knows of an admitted request.
#[derive(Debug)]
struct Admitted {
    visit: Visit,
    issuer: u64,
    /// A refund is negative.
    charges: Vec<i64>,
    /// Whether a member crashed before it was charged.
    is_excused: bool,
}

impl Admitted {
    fn cost(&self) -> i64 {
        self.visit.cost.unwrap_or(ESTIMATE).cast_signed()
    }

    /// Whether it has yet to pay its cost, or what that exceeds its estimate by.
    fn owes(&self) -> bool {
        self.charges.is_empty() || self.charges.iter().sum::<i64>() < self.cost()
    }

    fn is_charged_wrongly(&self) -> bool {
        let estimate = ESTIMATE.cast_signed();
        let after_expiry = [estimate, self.cost() - estimate];
        self.charges != [self.cost()] && !after_expiry.starts_with(&self.charges)
    }
}

struct Run {
    world: World,
    agenda: BTreeMap<(u64, usize), Action>,
    inserted: usize,
    serving: Vec<bool>,
    parked: BTreeMap<u64, (Holding, Visit)>,
    admitted: BTreeMap<Key, Admitted>,
    tally: Tally,
}

/// Describes the cluster and the operations of `seed`.
pub fn describe(seed: u64) -> String {
    Plan::new(seed).to_string()
}

/// Runs `seed` and judges its charges.
///
/// # Errors
/// The first violation, or a panic.
pub fn run(seed: u64) -> Result<Tally, Violation> {
    crate::run::caught(|| {
        let mut run = Run::new(Plan::new(seed));
        while let Some(at_ns) = run.next_ns() {
            match at_ns <= run.world.now_ns {
                true => (run.agenda.pop_first().into_iter()).for_each(|(_, next)| run.act(next)),
                false => run.advance(at_ns),
            }
        }
        let last_ns = run.world.now_ns + SETTLE_NS;
        loop {
            run.advance(run.world.now_ns + SECOND / 2);
            run.world.violation.clone().map_or(Ok(()), Err)?;
            match run.judge() {
                Err(found) if found.checker != "twice" && run.world.now_ns < last_ns => {}
                result => return result,
            }
        }
    })
}

impl Run {
    fn new(plan: Plan) -> Run {
        let mut run = Run {
            serving: vec![true; plan.config.members],
            world: World::seeded(plan.config),
            agenda: BTreeMap::new(),
            inserted: 0,
            parked: BTreeMap::new(),
            admitted: BTreeMap::new(),
            tally: Tally::default(),
        };
        run.world.sweeps = false;
        run.world.parked.diverted = Some(Vec::new());
        (0..run.serving.len()).for_each(|index| run.equip(index));
        for (at_ns, action) in plan.actions {
            run.schedule(at_ns, action);
        }
        run
    }

    fn equip(&mut self, index: usize) {
        let member = &mut self.world.members[index];
        member.hold(&[Holds::Slot, Holds::Reservation]);
        member.leases = Some(Default::default());
    }

    fn schedule(&mut self, at_ns: u64, action: Action) {
        self.inserted += 1;
        self.agenda.insert((at_ns, self.inserted), action);
    }

    /// When the next action is due, or the next look at the requests that wait.
    fn next_ns(&self) -> Option<u64> {
        let waits = !self.parked.is_empty() && self.world.now_ns < SETTLE_NS;
        let due_ns = self.agenda.keys().next().map(|(at_ns, _)| *at_ns);
        due_ns.or(waits.then_some(self.world.now_ns + STEP_NS))
    }

    /// Lets time pass, in small steps while a request waits.
    fn advance(&mut self, until_ns: u64) {
        let step_ns = self.world.now_ns + STEP_NS;
        let is_waiting = !self.parked.is_empty();
        (self.world).run_until(if is_waiting {
            until_ns.min(step_ns)
        } else {
            until_ns
        });
        let rulings = self.world.parked.diverted.replace(Vec::new());
        for (ticket, rulings) in rulings.into_iter().flatten() {
            if let Some((mut request, visit)) = self.parked.remove(&ticket) {
                request.life.resume(rulings);
                self.attempt(request, visit);
            }
        }
        let all = self.world.members.iter_mut();
        for leases in all.filter_map(|member| member.leases.as_mut()) {
            self.tally.moved += std::mem::take(&mut leases.adopted);
            for (key, hits) in leases.charges.drain(..) {
                (self.admitted.entry(key)).and_modify(|own| own.charges.push(hits));
            }
        }
    }

    /// `member`, or the next one that gets requests.
    fn route(&self, member: usize) -> Option<usize> {
        let count = self.serving.len();
        let mut members = (member..member + count).map(|index| index % count);
        members.find(|at| self.serving[*at] && self.world.members[*at].here(self.world.now_ns))
    }

    fn attempt(&mut self, mut request: Holding, visit: Visit) {
        match self.world.attempt(&mut request) {
            None => _ = self.parked.insert(request.ticket, (request, visit)),
            Some(false) => {}
            Some(true) => {
                let now_ns = self.world.now_ns;
                let member = &mut self.world.members[request.member];
                let admitted = Admitted {
                    visit,
                    issuer: member.node.member_id(),
                    charges: Vec::new(),
                    is_excused: false,
                };
                self.admitted.insert(key(1, visit.number), admitted);
                let entry = Lease {
                    request: request.life,
                    expiry: member.clock.cluster(now_ns) + visit.expiry_ns,
                    is_record: false,
                    paid_at: None,
                };
                let leases = member.leases.get_or_insert_default();
                leases.book.insert(request.ticket, entry);
                for (after_ns, member) in visit.releases.into_iter().flatten() {
                    self.schedule(now_ns + after_ns, Action::Release(visit.number, member));
                }
            }
        }
    }

    fn act(&mut self, action: Action) {
        let now_ns = self.world.now_ns;
        let is_done = match action {
            Action::Visit(visit) => self.visit(visit),
            Action::Release(number, member) => self.release(number, member),
            Action::Fault(fault) => {
                self.world.apply(fault);
                true
            }
            Action::Crash(index) => self.crash(index),
            Action::Kill(index) => self.kill(index),
            Action::Stop(index) => self.stop(index),
            Action::HandOverCounts(index) => self.hand_over_counts(index),
            Action::Exit(index, since_ns) => self.exit(index, since_ns),
            Action::Start(index) => self.start(index),
        };
        if !is_done {
            self.schedule(now_ns + 5 * STEP_NS, action);
        }
    }

    fn visit(&mut self, visit: Visit) -> bool {
        if let Some(member) = self.route(visit.member) {
            let request = Holding {
                member,
                ticket: visit.number.into(),
                end: End::Reported,
                checks: vec![
                    (0, key(0, visit.user), 1),
                    (1, key(1, visit.number), ESTIMATE),
                ],
                tenant: Tenant::NONE,
                life: Lifecycle::default(),
            };
            self.attempt(request, visit);
        }
        true
    }

    fn release(&mut self, number: u32, member: usize) -> bool {
        let Some(member) = self.route(member) else {
            return false;
        };
        let admitted = &mut self.admitted.get_mut(&key(1, number));
        if let Some(admitted) = admitted {
            self.inserted += 1;
            let release = Release {
                issuer: admitted.issuer,
                lease: number.into(),
                token: self.inserted as u64,
                report: Report::costing(admitted.visit.cost),
            };
            (self.world).submit(member, Command::Release(u64::MAX, release));
        }
        true
    }

    fn crash(&mut self, index: usize) -> bool {
        if self.serving[index] {
            self.lose_requests(index);
            self.start(index);
        }
        true
    }

    fn kill(&mut self, index: usize) -> bool {
        self.lose_requests(index);
        self.serving[index] = false;
        self.world.restart(index, DOWN_NS, false, 0);
        true
    }

    fn lose_requests(&mut self, index: usize) {
        self.advance(self.world.now_ns);
        self.parked
            .retain(|_, (request, _)| request.member != index);
        for own in self.admitted.values_mut() {
            own.is_excused |= own.owes();
        }
    }

    /// Takes a member out of service, and starts to hand its leases over once its calls have ended.
    fn stop(&mut self, index: usize) -> bool {
        let now_ns = self.world.now_ns;
        self.serving[index] = false;
        let member = &mut self.world.members[index];
        if self.parked.values().any(|own| own.0.member == index) || !member.here(now_ns) {
            return false;
        }
        let until = member.now(now_ns).mono + HAND_OVER_NS;
        member.grants.hand_over_leases(until);
        self.world.wake(index, now_ns);
        self.schedule(now_ns + STEP_NS, Action::HandOverCounts(index));
        true
    }

    fn hand_over_counts(&mut self, index: usize) -> bool {
        let now_ns = self.world.now_ns;
        let member = &mut self.world.members[index];
        let is_ready = (member.grants).has_handed_over_leases(member.now(now_ns).mono);
        if is_ready {
            member.hand_over(now_ns);
            self.world.wake(index, now_ns);
            self.schedule(now_ns + STEP_NS, Action::Exit(index, now_ns));
        }
        is_ready
    }

    fn exit(&mut self, index: usize, since_ns: u64) -> bool {
        let now_ns = self.world.now_ns;
        let member = &self.world.members[index];
        let has_left = member.node.has_handed_over() && member.grants.has_left();
        let is_due = member.driving(now_ns) && (has_left || now_ns >= since_ns + 5 * SECOND);
        if is_due {
            self.excuse_unanswered(index);
            self.world.apply(Fault::Leave { member: index });
            self.tally.restarts += 1;
            let down_ns = self.world.rng.pick(&[10, 300, 2_000]) * MS;
            self.schedule(now_ns + down_ns, Action::Start(index));
        }
        is_due
    }

    /// Such a peer may have charged the lease and crashed, so a second offer could charge it twice.
    fn excuse_unanswered(&mut self, index: usize) {
        let may_be_unheard = self.world.config.calm.loss_ppm > 0 && self.tally.restarts > 0;
        let leases = self.world.members[index].leases.iter();
        let unanswered = leases.flat_map(|leases| &leases.unanswered);
        let unanswered = Vec::from_iter(unanswered.copied().filter(|_| may_be_unheard));
        for own in self.admitted.values_mut() {
            own.is_excused |= unanswered.contains(&own.visit.number.into());
        }
    }

    fn start(&mut self, index: usize) -> bool {
        self.advance(self.world.now_ns);
        let leases = self.world.members[index].leases.take();
        let moves = self.world.rng.below(2) == 0;
        self.world.restart(index, 0, moves, 0);
        self.equip(index);
        (0..self.serving.len()).for_each(|other| self.world.update_peers(other));
        let member = &mut self.world.members[index];
        let before = leases.unwrap_or_default();
        member.leases.get_or_insert_default().loaded_releases = before.saved_releases;
        member.deliver(member.now(self.world.now_ns), &before.saved);
        self.serving[index] = true;
        true
    }

    fn judge(&self) -> Result<Tally, Violation> {
        let violation = |checker, member, detail| Violation {
            checker,
            at_ns: self.world.now_ns,
            member,
            detail,
        };
        let is_wrong = |own: &&Admitted| own.is_charged_wrongly();
        let is_lost = |own: &&Admitted| own.owes() && !own.is_excused;
        let all = || self.admitted.values();
        let found = all().find(is_wrong).map(|own| ("twice", own));
        if let Some((checker, own)) = found.or(all().find(is_lost).map(|own| ("lost", own))) {
            return Err(violation(checker, own.visit.member, format!("{own:?}")));
        }
        let users = (0..USERS).map(|user| key(0, user));
        let keys = Vec::from_iter(users.chain(self.admitted.keys().copied()));
        for member in &self.world.members {
            let slots = member.asking.slots.iter();
            let mut all = slots.flat_map(|table| keys.iter().map(|key| table.read(key.slot_id())));
            let held = all.find(|in_use| *in_use != InUse::default());
            if held.is_some() || !member.grants.is_idle() || !self.parked.is_empty() {
                return Err(violation("held", member.index, format!("{held:?}")));
            }
        }
        let lost = all().filter(|own| own.owes()).count() as u64;
        Ok(Tally {
            charged: self.admitted.len() as u64 - lost,
            lost,
            ..self.tally
        })
    }
}
