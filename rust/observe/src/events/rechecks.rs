//! Reads a key's usage again, once the counts of peers have arrived.
//!
//! Requests at several members can reach a threshold together, without any of those members seeing
//! it, because gossip takes time. So in a member with gossip, a key's first request in each 2^30 ns
//! (about a second), or under a new limit, queues a *recheck*. The thread that logs events runs the
//! recheck that long and two heartbeats later, and reports thresholds as a request would. It skips
//! the recheck if a later request has queued another.
//!
//! Rechecks run early when the member stops, or when 131,072 of them wait. A recheck does nothing
//! if the period or the rule has changed. A recheck also does nothing if the rule has tiers and any
//! list has changed, since the limit that the recheck has recorded may then be wrong.
// defines: evt-10

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use gabion_pipeline::thresholds::{Level, Period};
use gabion_pipeline::{Check, Store};
use gabion_rule::lists::revision;
use gabion_rule::{ClusterTime, RuleTable};
use gabion_support::sync::lock;

use super::memory::LastSeen;
use super::queue::Queue;
use super::thresholds::Candidate;
use super::{Decided, Shared};
use crate::masking::Name;

/// When this many rechecks wait, the oldest run early.
const WAITING_MAX: usize = 1 << 17;
/// The most rechecks that one call of `run_rechecks` runs.
const RECHECKS_PER_STEP: usize = 256;
/// The resolution of [`LastSeen`], which is the time and the limit of a key's latest request. One
/// recheck stands for all of a key's requests in this time, so it must also wait for the last of
/// them.
const LAST_SEEN_UNIT: Duration = Duration::from_nanos(1 << 30);

/// Calls [`Look::at`] with the active rules, their counters and the cluster's time. The adapter
/// supplies it, since this crate holds neither rules nor counters.
pub type Reader = Box<dyn Fn(Look<'_>) + Send>;

/// A key whose level is to be read again, with what its request knew.
struct Recheck {
    rules: Arc<RuleTable>,
    /// The rule and the key, as the request was charged.
    check: Check,
    /// The key's text, for the event.
    name: Name,
    /// The key's limit at the request.
    limit: u64,
    /// The revision of the lookups' lists, from which the limit may have come.
    revision: u64,
    /// The time of the request.
    decided_at: ClusterTime,
}

/// Requests add to a lock-free queue. The thread that logs moves the entries from there to
/// `State::waiting`, where they wait until they are due.
#[derive(Default)]
pub(super) struct Rechecks {
    /// Set once the member has both `notify` and peers.
    queue: OnceLock<Queue<Recheck>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` in a member without gossip, which needs no rechecks.
    reader: Option<Reader>,
    /// How long each recheck waits.
    delay: Duration,
    /// Each with the time at which it is due.
    waiting: VecDeque<(Instant, Recheck)>,
}

/// A recheck that is due.
pub struct Look<'a> {
    shared: &'a Shared,
    recheck: &'a Recheck,
}

impl Look<'_> {
    /// Reports what the key has reached, unless its limit may have changed since its request.
    pub fn at(self, rules: &Arc<RuleTable>, store: &impl Store, now: ClusterTime) {
        let recheck = self.recheck;
        let check = &recheck.check;
        let Some(rule) = recheck.rules.rule(check.rule) else {
            return;
        };
        // A reload replaces the table of rules, but may have left this rule as it was.
        let is_same_rule =
            Arc::ptr_eq(rules, &recheck.rules) || rules.rule(check.rule) == Some(rule);
        let has_same_limit =
            rule.tiers.is_none() || recheck.revision == revision_of(&recheck.rules);
        let period = Period::of_check(check, rule, recheck.decided_at);
        let is_same_period = period.is_some_and(|period| now < period.end);
        if !is_same_rule || !has_same_limit || !is_same_period {
            return;
        }
        let candidate = Candidate {
            rules,
            check,
            // There is no decision to bound the level, so the counter alone decides.
            at_most: Level {
                used: u64::MAX,
                limit: recheck.limit,
                is_exhausted: false,
            },
            now,
            name: &|| Some(recheck.name),
        };
        self.shared.report(candidate, store);
    }
}

fn revision_of(rules: &RuleTable) -> u64 {
    revision(rules.attributes().attributes())
}

impl Rechecks {
    /// Waits for any recheck that is running, so the old reader is not in use afterwards.
    pub(super) fn set_reader(&self, reader: Option<Reader>, heartbeat: Duration) {
        let mut state = lock(&self.state);
        state.reader = reader;
        state.delay = LAST_SEEN_UNIT + 2 * heartbeat;
    }

    /// Adds the queue, unless the member has no peers.
    pub(super) fn allocate(&self, queued_max: usize) {
        if lock(&self.state).reader.is_some() {
            self.queue.get_or_init(|| Queue::new(queued_max));
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.queue.get().is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.get().is_none_or(Queue::is_empty) && lock(&self.state).waiting.is_empty()
    }

    /// The most memory that rechecks take, if `queued_max` can be in the queue.
    pub(super) fn bytes_max(queued_max: usize) -> usize {
        (queued_max + WAITING_MAX) * size_of::<(Instant, Recheck)>()
    }
}

impl Shared {
    /// Queues a recheck of the key. Takes no lock.
    pub(super) fn queue_recheck(&self, decided: Decided<'_>, name: Name, limit: u64) {
        let Some(queue) = self.rechecks.queue.get() else {
            return;
        };
        let recheck = Recheck {
            rules: Arc::clone(decided.rules),
            check: *decided.finding.check,
            name,
            limit,
            revision: revision_of(decided.rules),
            decided_at: decided.now,
        };
        self.push(queue, recheck);
    }

    /// Runs some of the rechecks that are due, or any if the member is stopping (`is_last`).
    /// Returns whether there were any.
    pub(super) fn run_rechecks(&self, is_last: bool) -> bool {
        let Some(queue) = self.rechecks.queue.get() else {
            return false;
        };
        let state = &mut *lock(&self.rechecks.state);
        let now = Instant::now();
        let space = WAITING_MAX - state.waiting.len();
        let new = queue.drain().map(|recheck| (now + state.delay, recheck));
        state.waiting.extend(new.take(space));
        let is_early = is_last || state.waiting.len() == WAITING_MAX;
        let first = state.waiting.iter().take(RECHECKS_PER_STEP);
        let count = first.filter(|(due, _)| is_early || *due <= now).count();
        for (_, recheck) in state.waiting.drain(..count) {
            let names = self.memory.names();
            // The cache of keys' texts also has each key's latest request. If it has lost the key,
            // the recheck runs.
            let latest = names.and_then(|names| names.last_seen(recheck.check.key));
            if latest.is_some_and(|seen| seen != LastSeen::new(recheck.decided_at, recheck.limit)) {
                // A later request has queued a recheck of its own.
                continue;
            }
            if let Some(reader) = &state.reader {
                reader(Look {
                    shared: self,
                    recheck: &recheck,
                });
            }
        }
        if state.waiting.is_empty() {
            state.waiting.shrink_to_fit();
        }
        count > 0
    }
}
