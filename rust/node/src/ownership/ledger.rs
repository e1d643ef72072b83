//! The owner's side of exact limits: answers the members' asks for the keys that this member owns.
//!
//! The ledger routes messages to the [`Account`] of each counter, and decides when each account is
//! evaluated. spec: exa-7
//!
//! A grant ends in the same message that reports its hits, so they count at every moment. If gossip
//! brings them sooner, they count twice for a while, which can delay an ask but never denies one.
//! spec: exa-8
//!
//! # When asks are evaluated
//!
//! An ordinary ask that must wait is evaluated at every step, and at least every 2 ms. Asks in a
//! queue can wait for minutes, so their counter *sleeps* instead:
//!
//! - Asks that wait only for a slot are evaluated when a peer's gauge, a grant or one of the
//!   owner's own slots changes. The owner has the slot table report the next change of its slots,
//!   as does a member that is asked to confirm its own.
//! - Asks for quota are evaluated when the quota has accrued, and at least every 100 ms.
//!
//! A member whose requests all wait can therefore let its gossip thread rest.
//!
//! # Members that fail
//!
//! The owner pings the holders of its grants, to notice soon if one dies. When a member's channel
//! closes, its asks and grants are dropped. The grants of requests in flight stay for a second as
//! *orphans*, since the member may only be reloading and will then register them again.
// defines: que-6

mod account;
mod debts;
mod rotation;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::{Claim, Counter, Hold};
use gabion_rule::{ClusterTime, Key, Monotonic};
use gabion_wire::Message;

use super::{Books, Settled, Step, send};
use crate::limits::MS;
use account::{Account, Next, Record};
use debts::IdleDebts;

/// The most asks and grants that a ledger holds. Further asks get no answer.
const RECORDS_MAX: usize = 1 << 19;
/// How often waiting asks are evaluated again, since quota also returns with time.
const RETRY_NS: u64 = 2 * MS;
/// The longest sleep of asks that wait for quota, since refunds and resets also bring some.
const SLEEP_MAX_NS: u64 = 100 * MS;
/// How often the members that hold grants are pinged.
const PING_NS: u64 = 100 * MS;

/// How long the grants of requests in flight outlast their member's channel, which covers a reload.
const ORPHAN_NS: u64 = 1_000 * MS;
/// Marks the ask ids under which those orphaned grants are kept. The ids that members choose never
/// have this bit.
const ORPHAN: u64 = 1 << 63;

/// The asking member, and its id for the ask.
type AskId = (u64, u64);

/// The id of the slots that belong to a counter's key.
fn slot_id(counter: Counter) -> u64 {
    let (_, key) = counter;
    key.slot_id()
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Ledger {
    accounts: BTreeMap<Counter, Account>,
    /// For counters that have no account at present, what each tenant of a fair queue has cost
    /// beyond its estimates.
    debts: IdleDebts,
    /// The counters that may have waiting asks, and are evaluated at every step.
    asked: BTreeSet<Counter>,
    /// The counters whose asks wait for a slot or in a queue, by their slots' id. They are not in
    /// `asked`, so they cost nothing until something changes.
    asleep: BTreeSet<(u64, Counter)>,
    /// When to wake each sleeping counter that waits for quota.
    alarms: BTreeSet<(Monotonic, Counter)>,
    /// The grants without a channel, by the time at which they end.
    orphans: BTreeSet<(Monotonic, Counter, AskId)>,
    /// The number of asks and grants in all accounts.
    records: usize,
    /// The number of records so far, which orders them by arrival.
    arrivals: u64,
    /// When the counters in `asked` are next due.
    retry_at: Monotonic,
    /// When the holders of grants are next pinged.
    ping_at: Monotonic,
}

impl Ledger {
    /// Handles a message for the owner's side: an ask, the release of an ask or grant, or a
    /// confirmation.
    ///
    /// An ask that is `held` registers a grant that its member has already, and `until` encodes how
    /// long a grant lasts. A release's `cost` is the real cost if the grant held only an estimate,
    /// and otherwise 0. The difference moves the tenant's next turn. Confirmations with a token
    /// from `OF_ASKER` on are for this member's asking side.
    pub(super) fn handle(&mut self, from: u64, message: Message, step: &mut Step<'_>) {
        match message {
            Message::Ask {
                id,
                counter,
                hits,
                limit,
                held,
                until,
            } if self.records < RECORDS_MAX => {
                let hold = Hold::ALL[usize::from(until) % Hold::ALL.len()];
                let claim = Claim {
                    counter,
                    hits,
                    limit,
                    hold,
                };
                // A grant that is registered again replaces an orphan of the same member.
                let orphan = if held {
                    self.first_orphan(counter, from)
                } else {
                    None
                };
                self.add((from, id), claim, held, step);
                if let Some(orphan) = orphan {
                    self.remove(counter, orphan, step.books);
                }
            }
            Message::Release {
                id,
                counter,
                charged,
                at_ns,
                counts,
                cost,
            } => {
                // The id 0 reports a response without naming its request. It ends the oldest grant
                // that awaits such a report, whichever member holds it.
                let id = match id {
                    0 => self.end_shared(counter, step),
                    _ => Some((from, id)),
                };
                let account = self.accounts.get(&counter);
                let grant = account.zip(id).and_then(|(a, id)| a.grants.get(&id));
                // An earlier owner's grant adds no hits here; those arrive as replicated counts.
                let charged_grant = grant.filter(|grant| charged && !grant.is_inherited);
                let settled = Settled {
                    member: from,
                    hits: charged_grant
                        .map_or(0, |grant| if cost > 0 { cost } else { grant.claim.hits }),
                    at: ClusterTime::from_nanos(at_ns),
                    counts,
                };
                step.books.settle(counter, settled);
                let Some(id) = id else { return };
                if cost > 0
                    && let Some(account) = self.accounts.get_mut(&counter)
                {
                    account.correct_turn(id, cost);
                }
                self.remove(counter, id, step.books);
            }
            Message::Confirm {
                counter,
                token,
                is_reply: true,
            } if token < super::asker::OF_ASKER => self.on_confirmed(from, counter, token),
            _ => {}
        }
    }

    /// The first grant that a member still has from an earlier channel.
    fn first_orphan(&self, counter: Counter, member: u64) -> Option<AskId> {
        let grants = &self.accounts.get(&counter)?.grants;
        let (id, _) = grants.range((member, ORPHAN)..=(member, u64::MAX)).next()?;
        Some(*id)
    }

    /// Wakes the sleeping counters whose slots have this id, so that their asks are evaluated
    /// again.
    pub(super) fn wake(&mut self, id: u64) {
        let counters = (id, (0, Key::new(0, 0)))..;
        let sleeping = self
            .asleep
            .range(counters)
            .take_while(|(other, _)| *other == id);
        for (_, counter) in Vec::from_iter(sleeping.copied()) {
            self.asleep.remove(&(id, counter));
            self.asked.insert(counter);
        }
    }

    pub(super) fn wake_all(&mut self) {
        let asleep = std::mem::take(&mut self.asleep).into_iter();
        self.asked.extend(asleep.map(|(_, counter)| counter));
    }

    /// Whether every counter with an account is asleep.
    pub(super) fn is_asleep(&self) -> bool {
        self.asked.is_empty() && self.accounts.len() == self.asleep.len()
    }

    fn on_confirmed(&mut self, member: u64, counter: Counter, token: u64) {
        self.wake(slot_id(counter));
        if let Some(account) = self.accounts.get_mut(&counter) {
            account.on_confirmed(member, token);
        }
    }

    /// Forgets the confirmations that were requested from a member over an earlier channel, so that
    /// they are requested again.
    pub(super) fn ask_again(&mut self, member: u64) {
        self.wake_all();
        for account in self.accounts.values_mut() {
            account.ask_again(member);
        }
    }

    /// Records an ask, or a grant that `is_inherited` from an earlier owner or channel.
    fn add(&mut self, id: AskId, claim: Claim, is_inherited: bool, step: &mut Step<'_>) {
        self.remove(claim.counter, id, step.books);
        if self.accounts.is_empty() {
            self.ping_at = step.times.mono + PING_NS;
        }
        self.records += 1;
        self.arrivals += 1;
        let record = Record::new(claim, self.arrivals);
        let account = self
            .accounts
            .entry(claim.counter)
            .or_insert_with(|| Account::with_debts(self.debts.take(claim.counter)));
        if is_inherited {
            return account.inherit(id, record, step.books);
        }
        account.add(id, record);
        self.asked.insert(claim.counter);
    }

    /// Finds the oldest grant that any member may end, and tells its holder. spec: exa-10
    fn end_shared(&self, counter: Counter, step: &mut Step<'_>) -> Option<AskId> {
        let grants = self.accounts.get(&counter)?.grants.iter();
        let shared = grants.filter(|(_, grant)| grant.claim.hold == Hold::Report);
        let (&(holder, id), _) = shared.min_by_key(|(_, grant)| grant.number)?;
        send(step.out, holder, Message::Ended(id));
        Some((holder, id))
    }

    /// Ends an ask or a grant, which may make room for the asks that are asleep.
    fn remove(&mut self, counter: Counter, id: AskId, books: &mut dyn Books) {
        self.wake(slot_id(counter));
        let Some(account) = self.accounts.get_mut(&counter) else {
            return;
        };
        if account.remove(id, books) {
            self.records -= 1;
        }
        if account.is_empty() {
            self.close(counter);
        }
    }

    /// Drops an empty account, and keeps its tenants' debts.
    fn close(&mut self, counter: Counter) {
        if let Some(account) = self.accounts.remove(&counter) {
            self.debts.keep(counter, account.debts);
        }
    }

    /// Drops a member's asks and takes back its grants. Those of requests in flight stay for a
    /// while, or until the member registers them again. spec: exa-11
    pub(super) fn forget(&mut self, member: u64, step: &mut Step<'_>) {
        let mut found = Vec::new();
        for account in self.accounts.values() {
            let ids = (member, 0)..(member, ORPHAN);
            for (id, grant) in account.grants.range(ids.clone()) {
                found.push((*id, grant.claim, grant.claim.hold.outlasts_decision()));
            }
            for (id, ask) in account.asks.range(ids) {
                found.push((*id, ask.claim, false));
            }
        }
        for (id, claim, stays) in found {
            if stays {
                // The member's next process may reuse the id, so the orphan gets a fresh one.
                let orphan = (member, ORPHAN | self.arrivals);
                // No report may end an orphan, since its holder could not be told.
                let hold = Hold::Response;
                self.add(orphan, Claim { hold, ..claim }, true, step);
                let until = step.times.mono + ORPHAN_NS;
                self.orphans.insert((until, claim.counter, orphan));
            }
            self.remove(claim.counter, id, step.books);
        }
    }

    /// Answers what can be answered, and pings the members whose death would change an answer.
    pub(super) fn answer(&mut self, step: &mut Step<'_>) {
        let now = step.times.mono;
        let mut pinged = BTreeSet::new();
        while let Some(&(until, counter, id)) = self.orphans.first()
            && until <= now
        {
            self.orphans.pop_first();
            self.remove(counter, id, step.books);
        }
        while let Some(&(due, counter)) = self.alarms.first()
            && due <= now
        {
            self.alarms.pop_first();
            self.wake(slot_id(counter));
        }
        // This runs at every step, but rival owners are pinged at most once per `RETRY_NS`.
        let has_paused = now >= self.retry_at;
        if has_paused {
            self.retry_at = now + RETRY_NS;
        }
        let mut asked = std::mem::take(&mut self.asked);
        asked.retain(|counter| match self.may_answer(*counter, step) {
            Ok(()) => self.answer_for(*counter, step),
            // Someone takes another member for the owner. A ping finds out if that has died.
            Err(rival) => {
                if has_paused {
                    pinged.extend(rival);
                }
                self.has_asks(*counter)
            }
        });
        self.asked = asked;
        if now >= self.ping_at {
            self.ping_at = now + PING_NS;
            let grants = self.accounts.values().flat_map(|a| a.grants.keys());
            pinged.extend(grants.map(|(holder, _)| *holder));
        }
        for member in pinged {
            send(step.out, member, Message::Ping);
        }
    }

    fn has_asks(&self, counter: Counter) -> bool {
        let account = self.accounts.get(&counter);
        account.is_some_and(|account| !account.asks.is_empty())
    }

    /// Whether this member may answer for a counter, as in [`super::Roster::may_answer`]. If not,
    /// the error names any rival that some member takes for the owner.
    ///
    /// A claim with `Hold::Confirm` is for slots under a rule that is not exact, and each member
    /// judges its own. That only needs the gauges of all peers.
    fn may_answer(&self, counter: Counter, step: &Step<'_>) -> Result<(), Option<u64>> {
        let account = self.accounts.get(&counter).ok_or(None)?;
        let first_ask = account.asks.values().next();
        if first_ask.is_none_or(|ask| ask.claim.hold != Hold::Confirm) {
            step.roster.may_answer(counter)
        } else if step.gauges.is_complete || !step.books.has_slots() {
            Ok(())
        } else {
            Err(None)
        }
    }

    /// Answers the asks of a counter. Returns whether any are left that cannot sleep.
    fn answer_for(&mut self, counter: Counter, step: &mut Step<'_>) -> bool {
        let Some(account) = self.accounts.get_mut(&counter) else {
            return false;
        };
        let id = slot_id(counter);
        let own_slots = step.books.own_slots(id);
        let records = account.len();
        let next = account.answer(step);
        self.records -= records - account.len();
        if account.asks.is_empty() {
            if account.is_empty() {
                self.close(counter);
            }
            return false;
        }
        // `watch` has the slot table report the next change of this member's slots.
        let may_sleep = match next {
            Next::Soon => false,
            // A slot that was freed before the watch began would go unnoticed.
            Next::Slot => step.books.watch(id) && step.books.own_slots(id) == own_slots,
            Next::After(wait_ns) => {
                self.alarms.remove(&(account.alarm_at, counter));
                account.alarm_at = step.times.mono + wait_ns.clamp(1, SLEEP_MAX_NS);
                self.alarms.insert((account.alarm_at, counter));
                true
            }
        };
        if may_sleep {
            self.asleep.insert((id, counter));
        }
        !may_sleep
    }

    /// When `answer` is next due. Orphans have no deadline of their own, and are checked at least
    /// as often as the pings are due.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if !self.asked.is_empty() {
            Some(self.retry_at)
        } else if !self.accounts.is_empty() {
            let alarm_at = self.alarms.first().map_or(Monotonic::MAX, |(due, _)| *due);
            Some(self.ping_at.min(alarm_at))
        } else {
            None
        }
    }
}
