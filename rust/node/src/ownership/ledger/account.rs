//! One counter's grants at its owner, and the asks that wait for a grant.
//!
//! An ask fits if its hits, the hits of all open grants, and (for a slot) the slots in use are
//! within what the charged hits have left. With a limit of 10, 6 hits charged and 3 granted, an ask
//! for 1 is granted, and an ask for 5 is denied. An ask for 2 is told that the limit is full, and
//! waits, because a grant may come back unused. spec: exa-7
//!
//! Ordinary asks are answered in order of arrival, and asks from queues in the order of a
//! [`Schedule`]. Queued asks for quota are kept until they fit instead of being denied.
//! spec: que-10
//!
//! # Confirming slots
//!
//! A peer's gauge may be out of date, so it never denies a request by itself. If the member's own
//! slots leave room and the gauges do not, the request waits, and each holder is asked for its
//! gauge. Only weights that were confirmed after the request arrived count against it. If they
//! leave no room, the request waits for a release until its timeout, and is then denied with a wait
//! of 1 s. If a holder does not answer within the timeout's maximum, the request is admitted.
//!
//! The member's own slots need no confirmation, and deny at once as with nginx's `limit_conn`. In
//! gabiond they make the request wait too, since Envoy releases them only after the response.
//!
//! # Estimates
//!
//! An ask that must wait for quota is answered with an *estimate*: the time in which the key
//! accrues the costs that are served before the ask and with it, if no ask comes or leaves. A
//! request that is charged when it ends counts only its own estimated cost. If the estimate, or the
//! asking member's own counts, put a request's turn after its timeout, that member denies it at
//! once, as if the queue were full, and tells the client that wait.
//!
//! If charges put the turn of the first ask a second or more later than expected, all asks of that
//! key and limit get new estimates. Later asks of other members and tenants can still make a waiter
//! time out.
// defines: slt-6, que-11

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::{Claim, Counter, Hold};
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::Monotonic;
use gabion_wire::Message;

use super::debts::Debts;
use super::schedule::{Entry, Schedule};
use super::{AskId, slot_id};
use crate::limits::SECOND;
use crate::ownership::ask_id::{self, Tag};
use crate::ownership::{Books, Step, send};

/// An ask does not wait for room for its tenant's debt if that would take longer.
const DEBT_WAIT_MAX_NS: u64 = 60 * SECOND;
/// Asks get new estimates once their quota is this much later than expected. That bounds how often.
const SETBACK_MIN_NS: u64 = SECOND;

/// An ask or a grant.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Record {
    pub(super) claim: Claim,
    /// Orders the records by arrival.
    pub(super) number: u64,
    /// Whether another owner granted it.
    pub(super) is_inherited: bool,
    /// Whether its member has been told that the limit is full.
    is_told_full: bool,
    /// Set while it waits for its turn in a schedule.
    entry: Option<Entry>,
}

impl Record {
    pub(super) fn new(claim: Claim, number: u64) -> Record {
        Record {
            claim,
            number,
            is_inherited: false,
            is_told_full: false,
            entry: None,
        }
    }
}

/// The asks and grants of one counter.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Account {
    pub(super) grants: BTreeMap<AskId, Record>,
    /// The sum of the hits of `grants`.
    granted_hits: u64,
    /// The hits in use after the latest grant, which bounds what the next answer reports. Members
    /// compute delays from that figure, so hits that count twice for a while must not show in it.
    latest_used: u64,
    /// The asks that wait, by asking member and id.
    pub(super) asks: BTreeMap<AskId, Record>,
    /// The asks that are in no schedule, by [`Record::number`].
    unscheduled: BTreeSet<(u64, AskId)>,
    /// By limit. Tiers that share a counter have a schedule each, so none blocks another.
    schedules: BTreeMap<u32, Schedule>,
    /// What tenants without asks have cost beyond their estimates.
    pub(super) debts: Debts,
    /// The asks in schedules that have had no estimate or report of a full limit, by limit and
    /// number.
    unanswered: BTreeSet<(u32, u64, AskId)>,
    /// For each member that holds slots, how far its gauge has been confirmed.
    confirmations: BTreeMap<u64, Confirmation>,
    /// When its asks are woken, if they wait for quota.
    pub(super) alarm_at: Monotonic,
}

/// The [`Record::number`] up to which a member's gauge has been asked for, and confirmed.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Confirmation {
    asked: u64,
    confirmed: u64,
}

/// What an ask gets at present.
#[derive(Clone, Copy)]
enum Fit {
    /// There is room for it.
    Granted,
    /// Charged hits leave no room for it.
    Denied,
    /// There would be room without the slots that their holders have yet to confirm.
    InDoubt,
    /// Grants and confirmed slots leave no room for it.
    Full,
}

/// When the asks that are left must be evaluated again, unless one comes or goes before. The
/// variants are ordered by urgency, so `min` picks the earliest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Next {
    /// At the ledger's next step.
    Soon,
    /// After this many nanoseconds.
    After(u64),
    /// When a slot changes.
    Slot,
}

impl Next {
    /// When to evaluate a waiting ask again, if the time at which it fits is unknown. Charged hits
    /// expire with time, so only an ask that waits for slots alone can sleep.
    fn of(claim: &Claim, verdict: Option<Verdict>) -> Next {
        let is_uncharged = verdict.is_some_and(|verdict| verdict.reading.used == 0);
        if claim.hold.is_for_slot() && is_uncharged {
            Next::Slot
        } else {
            Next::Soon
        }
    }
}

/// Caches the verdict on the latest claim, since most asks of a counter make the same claim.
#[derive(Default)]
struct Verdicts(Option<(Claim, Option<Verdict>)>);

impl Verdicts {
    fn of(&mut self, claim: Claim, books: &mut dyn Books) -> Option<Verdict> {
        match self.0 {
            Some((known, verdict)) if known == claim => verdict,
            _ => self.0.insert((claim, peek(&claim, books))).1,
        }
    }
}

/// The verdict on a claim by the charged hits. A rule that each member enforces on its own has no
/// counter here, but it has slots.
fn peek(claim: &Claim, books: &mut dyn Books) -> Option<Verdict> {
    match books.peek(claim) {
        None if claim.hold == Hold::Confirm => Some(Verdict::allowed(Reading::unused(claim.limit))),
        verdict => verdict,
    }
}

/// The least time until a claim is served. `cost` is its hits plus all that are served before it.
fn least_wait_ns(claim: &Claim, cost: u64, step: &mut Step<'_>) -> u64 {
    // Requests that are charged when they end may cost less than they ask for, or nothing.
    let hits = if claim.hold.outlasts_decision() {
        claim.hits.into()
    } else {
        cost
    };
    step.books.accrual_ns(claim, hits)
}

impl Account {
    pub(super) fn with_debts(debts: Debts) -> Account {
        Account {
            debts,
            ..Account::default()
        }
    }

    /// The number of its asks and grants.
    pub(super) fn len(&self) -> usize {
        self.asks.len() + self.grants.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an ask: to the schedule of its limit if it is from a queue, or else in order of
    /// arrival.
    pub(super) fn add(&mut self, ask: AskId, mut record: Record) {
        let (_, id) = ask;
        let Claim { limit, hits, .. } = record.claim;
        // The id of an ask from a queue has a tag with its tenant. Earlier releases send none, so
        // an untagged ask for a slot joins any schedule, and does not overtake it.
        let joins_waiters = record.claim.hold.is_for_slot() && self.schedules.contains_key(&limit);
        match Tag::of(id).or(joins_waiters.then(Tag::default)) {
            Some(tag) => {
                let schedule = self.schedules.entry(limit).or_default();
                // The debt from the tenant's earlier asks delays its turn.
                schedule.correct(tag.tenant, self.debts.take(tag.tenant));
                record.entry = Some(schedule.add(ask, tag, hits));
                self.unanswered.insert((limit, record.number, ask));
            }
            None => {
                self.unscheduled.insert((record.number, ask));
            }
        }
        self.asks.insert(ask, record);
    }

    /// Takes over a grant of another owner. Such a grant lasts until after its hits have arrived,
    /// so it takes up room, but is left out of the usage that answers report.
    pub(super) fn inherit(&mut self, id: AskId, mut record: Record, books: &mut dyn Books) {
        record.is_inherited = true;
        self.hold(id, record, books);
    }

    /// Records a grant.
    fn hold(&mut self, id: AskId, record: Record, books: &mut dyn Books) {
        if self.grants.is_empty() {
            books.set_granting(record.claim.counter, true);
        }
        self.granted_hits += u64::from(record.claim.hits);
        self.grants.insert(id, record);
    }

    /// Corrects a tenant's place in the schedule once the real cost of its granted reservation is
    /// known. spec: que-12
    pub(super) fn correct_turn(&mut self, ask: AskId, cost: u32) {
        let (_, id) = ask;
        let (Some(tag), Some(grant)) = (Tag::of(id), self.grants.get(&ask)) else {
            return;
        };
        let balance = self.debts.take(tag.tenant) + i64::from(cost) - i64::from(grant.claim.hits);
        match self.schedules.get_mut(&grant.claim.limit) {
            Some(schedule) => schedule.correct(tag.tenant, balance),
            None => self.debts.keep(tag.tenant, balance),
        }
    }

    /// How long the first ask of a schedule must wait for room for its tenant's debt (see `debts`);
    /// `None` if it need not. A tenant that is between two asks has no place in the schedule, so
    /// another tenant's low estimates would otherwise take its share. spec: que-16
    fn debt_wait_ns(&self, claim: &Claim, step: &mut Step<'_>) -> Option<u64> {
        let (tenant, debt) = self.schedules.get(&claim.limit)?.first_debt()?;
        if !self.debts.has_rival(tenant, step.times.mono) || !step.books.is_bucket(claim.counter) {
            return None;
        }
        // At most half the limit of the debt counts, since a bucket that had to fill up completely
        // would lose what accrues meanwhile.
        let limit = u64::from(claim.limit);
        let wanted = self.granted_hits + u64::from(claim.hits) + debt.min(limit / 2);
        let wait_ns = step.books.accrual_ns(claim, wanted.min(limit));
        (1..=DEBT_WAIT_MAX_NS).contains(&wait_ns).then_some(wait_ns)
    }

    /// Ends an ask or a grant, and returns whether there was one.
    pub(super) fn remove(&mut self, id: AskId, books: &mut dyn Books) -> bool {
        let Some(grant) = self.grants.remove(&id) else {
            return self.remove_ask(id);
        };
        self.granted_hits -= u64::from(grant.claim.hits);
        if self.grants.is_empty() {
            books.set_granting(grant.claim.counter, false);
        }
        true
    }

    fn remove_ask(&mut self, id: AskId) -> bool {
        let Some(record) = self.asks.remove(&id) else {
            return false;
        };
        let limit = record.claim.limit;
        self.unscheduled.remove(&(record.number, id));
        self.unanswered.remove(&(limit, record.number, id));
        if let Some(entry) = record.entry
            && let Some(schedule) = self.schedules.get_mut(&limit)
        {
            schedule.remove(entry);
            if schedule.is_empty() {
                for (tenant, balance) in schedule.balances() {
                    self.debts.keep(*tenant, *balance);
                }
                self.schedules.remove(&limit);
            }
        }
        true
    }

    /// Records a member's reply to the confirmation that was requested with `token`. A reply
    /// confirms no more than was asked, and an old reply takes nothing back.
    pub(super) fn on_confirmed(&mut self, member: u64, token: u64) {
        if let Some(Confirmation { asked, confirmed }) = self.confirmations.get_mut(&member) {
            *confirmed = token.min(*asked).max(*confirmed);
        }
    }

    /// Forgets what was asked of a member over an earlier channel.
    pub(super) fn ask_again(&mut self, member: u64) {
        self.confirmations.remove(&member);
    }

    /// The weight of all slots that count against an ask, and the part of it that is known to have
    /// been in use since the ask arrived.
    fn slots(&self, record: &Record, step: &Step<'_>) -> (u64, u64) {
        if !record.claim.hold.is_for_slot() {
            return (0, 0);
        }
        let id = slot_id(record.claim.counter);
        let own = step.books.own_slots(id);
        let mut all = own;
        let mut confirmed = own;
        for (member, weight) in step.gauges.holders(id) {
            all += weight;
            let confirmation = self.confirmations.get(&member);
            if confirmation.is_some_and(|c| c.confirmed >= record.number) {
                confirmed += weight;
            }
        }
        (all, confirmed)
    }

    /// Asks the holders of slots to confirm them for all asks up to the number `token`. A holder
    /// is asked again only after it has replied.
    fn confirm(&mut self, counter: Counter, token: u64, step: &mut Step<'_>) {
        for (member, _) in step.gauges.holders(slot_id(counter)) {
            let Confirmation { asked, confirmed } = self.confirmations.entry(member).or_default();
            if *asked == *confirmed && *asked < token {
                *asked = token;
                let message = Message::Confirm {
                    counter,
                    token,
                    is_reply: false,
                };
                send(step.out, member, message);
            }
        }
    }

    fn fit(&self, record: &Record, verdict: &Verdict, step: &Step<'_>) -> Fit {
        let (slots, confirmed) = self.slots(record, step);
        let wanted = self.granted_hits + u64::from(record.claim.hits);
        let remaining = u64::from(verdict.reading.remaining);
        if verdict.outcome == Outcome::Denied {
            Fit::Denied
        } else if wanted + slots <= remaining {
            Fit::Granted
        } else if wanted + confirmed <= remaining {
            Fit::InDoubt
        } else {
            Fit::Full
        }
    }

    /// Answers an ask: denies it if `verdict` is a denial, and otherwise grants it. The caller has
    /// checked that it fits then.
    fn rule(&mut self, ask: AskId, record: Record, verdict: &Verdict, step: &mut Step<'_>) {
        let mut used = verdict.reading.used;
        self.remove_ask(ask);
        if verdict.outcome == Outcome::Allowed {
            // The answer reports the charged hits plus the open grants. A grant whose hits have
            // already arrived by gossip is in both, so `latest_used` caps the sum.
            used = self.latest_used.clamp(used, used + self.granted_hits);
            self.latest_used = used + u64::from(record.claim.hits);
            self.hold(ask, record, step.books);
        }
        let (member, id) = ask;
        let answer = Message::Answer {
            id,
            used,
            reset_ns: verdict.reading.reset_ns,
            wait_ns: verdict.retry_after_ns,
        };
        send(step.out, member, answer);
    }

    /// Answers the asks that can be answered: first the ordinary ones, and then each schedule, from
    /// the largest limit down. Returns when to evaluate the rest.
    pub(super) fn answer(&mut self, step: &mut Step<'_>) -> Next {
        let verdicts = &mut Verdicts::default();
        let mut next = self.answer_unscheduled(verdicts, step);
        for limit in Vec::from_iter(self.schedules.keys().rev().copied()) {
            next = next.min(self.answer_schedule(limit, verdicts, step));
        }
        next
    }

    /// Answers in order of arrival. An ask that must wait holds up no other.
    fn answer_unscheduled(&mut self, verdicts: &mut Verdicts, step: &mut Step<'_>) -> Next {
        // `Slot` is the least urgent, so it stands unless an ask needs more.
        let mut next = Next::Slot;
        let mut in_doubt = None;
        for (_, ask) in Vec::from_iter(self.unscheduled.iter().copied()) {
            let (member, id) = ask;
            // The member's earlier grants and counts are still on their way.
            if !step.roster.has_synced(member) {
                continue;
            }
            let record = self.asks[&ask];
            let verdict = verdicts.of(record.claim, step.books);
            next = next.min(Next::of(&record.claim, verdict));
            // Without a verdict, this member cannot read the counter, and the ask goes on waiting.
            let Some(verdict) = verdict else { continue };
            match self.fit(&record, &verdict, step) {
                Fit::Granted | Fit::Denied => self.rule(ask, record, &verdict, step),
                Fit::InDoubt => in_doubt = Some(record),
                Fit::Full if record.is_told_full => {}
                Fit::Full => {
                    let told = Record {
                        is_told_full: true,
                        ..record
                    };
                    self.asks.insert(ask, told);
                    send(step.out, member, Message::Full(id));
                }
            }
        }
        // This is the newest ask in doubt, and its confirmation covers the older ones.
        if let Some(record) = in_doubt {
            self.confirm(record.claim.counter, record.number, step);
        }
        next
    }

    /// Answers in turn. An ask that must wait holds up the rest, so that small costs never starve
    /// a large one.
    fn answer_schedule(
        &mut self,
        limit: u32,
        verdicts: &mut Verdicts,
        step: &mut Step<'_>,
    ) -> Next {
        while let Some(ask) = self.schedules.get(&limit).and_then(Schedule::first) {
            let (member, _) = ask;
            let record = self.asks[&ask];
            let claim = record.claim;
            let Some(verdict) = verdicts.of(claim, step.books) else {
                return Next::Soon;
            };
            if !step.roster.has_synced(member) {
                return Next::Soon;
            }
            let is_for_slot = claim.hold.is_for_slot();
            match self.fit(&record, &verdict, step) {
                Fit::Granted => {
                    // The ask fits, but may have to wait for room for its tenant's debt.
                    if let Some(wait_ns) = self.debt_wait_ns(&claim, step) {
                        self.send_estimates(limit, step);
                        return Next::After(wait_ns);
                    }
                    self.end_turn(ask, &record, step.times.mono);
                }
                // Waiting would not help, so the ask is denied below.
                Fit::Denied if is_for_slot || claim.hits > limit => {}
                Fit::InDoubt => {
                    // One confirmation for the newest ask covers all the older ones.
                    let newest = self.unanswered_of(limit).next_back();
                    let newest = newest.map_or(record, |ask| self.asks[&ask]);
                    self.confirm(claim.counter, newest.number.max(record.number), step);
                    return Next::of(&claim, Some(verdict));
                }
                // Each ask is told once that it must wait.
                Fit::Full if is_for_slot => {
                    for (member, id) in self.take_unanswered(limit) {
                        send(step.out, member, Message::Full(id));
                    }
                    return Next::of(&claim, Some(verdict));
                }
                // The ask waits for quota, and sleeps until that has accrued.
                Fit::Denied | Fit::Full => {
                    self.follow_setback(&claim, &verdict, step);
                    self.send_estimates(limit, step);
                    let wanted = self.granted_hits + u64::from(claim.hits);
                    let wait_ns = step.books.accrual_ns(&claim, wanted);
                    return Next::After(wait_ns.max(verdict.retry_after_ns));
                }
            }
            self.rule(ask, record, &verdict, step);
        }
        Next::Slot
    }

    /// Moves the schedule on to the next tenant and member. Must be called just before the ask at
    /// the head of the schedule is granted.
    ///
    /// The turn pays any debt of its tenant. A reservation that had to wait makes its tenant the
    /// rival of the others, whose debts then make them wait too (see `debt_wait_ns`).
    fn end_turn(&mut self, ask: AskId, record: &Record, now: Monotonic) {
        let Claim { limit, hold, .. } = record.claim;
        let (Some(entry), Some(schedule)) = (record.entry, self.schedules.get_mut(&limit)) else {
            return;
        };
        if schedule.first_debt().is_some() {
            self.debts.note_payment();
        }
        // An ask gets a reply before its grant only if it has to wait.
        let has_waited = !self.unanswered.contains(&(limit, record.number, ask));
        if has_waited && hold.outlasts_decision() && !hold.is_for_slot() {
            self.debts.note_awaited_turn(entry.tenant, now);
        }
        schedule.serve(entry);
    }

    /// The asks of a schedule that have had no reply, in order of arrival.
    fn unanswered_of(&self, limit: u32) -> impl DoubleEndedIterator<Item = AskId> + '_ {
        let range = (limit, 0, (0, 0))..=(limit, u64::MAX, (u64::MAX, u64::MAX));
        self.unanswered.range(range).map(|(_, _, ask)| *ask)
    }

    /// Returns the asks of a schedule that have had no reply, and counts them as answered.
    fn take_unanswered(&mut self, limit: u32) -> Vec<AskId> {
        let asks = Vec::from_iter(self.unanswered_of(limit));
        self.unanswered.retain(|(other, _, _)| *other != limit);
        asks
    }

    /// Tells the new asks for quota how long they wait at least.
    fn send_estimates(&mut self, limit: u32, step: &mut Step<'_>) {
        let asks = self.take_unanswered(limit);
        self.estimate(asks, limit, self.granted_hits, step);
    }

    /// Estimates all asks of a schedule again if hits that no estimate has counted hold up the
    /// `first`, as when a reservation costs more than it held.
    fn follow_setback(&mut self, first: &Claim, verdict: &Verdict, step: &mut Step<'_>) {
        let limit = first.limit;
        let now = step.times.mono;
        let wait_ns = least_wait_ns(first, self.granted_hits + u64::from(first.hits), step);
        let Some(schedule) = self.schedules.get_mut(&limit) else {
            return;
        };
        let due = now.saturating_add(wait_ns);
        let expected = schedule.due.unwrap_or(due);
        // The setback is how much longer the charged hits make the ask wait than was expected. Open
        // grants are left out, since a grant counts twice between its charge and its end.
        let setback_ns = verdict
            .retry_after_ns
            .saturating_sub(expected.nanos_since(now));
        if setback_ns < SETBACK_MIN_NS {
            schedule.due = Some(expected.min(due));
            return;
        }
        schedule.due = Some(due);
        // `estimate` needs the asks of each tenant and member in their order.
        let mut asks = Vec::new();
        for (ask, record) in &self.asks {
            if record.claim.limit == limit
                && let Some(entry) = record.entry
            {
                asks.push((entry.position, *ask));
            }
        }
        asks.sort_unstable();
        let asks = asks.into_iter().map(|(_, ask)| ask).collect();
        self.estimate(asks, limit, 0, step);
    }

    /// Sends these asks of a schedule their estimates, as if `granted_hits` came before them all.
    fn estimate(&self, asks: Vec<AskId>, limit: u32, granted_hits: u64, step: &mut Step<'_>) {
        let records = asks.iter().map(|ask| self.asks[ask]);
        let entries = records.filter_map(|record| Some((record.entry?, record.claim.hits)));
        let costs = self.schedules[&limit].costs_until(&Vec::from_iter(entries));
        for (ask @ (member, id), cost) in asks.into_iter().zip(costs) {
            let estimate = Message::Answer {
                id: ask_id::of_estimate(id),
                used: 0,
                reset_ns: 0,
                wait_ns: least_wait_ns(&self.asks[&ask].claim, granted_hits + cost, step),
            };
            send(step.out, member, estimate);
        }
    }
}
