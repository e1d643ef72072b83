//! Selects the rules of a forward-auth request, whose end gabiond never sees.

use gabion::internal::unmatched::Unmatched;
use gabion::pipeline::{Descriptor, Selector};
use gabion::rule::{Dropped, RuleIdx};
use gabion::runtime::{Ruleset, Warnings};

use super::gather::{Call, keys_and_values};

impl Call<'_> {
    /// Shows the first descriptor to the rules with `match: request`, and the rest to the others.
    #[inline(never)]
    pub(super) fn select_forwarded(
        self,
        warnings: &Warnings,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let request = self.request;
        let mut descriptors = request.descriptors.iter().map(keys_and_values);
        let attributes = descriptors.next().unwrap_or_default();
        let mut matched = selector.request(&request.domain, None, Descriptor(&attributes));
        for entries in descriptors {
            selector.cost.descriptor += 1;
            matched.any |= selector.whole(&request.domain, Descriptor(&entries)).any;
        }
        let seen = Unmatched {
            sender: self.port.sender(),
            domain: &request.domain,
            entries: &attributes,
        };
        seen.report(matched, self.policy, warnings);
    }
}
