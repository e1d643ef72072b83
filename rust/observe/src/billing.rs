//! Records who was a customer, so that a usage export can list the customers who have left.
//!
//! A counter has only a hash of its key. An export finds the counters of the present list by
//! hashing each entry, but it cannot turn a hash into a customer who has left. So a request under a
//! billed rule writes its customer's *name*: the key and the value in the lookup, with the time. It
//! does so once in each *round*, which is the rule's period, or at least an hour. Names are
//! gossiped and saved like counts. An export is then the present list plus the names. Callers
//! without an entry and customers without a call write nothing, so neither a flood nor a large list
//! takes memory here.
//!
//! A name is kept for a little over two periods and an hour. If a key only gets another value, the
//! new entry is named too. An export uses the names as follows:
//!
//! - It lists a key that has left if the key has usage and its name reaches into the period.
//! - It lists each counter with usage that a combination of a key's named values, or their absence,
//!   leads to. Beyond 4,096 combinations it reports a gap. A rule without periods that counts by
//!   the key itself has only its latest counter listed.
//! - It lists a shared `fallback` counter while a present key leads to that counter, and in the
//!   previous period if the counter has usage.
//! - A lookup takes over the names of a removed lookup with the same `from`. It also counts as
//!   having had the keys that left another lookup with exactly its present keys.
//! - If any member has had no room for a name since the period began, usage that no line of the
//!   export shows is a gap.
// defines: use-7

pub(super) mod coverage;
mod exchange;
mod lapses;
mod migration;
mod names;
mod pairs;
mod sealing;
mod store;
mod sweep;
mod tracked;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use gabion_rule::billed::{self, Marks, Namer};
use gabion_rule::{RuleIdx, RuleTable};
use gabion_support::sync::lock;

pub(crate) use exchange::exchange;
pub use migration::Departure;
pub use names::{Entry, FormerEntries};
pub use store::Names;
use store::Text;
pub use tracked::{Tracked, billed_rules, counts_by, is_billed};

/// The timer looks at the wall clock this often, in case that has been set.
const CLOCK_CHECK_MS: u64 = 60_000;

/// Calls [`Sweep::over`] with the active rules and their counters. The adapter supplies it, since
/// this crate holds neither rules nor counters.
pub type Sweeper = Box<dyn Fn(Sweep<'_>) + Send>;

/// Entries of one lookup, which are to be named if their counters show usage.
pub struct Sweep<'a> {
    names: &'a Names,
    /// The lookup's id.
    lookup: u64,
    /// The entries, each a key and its value.
    texts: &'a [Text<'a>],
}

impl Names {
    /// Gives sweeps in this process access to the counters, or takes that away.
    pub fn set_sweeper(&self, sweeper: Option<Sweeper>) {
        *lock(&self.sweeper) = sweeper;
    }

    /// Names each of these entries that has usage.
    fn sweep(&self, lookup: &Tracked, texts: &[Text<'_>]) {
        if let Some(sweeper) = &*lock(&self.sweeper)
            && !texts.is_empty()
        {
            sweeper(Sweep {
                names: self,
                lookup: lookup.id,
                texts,
            });
        }
    }
}

/// Makes the requests under a policy's billed rules record their customers' names. A thread starts
/// each new round, until the returned sender is dropped. Returns `None` if no rule is billed.
pub fn start(rules: &RuleTable, names: &Arc<Names>) -> Option<mpsc::Sender<()>> {
    let lookups = Vec::from_iter(Tracked::all(rules).map(Arc::new));
    let sizes = lookups
        .iter()
        .map(|lookup| lookup.entries().map_or(0, |all| all.count()));
    // Marks remember the keys that were named in this round, so the largest list sizes them.
    let marks = Marks::new(sizes.max()?.try_into().unwrap_or(usize::MAX));
    // A namer writes the name for a key. It is paired with the attribute that has the lookup's keys
    // (`from`), since one rule can name customers in several lookups.
    let mut namers = BTreeMap::<RuleIdx, Vec<(&str, Namer)>>::new();
    for lookup in &lookups {
        for &rule in &lookup.naming_rules {
            let tracked = Arc::clone(lookup);
            let names = Arc::clone(names);
            let namer = Box::new(move |key: &[u8]| names.note_count(&tracked, key));
            namers.entry(rule).or_default().push((&lookup.from, namer));
        }
    }
    for (rule, namers) in namers {
        billed::attach(rules, rule, &marks, namers);
    }
    let names = Arc::clone(names);
    let (stop, stopped) = mpsc::channel();
    let thread = std::thread::Builder::new().name("gabion-periods".to_owned());
    if let Err(error) = thread.spawn(move || follow_rounds(&lookups, &names, &stopped)) {
        tracing::error!(
            event = "lookup_failed",
            "exports may lack customers who leave, because a thread did not start: {error}",
        );
    }
    Some(stop)
}

/// A request *marks* a key that it has named, so that later requests skip the key. This forgets the
/// marks at the end of each round, which spares requests a look at the clock. It does so a little
/// early, so that the first request of a period cannot find an old mark.
fn follow_rounds(lookups: &[Arc<Tracked>], names: &Names, stopped: &mpsc::Receiver<()>) {
    let mut known_end_s = None;
    loop {
        let soon_ms = names.now_ms() + names::EARLY_S * 1_000;
        let ends = lookups
            .iter()
            .map(|lookup| lookup.round_end_s(soon_ms / 1_000));
        let end_s = ends.min().unwrap_or(u64::MAX);
        // A round of some lookup has ended, or this is the first pass.
        if known_end_s.replace(end_s) != Some(end_s) {
            billed::forget_marks();
        }
        let left_ms = end_s.saturating_mul(1_000).saturating_sub(soon_ms);
        let pause = Duration::from_millis(left_ms.min(CLOCK_CHECK_MS));
        if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}
