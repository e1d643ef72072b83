//! Runs the rules of filters that contradict the member's declarations and have no older rules.
//!
//! Envoy had to accept such a filter, since the others might have followed in the same update.

use std::sync::Arc;

use gabion::internal::RuleFiles;
use gabion::proxy::Config;

use super::Version;

/// Adds each of `borrowers` to `configs`, with the declarations that are already there. Returns what
/// does not apply as written.
pub(super) fn add(
    borrowers: &[Arc<Version>],
    configs: &mut Vec<Config>,
    files: &mut RuleFiles,
) -> Vec<String> {
    let mut faults = Vec::new();
    for version in borrowers {
        let domains = Vec::from_iter(version.contents().domains.iter().cloned()).join(", ");
        let borrowed = version.read(files).and_then(|mut config| {
            let names = config.borrow_from(configs)?;
            configs.push(config);
            Ok(names)
        });
        match borrowed {
            Ok(names) if names.is_empty() => {}
            Ok(names) => faults.push(format!(
                "the rules of {domains} read another filter's declaration of {}, until all agree",
                names.join(", ")
            )),
            Err(why) => faults.push(format!(
                "the rules of {domains} are off, since they cannot run with the declarations of \
                 the other filters: {why}"
            )),
        }
    }
    faults
}
