//! What a test observed. Times are Unix nanoseconds on the test's own clock.

use crate::limiter::Rule;

/// One counter that a request was checked against.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    /// Index into [`History::rules`].
    pub rule: usize,
    /// The client.
    pub key: u32,
    /// The cost of the request.
    pub hits: u32,
    /// The Remaining value of the answer, if it had one.
    pub remaining: Option<u32>,
    /// From when every member must reflect these hits, if they were admitted.
    pub replicated_ns: u64,
}

/// A request and its answer.
#[derive(Clone, Debug)]
pub struct Request {
    /// The member that answered.
    pub member: usize,
    /// When the request was sent.
    pub sent_ns: u64,
    /// When the answer arrived.
    pub answered_ns: u64,
    /// How far members' clocks may be from the test's.
    pub clock_error_ns: u64,
    /// Whether it was admitted. A denied request charges nothing.
    pub admitted: bool,
    /// Its counters, each at most once.
    pub charges: Vec<Charge>,
}

impl Request {
    pub(crate) fn earliest_ns(&self) -> u64 {
        self.sent_ns.saturating_sub(self.clock_error_ns)
    }

    pub(crate) fn latest_ns(&self) -> u64 {
        self.answered_ns + self.clock_error_ns
    }
}

/// One reading of the over-admission bound that a member reports.
#[derive(Clone, Copy, Debug)]
pub struct BoundReport {
    /// The member that was read.
    pub member: usize,
    /// Index into [`History::rules`].
    pub rule: usize,
    /// When it was read.
    pub at_ns: u64,
    /// The bound.
    pub hits: u64,
}

/// Everything that was observed in one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The policy.
    pub rules: Vec<Rule>,
    /// Requests. Those with equal times are in the order in which they were decided.
    pub requests: Vec<Request>,
    /// Reported bounds.
    pub bounds: Vec<BoundReport>,
    /// How long after an excess a report still covers it. A member cannot report a burst elsewhere
    /// before its update arrives, or a partition before heartbeats go missing.
    pub report_delay_ns: u64,
}
