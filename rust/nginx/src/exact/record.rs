//! The fixed-size records between a worker and the leader. Both run the same build of the module.

use gabion::admit::internal::queue::Place;
use gabion::admit::{Reading, Verdict};
use gabion::exact::{Claim, Ending, Hold, Lapse, Ruling};
use gabion::rule::internal::queue::Queue;
use gabion::rule::Key;

/// A kind, a ticket and their fields.
type Words = [u64; 11];

/// What a worker says about one claim of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Asks for it. The request has this many claims, which are sent in a row.
    Ask(usize),
    /// Gives the claim of the next record a queue. The request arrived at this monotonic time.
    Queue(Place, u64),
    /// As [`Step::Ask`], for a request that an earlier leader has answered.
    Hold(usize),
    End(Ending),
}

fn put(words: Words, out: &mut Vec<u8>) {
    out.extend(words.iter().flat_map(|word| word.to_ne_bytes()));
}

/// Removes the complete records from `input`.
fn take(input: &mut Vec<u8>) -> Vec<Words> {
    let (records, rest) = input.as_chunks::<{ size_of::<Words>() }>();
    let words =
        |bytes: &[u8]| std::array::from_fn(|at| u64::from_ne_bytes(bytes.as_chunks().0[at]));
    let records = records.iter().map(|record| words(record)).collect();
    input.drain(..input.len() - rest.len());
    records
}

fn narrow(word: u64) -> u32 {
    u32::try_from(word).unwrap_or(u32::MAX)
}

pub(super) fn put_step(ticket: u64, claim: &Claim, step: Step, out: &mut Vec<u8>) {
    let (kind, value, cost) = match step {
        Step::Ask(claims) => (0, claims as u64, 0),
        Step::End(Ending::Charged(at_ns)) => (1, at_ns, 0),
        Step::End(Ending::Unused | Ending::Running) => (2, 0, 0),
        Step::Hold(claims) => (3, claims as u64, 0),
        Step::End(Ending::Settled(at_ns, cost)) => (4, at_ns, cost.into()),
        Step::Queue(place, at_ns) => (5 + u64::from(place.is_exact), at_ns, place.queue.timeout_ns),
    };
    let size = match step {
        Step::Queue(place, _) => place.queue.size.into(),
        _ => 0,
    };
    let ((name, Key { a, b }), hold) = (claim.counter, claim.hold as u64);
    let (hits, limit) = (claim.hits.into(), claim.limit.into());
    put(
        [
            kind, ticket, value, name, a, b, hits, limit, hold, cost, size,
        ],
        out,
    );
}

pub(super) fn take_steps(input: &mut Vec<u8>) -> impl Iterator<Item = (u64, Claim, Step)> {
    let decode = |[kind, ticket, value, name, a, b, hits, limit, hold, cost, size]: Words| {
        let claim = Claim {
            counter: (name, Key::new(a, b)),
            hits: narrow(hits),
            limit: narrow(limit),
            hold: Hold::ALL[narrow(hold) as usize % Hold::ALL.len()],
        };
        let step = match kind {
            0 => Step::Ask(narrow(value) as usize),
            1 => Step::End(Ending::Charged(value)),
            2 => Step::End(Ending::Unused),
            3 => Step::Hold(narrow(value) as usize),
            4 => Step::End(Ending::Settled(value, narrow(cost))),
            _ => {
                let queue = Queue {
                    size: narrow(size),
                    timeout_ns: cost,
                };
                let is_exact = kind == 6;
                Step::Queue(Place { queue, is_exact }, value)
            }
        };
        (ticket, claim, step)
    };
    take(input).into_iter().map(decode)
}

/// A request's rulings are sent in the order of its claims.
pub(super) fn put_ruling(ticket: u64, ruling: Ruling, out: &mut Vec<u8>) {
    let none = Reading::unused(0);
    let (kind, reading, wait_ns) = match ruling {
        Ruling::Granted(reading) => (0, reading, 0),
        Ruling::Denied(verdict) => (1, verdict.reading, verdict.retry_after_ns),
        Ruling::Unasked => (2, none, 0),
        Ruling::Local(Lapse::Timeout) => (3, none, 0),
        Ruling::Local(Lapse::NoOwner) => (4, none, 0),
        Ruling::Local(Lapse::Overloaded) => (5, none, 0),
    };
    let Reading { reset_ns, used, .. } = reading;
    let (limit, left) = (reading.limit.into(), reading.remaining.into());
    let words = [
        kind, ticket, limit, left, reset_ns, used, wait_ns, 0, 0, 0, 0,
    ];
    put(words, out);
}

pub(super) fn take_rulings(input: &mut Vec<u8>) -> impl Iterator<Item = (u64, Ruling)> {
    let decode = |[kind, ticket, limit, left, reset_ns, used, wait_ns, ..]: Words| {
        let reading = Reading {
            limit: narrow(limit),
            remaining: narrow(left),
            reset_ns,
            used,
        };
        let ruling = match kind {
            0 => Ruling::Granted(reading),
            1 => Ruling::Denied(Verdict::denied(reading, wait_ns)),
            2 => Ruling::Unasked,
            3 => Ruling::Local(Lapse::Timeout),
            4 => Ruling::Local(Lapse::NoOwner),
            _ => Ruling::Local(Lapse::Overloaded),
        };
        (ticket, ruling)
    };
    take(input).into_iter().map(decode)
}
