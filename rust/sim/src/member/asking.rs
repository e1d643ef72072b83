//! Tells a member's driver and adapter which of its rules are exact.

use std::collections::BTreeSet;

use gabion_admit::exact::Timeout;
use gabion_pipeline::Check;
use gabion_pump::{Command, Grants};

use super::{identity_of, rules_of, Member};
use crate::config::WorldConfig;

impl Member {
    /// Makes a new member ask owners for the exact rules of `config`.
    pub(super) fn asking(mut self, config: &WorldConfig) -> Member {
        let name = |rule: usize| (config.rules[rule].is_exact()).then(|| identity_of(rule).short());
        self.exact_names = rules_of(config, self.index).into_iter().map(name).collect();
        let names = BTreeSet::from_iter(self.exact_names.iter().flatten().copied());
        if !names.is_empty() {
            (self.grants).submit(Command::Configure(names, Timeout::default()));
        }
        self
    }

    /// Makes a new member decide all rules locally, as an earlier release does.
    pub(crate) fn abstain(&mut self) {
        (self.grants, self.exact_names) = (Grants::default(), Vec::new());
    }

    pub(crate) fn exact_name(&self, check: &Check) -> Option<u64> {
        *self.exact_names.get(usize::from(check.index))?
    }
}
