//! Finds the checks that have a queue, takes their slots, and counts their waits.

use gabion_admit::exact::{Claim, Hold, Ruling};
use gabion_admit::queue::{Exit, Place, complement, mark_id};
use gabion_rule::queue::Queue;
use gabion_rule::{Holds, Key, Mode, RuleIdx};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::{Refusal, Slots};
use smallvec::SmallVec;

use super::{Catalog as _, Host, Present, quota};
use crate::own_limit::Standing;
use crate::{Batch, Check, Store};

/// What became of a request that found no free slot or quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It had its turn after a wait.
    Served,
    /// Its time ran out.
    TimedOut,
    /// The queue had no room for it, or could not have served it in time.
    Full,
    /// It would have waited, but the rule is a dry run.
    WouldWait,
}

impl Outcome {
    /// All values, with their stable names.
    pub const ALL: [(Outcome, &'static str); 4] = [
        (Outcome::Served, "served"),
        (Outcome::TimedOut, "timeout"),
        (Outcome::Full, "full"),
        (Outcome::WouldWait, "would_wait"),
    ];

    /// Its stable name.
    pub fn name(self) -> &'static str {
        let (_, name) = Outcome::ALL[self as usize];
        name
    }
}

/// One request's time in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queued {
    /// The rule.
    pub rule: RuleIdx,
    /// How it ended.
    pub outcome: Outcome,
    /// How long it took.
    pub waited_ns: u64,
}

/// The running totals of one rule's queue at this member. They are kept in [`DeniedKeys`], because
/// that memory is shared by all workers, and has room for totals under arbitrary 64-bit names.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueTotals {
    /// In the order of [`Outcome::ALL`].
    pub outcomes: [u64; Outcome::ALL.len()],
    /// The sum of their waits, in microseconds.
    pub waited_us: u64,
}

/// The name under which one of a rule's totals is stored. Indexes 0 to 3 are the outcomes, and 4 is
/// the sum of the waits.
fn total_name(rule_name: u64, index: usize) -> u64 {
    rule_name.wrapping_add(index as u64 + 1)
}

impl QueueTotals {
    /// The totals of the rule whose counters have this name.
    pub fn read(keys: &DeniedKeys, name: u64) -> Self {
        QueueTotals {
            outcomes: std::array::from_fn(|index| keys.total(total_name(name, index))),
            waited_us: keys.total(total_name(name, Outcome::ALL.len())),
        }
    }
}

impl Queued {
    /// Describes a check's time in its queue, and adds that to the totals.
    pub(super) fn count(
        check: &Check,
        outcome: Outcome,
        waited_ns: u64,
        host: &impl Host,
    ) -> Queued {
        let table = host.counters(check.zone);
        let keys = table.and_then(|table| table.denied_keys());
        if let (Some(keys), Some(name)) = (keys, host.catalog().counter_name(check.rule)) {
            keys.add_to_total(total_name(name, outcome as usize), 1);
            keys.add_to_total(total_name(name, Outcome::ALL.len()), waited_ns / 1_000);
        }
        // Only these two outcomes are the end of a real wait.
        if matches!(outcome, Outcome::Served | Outcome::TimedOut) {
            host.note_wait(check, host.tenant(check), waited_ns);
        }
        Queued {
            rule: check.rule,
            outcome,
            waited_ns,
        }
    }
}

/// The queue of a check; `None` if it has none, or takes nothing and so never waits, like a refund,
/// a charge after the response, or a check that only reads. In an nginx worker that a reload has
/// replaced, the new configuration's queue applies.
pub(super) fn queue_of(check: &Check, host: &impl Host) -> Option<Queue> {
    if check.is_passive() || (check.hits == 0 && !check.reserves()) {
        return None;
    }
    let configured = host.queue(check)?;
    match host.present(check) {
        Some(Present::Enforced { queue, .. }) => queue,
        Some(Present::Gone) => None,
        None => Some(configured),
    }
}

/// Whether a check's denial would be acted on. Only then does its request really wait.
pub(super) fn is_enforced(check: &Check) -> bool {
    check.mode == Mode::Enforce && !check.is_trial
}

/// Whether any check has a queue.
#[inline]
pub(super) fn has_any(batch: &Batch, host: &impl Host) -> bool {
    let mut checks = batch.checks.iter();
    host.catalog().any_queues() && checks.any(|check| host.queue(check).is_some())
}

/// Gives the checks that have a queue the limits of any newer configuration, in an nginx worker
/// that a reload has replaced. spec: que-8
pub(super) fn follow_present(batch: &mut Batch, host: &impl Host) {
    for check in &mut batch.checks {
        if !is_enforced(check) || host.queue(check).is_none() {
            continue;
        }
        match host.present(check) {
            // The new configuration does not enforce the rule, so the check admits and counts
            // nothing.
            Some(Present::Gone) => check.waive(Standing::Exempt),
            Some(Present::Enforced {
                limit: Some(limit), ..
            }) => *check = check.limited(limit, limit),
            _ => {}
        }
    }
}

/// Marks each enforced check that has a queue: as *seated* if it waits for a slot, and as *queued*
/// if it waits for quota. Returns whether there are any. The slots are taken later, by `seat`.
pub(super) fn select(batch: &mut Batch, host: &impl Host) -> bool {
    let mut has_any = false;
    for check in &mut batch.checks {
        let has_queue = is_enforced(check) && queue_of(check, host).is_some();
        let is_for_slot = check.meter.holds == Holds::Slot;
        check.is_seated = has_queue && is_for_slot;
        check.is_queued = has_queue && !is_for_slot;
        has_any |= has_queue;
    }
    has_any
}

/// Where a check waits: its queue, its tenant, and the queue's rank in the order in which a request
/// passes several queues.
pub(super) fn place_of(check: &Check, host: &impl Host) -> Option<Place> {
    Some(Place {
        queue: queue_of(check, host)?,
        is_exact: check.is_exact,
        tenant: host.tenant(check),
        rank: host.catalog().queue_rank(check.rule),
    })
}

/// The key of a check's queue. For the slots of a rule that is not replicated, it is the complement
/// of the check's key, to keep them apart from the slots of peers.
#[inline]
pub(crate) fn queue_key(check: &Check, store: &impl Store) -> Key {
    if check.meter.holds == Holds::Slot && !store.is_shared(check) {
        complement(check.key)
    } else {
        check.key
    }
}

/// The claim for a check's slot. A rule that is not replicated has no owner, so its own member
/// judges the claim (`Hold::Confirm`).
pub(super) fn claim_of(check: &Check, host: &impl Host) -> Claim {
    let hold = if host.is_shared(check) {
        Hold::Slot
    } else {
        Hold::Confirm
    };
    Claim {
        counter: (check.meter.name, queue_key(check, host)),
        hits: check.weight(),
        limit: check.limit_in_units(),
        hold,
    }
}

/// Whether a claim, which may be for several descriptors, is that of a check.
pub(super) fn is_for(claim: &Claim, check: &Check, host: &impl Host) -> bool {
    let own = claim_of(check, host);
    (own.counter, own.limit) == (claim.counter, claim.limit)
}

/// The claims of the seated checks, each with its queue. Checks of one counter share a claim.
pub(super) fn claims(batch: &Batch, host: &impl Host) -> Vec<(Claim, Option<Place>)> {
    let mut claims = Vec::<(Claim, Option<Place>)>::new();
    for check in batch.checks.iter().filter(|check| check.is_seated) {
        match claims
            .iter_mut()
            .find(|(claim, _)| is_for(claim, check, host))
        {
            Some((claim, _)) => claim.hits += check.weight(),
            None => claims.push((claim_of(check, host), place_of(check, host))),
        }
    }
    claims
}

/// Who else can keep a check from its slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rivals {
    /// Peers' slots, and the waiters of any member. spec: que-3
    All,
    /// Only this member's slots, since the request has had its turn.
    Own,
}

/// Takes the slots of all seated checks, or of none. Returns whether the request can go on to its
/// decision. This comes first, because a decision that found a key's slots full would have to deny.
pub(super) fn seat(batch: &mut Batch, host: &impl Host, rivals: Rivals) -> bool {
    // Without a slot table, the decision fails open: it admits the request uncounted.
    let Some(table) = host.slots() else {
        return true;
    };
    let mut taken = SmallVec::<[_; 2]>::new();
    let mut is_seated = true;
    for check in batch.checks.iter_mut().filter(|check| check.is_seated) {
        let Some(room) = room_for(check, table, host, rivals) else {
            is_seated = false;
            break;
        };
        match table.take(&check.want(host, room)) {
            Ok((slot, _)) => taken.push(slot),
            // `Full` means that the slot table has no memory, and `NoRoom` that the key is at its
            // limit.
            Err(Refusal::Full) => check.is_seated = false, // the decision fails open
            Err(Refusal::NoRoom(_)) => {
                is_seated = false;
                break;
            }
        }
    }
    if is_seated {
        batch.slots.extend(taken);
    } else {
        for slot in taken {
            table.release(slot);
        }
    }
    is_seated
}

/// The weight that this member may hold of a check's key; `None` if the check must join the queue.
fn room_for(check: &Check, table: &dyn Slots, host: &impl Host, rivals: Rivals) -> Option<u64> {
    if rivals == Rivals::Own {
        return Some(check.full_limit);
    }
    // Only the owner may give out the slots of an exact rule.
    if check.is_exact {
        return None;
    }
    let key = queue_key(check, host);
    // A member with waiters for the key publishes a *mark*, a pseudo-slot under an id of its own,
    // so that new requests do not overtake them. spec: que-3
    let has_waiters = table.read(mark_id(key)).remote > 0;
    if has_waiters {
        return None;
    }
    let remote = table.read(check.slot_id(host)).remote;
    Some(check.full_limit.saturating_sub(remote))
}

/// Counts how each claim left its queue, and returns the exit that explains the request's verdict.
///
/// A claim is not counted if it never had to wait, or if its owner gave no ruling.
pub(super) fn count_exits(
    rulings: impl Iterator<Item = (Claim, Ruling)>,
    batch: &Batch,
    host: &impl Host,
    waited: Waited,
) -> Option<Queued> {
    let mut shown: Option<Queued> = None;
    for (claim, ruling) in rulings {
        let outcome = match Exit::of(ruling, &claim) {
            Some(Exit::TimedOut) => Outcome::TimedOut,
            Some(Exit::Full) => Outcome::Full,
            Some(Exit::Served) => Outcome::Served,
            // It did not wait this time, but it has before.
            Some(Exit::AtOnce) if waited.has_restarted => Outcome::Served,
            Some(Exit::AtOnce) | None => continue,
        };
        let mut checks = batch.checks.iter();
        let waiter = checks.find(|check| match check.meter.holds {
            Holds::Slot => check.holds() && is_for(&claim, check, host),
            _ => quota::is_for(&claim, check, host),
        });
        // The rules were selected again after the wait, and may no longer include the claim's.
        let Some(check) = waiter else {
            continue;
        };
        let queued = Queued::count(check, outcome, waited.for_ns, host);
        // A denial explains the verdict, so show the last exit that is one, or else the last exit.
        if outcome != Outcome::Served || shown.is_none_or(|shown| shown.outcome == Outcome::Served)
        {
            shown = Some(queued);
        }
    }
    shown
}

/// How long a request has waited.
#[derive(Clone, Copy)]
pub(super) struct Waited {
    pub(super) for_ns: u64,
    /// Whether that includes an earlier wait.
    pub(super) has_restarted: bool,
}
