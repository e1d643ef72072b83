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
use gabion_rule::{Rule, RuleTable};
use gabion_support::files;

use super::policy::Rules;
use crate::cluster::Cluster;
use crate::runtime::{Error, Setup};
use crate::specs::TableSpecs;
use gabion_admit::exact::Timeout;

/// A policy that is ready to be activated.
pub(super) type Loaded = (Rules, Setup);
/// Reads a policy again from its origin, such as its file.
pub(super) type Loader = Arc<dyn Fn(&mut Settings) -> Result<Loaded, Error> + Send + Sync>;

/// The text of a policy.
pub(super) struct Source {
    /// What errors call the policy. It is empty for a generated policy, as that of `per_key`, whose
    /// positions mean nothing to the caller.
    pub(super) name: String,
    pub(super) text: String,
    pub(super) path: Option<PathBuf>,
}

impl Source {
    pub(super) fn text(text: String) -> Self {
        Source {
            name: "policy".into(),
            text,
            path: None,
        }
    }

    pub(super) fn file(path: &Path) -> Result<Self, Error> {
        let bytes_max = gabion_rule::limits::MAX_DOCUMENT_BYTES as u64;
        let text =
            files::named(path, |name| files::text(name, bytes_max)).map_err(Error::Policy)?;
        Ok(Source {
            name: path.display().to_string(),
            text,
            path: Some(path.into()),
        })
    }

    /// What reads the file again at a reload; `None` if the policy is not from a file.
    pub(super) fn loader(&self) -> Option<Loader> {
        let path = self.path.clone()?;
        Some(Arc::new(move |settings| {
            settings.read(&Source::file(&path)?)
        }))
    }
}

/// The settings that apply to every policy of a limiter.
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
        let policy = match parse_file(&source.name, &source.text) {
            Err(all) if source.name.is_empty() => Err(invalid(all.iter().map(|e| &e.message))),
            parsed => parsed.map_err(invalid),
        }?;
        for notice in &policy.notices {
            tracing::warn!(event = "config_warning", "{notice}");
        }
        let domain = self.domain_of(&policy.rules, source)?;
        let loaded = self.prepare(policy, domain)?;
        self.watched = Vec::from_iter(source.path.clone());
        Ok(loaded)
    }

    /// Compiles a parsed policy, and sizes gossip for it.
    pub(super) fn prepare(&mut self, mut policy: Policy, domain: String) -> Result<Loaded, Error> {
        for Rule { name, pace, .. } in &mut policy.rules {
            // Only a strict pace has a number of members. It divides the limit into that many
            // shares, and `at` gives the rule this member's share.
            if pace.members().is_some() && self.ordinal.is_none() {
                let problem = format!("rule {name} has pace: strict; set Builder::ordinal");
                return Err(Error::Policy(problem));
            }
            *pace = pace.at(self.ordinal);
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
                source.name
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
