//! [`Limiter`], the rate limiter that a Rust program embeds.
//!
//! This file has the synchronous checks, and `admission` has the checks that can wait. Every check
//! borrows its thread's buffers (`workers`), describes the request to the pipeline (`request`),
//! runs it (`run`, or `sole` for a single rule) and returns a `decision`. `builder`, `settings` and
//! `policy` load a configuration. `proxy` adapts this path for Envoy, and `remote` for gabiond.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gabion_admin::instance::State;
use smallvec::SmallVec;

use crate::runtime::{Error, Policy as _};
use gabion_pipeline::Entry;
use gabion_pipeline::stats::RuleCounts;

#[cfg(feature = "exact")]
pub(crate) mod admission;
#[cfg(feature = "exact")]
mod amounts;
mod attributes;
mod budget;
mod builder;
mod clock;
mod decider;
mod decision;
mod domain;
mod follower;
mod inner;
mod observe;
mod policy;
#[cfg(feature = "exact")]
pub mod proxy;
#[cfg(feature = "exact")]
pub mod remote;
mod request;
mod respond;
mod run;
mod settings;
mod sole;
mod workers;

#[cfg(feature = "exact")]
pub use admission::{Admission, Guard};
pub(crate) use attributes::{All, Attributes};
pub use builder::Builder;
pub use decision::Decision;
pub(crate) use inner::Inner;
#[cfg(feature = "tower")]
pub(crate) use run::{AsyncContext, OpenRequest};
use settings::Source;

/// A rate limiter, alone or as a member of a cluster. Clones share their counters.
///
/// A synchronous check never waits for another check or for the network, so it is safe to call from
/// async code. It decides rules with `pace: exact` locally; `check_async` asks their keys' owners.
/// Only `check_async` holds a slot under a `concurrency` rule.
/// What cannot be counted is allowed, and logged through `tracing`.
#[derive(Clone)]
pub struct Limiter(pub(crate) Arc<Inner>);

impl Limiter {
    /// A local limiter that allows each key `rate`, such as `100r/m`, in fixed windows.
    ///
    /// # Errors
    /// The rate is not valid.
    pub fn per_key(rate: &str) -> Result<Limiter, Error> {
        Builder::per_key(rate).build()
    }

    /// Configures a limiter for a YAML policy, in the format that nginx and gabiond read.
    pub fn builder(policy: impl Into<String>) -> Builder {
        Builder::new(Source::Text(policy.into()))
    }

    /// Charges one hit to `key`. Short for `check(&[("key", key)])`.
    #[inline]
    pub fn check_key(&self, key: impl AsRef<[u8]>) -> Decision<'_> {
        self.check(&[("key", key)])
    }

    /// Charges one hit to every rule that applies, or to none if one of them denies.
    ///
    /// A rule picks the attributes that it needs. With `match: all` or `path`, it applies only if
    /// the attributes are exactly its descriptor's keys.
    #[inline]
    pub fn check(&self, attributes: &[(&str, impl AsRef<[u8]>)]) -> Decision<'_> {
        self.check_n(attributes, 1)
    }

    /// As [`Limiter::check`], for a request that costs `hits`. A cost of 0 only reads.
    #[inline]
    pub fn check_n(&self, attributes: &[(&str, impl AsRef<[u8]>)], hits: u64) -> Decision<'_> {
        match (attributes, hits) {
            // One attribute and one hit have a faster path.
            ([(name, value)], 1) => self.0.decide_one(name.as_bytes(), value.as_ref()),
            _ => self
                .0
                .decide(&[Attributes::of(&entries(attributes))], hits, None),
        }
    }

    /// As [`Limiter::check_n`], for a request with several descriptors, as Envoy sends them. Each
    /// is matched by itself, and all are charged or none.
    ///
    /// ```
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: per_user, by: user, rate: 1r/h, burst: 5}
    /// - {name: per_team, by: team, rate: 1r/h, burst: 2}")
    /// .build()?;
    /// let decision = limiter.check_descriptors(&[&[("user", "ann")], &[("team", "red")]], 3);
    /// assert_eq!((decision.is_allowed(), decision.rule()), (false, Some("per_team")));
    /// # Ok::<(), gabion::Error>(())
    /// ```
    pub fn check_descriptors(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
    ) -> Decision<'_> {
        let all: SmallVec<[_; 4]> = descriptors.iter().map(|pairs| entries(pairs)).collect();
        let all: SmallVec<[_; 4]> = all.iter().map(|pairs| Attributes::of(pairs)).collect();
        self.0.decide(&all, hits, None)
    }

    /// Charges the rules with `charge: {after: response}` for an allowed request.
    pub fn charge_response(&self, attributes: &[(&str, impl AsRef<[u8]>)], status: u16) {
        let status = status.to_string();
        let all = &[
            &[(&b"status"[..], status.as_bytes())],
            &*entries(attributes),
        ]
        .concat();
        // `all` is what rules with `match: request` see, and `pairs` is what other rules see.
        // Without `pairs`, this is a charge for a response, and is not counted as another request.
        let attributes = Attributes {
            domain: None,
            all: All::Listed(all),
            pairs: None,
        };
        let _ = self.0.decide(&[attributes], 1, None);
    }

    /// Replaces the policy with the YAML text `policy`. Rules that count the same thing keep their
    /// counts, even at another rate. Checks continue while this blocks to move the counts.
    ///
    /// # Errors
    /// The policy is invalid or does not fit. The active one stays.
    pub fn reload(&self, policy: impl Into<String>) -> Result<(), Error> {
        self.0.reload_from(Ok(Source::Text(policy.into())))
    }

    /// As [`Limiter::reload`], from a file as for [`Builder::from_file`].
    ///
    /// # Errors
    /// As [`Limiter::reload`], or the file cannot be read.
    pub fn reload_file(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        self.0.reload_from(Source::file(path.as_ref()))
    }

    /// This member's decisions under the rule called `name`.
    pub fn counts(&self, name: &str) -> Option<RuleCounts> {
        let policy = self.0.runtime.engine().policy();
        let rule = policy.ruleset.rules.by_name(&policy.domain, name)?;
        Some(policy.counts(rule.into()))
    }

    /// Whether it has its peers' counts, or has stopped waiting for them, and has not been shut
    /// down. For readiness probes.
    pub fn is_ready(&self) -> bool {
        self.0.runtime.state() == State::Ready
    }

    /// The address of the gossip socket. It is bound in the background, soon after the start.
    pub fn gossip_addr(&self) -> Option<SocketAddr> {
        self.0.runtime.driver()?.local_addr()
    }

    /// Hands its counts to its peers and leaves the cluster. Blocks for up to `timeout`, then for
    /// the state file's last save, and returns whether it left in time. Later checks count locally.
    ///
    /// A running request with a reservation is charged its estimate, and no later cost.
    pub fn shutdown(&self, timeout: Duration) -> bool {
        #[cfg(feature = "exact")]
        if let Some(reservations) = &self.0.reservations {
            reservations.abandon_all();
        }
        self.0.runtime.shutdown(timeout)
    }
}

impl fmt::Debug for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limiter")
            .field("domain", &self.0.runtime.engine().policy().domain)
            .finish_non_exhaustive()
    }
}

pub(crate) fn entries<'a>(attributes: &'a [(&str, impl AsRef<[u8]>)]) -> SmallVec<[Entry<'a>; 32]> {
    attributes
        .iter()
        .map(|(key, value)| (key.as_bytes(), value.as_ref()))
        .collect()
}
