//! Which rules ask their keys' owners, and how long a request waits for them.
//!
//! If no rule needs the leader, the socket between the workers is never opened.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use gabion::exact::{holds_grants, names};
use gabion_admin::queues::names as queue_names;
use gabion_admit::exact::Timeout;
use gabion_rule::RuleTable;
use gabion_table::in_flight::SlotTable;

use super::Settings;
use crate::leader::exact::Collect;

/// The settings of `pace: exact`, and of the slots that use its protocol.
#[derive(Debug, Default)]
pub(crate) struct Exact {
    /// The `min` and `max` of `gabion_exact_timeout`.
    pub(crate) timeout: Timeout,
    /// The hashes by which gossip knows the counters of the rules whose owners are asked. Rules
    /// with a queue are among them.
    pub(crate) names: BTreeSet<u64>,
    /// Whether an exact rule is charged after the response, so that a request keeps its *grant*,
    /// the quota that the owner has set aside for it, while it runs.
    pub(crate) holds_grants: bool,
    /// Whether the driver reads the slots in use, for peers or for queues.
    pub(crate) shares_slots: bool,
    /// The shared table of slots. It is set when nginx has mapped its memory, if any rule needs it.
    pub(crate) slots: OnceLock<Arc<SlotTable>>,
    /// Counts the hits that old workers relay after a reload. It is set when a worker starts.
    ///
    /// Those workers finish their requests, but cannot reach a zone that the reload has replaced,
    /// so they send their hits through a pipe. This callback reads the pipe. It is kept here
    /// because the leader also calls it, before it starts its driver and when a worker asks it to
    /// over that connection.
    pub(crate) collect: OnceLock<Collect>,
}

impl Exact {
    /// Whether workers need a connection to the leader.
    pub(crate) fn is_asking(&self) -> bool {
        !self.names.is_empty() || self.shares_slots
    }
}

impl Settings {
    /// Finds the limiters whose owners are asked. spec: exa-1
    pub(crate) fn find_exact(&mut self, rules: &RuleTable) {
        self.exact.holds_grants = holds_grants(rules);
        let mut queues = queue_names(rules);
        // `any_holds` is true if some rule has `concurrency` or `reserve`, and so uses slots.
        self.exact.shares_slots =
            (self.gossip_bind().is_some() && rules.any_holds()) || !queues.is_empty();
        // Without gossip, the shared counters alone make a rule exact. The driver is needed only to
        // count the requests in flight, or to order a queue.
        if self.gossip_bind().is_some() || self.exact.holds_grants || !queues.is_empty() {
            self.exact.names = names(rules);
        }
        self.exact.names.append(&mut queues);
    }
}
