//! A member's driver rests and dozes as in production. spec: pmp-18

use gabion_pipeline::Finding;
use gabion_pipeline::idle::Plan;
use gabion_pipeline::wake::Sleep;
use gabion_rule::Monotonic;

use super::{Member, schedule_time};

impl Member {
    pub(super) fn begin_rest(
        &mut self,
        sleep: Sleep,
        deadline: Option<Monotonic>,
        now_ns: u64,
    ) -> Sleep {
        if !self.may_rest {
            return sleep;
        }
        let now = self.now(now_ns);
        let plan = Plan {
            now: schedule_time(now_ns),
            longest_ns: self.pump.longest_rest_ns(&self.node, &self.grants, now),
            doze_ns: self.grants.longest_doze_ns(&self.node),
            deadline,
        };
        let sleep = self.rest.begin(&self.reported, sleep, plan);
        if self.rest.is_resting() {
            // Unlike an adapter, the checkers ask for the bound while the driver is away.
            let until = now.mono + (sleep.until - schedule_time(now_ns));
            self.node.rested_until(until);
            if self.rest.is_doze() {
                self.node.dozed_until(until);
            }
        }
        sleep
    }

    /// Call it when the driver wakes.
    pub(crate) fn end_rest(&mut self, now_ns: u64) {
        if let Some(late_ns) = self.rest.end(&self.reported, schedule_time(now_ns)) {
            let mono = self.now(now_ns).mono;
            self.node.rested_until(mono.saturating_sub(late_ns));
            if self.rest.is_doze() {
                self.node.dozed_until(mono);
            }
        }
    }

    /// Reports a finding. Returns whether that wakes the driver.
    pub(crate) fn note(&self, finding: Finding<'_>, denied: bool, now_ns: u64) -> bool {
        let allowance = &self.reported.allowance;
        let reports = allowance.is_attached() && !self.loses_wake_ups;
        reports && allowance.note(finding, denied, || schedule_time(now_ns))
    }

    /// Ends the driver's sleep with a poll.
    pub(crate) fn rouse(&mut self, now_ns: u64) {
        self.schedule.wake();
        if self.rest.is_resting() {
            self.node.rested_until(self.now(now_ns).mono);
        }
    }

    /// Notes a request, or the end of one. Returns whether that wakes the driver.
    pub(crate) fn note_request(&mut self, now_ns: u64) -> bool {
        let wakes = self.reported.idle.note_request(|| schedule_time(now_ns));
        if wakes {
            self.rouse(now_ns);
        }
        wakes
    }
}
