//! Requests under rules that hold slots and reservations, for the campaigns that follow them.

use gabion_admit::exact::{Ending, Ruling};
use gabion_node::Waiter;
use gabion_pipeline::Batch;
use gabion_pipeline::lifecycle::{Decided, End, Lifecycle, Terms};
use gabion_pump::Command;
use gabion_rule::queue::Tenant;
use gabion_rule::{Key, RuleIdx};

use super::World;
use crate::member::asking::command;

/// A request that goes through the life cycle at one member.
#[derive(Debug)]
pub(crate) struct Holding {
    pub(crate) member: usize,
    pub(crate) ticket: u64,
    pub(crate) end: End,
    /// The rule, key and hits of each check.
    pub(crate) checks: Vec<(RuleIdx, Key, u64)>,
    pub(crate) tenant: Tenant,
    pub(crate) life: Lifecycle,
}

impl World {
    /// Decides a request and returns whether it is admitted, unless it must first be resumed.
    pub(crate) fn attempt(&mut self, request: &mut Holding) -> Option<bool> {
        self.attempt_after(request, 0)
    }

    /// Attempts a request again, with its rulings.
    pub(crate) fn resume(&mut self, request: &mut Holding, rulings: Vec<Ruling>) -> Option<bool> {
        let claims = rulings.len();
        request.life.resume(rulings);
        self.attempt_after(request, claims)
    }

    /// `ruled` is the number of its claims that have been ruled on.
    fn attempt_after(&mut self, request: &mut Holding, ruled: usize) -> Option<bool> {
        self.members[request.member].asking.tenant = request.tenant;
        let member = &self.members[request.member];
        let adapter = &member.adapter();
        let now = member.clock.cluster(self.now_ns);
        let mut batch = Batch::default();
        let check = |&(rule, key, hits): &_| member.asking.check(rule, key, hits);
        batch.checks.extend(request.checks.iter().map(check));
        let terms = Terms {
            end: request.end,
            ..Terms::default()
        };
        let mono = member.clock.mono(self.now_ns);
        let claims = request.life.begin(&mut batch, adapter, terms, now);
        let ticket = request.ticket;
        for index in (0..ruled).filter(|_| !request.life.is_ruled()) {
            self.submit(request.member, Command::End(ticket, index, Ending::Unused));
        }
        let adapter = &self.members[request.member].adapter();
        if let Some(claims) = claims {
            let Some(queueing) = request.life.queueing(mono) else {
                self.submit(request.member, Command::Ask(ticket, claims));
                return None;
            };
            let waiter = Waiter {
                ticket,
                claims,
                queueing,
                patience_ns: u64::MAX,
            };
            self.submit(request.member, Command::Enqueue(waiter.into()));
            return None;
        }
        let summary = batch.decide(adapter, now, |_, _| {});
        let is_admitted = !summary.denied;
        let decided = Decided::of(&summary, now);
        request.life.conclude(&mut batch, adapter, decided);
        self.tell(request.member, request.ticket, &mut request.life);
        Some(is_admitted)
    }

    /// Passes a life cycle's endings to its driver.
    pub(crate) fn tell(&mut self, index: usize, ticket: u64, life: &mut Lifecycle) {
        self.note_request(index);
        for mut ended in life.endings() {
            let how = self
                .parked
                .bug
                .map_or(Some(ended.how), |bug| bug.ending(ended.how));
            if let Some(how) = how {
                ended.how = how;
                self.submit(index, command(ticket, ended));
            }
        }
    }
}
