//! Applies the bans and exemptions that were given by hand. spec: ban-12

use gabion_rule::internal::manual::Kind;
use gabion_rule::Mode;
use gabion_table::denied::DeniedKeys;
use gabion_table::{Mem, Table};

use super::bans::MS_NS;
use super::own_limit::Standing;
use super::{Batch, Check, Store};

/// Whether any of the checks needs [`Check::follow_manual`], which no short path calls.
#[inline(always)]
pub(super) fn has_manual(table: &Table<impl Mem>, checks: &[Check]) -> bool {
    let keys = table.denied_keys();
    keys.is_some_and(|keys| keys.has_any_manual() && any_may_be_manual(keys, checks))
}

#[cold]
fn any_may_be_manual(keys: &DeniedKeys, checks: &[Check]) -> bool {
    checks.iter().any(|check| keys.may_be_manual(check.key))
}

impl Batch {
    /// For what must be settled before the decision, which otherwise does this itself.
    pub(crate) fn follow_manual(&mut self, store: &impl Store, now_ns: u64) {
        for check in &mut self.checks {
            if let Some(keys) = store.counters(check.zone).and_then(Table::denied_keys) {
                check.follow_manual(keys, now_ns / MS_NS);
            }
        }
    }
}

impl Check {
    /// A refund, or the cost of a request that was admitted before, is counted as ever.
    #[cold]
    pub(super) fn follow_manual(&mut self, keys: &DeniedKeys, now_ms: u64) {
        let manual = keys.manual(self.key, now_ms);
        if self.is_passive() || self.mode == Mode::Disabled {
            return;
        }
        match manual {
            Some((Kind::Exemption, _)) => self.waive(Standing::Exempt),
            Some((Kind::Ban, _)) => {
                let (mode, has_limit) = match (self.standing, self.mode) {
                    (Standing::Unlimited(mode), _) => (mode, false),
                    (_, Mode::Unlimited) => (Mode::Enforce, false),
                    (Standing::Banned { has_limit }, mode) => (mode, has_limit),
                    (standing, mode) => (mode, standing != Standing::Closed),
                };
                self.mode = mode;
                self.overdraft = None;
                self.standing = Standing::Banned { has_limit };
            }
            None => {}
        }
    }
}
