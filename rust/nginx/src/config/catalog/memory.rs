//! Computes the name under which nginx allocates a zone's shared memory.
//!
//! On a reload, nginx reuses the memory of a zone that has the same name and size as before. That
//! is safe only if the rows still mean the same, so the name includes a hash of everything that
//! determines their layout and meaning.

use gabion_rule::{CounterIdentity, KeyHasher, Rule, Tier, own_limits};
use gabion_table::SubSpec;

/// Rows have a different layout from this limit up. A window's limit is otherwise not part of the
/// memory name, so a reload can change it and keep the counts.
const WIDE_LIMIT: u32 = 1 << 23;

/// The zone's name with a hash of everything that determines the meaning of its rows: each rule's
/// identity, row layout and cardinality (its cap on keys), the tiers of token buckets, and the
/// *counter secret* under which `hasher` hashes keys.
pub(crate) fn memory_name(
    name: &str,
    subs: &[SubSpec],
    bucket_tiers: &[&Tier],
    hasher: Option<&KeyHasher>,
) -> String {
    // The hash key is a constant, so that every configuration and process computes the same name.
    let naming = KeyHasher::new(*b"zone memory name");
    let mut text = Vec::new();
    for sub in subs {
        text.extend(sub.identity.0);
        let shape = match sub.plan.as_window() {
            // A window that counts in units of several hits has an extra word in each row.
            Some(window) if window.unit() > 1 => format!("{}|units", window.limit >= WIDE_LIMIT),
            Some(window) => format!("{}", window.limit >= WIDE_LIMIT),
            // A token bucket's whole plan counts, including its rate and burst.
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
    // The hasher takes named entries. The names only keep the two parts apart.
    let entries: [(&[u8], &[u8]); 2] = [
        (b"a", &text),
        (b"b", secret.as_ref().map_or(&[], |s| s.as_slice())),
    ];
    let hash = naming.key(&CounterIdentity([0; 16]), &entries, 0);
    format!("gabion_{name}_{:012x}", hash.a)
}

/// The tiers of the token buckets among `rules`. A tier is a limit for one class of clients, such
/// as a paid plan. The tiers set how much of a bucket one hit takes, so new tiers need new memory.
/// Old workers then relay the charges of their open requests to that memory. spec: slt-14
pub(super) fn bucket_tiers<'r>(rules: impl Iterator<Item = &'r Rule>) -> Vec<&'r Tier> {
    let buckets = rules.filter(|rule| own_limits::is_scaled(rule));
    let tiers = buckets.filter_map(|rule| rule.tiers.as_ref());
    tiers.flat_map(|tiers| tiers.all()).collect()
}
