//! Records the denied keys of a ruleset, and the thresholds that its keys reach.

use super::policy::Ruleset;
use crate::denied::Denial;
use crate::internal::events::{Decided, Name};
use crate::internal::history::History;
use crate::pipeline::bans::BanState;
use crate::pipeline::clients::Client;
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
        self.record_denial_of(None, ruleset, (finding, override_name), entries, now_ns);
    }

    /// The same for a request whose client may be banned.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn record_denial_of(
        &self,
        banned_client: Option<Client>,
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
            let events = Some(&*ruleset.events);
            denial.record_with(keys, ruleset, events, banned_client, &|| {
                Some(self.name(entries))
            });
        }
    }

    /// The name of a key in events.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn name(&self, entries: &[Entry<'_>]) -> Name {
        let (text, _) = self.formatter.entries(entries.iter().copied());
        Name {
            text,
            disclosure: self.formatter.disclosure,
            is_secret: false,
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
