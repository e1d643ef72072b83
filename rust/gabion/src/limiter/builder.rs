//! Validates a limiter's configuration and starts it.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use gabion_admit::headers::RuleText;
use gabion_driver::{
    size_tunables, ClusterClock, DriverError, Persistence, StateFile, StateStatus,
};
use gabion_node::Tunables;
use gabion_rule::policy::{parse_file, Policy};
use gabion_rule::{Rule, RuleTable};
use gabion_table::{Table, TableError};

use super::{Inner, Limiter};
use crate::cluster::{key_secret, Cluster, Host, STANDALONE};
use crate::control::Registry;
use crate::specs::TableSpecs;
use crate::stats::RuleStats;

/// Why a limiter could not be built.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The policy is not valid. Each line names one problem.
    #[error("{0}")]
    Policy(String),
    /// The rules do not fit the memory.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The gossip thread did not start.
    #[error(transparent)]
    Cluster(#[from] DriverError),
    /// The system gave no random bytes for the key secret.
    #[error("no source of randomness: {0}")]
    Random(String),
    /// The state file's path names something else.
    #[error("{0}")]
    StateFile(String),
}

/// Prints the message, because `main` and `unwrap` show errors in this form.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

fn invalid(errors: impl IntoIterator<Item: Display>) -> Error {
    let lines = errors.into_iter().map(|error| error.to_string());
    Error::Policy(Vec::from_iter(lines).join("\n"))
}

/// The configuration of a [`Limiter`].
#[must_use]
pub struct Builder {
    /// Empty for a generated policy, whose positions mean nothing to the caller.
    file_name: String,
    policy: String,
    domain: Option<String>,
    memory: usize,
    ordinal: Option<u32>,
    cluster: Option<Cluster>,
    state_file: Option<StateFile>,
}

impl Builder {
    pub(super) fn new(file_name: String, policy: String) -> Self {
        Builder {
            file_name,
            policy,
            domain: None,
            memory: 16 << 20,
            ordinal: None,
            cluster: None,
            state_file: None,
        }
    }

    /// Starts from the policy of [`Limiter::per_key`]: one rule, called `default`.
    pub fn per_key(rate: &str) -> Self {
        let rate = serde_json::Value::from(rate);
        let rule = format!("name: default, domain: app, descriptors: [{{key: key}}], rate: {rate}");
        Self::new(String::new(), format!("limits: [{{{rule}}}]"))
    }

    /// Starts from a YAML or TOML policy file, which is read once.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let name = path.as_ref().display().to_string();
        let text = crate::files::text(&name, gabion_rule::limits::MAX_DOCUMENT_BYTES as u64);
        let text = text.map_err(|why| Error::Policy(format!("{name}: {why}")))?;
        Ok(Self::new(name, text))
    }

    /// Selects the domain whose rules are checked. Required if the policy has several.
    pub fn domain(mut self, domain: impl Into<String>) -> Self {
        self.domain = Some(domain.into());
        self
    }

    /// Sets the size of the counter table. The default is 16 MiB.
    pub fn memory(mut self, bytes: usize) -> Self {
        self.memory = bytes;
        self
    }

    /// Sets this member's unique ordinal, from 0. Required by `pace: strict`.
    pub fn ordinal(mut self, ordinal: u32) -> Self {
        self.ordinal = Some(ordinal);
        self
    }

    /// Shares counts with a cluster. Gossip runs on its own thread and needs no async runtime.
    pub fn cluster(mut self, cluster: Cluster) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// Keeps counts across restarts. [`Builder::build`] loads the file. It is saved every ten
    /// seconds, and by [`Limiter::shutdown`] or the drop of the last clone, which then blocks.
    pub fn state_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.state_file = Some(StateFile::new(path, None));
        self
    }

    /// Starts the limiter. A gossip address that is in use is logged and retried.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub fn build(self) -> Result<Limiter, Error> {
        let policy = self.read_policy()?;
        let domain = self.domain_of(&policy.rules)?;
        if let Some(problem) = self.state_file.as_ref().and_then(StateFile::warning) {
            return Err(Error::StateFile(problem));
        }
        let rules = RuleTable::with_attributes(policy.rules, &policy.attributes);
        let rules = rules.map_err(invalid)?.with_replayed_buckets();
        let specs = TableSpecs::of(&rules);
        let counters = Arc::new(Table::private(self.memory, &specs.table)?);
        let clock = Arc::new(ClusterClock::from_wall_clock());
        counters.mark_started(clock.now_ns());
        let registry = Arc::<Registry>::default();

        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|why| Error::Random(why.to_string()))?;
        let shared = self.cluster.as_ref().map(Cluster::hasher);
        let secret = key_secret(shared, self.state_file.as_ref(), random);
        let (hasher, standalone) = (secret.hasher(), self.cluster.is_none());
        let mut host = Host::new(&clock, &registry);
        let keep = |file| Persistence::new(file, secret, StateStatus::default(), standalone);
        host.persistence = self.state_file.map(keep);
        let state_file = host.persistence.as_ref().map(|p| p.status.clone());

        let mut driver = None;
        if !standalone || state_file.is_some() {
            let mut cluster = self.cluster.unwrap_or_else(|| Cluster::new(STANDALONE));
            let (tunables, table) = (&mut cluster.tunables, Arc::clone(&counters));
            let cells = Some(tunables.max_cells).filter(|n| *n != Tunables::default().max_cells);
            size_tunables(tunables, self.memory as u64, &specs.pump, cells);
            driver = Some(cluster.start_and_load(table, &specs, host)?.0);
        }
        Ok(Limiter(Arc::new(Inner {
            texts: rules.rules().iter().map(RuleText::new).collect(),
            stats: rules.rules().iter().map(|_| RuleStats::default()).collect(),
            switches: registry.board(&rules),
            flags: policy.flags,
            rules,
            domain,
            hasher,
            counters,
            clock,
            registry,
            driver,
            standalone,
            state_file,
            stopped: false.into(),
            unmatched_logged: false.into(),
            tally: Arc::default(),
            started: Instant::now(),
            next_warning: Default::default(),
            evictions_logged: Default::default(),
        })))
    }

    fn read_policy(&self) -> Result<Policy, Error> {
        let mut policy = match parse_file(&self.file_name, &self.policy) {
            Err(all) if self.file_name.is_empty() => Err(invalid(all.iter().map(|e| &e.message))),
            parsed => parsed.map_err(invalid),
        }?;
        for notice in &policy.notices {
            tracing::warn!("{notice}");
        }
        for Rule { name, pace, .. } in &mut policy.rules {
            if pace.members().is_some() && self.ordinal.is_none() {
                let problem = format!("rule {name} has pace: strict; set Builder::ordinal");
                return Err(Error::Policy(problem));
            }
            *pace = pace.at(self.ordinal);
        }
        Ok(policy)
    }

    fn domain_of(&self, rules: &[Rule]) -> Result<String, Error> {
        let domains = Vec::from_iter(BTreeSet::from_iter(rules.iter().map(|rule| &*rule.domain)));
        let problem = match (self.domain.as_deref(), &domains[..]) {
            (None, &[domain]) => return Ok(domain.to_owned()),
            (Some(domain), _) if domains.contains(&domain) => return Ok(domain.to_owned()),
            (_, []) => format!("{}: there are no rules", self.file_name),
            _ => format!("set Builder::domain to one of: {}", domains.join(", ")),
        };
        Err(Error::Policy(problem))
    }
}
