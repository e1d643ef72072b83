//! Tracks the claims of one request, from the ask to the return of each grant.
//!
//! A rule that charges by the response's status charges nothing while its requests (*attempts*)
//! run, and without the owner's grants its counter would admit any number at once. So each member
//! also counts its own attempts, in the slot table. spec: exa-16

use std::collections::BTreeSet;

use gabion_admit::exact::{Claim, Counter, Ending, Hold, Lapse, Ruling};
use gabion_admit::queue::{Place, complement};
use gabion_admit::{Reading, Verdict};
use gabion_rule::{ClusterTime, Counted, Key};
use gabion_table::in_flight::{Slot, Slots, Want};

use super::{Decided, Host};
use crate::exact::{Names, ending};
use crate::metered::HELD_WAIT_NS;
use crate::{Batch, Check};

/// A claim that has ended.
#[derive(Clone, Copy, Debug)]
pub struct Ended {
    /// Its position among the request's claims.
    pub index: usize,
    /// The claim.
    pub claim: Claim,
    /// What became of it.
    pub how: Ending,
    /// With [`Ending::Running`], the slot that counts the attempt. The driver frees it once the
    /// response is reported.
    pub attempt: Option<Slot>,
}

/// How far a claim has come.
#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    /// It waits for its ruling, or its grant has not been returned.
    Open,
    /// It has an ending, which the adapter has yet to take.
    Ended(Ending),
    /// The adapter has taken its ending.
    Reported,
}

/// One claim, and what has become of it.
#[derive(Debug)]
struct Asked {
    claim: Claim,
    /// Where it waits, if its rule has a queue.
    place: Option<Place>,
    /// A timeout until the real ruling arrives.
    ruling: Ruling,
    /// Counts the request among this member's attempts in flight. spec: exa-16
    attempt: Option<Slot>,
    state: State,
    /// Whether the wait has ended, with or without an answer.
    is_ruled: bool,
}

/// The claims of one request, in the order in which they were asked.
#[derive(Debug, Default)]
pub(super) struct Claims(Vec<Asked>);

impl Claims {
    pub(super) fn new(claims: &[Claim]) -> Self {
        Claims::placed(claims.iter().map(|claim| (*claim, None)))
    }

    /// Claims of which some may wait in a queue.
    pub(super) fn placed(claims: impl Iterator<Item = (Claim, Option<Place>)>) -> Self {
        let asked = claims.map(|(claim, place)| Asked {
            claim,
            place,
            ruling: Ruling::Local(Lapse::Timeout),
            attempt: None,
            state: State::Open,
            is_ruled: false,
        });
        Claims(asked.collect())
    }

    /// The queue of each claim, if it has one.
    pub(super) fn places(&self) -> Vec<Option<Place>> {
        self.0.iter().map(|asked| asked.place).collect()
    }

    /// The longest timeout of their queues.
    pub(super) fn longest_wait_ns(&self) -> u64 {
        let places = self.0.iter().filter_map(|asked| asked.place);
        places
            .map(|place| place.queue.timeout_ns)
            .max()
            .unwrap_or(0)
    }

    pub(super) fn rulings(&self) -> impl Iterator<Item = Ruling> + '_ {
        self.0.iter().map(|asked| asked.ruling)
    }

    /// The claims that have a queue, with their rulings.
    pub(super) fn of_queues(&self) -> impl Iterator<Item = (Claim, Ruling)> + '_ {
        let placed = self.0.iter().filter(|asked| asked.place.is_some());
        placed.map(|asked| (asked.claim, asked.ruling))
    }

    pub(super) fn is_denied(&self) -> bool {
        self.rulings()
            .any(|ruling| matches!(ruling, Ruling::Denied(_)))
    }

    /// Whether the wait has ended. `rule` marks all claims together, so the first speaks for all.
    pub(super) fn is_ruled(&self) -> bool {
        self.0.first().is_some_and(|asked| asked.is_ruled)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.iter().any(|asked| asked.state == State::Open)
    }

    /// Takes the rulings, in the order of the claims.
    pub(super) fn rule(&mut self, rulings: impl IntoIterator<Item = Ruling>) {
        for (asked, ruling) in self.0.iter_mut().zip(rulings) {
            asked.ruling = ruling;
        }
        for asked in &mut self.0 {
            asked.is_ruled = true;
        }
    }

    /// Makes the batch's next decision follow the rulings.
    pub(super) fn apply(&mut self, batch: &mut Batch, host: &impl Host, now: ClusterTime) {
        self.apply_by(&|check: &Check| host.exact_name(check), batch, host, now);
    }

    /// As [`Claims::apply`], where `names` gives the counter's name for each check that has claims.
    pub(super) fn apply_by(
        &mut self,
        names: Names<'_>,
        batch: &mut Batch,
        host: &impl Host,
        now: ClusterTime,
    ) {
        // This marks the exact checks and drops old rulings, for the previews of `count_attempt`.
        batch.apply(names, &[]);
        if self.is_empty() {
            return;
        }
        // A denied request never runs, so it is no attempt.
        if !self.is_denied() {
            for asked in &mut self.0 {
                asked.count_attempt(batch, host, now);
            }
        }
        let rulings = self.0.iter().map(|asked| (asked.of_check(), asked.ruling));
        batch.apply(names, &Vec::from_iter(rulings));
    }

    /// The endings that `how` has for the open claims. Unlike `end`, it changes nothing.
    pub(super) fn endings_by(
        &self,
        how: impl Fn(&Claim) -> Option<Ending>,
    ) -> Vec<(Claim, Ending)> {
        let open = self.0.iter().filter(|asked| asked.state == State::Open);
        Vec::from_iter(open.filter_map(|asked| Some((asked.claim, how(&asked.claim)?))))
    }

    /// Ends each open claim for which `how` has an ending.
    pub(super) fn end(
        &mut self,
        slots: Option<&dyn Slots>,
        how: impl Fn(&Claim) -> Option<Ending>,
    ) {
        for asked in self.0.iter_mut().filter(|asked| asked.state == State::Open) {
            let Some(how) = how(&asked.claim) else {
                continue;
            };
            asked.state = State::Ended(how);
            // The attempt goes on, so its slot passes to the driver.
            if how == Ending::Running {
                continue;
            }
            if let (Some(attempt), Some(table)) = (asked.attempt.take(), slots) {
                table.release(attempt);
            }
        }
    }

    /// Gives each ending to the adapter once.
    pub(super) fn take_endings(&mut self) -> impl Iterator<Item = Ended> + '_ {
        self.0.iter_mut().enumerate().filter_map(|(index, asked)| {
            let State::Ended(how) = asked.state else {
                return None;
            };
            asked.state = State::Reported;
            Some(Ended {
                index,
                claim: asked.claim,
                how,
                attempt: asked.attempt.take(),
            })
        })
    }
}

impl Asked {
    /// The claim with its check's key. A rule that is not replicated queues under the complement of
    /// the key, to stay apart from the slots of peers. Only such a claim has both a queue and
    /// `Hold::Confirm`. A second complement restores the key.
    fn of_check(&self) -> Claim {
        let mut claim = self.claim;
        if self.place.is_some() && claim.hold == Hold::Confirm {
            let (name, key) = claim.counter;
            claim.counter = (name, complement(key));
        }
        claim
    }

    /// Counts a request whose status will be charged. If this or another attempt here has lapsed,
    /// the owner does not know of all of them. The request is then denied if the attempts in flight
    /// could use up the rest of the limit. A reservation needs none of this, since it has its own
    /// slot.
    fn count_attempt(&mut self, batch: &mut Batch, host: &impl Host, now: ClusterTime) {
        let Claim { counter, hits, .. } = self.claim;
        let is_own = |check: &Check| awaited_counter(check, host) == Some(counter);
        if !self.claim.hold.outlasts_decision() || !batch.checks.iter().any(is_own) {
            return;
        }
        let Some(slots) = host.slots() else {
            return;
        };
        let (name, key) = counter;
        let is_lapsed = matches!(self.ruling, Ruling::Local(_));
        // This slot only counts the attempt. It has no limit, and peers do not learn of it.
        let want = Want {
            id: attempt_id(key, is_lapsed),
            name,
            weight: hits,
            room: u64::MAX,
            is_enforced: false,
            is_shared: false,
        };
        // The slots are read here, and the counter below. An attempt is charged before its slot is
        // freed, so one that ends in between is seen in at least one of the two.
        let Ok((attempt, alike)) = slots.take(&want) else {
            return;
        };
        self.attempt = Some(attempt);
        // Granted and lapsed attempts are counted apart. `alike` has the other attempts of this
        // one's kind.
        let unlike = slots.read(attempt_id(key, !is_lapsed)).own;
        if !is_lapsed && unlike == 0 {
            // The owner knows of every attempt here.
            return;
        }
        let others = alike.own + unlike;
        let mut findings = batch.preview(host, now).findings();
        let Some(found) = findings.find(|found| is_own(found.check)) else {
            return;
        };
        // Under a token bucket with tiers, claims are in parts, of which one hit takes `scale`.
        let scale = u64::from(found.check.scale.max(1));
        let found = found.charge;
        let is_crowded =
            others + u64::from(hits) > u64::from(found.verdict.reading.remaining) * scale;
        // Without other attempts, the decision itself judges whether the hits fit. Nothing tells
        // when an attempt will end, so a denied client gets the fixed wait `HELD_WAIT_NS`.
        if is_crowded && others > 0 && found.fail_open.is_none() {
            let reading = Reading {
                remaining: 0,
                reset_ns: HELD_WAIT_NS,
                ..found.verdict.reading
            };
            self.ruling = Ruling::Denied(Verdict::denied(reading, HELD_WAIT_NS));
        }
    }
}

/// The slot id that counts a key's attempts. It is the complement of the key's own id, with the
/// lowest bit flipped for those that were admitted without the owner.
fn attempt_id(key: Key, is_lapsed: bool) -> u64 {
    !key.slot_id() ^ u64::from(is_lapsed)
}

/// The counter of an exact check that is charged by the status of its response.
fn awaited_counter(check: &Check, host: &impl Host) -> Option<Counter> {
    if check.counted != Counted::Read || check.holds() {
        return None;
    }
    Some((host.exact_name(check)?, check.key))
}

/// What to tell the owners when a caller reports a response, under [`super::End::Reported`]. Each
/// report ends one grant of its counter. `admitted` has the checks of the request that the response
/// is for, and `charged` those that were just decided for the response. spec: exa-10
pub fn reports(
    admitted: &Batch,
    charged: &Batch,
    host: &impl Host,
    decided: Decided,
) -> Vec<(Counter, Ending)> {
    let names = &|check: &Check| host.exact_name(check);
    let summary = decided.summary(charged);
    let counters: BTreeSet<Counter> = admitted
        .checks
        .iter()
        .filter_map(|check| awaited_counter(check, host))
        .collect();
    counters
        .into_iter()
        .map(|counter| (counter, ending(counter, names, &summary, decided.now)))
        .collect()
}
