//! A limiter inside a proxy that has its own threads and event loop, such as Envoy.
//!
//! The proxy reads a [`Config`], starts a [`Member`], and calls [`Member::attempt`] for each
//! request. That never blocks: a request that must wait comes back [`Parked`]. The proxy then
//! awaits [`Member::wait`] off its worker thread, and tries again.

mod attempt;
mod config;
mod descriptors;
mod footprint;
mod frame;

use std::borrow::Cow;
use std::hint::cold_path;
use std::ops::Deref;
use std::sync::{Arc, Mutex, mpsc};

use gabion_lists::PROXY_PATIENCE;
use gabion_observe::sampling::{EVERY_DEFAULT, Samples};
use gabion_observe::unmatched::Sender;
use gabion_support::sync::lock;
use gabion_support::watch::Watch;

pub use super::decision::Figures;
use super::domain::Domain;
use super::inner::{Inner, ReloadRequest};
use super::run::OpenRequest;
use super::settings::{Loader, Settings};
use super::{Admission, Limiter};
use crate::Families;
use crate::runtime::{Error, Options, Policy as _, Warnings};
pub use config::Config;
use config::Started;
pub use footprint::Footprint;
use gabion_pipeline::stats::{Cause, RuleCounts};

/// Reads a member's configuration, again for each reload.
pub type Source = Arc<dyn Fn() -> Result<Config, String> + Send + Sync>;

/// A [`Limiter`] with any number of domains.
#[derive(Clone)]
pub struct Member {
    limiter: Limiter,
    /// The settings that the member started with, to which each reload is compared.
    started: Arc<Mutex<Started>>,
}

/// The part of a request that is not an attribute.
#[derive(Clone, Copy, Debug)]
pub struct Request<'r> {
    /// The domain whose rules apply.
    pub domain: &'r str,
    /// Whether the domain was implied by the policy, and not named by the operator. A policy with
    /// only one domain then applies whatever its name, which a reload may have changed.
    pub is_implied: bool,
    /// What it costs.
    pub hits: u64,
    /// The estimated cost that rules with `reserve` hold while the request runs, in place of
    /// `hits`.
    pub estimate: Option<u64>,
}

impl Request<'_> {
    /// The request's domain among the policy's, which are sorted by name.
    #[inline]
    fn domain_in<'p>(&self, all: &'p [Domain]) -> Option<&'p Domain> {
        match all {
            [only] if self.is_implied || *only.name == *self.domain => Some(only),
            _ => {
                cold_path();
                let found = all.binary_search_by(|domain| (*domain.name).cmp(self.domain));
                all.get(found.ok()?)
            }
        }
    }
}

/// A request that needs an answer from other members.
pub struct Parked(Box<OpenRequest>);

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

/// The advice that ends the warning about requests that could not be counted.
fn remedy(cause: Cause) -> Option<&'static str> {
    match cause {
        // `Doorkeeper` is a key's first request in a full table, so the advice is the same.
        Cause::TableFull | Cause::Doorkeeper => {
            Some("raise the rule's cardinality if it has one, or storage.table_bytes")
        }
        _ => None,
    }
}

/// Wraps a [`Source`] in the form that the limiter calls at each reload.
fn loader(source: Source, started: &Arc<Mutex<Started>>) -> Loader {
    let started = Arc::clone(started);
    Arc::new(move |settings| {
        let config = source().map_err(Error::Policy)?;
        settings.watched.clone_from(&config.watched);
        // A rule file that is invalid keeps its last good text, and the reload reports its error.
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
            // A start runs on the proxy's main thread, so it waits only briefly for the policy's
            // lookup lists to load.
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
        let inner = Inner::start(
            settings,
            loader,
            loaded,
            options,
            samples,
            Sender::Attributes,
        )?;
        let limiter = Limiter(Arc::new(inner));
        // Answer the questions that the admin APIs of peers put to all members.
        limiter.0.runtime.respond_for(&limiter.0);
        Ok(Member { limiter, started })
    }

    /// Checks that each local list of `config` would have entries if this member took it. A reload
    /// leaves that check to the proxy, which knows whether it is still starting.
    ///
    /// # Errors
    /// A file gives no entries, and the member has neither earlier entries nor a saved copy.
    pub fn check_lists(&self, config: &Config) -> Result<(), String> {
        // This spares the proxy's main thread from compiling most policies again.
        if !config.follows_lists() {
            return Ok(());
        }
        let (rules, _) = config.check().map_err(|why| why.to_string())?;
        self.0.check_lists(&rules.table)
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
        self.attempt_by_name(&request, parked, &value)
    }

    /// Takes `value` as `dyn`, so that the large request path is compiled once, and not again for
    /// each caller's closure.
    fn attempt_by_name<'v>(
        &self,
        request: &Request<'_>,
        parked: Option<Parked>,
        value: &dyn Fn(&str) -> Option<Cow<'v, [u8]>>,
    ) -> Attempt<'_> {
        // `UnknownDomain` serves as the placeholder for a new request.
        let mut attempt = parked.map_or(Attempt::UnknownDomain, Attempt::Parked);
        let read = |name: &str, _| value(name);
        // This interface has no prices for single rules (`None`), and no request headers to list.
        self.attempt_in(&mut attempt, request, None, read, &|_| {});
        attempt
    }

    /// Calls `add` with the name and value of each rate-limit header of a decision. `figures` has
    /// the numbers that the headers show, and `families` selects the kinds, such as
    /// `X-RateLimit-*`.
    #[inline(always)]
    pub fn headers_of(
        &self,
        figures: &Figures,
        families: Families,
        add: impl FnMut(&'static str, &[u8]),
    ) {
        figures.headers(&self.0.reporter.labels, families, add);
    }

    /// Whether any domain has a rule.
    pub fn has_rules(&self) -> bool {
        !self.0.runtime.engine().policy().domains.is_empty()
    }

    /// The request's domain, if its rules read an attribute.
    pub fn domain_reading(&self, request: Request<'_>, attribute: &str) -> Option<String> {
        let policy = self.0.runtime.engine().policy();
        let domain = request.domain_in(&policy.domains)?;
        let mut attributes = domain.attributes.iter();
        let is_read = attributes.any(|known| *known.name == *attribute);
        is_read.then(|| domain.name.to_string())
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
        let policy = self.0.runtime.engine().policy();
        for (index, rule) in policy.ruleset.rules.rules().iter().enumerate().take(most) {
            take(&rule.domain, &rule.name, policy.counts(index));
        }
    }

    /// Lets the console's chart read the counters. Call it about once a second.
    pub fn tick(&self) {
        self.0.runtime.events().history().timeline.tick();
    }

    /// How many members the cluster has, and how many of its peers are unreachable.
    pub fn members(&self) -> (u64, u64) {
        let Some(driver) = self.0.runtime.gossip() else {
            return (1, 0);
        };
        let bounds = &driver.latest_snapshot().bounds;
        (bounds.members, bounds.unreachable)
    }

    /// Starts the reload thread, which also reloads when [`Config::watched`] differ from what
    /// `watch` has seen.
    ///
    /// # Errors
    /// The system provides no thread.
    pub fn follow(&self, watch: Watch) -> std::io::Result<()> {
        self.0.follow(watch)
    }

    /// Has the reload thread switch to the configuration of `source`, and waits for it. Even if the
    /// reload is refused, `source` is read again when its files change.
    ///
    /// It does nothing unless `follow` has started that thread.
    pub fn switch_to(&self, source: Source) {
        let Some(thread) = self.0.follower.get() else {
            return;
        };
        let (done, over) = mpsc::channel();
        let request = ReloadRequest {
            loader: loader(source, &self.started),
            _done: done,
        };
        if thread.send(request).is_ok() {
            // Nothing is sent: this returns when the thread drops the request.
            let _ = over.recv();
        }
    }

    /// Whether it has its peers' counts, or has waited long enough for them.
    pub fn is_warm(&self) -> bool {
        let driver = self.0.runtime.gossip();
        driver.is_none_or(|driver| driver.is_warm())
    }
}

impl Deref for Member {
    type Target = Limiter;

    fn deref(&self) -> &Limiter {
        &self.limiter
    }
}
