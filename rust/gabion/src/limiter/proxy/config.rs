//! Reads and validates the configuration of a limiter inside a proxy. It has the keys of gabiond's
//! configuration file.
//!
//! The configuration has two parts, which can be read separately: the settings of the cluster
//! member, such as gossip and storage, and the policy, which has the rules. Several filters of a
//! proxy can share one member. The proxy then reads each filter's policy once, and joins them under
//! one set of settings (see `joining`).
//!
//! Reading validates that the rules fit the counter table, but allocates no table, so it does not
//! affect a running member. `load` turns the result into what the runtime starts or reloads with.

mod joining;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gabion_driver::StateFile;
use gabion_lists as lookups;
use gabion_observe::masking::Disclosure;
use gabion_rule::lists::followed;
use gabion_rule::policy::{MapReader, Policy, Problems};
use gabion_rule::price::Price;
use gabion_rule::{Rule, RuleTable};

use super::footprint::Footprint;
use crate::cluster::{Cluster, STANDALONE};
use crate::config::{
    self, Discovery, ExactTimeout, Gossip, MemberConfig, RuleFiles, StartupSettings, is_of_gossip,
};
use crate::http_request::Needs;
use crate::limiter::settings::{Loaded, Settings};
use crate::runtime::{Counters, Error};
use gabion_admit::exact::Timeout;

const NO_RULES: &str = "there are no rules, so every request is admitted";

/// A validated policy, with the settings of the member that enforces it.
pub struct Config {
    policy: Policy,
    /// For each domain (group of rules), the attributes that must be read from a request.
    needs: Arc<BTreeMap<String, Needs>>,
    /// What the policy uses of the counter table, flags and attributes that joined policies share.
    footprint: Footprint,
    pub(super) gossip: Option<Gossip>,
    pub(super) state_file: Option<StateFile>,
    /// Whether the values in keys are masked, shown or hashed in logs and pages.
    pub(super) disclosure: Disclosure,
    /// Why a part of this configuration was refused, if it was. See `Config::refuse_part`.
    pub(super) refused_part: Option<String>,
    /// The settings as they are written.
    member: MemberConfig,
    /// How long a request waits for the member that owns its key, under `pace: exact`.
    exact_timeout: Timeout,
    /// Warnings for the operator, about settings that are valid but doubtful.
    pub notices: Vec<String>,
    /// The files whose changes call for a reload.
    pub watched: Vec<PathBuf>,
}

/// What a reload compares its configuration with: the settings that a running member cannot change,
/// and its current sources of peers.
pub(crate) struct Started {
    fixed: StartupSettings,
    /// `None` if the member started without gossip.
    discovery: Option<Discovery>,
}

impl Config {
    /// Reads its keys from a larger document. The result means nothing if there are `problems`.
    pub fn read(map: &mut MapReader<'_, '_>, problems: &Problems) -> Self {
        let mut config = Self::read_settings(map, None);
        config.read_policy(map, problems, &mut RuleFiles::new());
        config
    }

    /// Reads the member's settings and the key files that they name, but no policy.
    pub fn read_settings(
        map: &mut MapReader<'_, '_>,
        default_state_file: Option<StateFile>,
    ) -> Self {
        let member: Option<MemberConfig> = map.fields();
        if let Some(member) = &member {
            member.check(map);
        }
        let member = member.unwrap_or_default();
        let base = Path::new("");
        let observe: Observe = map.value("observe").unwrap_or_default();
        Config {
            policy: Policy::default(),
            needs: Arc::default(),
            footprint: Footprint::default(),
            gossip: member.to_gossip(),
            state_file: member.storage.state_file(base, default_state_file.as_ref()),
            disclosure: observe.values,
            refused_part: None,
            exact_timeout: ExactTimeout::read(map, Timeout::default().min_ns),
            notices: member.notices(base),
            watched: Vec::from_iter(member.watched_file()),
            member,
        }
    }

    /// Reads the policy. It opens only the rule files that `texts` lacks, and adds them to `texts`.
    pub fn read_policy(
        &mut self,
        map: &mut MapReader<'_, '_>,
        problems: &Problems,
        texts: &mut RuleFiles,
    ) {
        if map.node("limits").or(map.node("rules_file")).is_none() {
            map.problem(
                "limits",
                "this key is required, unless there is a rules_file",
            );
        }
        let (mut policy, watched) = config::policy_with(map, Path::new(""), problems, texts);
        let mut notices = Vec::from_iter(policy.notices.drain(..).map(|notice| notice.to_string()));
        if policy.rules.is_empty() {
            notices.push(NO_RULES.into());
        }
        // The policy's notices and files go before those of the settings.
        self.notices.splice(..0, notices);
        self.watched.splice(..0, watched);
        // Settings with an error are incomplete, and may well name an ordinal.
        if problems.is_empty() {
            self.member.check_ordinal(&policy.rules, map);
        }
        // The member's error budget is the default for each rule that sets none.
        if let Some(ppm) = self
            .gossip
            .as_ref()
            .and_then(|gossip| gossip.error_budget_ppm)
        {
            for rule in &mut policy.rules {
                rule.inherit_error_budget(ppm);
            }
        }
        self.needs = needs(&policy).into();
        self.policy = policy;
        // A policy with errors is incomplete, so compiling it would only add misleading errors.
        if problems.is_empty() {
            match self.check() {
                Ok((rules, setup)) => {
                    self.footprint = Footprint::new(&self.policy, &rules.table, &setup);
                }
                Err(Error::Table(why)) => map.problem("storage", format!("table_bytes: {why}")),
                Err(why) => map.problem("limits", why.to_string()),
            }
        }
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

    /// Checks that it would not start the quotas in its state file again.
    ///
    /// # Errors
    /// The file has quotas under another counter secret. The text says what to do.
    pub fn check_counter_secret(&self) -> Result<(), String> {
        config::check_counter_secret(self.gossip.as_ref(), self.state_file.as_ref())
    }

    fn settings(&self) -> Settings {
        Settings {
            memory: usize::try_from(self.member.storage.table_bytes).unwrap_or(usize::MAX),
            ordinal: self.member.runtime.member_place,
            exact_timeout: self.exact_timeout,
            ..Settings::default()
        }
    }

    /// Compiles the policy, and checks that its counters fit the table's size.
    pub(super) fn check(&self) -> Result<Loaded, Error> {
        let (rules, setup) = self
            .settings()
            .prepare(self.policy.clone(), String::new())?;
        if !setup.specs.table.is_empty() {
            Counters::validate(setup.table_bytes, &setup.specs.table)?;
        }
        Ok((rules, setup))
    }

    /// Reads the files of its lookups, which are the lists by which a policy maps one value to
    /// another. Returns what is wrong or doubtful in them.
    ///
    /// # Errors
    /// A file gives no entries, and has no saved copy.
    pub fn check_lookups(&self) -> Result<Vec<String>, String> {
        let (rules, _) = self.check().map_err(|why| why.to_string())?;
        lookups::check_usable(&rules.table, None, None)?;
        Ok(lookups::problems(&rules.table))
    }

    /// Whether a lookup follows a file or a URL.
    pub(super) fn follows_lists(&self) -> bool {
        followed(&self.policy.attributes).next().is_some()
    }

    pub(super) fn started(&self) -> Started {
        let fixed = StartupSettings::new(self.gossip.as_ref(), self.state_file.as_ref())
            .with("observe.values", format!("{:?}", self.disclosure));
        let discovery = self.gossip.as_ref().map(|gossip| gossip.discovery.clone());
        Started { fixed, discovery }
    }

    /// Prepares a start or a reload. Logs the notices, among them the settings that differ from
    /// those that the member `started` with and need a restart.
    pub(super) fn load(mut self, started: &mut Started) -> Result<Loaded, Error> {
        let mut settings = self.settings();
        let next = self.started();
        let changed = started.fixed.differences(&next.fixed);
        // A proxy's next start serves whatever its state file has, so this is the time to refuse.
        if changed.iter().any(|name| is_of_gossip(name)) {
            self.check_counter_secret().map_err(Error::StateFile)?;
        }
        if !changed.is_empty() {
            let names = changed.join(", ");
            self.notices.push(format!(
                "changed, but in effect only after a restart: {names}"
            ));
        }
        for notice in &self.notices {
            tracing::warn!(event = "config_warning", "{notice}");
        }
        // A running cluster takes new keys, tunables and peers, unless a gossip setting that needs
        // a restart has changed too. A member that started without gossip still needs that thread
        // for a state file, with an address that is never bound. `None` leaves the thread as it is.
        settings.cluster = match (self.gossip, &started.discovery) {
            (Some(gossip), Some(_)) if !changed.iter().any(|name| is_of_gossip(name)) => {
                Some(gossip.into_cluster(true))
            }
            (_, None) if self.state_file.is_some() => Some(Cluster::new(STANDALONE)),
            _ => None,
        };
        if let (Some(cluster), Some(cells)) = (&mut settings.cluster, self.member.storage.max_cells)
        {
            cluster.tunables.max_cells = cells;
        }
        // There is no default domain, since each of a proxy's requests names its own.
        let (mut rules, mut setup) = settings.prepare(self.policy, String::new())?;
        rules.needs = self.needs;
        setup.notices = self.notices;
        // The gossip thread goes on with its sources of peers, unless their settings have changed.
        if started.discovery.is_some() && setup.cluster.is_some() {
            setup.keep_peers = started.discovery == next.discovery;
            started.discovery = next.discovery;
        }
        Ok((rules, setup))
    }

    /// Each rule, with whether it reserves: whether it holds an estimate until the real cost is
    /// known.
    pub fn rules(&self) -> Vec<(&Rule, bool)> {
        let rules = self.policy.rules.iter();
        rules.map(|rule| (rule, rule.reserve)).collect()
    }

    /// Whether it has the same rules for a domain as `other`.
    pub fn has_rules_like(&self, other: &Self, domain: &str) -> bool {
        let [ours, other] = [&self.policy, &other.policy].map(|policy| {
            let rules = policy.rules.iter().filter(|rule| rule.domain == domain);
            Vec::from_iter(rules)
        });
        ours == other
    }

    /// The attributes from which a rule computes its hits or its estimate, before the request is
    /// admitted. An attribute that the policy derives is replaced by its inputs from the request.
    pub fn priced_on_arrival(&self, rule: &Rule) -> Vec<String> {
        let price = Price::on_arrival(rule).into_iter();
        price
            .flat_map(|(_, price)| price.names())
            .flat_map(|name| self.policy.attributes.sources_of(name))
            .collect()
    }

    /// Has the reload be reported as refused, although this configuration applies. The proxy uses
    /// that if one rule file is invalid and keeps its last good rules, while other changes apply.
    pub fn refuse_part(&mut self, why: String) {
        self.refused_part = Some(why);
    }

    /// What this configuration uses of the resources that all policies of a member share. It was
    /// computed when the policy was read.
    pub fn footprint(&self) -> &Footprint {
        &self.footprint
    }

    /// Names the attributes that this policy's filter reads from the request itself. When policies
    /// are joined, another policy's derived attribute of the same name does not replace them.
    pub fn set_supplied(&mut self, names: BTreeSet<String>) {
        self.footprint.supplied = names;
    }
}

/// The section `observe`.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Observe {
    values: Disclosure,
}

/// The attributes that each domain reads. Invalid rules are left for `Config::check` to report.
fn needs(policy: &Policy) -> BTreeMap<String, Needs> {
    let mut domains = BTreeMap::<&str, Vec<Rule>>::new();
    for rule in &policy.rules {
        domains.entry(&rule.domain).or_default().push(rule.clone());
    }
    let mut needs = BTreeMap::new();
    for (domain, mut rules) in domains {
        rules.iter_mut().for_each(Rule::apply_to_requests);
        if let Ok(table) = RuleTable::with_attributes(rules, &policy.attributes) {
            needs.insert(domain.to_owned(), Needs::of(&table));
        }
    }
    needs
}
