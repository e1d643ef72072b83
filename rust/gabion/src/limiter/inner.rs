//! The state that all clones of a `Limiter` share: the entry point of each decision, the reloads,
//! which run one at a time, and the admin API's [`Adapter`].

use std::hint::cold_path;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use gabion_admin::api::{Descriptor, Response};
use gabion_admin::instance::Instance;
use gabion_admin::metrics::Scrape;
use gabion_lists::check_usable;
use gabion_observe::events::Event;
use gabion_observe::sampling::{Samples, is_due};
use gabion_observe::unmatched::Sender;
use gabion_observe::values::ValueCounts;
use gabion_rule::{Rule, RuleTable};
use gabion_support::sync::lock;
use serde_json::Value;

#[cfg(feature = "exact")]
use super::admission::Reservations;
use super::attributes::Attributes;
use super::decider::{Decider, Reporter};
use super::decision::Decision;
use super::policy::Policy;
use super::request::{Listed, Request};
use super::run::{AsyncContext, OpenRequest};
use super::settings::{Loaded, Loader, Settings, Source};
use super::workers::Turn;
use crate::runtime::{Adapter, Applied, Error, Options, Runtime, blocking};
use gabion_pipeline::Entry;
use gabion_pipeline::stats::Cause;

/// The most rules, and the most peers, that get metric series of their own.
const SERIES_MAX: usize = 512;

/// A [`Decider`], to which it dereferences, with the means of loading its policy.
pub(crate) struct Inner {
    decider: Decider<Policy>,
    /// Locked for the whole of a reload.
    config: Mutex<Config>,
    /// The policy that the limiter's [`Instance`] implementation describes. That trait returns
    /// references to the rules, so this policy is kept for the life of the limiter.
    pub(super) lent: OnceLock<Arc<Policy>>,
    /// The channel to the thread that reloads. It is set if the policy's files are watched.
    pub(super) follower: OnceLock<mpsc::Sender<ReloadRequest>>,
    /// `None` in a proxy, which ends all its requests before it stops.
    #[cfg(feature = "exact")]
    pub(super) reservations: Option<Reservations>,
}

impl Deref for Inner {
    type Target = Decider<Policy>;

    #[inline(always)]
    fn deref(&self) -> &Decider<Policy> {
        &self.decider
    }
}

struct Config {
    settings: Settings,
    /// Reads the active policy again; `None` if it was given as text.
    loader: Option<Loader>,
}

/// A reload for the thread that watches the files.
#[cfg_attr(not(feature = "exact"), allow(dead_code))]
pub(super) struct ReloadRequest {
    pub(super) loader: Loader,
    /// Dropped when the reload is over.
    pub(super) _done: mpsc::Sender<()>,
}

/// The advice that ends the warning about requests that could not be counted.
fn remedy(cause: Cause) -> Option<&'static str> {
    match cause {
        // `Doorkeeper` is a key's first request in a full table, so the advice is the same.
        Cause::TableFull | Cause::Doorkeeper => {
            Some("raise the rule's cardinality if it has one, or Builder::memory")
        }
        _ => None,
    }
}

impl Inner {
    /// Starts the runtime with the first policy. `sender` says whether a program or a proxy makes
    /// the requests.
    pub(super) fn start(
        settings: Settings,
        loader: Option<Loader>,
        loaded: Loaded,
        mut options: Options,
        samples: Samples,
        sender: Sender,
    ) -> Result<Self, Error> {
        let (rules, setup) = loaded;
        // A proxy must serve, so it starts without a list and reports the fault.
        if sender == Sender::Program {
            check_usable(&rules.table, None, None).map_err(Error::Policy)?;
        }
        options.remedy.get_or_insert(remedy);
        let reporter = Reporter::new(samples, sender);
        let decider = Decider::start(options, setup, reporter, |reporter, resources| {
            Policy::new(rules, resources, None).labelled_in(&reporter.labels)
        })?;
        decider.flush_for_timeline();
        Ok(Inner {
            decider,
            config: Mutex::new(Config { settings, loader }),
            lent: OnceLock::new(),
            follower: OnceLock::new(),
            #[cfg(feature = "exact")]
            reservations: matches!(sender, Sender::Program).then(Reservations::default),
        })
    }

    /// Runs one decision on the thread's worker.
    #[inline(always)]
    pub(crate) fn with_worker<T>(&self, decide: impl FnOnce(&mut Turn<'_>) -> T) -> T {
        self.decider.with_turn(
            #[inline(always)]
            |turn, _| decide(turn),
        )
    }

    /// Decides a request on the thread's worker. `context` is `None` for a synchronous check. A
    /// descriptor without [`Attributes::pairs`] charges for a response, and counts no request.
    pub(super) fn decide(
        &self,
        descriptors: &[Attributes<'_>],
        hits: u64,
        context: Option<AsyncContext<'_>>,
    ) -> Decision<'_> {
        let sampled_at = self.begin_sample();
        self.with_worker(|turn| self.decide_listed(turn, descriptors, hits, sampled_at, context))
    }

    /// Decides a request whose attributes are listed, and counts it once its decision is final.
    ///
    /// An asynchronous request can take several calls. While it is parked, `context.open` keeps its
    /// progress.
    /// `sampled_at` is when its decision began, if it is sampled.
    #[inline(never)]
    pub(crate) fn decide_listed(
        &self,
        turn: &mut Turn<'_>,
        descriptors: &[Attributes<'_>],
        hits: u64,
        sampled_at: Option<Instant>,
        mut context: Option<AsyncContext<'_>>,
    ) -> Decision<'_> {
        let policy = turn.policy;
        let request = Request {
            policy,
            descriptors,
            hits,
            sampled_at,
            // Only a proxy's request has a frame, which reads attributes on demand.
            frame: None,
        };
        let select = Listed {
            descriptors,
            domain: policy.domain.as_bytes(),
        };
        let decision = request.decide(turn, &self.reporter, context.as_mut(), &select);
        match context {
            // The caller waits, and then calls again.
            Some(context) if OpenRequest::is_parked(context.open) => {}
            // Its rules with `delay` have admitted it without a delay, so its other rules follow
            // now.
            Some(context) if OpenRequest::is_unfinished(context.open) => {
                return self.decide_listed(turn, descriptors, hits, sampled_at, Some(context));
            }
            // The charge for a response is not a request.
            _ if descriptors
                .iter()
                .any(|descriptor| descriptor.pairs.is_none()) => {}
            _ => turn.count_request(decision.is_allowed()),
        }
        decision
    }

    /// Suspends a parked request until its delay or its wait in a queue is over, or the members
    /// that own its exact keys have answered.
    #[cfg(feature = "exact")]
    pub(crate) async fn wait(&self, open: &mut OpenRequest) {
        open.flight.wait(&self.runtime.engine().owners, None).await;
    }

    /// The time at which this decision begins, if it is sampled.
    #[inline(always)]
    pub(crate) fn begin_sample(&self) -> Option<Instant> {
        let samples = &self.reporter.samples;
        if samples.keys.is_none() || !is_due(samples.every) {
            return None;
        }
        cold_path();
        Some(Instant::now())
    }

    /// The files of the policy, and the loader that reads it again.
    pub(super) fn origin(&self) -> (Vec<PathBuf>, Option<Loader>) {
        let config = lock(&self.config);
        (config.settings.watched.clone(), config.loader.clone())
    }

    /// Reloads from `source`. If the source could not be read, that is reported as a refused
    /// reload.
    pub(super) fn reload_from(&self, source: Result<Source, Error>) -> Result<(), Error> {
        let loader = source.as_ref().ok().and_then(Source::loader);
        self.reload(|settings| settings.read(&source?), loader)?;
        Ok(())
    }

    /// Reloads the configuration that `load` gives. Logs and counts the result, and returns its
    /// description. If the reload applies, `loader` becomes the means of reading the policy again.
    pub(super) fn reload(
        &self,
        load: impl FnOnce(&mut Settings) -> Result<Loaded, Error>,
        loader: Option<Loader>,
    ) -> Result<String, Error> {
        let mut config = lock(&self.config);
        let applied = match load(&mut config.settings) {
            Ok(loaded) => self.activate(loaded),
            Err(error) => Err(error),
        };
        if applied.is_ok() {
            config.loader = loader;
        }
        // A reload can apply and still be reported as refused, if one of its files kept its old
        // text.
        let refused_part = config.settings.refused_part.take();
        let refusal = applied
            .as_ref()
            .err()
            .map(ToString::to_string)
            .or(refused_part);
        if let Some(error) = &refusal {
            let error = error.replace('\n', "; ");
            let message = format!("the new configuration was refused: {error}");
            self.runtime.events().emit(Event::reload_refused(&message));
        }
        self.runtime.record_reload(refusal);
        let applied = applied?;
        let policy = self.runtime.engine().policy();
        let event = Event::reloaded(&applied.to_string(), &policy.ruleset.rules);
        self.runtime.events().emit(event);
        for change in &applied.changes {
            tracing::info!(event = "rule_changed", "reload: {change}");
        }
        Ok(applied.to_string())
    }

    /// Checks that each local list of these rules would have entries after a reload.
    pub(super) fn check_lists(&self, rules: &RuleTable) -> Result<(), String> {
        let active = self.runtime.engine().policy();
        check_usable(rules, Some(&active.ruleset.rules), None)
    }

    fn activate(&self, loaded: Loaded) -> Result<Applied, Error> {
        let (rules, setup) = loaded;
        // A proxy checks each filter's lists by itself, so that one filter holds back no other.
        if self.reporter.sender == Sender::Program {
            self.check_lists(&rules.table).map_err(Error::Policy)?;
        }
        self.decider.activate(setup, |resources, before| {
            Policy::new(rules, resources, Some(before)).labelled_in(&self.reporter.labels)
        })
    }

    /// Reads the active policy again from where it came.
    fn reload_again(&self) -> Result<String, String> {
        let loader = lock(&self.config).loader.clone();
        let loader = loader.ok_or("the policy is not from a file; call Limiter::reload")?;
        let reloaded = self.reload(&*loader, Some(Arc::clone(&loader)));
        reloaded.map_err(|error| error.to_string())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // A shutdown saves the counts. Without a state file, only the undelivered events need a
        // wait.
        if self.runtime.has_state_file() {
            self.runtime.shutdown(Duration::from_secs(1));
        } else {
            self.runtime.events().flush(Duration::from_secs(1));
        }
    }
}

impl Adapter for Inner {
    type Policy = Policy;
    const NAME: &'static str = "gabion";

    fn program(&self) -> &'static str {
        match self.reporter.sender {
            Sender::Program => "Rust library",
            Sender::Descriptors | Sender::Attributes => "Envoy",
        }
    }

    fn runtime(&self) -> &Runtime<Policy> {
        &self.runtime
    }

    fn samples(&self) -> Option<&Samples> {
        Some(&self.reporter.samples).filter(|samples| samples.keys.is_some())
    }

    fn value_counts(&self) -> &ValueCounts {
        &self.reporter.samples.values
    }

    fn scrape(self: &Arc<Self>, view: &dyn Instance) -> Scrape {
        Scrape::of(view, SERIES_MAX, SERIES_MAX)
    }

    fn explain(
        &self,
        domain: &str,
        descriptors: &[Descriptor],
        hits: u32,
        bound: &dyn Fn(usize, &Rule) -> Value,
    ) -> Value {
        let entries = descriptors
            .iter()
            .map(|descriptor| descriptor.iter().map(|(key, value)| (&**key, &**value)));
        let entries: Vec<Vec<Entry<'_>>> = entries.map(Vec::from_iter).collect();
        let engine = self.runtime.engine();
        let request = Request {
            policy: &engine.policy(),
            descriptors: &Vec::from_iter(entries.iter().map(|pairs| Attributes::of(pairs))),
            hits: hits.into(),
            sampled_at: None,
            frame: None,
        };
        let now = engine.clock.now();
        request.explain(domain.as_bytes(), now, &self.reporter.labels, bound)
    }

    async fn reload(self: &Arc<Self>) -> Result<String, Response> {
        let inner = Arc::clone(self);
        let reloaded = blocking(move || inner.reload_again()).await?;
        reloaded.map_err(|error| Response::error(409, error))
    }
}
