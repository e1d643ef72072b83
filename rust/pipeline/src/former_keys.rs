//! Keeps stored bans and quotas in effect for the clients whose key has changed.
//!
//! A request stays under the key that release 0.5.0 gave it for as long as that key is banned or
//! exempt, or has hits under a quota of a day or longer. Shorter limits simply start again.
//! spec: rule-38

use gabion_rule::denied::Scope;
use gabion_rule::program::FormerKey;
use gabion_rule::{ClusterTime, Key, RuleIdx, RuleTable};
use gabion_table::{Mem, Table};

const DAY_NS: u64 = 86_400 * 1_000_000_000;

/// The counters of one rule.
pub struct Stored<'s, M: Mem> {
    /// The configuration.
    pub rules: &'s RuleTable,
    /// The rule's index in the configuration.
    pub rule: RuleIdx,
    /// The rule's reset generation.
    pub generation: u32,
    /// The table that has the counters.
    pub table: &'s Table<M>,
    /// The rule's index in that table.
    pub index: RuleIdx,
}

impl<M: Mem> Stored<'_, M> {
    /// The request's former key, if it stays under that instead of `key`. `former` and `now` are
    /// called only if the rule can have something stored.
    pub fn kept_key(
        &self,
        key: Key,
        former: FormerKey<'_>,
        now: impl FnOnce() -> ClusterTime,
    ) -> Option<Key> {
        let rule = self.rules.rule(self.rule)?;
        let is_quota = rule.mode.counts() && rule.memory_ns() >= DAY_NS;
        let keys = self.table.denied_keys();
        let has_manual = keys.is_some_and(|keys| keys.has_any_manual());
        if !is_quota && !has_manual && rule.ban_seconds.is_none() {
            return None;
        }
        let former = former()?;
        let now = now();
        if let Some(keys) = keys {
            let now_ms = now.as_millis();
            let is_manual = |key| keys.may_be_manual(key) && keys.manual(key, now_ms).is_some();
            // An operator's command for the present key is the later one.
            if is_manual(key) {
                return None;
            }
            let name = self.rules.counter_name(self.rule).unwrap_or_default();
            let scope = Scope::new(name, self.generation);
            let is_banned = |is_shared| {
                let subject = (scope.with(false, is_shared), former);
                keys.ban(subject, now_ms).until_ms() > now_ms
            };
            let has_ban = rule.ban_seconds.is_some() && (is_banned(true) || is_banned(false));
            if has_ban || is_manual(former) {
                return Some(former);
            }
        }
        (is_quota && self.table.read(self.index, former, now).used > 0).then_some(former)
    }
}
