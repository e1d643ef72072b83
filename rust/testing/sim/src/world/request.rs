//! Makes one request, records it in the ground truth and runs the checkers on its answer.

use gabion_admit::{Outcome, Plan};
use gabion_rule::{ClusterTime, Key, RuleIdx};

use super::parked::Call;
use super::{Answer, World, head_ahead};
use crate::adapter::check;
use crate::config::Plant;
use crate::member;

impl World {
    /// One request of one rule at one member; `None` when the member is away, or when the request
    /// waits for an owner. It is then answered as time passes.
    pub fn request(&mut self, member: usize, rule: RuleIdx, n: u32, hits: u32) -> Option<Answer> {
        let now_ns = self.now_ns;
        if !self.members[member].here(now_ns) {
            return None;
        }
        let key = member::key(rule, n);
        let local = self.members[member].local(rule)?;
        if self.config.rules[usize::from(rule)].is_exact() {
            let (charges, response) = (vec![(rule, n, hits)], None);
            return self.call(member, Call { charges, response });
        }
        let now = self.members[member].clock.cluster(now_ns);
        let mut answer = self.decide(member, [check(local, key, hits, None)]).1[0];
        if self.config.plant == Plant::DenyEarly && answer.verdict.reading.remaining < 3 {
            answer.verdict.outcome = Outcome::Denied;
        }
        if !answer.allowed() {
            self.check_denial(member, rule, key, hits, &answer.verdict);
        }
        self.note_answer(member, (rule, n, hits), &answer, now);
        Some(answer)
    }

    pub(super) fn note_answer(
        &mut self,
        member: usize,
        (rule, n, hits): (RuleIdx, u32, u32),
        answer: &Answer,
        now: ClusterTime,
    ) {
        let key = member::key(rule, n);
        self.report.requests += 1;
        if !answer.allowed() {
            self.report.denied += 1;
        } else if answer.fail_open.is_some() {
            self.report.failed_open += 1;
        } else {
            self.report.admitted += 1;
            self.members[member].traffic.admitted += 1;
            self.note_unpolled(member, key, hits, answer);
            self.admitted(member, rule, key, hits, now);
        }
        self.trace_answer(member, answer);
        self.record_answer(member, rule, answer);
        self.watch_answer(member, rule, key, answer);
        self.check_counter(member, rule, key);
    }

    fn admitted(&mut self, member: usize, rule: RuleIdx, key: Key, hits: u32, now: ClusterTime) {
        let plan = self.config.rules[usize::from(rule)].plan();
        let epoch = plan.epoch_of(now);
        let state = &self.members[member];
        // The table may have charged a later epoch, if the clock went back or a later epoch's
        // remote totals came early.
        let mut maybe = self.truth.later(rule, key, epoch, state.life);
        let peak = plan.epoch_of(state.peak_cluster);
        for later in epoch + 1..=epoch + head_ahead(&plan) {
            let possible = later <= peak || state.remote(rule, key, later) > 0;
            if possible && !maybe.contains(&later) {
                maybe.push(later);
            }
        }
        self.truth
            .admit(rule, key, epoch, &maybe, state.life, u64::from(hits));
        if matches!(plan, Plan::Gcra(_)) {
            self.truth.log_hit(rule, key, now, hits);
        }
        self.check_strict(member, rule, key, epoch);
        self.check_bound(member, rule, key, hits);
        self.sample(rule, key, epoch);
        self.falsify_counts(member, rule, key, epoch);
    }

    fn trace_answer(&mut self, member: usize, answer: &Answer) {
        let reading = answer.verdict.reading;
        self.trace.add(self.now_ns);
        self.trace
            .add(u64::try_from(member).unwrap_or(0) << 1 | u64::from(answer.allowed()));
        self.trace
            .add(u64::from(reading.remaining) << 32 | u64::from(reading.limit));
        self.trace
            .add(reading.reset_ns ^ answer.verdict.retry_after_ns.rotate_left(32));
    }
}
