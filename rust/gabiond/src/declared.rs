//! The limits that applications state in their code, as in `@limiter.limit("5/minute")`.
//!
//! An application *declares* them before its first check, and again when gabiond says that it lacks
//! one. They join the configured rules at a reload, in a domain of their own, and stay until
//! gabiond stops. A state file keeps the counts of an absent rule, so they need no file themselves.
//!
//! The latest declaration wins, so a deploy takes effect at once. Workers also *renew* their limits
//! while they use them, which restores a limit once the canary that replaced it has gone.
//!
//! A declaration needs no token. Its caller can already spend and refund any quota, and it cannot
//! affect a configured rule.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use gabion_rule::Rule;
use gabion_rule::policy::parse_limits;
use serde::Deserialize;
use serde_json::json;

use crate::config::lines;
use crate::limits::{DECLARED_LIMIT_LEASE, DECLARED_LIMITS_MAX, READY_WAIT};
use crate::member::Member;

/// Starts the domain of an application's limits, before the application's name.
pub(crate) const DOMAIN_PREFIX: &str = "code:";

/// The body of `POST /limits`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Declaration {
    application: String,
    limits: Vec<Limit>,
    #[serde(default)]
    renews: bool,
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

#[derive(Clone, Debug)]
struct Known {
    limit: Limit,
    rule: Rule,
    /// When it was last declared or renewed.
    stated_at: Instant,
}

/// By domain and name.
type Limits = BTreeMap<(String, String), Known>;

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
            .map(|known| known.rule.clone())
            .collect()
    }
}

impl Declaration {
    /// Adds the limits, or replaces the limits of the same names, and returns once they apply.
    ///
    /// # Errors
    /// A message for the application. Nothing has changed.
    pub(crate) async fn apply(self, member: &Member) -> Result<(), String> {
        let (Some(declared), Some(reloader)) = (member.declared(), member.reloader()) else {
            return Err("this gabiond takes no limits from code".to_owned());
        };
        let _turn = declared.turn.lock().await;
        let changes = self.changes(&mut declared.limits(), Instant::now())?;
        if changes.is_empty() {
            return Ok(());
        }
        let before = declared.limits().clone();
        declared.limits().extend(changes);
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

    /// Notes that the equal limits of `known` are in use, and returns the limits to put there.
    fn changes(self, known: &mut Limits, now: Instant) -> Result<Limits, String> {
        let domain = format!("{DOMAIN_PREFIX}{}", self.application);
        let mut changes = Limits::new();
        let mut count = known.len();
        for limit in self.limits {
            let key = (domain.clone(), limit.name.clone());
            match known.get_mut(&key) {
                Some(same) if same.limit == limit => {
                    same.stated_at = now;
                    continue;
                }
                Some(other) if self.renews && now < other.stated_at + DECLARED_LIMIT_LEASE => {
                    continue;
                }
                Some(_) => {}
                None => count += 1,
            }
            if count > DECLARED_LIMITS_MAX {
                return Err(format!(
                    "a gabiond takes at most {DECLARED_LIMITS_MAX} limits from code; restart it to \
                     drop the limits that are no longer used"
                ));
            }
            let change = Known {
                rule: limit.to_rule(&domain)?,
                limit,
                stated_at: now,
            };
            changes.insert(key, change);
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_renewal_replaces_only_a_limit_that_nobody_uses() {
        let start = Instant::now();
        let mut known = Limits::new();
        for (second, rate, renews, in_force) in [
            (0, "10r/d", false, "10r/d"),
            (1, "30r/d", false, "30r/d"),
            (10, "10r/d", true, "30r/d"),
            (25, "30r/d", true, "30r/d"),
            (54, "10r/d", true, "30r/d"),
            (55, "10r/d", true, "10r/d"),
        ] {
            let limits = json!([{"name": "cart", "by": "key", "rate": rate}]);
            let body = json!({"application": "shop", "limits": limits, "renews": renews});
            let declaration: Declaration = serde_json::from_value(body).unwrap();
            let now = start + Duration::from_secs(second);
            let changes = declaration.changes(&mut known, now).unwrap();
            known.extend(changes);
            let rate = known.values().next().unwrap().limit.rate.as_deref();
            assert_eq!(rate, Some(in_force), "after {second} s");
        }
    }
}
