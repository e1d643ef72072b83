//! Carries hits from the workers whose zones a reload has replaced to the workers that have the new
//! zones. spec: slt-14, que-8
//!
//! Old workers finish their requests after a reload, but cannot reach the new memory. Once the copy
//! is complete and their zone is retired, they write every hit that they count to a pipe, and also
//! their late charges (those made after a response). Each charge has the limit and the plan (the
//! tier or rate of a token bucket) that its request had.
//!
//! The master opens the pipe, and all workers inherit it. Each record is written and read whole.
//! New workers read the pipe every 250 ms, and a new leader reads it before it starts its driver. A
//! hit counts from the time when it is read. While the pipe is full (1 MiB, or 26,112 charges), a
//! worker adds its charges up by key in a *backlog*, which it sends later.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::{Arc, OnceLock};

use gabion_driver::monotonic_now;
use gabion_observe::events::Decided;
use gabion_pipeline::lifecycle::Catalog as _;
use gabion_pipeline::{Batch, Location, Rules, Store};
use gabion_rule::in_flight::Part;
use gabion_rule::own_limits::Plan;
use gabion_rule::{FlagIdx, Key, KeyHasher, RuleIdx, RuleTable, Share};
use gabion_table::in_flight::{SlotTable, Slots};
use gabion_table::{RawMem, Table};
use rustix::io::ioctl_fionbio;

use crate::config::catalog::Catalog;
use crate::limits::RELAY_BACKLOG_KEYS_MAX;
use crate::memory::zone::Zone;
use crate::reload::pause;

/// One charge: the name of a rule's counters, two words of a key, the hits, and a word with a limit
/// in its high half and a plan in its low half. Either half is 0 if the charge has none.
type Record = [[u8; 8]; 5];

/// The words of a [`Record`] other than its hits.
type Target = [u64; 4];

static PIPE: OnceLock<(PipeReader, PipeWriter)> = OnceLock::new();

thread_local! {
    /// See `take_has_sent`.
    static HAS_SENT: Cell<bool> = const { Cell::new(false) };
    /// The hits for which the pipe had no room.
    static BACKLOG: RefCell<BTreeMap<Target, u64>> = const { RefCell::new(BTreeMap::new()) };
    /// The charges for which the backlog had no room either.
    static DROPPED: Cell<u64> = const { Cell::new(0) };
}

/// Opens the pipe, once, and passes it to `enlarge`, which raises its capacity. Only the master
/// calls this. Neither end blocks, since workers must not wait.
pub(crate) fn open(enlarge: impl FnOnce(BorrowedFd<'_>)) -> io::Result<()> {
    if PIPE.get().is_none() {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        ioctl_fionbio(&writer, true)?;
        enlarge(writer.as_fd());
        PIPE.get_or_init(|| (reader, writer));
    }
    Ok(())
}

/// Passes a charge on, and returns whether the pipe or the backlog had room for it.
pub(crate) fn send(part: &Part) -> bool {
    let limit = u64::from(part.limit.unwrap_or(0));
    let rate = limit << 32 | u64::from(part.plan.map_or(0, Plan::to_bits));
    let target = [part.name, part.key.a, part.key.b, rate];
    HAS_SENT.set(true);
    if write(target, part.hits) {
        return true;
    }
    BACKLOG.with_borrow_mut(|backlog| {
        if backlog.len() >= RELAY_BACKLOG_KEYS_MAX && !backlog.contains_key(&target) {
            DROPPED.set(DROPPED.get() + 1);
            return false;
        }
        let hits = backlog.entry(target).or_default();
        *hits = hits.saturating_add(part.hits);
        true
    })
}

/// Writes a charge to the pipe, and returns whether there was room.
fn write([name, a, b, rate]: Target, hits: u64) -> bool {
    let record: Record = [name, a, b, hits, rate].map(u64::to_ne_bytes);
    let Some((_, writer)) = PIPE.get() else {
        return false;
    };
    let mut writer: &PipeWriter = writer;
    // A pipe writes so small a record whole or not at all, so records never interleave.
    writer.write(record.as_flattened()).is_ok()
}

/// Writes as much of the backlog as the pipe takes, and returns whether that was all.
pub(crate) fn send_backlog() -> bool {
    BACKLOG.with_borrow_mut(|backlog| {
        while let Some(first) = backlog.first_entry() {
            if !write(*first.key(), *first.get()) {
                return false;
            }
            first.remove();
        }
        true
    })
}

/// The number of charges that this worker has dropped, or still has in its backlog.
pub(crate) fn unsent() -> u64 {
    DROPPED.get() + BACKLOG.with_borrow(BTreeMap::len) as u64
}

/// Whether this thread has sent a charge since the last call. If so, the caller asks the leader,
/// which is the worker that runs gossip, to read the pipe at once.
pub(crate) fn take_has_sent() -> bool {
    HAS_SENT.take()
}

/// Calls `take` with each charge that is waiting.
fn receive(mut take: impl FnMut(&Part)) {
    let Some((reader, _)) = PIPE.get() else {
        return;
    };
    let mut reader: &PipeReader = reader;
    let mut record = Record::default();
    while reader.read_exact(record.as_flattened_mut()).is_ok() {
        let [name, a, b, hits, rate] = record.map(u64::from_ne_bytes);
        let limit = u32::try_from(rate >> 32).unwrap_or(0);
        let plan = u32::try_from(rate & u64::from(u32::MAX)).unwrap_or(0);
        let part = Part {
            name,
            key: Key::new(a, b),
            hits,
            limit: (limit > 0).then_some(limit),
            plan: Plan::from_bits(plan),
        };
        take(&part);
    }
}

/// Where a worker counts what is relayed: its configuration, without a request.
pub(crate) struct Sink {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hasher: KeyHasher,
    /// In the order of the catalog's zones; `None` for a zone without memory.
    pub(crate) zones: Vec<Option<Arc<Zone<RawMem>>>>,
    /// This worker's number, which selects its copy of the statistics.
    pub(crate) worker: usize,
    /// The requests in flight, if any rule counts them.
    pub(crate) slots: Option<Arc<SlotTable>>,
}

impl Sink {
    fn zone(&self, zone: u16) -> Option<&Zone<RawMem>> {
        self.zones.get(usize::from(zone))?.as_deref()
    }

    /// Counts what older workers have relayed, and returns true. If another reload has replaced one
    /// of this worker's zones too, it leaves the pipe to the newer workers and returns false.
    pub(crate) fn collect(&self) -> bool {
        pause::between_pauses(|| {
            let is_current = !self.zones.iter().flatten().any(|zone| zone.is_retired());
            if is_current {
                receive(|part| self.charge(part));
            }
            is_current
        })
    }

    /// Counts a charge, unless the reload has removed its rule.
    fn charge(&self, part: &Part) {
        // Finds the rule by the name of its counters. The 0 is only a guess at its index.
        let Some(check) = self.late_check(part, 0) else {
            return;
        };
        let Some(zone) = self.zone(check.zone) else {
            return;
        };
        let mut batch = Batch::default();
        // `settled` marks the hits as a late charge, for a request that was already admitted.
        batch.checks.push(check.settled(None));
        let now = zone.cluster_time(monotonic_now());
        batch.decide(self, now, |finding, denied| {
            if let Some(add) = zone.counters(self.worker, check.index.into()) {
                finding.count(denied, add);
            }
            crate::leader::gossip::note(finding, denied);
            // A relayed charge can cross a rule's `notify` threshold like any other.
            if check.notifies
                && let Some(events) = crate::memory::events::get()
            {
                let decided = Decided {
                    rules: &self.catalog.table,
                    finding,
                    now,
                    name: None,
                };
                events.notify(decided, self);
            }
        });
        // Wakes the driver if it rests, so that peers learn of the hits.
        crate::leader::gossip::note_request();
    }
}

impl Rules for Sink {
    fn table(&self) -> &RuleTable {
        &self.catalog.table
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    // A rule's reset generation, which each reset by an operator raises.
    fn generation(&self, rule: RuleIdx) -> u32 {
        let Location { zone, index } = self.locate(rule);
        self.zone(zone)
            .map_or(0, |zone| zone.reset_generation(index.into()))
    }

    // The old worker has already decided that the rule applies, so no flag is overridden here.
    fn flag(&self, _flag: FlagIdx) -> Option<Share> {
        None
    }

    fn locate(&self, rule: RuleIdx) -> Location {
        self.catalog.locate(rule)
    }
}

impl Store for Sink {
    type Mem = RawMem;

    fn counters(&self, zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.zone(zone)?.table)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        Some(self.slots.as_deref()?)
    }
}
