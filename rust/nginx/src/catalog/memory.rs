//! Names a zone's shared memory. A reload keeps the memory if the name stays, and else copies it.

use gabion::admit::Pacing;
use gabion::rule::own_limits;
use gabion::rule::{CounterIdentity, KeyHasher, Rule, Tier};
use gabion::table::SubSpec;

/// Rows have a different layout from this limit up. A window's limit is otherwise not part of the
/// memory name, so a reload can change it and keep the counts.
const WIDE_LIMIT: u32 = 1 << 23;

/// The zone's name with a hash of everything that determines the meaning of its rows: each rule's
/// identity, row layout and cardinality, the tiers of token buckets, and the counter secret.
pub(crate) fn memory_name(
    name: &str,
    subs: &[SubSpec],
    bucket_tiers: &[&Tier],
    hasher: Option<&KeyHasher>,
) -> String {
    let naming = KeyHasher::new(*b"zone memory name");
    let mut text = Vec::new();
    for sub in subs {
        text.extend(sub.identity.0);
        let shape = match sub.plan.as_window() {
            // A paced row has an extra word.
            Some(window) if window.pacing == Pacing::Paced => {
                format!("{}|paced", window.limit >= WIDE_LIMIT)
            }
            // So has one that counts in units.
            Some(window) if window.unit() > 1 => format!("{}|units", window.limit >= WIDE_LIMIT),
            Some(window) => format!("{}", window.limit >= WIDE_LIMIT),
            None => sub
                .plan
                .as_bucket()
                .map(|bucket| format!("{bucket:?}"))
                .unwrap_or_default(),
        };
        text.extend(format!("|{shape}|{:?}|", sub.cardinality).into_bytes());
    }
    for tier in bucket_tiers {
        text.extend(format!("{tier:?}").into_bytes());
    }
    // Only a hash keyed by the secret goes into the name, which does not reveal the secret.
    let secret = hasher.map(|h| h.key(&CounterIdentity([0; 16]), &[], 0).to_bytes());
    let entries: [(&[u8], &[u8]); 2] = [
        (b"a", &text),
        (b"b", secret.as_ref().map_or(&[], |s| s.as_slice())),
    ];
    let hash = naming.key(&CounterIdentity([0; 16]), &entries, 0);
    format!("gabion_{name}_{:012x}", hash.a)
}

/// The tiers of the token buckets among `rules`. They set what a hit takes from a row, so new tiers
/// need new memory, to which old workers relay their late charges. spec: slt-14
pub(super) fn bucket_tiers<'r>(rules: impl Iterator<Item = &'r Rule>) -> Vec<&'r Tier> {
    let buckets = rules.filter(|rule| own_limits::is_scaled(rule));
    let tiers = buckets.filter_map(|rule| rule.tiers.as_ref());
    tiers.flat_map(|tiers| tiers.all()).collect()
}
