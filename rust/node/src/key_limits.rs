//! Caches the limits of recently charged keys that have a limit of their own. spec: rep-26
//!
//! A key that is missing is treated as if it had the limiter's smallest limit, which only publishes
//! its hits sooner. The cache can therefore be small and lossy.

use std::collections::BTreeMap;

use gabion_rule::{Key, RuleIdx};

use crate::limits::KEY_LIMIT_ENTRIES;

#[derive(Debug, Default)]
pub(crate) struct KeyLimits {
    /// A direct-mapped cache, which is allocated at its first use. It needs no limiter, because a
    /// `Key` is a hash that covers its limiter's identity.
    entries: Vec<Option<(Key, u32)>>,
    /// The largest limit seen for each limiter, for the reported bound on over-admission, since a
    /// key with a larger limit holds back more hits. Unlimited keys are left out.
    largest: BTreeMap<RuleIdx, u32>,
}

/// Keys are hashes already, so one half of a key serves as the hash.
fn index_of(key: Key) -> usize {
    usize::try_from(key.b % KEY_LIMIT_ENTRIES as u64).unwrap_or(0)
}

impl KeyLimits {
    /// Records the limit under which a key was charged: `u32::MAX` for an unlimited key, and `None`
    /// for a key without a limit of its own.
    pub(crate) fn set(&mut self, limiter: RuleIdx, key: Key, limit: Option<u32>) {
        if let Some(limit) = limit {
            self.entries.resize(KEY_LIMIT_ENTRIES, None);
            self.entries[index_of(key)] = Some((key, limit));
            if limit < u32::MAX {
                let largest = self.largest.entry(limiter).or_default();
                *largest = limit.max(*largest);
            }
        } else if self.get(key).is_some() {
            self.entries[index_of(key)] = None;
        }
    }

    pub(crate) fn get(&self, key: Key) -> Option<u32> {
        let (cached, limit) = (*self.entries.get(index_of(key))?)?;
        (cached == key).then_some(limit)
    }

    pub(crate) fn largest(&self, limiter: RuleIdx) -> u32 {
        self.largest.get(&limiter).copied().unwrap_or(0)
    }
}
