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

/// Adds each of `borrowers` to `configs`, with the declarations that are already there.
pub(super) fn add(
    borrowers: &[Arc<Version>],
    configs: &mut Vec<Config>,
    files: &mut RuleFiles,
) -> Result<(), String> {
    for version in borrowers {
        let lender = declarations_of(configs.iter().map(Config::footprint));
        configs.push(read(version, &lender, files)?);
    }
    Ok(())
}

/// Keeps the `candidates` that can run with the declarations of `lender`. Returns what becomes of
/// each.
pub(super) fn sift(
    candidates: &mut Vec<Arc<Version>>,
    mut lender: Footprint,
    files: &mut RuleFiles,
) -> Vec<String> {
    let mut fates = Vec::new();
    candidates.retain(|version| {
        let domains = Vec::from_iter(version.contents().domains.iter().cloned()).join(", ");
        let names = version.footprint().differences(&lender).join(", ");
        let borrowed = read(version, &lender, files);
        fates.push(match &borrowed {
            Ok(config) => {
                lender.declare(&config.footprint());
                format!("The rules of {domains} read another filter's declaration of {names}")
            }
            Err(why) => format!("The rules of {domains} are off, since they cannot run: {why}"),
        });
        borrowed.is_ok()
    });
    fates
}
