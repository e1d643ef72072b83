//! Decides a request's [`Charge`]s in two phases, so that a request that one rule denies uses no
//! quota of the others:
//!
//! 1. Charges to the same counter are merged, and all counters are read. If any enforced counter
//!    would overflow, the one with the longest wait denies the request, and only overdrafts (costs
//!    that are already spent) are charged.
//! 2. Otherwise the counters are charged, or *reserved*, in order of least remaining quota, and dry
//!    runs last. A concurrent request can still make one of them fail, which denies the request.
//!    The order makes that most likely before anything is charged. Earlier charges are not rolled
//!    back, and are reported as *phantom hits*.
//!
//! A dry run counts until its word saturates, and never denies the request, but it reports the
//! verdict that enforcement would give. A charge of 0 hits only reads: it neither claims a row nor
//! marks one dirty. A cost above the limit or the burst is denied and, without overdraft, changes
//! nothing.
// defines: adm-11, adm-18, adm-19, adm-20, adm-21

use std::cmp::Reverse;
use std::hint::cold_path;
use std::slice;

use crate::Table;
use crate::charge::{Act, RowOp};
use crate::evict::Claimant;
use crate::fast::FEW;
use crate::layout::{LINE, Sub, TAG_LINE};
use crate::limits::{CHARGES_MAX, CLAIM_ATTEMPTS_MAX, NOW_MAX_NS};
use crate::mem::{Fault, Mem};
use crate::probe::{Lookup, Mix};
use crate::stats::Stat;
use crate::types::{Charge, Decision, FailOpen, Overdraft};
use crate::word::{HeadFormat, NARROW, Spot};
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::{ClusterTime, Key, Mode, RuleIdx};

/// Takes a slow path on a copy, so that the fast path can keep the original in registers.
#[inline(always)]
fn on_copy(charge: &mut Charge, decide: impl FnOnce(&mut Charge) -> Decision) -> Decision {
    cold_path();
    let mut copy = charge.clone();
    let decision = decide(&mut copy);
    *charge = copy;
    decision
}

impl<M: Mem> Table<M> {
    /// Decides a request. If any enforced charge would exceed its limit, the one with the longest
    /// wait denies; otherwise all are charged, least remaining quota first. Writes a verdict into
    /// each charge, keeps their order, and does not allocate. A denial charges nothing but
    /// overdrafts and [`Decision::phantom_hits`].
    #[inline(always)]
    pub fn decide(&self, charges: &mut [Charge], now: ClusterTime) -> Decision {
        self.dispatch(charges, now, |decision| decision)
    }

    /// As [`Table::decide`], for callers that only need to know whether the request is denied.
    #[inline(always)]
    pub fn denies(&self, charges: &mut [Charge], now: ClusterTime) -> bool {
        self.dispatch(charges, now, |decision| decision.outcome == Outcome::Denied)
    }

    /// Picks the path for a request. `keep` extracts what the caller needs from the decision, and
    /// is inlined into each path so that the compiler can omit the rest.
    #[inline(always)]
    fn dispatch<T>(
        &self,
        charges: &mut [Charge],
        now: ClusterTime,
        keep: impl Fn(Decision) -> T,
    ) -> T {
        if let [only] = charges {
            return keep(self.decide_one(only, now));
        }
        if is_plausible(now) {
            // `Err` is a denial by a lost race. `None` means that the fast path charged nothing.
            match self.decide_few(charges, now) {
                Some(Ok(())) => return keep(allowed(charges)),
                Some(Err(denial)) => return keep(denial),
                None => {}
            }
        }
        cold_path();
        keep(self.decide_many(charges, now))
    }

    /// Starts to load the lines that the lookup of `key` reads first, so that the cache miss
    /// overlaps with the caller's other work.
    #[inline(always)]
    pub fn prefetch_key(&self, rule: RuleIdx, key: Key) {
        let Some(sub) = self.sub(rule) else {
            return;
        };
        let mix = Mix::of(sub, key);
        if sub.has_front() && !self.is_beyond_caches(sub) {
            // The front's few tags stay in the caches, and the key can be in any of its ways.
            if let Some(line_index) = self.first_tagged(sub, mix.front(sub), mix.fp_twice()) {
                self.mem.prefetch(sub.pool.rows + line_index * LINE);
            }
            return;
        }
        let set = mix.first(sub);
        self.mem.prefetch(sub.pool.tags + set * TAG_LINE);
        // A set fills from its first row.
        self.mem.prefetch(sub.pool.rows + set * LINE);
    }

    /// Reads a counter without charging it. During a migration, this may copy its row from the
    /// predecessor. A key without a row reads as unused, even if other members have counted a few
    /// hits of it.
    pub fn read(&self, rule: RuleIdx, key: Key, now: ClusterTime) -> Reading {
        let Some(sub) = self.sub(rule) else {
            return Reading::unused(0);
        };
        let op = RowOp::of(0, None, Act::Read);
        let (verdict, _) = self.peek(sub, key, op, now);
        verdict.reading
    }

    #[inline(always)]
    fn decide_one(&self, charge: &mut Charge, now: ClusterTime) -> Decision {
        let enforced = charge.mode == Mode::Enforce && charge.overdraft.is_none();
        let sub = match self.sub(charge.rule) {
            Some(sub) if enforced && is_plausible(now) => sub,
            _ => {
                return on_copy(charge, |copy| self.decide_many(slice::from_mut(copy), now));
            }
        };
        // `fast` is set for a plain fixed window. Both calls give `None` if they charged nothing
        // and left the decision to the slower path.
        let outcome = if sub.fast.is_some() && charge.limit.is_none() {
            self.decide_fast(sub, charge, now)
        } else {
            self.admit_one(sub, charge, now).map(|()| Outcome::Allowed)
        };
        match outcome {
            Some(outcome) => sole_decision(charge, outcome),
            None => on_copy(charge, |copy| self.decide_own(sub, copy, now)),
        }
    }

    /// Decides an enforced charge that no fast path took.
    #[inline(never)]
    fn decide_own(&self, sub: &Sub, charge: &mut Charge, now: ClusterTime) -> Decision {
        // A peek, or a cost that can never fit, must not claim a row. Both need the read phase
        // first.
        if charge.peek > 0 || charge.hits > charge.limit_in(sub) {
            return self.decide_many(slice::from_mut(charge), now);
        }
        let op = charge.op(charge.hits, Act::Enforce);
        let (verdict, fail_open) = self.charge(sub, charge.key, op, None, now);
        charge.verdict = verdict;
        charge.fail_open = fail_open;
        sole_decision(charge, verdict.outcome)
    }

    /// The general path: both phases, for any number and kind of charges.
    #[inline(never)]
    fn decide_many(&self, charges: &mut [Charge], now: ClusterTime) -> Decision {
        let clock_ok = is_plausible(now);
        for (i, charge) in charges.iter_mut().enumerate() {
            charge.fail_open = None;
            charge.spot = None;
            charge.merged = Some(charge.hits);
            let known = self.sub(charge.rule).is_some() && i < CHARGES_MAX;
            if !clock_ok {
                self.fail_open(charge, FailOpen::BadClock);
            } else if !known {
                self.fail_open(charge, FailOpen::UnknownRule);
            }
        }
        if clock_ok {
            merge(charges);
            self.prefetch(charges);
            for charge in charges.iter_mut() {
                self.evaluate(charge, now);
            }
        }
        if let Some(decider) = longest_wait(charges) {
            copy_verdicts(charges);
            return Decision {
                outcome: Outcome::Denied,
                decider: Some(decider),
                phantom_hits: 0,
            };
        }
        self.reserve_all(charges, now)
    }

    /// Admits a charge uncounted.
    fn fail_open(&self, charge: &mut Charge, why: FailOpen) {
        let limit = self.sub(charge.rule).map_or(0, |s| charge.limit_in(s));
        charge.verdict = Verdict::allowed(Reading::unused(limit));
        charge.fail_open = Some(why);
        charge.merged = None;
        match why {
            FailOpen::UnknownRule => self.note(Stat::UnknownRules, 1),
            FailOpen::BadClock => self.note(Stat::BadClock, 1),
            // `uncounted` counts these.
            FailOpen::TableFull | FailOpen::Doorkeeper => {}
        }
    }

    /// Starts to load the tags for all charges, so that their cache misses overlap.
    fn prefetch(&self, charges: &[Charge]) {
        for charge in charges {
            if let Some(sub) = self.sub(charge.rule) {
                let set = Mix::of(sub, charge.key).likeliest(sub, self.is_beyond_caches(sub));
                self.mem.prefetch(sub.pool.tags + set * TAG_LINE);
            }
        }
    }

    /// Evaluates a charge without recording it, unless it is an overdraft.
    fn evaluate(&self, charge: &mut Charge, now: ClusterTime) {
        let (Some(hits), Some(sub)) = (charge.merged, self.sub(charge.rule)) else {
            return;
        };
        match charge.mode {
            Mode::Disabled => {
                charge.verdict = Verdict::allowed(Reading::unused(charge.limit_in(sub)));
                charge.merged = None;
            }
            Mode::Unlimited => {
                charge.verdict = Verdict::allowed(Reading::unused(u32::MAX));
                charge.merged = None;
            }
            Mode::DenyAll => {
                // No wait would help, so the rest of the current epoch (time bucket) is reported.
                let reset_ns = sub.plan.epoch_rest_ns(now);
                let reading = Reading {
                    limit: 0,
                    remaining: 0,
                    reset_ns,
                    used: 0,
                };
                charge.verdict = Verdict::denied(reading, reset_ns);
            }
            Mode::Enforce | Mode::DryRun => {
                // Under `AtLimit`, even a check of 0 hits needs one hit of quota.
                let least = u32::from(charge.overdraft == Some(Overdraft::AtLimit));
                let op = charge.op(hits.max(charge.peek).max(least), Act::Peek);
                let (verdict, spot) = self.peek(sub, charge.key, op, now);
                charge.verdict = verdict;
                charge.spot = spot;
                if charge.overdraft.is_some() && hits > 0 {
                    self.overdraw(sub, charge, hits, now);
                }
            }
        }
    }

    /// Records a cost that is already spent, whatever the request's outcome. spec: adm-38
    #[inline(never)]
    fn overdraw(&self, sub: &Sub, charge: &mut Charge, hits: u32, now: ClusterTime) {
        let op = charge.op(hits, Act::Saturate);
        let (mut verdict, fail_open) = self.charge(sub, charge.key, op, charge.spot, now);
        if verdict.outcome == Outcome::Denied {
            // The cost is not retried, so the wait is until the budget reopens.
            verdict = Verdict::denied(verdict.reading, verdict.reading.reset_ns);
        }
        charge.verdict = verdict;
        charge.fail_open = fail_open;
    }

    /// The verdict of `op` without charging, and the key's row if it has one.
    fn peek(&self, sub: &Sub, key: Key, op: RowOp, now: ClusterTime) -> (Verdict, Option<Spot>) {
        let fmt = sub.format;
        let lookup = Lookup::of(sub, key);
        // Repeats if the row is reused for another key while it is read.
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let Some(spot) = self.find_or_inherit(sub, fmt, &lookup, key, now) else {
                break;
            };
            if !fmt.is_live(spot.head) {
                // The row is being claimed, and has no hits yet.
                break;
            }
            if let Some(verdict) = self.charge_row(sub, fmt, spot, op, now) {
                return (verdict, Some(spot));
            }
        }
        let limit = op.limit_in(sub);
        let reading = Reading::unused(limit);
        if op.hits > limit {
            // The key has no row, but these hits would not fit an unused counter either.
            let wait_ns = sub.plan.epoch_rest_ns(now);
            return (Verdict::denied(reading, wait_ns), None);
        }
        (Verdict::allowed(reading), None)
    }

    /// The second phase of a decision: charges each counter, after none denied on reading.
    fn reserve_all(&self, charges: &mut [Charge], now: ClusterTime) -> Decision {
        // Zeroing an array for `CHARGES_MAX` takes longer than deciding a few.
        let ranks: &mut [u64] = if charges.len() <= FEW {
            &mut [0; FEW]
        } else {
            &mut [0; CHARGES_MAX]
        };
        let ranks = tightest_first(charges, ranks, self.mem.planted(Fault::FixedOrderReserve));
        let mut phantom_hits = 0u64;
        let mut denied = None;
        for rank in ranks {
            let charge = &mut charges[position(*rank)];
            let (Some(hits), Some(sub)) = (charge.merged, self.sub(charge.rule)) else {
                continue;
            };
            // A dry run's peek that does not fit has nothing to record, and keeps its verdict.
            let is_refused_peek = hits == 0 && charge.verdict.outcome == Outcome::Denied;
            // An overdraft was recorded in the first phase.
            if charge.overdraft.is_some() || is_refused_peek {
                continue;
            }
            let act = match charge.mode {
                Mode::Enforce => Act::Enforce,
                // A dry run counts even past its limit.
                _ => Act::Saturate,
            };
            let op = charge.op(hits, act);
            let (verdict, fail_open) = self.charge(sub, charge.key, op, charge.spot, now);
            charge.verdict = verdict;
            charge.fail_open = fail_open;
            if verdict.outcome == Outcome::Denied && act == Act::Enforce {
                denied = Some(charge.tag);
                break;
            }
            // These hits become phantom hits only if a later charge is denied.
            if fail_open.is_none() {
                phantom_hits += u64::from(hits);
            }
        }
        copy_verdicts(charges);
        if let Some(tag) = denied {
            return self.lost_race(tag, phantom_hits);
        }
        allowed(charges)
    }

    /// A denial after other charges of the request had reserved `phantom_hits`.
    pub(crate) fn lost_race(&self, tag: u8, phantom_hits: u64) -> Decision {
        self.note(Stat::PhantomHits, phantom_hits);
        Decision {
            outcome: Outcome::Denied,
            decider: Some(tag),
            phantom_hits,
        }
    }

    /// Applies `op` to the row of `key`, which is `spot` if known. Claims a row if there is none.
    #[inline(always)]
    pub(crate) fn charge(
        &self,
        sub: &Sub,
        key: Key,
        op: RowOp,
        spot: Option<Spot>,
        now: ClusterTime,
    ) -> (Verdict, Option<FailOpen>) {
        // `NARROW` is the usual format of a head. Passing it as a constant makes the shifts
        // constants on the common path.
        if sub.format == NARROW {
            self.charge_as(sub, NARROW, key, op, spot, now)
        } else {
            self.charge_as(sub, sub.format, key, op, spot, now)
        }
    }

    #[inline(always)]
    fn charge_as(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        key: Key,
        op: RowOp,
        mut spot: Option<Spot>,
        now: ClusterTime,
    ) -> (Verdict, Option<FailOpen>) {
        // Computed lazily, since it is rarely needed when the row is known.
        let mut lookup = None;
        // Repeats if the row is reused for another key meanwhile. Only the first round uses `spot`.
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let found = match spot.take() {
                None => {
                    let lookup = *lookup.get_or_insert_with(|| Lookup::of(sub, key));
                    self.find_or_inherit(sub, fmt, &lookup, key, now)
                }
                known => known,
            };
            let found = match found {
                Some(found) if fmt.is_live(found.head) => found,
                _ if op.hits == 0 => break,
                _ => {
                    let who = Claimant::Request {
                        hits: op.hits,
                        limit: op.limit_in(sub),
                    };
                    let lookup = *lookup.get_or_insert_with(|| Lookup::of(sub, key));
                    match self.claim(sub, fmt, &lookup, key, now, who) {
                        Ok(found) => found,
                        Err(why) => return self.uncounted(sub, op, why),
                    }
                }
            };
            if let Some(verdict) = self.charge_row(sub, fmt, found, op, now) {
                return (verdict, None);
            }
        }
        if op.hits == 0 {
            return (Verdict::allowed(Reading::unused(op.limit_in(sub))), None);
        }
        self.uncounted(sub, op, FailOpen::TableFull)
    }

    /// Admits hits for which there is no row, and counts them in the statistics.
    #[cold]
    fn uncounted(&self, sub: &Sub, op: RowOp, why: FailOpen) -> (Verdict, Option<FailOpen>) {
        let stat = match why {
            // The doorkeeper lets a new key evict a row only on its second request.
            FailOpen::Doorkeeper => Stat::DoorkeeperHits,
            _ => Stat::FullAdmits,
        };
        self.note(stat, u64::from(op.hits));
        let reading = Reading::unused(op.limit_in(sub));
        (Verdict::allowed(reading), Some(why))
    }
}

/// Whether a time is in `1..=NOW_MAX_NS`. It takes one comparison, because 0 wraps to the maximum.
#[inline(always)]
pub(crate) fn is_plausible(now: ClusterTime) -> bool {
    now.as_nanos().wrapping_sub(1) < NOW_MAX_NS
}

/// The decision of a request that is one enforcing charge.
#[inline(always)]
fn sole_decision(charge: &Charge, outcome: Outcome) -> Decision {
    Decision {
        outcome,
        decider: Some(charge.tag),
        phantom_hits: 0,
    }
}

impl Charge {
    #[inline]
    pub(crate) fn op(&self, hits: u32, act: Act) -> RowOp {
        RowOp {
            hits,
            limit: self.limit,
            act,
            ignores_shares: self.ignores_shares,
        }
    }

    fn limit_in(&self, sub: &Sub) -> u32 {
        self.op(0, Act::Read).limit_in(sub)
    }

    /// Whether both charge the same counter with the same mode and limit.
    fn is_like(&self, other: &Charge) -> bool {
        (self.rule, self.key, self.mode, self.limit)
            == (other.rule, other.key, other.mode, other.limit)
    }
}

/// Adds the hits and the peeks of charges on the same counter to the first charge.
fn merge(charges: &mut [Charge]) {
    for i in 1..charges.len() {
        let (before, rest) = charges.split_at_mut(i);
        let charge = &mut rest[0];
        let Some(hits) = charge.merged else { continue };
        let first = before
            .iter_mut()
            .find(|earlier| earlier.merged.is_some() && earlier.is_like(charge));
        if let Some(first) = first {
            first.merged = first.merged.map(|sum| sum.saturating_add(hits));
            first.peek = first.peek.saturating_add(charge.peek);
            first.overdraft = first.overdraft.or(charge.overdraft);
            charge.merged = None;
        }
    }
}

/// Gives merged charges the verdict of the one they were merged into.
fn copy_verdicts(charges: &mut [Charge]) {
    for i in 0..charges.len() {
        let c = &charges[i];
        let uncounted = matches!(c.mode, Mode::Disabled | Mode::Unlimited);
        if c.merged.is_some() || c.fail_open.is_some() || uncounted {
            continue;
        }
        let into = charges
            .iter()
            .find(|other| other.merged.is_some() && other.is_like(c));
        if let Some((verdict, fail_open)) = into.map(|other| (other.verdict, other.fail_open)) {
            charges[i].verdict = verdict;
            charges[i].fail_open = fail_open;
        }
    }
}

/// The tag of the enforcing charge that is denied for longest.
fn longest_wait(charges: &[Charge]) -> Option<u8> {
    charges
        .iter()
        // This keeps `Mode::DenyAll` as well as `Mode::Enforce`.
        .filter(|charge| charge.merged.is_some() && charge.mode != Mode::DryRun)
        .filter(|charge| charge.verdict.outcome == Outcome::Denied)
        // The first of equals.
        .min_by_key(|charge| Reverse(charge.verdict.retry_after_ns))
        .map(|charge| charge.tag)
}

/// An admission. It names the enforcing charge that is nearest to denying: least remaining, then
/// the longest until that changes.
#[inline(always)]
fn allowed(charges: &[Charge]) -> Decision {
    let mut decider = None;
    let mut least = (0, Reverse(0));
    for c in charges {
        let rank = (
            c.verdict.reading.remaining,
            Reverse(c.verdict.reading.reset_ns),
        );
        let enforced = c.merged.is_some() && c.mode == Mode::Enforce && c.fail_open.is_none();
        if enforced && (decider.is_none() || rank < least) {
            decider = Some(c.tag);
            least = rank;
        }
    }
    Decision {
        outcome: Outcome::Allowed,
        decider,
        phantom_hits: 0,
    }
}

/// The order in which to reserve the charges. Enforcing ones come first, by least remaining quota,
/// so that a race is most likely lost before anything is charged. It sorts ranks because charges
/// are large. `is_fixed` skips the sort.
fn tightest_first<'r>(charges: &[Charge], ranks: &'r mut [u64], is_fixed: bool) -> &'r [u64] {
    let ranks = &mut ranks[..charges.len().min(CHARGES_MAX)];
    for ((i, charge), rank) in (0u64..).zip(charges).zip(ranks.iter_mut()) {
        let is_late = u64::from(charge.mode == Mode::DryRun);
        // The index in the low byte keeps the sort stable and identifies the charge. Charge 2 with
        // 5 remaining has the rank 0x0502, and 0x8000_0000_0000_0502 if it is a dry run.
        *rank = is_late << 63 | u64::from(charge.verdict.reading.remaining) << 8 | i;
    }
    if !is_fixed {
        ranks.sort_unstable();
    }
    ranks
}

/// The index of the charge that a rank belongs to.
#[inline]
pub(crate) fn position(rank: u64) -> usize {
    usize::from(rank.to_le_bytes()[0])
}
