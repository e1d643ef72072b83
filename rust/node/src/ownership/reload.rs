//! Changes a member's exact rules over its open channels. spec: exa-18

use std::collections::BTreeSet;

use super::Ownership;

impl Ownership {
    /// Announces `rules`, and has the peers send their slots in use again. Peers of earlier
    /// releases do not answer that; with those, call [`Ownership::restart`].
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn set_rules(&mut self, rules: BTreeSet<u64>) {
        self.roster.set_rules(rules, &mut self.out);
    }
}
