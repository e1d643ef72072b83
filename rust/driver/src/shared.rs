//! The state that the loop and its [`crate::DriverHandle`] share, which outlives restarts of the
//! loop. Nearly every field is an atomic or an [`ArcSwap`], so that neither thread waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};

use arc_swap::{ArcSwap, ArcSwapOption};
use gabion_rule::attributes::Attributes;

use crate::commands::Registers;
use crate::exports::Billing;
use crate::monitor::Hosting;
use crate::resets::ResetListener;
use crate::snapshots::Snapshots;
use crate::stats::DriverSnapshot;
use crate::status::{ExportStatus, LookupDifference};
use crate::survey::{Reporter, Responder};
use crate::wake::HitWaker;

pub(crate) struct Shared {
    /// The latest status, and whether a reader waits for a newer one.
    pub(crate) snapshots: Snapshots,
    /// The reset generations and flags that operators have set.
    pub(crate) registers: ArcSwap<Registers>,
    /// What the messages about lasting faults must know of the adapter.
    pub(crate) hosting: ArcSwap<Hosting>,
    /// The policy's attributes. The loop compares their lookups with the peers' lookups.
    pub(crate) attributes: ArcSwap<Attributes>,
    /// The hashes of the rules whose updates may wait longer under heavy load.
    pub(crate) deferrable: ArcSwap<BTreeSet<u64>>,
    /// The lookups whose entries have differed at a peer for some time.
    pub(crate) lookup_differences: ArcSwap<Vec<LookupDifference>>,
    /// What a usage export from this member may lack.
    pub(crate) exports: ArcSwapOption<ExportStatus>,
    /// The largest limit that any key has had under each limiter, if that exceeds the limiter's
    /// own. The map's keys are the limiters' ids in hexadecimal.
    pub(crate) largest_limits: ArcSwapOption<BTreeMap<String, u64>>,
    /// The store of customers' names, which the loop exchanges with the peers.
    pub(crate) billing: Mutex<Option<Box<dyn Billing>>>,
    /// What has kept limits from being shared for some time, with its remedy.
    pub(crate) problem: ArcSwapOption<String>,
    /// Gives this member's busiest keys when a peer asks for them.
    pub(crate) reporter: ArcSwapOption<Reporter>,
    /// Replies to the other questions of a peer's admin API.
    pub(crate) responder: ArcSwapOption<Responder>,
    /// Called at each periodic review, so that the adapter needs no timer of its own.
    pub(crate) ticker: ArcSwapOption<Box<dyn Fn() + Send + Sync>>,
    /// Told of each key that an operator has reset.
    pub(crate) reset_listener: ArcSwapOption<ResetListener>,
    /// The number of iterations of the loop, for liveness checks.
    pub(crate) turns: AtomicU64,
    /// Whether the table has the counts of the peers that answer, or the wait for them is over.
    pub(crate) warm: AtomicBool,
    /// Whether the member may take traffic. Like `warm`, it is never cleared.
    pub(crate) ready: AtomicBool,
    /// A hash of the secret of counter keys, which peers compare with theirs; 0 while unknown.
    pub(crate) key_fingerprint: AtomicU32,
    /// How long the loop may take to end, once it is told to.
    pub(crate) patience_ns: AtomicU64,
    /// Whether the member counts no more hits once the loop has ended.
    pub(crate) is_last: AtomicBool,
    /// Lets requests and the handle wake the loop.
    pub(crate) waker: Arc<HitWaker>,
}

impl Shared {
    pub(crate) fn new(snapshot: DriverSnapshot, registers: Registers) -> Self {
        Shared {
            snapshots: Snapshots::new(snapshot),
            registers: ArcSwap::from_pointee(registers),
            hosting: ArcSwap::default(),
            attributes: ArcSwap::default(),
            deferrable: ArcSwap::default(),
            lookup_differences: ArcSwap::default(),
            exports: ArcSwapOption::empty(),
            largest_limits: ArcSwapOption::empty(),
            billing: Mutex::default(),
            problem: ArcSwapOption::empty(),
            reporter: ArcSwapOption::empty(),
            responder: ArcSwapOption::empty(),
            ticker: ArcSwapOption::empty(),
            reset_listener: ArcSwapOption::empty(),
            turns: AtomicU64::new(0),
            warm: AtomicBool::new(false),
            ready: AtomicBool::new(false),
            key_fingerprint: AtomicU32::new(0),
            patience_ns: AtomicU64::new(0),
            is_last: AtomicBool::new(false),
            waker: Arc::default(),
        }
    }
}
