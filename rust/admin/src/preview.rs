//! Explains how a request would be decided, for every adapter. Nothing is charged or counted.
//!
//! Each adapter selects rules and words its response in its own way, so it implements `Previewed`
//! for a made-up request, and `explain` follows the steps of a real decision.

use std::collections::HashMap;

use gabion_pipeline::{Batch, Entry, Summary};
use gabion_rule::{Dropped, Rule, RuleIdx, RuleTable};
use serde_json::Value;

use crate::explain::Explanation;

/// Receives the descriptor's position, the rule and the reason when selection skips a rule.
pub type Skip<'s> = &'s mut dyn FnMut(usize, RuleIdx, Dropped);

/// What an adapter would answer.
pub struct Answer {
    /// Whether it would refuse the request.
    pub is_denied: bool,
    /// The name and value of each response header.
    pub headers: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A request, as its adapter would decide it.
pub trait Previewed {
    /// The active rules.
    fn rules(&self) -> &RuleTable;
    /// Selects the rules that apply, scanning all of them.
    fn select(&self, batch: &mut Batch, skip: Skip<'_>);
    /// Reads their counters.
    fn preview<'b>(&self, batch: &'b mut Batch) -> Summary<'b>;
    /// The adapter's response.
    fn answer(&self, summary: &Summary<'_>) -> Answer;

    /// The name of a rule's counters on the wire, if the member that owns a key decides its
    /// requests, as under `pace: exact`.
    fn exact_name(&self, rule: RuleIdx) -> Option<u64> {
        self.rules().exact_name(rule)
    }

    /// Why a rule that matches a descriptor may not have been selected.
    fn why_unselected(&self, _descriptor: usize) -> &'static str {
        "not selected"
    }
}

/// What each rule of `domain` would do with each of the request's `descriptors`, and why. `bound`
/// gives a rule's over-admission bound.
pub fn explain<'e>(
    request: &impl Previewed,
    domain: &[u8],
    descriptors: impl Iterator<Item = impl AsRef<[Entry<'e>]>>,
    bound: &dyn Fn(usize, &Rule) -> Value,
) -> Value {
    let mut batch = Batch::default();
    let mut skipped = HashMap::new();
    request.select(&mut batch, &mut |at, rule, why| {
        skipped.entry((at, rule)).or_insert(why);
    });
    // A real request would ask the members that own its keys, and pass their rulings here. A
    // preview asks nobody, so it decides from the local counts.
    batch.apply(&|check| request.exact_name(check.rule), &[]);
    let summary = request.preview(&mut batch);
    let explanation = Explanation {
        rules: request.rules(),
        domain,
        skipped: &skipped,
        summary: &summary,
        bound,
    };
    let descriptors = descriptors.enumerate().map(|(at, entries)| {
        explanation.descriptor(at, entries.as_ref(), request.why_unselected(at))
    });
    let Answer { is_denied, headers } = request.answer(&summary);
    let headers = headers.iter().map(|(name, value)| (&**name, &**value));
    explanation.json(descriptors, is_denied, headers)
}
