//! A proxy's settings, in the keys of gabiond's configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gabion_driver::StateFile;
use gabion_rule::internal::price::Price;
use gabion_rule::policy::{MapReader, Policy, Problems};
use gabion_rule::{Rule, RuleTable};

use crate::cluster::{Cluster, STANDALONE};
use crate::config::{self, Discovery, Gossip};
use crate::exact::Timeout;
use crate::internal::http::Needs;
use crate::internal::masking::Disclosure;
use crate::internal::member::{is_of_gossip, StartupSettings, Storage};
use crate::limiter::settings::{Loaded, Settings};
use crate::runtime::{Counters, Error};
use crate::settings::Tuning;

/// A validated policy, with the settings of the member that enforces it.
pub struct Config {
    policy: Policy,
    needs: Arc<BTreeMap<String, Needs>>,
    pub(super) gossip: Option<Gossip>,
    pub(super) state_file: Option<StateFile>,
    pub(super) disclosure: Disclosure,
    table_bytes: u64,
    tuning: Tuning,
    exact_timeout: Timeout,
    ordinal: Option<u32>,
    /// What the operator should know.
    pub notices: Vec<String>,
    /// The files whose changes call for a reload.
    pub watched: Vec<PathBuf>,
}

/// What a running member cannot change, and its sources of peers.
pub(crate) struct Started {
    fixed: StartupSettings,
    discovery: Option<Discovery>,
}

impl Config {
    /// Reads its keys from a larger document. The result means nothing if there are `problems`.
    pub fn read(map: &mut MapReader<'_, '_>, problems: &Problems) -> Self {
        if map.node("limits").or(map.node("rules_file")).is_none() {
            map.problem(
                "limits",
                "this key is required, unless there is a rules_file",
            );
        }
        let (mut policy, mut watched) = config::policy(map, Path::new(""), problems);
        let mut notices = Vec::from_iter(policy.notices.drain(..).map(|each| each.to_string()));
        if policy.rules.is_empty() {
            notices.push("there are no rules, so every request is admitted".into());
        }
        let Storage {
            table_bytes,
            state_file,
            tuning,
        } = Storage::read(map, Path::new(""), &mut notices, |_, _| {});
        let mut ordinal = None;
        if let Some(mut runtime) = map.map("runtime") {
            ordinal = config::ordinal(&mut runtime);
            runtime.finish();
        }
        let mut disclosure = None;
        if let Some(mut observe) = map.map("observe") {
            disclosure = observe
                .word("values", &Disclosure::WORDS)
                .and_then(Disclosure::from_word);
            observe.finish();
        }
        config::check_ordinal(&policy.rules, ordinal, map);
        let discovery = config::discovery(map, tuning.peers_max);
        let gossip = config::gossip(map, discovery, &mut notices, &mut watched);
        if let Some(ppm) = gossip.as_ref().and_then(|gossip| gossip.error_budget_ppm) {
            for rule in &mut policy.rules {
                policy
                    .attributes
                    .extensions(rule)
                    .inherit_error_budget(rule, ppm);
            }
        }
        let timeout = Timeout::default();
        let config = Config {
            needs: needs(&policy).into(),
            policy,
            gossip,
            state_file,
            disclosure: disclosure.unwrap_or_default(),
            table_bytes,
            tuning,
            exact_timeout: config::exact_timeout(map, timeout.min_ns).unwrap_or(timeout),
            ordinal,
            notices,
            watched,
        };
        if problems.is_empty() {
            match config.check() {
                Ok(()) => {}
                Err(Error::Table(why)) => map.problem("storage", format!("table_bytes: {why}")),
                Err(why) => map.problem("limits", why.to_string()),
            }
        }
        config
    }

    /// Each domain, with the names of the attributes that its rules read.
    pub fn domains(&self) -> impl Iterator<Item = (&str, &[String])> {
        self.needs
            .iter()
            .map(|(domain, needs)| (&**domain, &*needs.attributes))
    }

    /// Whether its counts can outlive the process.
    pub fn keeps_counts(&self) -> bool {
        self.gossip.is_some() || self.state_file.is_some()
    }

    fn settings(&self) -> Settings {
        Settings {
            memory: usize::try_from(self.table_bytes).unwrap_or(usize::MAX),
            ordinal: self.ordinal,
            exact_timeout: self.exact_timeout,
            ..Settings::default()
        }
    }

    fn check(&self) -> Result<(), Error> {
        let (_, setup) = self
            .settings()
            .prepare(self.policy.clone(), String::new())?;
        match &*setup.specs.table {
            [] => Ok(()),
            specs => Ok(Counters::validate(setup.table_bytes, specs)?),
        }
    }

    pub(super) fn started(&self) -> Started {
        let fixed = StartupSettings::new(self.gossip.as_ref(), self.state_file.as_ref())
            .with("observe.values", format!("{:?}", self.disclosure));
        let discovery = self.gossip.as_ref().map(|gossip| gossip.discovery.clone());
        Started { fixed, discovery }
    }

    /// Logs the notices, among them the settings that differ from those `started` with.
    pub(super) fn load(mut self, started: &mut Started) -> Result<Loaded, Error> {
        let mut settings = self.settings();
        let next = self.started();
        let changed = started.fixed.differences(&next.fixed);
        if !changed.is_empty() {
            let names = changed.join(", ");
            self.notices.push(format!(
                "changed, but in effect only after a restart: {names}"
            ));
        }
        for notice in &self.notices {
            tracing::warn!(event = "config_warning", "{notice}");
        }
        settings.cluster = match (self.gossip, &started.discovery) {
            (Some(gossip), Some(_)) if !changed.iter().any(|name| is_of_gossip(name)) => {
                Some(gossip.into_cluster(true))
            }
            (_, None) if self.state_file.is_some() => Some(Cluster::new(STANDALONE)),
            _ => None,
        };
        if let (Some(cluster), Some(cells)) = (&mut settings.cluster, self.tuning.max_cells) {
            cluster.tunables.max_cells = cells;
        }
        let (mut rules, mut setup) = settings.prepare(self.policy, String::new())?;
        rules.needs = self.needs;
        setup.notices = self.notices;
        if started.discovery.is_some() && setup.cluster.is_some() {
            setup.keep_peers = started.discovery == next.discovery;
            started.discovery = next.discovery;
        }
        Ok((rules, setup))
    }

    /// Each rule, with whether it reserves.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn rules(&self) -> Vec<(&Rule, bool)> {
        let rules = self.policy.rules.iter();
        rules
            .map(|rule| (rule, self.policy.attributes.extensions(rule).reserve))
            .collect()
    }

    /// The raw attributes that a rule's price needs before a request is admitted.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn priced_on_arrival(&self, rule: &Rule) -> Vec<String> {
        let extensions = self.policy.attributes.extensions(rule);
        let price = Price::on_arrival(rule, extensions).into_iter();
        price
            .flat_map(|(_, own)| own.names())
            .flat_map(|name| self.policy.attributes.sources_of(name))
            .collect()
    }

    /// Adds the domains of `older` that it lacks.
    ///
    /// # Errors
    /// The two declare a flag or an attribute differently, or their rules do not fit in the table.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn with_domains_of(mut self, mut older: Self) -> Result<Self, String> {
        older
            .policy
            .rules
            .retain(|rule| !self.needs.contains_key(&rule.domain));
        // The options of the newer rules must prevail over those that `older` has for their names.
        let newer = self.policy.attributes.clone();
        let conflicts = config::join(&mut self.policy, older.policy);
        if !conflicts.is_empty() {
            return Err(conflicts.join("; "));
        }
        for rule in &self.policy.rules {
            if self.needs.contains_key(&rule.domain) {
                let own = newer.extensions(rule).clone();
                self.policy
                    .attributes
                    .set_extensions(&rule.domain, &rule.name, own);
            }
        }
        self.needs = needs(&self.policy).into();
        self.watched.append(&mut older.watched);
        self.check().map_err(|why| why.to_string())?;
        Ok(self)
    }
}

fn needs(policy: &Policy) -> BTreeMap<String, Needs> {
    let mut domains = BTreeMap::<&str, Vec<Rule>>::new();
    for rule in &policy.rules {
        domains.entry(&rule.domain).or_default().push(rule.clone());
    }
    let mut needs = BTreeMap::new();
    for (domain, rules) in domains {
        if let Ok(table) = RuleTable::with_attributes(rules, &policy.attributes) {
            needs.insert(domain.to_owned(), Needs::of(&table));
        }
    }
    needs
}
