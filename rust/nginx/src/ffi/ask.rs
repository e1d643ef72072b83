//! What a request is asked: its rules, their values, the decision.
//!
//! I promise that what fails admits, and that nothing is taken from the system's heap.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use arrayvec::ArrayVec;
use gabion_driver::monotonic_ns;
use gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
use gabion_rule::{Counted, Key, Matching, Mode, Overdraft};
use gabion_table::{Charge, RawMem, Table};
use ngx::ffi::ngx_int_t;

use super::conf::{LocConf, Ready, SharedZone};
use super::phase::Evaluation;
use super::request::{worker, Request};
use super::text::Text;
use super::{phase, planted};
use crate::answer::{charge_late, Answer, Ask, InHeaders, Status, Zones};
use crate::catalog::Bound;
use crate::truth::is_true;
use crate::zone::Stat;

/// Status of a request whose descriptors are too long.
const TOO_LARGE: ngx_int_t = 400;

/// Relaxed: a number for people, in one thread.
static COUNTED_LATE: AtomicU64 = AtomicU64::new(0);

/// Requests that this process counted in memory that a reload had replaced.
pub(super) fn counted_late() -> u64 {
    COUNTED_LATE.load(Ordering::Relaxed)
}

/// A request that is asked.
pub(super) struct Asked<'r> {
    pub(super) r: Request<'r>,
    pub(super) loc: &'r LocConf,
    pub(super) ready: &'r Ready,
}

/// A worker's buffers for one decision. They have room for every rule, so they never grow.
pub(super) struct Scratch {
    /// The rules that apply.
    pub(super) asks: Vec<Ask>,
    charges: Vec<Charge>,
    /// What happened to each rule, by its index in the catalog.
    pub(super) outcomes: Vec<(u16, Stat)>,
    /// Bytes of all values that were read.
    pub(super) bytes: Cell<u64>,
}

impl Scratch {
    pub(super) fn new(rules: usize) -> Self {
        Scratch {
            asks: Vec::with_capacity(rules),
            charges: Vec::with_capacity(rules),
            outcomes: Vec::with_capacity(rules),
            bytes: Cell::new(0),
        }
    }

    fn clear(&mut self) {
        self.asks.clear();
        self.charges.clear();
        self.outcomes.clear();
        self.bytes.set(0);
    }
}

/// Keys and values of a descriptor.
pub(super) type Pairs<'a> = ArrayVec<(&'a [u8], &'a [u8]), MAX_DESCRIPTOR_ENTRIES>;

impl<'r> Asked<'r> {
    /// `earlier` is the evaluation in the location that redirected here, which counted nothing.
    pub(super) fn ask(&self, earlier: Option<&Evaluation<'_>>) -> ngx_int_t {
        planted("decision");
        let mut scratch = self.ready.scratch.borrow_mut();
        scratch.clear();
        match self.loc.is_plain {
            true => self.gather_plain(&mut scratch),
            false => self.gather(&mut scratch),
        }
        if scratch.bytes.get() > self.ready.settings.descriptor_bytes_max {
            self.report_too_large();
            return TOO_LARGE;
        }
        if let Some(earlier) = earlier {
            scratch
                .asks
                .retain(|ask| !earlier.any(ask.rule, |stat| self.is_final(ask, stat)));
            scratch
                .outcomes
                .retain(|&(rule, now)| !earlier.any(rule, |stat| stat == now));
        }
        let (answer, in_headers) = self.decide(&mut scratch);
        let counts = |c: &Charge| c.hits > 0 && c.mode.counts() && c.fail_open.is_none();
        let counted = scratch.charges.iter().any(counts);
        if phase::remember(self.r, answer, counted, &mut scratch).is_none() {
            self.report_internal_error();
        }
        // Sending a response calls back into the module.
        drop(scratch);
        self.tell(&answer, in_headers, earlier.is_some())
    }

    /// Whether a rule's outcome in an earlier location still holds after an internal redirect.
    fn is_final(&self, ask: &Ask, earlier: Stat) -> bool {
        match earlier {
            Stat::Passed | Stat::RejectedDryRun | Stat::Replaced | Stat::AfterLast => true,
            // A policy exempts the path that the client asked for, whatever it is rewritten to.
            Stat::Exempted => self.bound(ask.rule).rule.matching == Matching::Request,
            _ => false,
        }
    }

    pub(super) fn bound(&self, rule: u16) -> &'r Bound {
        &self.ready.catalog.rules[usize::from(rule)]
    }

    /// The rules that are named here, when none of them knows of another or has conditions in its
    /// file.
    fn gather_plain(&self, scratch: &mut Scratch) {
        let (Some(hasher), catalog) = (self.ready.hasher.get(), &self.ready.catalog) else {
            return;
        };
        for &at in &self.loc.rules {
            let Some(bound) = catalog.rules.get(usize::from(at)) else {
                continue;
            };
            if bound.rule.mode == Mode::Disabled {
                continue;
            }
            let mut pairs = Pairs::new();
            match self.read(usize::from(at), &scratch.bytes, &mut pairs) {
                Ok(()) => {
                    let era = self.era(bound);
                    let Some(key) = catalog.table.key(hasher, at, &pairs, era) else {
                        continue; // the table has every rule
                    };
                    scratch
                        .asks
                        .push(ask_of(at, bound, key, None, Counted::Now));
                }
                Err(Some(stat)) => scratch.outcomes.push((at, stat)),
                Err(None) => {}
            }
        }
    }

    /// The reset era of a rule's counters.
    pub(super) fn era(&self, bound: &Bound) -> u32 {
        let zone = self.zone(bound.zone);
        zone.map_or(0, |zone| zone.era(usize::from(bound.index)))
    }

    fn decide(&self, scratch: &mut Scratch) -> (Answer, InHeaders) {
        let Scratch {
            asks,
            charges,
            outcomes,
            ..
        } = scratch;
        let zones = Zones {
            table: &|at| self.zone(usize::from(at)).map(|zone| &*zone.table),
            overdraft: &|ask| {
                self.ready.catalog.table.extensions(ask.rule).overdraft == Overdraft::On
            },
            now_ns: self.now_ns(asks),
        };
        charges.extend(asks.iter().map(Ask::charge));
        let upgrading = self.each_legacy(asks, |table, ask, key| {
            table.import_legacy(ask.index, ask.key, key, zones.now_ns);
        });
        let (mut answer, in_headers) = zones.decide(asks, charges, &mut |ask, stat| {
            outcomes.push((ask.rule, stat))
        });
        for &(rule, stat) in outcomes.iter() {
            self.note(rule, stat);
            if stat.is_uncounted() && answer.status == Status::Exempted {
                answer.status = Status::Bypassed;
            }
        }
        if answer.status != Status::Rejected {
            self.count_late(asks);
            if upgrading {
                self.each_legacy(asks, |table, ask, key| {
                    table.export_legacy(ask.index, key, ask.charge().hits, zones.now_ns);
                });
            }
        }
        (answer, in_headers)
    }

    /// Calls `f` for each token bucket that is shared with release 0.1; true if there is one.
    // spec: bkt-9
    fn each_legacy(&self, asks: &[Ask], f: impl Fn(&Table<RawMem>, &Ask, Key)) -> bool {
        let shared = asks.iter().filter_map(|ask| {
            let table = &self.zone(usize::from(ask.zone))?.table;
            let needed = table.needs_legacy_key(ask.index) && ask.mode.counts();
            f(table, ask, needed.then(|| self.legacy_key(ask.rule))??);
            Some(())
        });
        shared.count() > 0
    }

    /// The response is known: what was only read is charged, if the response is of the kind.
    pub(super) fn charge_late(&self, ask: &Ask) {
        let Some(status) = self
            .ready
            .status
            .as_ref()
            .and_then(|text| self.evaluate(text))
        else {
            return self.note(ask.rule, Stat::PredicateFailed);
        };
        let charge = self.bound(ask.rule).rule.charge.as_ref();
        if charge.is_some_and(|charge| charge.fits(status)) {
            let asks = std::slice::from_ref(ask);
            self.each_legacy(asks, |table, ask, key| {
                table.export_legacy(ask.index, key, 1, self.now_ns(asks))
            });
            self.count_late(asks);
            let table = |at: u16| self.zone(usize::from(at)).map(|zone| &*zone.table);
            charge_late(asks, self.now_ns(asks), &table, &mut |ask, stat| {
                self.note(ask.rule, stat)
            });
        }
    }

    fn now_ns(&self, asks: &[Ask]) -> u64 {
        let zone = asks
            .first()
            .and_then(|ask| self.zone(usize::from(ask.zone)));
        monotonic_ns().saturating_add_signed(zone.map_or(0, SharedZone::offset_ns))
    }

    /// What is charged here is lost when a reload has replaced the memory.
    fn count_late(&self, asks: &[Ask]) {
        let zone = |ask: &Ask| self.zone(usize::from(ask.zone));
        if asks
            .iter()
            .any(|ask| zone(ask).is_some_and(SharedZone::is_retired))
        {
            COUNTED_LATE.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn zone(&self, at: usize) -> Option<&SharedZone> {
        Some(&**self.ready.zones.get(at)?.get()?)
    }

    /// Counts a rule's outcome, and warns if counts were lost.
    fn note(&self, rule: u16, stat: Stat) {
        let slot = worker();
        let bound = self.bound(rule);
        if let Some(zone) = self.zone(bound.zone) {
            zone.note(slot, usize::from(bound.index), stat);
            if zone.has_unreported_evictions() {
                self.report_evictions(bound, zone);
            }
        }
        if stat.is_uncounted() {
            self.report_uncounted(bound, stat);
        }
    }

    /// Reads what a rule of nginx's own bindings counts by.
    ///
    /// # Errors
    /// What it counts as when it does not apply; `None`: it is not about such requests.
    pub(super) fn read<'s>(
        &'s self,
        at: usize,
        bytes: &Cell<u64>,
        pairs: &mut Pairs<'s>,
    ) -> Result<(), Option<Stat>> {
        let (bound, compiled) = (&self.ready.catalog.rules[at], &self.ready.compiled[at]);
        for (condition, applies_if) in [(&compiled.except_if, false), (&compiled.only_if, true)] {
            match condition.as_ref().map(|text| self.evaluate(text)) {
                Some(Some(value)) if is_true(value) == applies_if => {}
                Some(Some(_)) => return Err(Some(Stat::Exempted)),
                Some(None) => return Err(Some(Stat::PredicateFailed)),
                None => {}
            }
        }
        let patterns = &bound.rule.descriptors;
        let bindings = bound.bindings.iter().zip(&compiled.bindings);
        for ((binding, value), pattern) in bindings.zip(patterns) {
            let Some(mut value) = self.evaluate(value) else {
                return Err(Some(Stat::PredicateFailed));
            };
            if value.is_empty() {
                let Some(fallback) = &bound.fallback else {
                    return Err(Some(Stat::EmptyKey));
                };
                value = fallback.as_bytes();
            }
            if !self.has_room(value, bytes) {
                return Err(Some(Stat::KeyTooLong));
            }
            if !pattern.value.matches(value) {
                return Err(None);
            }
            if pairs.try_push((binding.key.as_bytes(), value)).is_err() {
                return Err(Some(Stat::PredicateFailed));
            }
        }
        Ok(())
    }

    /// Whether a value is short enough to be counted.
    pub(super) fn has_room(&self, value: &[u8], bytes: &Cell<u64>) -> bool {
        let length = value.len() as u64;
        bytes.set(bytes.get().saturating_add(length));
        length <= self.ready.settings.key_bytes_max
    }

    /// The text for this request.
    pub(super) fn evaluate(&self, text: &'r Text) -> Option<&'r [u8]> {
        self.r.evaluate(text)
    }
}

/// What is asked of a rule that applies.
pub(super) fn ask_of(
    rule: u16,
    bound: &Bound,
    key: Key,
    limit: Option<u32>,
    counted: Counted,
) -> Ask {
    Ask {
        rule,
        zone: u16::try_from(bound.zone).unwrap_or(u16::MAX),
        index: bound.index,
        key,
        mode: bound.rule.mode,
        limit: limit.or(bound.tiered_limit),
        counted,
    }
}
