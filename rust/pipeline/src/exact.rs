//! The steps that `pace: exact` and the slots of peers add to a decision.
//!
//! Local counts can deny a request, but cannot always admit it: an exact key's owner grants its
//! quota. The slots that peers last reported may have been freed since, so they deny only once the
//! peers have confirmed them. spec: exa-7, slt-6

use std::collections::BTreeMap;

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Lapse, Ruling};
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::own_limits::rows::{Tally, is_kin};
use gabion_rule::{ClusterTime, Counted, Holds, Key, Mode};
use gabion_table::Charge;

use super::bans::BanState;
use super::finding::hits_with;
use super::metered::{HELD_WAIT_NS, Sight, narrow};
use super::scaled::Plans;
use super::stats::Said;
use super::{Batch, Check, Finding, Store, Summary};

/// The wire name of a check's limiter if its rule is exact: [`gabion_rule::RuleTable::exact_name`].
pub type Names<'n> = &'n dyn Fn(&Check) -> Option<u64>;

impl Check {
    /// Whether it can deny its request.
    pub(super) fn is_enforced(&self) -> bool {
        self.mode == Mode::Enforce && !self.is_passive()
    }

    /// Whether its key's owner is asked. A check without hits only reads, and needs no grant,
    /// unless it is a reservation.
    pub(super) fn asks(&self) -> bool {
        let reserves = self.meter.holds == Holds::Reservation;
        self.is_exact && !self.is_seated && self.is_enforced() && (self.hits > 0 || reserves)
    }

    /// Whether slots that may have been freed already could deny this check. `checks` are all those
    /// of its request, and `sure` says which slots are known to be in use.
    fn is_in_doubt(
        &self,
        checks: &[Check],
        store: &impl Store,
        sure: Sight,
        now: ClusterTime,
    ) -> bool {
        if !self.holds() || !self.is_enforced() || self.is_seated {
            return false;
        }
        let Some(slots) = store.slots() else {
            return false;
        };
        // A token bucket with tiers has one row for each rate (`Plans` finds it), and holds slots
        // under that row's key.
        let key = Plans::of(store, self, now).map_or(self.key, |plans| plans.row());
        let in_use = slots.read(Check { key, ..*self }.slot_id(store));
        let unsure = match sure {
            Sight::None => in_use.remote + in_use.own,
            Sight::Own | Sight::All => in_use.remote,
        };
        if unsure == 0 {
            return false;
        }
        // Whether a reservation fits also depends on its counter, which only a preview reads.
        self.meter.holds == Holds::Reservation
            || in_use.own + in_use.remote + hits_with(checks, self) > self.full_limit
    }

    /// The counter, if a claim can be made on it: that of an exact rule, or of any rule with slots
    /// or reservations, whose peers may have to confirm them.
    pub(super) fn counter(&self, names: Names<'_>) -> Option<Counter> {
        match names(self) {
            Some(name) => Some((name, self.key)),
            None if self.meter.holds != Holds::Nothing => Some((self.meter.name, self.key)),
            None => None,
        }
    }

    /// Whether a counter is its own, or another row of its key.
    fn has_counter(&self, counter: Counter, names: Names<'_>) -> bool {
        let (name, row) = counter;
        let own = self.counter(names);
        own.is_some_and(|(own_name, key)| own_name == name && is_kin(key, row))
    }
}

/// What a check asks of the owner of one row, in that row's units.
pub(super) struct Ask {
    /// The key of the row in the counter table.
    pub(super) row: Key,
    pub(super) hits: u32,
    pub(super) limit: u32,
}

impl Finding<'_> {
    /// What the check asks of its key's owner.
    ///
    /// A key can be counted in several rows of the table, which differ in how many hits make one
    /// unit (see [`Tally`]), but an owner judges only one row. So the claim is on the row that the
    /// check charges, under the limit that the key's other rows leave. With a limit of 1,000 and
    /// 300 hits in other rows, it claims under a limit of 700 hits. A claim that `is_for_slots` is
    /// on the row under which the slots are held.
    pub(super) fn ask(self, store: &impl Store, is_for_slots: bool, now: ClusterTime) -> Ask {
        let check = self.check;
        let mut ask = Ask {
            row: check.slot_key(),
            hits: check.weight(),
            limit: self.claimed_limit(),
        };
        if let Some(plans) = Plans::of(store, check, now) {
            ask.row = plans.row();
        } else if let Some(table) = store.counters(check.zone) {
            // A key that has outgrown its ordinary row is charged in a coarse row, but its slots
            // stay under the ordinary row's key.
            let tally = match check.tally(table, now) {
                Tally::Coarse if is_for_slots => Tally::Ordinary,
                tally => tally,
            };
            // The hits in the key's other rows. Without any, only a coarse row changes the claim.
            let beside = check.hits_beside(tally, table, now);
            let correction = check.correction(table, now);
            if beside > 0 || correction != 0 || tally == Tally::Coarse {
                let unit = u64::from(tally.unit(check.meter.unit));
                let limit = check.full_limit().unwrap_or(ask.limit.into());
                let limit = limit.saturating_sub_signed(correction);
                ask.row = tally.key(check.key);
                ask.hits = narrow(check.hits.div_ceil(unit));
                ask.limit = narrow(limit.saturating_sub(beside).div_ceil(unit).max(1));
            }
        }
        ask
    }

    /// The limit in its claim, in the counter's units.
    pub(super) fn claimed_limit(self) -> u32 {
        match (self.check.full_limit(), self.check.limit) {
            (Some(_), _) => self.check.limit_in_units(),
            // In an nginx worker that a reload has replaced, a waiter has the new configuration's
            // limit, which this worker's table does not know.
            (None, Some(limit)) if self.check.is_queued => limit,
            (None, _) => self.charge.verdict.reading.limit,
        }
    }
}

impl Batch {
    /// Whether a finding's check has a queue, and time alone will end its denial. Waiting cannot
    /// help a banned key, or a cost above the whole limit.
    pub(super) fn awaits_quota(&self, found: Finding<'_>) -> bool {
        let check = found.check;
        if !check.is_queued || check.is_refused() || check.ban == BanState::Banned {
            return false;
        }
        let is_held_by_others = found.charge.verdict.retry_after_ns == HELD_WAIT_NS;
        if check.awaits_only_attempts && !(check.reserves() && is_held_by_others) {
            return false;
        }
        let together = Check {
            hits: hits_with(&self.checks, check),
            ..*check
        };
        together.weight() <= found.claimed_limit()
    }

    /// The claims that must be ruled on, sorted: those of exact checks, and those of checks that
    /// unconfirmed slots would deny. There are none if the request is denied regardless at
    /// `now`; it is then decided at once, at that time. Checks that are charged after the
    /// response are held as `until` says.
    ///
    /// All members sort claims alike, so that no requests wait for each other in a cycle. A check
    /// that has failed open has no counter to claim. A claim is for at least one hit, even if its
    /// reservation's estimate is 0.
    pub fn claims(
        &mut self,
        names: Names<'_>,
        until: Hold,
        store: &impl Store,
        now: ClusterTime,
    ) -> Vec<Claim> {
        // Without rulings, this only marks which checks are exact.
        self.apply(names, &[]);
        let sure = Sight::sure_of(until);
        let has_doubt = self
            .checks
            .iter()
            .any(|check| check.is_in_doubt(&self.checks, store, sure, now));
        let may_wait = has_doubt || self.checks.iter().any(Check::asks);
        if !may_wait {
            return Vec::new();
        }
        // A key that has changed its tier gets a new row, which begins with the key's debt. The
        // owner of that row must learn of the debt before the request is decided.
        for check in &self.checks {
            if let Some(mut plans) = Plans::of(store, check, now) {
                plans.begin(check);
            }
        }
        if self.is_refused(store, sure, now) {
            return Vec::new();
        }
        // The preview above left the doubtful slots out. This one counts them, to find the checks
        // that they would deny.
        if has_doubt {
            self.preview(store, now);
        }
        // Descriptors that share a counter make one claim for the sum of their hits.
        let mut claims = BTreeMap::<_, u32>::new();
        for finding in self
            .findings()
            .filter(|found| found.charge.fail_open.is_none())
        {
            let check = finding.check;
            let hold = if check.asks() {
                match (check.meter.holds, check.counted) {
                    (Holds::Slot, _) => Hold::Slot,
                    (Holds::Reservation, _) => Hold::Response,
                    (_, Counted::Read) => until,
                    _ => Hold::Decision,
                }
            } else if check.holds() && finding.said() == Said::Denied {
                Hold::Confirm
            } else {
                continue;
            };
            if let Some((name, _)) = check.counter(names) {
                let ask = finding.ask(store, hold == Hold::Confirm, now);
                let hits = claims
                    .entry(((name, ask.row), ask.limit, hold))
                    .or_default();
                *hits = hits.saturating_add(ask.hits);
            }
        }
        claims
            .into_iter()
            .map(|((counter, limit, hold), hits)| Claim {
                counter,
                hits: hits.max(1),
                limit,
                hold,
            })
            .collect()
    }

    /// Previews the batch, and returns whether it is denied by anything that it cannot wait for.
    pub(super) fn is_refused(&mut self, store: &impl Store, sure: Sight, now: ClusterTime) -> bool {
        if !self.preview_with(store, sure, now).denied {
            return false;
        }
        let mut denials = self.findings().filter(|found| found.said() == Said::Denied);
        denials.any(|found| !self.awaits_quota(found))
    }

    /// Makes the next decision follow the owners' rulings.
    pub fn apply(&mut self, names: Names<'_>, rulings: &[(Claim, Ruling)]) {
        self.rulings.clear();
        for (position, check) in self.checks.iter_mut().enumerate() {
            check.is_exact = names(check).is_some();
            for (claim, ruling) in rulings {
                if check.is_enforced() && check.has_counter(claim.counter, names) {
                    self.rulings.push((position, *ruling));
                }
            }
        }
    }
}

/// Writes the owners' verdicts and readings over the local ones. `denied` is the request's outcome.
///
/// The local verdict stays in the cases that are not listed, as when the owner has not answered, or
/// when a check without a queue is denied locally too. A seated check takes its queue's whole
/// denial, since its local verdict always allows.
pub(super) fn overrule(
    rulings: &[(usize, Ruling)],
    checks: &[Check],
    charges: &mut [Charge],
    denied: bool,
) {
    for (position, ruling) in rulings {
        let charge = &mut charges[*position];
        let check = &checks[*position];
        let local = charge.verdict.reading;
        // An owner's reading is in its row's units, and leaves out slots. It can therefore replace
        // the local reading only for a rule that counts plain hits.
        let is_plain = check.meter.is_plain() && check.full_limit == 0 && !check.is_adjusted;
        match *ruling {
            // The wait is the longer of two: the queue knows who else waits, and the local counter
            // knows what has been charged since. `HELD_WAIT_NS` is only a guess, so it is ignored.
            Ruling::Denied(verdict) if check.is_queued => {
                let reset_ns = match charge.verdict.retry_after_ns {
                    HELD_WAIT_NS => verdict.retry_after_ns,
                    local_ns => verdict.retry_after_ns.max(local_ns),
                };
                let reading = Reading {
                    remaining: 0,
                    reset_ns,
                    ..local
                };
                charge.verdict = Verdict::denied(reading, reset_ns);
            }
            // A dry run whose request would have waited in the queue counts as allowed.
            Ruling::Granted(_) if check.is_queued && check.is_dry_run() => {
                charge.verdict = Verdict::allowed(local)
            }
            // The grant that ends a wait in a queue has no real reading, so the local one stays.
            Ruling::Granted(before) if check.is_queued && before.remaining == 0 => {}
            Ruling::Denied(verdict) if charge.verdict.outcome == Outcome::Allowed => {
                let reset_ns = verdict.retry_after_ns;
                charge.verdict = if is_plain || check.is_seated {
                    verdict
                } else {
                    Verdict::denied(Reading { reset_ns, ..local }, reset_ns)
                };
            }
            // The local reading may include later grants. A `delay` is computed from the reading,
            // so two requests could get the same one. The owner's reading is in the order of
            // grants.
            Ruling::Granted(before) if !denied && is_plain => {
                charge.verdict.reading = Reading {
                    limit: local.limit,
                    remaining: before.remaining.saturating_sub(charge.hits),
                    // The reading of an unused counter has no reset time.
                    reset_ns: if before.reset_ns > 0 {
                        before.reset_ns
                    } else {
                        local.reset_ns
                    },
                    used: before.used + u64::from(charge.hits),
                };
            }
            _ => {}
        }
    }
}

/// How a decision at `now` ends the claim on a counter: whether it charged that counter, and for
/// a reservation how much.
pub fn ending(
    counter: Counter,
    names: Names<'_>,
    summary: &Summary<'_>,
    now: ClusterTime,
) -> Ending {
    // A denial by envoyproxy/ratelimit's quota mode comes after the hits were charged.
    let withheld = summary.denied && !summary.denied_by_quotas;
    let mut on_counter = summary
        .findings()
        .filter(|found| found.check.has_counter(counter, names));
    match on_counter.find(|found| found.recorded_hits(withheld) > 0) {
        Some(found) if found.check.meter.holds == Holds::Reservation => {
            Ending::Settled(now, found.check.weight())
        }
        Some(_) => Ending::Charged(now),
        None => Ending::Unused,
    }
}

/// What the decision of a request at `now` does with each claim, by index. Claims that are held
/// until the response are left out; [`ending`] gives theirs after the late charge. A claim that
/// waits for a caller's report ends as `Running`. A denied request ends all its claims now.
pub fn endings<'e>(
    rulings: &'e [(Claim, Ruling)],
    names: Names<'e>,
    summary: &'e Summary<'_>,
    now: ClusterTime,
) -> impl Iterator<Item = (usize, Ending)> + 'e {
    let claims = rulings.iter().map(|(claim, _)| claim).enumerate();
    claims.filter_map(move |(position, claim)| match claim.hold {
        Hold::Response if !summary.denied => None,
        Hold::Report if !summary.denied => Some((position, Ending::Running)),
        _ => Some((position, ending(claim.counter, names, summary, now))),
    })
}

/// How the wait of a parked request ended, for statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waited {
    /// Every claim was granted.
    Granted,
    /// One was denied.
    Denied,
    /// One was decided from local counts, for this reason, and none was denied.
    Local(Lapse),
}

impl Waited {
    /// All values, in the order of [`Waited::index`], with their stable names.
    pub const ALL: [(Waited, &'static str); 5] = [
        (Waited::Granted, "granted"),
        (Waited::Denied, "denied"),
        (Waited::Local(Lapse::Timeout), "timeout"),
        (Waited::Local(Lapse::NoOwner), "no_owner"),
        (Waited::Local(Lapse::Overloaded), "overloaded"),
    ];

    /// Summarises a request's rulings.
    pub fn of(rulings: &[(Claim, Ruling)]) -> Waited {
        let mut worst = Waited::Granted;
        for (_, ruling) in rulings {
            match *ruling {
                Ruling::Denied(_) => return Waited::Denied,
                Ruling::Local(lapse) if worst == Waited::Granted => worst = Waited::Local(lapse),
                _ => {}
            }
        }
        worst
    }

    /// Its position in [`Waited::ALL`].
    pub fn index(self) -> usize {
        match self {
            Waited::Granted => 0,
            Waited::Denied => 1,
            Waited::Local(lapse) => 2 + lapse as usize,
        }
    }
}
