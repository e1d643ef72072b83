//! The directives of the `http` and `stream` levels, which together configure the whole instance.

mod attributes;
mod events;
mod exact;
mod member;
mod values;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::OnceLock;

use gabion::config::{MemberConfig, Seeds};
use gabion_driver::StateFile;
use gabion_observe::sampling::text::Formatter;
use gabion_rule::attributes::Attributes;
use gabion_rule::policy::FlagSpec;
use gabion_rule::policy::yaml::Node;
use gabion_rule::{KeyHasher, Place, Rule, policy};
use gabion_support::files::{self, AdminToken};

use crate::config::addresses::Addresses;
use crate::config::error::{ConfError, joined};
use crate::config::words::RuleWords;
use crate::limits::{
    DESCRIPTOR_BYTES_DEFAULT, DESCRIPTOR_BYTES_MAX, KEY_BYTES_DEFAULT, RULES_FILE_BYTES_MAX,
};
pub(crate) use exact::Exact;
use values::{one, size_of};

/// One `gabion_limit_zone`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneWords {
    /// Name.
    pub name: String,
    /// Size of the shared memory in bytes.
    pub bytes: u64,
}

/// One `gabion_bind`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bind {
    /// The attribute's name.
    pub key: String,
    /// The nginx template.
    pub template: String,
    /// Where it was written.
    pub place: Place,
}

/// The rule and domain names that levels refer to, collected while parsing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Named {
    /// `gabion_domain`.
    pub domains: BTreeSet<String>,
    /// `gabion_limit`.
    pub rules: BTreeSet<String>,
}

/// The settings of one configuration.
#[derive(Debug)]
pub struct Settings {
    /// In the order of the file; the first is the default.
    pub zones: Vec<ZoneWords>,
    /// In the order of the file.
    pub rules: Vec<RuleWords>,
    /// Rules of `gabion_rules_file`.
    pub file_rules: Vec<Rule>,
    /// The section `events` of the rules file.
    pub(crate) file_receiver: Option<gabion_rule::receiver::Receiver>,
    /// Flags declared by `gabion_flag` or in the rules file.
    pub flags: Vec<FlagSpec>,
    /// Attributes derived in the rules file.
    pub attributes: Attributes,
    /// Where attributes come from, in the order of the file.
    ///
    /// These are the `gabion_bind` directives.
    pub binds: Vec<Bind>,
    /// Rules and domains in use, which determine whether attributes are needed.
    pub named: Named,
    /// The settings that every adapter has.
    pub member: MemberConfig,
    /// `gabion_node_id_seed` and `gabion_runtime_rng_seed`.
    pub seeds: Seeds,
    /// The directives from which `member` and `seeds` are deserialized.
    tree: Node,
    /// The gossip protocol's intervals and capacities, once they are sized for the zones.
    pub tunables: gabion_node::Tunables,
    /// How to reach Kubernetes' API server. `finish` sets it only if that discovery will run.
    pub(crate) kubernetes: Option<gabion_discovery::kubernetes::Environment>,
    /// Longest value that is counted, bytes.
    pub key_bytes_max: u64,
    /// Longest descriptors of one request, bytes.
    pub descriptor_bytes_max: u64,
    /// Notices for the operator.
    pub notices: Vec<String>,
    /// `gabion_admin_token_file`.
    pub admin_token: Option<AdminToken>,
    /// Whether a location has `gabion_admin`.
    pub serves_admin: bool,
    /// Whether a location serves metrics.
    pub serves_metrics: bool,
    /// Shows keys, or hashes them for `gabion_observe_values`. All workers inherit its secret.
    pub(crate) formatter: Formatter,
    /// Whether `http` has a variable `$remote_address`. If so, it supplies the attribute of that
    /// name in place of the default.
    pub(crate) defines_remote_address: bool,
    /// Which variables and keys may hold a client address that a proxy has forwarded.
    pub(crate) addresses: Addresses,
    /// The state file, unless `gabion_state_file` is given.
    pub(crate) default_state_file: Option<StateFile>,
    /// The directives that were read and may appear only once.
    seen: BTreeSet<String>,
    /// Where notifications are posted.
    events: events::Directives,
    /// Which rules are `local`, and what replication must know of the others.
    pub(crate) sharing: zones::Sharing,
    /// The timeout and the needs of the rules that ask a key's owner for quota.
    pub(crate) exact: Exact,
    /// The `cost=` and `reserve=` of each rule, by the rule's name.
    pub(crate) costs: BTreeMap<String, crate::config::cost::Costs>,
    /// The notices to log as warnings: those about a rule that probably never matches.
    warnings: BTreeSet<String>,
    /// Where the old master keeps its process id during a binary upgrade.
    pub(crate) old_pid_file: OnceLock<PathBuf>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            zones: Vec::new(),
            rules: Vec::new(),
            file_rules: Vec::new(),
            file_receiver: None,
            flags: Vec::new(),
            attributes: Attributes::default(),
            binds: Vec::new(),
            named: Named::default(),
            member: MemberConfig::default(),
            seeds: Seeds::default(),
            tree: member::empty_tree(),
            tunables: gabion_node::Tunables::default(),
            kubernetes: None,
            key_bytes_max: KEY_BYTES_DEFAULT,
            descriptor_bytes_max: DESCRIPTOR_BYTES_DEFAULT,
            notices: Vec::new(),
            admin_token: None,
            serves_admin: false,
            serves_metrics: false,
            formatter: Formatter::new(true),
            defines_remote_address: false,
            addresses: Addresses::default(),
            default_state_file: None,
            events: events::Directives::default(),
            seen: BTreeSet::new(),
            warnings: BTreeSet::new(),
            sharing: zones::Sharing::default(),
            exact: Exact::default(),
            costs: BTreeMap::new(),
            old_pid_file: OnceLock::new(),
        }
    }
}

/// The directives that [`Settings::apply`] accepts, for nginx's command table.
pub const DIRECTIVES: [&str; 37] = [
    "gabion_limit_zone",
    "gabion_limit_rule",
    "gabion_rules_file",
    "gabion_flag",
    "gabion_bind",
    "gabion_peers",
    "gabion_peers_file",
    "gabion_gossip_bind",
    "gabion_gossip_cluster",
    "gabion_gossip_fanout",
    "gabion_gossip_target_err_bps",
    "gabion_gossip_min_emit_interval",
    "gabion_gossip_heartbeat_interval",
    "gabion_gossip_packets_per_second",
    "gabion_auth_key_file",
    "gabion_key_secret_file",
    "gabion_discovery_dns",
    "gabion_discovery_self_addr",
    "gabion_discovery_kubernetes",
    "gabion_discovery_gossip_port",
    "gabion_discovery_namespace_allow",
    "gabion_discovery_service_allow",
    "gabion_storage_max_cells",
    "gabion_storage_peer_capacity",
    "gabion_storage_max_descriptor_bytes",
    "gabion_storage_max_key_bytes",
    "gabion_runtime_rng_seed",
    "gabion_node_id_seed",
    "gabion_runtime_member_place",
    "gabion_admin_token_file",
    events::CA_FILE,
    events::TOKEN_FILE,
    events::URL,
    member::EXACT_TIMEOUT,
    "gabion_observe_values",
    "gabion_state_file",
    "gabion_state_interval",
];

impl Settings {
    /// Applies one directive.
    ///
    /// # Errors
    /// The directive is invalid or repeated.
    pub fn apply(&mut self, name: &str, args: &[&str], place: Place) -> Result<(), ConfError> {
        // These check for repeats themselves, since the error below would print a URL that can hold
        // a secret.
        if matches!(name, events::URL | events::TOKEN_FILE | events::CA_FILE) {
            return self.events.apply(name, args);
        }
        let shared = member::shared(name);
        let may_repeat = shared.is_some_and(|shared| shared.is_list)
            || matches!(
                name,
                "gabion_limit_zone" | "gabion_limit_rule" | "gabion_flag" | "gabion_bind"
            );
        if !may_repeat {
            let is_first = self.seen.insert(name.to_owned());
            if !is_first {
                let why = "it was given already; keep one of the two, which serves http and stream";
                return Err(ConfError::new(name, args.join(" "), why));
            }
        }
        if let Some(shared) = shared {
            return self.apply_shared(shared, args);
        }
        match name {
            "gabion_limit_zone" => self.zone(args),
            "gabion_limit_rule" => self.rule(args, place),
            "gabion_flag" => self.flag(args, place),
            "gabion_bind" => self.bind_key(args, place),
            member::EXACT_TIMEOUT => self.apply_exact_timeout(args),
            _ => self.single(name, one(name, args)?),
        }
    }

    fn read_rules_file(&mut self, path: &str) -> Result<(), String> {
        let text = files::text(path, RULES_FILE_BYTES_MAX)?;
        let read = policy::parse_file(path, &text).map_err(|errors| joined(errors.iter()))?;
        let errors = gabion_lists::check_paths(&read.attributes);
        if !errors.is_empty() {
            return Err(joined(errors.iter()));
        }
        for notice in &read.notices {
            self.notices.push(notice.to_string());
            if notice.is_warning() {
                self.warnings.insert(notice.to_string());
            }
        }
        for flag in read.flags {
            self.declare(flag)?;
        }
        self.attributes = read.attributes;
        self.file_receiver = read.receiver;
        self.file_rules = read.rules;
        Ok(())
    }

    /// Applies any other directive with one value.
    fn single(&mut self, name: &str, text: &str) -> Result<(), ConfError> {
        let bytes = 1..=DESCRIPTOR_BYTES_MAX;
        let invalid = |why: String| ConfError::new(name, text, why);
        match name {
            "gabion_rules_file" => self.read_rules_file(text).map_err(invalid)?,
            "gabion_admin_token_file" => {
                self.admin_token = Some(files::admin_token(text).map_err(invalid)?);
            }
            "gabion_storage_max_descriptor_bytes" => {
                self.descriptor_bytes_max = size_of(name, text, bytes)?;
            }
            "gabion_storage_max_key_bytes" => {
                self.key_bytes_max = size_of(name, text, bytes)?;
                self.notices.push(format!(
                    "\"{name}\" lets a client skip a rule by sending a longer value; remove it to \
                     count every value, which takes no extra memory"
                ));
            }
            _ => return Err(invalid("this version has no such directive".to_owned())),
        }
        Ok(())
    }

    /// Validates the settings as a whole, and adds notices for the operator.
    ///
    /// # Errors
    /// The directives contradict each other, or a required one is missing.
    pub fn finish(&mut self) -> Result<(), ConfError> {
        self.check_zones()?;
        self.events.check()?;
        self.finish_shared()
    }

    /// Whether one worker must run the driver, the library's background thread: for gossip, the
    /// state file or exact rules.
    pub(crate) fn needs_driver(&self) -> bool {
        self.gossip_bind().is_some() || self.state_file().is_some() || self.exact.is_asking()
    }

    /// Whether the shared memory for denied keys is needed. The admin API, gossip and bans read
    /// those keys, and queues use words of the same memory to pass changes between workers.
    pub(crate) fn lists_denials(&self, rules: &gabion_rule::RuleTable) -> bool {
        self.serves_admin || self.gossip_bind().is_some() || rules.any_bans() || rules.any_queues()
    }

    /// Whether one of the notices is logged as a warning.
    pub(crate) fn is_warning(&self, notice: &str) -> bool {
        self.warnings.contains(notice)
    }

    /// Whether two masters run side by side, in a binary upgrade.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.old_pid_file.get().is_some_and(|path| path.exists())
    }
}

/// The key hasher shared with the cluster; `None` without gossip or a configured secret.
pub(crate) fn shared_hasher(settings: &Settings) -> Option<KeyHasher> {
    let gossip = &settings.member.gossip;
    if !settings.has_key_secret() && gossip.bind.is_none() {
        return None;
    }
    Some(gabion::cluster::hasher(
        &gossip.cluster(),
        gossip.key_secret(),
    ))
}

#[cfg(test)]
mod tests;
