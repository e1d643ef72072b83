//! Detects the changes that can give a queued request another limit, or none.
//!
//! Flags and resets, manual bans and exemptions, and the entries of lookups each have a revision
//! number. If one differs, the waiting requests return to the adapter, to be decided again. Nothing
//! else may cause that, because a returned request gives up its turns, and a later request at
//! another member can take them. spec: que-8

use gabion_node::Node;
use gabion_pump::Counters;
use gabion_rule::Monotonic;
use gabion_rule::attributes::Attributes;
use gabion_rule::lists::revision;

/// The interval between two periodic comparisons.
const EVERY_NS: u64 = 20_000_000;

#[derive(Default)]
pub(crate) struct Changes {
    /// The revisions at the last comparison: of flags and resets, of manual bans and exemptions,
    /// and of lookups.
    seen: Option<[u64; 3]>,
    due_at: Monotonic,
}

impl Changes {
    pub(crate) fn is_due(&self, mono: Monotonic) -> bool {
        mono >= self.due_at
    }

    /// Returns whether anything has changed since the last call. The first call returns false.
    pub(crate) fn look(
        &mut self,
        node: &Node,
        table: &impl Counters,
        attributes: &Attributes,
        mono: Monotonic,
    ) -> bool {
        self.due_at = mono + EVERY_NS;
        let manual = table.denied_keys().map_or(0, |keys| keys.manual_changes());
        let present = [node.commands_head(), manual, revision(attributes)];
        let before = self.seen.replace(present);
        before.is_some_and(|before| before != present)
    }
}

#[cfg(test)]
mod tests {
    use gabion_node::{Config, Input, Now, Tunables};
    use gabion_rule::denied::{Dated, Scope};
    use gabion_rule::manual::{Kind, Manual, Topic};
    use gabion_rule::{ClusterTime, Key, Share};
    use gabion_table::Table;
    use gabion_wire::{FormerKey, KeyReset, Origin, Retirement, Tombstone};

    use super::*;
    use crate::tests::rule;

    const NOW_MS: u64 = 1_800_000_000_000;
    const LATER_MS: u64 = NOW_MS + 60_000;
    const NOW: Now = Now {
        mono: Monotonic::from_nanos(1),
        cluster: ClusterTime::from_nanos(NOW_MS * 1_000_000),
    };
    const KEY: Key = Key { a: 7, b: 9 };

    /// Whether waiters are recalled after `change`, which must add an entry to the register log.
    #[track_caller]
    fn recalls(change: impl FnOnce(&mut Node)) -> bool {
        let (sub, limiter) = rule(1, 10);
        let table = Table::private(1 << 20, &[sub]).unwrap();
        let config = Config {
            node: 1,
            incarnation: 1,
            session: 1,
            cluster: 1,
            keys: None,
            limiters: vec![limiter],
            tunables: Tunables::default(),
        };
        let mut node = Node::new(config, Monotonic::ZERO);
        node.handle(Input::Tick, NOW);
        let mut changes = Changes::default();
        let mut look =
            |node: &Node| changes.look(node, &table, &Attributes::default(), Monotonic::ZERO);
        assert!(!look(&node));
        let before = node.control_head();
        change(&mut node);
        assert!(node.control_head() > before);
        look(&node)
    }

    // spec: que-8
    #[test]
    fn resets_flags_bans_and_exemptions_recall_waiters() {
        assert!(recalls(|node| _ = node.raise_generation(1, NOW)));
        assert!(recalls(|node| _ = node.set_flag(1, Some(Share::OFF), NOW)));
        let reset = Tombstone::Reset(KeyReset {
            key: KEY,
            limiter: 1,
            epoch: 1,
            forgiven: 1,
            at_ms: NOW_MS,
            until_ms: LATER_MS,
        });
        assert!(recalls(|node| node.merge_tombstones(&[reset])));
        let scope = Scope::new(1, 0);
        let term = Dated::new(NOW_MS, 60);
        assert!(recalls(|node| node.publish_ban(scope, KEY, term)));
        let exemption = Manual {
            topic: Topic::Key,
            kind: Kind::Exemption,
            key: KEY,
            scope,
            term,
            sealed: Vec::new(),
        };
        assert!(recalls(|node| node.publish_manual(exemption)));
    }

    // spec: que-8
    #[test]
    fn customers_names_former_keys_and_retirements_recall_no_waiter() {
        assert!(!recalls(|node| node.publish_names(&[0])));
        let former = FormerKey {
            lookup: 1,
            id: KEY,
            left_s: NOW_MS / 1_000,
            until_s: LATER_MS / 1_000,
            sealed: Vec::new(),
        };
        assert!(!recalls(|node| node.merge_former_keys(vec![former])));
        let retirement = Tombstone::Retirement(Retirement {
            origin: Origin {
                node: 2,
                incarnation: 1,
            },
            at_ms: NOW_MS,
            until_ms: LATER_MS,
        });
        assert!(!recalls(|node| node.merge_tombstones(&[retirement])));
    }
}
