//! From the charges of one request to its answer.
//!
//! I own how rules of several zones are decided together and what the answer shows. I promise that
//! a denied request charges nothing but the table's counted races, that what cannot be counted is
//! admitted and marked, and that nothing is allocated. I never know where values came from.

use arrayvec::ArrayVec;
use gabion_admit::headers::Shown;
use gabion_admit::Outcome;
use gabion_rule::{Counted, Dropped, Key, Mode};
use gabion_table::limits::CHARGES_MAX;
use gabion_table::{Charge, FailOpen, Mem, Overdraft, Table};

use crate::limits::RULES_PER_REQUEST_MAX;
use crate::zone::Stat;

/// What became of a request, as `$gabion_status` says it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Counted and admitted.
    Passed,
    /// Denied.
    Rejected,
    /// Admitted; a dry-run rule would have denied it.
    RejectedDryRun,
    /// No rule applied: conditions or empty keys left all of them out.
    Exempted,
    /// Admitted uncounted, since nothing could be counted.
    Bypassed,
}

impl Status {
    /// Its word.
    pub fn word(self) -> &'static str {
        match self {
            Status::Passed => "PASSED",
            Status::Rejected => "REJECTED",
            Status::RejectedDryRun => "REJECTED_DRY_RUN",
            Status::Exempted => "EXEMPTED",
            Status::Bypassed => "BYPASSED",
        }
    }
}

/// One rule that is to be charged.
#[derive(Clone, Copy, Debug)]
pub struct Ask {
    /// The caller's index of the rule.
    pub rule: u16,
    /// Index of its zone.
    pub zone: u16,
    /// Index in the zone's table.
    pub index: u16,
    /// The counter.
    pub key: Key,
    /// The rule's mode.
    pub mode: Mode,
    /// The limit of the request's tier; `None`: the rule's own.
    pub limit: Option<u32>,
    /// When it is counted.
    pub counted: Counted,
}

impl Ask {
    /// The charge of one request.
    pub fn charge(&self) -> Charge {
        let mut charge = Charge::new(self.index, self.key, 1, self.mode, 0);
        charge.limit = self.limit;
        match self.counted {
            Counted::Now => charge,
            Counted::Read => charge.peeking(),
            Counted::Late => {
                charge.mode = Mode::DryRun;
                charge
            }
        }
    }
}

/// What a rule that does not apply counts as; `None`: it is not about such requests.
pub fn stat_of(why: Dropped) -> Option<Stat> {
    match why {
        Dropped::Flag => Some(Stat::FlagOff),
        Dropped::ExceptIf => Some(Stat::Exempted),
        Dropped::Absent => Some(Stat::EmptyKey),
        Dropped::Unreadable => Some(Stat::PredicateFailed),
        Dropped::Replaced(_) => Some(Stat::Replaced),
        Dropped::AfterLast(_) => Some(Stat::AfterLast),
        Dropped::TooMany => Some(Stat::Skipped),
        _ => None,
    }
}

/// The rules of a request.
pub type Asks = ArrayVec<Ask, RULES_PER_REQUEST_MAX>;
type Charges = ArrayVec<Charge, RULES_PER_REQUEST_MAX>;

/// The answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// What became of it.
    pub status: Status,
    /// The rule that variables describe, and what it shows.
    pub shown: Option<(u16, Shown)>,
    /// Whether headers describe it, too: a rule that is enforced.
    pub in_headers: bool,
}

/// Decides. `table` gives a zone's table, `note` is told what happened to each rule.
pub fn decide<'t, M: Mem + 't>(
    asks: &Asks,
    now_ns: u64,
    table: &dyn Fn(u16) -> Option<&'t Table<M>>,
    note: &mut dyn FnMut(&Ask, Stat),
) -> Answer {
    let mut charges: Charges = asks.iter().map(Ask::charge).collect();
    let zones = Zones {
        table,
        overdraft: &|_| false,
        now_ns,
    };
    zones.decide(asks, &mut charges, note).0
}

/// The rule that response headers describe, and its reading. A dry-run rule is never that rule.
pub type InHeaders = Option<(u16, Shown)>;

/// The tables that a request is decided in.
pub struct Zones<'z, 't, M: Mem> {
    /// The table of a zone.
    pub table: &'z dyn Fn(u16) -> Option<&'t Table<M>>,
    /// Whether a rule also records the hits of denied requests.
    pub overdraft: &'z dyn Fn(&Ask) -> bool,
    /// Cluster time, ns.
    pub now_ns: u64,
}

impl<M: Mem> Zones<'_, '_, M> {
    /// Decides a request with any number of rules. `charges` holds [`Ask::charge`] of each ask.
    pub fn decide(
        &self,
        asks: &[Ask],
        charges: &mut [Charge],
        note: &mut dyn FnMut(&Ask, Stat),
    ) -> (Answer, InHeaders) {
        let (outcome, decider) =
            match asks.len() <= CHARGES_MAX && asks.iter().all(|ask| ask.zone == asks[0].zone) {
                true => self.decide_batch(asks, charges),
                false => self.decide_batches(asks, charges),
            };
        sum_up(asks, charges, outcome, decider, note)
    }

    /// Decides rules of one zone in one call. Returns the index of the rule that decided.
    fn decide_batch(&self, asks: &[Ask], charges: &mut [Charge]) -> (Outcome, Option<usize>) {
        let Some(table) = asks.first().and_then(|ask| (self.table)(ask.zone)) else {
            for charge in charges {
                charge.fail_open = Some(FailOpen::UnknownRule);
            }
            return (Outcome::Allowed, None);
        };
        for ((charge, ask), tag) in charges.iter_mut().zip(asks).zip(0u8..=u8::MAX) {
            if self.overdraws(ask) {
                *charge = ask.charge().with_overdraft(Overdraft::AtLimit);
            }
            charge.tag = tag;
        }
        let decision = table.decide(charges, self.now_ns);
        (decision.outcome, decision.decider.map(usize::from))
    }

    /// Reads every rule before charging any. A counter that fills up in between costs the earlier
    /// batches at most one hit each.
    fn decide_batches(&self, asks: &[Ask], charges: &mut [Charge]) -> (Outcome, Option<usize>) {
        let mut denied = false;
        for (charge, ask) in charges.iter_mut().zip(asks) {
            let mut peek = [ask.charge().peeking()];
            let decision = (self.table)(ask.zone).map(|table| table.decide(&mut peek, self.now_ns));
            denied |= decision.is_some_and(|decision| decision.outcome == Outcome::Denied);
            charge.verdict = peek[0].verdict;
        }
        let zones = asks.chunk_by(|a, b| a.zone == b.zone);
        let mut batches = zones.flat_map(|zone| zone.chunks(CHARGES_MAX));
        let (mut done, mut tightest) = (0, None);
        while let (false, Some(batch)) = (denied, batches.next()) {
            let (outcome, decider) = self.decide_batch(batch, &mut charges[done..][..batch.len()]);
            let both = tightest.into_iter().chain(decider.map(|at| done + at));
            tightest = both.min_by_key(|at| charges[*at].verdict.reading.remaining);
            denied = outcome == Outcome::Denied;
            done += batch.len();
        }
        if !denied {
            return (Outcome::Allowed, tightest);
        }
        for at in (done..asks.len()).filter(|at| self.overdraws(&asks[*at])) {
            self.decide_batch(&asks[at..=at], &mut charges[at..=at]);
        }
        let denies = |c: &Charge| c.mode != Mode::DryRun && c.verdict.outcome == Outcome::Denied;
        let deniers = (0..asks.len()).rev().filter(|at| denies(&charges[*at]));
        (
            Outcome::Denied,
            deniers.max_by_key(|at| charges[*at].verdict.retry_after_ns),
        )
    }

    fn overdraws(&self, ask: &Ask) -> bool {
        ask.counted == Counted::Now && (self.overdraft)(ask)
    }
}

/// Charges what was only read, once the response is known: never denied, and beyond the limit, too.
// spec: pol-16
pub fn charge_late<'t, M: Mem + 't>(
    asks: &[Ask],
    now_ns: u64,
    table: &dyn Fn(u16) -> Option<&'t Table<M>>,
    note: &mut dyn FnMut(&Ask, Stat),
) {
    for ask in asks.iter().filter(|ask| ask.mode.counts()) {
        let late = Ask {
            counted: Counted::Late,
            ..*ask
        };
        let mut charge = [late.charge()];
        let counted = table(ask.zone).is_some_and(|table| {
            table.decide(&mut charge, now_ns);
            charge[0].fail_open.is_none()
        });
        note(
            ask,
            if counted {
                Stat::Charged
            } else {
                Stat::FailOpen
            },
        );
    }
}

fn sum_up(
    asks: &[Ask],
    charges: &[Charge],
    outcome: Outcome,
    decider: Option<usize>,
    note: &mut dyn FnMut(&Ask, Stat),
) -> (Answer, InHeaders) {
    let show = |at: Option<usize>| {
        let charge = charges.get(at?)?;
        let denied = charge.verdict.outcome == Outcome::Denied;
        let shown = Shown {
            reading: charge.verdict.reading,
            denied_for_ns: denied.then_some(charge.verdict.retry_after_ns),
        };
        Some((asks.get(at?)?.rule, shown))
    };
    let enforced = show(decider);
    if outcome == Outcome::Denied {
        let by = decider.and_then(|at| asks.get(at));
        by.into_iter().for_each(|ask| note(ask, Stat::Rejected));
        let answer = Answer {
            status: Status::Rejected,
            shown: enforced,
            in_headers: enforced.is_some(),
        };
        return (answer, enforced);
    }
    let mut counted = false;
    let mut dry: Option<(bool, u32, usize)> = None;
    for (at, (ask, charge)) in asks.iter().zip(charges).enumerate() {
        let would_deny = charge.verdict.outcome == Outcome::Denied;
        let stat = match (charge.fail_open, would_deny) {
            (Some(_), _) => Stat::FailOpen,
            (None, true) => Stat::RejectedDryRun,
            (None, false) => Stat::Passed,
        };
        note(ask, stat);
        counted |= charge.fail_open.is_none();
        if charge.mode == Mode::DryRun && charge.fail_open.is_none() {
            let rank = (!would_deny, charge.verdict.reading.remaining, at);
            dry = Some(dry.map_or(rank, |least| least.min(rank)));
        }
    }
    let would_deny = dry.is_some_and(|(passes, ..)| !passes);
    let status = match (counted, would_deny) {
        (false, _) if asks.is_empty() => Status::Exempted,
        (false, _) => Status::Bypassed,
        (true, true) => Status::RejectedDryRun,
        (true, false) => Status::Passed,
    };
    let in_headers = !would_deny && enforced.is_some();
    let shown = match in_headers {
        true => enforced,
        false => show(dry.map(|(.., at)| at)),
    };
    (
        Answer {
            status,
            shown,
            in_headers,
        },
        enforced,
    )
}

#[cfg(test)]
mod tests;
