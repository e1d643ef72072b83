//! What a request's costs need from before a redirect. spec: slt-16
//!
//! nginx replaces the URI then, and forgets an upstream's headers if there is another one.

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
    /// The attributes that prices take from the URI, by slot, as they were when it began.
    pub(crate) of_uri: Vec<(usize, Vec<u8>)>,
}

impl Reported {
    pub(crate) fn after(foreign: Option<Upstream>, of_uri: Vec<(usize, Vec<u8>)>) -> Self {
        Self {
            foreign,
            entries: Vec::new(),
            of_uri,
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
