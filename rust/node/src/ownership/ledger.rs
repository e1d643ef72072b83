//! The owner's side: grants hits while charged and granted ones leave room. spec: exa-7, exa-8
//!
//! A grant ends in the same message that reports its hits, so they count at every moment. If gossip
//! brings them sooner, they count twice for a while, which can delay an ask but never denies one.

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::exact::{Claim, Counter, Hold};
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::Key;
use gabion_wire::Message;

use super::{send, Books, Settled, Step};
use crate::limits::MS;

/// The most asks and grants that a ledger holds. Further asks get no answer.
const RECORDS_MAX: usize = 1 << 19;
/// How often waiting asks are evaluated again, since quota also returns with time.
const RETRY_NS: u64 = 2 * MS;
/// How often the members that hold grants are pinged.
const PING_NS: u64 = 100 * MS;

/// How long the grants of requests in flight outlast their member's channel, which covers a reload.
const ORPHAN_NS: u64 = 1_000 * MS;
/// Marks the ask ids of those grants. Members count theirs from 1.
const ORPHAN: u64 = 1 << 63;

/// The asking member, and its id for the ask.
type AskId = (u64, u64);

#[derive(Clone, Copy, Debug, Hash)]
struct Record {
    claim: Claim,
    /// Orders the records by arrival.
    number: u64,
    /// Whether another owner granted it.
    is_inherited: bool,
    is_told_full: bool,
}

/// One counter's grants, and the asks that wait.
#[derive(Clone, Debug, Default, Hash)]
struct Account {
    grants: BTreeMap<AskId, Record>,
    granted_hits: u64,
    /// The reading after the latest grant, which bounds the next one. Delays follow the readings,
    /// so hits that count twice for a while must not show in them.
    latest_used: u64,
    asks: BTreeMap<AskId, Record>,
    /// By the member that holds slots.
    confirmations: BTreeMap<u64, Confirmation>,
}

/// The [`Record::number`] up to which a member's gauge has been asked for, and confirmed.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Confirmation {
    asked: u64,
    confirmed: u64,
}

/// The id of the slots that belong to a counter's key.
fn slot_id(counter: Counter) -> u64 {
    let (_, key) = counter;
    key.slot_id()
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Ledger {
    accounts: BTreeMap<Counter, Account>,
    /// The counters that may have waiting asks.
    asked: BTreeSet<Counter>,
    /// The counters whose asks wait only for a slot, by its id. They are not in `asked`, so they
    /// cost nothing until something changes. spec: que-6
    asleep: BTreeSet<(u64, Counter)>,
    /// The grants without a channel, by the time at which they end.
    orphans: BTreeSet<(u64, Counter, AskId)>,
    records: usize,
    arrivals: u64,
    retry_ns: u64,
    ping_ns: u64,
}

impl Account {
    fn grant(&mut self, id: AskId, record: Record, books: &mut dyn Books) {
        if self.grants.is_empty() {
            books.set_granting(record.claim.counter, true);
        }
        self.granted_hits += u64::from(record.claim.hits);
        self.grants.insert(id, record);
    }

    /// The weight of the slots that count against an ask, and of those that are known to have been
    /// in use since it arrived. spec: slt-6
    fn slots(&self, record: &Record, step: &Step<'_>) -> (u64, u64) {
        if !record.claim.hold.is_for_slot() {
            return (0, 0);
        }
        let id = slot_id(record.claim.counter);
        let own = step.books.own_slots(id);
        let mut all = own;
        let mut sure = own;
        for (member, weight) in step.gauges.holders(id) {
            all += weight;
            let confirmation = self.confirmations.get(&member);
            if confirmation.is_some_and(|c| c.confirmed >= record.number) {
                sure += weight;
            }
        }
        (all, sure)
    }

    /// Asks the holders of slots to confirm them for all asks up to `record`, one round at a time.
    fn confirm(&mut self, record: &Record, step: &mut Step<'_>) {
        let counter = record.claim.counter;
        let token = record.number;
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

    /// Answers the waiting asks in order of arrival.
    fn answer(&mut self, step: &mut Step<'_>) -> Answered {
        let mut awaits_only_slots = true;
        let asks = self.asks.iter();
        let asks = asks.filter(|((member, _), _)| step.roster.has_synced(*member));
        let mut asks: Vec<_> = asks.map(|(id, record)| (*id, *record)).collect();
        asks.sort_unstable_by_key(|(_, record)| record.number);
        let mut last: Option<(Claim, Option<Verdict>)> = None;
        let mut denied = 0;
        let mut in_doubt = None;
        for ((member, id), record) in asks {
            let claim = record.claim;
            last = last.filter(|(known, _)| *known == claim);
            let (_, verdict) = *last.get_or_insert_with(|| (claim, peek(&claim, step.books)));
            let is_uncharged = verdict.is_some_and(|verdict| verdict.reading.used == 0);
            awaits_only_slots &= claim.hold.is_for_slot() && is_uncharged;
            let Some(verdict) = verdict else { continue };
            let mut used = verdict.reading.used;
            let (slots, confirmed) = self.slots(&record, step);
            let wanted = self.granted_hits + u64::from(claim.hits);
            let remaining = u64::from(verdict.reading.remaining);
            if verdict.outcome == Outcome::Denied {
                denied += 1;
            } else if wanted + slots <= remaining {
                used = self.latest_used.clamp(used, used + self.granted_hits);
                self.latest_used = used + u64::from(claim.hits);
                self.grant((member, id), record, step.books);
            } else if wanted + confirmed <= remaining {
                in_doubt = Some(record);
                continue;
            } else {
                if !record.is_told_full {
                    let told = Record {
                        is_told_full: true,
                        ..record
                    };
                    self.asks.insert((member, id), told);
                    send(step.out, member, Message::Full(id));
                }
                continue;
            }
            self.asks.remove(&(member, id));
            let answer = Message::Answer {
                id,
                used,
                reset_ns: verdict.reading.reset_ns,
                wait_ns: verdict.retry_after_ns,
            };
            send(step.out, member, answer);
        }
        if let Some(record) = in_doubt {
            self.confirm(&record, step);
        }
        Answered {
            denied,
            awaits_only_slots,
        }
    }
}

struct Answered {
    /// How many asks were denied.
    denied: usize,
    /// Whether time alone changes nothing for the asks that are left.
    awaits_only_slots: bool,
}

/// The verdict on a claim. A rule that counts alone has no counter here, but it has slots.
fn peek(claim: &Claim, books: &mut dyn Books) -> Option<Verdict> {
    match books.peek(claim) {
        None if claim.hold == Hold::Confirm => Some(Verdict::allowed(Reading::unused(claim.limit))),
        verdict => verdict,
    }
}

impl Ledger {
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
                let id = match id {
                    0 => self.end_shared(counter, step),
                    _ => Some((from, id)),
                };
                let account = self.accounts.get(&counter);
                let grant = account.zip(id).and_then(|(a, id)| a.grants.get(&id));
                let own = grant.filter(|grant| charged && !grant.is_inherited);
                let settled = Settled {
                    member: from,
                    hits: own.map_or(0, |grant| if cost > 0 { cost } else { grant.claim.hits }),
                    at_ns,
                    counts,
                };
                step.books.settle(counter, settled);
                if let Some(id) = id {
                    self.remove(counter, id, step.books);
                }
            }
            Message::Confirm {
                counter,
                token,
                is_reply: true,
            } => self.on_confirmed(from, counter, token),
            _ => {}
        }
    }

    /// The first grant that a member still has from an earlier channel.
    fn first_orphan(&self, counter: Counter, member: u64) -> Option<AskId> {
        let grants = &self.accounts.get(&counter)?.grants;
        let (id, _) = grants.range((member, ORPHAN)..=(member, u64::MAX)).next()?;
        Some(*id)
    }

    /// Has the asks for the slots with this id evaluated again.
    pub(super) fn wake(&mut self, id: u64) {
        let counters = (id, (0, Key::new(0, 0)))..;
        let own = self
            .asleep
            .range(counters)
            .take_while(|(slot, _)| *slot == id);
        for (slot, counter) in Vec::from_iter(own.copied()) {
            self.asleep.remove(&(slot, counter));
            self.asked.insert(counter);
        }
    }

    pub(super) fn wake_all(&mut self) {
        let asleep = std::mem::take(&mut self.asleep).into_iter();
        self.asked.extend(asleep.map(|(_, counter)| counter));
    }

    /// Whether all its asks wait for a slot, and it has no other grants.
    pub(super) fn is_asleep(&self) -> bool {
        self.asked.is_empty() && self.accounts.len() == self.asleep.len()
    }

    fn on_confirmed(&mut self, member: u64, counter: Counter, token: u64) {
        self.wake(slot_id(counter));
        let account = self.accounts.get_mut(&counter);
        if let Some(Confirmation { asked, confirmed }) =
            account.and_then(|a| a.confirmations.get_mut(&member))
        {
            *confirmed = token.min(*asked).max(*confirmed);
        }
    }

    /// Forgets what was asked of a member over an earlier channel.
    pub(super) fn ask_again(&mut self, member: u64) {
        self.wake_all();
        for account in self.accounts.values_mut() {
            account.confirmations.remove(&member);
        }
    }

    fn add(&mut self, id: AskId, claim: Claim, is_inherited: bool, step: &mut Step<'_>) {
        self.remove(claim.counter, id, step.books);
        if self.accounts.is_empty() {
            self.ping_ns = step.times.mono_ns + PING_NS;
        }
        self.records += 1;
        self.arrivals += 1;
        let record = Record {
            claim,
            number: self.arrivals,
            is_inherited,
            is_told_full: false,
        };
        let account = self.accounts.entry(claim.counter).or_default();
        if is_inherited {
            account.latest_used = u64::MAX;
            return account.grant(id, record, step.books);
        }
        account.asks.insert(id, record);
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

    fn remove(&mut self, counter: Counter, id: AskId, books: &mut dyn Books) {
        self.wake(slot_id(counter));
        let Some(account) = self.accounts.get_mut(&counter) else {
            return;
        };
        if account.asks.remove(&id).is_some() {
            self.records -= 1;
        }
        if let Some(grant) = account.grants.remove(&id) {
            self.records -= 1;
            account.granted_hits -= u64::from(grant.claim.hits);
            if account.grants.is_empty() {
                books.set_granting(counter, false);
            }
        }
        if account.grants.is_empty() && account.asks.is_empty() {
            self.accounts.remove(&counter);
        }
    }

    /// Drops a member's asks and takes back its grants. Those of requests in flight stay for a
    /// while, or until the member registers them again. spec: exa-11
    pub(super) fn forget(&mut self, member: u64, step: &mut Step<'_>) {
        let mut found = Vec::new();
        for account in self.accounts.values() {
            let own = (member, 0)..(member, ORPHAN);
            for (id, grant) in account.grants.range(own.clone()) {
                found.push((*id, grant.claim, grant.claim.hold.outlasts_decision()));
            }
            for (id, ask) in account.asks.range(own) {
                found.push((*id, ask.claim, false));
            }
        }
        for (id, claim, stays) in found {
            if stays {
                let orphan = (member, ORPHAN | self.arrivals);
                let hold = Hold::Response;
                self.add(orphan, Claim { hold, ..claim }, true, step);
                let until_ns = step.times.mono_ns + ORPHAN_NS;
                self.orphans.insert((until_ns, claim.counter, orphan));
            }
            self.remove(claim.counter, id, step.books);
        }
    }

    /// Answers what can be answered, and pings the members whose death would change an answer.
    pub(super) fn answer(&mut self, step: &mut Step<'_>) {
        let now_ns = step.times.mono_ns;
        let mut pinged = BTreeSet::new();
        while let Some(&(until_ns, counter, id)) = self.orphans.first() {
            if until_ns > now_ns {
                break;
            }
            self.orphans.pop_first();
            self.remove(counter, id, step.books);
        }
        let has_paused = now_ns >= self.retry_ns;
        if has_paused {
            self.retry_ns = now_ns + RETRY_NS;
        }
        self.asked.retain(|counter| {
            let Some(account) = self.accounts.get_mut(counter) else {
                return false;
            };
            let first_ask = account.asks.values().next();
            let is_own = first_ask.is_some_and(|ask| ask.claim.hold == Hold::Confirm);
            let may_answer = if !is_own {
                step.roster.may_answer(*counter)
            } else if step.gauges.is_complete {
                Ok(())
            } else {
                Err(None)
            };
            match may_answer {
                Ok(()) => {
                    let id = slot_id(*counter);
                    let own = step.books.own_slots(id);
                    let answered = account.answer(step);
                    self.records -= answered.denied;
                    let may_sleep = answered.awaits_only_slots && !account.asks.is_empty();
                    // A slot that was freed before the watch began would go unnoticed.
                    if may_sleep && step.books.watch(id) && step.books.own_slots(id) == own {
                        self.asleep.insert((id, *counter));
                        return false;
                    }
                }
                Err(Some(rival)) if has_paused => {
                    pinged.insert(rival);
                }
                Err(_) => {}
            }
            let has_asks = !account.asks.is_empty();
            if !has_asks && account.grants.is_empty() {
                self.accounts.remove(counter);
            }
            has_asks
        });
        if now_ns >= self.ping_ns {
            self.ping_ns = now_ns + PING_NS;
            let grants = self.accounts.values().flat_map(|a| a.grants.keys());
            pinged.extend(grants.map(|(holder, _)| *holder));
        }
        for member in pinged {
            send(step.out, member, Message::Ping);
        }
    }

    pub(super) fn deadline_ns(&self) -> Option<u64> {
        if !self.asked.is_empty() {
            Some(self.retry_ns)
        } else if !self.accounts.is_empty() {
            Some(self.ping_ns)
        } else {
            None
        }
    }
}
