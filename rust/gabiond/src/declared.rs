//! The limits that applications state in their code, as in `@limiter.limit("5/minute")`.
//!
//! An application *declares* them before its first check, and again when gabiond says that it lacks
//! one. They join the configured rules at a reload, in a domain of their own, and stay until
//! gabiond stops. A state file keeps the counts of an absent rule, so they need no file themselves.
//!
//! A declaration needs no token. Its caller can already spend and refund any quota, and it cannot
//! affect a configured rule.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gabion_rule::Rule;
use gabion_rule::policy::parse_limits;
use serde::Deserialize;
use serde_json::json;

use crate::config::lines;
use crate::limits::{DECLARED_LIMITS_MAX, READY_WAIT};
use crate::member::Member;

/// Starts the domain of an application's limits, before the application's name.
pub(crate) const DOMAIN_PREFIX: &str = "code:";

/// The body of `POST /limits`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Declaration {
    application: String,
    limits: Vec<Limit>,
}

/// The options of a rule that code may state.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Limit {
    name: String,
    by: String,
    rate: Option<String>,
    burst: Option<u64>,
    concurrency: Option<u64>,
    /// The only statuses that count.
    statuses: Option<Vec<u16>>,
}

impl Limit {
    /// Builds the rule as if a policy file had it, so that it gets the same checks and defaults.
    fn to_rule(&self, domain: &str) -> Result<Rule, String> {
        let charge = self.statuses.as_ref();
        let mut options = json!({
            "name": self.name,
            "domain": domain,
            "by": self.by,
            "rate": self.rate,
            "burst": self.burst,
            "concurrency": self.concurrency,
            "charge": charge.map(|statuses| json!({"after": "response", "status": statuses})),
        });
        if let Some(options) = options.as_object_mut() {
            options.retain(|_, value| !value.is_null());
        }
        let text = json!({"limits": [options]}).to_string();
        let source = format!("the limit {}", self.name);
        let mut policy = parse_limits(&source, &text).map_err(|errors| lines(&errors))?;
        policy.rules.pop().ok_or(source)
    }
}

/// Each limit and its rule, by its domain and name.
type Limits = BTreeMap<(String, String), (Limit, Rule)>;

/// The limits that a member has been told of.
#[derive(Debug, Default)]
pub(crate) struct Declared {
    limits: Mutex<Limits>,
    /// Held until a declaration is in effect, so that an equal declaration does not return earlier.
    turn: tokio::sync::Mutex<()>,
}

impl Declared {
    fn limits(&self) -> MutexGuard<'_, Limits> {
        self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn rules(&self) -> Vec<Rule> {
        self.limits()
            .values()
            .map(|(_, rule)| rule.clone())
            .collect()
    }
}

impl Declaration {
    /// Adds the limits, or replaces those of the same names, and returns once they apply.
    ///
    /// # Errors
    /// A message for the application. Nothing has changed.
    pub(crate) async fn apply(self, member: &Member) -> Result<(), String> {
        let (Some(declared), Some(reloader)) = (member.declared(), member.reloader()) else {
            return Err("this gabiond takes no limits from code".to_owned());
        };
        let _turn = declared.turn.lock().await;
        let before = declared.limits().clone();
        let Some(after) = self.added_to(&before)? else {
            return Ok(());
        };
        *declared.limits() = after;
        if let Err(error) = reloader
            .ask_and_wait("an application declared limits")
            .await
        {
            *declared.limits() = before;
            return Err(error);
        }
        // A member's first rules make it read its state file, and ask its peers for their counts.
        member.wait_until_ready(READY_WAIT).await;
        Ok(())
    }

    /// `None` if `known` has all these limits already.
    fn added_to(self, known: &Limits) -> Result<Option<Limits>, String> {
        let domain = format!("{DOMAIN_PREFIX}{}", self.application);
        let mut all = known.clone();
        let mut has_changed = false;
        for limit in self.limits {
            let key = (domain.clone(), limit.name.clone());
            if all.get(&key).is_some_and(|(same, _)| *same == limit) {
                continue;
            }
            let rule = limit.to_rule(&domain)?;
            all.insert(key, (limit, rule));
            has_changed = true;
            if all.len() > DECLARED_LIMITS_MAX {
                return Err(format!(
                    "a gabiond takes at most {DECLARED_LIMITS_MAX} limits from code; restart it to \
                     drop the limits that are no longer used"
                ));
            }
        }
        Ok(has_changed.then_some(all))
    }
}
