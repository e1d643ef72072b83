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
use crate::layout::{LINE, Sub, TAG_LINE};
use crate::limits::{CHARGES_MAX, CLAIM_ATTEMPTS_MAX, NOW_MAX_NS};
use crate::mem::{Fault, Mem};
use crate::probe::{Lookup, Mix};
use crate::stats::Stat;
use crate::types::{Charge, Decision, FailOpen, Found, Overdraft};
use crate::word::{HeadFormat, NARROW, Spot};
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::{ClusterTime, Key, Mode, RuleIdx};

/// The number of charges that most requests stay within.
const FEW: usize = 8;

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
        if let [only] = charges {
            return self.decide_one(only, now);
        }
        self.decide_many(charges, now)
    }

    /// As [`Table::decide`], for callers that only need to know whether the request is denied.
    #[inline(always)]
    pub fn denies(&self, charges: &mut [Charge], now: ClusterTime) -> bool {
        if let [only] = charges {
            return self.decide_one(only, now).outcome == Outcome::Denied;
        }
        self.read_all(charges, now).is_some() || self.reserve_all(charges, now).is_some()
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
        let (verdict, _) = self.peek(sub, key, op, self.look_up(sub, key), now);
        verdict.reading
    }

    /// Finds the verdicts of a request that is denied whatever its counters show, and charges only
    /// its overdrafts.
    #[inline]
    pub fn refuse(&self, charges: &mut [Charge], now: ClusterTime) {
        // A banned client's window is usually full.
        if let [only] = charges
            && let Some(sub) = self.sub_of_simple(only, now)
            && let Found::Row(spot) = self.look_up(sub, only.key)
            && self.decide_fast(sub, spot, only, false, now).is_some()
        {
            return;
        }
        if self.read_all(charges, now).is_none() {
            self.withdraw_all(charges, now);
        }
    }

    /// The sub-table of a charge that is enforced and has hits to record.
    #[inline(always)]
    fn sub_of_simple(&self, charge: &Charge, now: ClusterTime) -> Option<&Sub> {
        let enforced = charge.mode == Mode::Enforce && charge.overdraft.is_none();
        let records = charge.hits > 0 && charge.peek <= charge.hits;
        self.sub(charge.rule)
            .filter(|_| enforced && records && is_plausible(now))
    }

    /// A single charge needs no first phase, if it is enforced and has hits to record.
    #[inline(always)]
    fn decide_one(&self, charge: &mut Charge, now: ClusterTime) -> Decision {
        let Some(sub) = self.sub_of_simple(charge, now) else {
            return on_copy(charge, |copy| self.decide_many(slice::from_mut(copy), now));
        };
        let found = self.look_up(sub, charge.key);
        if let Found::Row(spot) = found
            && let Some(outcome) = self.decide_fast(sub, spot, charge, true, now)
        {
            return sole_decision(charge, outcome);
        }
        on_copy(charge, |copy| self.decide_own(sub, copy, found, now))
    }

    /// Decides such a charge if its row is missing, in another epoch or of another kind.
    #[inline(never)]
    fn decide_own(
        &self,
        sub: &Sub,
        charge: &mut Charge,
        found: Found,
        now: ClusterTime,
    ) -> Decision {
        // A cost that can never fit must not claim a row, so it needs the first phase.
        if charge.hits > charge.limit_in(sub) {
            return self.decide_many(slice::from_mut(charge), now);
        }
        let op = charge.op(charge.hits, Act::Enforce);
        (charge.verdict, charge.fail_open) = self.charge(sub, charge.key, op, found, now);
        sole_decision(charge, charge.verdict.outcome)
    }

    /// Both phases, for any number and kind of charges.
    #[inline(always)]
    fn decide_many(&self, charges: &mut [Charge], now: ClusterTime) -> Decision {
        if let Some(denial) = self.read_all(charges, now) {
            return denial;
        }
        match self.reserve_all(charges, now) {
            Some(denial) => denial,
            None => allowed(charges),
        }
    }

    /// The first phase of [`Table::decide`]: reads every counter, and returns the denial if one of
    /// them has no room. Otherwise the caller goes on with [`Table::reserve_all`], or refuses the
    /// request for a reason of its own with [`Table::withdraw_all`].
    #[inline(never)]
    pub fn read_all(&self, charges: &mut [Charge], now: ClusterTime) -> Option<Decision> {
        // A bit for each rule so far. Only two charges of one rule can be to the same counter.
        let mut rules = 0u64;
        let mut is_regular = is_plausible(now) && charges.len() <= CHARGES_MAX;
        for charge in charges.iter_mut() {
            let bit = 1 << (charge.rule % 64);
            is_regular &= rules & bit == 0;
            rules |= bit;
            charge.fail_open = None;
            charge.merged = Some(charge.hits);
        }
        if !is_regular {
            self.regularise(charges, now);
        }
        let mut may_deny = false;
        for charge in charges.iter_mut() {
            if !self.read_if_fits(charge, now) {
                self.evaluate(charge, now);
                may_deny |= charge.denies();
            }
        }
        if !may_deny {
            return None;
        }
        self.withdraw_all(charges, now);
        Some(Decision {
            outcome: Outcome::Denied,
            decider: longest_wait(charges),
            phantom_hits: 0,
        })
    }

    /// Fails the charges open that cannot be decided, and merges those to the same counter.
    #[inline(never)]
    fn regularise(&self, charges: &mut [Charge], now: ClusterTime) {
        for (i, charge) in charges.iter_mut().enumerate() {
            charge.found = Found::Unknown;
            if !is_plausible(now) {
                self.fail_open(charge, FailOpen::BadClock);
            } else if self.sub(charge.rule).is_none() || i >= CHARGES_MAX {
                self.fail_open(charge, FailOpen::UnknownRule);
            }
        }
        merge(charges);
    }

    /// Looks up a charge's row. If its hits fit there, this gives it the verdict that it will have
    /// once it is charged, and returns true.
    #[inline(always)]
    fn read_if_fits(&self, charge: &mut Charge, now: ClusterTime) -> bool {
        let (Some(hits), Some(sub), true) =
            (charge.merged, self.sub(charge.rule), charge.mode.counts())
        else {
            charge.found = Found::Unknown;
            return false;
        };
        let found = self.look_up(sub, charge.key);
        let records = hits > 0 && charge.peek <= hits && charge.overdraft.is_none();
        if let (Found::Row(spot), true) = (found, records) {
            let fit = match self.fit(sub, spot, hits, charge.limit, now) {
                None => self.fit_other_window(sub, spot, hits, charge.limit, now),
                fit => fit,
            };
            if let Some(fit) = fit {
                charge.verdict = Verdict::allowed(fit.reading);
                charge.found = Found::Fit(spot, fit.head);
                return true;
            }
        }
        charge.found = found;
        false
    }

    /// Ends a decision without its second phase. The verdicts then show the counters as they are,
    /// without this request's hits.
    #[inline(never)]
    pub fn withdraw_all(&self, charges: &mut [Charge], now: ClusterTime) {
        for charge in charges.iter_mut() {
            if let Found::Fit(spot, _) = charge.found {
                charge.found = Found::Row(spot);
                self.evaluate(charge, now);
            }
        }
        copy_verdicts(charges);
    }

    /// Looks up the live row of a key, without copying it from the predecessor.
    #[inline(always)]
    fn look_up(&self, sub: &Sub, key: Key) -> Found {
        match self.probe_live(sub, key) {
            Some(spot) => Found::Row(spot),
            None if self.predecessor.is_none() => Found::Missing,
            None => Found::Unknown,
        }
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

    /// Evaluates a charge without recording it, unless it is an overdraft.
    #[inline(never)]
    fn evaluate(&self, charge: &mut Charge, now: ClusterTime) {
        let Some(hits) = charge.merged else { return };
        let Some(sub) = self.sub(charge.rule) else {
            return self.fail_open(charge, FailOpen::UnknownRule);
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
                (charge.verdict, charge.found) = self.peek(sub, charge.key, op, charge.found, now);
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
        let (mut verdict, fail_open) = self.charge(sub, charge.key, op, charge.found, now);
        if verdict.outcome == Outcome::Denied {
            // The cost is not retried, so the wait is until the budget reopens.
            verdict = Verdict::denied(verdict.reading, verdict.reading.reset_ns);
        }
        charge.verdict = verdict;
        charge.fail_open = fail_open;
    }

    /// The verdict of `op` without charging, and what is then known of the key's row.
    #[inline(always)]
    fn peek(
        &self,
        sub: &Sub,
        key: Key,
        op: RowOp,
        mut found: Found,
        now: ClusterTime,
    ) -> (Verdict, Found) {
        // Repeats if the row is reused for another key while it is read.
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let Some(spot) = self.row_from(sub, key, found, now) else {
                break;
            };
            if let Some(verdict) = self.charge_row(sub, sub.format, spot, op, now) {
                return (verdict, Found::Row(spot));
            }
            found = Found::Unknown;
        }
        let limit = op.limit_in(sub);
        let reading = Reading::unused(limit);
        if op.hits > limit {
            // The key has no row, but these hits would not fit an unused counter either.
            let wait_ns = sub.plan.epoch_rest_ns(now);
            return (Verdict::denied(reading, wait_ns), found);
        }
        (Verdict::allowed(reading), found)
    }

    /// The live row of a key, which is looked up only if that has not been done.
    #[inline(always)]
    fn row_from(&self, sub: &Sub, key: Key, found: Found, now: ClusterTime) -> Option<Spot> {
        match found {
            Found::Row(spot) | Found::Fit(spot, _) => Some(spot),
            Found::Missing => None,
            Found::Unknown => self.live(sub, key, now),
        }
    }

    /// The second phase of [`Table::decide`]: charges each counter, after [`Table::read_all`] found
    /// no denial. It returns one if a concurrent request has used up a counter since. spec: adm-19
    pub fn reserve_all(&self, charges: &mut [Charge], now: ClusterTime) -> Option<Decision> {
        // Zeroing an array for `CHARGES_MAX` takes longer than deciding a few.
        let ranks: &mut [u64] = if charges.len() <= FEW {
            &mut [0; FEW]
        } else {
            &mut [0; CHARGES_MAX]
        };
        let is_ordered = !self.mem.planted(Fault::FixedOrderReserve);
        let mut ranked = 0;
        let mut any_merged = false;
        for (charge, at) in charges.iter().zip(0u64..) {
            match charge.merged {
                None => any_merged = true,
                // A peek has nothing to record, and an overdraft was recorded in the first phase.
                Some(hits) if hits == 0 || charge.overdraft.is_some() => {}
                Some(hits) => {
                    let rank = if is_ordered { charge.rank(hits) } else { 0 };
                    ranked += 1;
                    insert_sorted(&mut ranks[..ranked], rank | at);
                }
            }
        }
        let mut phantom_hits = 0u64;
        for rank in &ranks[..ranked] {
            let charge = &mut charges[usize::from(rank.to_le_bytes()[0])];
            let (Some(hits), Some(sub)) = (charge.merged, self.sub(charge.rule)) else {
                continue;
            };
            if let Found::Fit(spot, head) = charge.found
                && self.commit(sub, spot, head, hits, now).is_some()
            {
                charge.found = Found::Unknown;
                phantom_hits += u64::from(hits);
                continue;
            }
            self.reserve(sub, charge, hits, now);
            if charge.denies() {
                let tag = charge.tag;
                self.withdraw_all(charges, now);
                return Some(self.lost_race(tag, phantom_hits));
            }
            // These hits become phantom hits only if a later charge is denied.
            if charge.fail_open.is_none() {
                phantom_hits += u64::from(hits);
            }
        }
        if any_merged {
            copy_verdicts(charges);
        }
        None
    }

    /// Charges a counter that needs a row or a new epoch, or that another worker has charged since
    /// it was read.
    #[inline(never)]
    fn reserve(&self, sub: &Sub, charge: &mut Charge, hits: u32, now: ClusterTime) {
        let act = match charge.mode {
            Mode::Enforce => Act::Enforce,
            // A dry run counts even past its limit.
            _ => Act::Saturate,
        };
        let found = match std::mem::replace(&mut charge.found, Found::Unknown) {
            Found::Fit(..) => Found::Unknown,
            found => found,
        };
        let op = charge.op(hits, act);
        (charge.verdict, charge.fail_open) = self.charge(sub, charge.key, op, found, now);
    }

    /// A denial after other charges of the request had reserved `phantom_hits`.
    fn lost_race(&self, tag: u8, phantom_hits: u64) -> Decision {
        self.note(Stat::PhantomHits, phantom_hits);
        Decision {
            outcome: Outcome::Denied,
            decider: Some(tag),
            phantom_hits,
        }
    }

    /// Applies `op` to the row of `key`. Claims a row if there is none.
    #[inline(always)]
    pub(crate) fn charge(
        &self,
        sub: &Sub,
        key: Key,
        op: RowOp,
        found: Found,
        now: ClusterTime,
    ) -> (Verdict, Option<FailOpen>) {
        // `NARROW` is the usual format of a head. Passing it as a constant makes the shifts
        // constants on the common path.
        if sub.format == NARROW {
            self.charge_as(sub, NARROW, key, op, found, now)
        } else {
            self.charge_as(sub, sub.format, key, op, found, now)
        }
    }

    #[inline(always)]
    fn charge_as(
        &self,
        sub: &Sub,
        fmt: HeadFormat,
        key: Key,
        op: RowOp,
        mut found: Found,
        now: ClusterTime,
    ) -> (Verdict, Option<FailOpen>) {
        // Repeats if the row is reused for another key meanwhile.
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let spot = match self.row_from(sub, key, found, now) {
                Some(spot) => spot,
                None if op.hits == 0 => break,
                None => {
                    let who = Claimant::Request {
                        hits: op.hits,
                        limit: op.limit_in(sub),
                    };
                    match self.claim(sub, fmt, &Lookup::of(sub, key), key, now, who) {
                        Ok(spot) => spot,
                        Err(why) => return self.uncounted(sub, op, why),
                    }
                }
            };
            if let Some(verdict) = self.charge_row(sub, fmt, spot, op, now) {
                return (verdict, None);
            }
            found = Found::Unknown;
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

    /// Whether its verdict denies the request. That holds for `Mode::DenyAll` too.
    #[inline(always)]
    fn denies(&self) -> bool {
        self.verdict.outcome == Outcome::Denied
            && self.merged.is_some()
            && self.mode != Mode::DryRun
    }

    /// Its place in the order of the second phase. Enforcing charges come first, by least remaining
    /// quota, so that a race is most likely lost before anything is charged. The low byte is left
    /// for the charge's index: with 5 remaining, the rank is 0x0500, or 0x8000_0000_0000_0500 for a
    /// dry run.
    #[inline(always)]
    fn rank(&self, hits: u32) -> u64 {
        let is_late = u64::from(self.mode == Mode::DryRun);
        let mut remaining = u64::from(self.verdict.reading.remaining);
        if let Found::Fit(..) = self.found {
            // This verdict already includes the hits.
            remaining += u64::from(hits);
        }
        is_late << 63 | remaining << 8
    }

    #[inline]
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
        .filter(|charge| charge.denies())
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

/// One step of an insertion sort: adds `rank` to `ranks`, which is sorted but for an unused last
/// place. Adding 3 to `[2, 5, _]` gives `[2, 3, 5]`.
#[inline(always)]
fn insert_sorted(ranks: &mut [u64], rank: u64) {
    let mut at = ranks.len() - 1;
    while at > 0 && ranks[at - 1] > rank {
        ranks[at] = ranks[at - 1];
        at -= 1;
    }
    ranks[at] = rank;
}
