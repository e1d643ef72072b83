//! Decides requests that have more charges than the table takes in one call, and previews verdicts.

use std::collections::HashMap;

use gabion_admit::Outcome;
use gabion_table::limits::CHARGES_MAX;
use gabion_table::Charge;

use super::Wanted;
use crate::Counters;

/// Decides `charges`, which are those of `wanted`, all or nothing. Returns whether it denied.
#[inline]
pub(super) fn decide(
    counters: &Counters,
    wanted: &[Wanted],
    charges: &mut [Charge],
    now_ns: u64,
) -> bool {
    match charges.len() {
        0 => false,
        1..=CHARGES_MAX => counters.decide(charges, now_ns).outcome == Outcome::Denied,
        _ => decide_in_batches(counters, wanted, charges, now_ns),
    }
}

#[cold]
fn decide_in_batches(
    counters: &Counters,
    wanted: &[Wanted],
    charges: &mut [Charge],
    now_ns: u64,
) -> bool {
    let denied = preview(counters, charges, now_ns);
    let to_record = charges.iter_mut().zip(wanted);
    let to_record = to_record.filter(|(_, want)| !denied || want.overdraft.is_some());
    let to_record = to_record.map(|(charge, _)| charge).collect();
    // A concurrent request can still take the last hits between the two passes.
    run(counters, to_record, |charge| charge, now_ns) || denied
}

/// Gives enforcing charges the verdicts they would get, and records nothing.
pub(super) fn preview(counters: &Counters, charges: &mut [Charge], now_ns: u64) -> bool {
    run(
        counters,
        charges.iter_mut().collect(),
        Charge::peeking,
        now_ns,
    )
}

/// Sums the charges on each counter, so that no counter spans two batches, and decides the sums.
fn run(
    counters: &Counters,
    charges: Vec<&mut Charge>,
    prepare: fn(Charge) -> Charge,
    now_ns: u64,
) -> bool {
    let counter = |charge: &Charge| (charge.rule, charge.key, charge.mode, charge.limit);
    let mut positions = HashMap::new();
    let mut sums: Vec<Charge> = Vec::new();
    for charge in &charges {
        let at = *positions.entry(counter(charge)).or_insert(sums.len());
        match sums.get_mut(at) {
            Some(sum) => sum.hits = sum.hits.saturating_add(charge.hits),
            None => sums.push(Charge::clone(charge)),
        }
    }
    let mut sums: Vec<Charge> = sums.into_iter().map(prepare).collect();
    let mut denied = false;
    for batch in sums.chunks_mut(CHARGES_MAX) {
        denied |= counters.decide(batch, now_ns).outcome == Outcome::Denied;
    }
    for charge in charges {
        let sum = &sums[positions[&counter(charge)]];
        (charge.verdict, charge.fail_open) = (sum.verdict, sum.fail_open);
    }
    denied
}
