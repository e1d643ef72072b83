//! A limiter inside a proxy that has its own threads and event loop, such as Envoy.
//!
//! The proxy names a domain for each request, and supplies the attributes that its rules read.

pub(super) mod client;
mod config;
mod follows;
pub(crate) mod footprint;
mod reads;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

pub use config::Config;
use config::Started;
use gabion_pipeline::internal::lifecycle::Estimate;
use reads::{Kept, Reads};
use smallvec::SmallVec;

use super::admission::{owned_descriptor, OwnedRequest};
use super::inner::Inner;
use super::request::Prices;
use super::settings::{Loader, Settings};
use super::{Admission, All, Attributes, Guard, Limiter, Open};
use crate::internal::http::Needs;
use crate::internal::lookups::PROXY_PATIENCE;
use crate::internal::unmatched::Sender;
use crate::pipeline::internal::OnDemand as _;
use crate::pipeline::Entry;
use crate::runtime::{Error, Options, Policy as _, Warnings};
use crate::sampling::{Samples, EVERY_DEFAULT};
use crate::stats::{Cause, RuleCounts};
use crate::sync::lock;

/// Reads a member's configuration, again for each reload.
pub type Source = Arc<dyn Fn() -> Result<Config, String> + Send + Sync>;

/// A [`Limiter`] with any number of domains.
#[derive(Clone)]
pub struct Member {
    limiter: Limiter,
    started: Arc<Mutex<Started>>,
}

/// The part of a request that is not an attribute.
#[derive(Clone, Copy, Debug)]
pub struct Request<'r> {
    /// Whose rules apply.
    pub domain: &'r str,
    /// Whether the policy's only domain applies instead if a reload has removed that one.
    pub is_implied: bool,
    /// What it costs.
    pub hits: u64,
    /// What rules with `reserve` hold instead.
    pub estimate: Option<u64>,
}

impl Request<'_> {
    #[inline]
    fn domain_in<'p>(&self, all: &'p BTreeMap<String, Needs>) -> Option<(&'p String, &'p Needs)> {
        if self.is_implied && all.len() == 1 {
            all.first_key_value()
        } else {
            all.get_key_value(self.domain)
        }
    }
}

/// A request that needs an answer from other members.
pub struct Parked(Open);

/// The result of [`Member::attempt`].
#[allow(clippy::large_enum_variant)] // boxing would allocate for every request
pub enum Attempt<'m> {
    /// The verdict.
    Decided(Admission<'m>),
    /// Pass this to [`Member::wait`], and the result to another attempt.
    Parked(Parked),
    /// The policy has no rule in that domain.
    UnknownDomain,
}

fn remedy(cause: Cause) -> Option<&'static str> {
    match cause {
        Cause::TableFull | Cause::Doorkeeper => {
            Some("raise the rule's cardinality if it has one, or storage.table_bytes")
        }
        _ => None,
    }
}

fn loader(source: Source, started: &Arc<Mutex<Started>>) -> Loader {
    let started = Arc::clone(started);
    Arc::new(move |settings| {
        let config = source().map_err(Error::Policy)?;
        settings.watched.clone_from(&config.watched);
        settings.refused_part.clone_from(&config.refused_part);
        config.load(&mut lock(&started))
    })
}

impl Member {
    /// Starts a member with a `config` that came from `source`. `has_predecessor` means that the
    /// process which this one replaces is still running.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub fn start(config: Config, source: Source, has_predecessor: bool) -> Result<Self, Error> {
        let gossip = config.gossip.as_ref();
        let options = Options {
            shared_hasher: gossip
                .map(|gossip| crate::cluster::hasher(&gossip.cluster, gossip.key_secret)),
            state_file: config.state_file.clone(),
            has_predecessor,
            remedy: Some(remedy),
            // A start runs on the proxy's main thread.
            lookup_patience: Some(PROXY_PATIENCE),
            ..Options::default()
        };
        let started = Arc::new(Mutex::new(config.started()));
        let settings = Settings {
            watched: config.watched.clone(),
            ..Settings::default()
        };
        let samples = Samples {
            formatter: config.disclosure.formatter(),
            ..Samples::private(EVERY_DEFAULT, true, true)
        };
        let loaded = config.load(&mut lock(&started))?;
        let loader = Some(loader(source, &started));
        let mut inner = Inner::start(settings, loader, loaded, options, samples)?;
        inner.reporter.sender = Sender::Attributes;
        let limiter = Limiter(Arc::new(inner));
        limiter.0.runtime.respond_for(&limiter.0);
        Ok(Member { limiter, started })
    }

    /// Switches to the configuration of `source`, as [`Limiter::reload`] does, and logs the result.
    ///
    /// # Errors
    /// The configuration is invalid. The active one stays.
    pub fn reconfigure(&self, source: Source) -> Result<(), Error> {
        let loader = loader(source, &self.started);
        self.0.reload(&*loader, Some(Arc::clone(&loader)))?;
        Ok(())
    }

    /// Decides a request without blocking. `value` returns an attribute by its name. A rule that
    /// matches whole descriptors applies if all its keys have a value.
    #[inline]
    pub fn attempt<'v>(
        &self,
        request: Request<'_>,
        parked: Option<Parked>,
        value: impl Fn(&str) -> Option<Cow<'v, [u8]>>,
    ) -> Attempt<'_> {
        self.attempt_with(request, parked, value, None, &|_| {})
    }

    /// As [`Member::attempt`]. `prices` gives the hits of the rule with a name, or its estimate if
    /// it reserves. With `None` the rule has those of the request.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn attempt_with<'v>(
        &self,
        request: Request<'_>,
        parked: Option<Parked>,
        value: impl Fn(&str) -> Option<Cow<'v, [u8]>>,
        prices: Option<Prices<'_>>,
        headers: client::EachHeader<'_>,
    ) -> Attempt<'_> {
        let inner = &*self.0;
        let is_sampled = inner.is_sampled();
        if request.hits == 1 && parked.is_none() && prices.is_none() && !is_sampled {
            let engine = inner.runtime.engine();
            let decided = inner
                .lanes
                .decide_in(engine, &inner.reporter, request.domain, &value);
            if let Some(decision) = decided {
                let tally = &engine.warnings.tally;
                tally.requests(!decision.is_allowed()).add(1);
                return Attempt::Decided(Admission {
                    decision,
                    guard: Guard::EMPTY,
                    queued: None,
                    delayed_by: None,
                });
            }
        }
        self.select_and_decide(request, parked, is_sampled, value, prices, headers)
    }

    /// Whether any domain has a rule.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn has_rules(&self) -> bool {
        !self.0.runtime.engine().policy().needs.is_empty()
    }

    /// The request's domain, if its rules read an attribute.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn domain_reading(&self, request: Request<'_>, attribute: &str) -> Option<String> {
        let policy = self.0.runtime.engine().policy();
        let (domain, needs) = request.domain_in(&policy.needs)?;
        let is_read = needs.attributes.iter().any(|own| own == attribute);
        is_read.then(|| domain.to_owned())
    }

    #[inline(never)]
    fn select_and_decide<'v>(
        &self,
        request: Request<'_>,
        parked: Option<Parked>,
        is_sampled: bool,
        value: impl Fn(&str) -> Option<Cow<'v, [u8]>>,
        prices: Option<Prices<'_>>,
        headers: client::EachHeader<'_>,
    ) -> Attempt<'_> {
        let policy = self.0.runtime.engine().policy();
        let Some((name, needs)) = request.domain_in(&policy.needs) else {
            return Attempt::UnknownDomain;
        };
        // These are filled in place, since `collect` would copy their whole capacity.
        let mut kept = SmallVec::<[Kept<'_>; 16]>::new();
        kept.resize_with(needs.attributes.len(), Kept::new);
        let reads = Reads::new(&needs.attributes, &kept, &value);
        let value = |name: &str| reads.any(name);
        // The descriptors whose keys all have a value.
        let mut whole = SmallVec::<[SmallVec<[Entry<'_>; 4]>; 8]>::new();
        for keys in &needs.descriptors {
            if let Some(own) = keys.iter().map(|at| reads.entry(*at)).collect() {
                whole.push(own);
            }
        }
        let domain = Some(name.as_bytes());
        let mut descriptors: SmallVec<[Attributes<'_>; 9]> = SmallVec::new();
        // Without descriptors, it is the request as a whole that matches nothing.
        if needs.has_request_rules || whole.is_empty() {
            descriptors.push(Attributes {
                domain,
                all: All::OnDemand(&reads),
                own: Some(&[]),
            });
        }
        for own in &whole {
            descriptors.push(Attributes {
                domain,
                all: All::Listed(&[]),
                own: Some(own),
            });
        }
        let mut open = parked.map_or_else(Open::default, |parked| parked.0);
        open.client = client::if_needed(&policy, name, is_sampled, &value);
        open.estimate = request.estimate.map_or(Estimate::Hits, Estimate::All);
        let decision = self.0.run(
            &descriptors,
            request.hits,
            is_sampled,
            Some(&|caller| client::compare_forwarded(caller, &policy, name, &value, headers)),
            Some(&mut open),
            prices,
        );
        if open.flight.is_parked() {
            return Attempt::Parked(Parked(open));
        }
        Attempt::Decided(Admission {
            queued: open.flight.queued(),
            delayed_by: open.delayed_by(&decision),
            guard: Guard::new(self, open.flight, || OwnedRequest {
                domain: domain.map(Vec::from),
                descriptors: vec![owned_descriptor(reads.entries())],
            }),
            decision,
        })
    }

    /// Waits for the other members. Needs a tokio runtime with timers.
    pub async fn wait(&self, mut parked: Parked) -> Parked {
        self.0.wait(&mut parked.0).await;
        parked
    }

    /// The counts of its requests, and of those that it could not count.
    pub fn warnings(&self) -> &Warnings {
        &self.0.runtime.engine().warnings
    }

    /// Calls `take` with the domain, name and counts of each of the first `most` rules.
    pub fn each_rule(&self, most: usize, mut take: impl FnMut(&str, &str, RuleCounts)) {
        self.0.flush();
        let policy = self.0.runtime.engine().policy();
        for (at, rule) in policy.ruleset.rules.rules().iter().enumerate().take(most) {
            take(&rule.domain, &rule.name, policy.counts(at));
        }
    }

    /// How many members the cluster has, and how many of its peers are unreachable.
    pub fn members(&self) -> (u64, u64) {
        let snapshot = self.0.runtime.gossip().map(|driver| driver.snapshot());
        snapshot.map_or((1, 0), |s| (s.bounds.members, s.bounds.unreachable))
    }
}

impl Deref for Member {
    type Target = Limiter;

    fn deref(&self) -> &Limiter {
        &self.limiter
    }
}
