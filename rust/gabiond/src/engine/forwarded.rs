//! Selects the rules of a forward-auth request, whose end gabiond never sees.

use gabion::internal::unmatched::Unmatched;
use gabion::pipeline::{Batch, Descriptor};
use gabion::rule::{Dropped, RuleIdx};
use gabion::runtime::Warnings;

use super::gather::{keys_and_values, Call};
use super::overdraft;

impl Call<'_> {
    /// Shows the first descriptor to the rules with `match: request`, and the rest to the others.
    #[inline(never)]
    pub(super) fn gather_forwarded(
        self,
        warnings: &Warnings,
        batch: &mut Batch,
        skipped: impl FnMut(usize, RuleIdx, Dropped),
    ) {
        let Call {
            policy, request, ..
        } = self;
        batch.select(&policy.ruleset, skipped, |selector| {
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
            seen.report(matched, policy, warnings);
        });
        batch
            .checks
            .retain(|check| !check.holds() || check.reserves());
        if policy.any_overdraft {
            overdraft::assign(policy, request, &mut batch.checks);
        }
    }
}
