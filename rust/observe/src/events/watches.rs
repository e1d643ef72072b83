//! Looks at a key again once the counts of peers have arrived, since requests at several members
//! can reach a threshold together without any of them seeing it. spec: evt-10

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use gabion_pipeline::thresholds::{Level, Period};
use gabion_pipeline::{Check, Store};
use gabion_rule::RuleTable;
use gabion_rule::lists::revision;
use gabion_support::sync::lock;

use super::Shared;
use super::memory::Stamp;
use super::queue::Queue;
use super::requests::{Decided, Sighting};
use crate::masking::Name;

/// With more keys than this, the oldest are looked at early.
const WAITING_MAX: usize = 1 << 17;
const LOOKS_PER_STEP: usize = 256;
/// A watch stands for the requests of its [`Stamp`], which can come this much later.
const STAMP_LASTS: Duration = Duration::from_nanos(1 << 30);

/// Calls [`Look::at`] with the active rules, their counters and the cluster's time.
pub type Reader = Box<dyn Fn(Look<'_>) + Send>;

/// A key that a request has met.
struct Watch {
    rules: Arc<RuleTable>,
    check: Check,
    name: Name,
    limit: u64,
    /// That of the lists, from which its limit may have come.
    revision: u64,
    now_ns: u64,
}

#[derive(Default)]
pub(super) struct Watches {
    /// Set once the member has both `notify` and peers.
    queue: OnceLock<Queue<Watch>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    reader: Option<Reader>,
    delay: Duration,
    /// Each with the time at which it is due.
    waiting: VecDeque<(Instant, Watch)>,
}

/// A watch that is due.
pub struct Look<'a> {
    shared: &'a Shared,
    watch: &'a Watch,
}

impl Look<'_> {
    /// Reports what the key has reached, unless its limit may have changed since its request.
    pub fn at(self, rules: &Arc<RuleTable>, store: &impl Store, now_ns: u64) {
        let watch = self.watch;
        let check = &watch.check;
        let Some(rule) = watch.rules.rule(check.rule) else {
            return;
        };
        let is_same_rule = Arc::ptr_eq(rules, &watch.rules) || rules.rule(check.rule) == Some(rule);
        let has_same_limit = rule.tiers.is_none() || watch.revision == revision_of(&watch.rules);
        let is_same_period = Period::of(rule, now_ns) == Period::of(rule, watch.now_ns);
        if !is_same_rule || !has_same_limit || !is_same_period {
            return;
        }
        let sighting = Sighting {
            rules,
            check,
            at_most: Level {
                used: u64::MAX,
                limit: watch.limit,
                is_exhausted: false,
            },
            now_ns,
            name: &|| Some(watch.name),
        };
        self.shared.report(sighting, store);
    }
}

fn revision_of(rules: &RuleTable) -> u64 {
    revision(rules.attributes().attributes())
}

impl Watches {
    /// Does not return during a look.
    pub(super) fn set_reader(&self, reader: Option<Reader>, heartbeat: Duration) {
        let mut state = lock(&self.state);
        state.reader = reader;
        state.delay = STAMP_LASTS + 2 * heartbeat;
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

    /// The most memory that watches take, if `queued_max` can be in the queue.
    pub(super) fn bytes_max(queued_max: usize) -> usize {
        (queued_max + WAITING_MAX) * size_of::<(Instant, Watch)>()
    }
}

impl Shared {
    /// Has a key looked at later. Takes no lock.
    pub(super) fn watch(&self, decided: Decided<'_>, name: Name, limit: u64) {
        let Some(queue) = self.watches.queue.get() else {
            return;
        };
        let watch = Watch {
            rules: Arc::clone(decided.rules),
            check: *decided.finding.check,
            name,
            limit,
            revision: revision_of(decided.rules),
            now_ns: decided.now_ns,
        };
        self.push(queue, watch);
    }

    /// Looks at some keys that are due, or at any if `is_last`. Returns whether there were any.
    pub(super) fn look(&self, is_last: bool) -> bool {
        let Some(queue) = self.watches.queue.get() else {
            return false;
        };
        let state = &mut *lock(&self.watches.state);
        let now = Instant::now();
        let space = WAITING_MAX - state.waiting.len();
        let new = queue.drain().map(|watch| (now + state.delay, watch));
        state.waiting.extend(new.take(space));
        let is_hurried = is_last || state.waiting.len() == WAITING_MAX;
        let first = state.waiting.iter().take(LOOKS_PER_STEP);
        let count = first.filter(|(due, _)| is_hurried || *due <= now).count();
        for (_, watch) in state.waiting.drain(..count) {
            // A later request has left a watch of its own.
            let latest = self.memory.stamp(watch.check.key);
            let is_latest = latest.is_none_or(|own| own == Stamp::new(watch.now_ns, watch.limit));
            if let (true, Some(reader)) = (is_latest, &state.reader) {
                reader(Look {
                    shared: self,
                    watch: &watch,
                });
            }
        }
        if state.waiting.is_empty() {
            state.waiting.shrink_to_fit();
        }
        count > 0
    }
}
