//! A member's driver rests while it has no requests, as in production. spec: pmp-18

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
            deadline,
        };
        let sleep = self.rest.begin(&self.idle, sleep, plan);
        if self.rest.is_resting() {
            // Unlike an adapter, the checkers ask for the bound while the driver is away.
            (self.node).rested_until(now.mono + (sleep.until - schedule_time(now_ns)));
        }
        sleep
    }

    /// Call it when the driver wakes.
    pub(crate) fn end_rest(&mut self, now_ns: u64) {
        if let Some(late_ns) = self.rest.end(&self.idle, schedule_time(now_ns)) {
            let mono = self.now(now_ns).mono;
            self.node.rested_until(mono.saturating_sub(late_ns));
        }
    }

    /// Notes a request, or the end of one. Returns whether that wakes the driver.
    pub(crate) fn note_request(&mut self, now_ns: u64) -> bool {
        let wakes = self.idle.note_request(|| schedule_time(now_ns));
        if wakes {
            self.schedule.wake();
            self.node.rested_until(self.now(now_ns).mono);
        }
        wakes
    }
}
