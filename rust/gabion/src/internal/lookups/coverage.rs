//! Agrees with the peers and the state file on the time since which each billed rule has been
//! counted, so that an export can say that it lacks the start of a period. spec: use-9

use std::collections::BTreeSet;

use gabion_node::Node;
use gabion_rule::{flag_name, Key, RuleTable};
use gabion_wire::internal::FormerKey;

use super::former::Tracked;
use super::unix_ms;
use crate::internal::history::RuleNotes;

/// Notes that the billed rules of a policy are counted from now on, unless they were before.
pub(crate) fn begin(rules: &RuleTable, notes: &RuleNotes) {
    for rule in Tracked::all(rules).flat_map(|tracked| tracked.rules) {
        notes.extend_coverage(rule, unix_ms() / 1_000);
    }
}

/// The time is inverted, since the greater text wins.
fn since_of(register: &FormerKey) -> Option<u64> {
    Some(!u64::from_be_bytes(*register.sealed.first_chunk()?))
}

pub(super) fn exchange(tracked: &Tracked, notes: &RuleNotes, node: &mut Node, now_s: u64) {
    let name = flag_name(&format!("counted by {}", tracked.from));
    let id_of = |rule: u64| Key::new(rule >> 32, rule);
    let present = BTreeSet::from_iter(tracked.rules.iter().copied().map(id_of));
    let gone = node
        .former_keys()
        .filter(|own| own.lookup == name && !present.contains(&own.id));
    let gone_since_s = gone.filter_map(since_of).min().unwrap_or(u64::MAX);
    for &rule in &tracked.rules {
        let shared = node.former_key(id_of(rule));
        let shared_s = shared.and_then(since_of);
        let is_expiring = shared.is_none_or(|own| own.until_s < now_s + tracked.kept_s);
        notes.extend_coverage(rule, shared_s.unwrap_or(now_s));
        let since_s = notes.coverage(rule).map_or(now_s, |own| own.since_s);
        notes.set_has_predecessor(rule, gone_since_s < since_s);
        if is_expiring || shared_s > Some(since_s) {
            node.merge_former_keys(vec![FormerKey {
                lookup: name,
                id: id_of(rule),
                left_s: 0,
                until_s: now_s + tracked.kept_s + tracked.kept_s / 4,
                sealed: (!since_s).to_be_bytes().into(),
            }]);
        }
    }
}
