//! Control commands: resetting a limiter and setting a feature flag.
//!
//! If the member has a driver, a command goes through it so as to be replicated and saved.
//! Otherwise the command is written straight to the `Store` that decisions read.

use gabion_driver::{ControlError, DriverHandle};
use gabion_node::Reach;
use gabion_observe::events::{self, Event, Events, Kind};
use gabion_observe::masking::masked_limiter;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{ControlCommand, RuleTable, Share, flag_name, limiter_name};
use thiserror::Error;

use crate::control::Registry;
use crate::instance::FlagState;
use crate::service::error::hint;

/// Why a command failed. Nothing changed, unless the message says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CommandError {
    /// No rule uses the limiter.
    #[error("no rule{in_domain} has the limiter {limiter}, and nothing was reset{hint}")]
    NoLimiter {
        /// The requested limiter.
        limiter: String,
        /// ` of domain d`, if a domain was given.
        in_domain: String,
        /// A suggestion of a similar name, or empty.
        hint: String,
    },
    /// The flag is not declared.
    #[error("flag {flag} is not declared, and nothing was set{hint}; declare it under flags")]
    NoFlag {
        /// The requested flag.
        flag: String,
        /// A suggestion of a similar name, or empty.
        hint: String,
    },
    /// The gossip driver rejected the command or is not running.
    #[error("{0}")]
    Gossip(#[from] ControlError),
}

/// What a reset did in one domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reset {
    /// The domain.
    pub domain: String,
    /// The new reset generation.
    pub generation: u32,
    /// Whether the reset is replicated to other members.
    pub reach: Reach,
}

/// Where decisions read reset generations and flags.
///
/// A `ControlCommand` is one update: a limiter's new reset generation, or a flag's new percentage.
pub trait Store: Sync {
    /// The reset generation of a limiter, by its [`limiter_name`].
    fn generation(&self, limiter: u64) -> u32;

    /// Makes an update visible to decisions.
    fn apply(&self, update: ControlCommand);

    /// The events of its member. Without them, commands are only logged.
    fn events(&self) -> Option<&Events> {
        None
    }
}

impl Store for Registry {
    fn generation(&self, limiter: u64) -> u32 {
        self.generation(limiter)
    }

    fn apply(&self, update: ControlCommand) {
        self.take(update);
    }

    fn events(&self) -> Option<&Events> {
        Some(&self.events)
    }
}

/// Carries out commands through a member's driver or, without one, directly on its store.
#[derive(Clone, Copy)]
pub struct Controller<'a> {
    store: &'a dyn Store,
    pub(crate) driver: Option<&'a DriverHandle>,
    /// Whether this member has gossip, so that commands can reach its peers.
    pub(crate) reach: Reach,
}

impl<'a> Controller<'a> {
    /// `gossips` is false without a driver, and for one that only keeps a state file.
    pub fn new(store: &'a dyn Store, driver: Option<&'a DriverHandle>, gossips: bool) -> Self {
        let reach = if gossips {
            Reach::Cluster
        } else {
            Reach::Local
        };
        Self {
            store,
            driver,
            reach,
        }
    }

    pub(crate) fn events(self) -> Option<&'a Events> {
        self.store.events()
    }

    pub(crate) fn emit(self, event: Event) {
        events::emit(self.events(), event);
    }

    /// Resets every key of a limiter, in one domain or in all that have it.
    ///
    /// # Errors
    /// [`CommandError`]. When one of several domains fails, those before it were reset.
    pub async fn reset_limiter(
        self,
        rules: &RuleTable,
        limiter: &str,
        domain: Option<&str>,
    ) -> Result<Vec<Reset>, CommandError> {
        let mut candidates = rules
            .rules()
            .iter()
            .filter(|rule| domain.is_none_or(|domain| rule.domain == domain));
        let mut domains: Vec<&str> = candidates
            .clone()
            .filter(|rule| rule.limiter == limiter || masked_limiter(rule) == limiter)
            .map(|rule| rule.domain.as_str())
            .collect();
        domains.sort_unstable();
        domains.dedup();
        if domains.is_empty() {
            let names = candidates.map(masked_limiter);
            return Err(CommandError::NoLimiter {
                limiter: limiter.to_owned(),
                in_domain: domain.map_or(String::new(), |domain| format!(" of domain {domain}")),
                hint: hint(nearest(limiter, names)),
            });
        }
        let rule =
            candidates.find(|rule| rule.limiter == limiter || masked_limiter(rule) == limiter);
        // A limiter can be named after a credential. The whole name is hashed; events get the mask.
        let whole = rule.map_or(limiter, |rule| &rule.limiter);
        let limiter = rule.map_or(limiter, masked_limiter);
        let mut done = Vec::with_capacity(domains.len());
        for domain in domains {
            let name = limiter_name(domain, whole);
            let generation = match self.driver {
                Some(driver) => driver.raise_generation(name).await?,
                None => {
                    let generation = self.store.generation(name).saturating_add(1);
                    self.store.apply(ControlCommand::Reset {
                        limiter: name,
                        generation,
                    });
                    generation
                }
            };
            let message = "the counters of a limiter were reset";
            let mut event = Event::now(Kind::LimiterReset, message, &name.to_le_bytes());
            event.domain = Some(domain.to_owned());
            event.limiter = Some(limiter.to_owned());
            event.era = Some(generation);
            self.emit(event);
            done.push(Reset {
                domain: domain.to_owned(),
                generation,
                reach: self.reach,
            });
        }
        Ok(done)
    }

    /// Overrides one of the `declared` flags; `None` restores its default.
    ///
    /// # Errors
    /// [`CommandError`]; nothing changed.
    pub async fn set_flag(
        self,
        declared: &[FlagState],
        flag: &str,
        share: Option<Share>,
    ) -> Result<Reach, CommandError> {
        if !declared.iter().any(|declared| declared.name == flag) {
            let names = declared.iter().map(|declared| declared.name.as_str());
            return Err(CommandError::NoFlag {
                flag: flag.to_owned(),
                hint: hint(nearest(flag, names)),
            });
        }
        let name = flag_name(flag);
        match self.driver {
            Some(driver) => driver.set_flag(name, share).await?,
            None => self.store.apply(ControlCommand::Flag { flag: name, share }),
        }
        let reach = self.reach;
        let share = share.map_or_else(|| "default".to_owned(), |share| share.to_string());
        let mut event = Event::now(Kind::FlagSet, "a flag was set", flag.as_bytes());
        event.flag = Some(flag.to_owned());
        event.share = Some(share);
        event.reach = Some(reach_name(reach));
        self.emit(event);
        Ok(reach)
    }
}

/// The `reach` of a reply.
pub(crate) fn reach_name(reach: Reach) -> &'static str {
    match reach {
        Reach::Cluster => "cluster",
        Reach::Local => "local",
    }
}

/// Where a change applies, for its message.
pub(crate) fn reach_text(reach: Reach) -> &'static str {
    match reach {
        Reach::Cluster => "here and, within moments, on every member",
        Reach::Local => "on this member only",
    }
}
