//! Reads a `Limiter`'s policy, and turns it into the compiled rules and the [`Setup`] that its
//! runtime starts or reloads with.
//!
//! Nothing here changes the running limiter, so an invalid policy leaves the limiter as it was.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gabion_driver::size_tunables;
use gabion_lists as lookups;
use gabion_node::Tunables;
use gabion_rule::policy::{Policy, parse_file};
use gabion_rule::{DescriptorConfig, Matching, Rule, RuleConfig, RuleTable};
use gabion_support::files;

use super::policy::Rules;
use crate::cluster::Cluster;
use crate::config::rule_needing_ordinal;
use crate::runtime::{Error, Setup};
use crate::specs::TableSpecs;
use gabion_admit::exact::Timeout;

/// A policy that is ready to be activated.
pub(super) type Loaded = (Rules, Setup);
/// Reads a policy again from its origin, such as its file.
pub(super) type Loader = Arc<dyn Fn(&mut Settings) -> Result<Loaded, Error> + Send + Sync>;

/// Where a policy comes from.
pub(super) enum Source {
    /// YAML that the program has given.
    Text(String),
    /// A file, with its text from when it was read.
    File { path: PathBuf, text: String },
    /// The one rule of [`crate::Limiter::per_key`]. Its rate has yet to be parsed.
    PerKey { rate: String },
}

impl Source {
    pub(super) fn file(path: &Path) -> Result<Self, Error> {
        let bytes_max = gabion_rule::limits::MAX_DOCUMENT_BYTES as u64;
        let text =
            files::named(path, |name| files::text(name, bytes_max)).map_err(Error::Policy)?;
        let path = path.into();
        Ok(Source::File { path, text })
    }

    fn path(&self) -> Option<PathBuf> {
        match self {
            Source::File { path, .. } => Some(path.clone()),
            Source::Text(_) | Source::PerKey { .. } => None,
        }
    }

    /// What errors call the policy.
    fn name(&self) -> String {
        match self.path() {
            Some(path) => path.display().to_string(),
            None => "policy".to_owned(),
        }
    }

    fn policy(&self) -> Result<Policy, Error> {
        match self {
            Source::Text(text) | Source::File { text, .. } => {
                parse_file(&self.name(), text).map_err(invalid)
            }
            Source::PerKey { rate } => per_key_policy(rate),
        }
    }

    /// What reads the file again at a reload; `None` if the policy is not from a file.
    pub(super) fn loader(&self) -> Option<Loader> {
        let path = self.path()?;
        Some(Arc::new(move |settings| {
            settings.read(&Source::file(&path)?)
        }))
    }
}

fn per_key_policy(rate: &str) -> Result<Policy, Error> {
    let config = RuleConfig {
        name: "default".to_owned(),
        domain: Some("app".to_owned()),
        // Unlike `match: request`, this also counts the empty key.
        matching: Some(Matching::All),
        descriptors: vec![DescriptorConfig::new("key")],
        rate: Some(rate.parse().map_err(|error| invalid([error]))?),
        ..RuleConfig::default()
    };
    let (rule, notices) = config.build(&[]).map_err(invalid)?;
    Ok(Policy {
        rules: vec![rule],
        notices,
        ..Policy::default()
    })
}

/// The settings that apply to every policy of a limiter. A [`crate::Builder`] fills them, and so
/// does a proxy's [`crate::config::MemberConfig`].
#[derive(Default)]
pub(super) struct Settings {
    /// The domain that checks use. It may be left out if the policy has only one.
    pub(super) domain: Option<String>,
    /// The size of the counter table, in bytes.
    pub(super) memory: usize,
    /// This member's index in the cluster, which selects its share of a rule with `pace: strict`.
    pub(super) ordinal: Option<u32>,
    /// How long a request waits for the member that owns its key, under `pace: exact`.
    pub(super) exact_timeout: Timeout,
    /// The first `Setup` takes its sources of peers, and the gossip thread then keeps them.
    pub(super) cluster: Option<Cluster>,
    /// The files of the last valid policy.
    pub(super) watched: Vec<PathBuf>,
    /// Set during a proxy's reload if a rule file was invalid and keeps its last good text. It has
    /// the error, with which the reload is reported as refused.
    pub(super) refused_part: Option<String>,
}

fn invalid(errors: impl IntoIterator<Item: Display>) -> Error {
    let lines = errors.into_iter().map(|error| error.to_string());
    Error::Policy(Vec::from_iter(lines).join("\n"))
}

impl Settings {
    pub(super) fn read(&mut self, source: &Source) -> Result<Loaded, Error> {
        let policy = source.policy()?;
        for notice in &policy.notices {
            tracing::warn!(event = "config_warning", "{notice}");
        }
        let domain = self.domain_of(&policy.rules, source)?;
        let loaded = self.prepare(policy, domain)?;
        self.watched = Vec::from_iter(source.path());
        Ok(loaded)
    }

    /// Compiles a parsed policy, and sizes gossip for it.
    pub(super) fn prepare(&mut self, mut policy: Policy, domain: String) -> Result<Loaded, Error> {
        if let Some(Rule { name, .. }) = rule_needing_ordinal(&policy.rules, self.ordinal) {
            let problem = format!("rule {name} has pace: strict; set Builder::ordinal");
            return Err(Error::Policy(problem));
        }
        for rule in &mut policy.rules {
            // A strict pace divides the limit into shares, and this selects the member's share.
            rule.pace = rule.pace.at(self.ordinal);
            rule.apply_to_requests();
        }
        let table = RuleTable::with_attributes(policy.rules, &policy.attributes);
        let table = table.map_err(invalid)?.with_receiver(policy.receiver);
        let specs = TableSpecs::of(&table);
        let mut cluster = self.cluster.as_mut().map(Cluster::take_peers);
        if let Some(Cluster { tunables, .. }) = &mut cluster {
            // `max_cells` bounds the counts that gossip tracks. At its default it counts as unset,
            // and is derived from the table's size.
            let cells = Some(tunables.max_cells).filter(|n| *n != Tunables::default().max_cells);
            size_tunables(tunables, self.memory as u64, &specs.pump, cells);
        }
        // A lookup may need a feature that this build lacks, such as `lookup-url`.
        lookups::check_support(&table).map_err(Error::Policy)?;
        let rules = Rules {
            table: Arc::new(table),
            flags: policy.flags,
            domain,
            // Only a proxy needs the lists of attributes to read, and fills them in afterwards.
            needs: Arc::default(),
            plans: specs.table.iter().map(|spec| spec.plan).collect(),
        };
        let setup = Setup {
            specs,
            table_bytes: self.memory,
            cluster,
            keep_peers: true,
            exact_timeout: self.exact_timeout,
            notices: policy.notices.iter().map(ToString::to_string).collect(),
        };
        Ok((rules, setup))
    }

    /// The configured domain, or else the policy's only one.
    fn domain_of(&self, rules: &[Rule], source: &Source) -> Result<String, Error> {
        let domains = Vec::from_iter(BTreeSet::from_iter(rules.iter().map(|rule| &*rule.domain)));
        let problem = match (self.domain.as_deref(), &domains[..]) {
            (None, &[domain]) => return Ok(domain.to_owned()),
            (Some(domain), _) if domains.contains(&domain) => return Ok(domain.to_owned()),
            (_, []) => format!(
                "{}: there are no rules, and a limiter needs one",
                source.name()
            ),
            (Some(domain), _) => {
                let all = domains.join(", ");
                format!("no rule has the domain {domain}; set Builder::domain to one of: {all}")
            }
            (None, _) => format!("set Builder::domain to one of: {}", domains.join(", ")),
        };
        Err(Error::Policy(problem))
    }
}
