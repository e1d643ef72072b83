//! The totals behind the console's chart, in steps that cover the last day.
//!
//! Requests add nothing here: a thread that wakes anyway reads their counters in every step. Where
//! there is none, `gabion-totals` does, and sleeps while they stand still, because an idle member
//! must not wake up. Requests must not pay for waking it, so the console or a scrape does that.

mod rings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use gabion_pipeline::stats::{RuleCounts, Tally};
use gabion_rule::{RuleIdx, RuleTable};
use gabion_support::sync::lock;
use gabion_table::RawMem;

use crate::history::{History, SECOND_NS, rule_id, wall_ns};
use crate::sampling::text::{FNV_START, fnv1a};
use rings::{Locked, Rings};
pub use rings::{RULES_MAX, Range};

/// The size of the memory. Pages that are never touched cost nothing.
pub(crate) const TIMELINE_BYTES: usize = Rings::BYTES;
/// The id of the member's own totals, in which a request is allowed or denied once however many
/// rules it meets. Its delays and dry-run denials are the sums over the rules. The id is even, so
/// it differs from every rule's.
pub const MEMBER: u64 = 2;
/// The thread `gabion-totals` sleeps once the counters have stood still for this many steps.
const IDLE_STEPS: u32 = 12;

/// The requests that were allowed, delayed, denied, and that a dry run would have denied. The
/// allowed include the delayed.
pub type Totals = [u64; 4];

/// The counters of a rule or of the member at one moment.
#[derive(Clone, Copy, Default)]
struct Reading {
    totals: Totals,
    /// When a request last matched, in Unix time; 0 if none has. Growth that is found late happened
    /// no later than this.
    last_match_s: u64,
}

/// The counters of a member and of its rules, by id.
#[derive(Default)]
pub struct Readings(BTreeMap<u64, Reading>);

/// Reads the counters of one configuration; `None` once they are gone.
pub type Source = Box<dyn Fn() -> Option<Readings> + Send>;

/// Identifies a rule by its name, so that its chart outlasts a change of its limit.
///
/// The zero byte separates the domain from the name. The lowest bit is set, so that the id is
/// neither `MEMBER` nor 0, which marks an unused ring.
pub fn id_of(domain: &str, name: &str) -> u64 {
    let of_domain = fnv1a(fnv1a(FNV_START, domain.as_bytes()), &[0]);
    fnv1a(of_domain, name.as_bytes()) | 1
}

/// Adds `more` to `sum`.
pub fn add(sum: &mut Totals, more: Totals) {
    for (sum, more) in sum.iter_mut().zip(more) {
        *sum = sum.saturating_add(more);
    }
}

/// The time of the host, in seconds since 1970.
pub fn now_s() -> u64 {
    wall_ns() / SECOND_NS
}

impl Readings {
    /// `tally` has the member's totals of requests. `of_rule` gives the counts of the rule with an
    /// index, and the time of its last match. Delays come from `history`, which counts them.
    pub fn new(
        history: &History,
        rules: &RuleTable,
        tally: &Tally,
        of_rule: impl Fn(usize) -> (RuleCounts, Option<u64>),
    ) -> Self {
        let mut all = BTreeMap::<u64, Reading>::new();
        let mut member = Reading {
            totals: [tally.allowed.get(), 0, tally.denied.get(), 0],
            last_match_s: 0,
        };
        for (index, rule) in (0..=RuleIdx::MAX).zip(rules.rules()) {
            let (counts, last_match_s) = of_rule(index.into());
            let (delayed, _) = history.rules.delays(rule_id(rules, index));
            let own = all.entry(id_of(&rule.domain, &rule.name)).or_default();
            let totals = [counts.allowed, delayed, counts.denied, counts.would_deny];
            add(&mut own.totals, totals);
            add(&mut member.totals, [0, delayed, 0, counts.would_deny]);
            own.last_match_s = own.last_match_s.max(last_match_s.unwrap_or(0));
            member.last_match_s = member.last_match_s.max(own.last_match_s);
        }
        all.insert(MEMBER, member);
        Self(all)
    }
}

/// Adds the growth of the counters to the rings, and returns whether there was any.
///
/// The source of a replaced configuration is not read. In nginx, old workers still run after a
/// reload, while the rings already follow the counters of the new configuration.
fn record(rings: &Locked<'_>, source: Option<&(u64, Source)>) -> bool {
    let Some((configuration, source)) = source else {
        return false;
    };
    if rings.configuration() != *configuration {
        return false;
    }
    match source() {
        Some(readings) => rings.record(&readings, now_s()),
        None => false,
    }
}

/// The rings of a member, and this process's means of filling them.
pub struct Timeline {
    rings: Rings,
    /// What reads the counters, with the number of its configuration.
    source: Mutex<Option<(u64, Source)>>,
    /// The thread `gabion-totals`, if it was started.
    follower: Mutex<Option<JoinHandle<()>>>,
    /// Relaxed, since unparking the thread orders it.
    is_closed: AtomicBool,
}

impl Timeline {
    /// Opens a zeroed block of [`TIMELINE_BYTES`].
    pub(crate) fn new(memory: RawMem) -> Self {
        Self {
            rings: Rings::new(memory, now_s()),
            source: Mutex::default(),
            follower: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Sets where this process reads the counters. It stops reading them once another
    /// configuration is given to [`Timeline::switch`]. The first has the number 0.
    pub fn read_from(&self, configuration: u64, source: Option<Source>) {
        *lock(&self.source) = source.map(|source| (configuration, source));
    }

    /// Takes the last growth of the `old` counters, and goes on from the `new`.
    pub fn switch(&self, configuration: u64, old: &Readings, new: &Readings) {
        let rings = self.rings.lock();
        rings.record(old, now_s());
        rings.rebase(configuration, new);
    }

    /// As `switch`, for a member with one process, whose source reads the new counters after
    /// `replace`. Such a member's configuration always has the number 0.
    pub fn switch_by(&self, replace: impl FnOnce()) {
        // While this is held, nobody takes the new counters for growth of the old.
        let source = lock(&self.source);
        let read = || source.as_ref().and_then(|(_, source)| source());
        let old = read().unwrap_or_default();
        replace();
        self.switch(0, &old, &read().unwrap_or_default());
    }

    /// Reads the counters, unless that was done in this step or is being done. It never waits.
    pub fn tick(&self) {
        if self.rings.is_due(now_s())
            && let Ok(source) = self.source.try_lock()
            && let Some(rings) = self.rings.try_lock()
            && record(&rings, source.as_ref())
        {
            self.wake();
        }
    }

    /// Reads the counters now.
    pub fn update(&self) {
        if self.read() {
            self.wake();
        }
    }

    /// Returns whether any counter has grown.
    fn read(&self) -> bool {
        let source = lock(&self.source);
        record(&self.rings.lock(), source.as_ref())
    }

    /// The time up to which growth was spread evenly; 0 if none was.
    pub fn estimated_until_s(&self) -> u64 {
        self.rings.estimated_until_s()
    }

    /// The totals of an id in each step of a range, up to the step that has `end_s`.
    pub fn steps(&self, id: u64, range: Range, end_s: u64) -> Vec<Totals> {
        self.rings.steps(id, range, end_s)
    }

    /// The sum of those steps for each rule that has a ring.
    pub fn sums(&self, range: Range, end_s: u64) -> Vec<(u64, Totals)> {
        self.rings.sums(range, end_s)
    }

    /// Whether other ids have taken all rings, so that this rule's requests cannot be recorded.
    pub fn lacks_room_for(&self, id: u64) -> bool {
        self.rings.lacks_room_for(id)
    }

    /// Starts the thread `gabion-totals`, unless it runs.
    pub fn follow(self: &Arc<Self>) {
        let mut follower = lock(&self.follower);
        if follower.is_none() {
            let timeline = Arc::clone(self);
            let thread = thread::Builder::new().name("gabion-totals".to_owned());
            // Without the thread, readers still find all growth, though late.
            *follower = thread.spawn(move || timeline.run()).ok();
        }
    }

    /// The loop of the thread `gabion-totals`. It reads at the start of each step, and after a
    /// minute without growth it sleeps until `wake`.
    fn run(&self) {
        let step_ns = Range::Minutes.step_s() * SECOND_NS;
        let mut idle_steps = 0;
        while !self.is_closed.load(Ordering::Relaxed) {
            if idle_steps < IDLE_STEPS {
                thread::park_timeout(Duration::from_nanos(step_ns - wall_ns() % step_ns));
                idle_steps += 1;
            } else {
                thread::park();
                idle_steps = 0;
            }
            if self.read() {
                idle_steps = 0;
            }
        }
    }

    /// Has the thread `gabion-totals` read again in every step.
    fn wake(&self) {
        if let Some(follower) = &*lock(&self.follower) {
            follower.thread().unpark();
        }
    }

    /// Ends the thread.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        let follower = lock(&self.follower).take();
        if let Some(follower) = follower {
            follower.thread().unpark();
            // That thread can be the last owner of the member after a reading, and so be here.
            if follower.thread().id() != thread::current().id() {
                let _ = follower.join(); // a panic ended it: there is nothing more to end
            }
        }
    }
}
