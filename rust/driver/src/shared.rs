//! The state that the driver's loop and its [`crate::DriverHandle`] share.
//!
//! The handle stores the adapter's settings and callbacks here, and the loop stores its status.
//! Nearly every field is an atomic or an [`ArcSwap`], so that neither thread waits for the other.
//! It outlives restarts of the loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};

use arc_swap::{ArcSwap, ArcSwapOption};
use gabion_rule::attributes::Attributes;

use crate::exports::Billing;
use crate::monitor::Hosting;
use crate::orders::Registers;
use crate::resets::ResetListener;
use crate::snapshots::Snapshots;
use crate::stats::DriverSnapshot;
use crate::status::{ExportStatus, LookupDifference};
use crate::survey::{Reporter, Responder};
use crate::wake::HitWaker;

pub(crate) struct Shared {
    pub(crate) snapshots: Snapshots,
    pub(crate) registers: ArcSwap<Registers>,
    pub(crate) hosting: ArcSwap<Hosting>,
    pub(crate) attributes: ArcSwap<Attributes>,
    pub(crate) deferrable: ArcSwap<BTreeSet<u64>>,
    pub(crate) lookup_differences: ArcSwap<Vec<LookupDifference>>,
    pub(crate) exports: ArcSwapOption<ExportStatus>,
    pub(crate) largest_limits: ArcSwapOption<BTreeMap<String, u64>>,
    pub(crate) billing: Mutex<Option<Box<dyn Billing>>>,
    pub(crate) problem: ArcSwapOption<String>,
    pub(crate) reporter: ArcSwapOption<Reporter>,
    pub(crate) responder: ArcSwapOption<Responder>,
    pub(crate) ticker: ArcSwapOption<Box<dyn Fn() + Send + Sync>>,
    pub(crate) reset_listener: ArcSwapOption<ResetListener>,
    pub(crate) is_signed: AtomicBool,
    pub(crate) turns: AtomicU64,
    pub(crate) warm: AtomicBool,
    pub(crate) ready: AtomicBool,
    pub(crate) key_fingerprint: AtomicU32,
    /// How long the loop may take to end, once it is told to.
    pub(crate) patience_ns: AtomicU64,
    /// Whether the member counts no more hits once the loop has ended.
    pub(crate) is_last: AtomicBool,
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
            is_signed: AtomicBool::new(false),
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
