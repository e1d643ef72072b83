//! Validates a limiter's configuration and starts it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use gabion_admit::headers::RuleText;
use gabion_driver::{size_tunables, ClusterClock, DriverError};
use gabion_node::Tunables;
use gabion_rule::policy::parse_file;
use gabion_rule::{KeyHasher, Rule, RuleTable};
use gabion_table::{Table, TableError};

use super::{Inner, Limiter};
use crate::cluster::{Cluster, Host};
use crate::control::Registry;
use crate::specs::TableSpecs;
use crate::stats::RuleStats;

/// Why a limiter could not be built.
#[derive(Debug, thiserror::Error)]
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
}

fn invalid(errors: Vec<impl Display>) -> Error {
    Error::Policy(
        errors
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n"),
    )
}

/// The configuration of a [`Limiter`].
#[must_use]
pub struct Builder {
    file_name: String,
    policy: String,
    domain: Option<String>,
    memory: usize,
    ordinal: Option<u32>,
    cluster: Option<Cluster>,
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
        }
    }

    /// Starts from the policy of [`Limiter::per_key`]: one rule, called `default`.
    pub fn per_key(rate: &str) -> Self {
        let rate = serde_json::Value::from(rate);
        let rule = format!("name: default, domain: app, descriptors: [{{key: key}}], rate: {rate}");
        Limiter::builder(format!("limits: [{{{rule}}}]"))
    }

    /// Starts from a YAML or TOML policy file, which is read once.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let name = path.as_ref().display().to_string();
        let text =
            std::fs::read_to_string(path).map_err(|why| Error::Policy(format!("{name}: {why}")))?;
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

    /// Starts the limiter. A gossip address that is in use is logged and retried.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub fn build(self) -> Result<Limiter, Error> {
        let mut policy = parse_file(&self.file_name, &self.policy).map_err(invalid)?;
        policy
            .notices
            .iter()
            .for_each(|notice| tracing::warn!("{notice}"));
        let domain = self.domain_of(&policy.rules)?;
        for rule in &mut policy.rules {
            if rule.pace.members().is_some() && self.ordinal.is_none() {
                let name = &rule.name;
                return Err(Error::Policy(format!(
                    "rule {name} has pace: strict; set Builder::ordinal"
                )));
            }
            rule.pace = rule.pace.at(self.ordinal);
        }
        let rules = RuleTable::with_attributes(policy.rules, &policy.attributes);
        let rules = rules.map_err(invalid)?.with_replayed_buckets();
        let specs = TableSpecs::of(&rules);
        let counters = Arc::new(Table::private(self.memory, &specs.table)?);
        let (clock, registry) = (
            Arc::new(ClusterClock::from_wall_clock()),
            Arc::<Registry>::default(),
        );
        let (hasher, driver) = match self.cluster {
            Some(mut cluster) => {
                let cells = Some(cluster.tunables.max_cells)
                    .filter(|cells| *cells != Tunables::default().max_cells);
                size_tunables(
                    &mut cluster.tunables,
                    self.memory as u64,
                    &specs.pump,
                    cells,
                );
                let (hasher, host) = (cluster.hasher(), Host::new(&clock, &registry));
                (
                    hasher,
                    Some(cluster.start(Arc::clone(&counters), &specs, host)?.0),
                )
            }
            None => {
                let mut secret = [0; 16];
                getrandom::fill(&mut secret).map_err(|why| Error::Random(why.to_string()))?;
                (KeyHasher::new(secret), None)
            }
        };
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
            tally: Arc::default(),
            started: Instant::now(),
            next_warning: Default::default(),
            evictions_logged: Default::default(),
        })))
    }

    fn domain_of(&self, rules: &[Rule]) -> Result<String, Error> {
        let domains = Vec::from_iter(BTreeSet::from_iter(rules.iter().map(|rule| &*rule.domain)));
        let problem = match (self.domain.as_deref(), &domains[..]) {
            (None, &[domain]) => return Ok(domain.to_owned()),
            (Some(domain), _) if domains.contains(&domain) => return Ok(domain.to_owned()),
            (_, []) => "there are no rules".to_owned(),
            _ => format!("set Builder::domain to one of: {}", domains.join(", ")),
        };
        Err(Error::Policy(format!("{}: {problem}", self.file_name)))
    }
}
