//! The directives of the `http` and `stream` levels, which together configure the whole instance.
//!
//! An invalid or repeated directive is rejected with its value and a fix. The files that
//! directives name are read here.
//!
//! `ffi::conf` calls `Settings::apply` for each directive as nginx parses it, and `ffi::build`
//! calls `Settings::finish` after the last one. `catalog` then builds the rules from the result.
//! Workers share the settings and only read them. Directives of a server or location are in
//! `level`.
//!
//! A *zone* is shared memory with counters. An *attribute* is a named value of a request, which the
//! rules of a rules file read. A *flag* turns rules on or off at runtime. A *notice* is a message
//! for the operator that does not stop nginx from starting.

mod attributes;
mod events;
mod exact;
mod kubernetes;
mod values;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;

use gabion::settings::{Missing, SETTINGS, Syntax, Tuning};
use gabion_discovery::PeerAddress;
use gabion_driver::{ClusterId, StateFile};
use gabion_observe::masking::Disclosure;
use gabion_observe::sampling::text::Formatter;
use gabion_rule::attributes::Attributes;
use gabion_rule::policy::FlagSpec;
use gabion_rule::{KeyHasher, Place, Rule, policy};
use gabion_support::files::{self, AdminToken};
use gabion_wire::KeyRing;

use crate::addresses::Addresses;
use crate::error::{ConfError, joined};
use crate::limits::{
    DESCRIPTOR_BYTES_DEFAULT, DESCRIPTOR_BYTES_MAX, KEY_BYTES_DEFAULT, RULES_FILE_BYTES_MAX,
};
use crate::words::RuleWords;
pub(crate) use exact::Exact;
pub use kubernetes::Kubernetes;
use kubernetes::is_kubernetes;
use values::{add, address, duration, number, one, peer, size_of, words};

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
    /// These are the `gabion_bind` directives, and have nothing to do with `bind`.
    pub binds: Vec<Bind>,
    /// Rules and domains in use, which determine whether attributes are needed.
    pub named: Named,
    /// Where gossip listens; without it the instance counts alone.
    pub bind: Option<SocketAddr>,
    /// Cluster the instance belongs to.
    pub cluster: Option<ClusterId>,
    /// Keys that sign frames.
    pub keys: Option<KeyRing>,
    /// The secret under which counter keys are hashed.
    pub key_secret: Option<[u8; 16]>,
    /// Default error budget of rules, in parts per million.
    pub error_budget_ppm: Option<u32>,
    /// The tuning of the gossip protocol, such as its intervals and capacities.
    pub tunables: gabion_node::Tunables,
    /// The addresses in `gabion_peers`.
    pub peers: Vec<SocketAddr>,
    /// The host names in `gabion_peers`.
    pub peer_names: Vec<PeerAddress>,
    /// `gabion_peers_file`.
    pub peers_file: Option<PathBuf>,
    /// `gabion_discovery_dns`.
    pub dns: Vec<PeerAddress>,
    /// `gabion_discovery_kubernetes` and related directives.
    pub kubernetes: Kubernetes,
    /// `gabion_discovery_self_addr`.
    pub self_addr: Option<SocketAddr>,
    /// `gabion_node_id_seed`.
    pub node_id_seed: Option<String>,
    /// `gabion_runtime_member_place`: this member's ordinal for strict pacing. Under `pace=strict`,
    /// each member has a fixed share of the limit, and this number says which.
    pub member_place: Option<u32>,
    /// `gabion_runtime_rng_seed`.
    pub rng_seed: Option<u64>,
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
    /// `gabion_state_file`, which keeps the counts across restarts, and how often it is saved.
    state_path: Option<PathBuf>,
    state_interval_ns: Option<u64>,
    /// The directives that were read and may appear only once.
    seen: BTreeSet<String>,
    /// Where notifications are posted.
    events: events::Directives,
    /// Which rules are `local`, and what replication must know of the others.
    pub(crate) sharing: zones::Sharing,
    /// The timeout and the needs of the rules that ask a key's owner for quota.
    pub(crate) exact: Exact,
    /// The `cost=` and `reserve=` of each rule, by the rule's name.
    pub(crate) costs: BTreeMap<String, crate::cost::Costs>,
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
            bind: None,
            cluster: None,
            keys: None,
            key_secret: None,
            error_budget_ppm: None,
            tunables: gabion_node::Tunables::default(),
            peers: Vec::new(),
            peer_names: Vec::new(),
            peers_file: None,
            dns: Vec::new(),
            kubernetes: Kubernetes::default(),
            self_addr: None,
            node_id_seed: None,
            member_place: None,
            rng_seed: None,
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
            state_path: None,
            state_interval_ns: None,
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
    exact::DIRECTIVE,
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
        // The directives that may appear more than once.
        let many = matches!(
            name,
            "gabion_limit_zone"
                | "gabion_limit_rule"
                | "gabion_peers"
                | "gabion_discovery_dns"
                | "gabion_discovery_namespace_allow"
                | "gabion_discovery_service_allow"
                | "gabion_flag"
                | "gabion_bind"
        );
        if !many {
            let is_first = self.seen.insert(name.to_owned());
            if !is_first {
                let why = "it was given already; keep one of the two, which serves http and stream";
                return Err(ConfError::new(name, args.join(" "), why));
            }
        }
        match name {
            "gabion_limit_zone" => self.zone(args),
            "gabion_limit_rule" => self.rule(args, place),
            "gabion_peers" => self.add_peers(args),
            "gabion_discovery_dns" => self.add_dns_names(args),
            "gabion_flag" => self.flag(args, place),
            "gabion_bind" => self.bind_key(args, place),
            exact::DIRECTIVE => self.exact.set_timeout(args),
            "gabion_gossip_cluster" | "gabion_node_id_seed" | "gabion_runtime_rng_seed" => {
                self.identity(name, one(name, args)?)
            }
            _ if is_kubernetes(name) => self.kubernetes(name, args),
            _ if name.ends_with("_file") => self.file(name, one(name, args)?),
            _ => self.single(name, one(name, args)?),
        }
    }

    fn add_peers(&mut self, args: &[&str]) -> Result<(), ConfError> {
        for peer in words("gabion_peers", args, peer)? {
            match peer.socket_addr() {
                Some(address) => add(&mut self.peers, [address]),
                None => add(&mut self.peer_names, [peer]),
            }
        }
        Ok(())
    }

    fn add_dns_names(&mut self, args: &[&str]) -> Result<(), ConfError> {
        add(&mut self.dns, words("gabion_discovery_dns", args, peer)?);
        Ok(())
    }

    /// Every entry of `gabion_peers`.
    pub(crate) fn listed_peers(&self) -> Vec<PeerAddress> {
        let addresses = self.peers.iter().copied().map(PeerAddress::from);
        addresses.chain(self.peer_names.clone()).collect()
    }

    /// Applies a directive that identifies the cluster or the member, or seeds its randomness.
    fn identity(&mut self, name: &str, text: &str) -> Result<(), ConfError> {
        let bad = |why: String| ConfError::new(name, text, why);
        match name {
            "gabion_gossip_cluster" => {
                let id = ClusterId::parse(text).map_err(|e| bad(e.to_string()))?;
                self.cluster = Some(id);
            }
            "gabion_runtime_rng_seed" => {
                self.rng_seed = Some(number(name, text, 0..=u64::MAX)?);
            }
            // What remains is `gabion_node_id_seed`.
            _ if text.is_empty() => {
                return Err(bad("it is empty; leave it out for a random node id".into()));
            }
            _ => self.node_id_seed = Some(text.to_owned()),
        }
        Ok(())
    }

    /// Applies a directive that names a file.
    fn file(&mut self, name: &str, path: &str) -> Result<(), ConfError> {
        let bad = |why: String| ConfError::new(name, path, why);
        match name {
            "gabion_auth_key_file" => {
                self.keys = Some(files::key_ring(path).map_err(bad)?);
                self.notices.extend(files::permission_notice(path));
            }
            "gabion_key_secret_file" => {
                self.key_secret = Some(files::key_secret(path).map_err(bad)?);
                self.notices.extend(files::permission_notice(path));
            }
            "gabion_state_file" if path.is_empty() || path.ends_with('/') => {
                return Err(bad(
                    "expected a file such as /var/lib/gabion/state, or off".into()
                ));
            }
            "gabion_state_file" if path == "off" => self.state_path = None,
            "gabion_state_file" => self.state_path = Some(path.into()),
            "gabion_admin_token_file" => {
                self.admin_token = Some(files::admin_token(path).map_err(bad)?);
            }
            "gabion_peers_file" => self.peers_file = Some(PathBuf::from(path)),
            _ => self.read_rules_file(path).map_err(bad)?,
        }
        Ok(())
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
        match name {
            "gabion_gossip_bind" => self.bind = Some(address(name, text)?),
            "gabion_discovery_self_addr" => self.self_addr = Some(address(name, text)?),
            "gabion_observe_values" => match Disclosure::from_word(text) {
                Some(disclosure) => self.formatter = disclosure.formatter(),
                None => return Err(ConfError::new(name, text, "write masked, shown or hashed")),
            },
            "gabion_state_interval" => {
                let interval_ns = duration(name, text, StateFile::INTERVALS_NS)
                    .map_err(|_| ConfError::new(name, text, "expected a time from 100ms to 24h"))?;
                self.state_interval_ns = Some(interval_ns);
            }
            "gabion_storage_max_descriptor_bytes" => {
                self.descriptor_bytes_max = size_of(name, text, bytes)?;
            }
            "gabion_runtime_member_place" => {
                let place = number(name, text, 0..=65_534)?;
                self.member_place = u32::try_from(place).ok();
            }
            "gabion_storage_max_key_bytes" => {
                self.key_bytes_max = size_of(name, text, bytes)?;
                self.notices.push(format!(
                    "\"{name}\" lets a client skip a rule by sending a longer value; remove it to \
                     count every value, which takes no extra memory"
                ));
            }
            _ => self.tune(name, text)?,
        }
        Ok(())
    }

    /// Applies a setting that nginx shares with gabiond.
    ///
    /// `SETTINGS` describes each one, and applies it to a `Tuning`. So the current values are
    /// copied into one, and back again afterwards.
    fn tune(&mut self, name: &str, text: &str) -> Result<(), ConfError> {
        // `gabion_gossip_fanout` is gabiond's `gossip.fanout`.
        let path = name.trim_start_matches("gabion_").replacen('_', ".", 1);
        let Some(setting) = SETTINGS.iter().find(|setting| setting.path == path) else {
            return Err(ConfError::new(
                name,
                text,
                "this version has no such directive",
            ));
        };
        let mut to = Tuning {
            tunables: self.tunables.clone(),
            error_budget_ppm: self.error_budget_ppm,
            max_cells: None,
            peers_max: self.kubernetes.peers_max,
        };
        // Some settings accept a word in place of a number.
        if !setting.apply_keyword(text, &mut to) {
            let parse = match setting.syntax {
                Syntax::Number => number,
                Syntax::Size => size_of,
                Syntax::Duration => duration,
            };
            let notice = setting.apply(parse(name, text, setting.range.clone())?, &mut to);
            if let Some(notice) = notice {
                self.notices.push(format!("\"{name}\" is {notice}"));
            }
        }
        to.tunables.max_cells = to.max_cells.unwrap_or(to.tunables.max_cells);
        self.tunables = to.tunables;
        self.error_budget_ppm = to.error_budget_ppm;
        self.kubernetes.peers_max = to.peers_max;
        Ok(())
    }

    /// Validates the settings as a whole, and adds notices for the operator.
    ///
    /// # Errors
    /// The directives contradict each other, or a required one is missing.
    pub fn finish(&mut self) -> Result<(), ConfError> {
        self.check_zones()?;
        self.events.check()?;
        if self.state_interval_ns.is_some() && self.state_file().is_none() {
            let notice = "gabion_state_interval has no effect with gabion_state_file off";
            self.notices.push(notice.to_owned());
        }
        self.notices
            .extend(self.state_file().and_then(|file| file.warning()));
        self.finish_kubernetes()?;
        let discovers =
            !self.listed_peers().is_empty() || !self.dns.is_empty() || self.peers_file.is_some();
        let Some(bind) = self.bind else {
            if discovers {
                let why = "peers are configured but gossip has no bind address; write \
                           gabion_gossip_bind 0.0.0.0:7946";
                return Err(ConfError::new("gabion_gossip_bind", "", why));
            }
            return Ok(());
        };
        // Gossip can run without any of these, so each that is missing gives only a notice.
        let sources = "gabion_peers, gabion_peers_file, gabion_discovery_dns or \
                       gabion_discovery_kubernetes";
        let missing = Missing {
            cluster_id: self.cluster.is_none().then_some("gabion_gossip_cluster"),
            peers: (!discovers && !self.kubernetes.is_on()).then_some(sources),
            has_keys: self.keys.is_some(),
            key_secret: self
                .key_secret
                .is_none()
                .then_some("gabion_key_secret_file"),
        };
        self.notices.extend(missing.notices(bind));
        Ok(())
    }

    /// `gabion_storage_max_cells`, if it is set.
    pub(crate) fn explicit_max_cells(&self) -> Option<u32> {
        let explicit = self.seen.contains("gabion_storage_max_cells");
        explicit.then_some(self.tunables.max_cells)
    }

    /// `gabion_state_file` or its default, with its interval.
    pub fn state_file(&self) -> Option<StateFile> {
        let file = if self.seen.contains("gabion_state_file") {
            StateFile::new(self.state_path.as_ref()?, None)
        } else {
            self.default_state_file.clone()?
        };
        Some(file.with_interval(self.state_interval_ns))
    }

    /// Whether one worker must run the driver, the library's background thread: for gossip, the
    /// state file or exact rules.
    pub fn needs_driver(&self) -> bool {
        self.bind.is_some() || self.state_file().is_some() || self.exact.is_asking()
    }

    /// Whether the shared memory for denied keys is needed. The admin API, gossip and bans read
    /// those keys, and queues use words of the same memory to pass changes between workers.
    pub(crate) fn lists_denials(&self, rules: &gabion_rule::RuleTable) -> bool {
        self.serves_admin || self.bind.is_some() || rules.any_bans() || rules.any_queues()
    }

    /// Whether one of the notices is logged as a warning.
    pub fn is_warning(&self, notice: &str) -> bool {
        self.warnings.contains(notice)
    }

    /// Whether two masters run side by side, in a binary upgrade.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.old_pid_file.get().is_some_and(|path| path.exists())
    }

    /// The cluster, or the default one.
    pub fn cluster(&self) -> ClusterId {
        match &self.cluster {
            Some(id) => id.clone(),
            None => gabion::cluster::default_id(),
        }
    }
}

/// The key hasher shared with the cluster; `None` without gossip or a configured secret.
pub fn shared_hasher(settings: &Settings) -> Option<KeyHasher> {
    if settings.key_secret.is_none() && settings.bind.is_none() {
        return None;
    }
    Some(gabion::cluster::hasher(
        &settings.cluster(),
        settings.key_secret,
    ))
}

#[cfg(test)]
mod tests;
