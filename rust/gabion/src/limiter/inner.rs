//! The state that the clones of a limiter share: its runtime, as an adapter of it.

use std::path::PathBuf;
use std::sync::{mpsc, Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use gabion_rule::Rule;
use serde_json::Value;

use super::attributes::Attributes;
use super::decision::Decision;
use super::lanes::Lanes;
use super::policy::{Labels, Policy};
use super::remembered::Forwarded;
use super::request::{Open, Prices, Reporter, Request};
use super::settings::{Loaded, Loader, Settings, Source};
use crate::admin::{Descriptor, Response};
use crate::instance::Instance;
use crate::internal::events::Event;
use crate::internal::unmatched::Sender;
use crate::metrics::Scrape;
use crate::pipeline::Entry;
use crate::runtime::{blocking, Adapter, Applied, Error, Options, Runtime, Throttle};
use crate::sampling::{is_due, Samples};
use crate::stats::Cause;
use crate::sync::lock;

/// The most rules, and the most peers, that get metric series of their own.
const SERIES_MAX: usize = 512;

pub(crate) struct Inner {
    pub(super) runtime: Runtime<Policy>,
    pub(super) lanes: Lanes,
    pub(super) reporter: Reporter,
    /// Locked for the whole of a reload.
    config: Mutex<Config>,
    /// The policy that [`Instance`] describes, which lends it out for the life of the limiter.
    pub(super) lent: OnceLock<Arc<Policy>>,
    /// Set if its files are watched.
    pub(super) follower: OnceLock<mpsc::Sender<ReloadRequest>>,
}

struct Config {
    settings: Settings,
    /// What reads the active policy again, if it can be.
    loader: Option<Loader>,
}

/// A reload for the thread that watches the files.
#[cfg_attr(not(feature = "exact"), allow(dead_code))]
pub(super) struct ReloadRequest {
    pub(super) loader: Loader,
    /// Dropped when the reload is over.
    pub(super) _done: mpsc::Sender<()>,
}

fn remedy(cause: Cause) -> Option<&'static str> {
    match cause {
        Cause::TableFull | Cause::Doorkeeper => {
            Some("raise the rule's cardinality if it has one, or Builder::memory")
        }
        _ => None,
    }
}

impl Inner {
    pub(super) fn start(
        settings: Settings,
        loader: Option<Loader>,
        loaded: Loaded,
        mut options: Options,
        samples: Samples,
    ) -> Result<Self, Error> {
        let (rules, setup) = loaded;
        let labels = Labels::default();
        options.remedy.get_or_insert(remedy);
        let runtime = Runtime::start(options, setup, |resources| {
            Policy::new(rules, &labels, resources, None)
        })?;
        let inner = Inner {
            runtime,
            lanes: Lanes::closed(),
            reporter: Reporter {
                labels,
                samples,
                sender: Sender::Program,
                local_checks: Throttle::new(),
            },
            config: Mutex::new(Config { settings, loader }),
            lent: OnceLock::new(),
            follower: OnceLock::new(),
        };
        inner.runtime.answer_from(&inner.reporter.samples);
        inner.open_lanes();
        Ok(inner)
    }

    /// Charges one hit for a request with one attribute.
    #[inline]
    pub(super) fn decide_one(&self, entry: Entry<'_>) -> Decision<'_> {
        let engine = self.runtime.engine();
        let is_sampled = self.is_sampled();
        if !is_sampled {
            if let Some(decision) = self.lanes.decide(engine, &self.reporter, entry) {
                return decision;
            }
        }
        self.run(&[Attributes::of(&[entry])], 1, is_sampled, None, None, None)
    }

    /// Without [`Attributes::own`], it charges for a response and counts no request.
    pub(crate) fn decide_in(
        &self,
        descriptors: &[Attributes<'_>],
        hits: u64,
        open: Option<&mut Open>,
    ) -> Decision<'_> {
        self.run(descriptors, hits, self.is_sampled(), None, open, None)
    }

    /// Waits for the rulings on a check's claims.
    #[cfg(feature = "exact")]
    pub(crate) async fn wait(&self, open: &mut Open) {
        open.flight.wait(&self.runtime.engine().owners, None).await;
    }

    #[inline]
    pub(super) fn is_sampled(&self) -> bool {
        let samples = &self.reporter.samples;
        samples.keys.is_some() && is_due(samples.every)
    }

    #[inline(never)]
    pub(super) fn run(
        &self,
        descriptors: &[Attributes<'_>],
        hits: u64,
        is_sampled: bool,
        forwarded: Option<Forwarded<'_>>,
        mut open: Option<&mut Open>,
        prices: Option<Prices<'_>>,
    ) -> Decision<'_> {
        let engine = self.runtime.engine();
        let started = is_sampled.then(Instant::now);
        let decision = engine.decide(|policy, weight| {
            let request = Request {
                policy,
                descriptors,
                hits,
                is_sampled,
                client: open.as_ref().and_then(|open| open.client),
                forwarded,
            };
            request.decide(engine, &self.reporter, weight, open.as_deref_mut(), prices)
        });
        if let Some(open) = open {
            if open.flight.is_parked() {
                return decision;
            }
            if open.is_halfway() {
                return self.run(descriptors, hits, is_sampled, forwarded, Some(open), prices);
            }
        }
        if descriptors.iter().all(|each| each.own.is_some()) {
            let tally = &engine.warnings.tally;
            tally.requests(!decision.is_allowed()).add(1);
        }
        if let Some(started) = started {
            self.reporter.samples.latency.record(started.elapsed());
        }
        decision
    }

    /// Makes the shared statistics current.
    pub(crate) fn flush(&self) {
        self.lanes.flush(&self.runtime.engine().warnings.tally);
    }

    fn open_lanes(&self) {
        let engine = self.runtime.engine();
        self.lanes
            .set(Some(&engine.policy()), &engine.warnings.tally);
    }

    fn close_lanes(&self) {
        self.lanes.set(None, &self.runtime.engine().warnings.tally);
    }

    /// The files of the policy, and what reads it again.
    pub(super) fn origin(&self) -> (Vec<PathBuf>, Option<Loader>) {
        let config = lock(&self.config);
        (config.settings.watched.clone(), config.loader.clone())
    }

    pub(super) fn reload_from(&self, source: Result<Source, Error>) -> Result<(), Error> {
        let loader = source.as_ref().ok().and_then(Source::loader);
        self.reload(|settings| settings.read(&source?), loader)?;
        Ok(())
    }

    /// Logs and counts the result, and returns its description.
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

    fn activate(&self, loaded: Loaded) -> Result<Applied, Error> {
        let (rules, setup) = loaded;
        self.close_lanes();
        let applied = self.runtime.reload(setup, |resources, before| {
            Policy::new(rules, &self.reporter.labels, resources, Some(before))
        });
        self.open_lanes();
        applied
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

    fn runtime(&self) -> &Runtime<Policy> {
        &self.runtime
    }

    fn samples(&self) -> Option<&Samples> {
        Some(&self.reporter.samples).filter(|samples| samples.keys.is_some())
    }

    fn scrape(self: &Arc<Self>, view: &impl Instance) -> Scrape {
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
            .map(|d| d.iter().map(|(k, v)| (&**k, &**v)));
        let entries: Vec<Vec<Entry<'_>>> = entries.map(Vec::from_iter).collect();
        let engine = self.runtime.engine();
        let request = Request {
            policy: &engine.policy(),
            descriptors: &Vec::from_iter(entries.iter().map(|each| Attributes::of(each))),
            hits: hits.into(),
            is_sampled: false,
            client: None,
            forwarded: None,
        };
        let now_ns = engine.clock.now_ns();
        request.explain(domain.as_bytes(), now_ns, &self.reporter.labels, bound)
    }

    async fn reload(self: &Arc<Self>) -> Result<String, Response> {
        let inner = Arc::clone(self);
        let reloaded = blocking(move || inner.reload_again()).await?;
        reloaded.map_err(|error| Response::error(409, error))
    }
}
