//! The library's control commands, which reset counters and set flags, under the names of release
//! 0.1.
//!
//! That release called a command an *order*, and its public names must stay. The functions only
//! forward to the shared `Controller`. With a `driver`, the handle of the gossip thread, a command
//! is also passed to the other members, and `Reach` says how far it applies.
//!
//! [`Known`] is the registry of what commands have changed. A reset raises a *reset generation*,
//! which makes the earlier counts obsolete. A *flag* is a named switch on which rules can depend,
//! and a `Share` is the percentage of keys for which it is on.

use gabion_admin::api::commands::Controller;
use gabion_driver::DriverHandle;
use gabion_node::Reach;
use gabion_rule::{Share, flag_name};

pub use gabion_admin::api::commands::{CommandError as OrderFailure, Reset};
pub use gabion_admin::control::{Registry as Known, Switches as Board};
pub use gabion_admin::instance::FlagState;

use crate::policy::Policy;

/// Resets the counters of a limiter, in one domain or in all that have it.
///
/// # Errors
/// [`OrderFailure`]. When one of several domains fails, those before it were reset.
pub async fn reset_limiter(
    known: &Known,
    driver: Option<&DriverHandle>,
    policy: &Policy,
    limiter: &str,
    domain: Option<&str>,
) -> Result<Vec<Reset>, OrderFailure> {
    Controller::new(known, driver, driver.is_some())
        .reset_limiter(policy.rules(), limiter, domain)
        .await
}

/// Overrides a declared flag; `None` restores its default.
///
/// # Errors
/// [`OrderFailure`]; nothing changed.
pub async fn set_flag(
    known: &Known,
    driver: Option<&DriverHandle>,
    policy: &Policy,
    flag: &str,
    share: Option<Share>,
) -> Result<Reach, OrderFailure> {
    Controller::new(known, driver, driver.is_some())
        .set_flag(&flags(known, policy), flag, share)
        .await
}

/// The current state of the declared flags.
pub fn flags(known: &Known, policy: &Policy) -> Vec<FlagState> {
    let declared = policy.flags().iter();
    declared
        .map(|flag| FlagState::new(flag, known.flag(flag_name(&flag.name))))
        .collect()
}
