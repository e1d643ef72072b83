//! The costs that a request's earlier upstreams have reported. spec: slt-16
//!
//! nginx forgets an upstream's headers when a redirect leads to another one.

use gabion::rule::RuleIdx;

/// Identifies an upstream of one request.
pub(crate) type Upstream = usize;

struct Entry {
    upstream: Upstream,
    rule: RuleIdx,
    cost: u64,
}

/// Those of one life cycle.
pub(crate) struct Reported {
    /// The upstream that had answered before the life cycle began.
    foreign: Option<Upstream>,
    entries: Vec<Entry>,
}

impl Reported {
    pub(crate) fn after(foreign: Option<Upstream>) -> Self {
        Self {
            foreign,
            entries: Vec::new(),
        }
    }

    /// Keeps a cost, once. A request may pass several locations before its next upstream.
    pub(crate) fn keep(&mut self, upstream: Upstream, rule: RuleIdx, cost: u64) {
        let mut entries = self.entries.iter();
        let is_known = entries.any(|entry| entry.upstream == upstream && entry.rule == rule);
        if !is_known && self.foreign != Some(upstream) {
            self.entries.push(Entry {
                upstream,
                rule,
                cost,
            });
        }
    }

    /// The sum of a rule's costs at the upstreams before the `present` one, if any reported one.
    pub(crate) fn before(&self, present: Option<Upstream>, rule: RuleIdx) -> Option<u64> {
        self.entries
            .iter()
            .filter(|entry| entry.rule == rule && Some(entry.upstream) != present)
            .map(|entry| entry.cost)
            .reduce(u64::saturating_add)
    }
}
