//! Records the denied keys of a ruleset.

use super::policy::Ruleset;
use crate::denied::Denial;
use crate::pipeline::bans::BanState;
use crate::pipeline::{Entry, Finding};
use crate::sampling::Samples;

impl Samples {
    /// Records a denial if keys are tracked or its rule bans them. A limit override has a name.
    pub fn record_denial(
        &self,
        ruleset: &Ruleset,
        (finding, override_name): (Finding<'_>, Option<u64>),
        entries: &[Entry<'_>],
        now_ns: u64,
    ) {
        if self.keys.is_none() && finding.check.ban == BanState::Off {
            return;
        }
        if let Some(keys) = &ruleset.denied_keys {
            let denial = Denial {
                finding,
                override_name,
                is_shared: true,
                now_ns,
            };
            let text = || Some(self.formatter.entries(entries.iter().copied()).0);
            denial.record_with(keys, ruleset, self.formatter.disclosure, &|| false, &text);
        }
    }
}
