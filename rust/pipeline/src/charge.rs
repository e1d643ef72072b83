//! Charges the checks of a request, across any number of tables. Usually that is one table call.

use std::collections::BTreeMap;

use gabion_admit::exact::Ruling;
use gabion_admit::{Outcome, Verdict};
use gabion_rule::{ClusterTime, Counted, Holds, Mode};
use gabion_table::limits::CHARGES_MAX;
use gabion_table::{Charge, FailOpen, Table};

use super::bans::{BanState, Banned};
use super::calendar::end_with_periods;
use super::exact::overrule;
use super::manual::LazyClient;
use super::metered::{Action, Sight};
use super::own_limit::Standing;
use super::{Batch, Check, Finding, Store, Summary, scaled, waits};

impl Check {
    /// Whether it is denied because its hits exceed the 32 bits of a counter. Its charge saturates
    /// at `u32::MAX`, so the table alone might admit it. A rule that counts in larger units, or
    /// whose limit is beyond 32 bits too, can take such hits.
    #[inline]
    fn is_impossible(&self) -> bool {
        let most = u64::from(u32::MAX);
        let is_too_many = self.hits > most && self.meter.unit == 1 && self.full_limit <= most;
        is_too_many && self.mode == Mode::Enforce && !self.is_passive()
    }

    /// Whether the table's verdict on its charge is that of [`peek`], if the request is denied.
    #[inline]
    fn is_judged_by_table(&self) -> bool {
        !self.is_impossible() && self.overdraft.is_none()
    }

    /// Applies what only the table knows: the running period, and an operator's decisions.
    #[inline(always)]
    fn follow_table<S: Store>(
        &mut self,
        store: &S,
        table: &Table<S::Mem>,
        client: &mut LazyClient,
        now: ClusterTime,
    ) {
        if self.renewal.is_some() {
            self.find_period(table, now);
        }
        let Some(keys) = table.denied_keys() else {
            return;
        };
        // Two cheap tests rule out most checks: whether any network is banned or exempt, and
        // whether this key may be.
        if keys.has_clients() || keys.may_be_manual(self.customer()) {
            self.follow_manual(store, table, client, now);
        }
        if let Some(limit) = self.noted_limit() {
            // The gossip thread judges by a key's own limit how urgent its hits are.
            keys.note_limit(self.key, limit);
        }
        if keys.may_be_adjusted(self.key) {
            self.follow_adjustments(table, now);
        }
    }

    /// What the check asks of the table. A check that only reads, such as a slot or one that is
    /// charged after the response, peeks at its counter. spec: pol-16
    #[inline(always)]
    pub(super) fn charge(&self) -> Charge {
        // A refund is given back by `metered`, so its charge only reads the counter.
        let hits = if self.refund {
            0
        } else {
            u32::try_from(self.hits).unwrap_or(u32::MAX)
        };
        let mode = match self.mode {
            // A refund or a charge after the response must count past the limit and never deny,
            // which is how the table treats a dry run.
            Mode::Enforce | Mode::DenyAll if self.is_passive() => Mode::DryRun,
            mode => mode,
        };
        // The last argument of `new` is an unused tag.
        let mut charge = Charge::new(self.index, self.key, hits, mode, 0);
        charge.limit = self.limit;
        // A slot is counted in another table, and a `Read` check after the response. A dry run that
        // its queue would have turned away must add no debt.
        if self.meter.holds == Holds::Slot || self.counted == Counted::Read || self.is_turned_away {
            charge.peeking()
        } else if let Some(overdraft) = self.overdraft {
            charge.with_overdraft(overdraft)
        } else {
            charge
        }
    }
}

/// The outcome of a batch that is charged, but not reported yet.
#[derive(Clone, Copy, Debug)]
pub struct Charged {
    denied: bool,
    now: ClusterTime,
}

impl Charged {
    /// The outcome of the fast path, `Batch::run`.
    #[inline(always)]
    pub(crate) fn in_one_call(denied: bool, now: ClusterTime) -> Charged {
        Charged { denied, now }
    }

    /// The time of the decision.
    #[inline]
    pub fn now(self) -> ClusterTime {
        self.now
    }
}

impl Batch {
    /// Decides the request. A denied request charges only its overdrafts, unless a counter fills up
    /// while the others are charged. `record` gets each finding, and whether the request was
    /// denied.
    #[inline(always)]
    pub fn decide(
        &mut self,
        store: &impl Store,
        now: ClusterTime,
        record: impl FnMut(Finding<'_>, bool),
    ) -> Summary<'_> {
        let charged = self.charge(store, now);
        self.report(charged, record)
    }

    /// The first half of [`Batch::decide`]: charges the counters, and sets each verdict.
    #[inline(always)]
    pub fn charge(&mut self, store: &impl Store, now: ClusterTime) -> Charged {
        if let Some(charged) = self.admitted_ahead.take() {
            return charged;
        }
        let one_call = self.prepare(store, now) && self.rulings.is_empty();
        let denied = match self.checks.first().map(|first| first.zone) {
            None => false,
            Some(zone) if one_call && self.checks.iter().all(|it| it.ban == BanState::Off) => {
                in_zone(store, zone, &mut self.charges, now)
            }
            Some(zone) if one_call => self.decide_with_bans(store, zone, now),
            Some(_) => self.decide_slowly(store, now),
        };
        if denied {
            // A denial that no wait can end, as of a cost above the limit, gets a long
            // `Retry-After`.
            waits::extend_hopeless(&self.checks, &mut self.charges);
        }
        Charged { denied, now }
    }

    /// Charges the request if it is admitted, and returns whether it is. The [`Batch::charge`] that
    /// must follow then only gives that result.
    pub(crate) fn admit_ahead(&mut self, store: &impl Store, now: ClusterTime) -> bool {
        let charged = self.charge(store, now);
        if !charged.denied {
            self.admitted_ahead = Some(charged);
        }
        !charged.denied
    }

    /// The second half of [`Batch::decide`]: passes each finding to `record`, and summarises them.
    #[inline(always)]
    pub fn report(
        &self,
        charged: Charged,
        mut record: impl FnMut(Finding<'_>, bool),
    ) -> Summary<'_> {
        let denied = charged.denied;
        let mut summary = Summary::new(denied, &self.checks, &self.charges);
        for finding in summary.findings() {
            record(finding, denied);
            summary.add(finding);
        }
        summary
    }

    /// Decides a request that one table call can, unless a key is banned.
    #[inline(never)]
    fn decide_with_bans(&mut self, store: &impl Store, zone: u16, now: ClusterTime) -> bool {
        let mut banned = Banned::default();
        let is_banned = self.find_bans(store, &mut banned, now);
        let denied = match store.counters(zone) {
            Some(table) if is_banned => {
                table.refuse(&mut self.charges, now);
                true
            }
            _ => in_zone(store, zone, &mut self.charges, now),
        };
        self.conclude_bans(store, &mut banned, now);
        denied
    }

    /// Decides a request that one table call cannot, as with a metered check, and consumes the
    /// owners' rulings.
    #[inline(never)]
    fn decide_slowly(&mut self, store: &impl Store, now: ClusterTime) -> bool {
        let rulings = std::mem::take(&mut self.rulings);
        let has_bans = self
            .checks
            .iter()
            .any(|check| check.ban != BanState::Off || check.is_refused());
        let mut banned = Banned::default();
        let is_banned = has_bans && self.find_bans(store, &mut banned, now);
        let refused = is_banned || rulings.iter().any(|(_, r)| matches!(r, Ruling::Denied(_)));
        if !self.takes_slots {
            // This adapter will not report the real cost, so each estimate is charged now.
            for check in self.checks.iter_mut().filter(|check| check.reserves()) {
                check.counted = Counted::Now;
            }
        }
        let mut slots = self.takes_slots.then_some(&mut self.slots);
        let denied = merged(&self.checks, &mut self.charges, &mut |checks, charges| {
            let slots = slots.as_deref_mut();
            let action = Action::Decide { refused, slots };
            scaled::run(store, checks, charges, action, now)
        });
        // Strikes go by the local verdicts, so they come before the owners' verdicts replace them.
        // Bans are applied last, since they override both.
        if has_bans {
            self.strike(store, &rulings, &mut banned, now);
        }
        overrule(&rulings, &self.checks, &mut self.charges, denied);
        self.conclude_periods(store, now);
        banned.apply(&mut self.charges, now);
        denied
    }

    /// Finds the verdicts that [`Batch::decide`] would give, without charging. It assumes that
    /// peers still hold the slots that they last reported.
    pub fn preview(&mut self, store: &impl Store, now: ClusterTime) -> Summary<'_> {
        self.preview_with(store, Sight::All, now)
    }

    /// As `preview`, where `sight` says whose slots count: none, this member's, or those of all.
    pub(super) fn preview_with(
        &mut self,
        store: &impl Store,
        sight: Sight,
        now: ClusterTime,
    ) -> Summary<'_> {
        self.prepare(store, now);
        let mut banned = Banned::default();
        let is_banned = self.find_bans(store, &mut banned, now);
        let denied = merged(&self.checks, &mut self.charges, &mut |checks, charges| {
            scaled::run(store, checks, charges, Action::Preview(sight), now)
        });
        end_with_periods(&self.checks, &mut self.charges, now);
        banned.apply(&mut self.charges, now);
        if denied || is_banned {
            waits::extend_hopeless(&self.checks, &mut self.charges);
        }
        let mut summary = Summary::new(denied || is_banned, &self.checks, &self.charges);
        for finding in self.findings() {
            summary.add(finding);
        }
        summary
    }

    /// Builds the charges, and returns whether one table call can decide them all.
    #[inline(always)]
    fn prepare(&mut self, store: &impl Store, now: ClusterTime) -> bool {
        let checks = &mut *self.checks;
        let mut one_call = checks.len() <= CHARGES_MAX;
        let has_several = checks.len() > 1;
        let zone = checks.first().map_or(0, |first| first.zone);
        let mut client = LazyClient::default();
        self.charges.clear();
        for check in checks {
            let table = store.counters(check.zone);
            if let Some(table) = table
                && has_several
            {
                table.prefetch_key(check.index, check.key); // so that their cache misses overlap
            }
            if let Some(table) = table {
                check.follow_table(store, table, &mut client, now);
            }
            self.charges.push(check.charge());
            // The table alone can decide only plain checks of one zone.
            one_call &= check.zone == zone && !check.is_impossible() && check.renewal.is_none();
            one_call &= matches!(check.standing, Standing::Counted | Standing::Unlimited(_));
            one_call &= !check.is_metered(store) || check.is_plain_settlement(store);
        }
        one_call
    }
}

/// Decides charges of one zone in one table call, and returns whether they were denied. They fail
/// open if the zone has no table.
#[inline(never)]
pub(super) fn in_zone(
    store: &impl Store,
    zone: u16,
    charges: &mut [Charge],
    now: ClusterTime,
) -> bool {
    let Some(table) = store.counters(zone) else {
        for charge in charges {
            charge.fail_open = Some(FailOpen::UnknownRule);
        }
        return false;
    };
    table.denies(charges, now)
}

/// Decides or previews checks of distinct counters, and returns whether they are denied.
type Pass<'p> = dyn FnMut(&[Check], &mut [Charge]) -> bool + 'p;

/// Equal for the checks whose hits are summed: those of one rule and key, with the same limit, that
/// are charged in the same way.
pub(super) fn counter_of(check: &Check) -> impl Ord + use<> {
    let counted = check.counted as u8;
    (
        check.rule,
        check.key,
        check.kept_limit(),
        check.refund,
        counted,
    )
}

/// Runs `pass` with one check per counter: checks that share a counter have their hits summed, and
/// all get the verdict of the sum. Only different descriptors can share a counter.
fn merged(checks: &[Check], charges: &mut [Charge], pass: &mut Pass<'_>) -> bool {
    if checks.iter().all(|check| check.descriptor == 0) {
        return pass(checks, charges);
    }
    let mut positions = BTreeMap::new();
    let mut sums = Vec::<Check>::new();
    for check in checks {
        let position = *positions.entry(counter_of(check)).or_insert(sums.len());
        match sums.get_mut(position) {
            Some(sum) => sum.hits = sum.hits.saturating_add(check.hits),
            None => sums.push(*check),
        }
    }
    let mut results: Vec<Charge> = sums.iter().map(Check::charge).collect();
    let denied = pass(&sums, &mut results);
    for (check, charge) in checks.iter().zip(charges) {
        let result = &results[positions[&counter_of(check)]];
        charge.verdict = result.verdict;
        charge.fail_open = result.fail_open;
    }
    denied
}

/// Gives each charge the verdict that it would get alone, without charging. Returns whether any of
/// them denies the request.
pub(super) fn peek(
    store: &impl Store,
    checks: &[Check],
    charges: &mut [Charge],
    now: ClusterTime,
) -> bool {
    let mut denied = false;
    for (check, charge) in checks.iter().zip(charges) {
        let mut probe = [charge.clone().peeking()];
        // The table does not test whether the hits of a dry run would fit.
        if charge.mode == Mode::DryRun {
            probe[0].mode = Mode::Enforce;
        }
        match store.counters(check.zone) {
            // A peek records nothing, so it needs no second phase.
            Some(table) => _ = table.read_all(&mut probe, now),
            None => probe[0].fail_open = Some(FailOpen::UnknownRule),
        }
        charge.verdict = probe[0].verdict;
        charge.fail_open = probe[0].fail_open;
        // The table has seen only the saturated hits, which may have fitted.
        if check.is_impossible() {
            charge.verdict = Verdict::denied(charge.verdict.reading, charge.verdict.retry_after_ns);
        }
        denied |= charge.mode != Mode::DryRun && charge.verdict.outcome == Outcome::Denied;
    }
    denied
}

/// Reads every counter before charging any, and returns whether the request is denied. If a counter
/// fills up in between, the table calls made before it keep this request's hits. A request that is
/// `refused`, by a ban or an owner, is denied regardless.
pub(super) fn in_two_passes(
    store: &impl Store,
    checks: &[Check],
    charges: &mut [Charge],
    refused: bool,
    now: ClusterTime,
) -> bool {
    // One table call reads every counter before it charges any.
    if let [first, rest @ ..] = checks
        && !refused
        && checks.len() <= CHARGES_MAX
        && rest.iter().all(|check| check.zone == first.zone)
        && checks.iter().all(Check::is_judged_by_table)
    {
        return in_zone(store, first.zone, charges, now);
    }
    let mut denied = peek(store, checks, charges, now) || refused;
    let mut done = 0;
    let zones = checks.chunk_by(|a, b| a.zone == b.zone);
    for call in zones.flat_map(|zone| zone.chunks(CHARGES_MAX)) {
        if denied {
            break;
        }
        let call_charges = &mut charges[done..][..call.len()];
        denied = in_zone(store, call[0].zone, call_charges, now);
        done += call.len();
    }
    // A denial has stopped the calls, but overdrafts record their hits anyway.
    for position in (done..checks.len()).filter(|position| checks[*position].overdraft.is_some()) {
        in_zone(
            store,
            checks[position].zone,
            &mut charges[position..=position],
            now,
        );
    }
    denied
}
