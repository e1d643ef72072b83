//! Runs the rules of filters that contradict the member's declarations and have no older rules.
//!
//! Envoy has accepted such a filter, since the others might have followed in the same update.

use std::sync::Arc;

use gabion::internal::{Footprint, RuleFiles};
use gabion::proxy::Config;

use super::Version;

/// Gives a version's `config` the declarations of `lender`. Fails unless its filter can run that.
pub(super) fn lend(
    lender: &Footprint,
    version: &Version,
    mut config: Config,
) -> Result<Config, String> {
    let sources = config.borrow_from(lender)?;
    match version.lacks(&sources) {
        Some(name) => Err(format!("{name} is not bound")),
        None => Ok(config),
    }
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
        let own = version.read_or_keep(files);
        let borrowed = own.and_then(|config| lend(&lender, version, config));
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
