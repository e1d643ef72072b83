//! Runs the rules of filters that contradict the member's declarations and have no older rules.
//!
//! Envoy has accepted such a filter, since the others might have followed in the same update.

use std::sync::Arc;

use gabion::internal::{Footprint, RuleFiles};
use gabion::proxy::Config;

use super::{declarations_of, Contents, Version};

/// Reads a version with the declarations of `lender`. Fails unless its filter can run the result.
pub(super) fn read(
    version: &Version,
    lender: &Footprint,
    files: &mut RuleFiles,
) -> Result<Config, String> {
    let mut config = version.read(files)?;
    config.borrow_from(lender)?;
    match version.lacks(&Contents::of(&config)) {
        Some(name) => Err(format!("{name} is not bound")),
        None => Ok(config),
    }
}

/// Adds each of `borrowers` to `configs`, with the declarations that are already there. Returns what
/// does not apply as written.
pub(super) fn add(
    borrowers: &[Arc<Version>],
    configs: &mut Vec<Config>,
    files: &mut RuleFiles,
) -> Vec<String> {
    let mut faults = Vec::new();
    if borrowers.is_empty() {
        return faults;
    }
    let mut lender = declarations_of(configs.iter().map(Config::footprint));
    for version in borrowers {
        let domains = Vec::from_iter(version.contents().domains.iter().cloned()).join(", ");
        let names = version.footprint().differences(&lender).join(", ");
        match read(version, &lender, files) {
            Ok(config) => {
                lender.declare(&config.footprint());
                configs.push(config);
                faults.push(format!(
                    "the rules of {domains} read another filter's declaration of {names}, until \
                     all agree"
                ));
            }
            Err(why) => faults.push(format!(
                "the rules of {domains} are off, since they cannot run with the declarations of \
                 the other filters: {why}"
            )),
        }
    }
    faults
}
