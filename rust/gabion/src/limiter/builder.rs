//! Collects a limiter's settings and starts it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gabion_driver::{DriverError, StateFile};
use gabion_observe::masking::Disclosure;
use gabion_observe::sampling::{EVERY_DEFAULT, Samples};
use gabion_observe::unmatched::Sender;
use gabion_support::watch::Watch;

use super::Limiter;
use super::inner::Inner;
use super::settings::{Settings, Source};
use crate::cluster::{Cluster, STANDALONE};
use crate::runtime::{Error, Options};
use gabion_admit::exact::Timeout;

/// The configuration of a [`Limiter`].
#[must_use]
pub struct Builder {
    source: Source,
    settings: Settings,
    state_file: Option<StateFile>,
    samples_keys: bool,
    /// Whether keys that look like credentials are masked in the log and the admin API.
    disclosure: Disclosure,
    /// The state of the policy's file from before it was read, so that an edit in between still
    /// causes a reload.
    watch: Option<Watch>,
    /// Whether `Builder::watch` was called. Without that, `watch` is not used.
    follows_file: bool,
}

impl Builder {
    pub(super) fn new(source: Source) -> Self {
        Builder {
            source,
            settings: Settings {
                memory: 16 << 20,
                ..Settings::default()
            },
            state_file: None,
            samples_keys: false,
            disclosure: Disclosure::Masked,
            watch: None,
            follows_file: false,
        }
    }

    /// Starts from the policy of [`Limiter::per_key`]: the rule `default` in the domain `app`.
    pub fn per_key(rate: &str) -> Self {
        Self::new(Source::PerKey { rate: rate.into() })
    }

    /// Starts from a YAML policy file, or a registry's TOML file. The admin API's `POST /reload`
    /// reads it again.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let watch = Some(Watch::new(vec![path.as_ref().into()]));
        let source = Source::file(path.as_ref())?;
        Ok(Builder {
            watch,
            ..Self::new(source)
        })
    }

    /// Reloads the policy of [`Builder::from_file`] whenever its file changes, on a thread of its
    /// own. An invalid policy is logged, and the active one stays.
    pub fn watch(mut self) -> Self {
        self.follows_file = true;
        self
    }

    /// Selects the domain whose rules are checked. Required if the policy has several.
    pub fn domain(mut self, domain: impl Into<String>) -> Self {
        self.settings.domain = Some(domain.into());
        self
    }

    /// Sets the size of the counter table. The default is 16 MiB.
    pub fn memory(mut self, bytes: usize) -> Self {
        self.settings.memory = bytes;
        self
    }

    /// Sets this member's unique ordinal, from 0. Required by `pace: strict`, which gives each
    /// member a fixed share of the limit, and selects the share by this number.
    pub fn ordinal(mut self, ordinal: u32) -> Self {
        self.settings.ordinal = Some(ordinal);
        self
    }

    /// Sets how long a request waits for the owners of exact keys: `min` plus four round trips for
    /// each key, but at most `max`. The defaults are 50 and 500 ms.
    ///
    /// Under `pace: exact`, one member owns each key, and the others ask it for quota.
    pub fn exact_timeout(mut self, min: Duration, max: Duration) -> Self {
        let min_ns = u64::try_from(min.as_nanos()).unwrap_or(u64::MAX);
        let max_ns = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        self.settings.exact_timeout = Timeout::new(min_ns, max_ns);
        self
    }

    /// Shares counts with a cluster. Gossip runs on its own thread and needs no async runtime.
    pub fn cluster(mut self, cluster: Cluster) -> Self {
        self.settings.cluster = Some(cluster);
        self
    }

    /// Keeps counts across restarts. [`Builder::build`] loads the file. It is saved every ten
    /// seconds, and by [`Limiter::shutdown`] or the drop of the last clone, which then blocks.
    pub fn state_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.state_file = Some(StateFile::new(path, None));
        self
    }

    /// Samples one check in 16, for the admin API's `/keys` and the latency metrics.
    pub fn sample_keys(mut self) -> Self {
        self.samples_keys = true;
        self
    }

    /// Shows keys that look like credentials in the log. By default they are masked there.
    pub fn show_credentials(mut self) -> Self {
        self.disclosure = Disclosure::Shown;
        self
    }

    /// Starts the limiter. A gossip address that is in use is logged and retried.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub fn build(mut self) -> Result<Limiter, Error> {
        if let Some(problem) = self.state_file.as_ref().and_then(StateFile::warning) {
            return Err(Error::StateFile(problem));
        }
        if self.follows_file && self.watch.is_none() {
            let problem = "there is no file to watch; start from Builder::from_file";
            return Err(Error::Policy(problem.to_owned()));
        }
        let cluster = &mut self.settings.cluster;
        let shared_hasher = cluster.as_ref().map(Cluster::hasher);
        // The gossip thread also writes the state file. So a limiter without a cluster gets a
        // placeholder, whose address is never bound. The hasher was taken before this, so such a
        // limiter still uses a secret of its own.
        if self.state_file.is_some() {
            cluster.get_or_insert_with(|| Cluster::new(STANDALONE));
        }
        let options = Options {
            shared_hasher,
            state_file: self.state_file,
            ..Options::default()
        };
        let samples = Samples {
            formatter: self.disclosure.formatter(),
            ..Samples::private(EVERY_DEFAULT, true, self.samples_keys)
        };
        let loaded = self.settings.read(&self.source)?;
        let loader = self.source.loader();
        let inner = Inner::start(
            self.settings,
            loader,
            loaded,
            options,
            samples,
            Sender::Program,
        )?;
        let inner = Arc::new(inner);
        // Answer the questions that the admin APIs of peers put to all members.
        inner.runtime.respond_for(&inner);
        // The gossip thread fills the admin console's chart. Without that thread, a limiter that
        // samples keys for the admin API starts another for the purpose.
        if inner.runtime.driver().is_none() && inner.reporter.samples.keys.is_some() {
            inner.runtime.events().history().timeline.follow();
        }
        if self.follows_file
            && let Some(watch) = self.watch
        {
            inner.follow(watch).map_err(DriverError::Thread)?;
        }
        Ok(Limiter(inner))
    }
}
