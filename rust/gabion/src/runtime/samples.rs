//! Records the denied keys of a ruleset, and the thresholds that its keys reach.

use gabion_observe::denied::Denial;
use gabion_observe::events::Decided;
use gabion_observe::history::History;
use gabion_observe::masking::Name;
use gabion_observe::recorder::DenialRecorder;
use gabion_observe::sampling::Samples;

use super::policy::Ruleset;
use crate::pipeline::bans::BanState;
use crate::pipeline::clients::Client;
use crate::pipeline::{Entry, Finding};

impl DenialRecorder for Ruleset {
    fn record_denial(
        &self,
        samples: &Samples,
        banned_client: Option<Client>,
        (finding, override_name): (Finding<'_>, Option<u64>),
        entries: &[Entry<'_>],
        now_ns: u64,
    ) {
        if samples.keys.is_none() && finding.check.ban == BanState::Off {
            return;
        }
        if let Some(keys) = &self.denied_keys {
            let denial = Denial {
                finding,
                override_name,
                is_shared: true,
                now_ns,
            };
            let events = Some(&*self.events);
            denial.record_with(keys, self, events, banned_client, &|| {
                Some(samples.name(entries))
            });
        }
    }
}

impl Ruleset {
    /// What its member remembers.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn history(&self) -> &History {
        self.events.history()
    }

    /// Reports the thresholds that a finding of a rule with `notify` shows. See [`Decided`].
    ///
    /// Unstable.
    #[doc(hidden)]
    #[cold]
    pub fn notify(
        &self,
        finding: Finding<'_>,
        now_ns: u64,
        name: Option<&dyn Fn() -> Option<Name>>,
    ) {
        let decided = Decided {
            rules: &self.rules,
            finding,
            now_ns,
            name,
        };
        self.events.notify(decided, self);
    }
}
