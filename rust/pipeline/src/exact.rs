//! The steps that `pace: exact` adds to a decision. spec: exa-7
//!
//! An adapter calls [`Batch::claims`] after selection. If there are any, it parks the request until
//! their owners have ruled, selects again, and calls [`Batch::apply`] before it decides.
//! [`endings`] then says what became of each grant.

use std::collections::BTreeMap;

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Lapse, Ruling};
use gabion_admit::{Outcome, Reading};
use gabion_rule::{Counted, Mode};
use gabion_table::Charge;

use super::{Batch, Check, Store, Summary};

/// The wire name of a check's limiter if its rule is exact: [`gabion_rule::RuleTable::exact_name`].
pub type Names<'n> = &'n dyn Fn(&Check) -> Option<u64>;

impl Batch {
    /// The claims that owners must grant, sorted. There are none if no enforced check is exact, or
    /// if local counts deny the request at `now_ns`; it is then decided at once, at that time.
    /// Checks that are charged after the response are held as `until` says.
    pub fn claims(
        &mut self,
        names: Names<'_>,
        until: Hold,
        store: &impl Store,
        now_ns: u64,
    ) -> Vec<Claim> {
        self.apply(names, &[]);
        let asks = |check: &Check| {
            check.is_exact && check.mode == Mode::Enforce && !check.is_passive() && check.hits > 0
        };
        if !self.checks.iter().any(asks) || self.preview(store, now_ns).denied {
            return Vec::new();
        }
        let mut claims = BTreeMap::<_, u32>::new();
        for finding in self.findings().filter(|finding| asks(finding.check)) {
            let (check, limit) = (finding.check, finding.charge.verdict.reading.limit);
            if let (Some(name), None) = (names(check), finding.charge.fail_open) {
                let hold = match check.counted {
                    Counted::Read => until,
                    _ => Hold::Decision,
                };
                let hits = claims.entry(((name, check.key), limit, hold)).or_default();
                *hits = hits.saturating_add(u32::try_from(check.hits).unwrap_or(u32::MAX));
            }
        }
        let claim = |((counter, limit, hold), hits)| Claim {
            counter,
            hits,
            limit,
            hold,
        };
        claims.into_iter().map(claim).collect()
    }

    /// Makes the next decision follow the owners' rulings, and ignore the shares of `paced`.
    pub fn apply(&mut self, names: Names<'_>, rulings: &[(Claim, Ruling)]) {
        self.rulings.clear();
        for (at, check) in self.checks.iter_mut().enumerate() {
            let counter = names(check).map(|name| (name, check.key));
            check.is_exact = counter.is_some();
            let own = rulings.iter().filter(|(c, _)| Some(c.counter) == counter);
            let own = own.filter(|_| check.mode == Mode::Enforce && !check.is_passive());
            self.rulings.extend(own.map(|(_, ruling)| (at, *ruling)));
        }
    }
}

/// Writes the owners' verdicts and readings over the local ones. `denied` is the request's outcome.
pub(super) fn overrule(rulings: &[(usize, Ruling)], charges: &mut [Charge], denied: bool) {
    for (at, ruling) in rulings {
        let charge = &mut charges[*at];
        let local = charge.verdict.reading;
        match *ruling {
            Ruling::Denied(verdict) if charge.verdict.outcome == Outcome::Allowed => {
                charge.verdict = verdict;
            }
            // The local reading may include later grants, and so give two requests one delay.
            Ruling::Granted(before) if !denied => {
                charge.verdict.reading = Reading {
                    limit: local.limit,
                    remaining: before.remaining.saturating_sub(charge.hits),
                    // The reading of an unused counter has no reset time.
                    reset_ns: Some(before.reset_ns)
                        .filter(|ns| *ns > 0)
                        .unwrap_or(local.reset_ns),
                    used: before.used + u64::from(charge.hits),
                };
            }
            _ => {}
        }
    }
}

/// Whether a decision at `now_ns` charged a counter.
pub fn ending(counter: Counter, names: Names<'_>, summary: &Summary<'_>, now_ns: u64) -> Ending {
    let withheld = summary.denied && !summary.denied_by_quotas;
    let mut own = summary.findings();
    match own.any(|found| {
        (names(found.check), found.check.key) == (Some(counter.0), counter.1)
            && found.recorded_hits(withheld) > 0
    }) {
        true => Ending::Charged(now_ns),
        false => Ending::Unused,
    }
}

/// What the decision of a request at `now_ns` does with each claim, by index. Claims that are held
/// until the response are left out; [`ending`] gives theirs after the late charge.
pub fn endings<'e>(
    rulings: &'e [(Claim, Ruling)],
    names: Names<'e>,
    summary: &'e Summary<'_>,
    now_ns: u64,
) -> impl Iterator<Item = (usize, Ending)> + 'e {
    let end = move |(at, (claim, _)): (usize, &(Claim, Ruling))| match claim.hold {
        Hold::Response if !summary.denied => None,
        Hold::Report if !summary.denied => Some((at, Ending::Running)),
        _ => Some((at, ending(claim.counter, names, summary, now_ns))),
    };
    rulings.iter().enumerate().filter_map(end)
}

/// How the wait of a parked request ended, for statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waited {
    /// Every claim was granted.
    Granted,
    /// One was denied.
    Denied,
    /// One was decided locally, and none denied.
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
        let fold = |worst, (_, ruling): &(Claim, Ruling)| match (worst, *ruling) {
            (_, Ruling::Denied(_)) => Waited::Denied,
            (Waited::Granted, Ruling::Local(lapse)) => Waited::Local(lapse),
            _ => worst,
        };
        rulings.iter().fold(Waited::Granted, fold)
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
