//! The fixed-size records between a worker and the leader. Both run the same build of the module.
//!
//! A record is 13 words in native byte order. A worker sends a [`Step`] for each claim of a
//! request, which it identifies by a ticket. The leader answers with one ruling for each claim.
//!
//! ```text
//! step    kind, ticket, value, counter name, key (2), hits, limit, hold, cost, size, tenant, rank
//! ruling  kind, ticket, limit, remaining, reset_ns, used, wait_ns, then zeros
//! ```
//!
//! `value` is the number of claims for `Ask` and `Hold`, and otherwise a time. `hold` says how long
//! a grant lasts, such as until the decision or until the response. `cost` is the real cost that
//! *settles* a reserved estimate, or a queue's timeout. The last three words are used only by
//! `Queue`.

use gabion_admit::exact::{Claim, Ending, Hold, Lapse, Ruling};
use gabion_admit::queue::Place;
use gabion_admit::{Reading, Verdict};
use gabion_rule::queue::{Queue, Tenant};
use gabion_rule::{ClusterTime, Key, Monotonic};

/// A kind, a ticket and their fields.
type Words = [u64; 13];

/// What a worker says about one claim of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Asks for a grant of the claim. The request has this many claims, which are sent in a row.
    Ask(usize),
    /// Gives the claim of the next record a queue.
    ///
    /// A `Place` has the queue's size and timeout, and the request's *tenant*, one of the parties
    /// that the queue serves in turn. Its *rank* orders the queues of a request that needs several,
    /// and `is_exact` says that every request asks the owner, even while nobody waits.
    Queue(Place, Arrival),
    /// Registers a grant that the request has from an earlier leader. The number is as in
    /// [`Step::Ask`].
    Hold(usize),
    /// The request no longer needs the claim, and has or has not used its grant.
    End(Ending),
    /// The worker has passed hits on through the pipe of `relay`, because a reload has replaced its
    /// zone. The leader must count them before the claim ends.
    Collect,
    /// A queued request's limit may have changed, so the queued requests of all workers must select
    /// their rules again, together.
    Recall,
}

/// How a queued request waits: the fields of its `Queueing` that are the same for all its claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    /// When it first arrived. This sets its order and its deadline.
    pub(super) at: Monotonic,
    /// Whether it has been in these queues before.
    pub(super) is_returning: bool,
    /// Whether this member found no quota for it at its last turn.
    pub(super) has_lacked_quota: bool,
}

/// The kinds of record from a worker.
mod step_kind {
    pub(super) const ASK: u64 = 0;
    pub(super) const CHARGED: u64 = 1;
    pub(super) const UNUSED: u64 = 2;
    pub(super) const HOLD: u64 = 3;
    pub(super) const SETTLED: u64 = 4;
    pub(super) const QUEUE: u64 = 5;
    pub(super) const COLLECT: u64 = 6;
    pub(super) const RECALL: u64 = 7;
}

/// In a `Queue` record, the `size` word has the queue's size in its low 32 bits, and these four
/// flags above them. A size of 10 with `IS_RETURNING` is `0x2_0000_000a`.
const IS_EXACT: u64 = 1 << 32;
const IS_RETURNING: u64 = 1 << 33;
const HAS_LACKED_QUOTA: u64 = 1 << 34;
const IS_IMPLIED: u64 = 1 << 35;

/// The kinds of record from the leader.
///
/// `UNASKED` means that the owner was not asked, as when another claim was denied. The last three
/// are *lapses*: no owner has answered, so the worker decides from its own counts.
mod ruling_kind {
    pub(super) const GRANTED: u64 = 0;
    pub(super) const DENIED: u64 = 1;
    pub(super) const UNASKED: u64 = 2;
    pub(super) const TIMEOUT: u64 = 3;
    pub(super) const NO_OWNER: u64 = 4;
    pub(super) const OVERLOADED: u64 = 5;
}

fn put(words: Words, out: &mut Vec<u8>) {
    out.extend(words.iter().flat_map(|word| word.to_ne_bytes()));
}

/// Removes the complete records from `input`.
fn take(input: &mut Vec<u8>) -> Vec<Words> {
    let (records, rest) = input.as_chunks::<{ size_of::<Words>() }>();
    let records = records.iter().map(|record| words_of(record)).collect();
    input.drain(..input.len() - rest.len());
    records
}

fn words_of(record: &[u8]) -> Words {
    let (words, _) = record.as_chunks();
    std::array::from_fn(|at| u64::from_ne_bytes(words[at]))
}

/// Restores a field that was widened from 32 bits.
fn narrow(word: u64) -> u32 {
    u32::try_from(word).unwrap_or(u32::MAX)
}

pub(super) fn put_step(ticket: u64, claim: &Claim, step: Step, out: &mut Vec<u8>) {
    let (kind, value, cost) = match step {
        Step::Ask(claims) => (step_kind::ASK, claims as u64, 0),
        Step::End(Ending::Charged(at)) => (step_kind::CHARGED, at.as_nanos(), 0),
        // `Running` is for gabiond, where another member may learn of the response.
        Step::End(Ending::Unused | Ending::Running) => (step_kind::UNUSED, 0, 0),
        Step::Hold(claims) => (step_kind::HOLD, claims as u64, 0),
        Step::End(Ending::Settled(at, cost)) => (step_kind::SETTLED, at.as_nanos(), cost.into()),
        Step::Queue(place, arrival) => (
            step_kind::QUEUE,
            arrival.at.as_nanos(),
            place.queue.timeout_ns,
        ),
        Step::Collect => (step_kind::COLLECT, 0, 0),
        Step::Recall => (step_kind::RECALL, 0, 0),
    };
    let [size, tenant, rank] = match step {
        Step::Queue(place, arrival) => {
            let size = u64::from(place.queue.size)
                | (u64::from(place.is_exact) * IS_EXACT)
                | (u64::from(place.queue.is_implied) * IS_IMPLIED)
                | (u64::from(arrival.is_returning) * IS_RETURNING)
                | (u64::from(arrival.has_lacked_quota) * HAS_LACKED_QUOTA);
            [size, place.tenant.to_bits(), place.rank]
        }
        _ => [0; 3],
    };
    let (name, Key { a, b }) = claim.counter;
    let hits = claim.hits.into();
    let limit = claim.limit.into();
    let hold = claim.hold as u64;
    let words = [
        kind, ticket, value, name, a, b, hits, limit, hold, cost, size, tenant, rank,
    ];
    put(words, out);
}

/// Removes the complete steps from `input`, each with its ticket and claim.
pub(super) fn take_steps(input: &mut Vec<u8>) -> impl Iterator<Item = (u64, Claim, Step)> + use<> {
    take(input).into_iter().map(decode_step)
}

fn decode_step(words: Words) -> (u64, Claim, Step) {
    let [
        kind,
        ticket,
        value,
        name,
        a,
        b,
        hits,
        limit,
        hold,
        cost,
        size,
        tenant,
        rank,
    ] = words;
    let claim = Claim {
        counter: (name, Key::new(a, b)),
        hits: narrow(hits),
        limit: narrow(limit),
        // `Hold::ALL` is in the order of the discriminants. The remainder rules out a panic.
        hold: Hold::ALL[narrow(hold) as usize % Hold::ALL.len()],
    };
    let step = match kind {
        step_kind::ASK => Step::Ask(narrow(value) as usize),
        step_kind::CHARGED => Step::End(Ending::Charged(ClusterTime::from_nanos(value))),
        step_kind::UNUSED => Step::End(Ending::Unused),
        step_kind::HOLD => Step::Hold(narrow(value) as usize),
        step_kind::SETTLED => Step::End(Ending::Settled(
            ClusterTime::from_nanos(value),
            narrow(cost),
        )),
        step_kind::COLLECT => Step::Collect,
        step_kind::RECALL => Step::Recall,
        // Only `step_kind::QUEUE` is left.
        _ => {
            let place = Place {
                queue: Queue {
                    size: narrow(size % IS_EXACT),
                    timeout_ns: cost,
                    is_implied: size & IS_IMPLIED != 0,
                },
                is_exact: size & IS_EXACT != 0,
                tenant: Tenant::from_bits(tenant),
                rank,
            };
            let arrival = Arrival {
                at: Monotonic::from_nanos(value),
                is_returning: size & IS_RETURNING != 0,
                has_lacked_quota: size & HAS_LACKED_QUOTA != 0,
            };
            Step::Queue(place, arrival)
        }
    };
    (ticket, claim, step)
}

/// A request's rulings are sent in the order of its claims.
///
/// A ruling without an owner's figures is sent with a placeholder for them.
pub(super) fn put_ruling(ticket: u64, ruling: Ruling, out: &mut Vec<u8>) {
    let none = Reading::unused(0);
    let (kind, reading, wait_ns) = match ruling {
        Ruling::Granted(reading) => (ruling_kind::GRANTED, reading, 0),
        Ruling::Denied(verdict) => (ruling_kind::DENIED, verdict.reading, verdict.retry_after_ns),
        Ruling::Unasked => (ruling_kind::UNASKED, none, 0),
        Ruling::Local(Lapse::Timeout) => (ruling_kind::TIMEOUT, none, 0),
        Ruling::Local(Lapse::NoOwner) => (ruling_kind::NO_OWNER, none, 0),
        Ruling::Local(Lapse::Overloaded) => (ruling_kind::OVERLOADED, none, 0),
    };
    let Reading { reset_ns, used, .. } = reading;
    let limit = reading.limit.into();
    let left = reading.remaining.into();
    let words = [
        kind, ticket, limit, left, reset_ns, used, wait_ns, 0, 0, 0, 0, 0, 0,
    ];
    put(words, out);
}

/// Removes the complete rulings from `input`, each with its ticket.
pub(super) fn take_rulings(input: &mut Vec<u8>) -> impl Iterator<Item = (u64, Ruling)> + use<> {
    take(input).into_iter().map(decode_ruling)
}

fn decode_ruling(words: Words) -> (u64, Ruling) {
    let [kind, ticket, limit, left, reset_ns, used, wait_ns, ..] = words;
    let reading = Reading {
        limit: narrow(limit),
        remaining: narrow(left),
        reset_ns,
        used,
    };
    let ruling = match kind {
        ruling_kind::GRANTED => Ruling::Granted(reading),
        ruling_kind::DENIED => Ruling::Denied(Verdict::denied(reading, wait_ns)),
        ruling_kind::UNASKED => Ruling::Unasked,
        ruling_kind::TIMEOUT => Ruling::Local(Lapse::Timeout),
        ruling_kind::NO_OWNER => Ruling::Local(Lapse::NoOwner),
        _ => Ruling::Local(Lapse::Overloaded),
    };
    (ticket, ruling)
}
