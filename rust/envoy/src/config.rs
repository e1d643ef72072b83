//! Reads and checks the YAML, or JSON, that Envoy passes for a filter and for a route.
//!
//! A filter's text has a policy, the member's settings, and the defaults for each [`Route`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::Arc;

use gabion::config::values::{ADDRESS_ADVICE, SecretFile, parse_address};
use gabion::config::{ResponseHeaders, RuleFiles, not_one_of};
use gabion::http_request::Field;
use gabion::proxy;
use gabion_driver::StateFile;
use gabion_rule::on_off::is_off;
use gabion_rule::policy::values::OneOrMany;
use gabion_rule::policy::yaml::{self, Node, Value};
use gabion_rule::policy::{MapReader, PolicyError, Problems};
use gabion_support::files::AdminToken;

use crate::admin::Admin;
use crate::costs::{self, Costs, Prices};
use crate::source::{Purpose, Source};
use crate::{command_line, ffi};

/// The keys that concern only their own filter, and are part of neither the policy nor the member's
/// settings.
const OWN_KEYS: [&str; 9] = [
    "owner",
    "domain",
    "bind",
    "hits",
    "estimate",
    "cost",
    "costs",
    "reject_status",
    "response_headers",
];

const NO_PEER: &str = "before Envoy 1.40, peer is the same as remote_address; set \
                       use_remote_address: true, or clients can choose it";
const NO_DOMAIN: &str = "the rules_file has no rule yet; set domain, or this filter will not \
                         apply its later rules if other filters bring domains too";
const NO_RESERVE: &str = "cost and estimate apply only to rules with reserve: true, and this \
                          filter brings none";
/// The keys that make up a policy.
const POLICY_KEYS: [&str; 4] = ["limits", "flags", "attributes", "rules_file"];

/// Where each attribute is found.
#[derive(Default)]
pub(crate) struct Bindings(Vec<(String, Source)>);

impl Bindings {
    /// There are few, and most differ in length, so a scan is the fastest search.
    #[inline]
    pub(crate) fn get(&self, name: &str) -> Option<&Source> {
        let (_, source) = self.0.iter().find(|(bound, _)| bound == name)?;
        Some(source)
    }

    fn contains_key(&self, name: &str) -> bool {
        self.get(name).is_some()
    }
}

/// How requests are described and answered. A route's settings replace those of its filter.
#[derive(Default)]
pub(crate) struct Route {
    /// The domain whose rules apply. `None` means that it is not set, and `Some(None)`, which is
    /// written `off`, turns limiting off.
    pub(crate) domain: Option<Option<String>>,
    /// The filter names no domain, so `domain` is the only one in its policy, or is empty if the
    /// policy has no rules.
    pub(crate) is_implied: bool,
    /// Where in a request each attribute is found.
    pub(crate) bind: Arc<Bindings>,
    /// Where a request's cost is found, for all rules. `hits` is charged on arrival. A rule with
    /// `reserve: true` instead holds `estimate`, and is charged `cost` when the request ends.
    pub(crate) prices: Prices,
    /// Overrides `prices` for single rules.
    pub(crate) costs: Option<Arc<Costs>>,
    /// The HTTP status of a denial.
    pub(crate) reject_status: Option<u16>,
    /// Which responses get rate-limit headers, and which families of headers they get.
    pub(crate) headers: Option<ResponseHeaders>,
}

/// A filter's configuration. Filters with one name share a member, and the fingerprints tell that
/// member what an update has changed. They do not cover the contents of a `rules_file`.
pub(crate) struct Config {
    /// The member's settings, and the policy.
    pub(crate) member: proxy::Config,
    pub(crate) admin: Option<Admin>,
    /// The names under `owner`, which say whose rules these are. A filter replaces only filters of
    /// its own owner. The operator declares that, because Envoy does not name the filter's
    /// listener. A filter has several names while its owner is renamed.
    pub(crate) owners: BTreeSet<String>,
    pub(crate) route: Arc<Route>,
    /// The texts of the rule files that it was parsed with.
    pub(crate) files: RuleFiles,
    /// Whether it has a `rules_file`.
    pub(crate) has_file: bool,
    /// A hash of the policy and the member's settings, that is of everything but `OWN_KEYS`.
    pub(crate) fingerprint: u64,
    /// A hash of the member's settings alone.
    pub(crate) settings_fingerprint: u64,
    /// A hash of everything but the policy, and so also of the bindings.
    pub(crate) non_policy_fingerprint: u64,
}

/// Parses `text` as a YAML map and passes it to `read`. The error has one line for each problem.
fn parse<T>(
    name: &str,
    text: &[u8],
    read: impl FnOnce(&Node, MapReader<'_, '_>, &Problems) -> T,
) -> Result<T, String> {
    let root = yaml::parse_bytes(name, text).map_err(lines)?;
    let problems = Problems::new(name);
    if let Some(map) = MapReader::new(&root, "", &problems) {
        let config = read(&root, map, &problems);
        if problems.is_empty() {
            return Ok(config);
        }
    }
    Err(lines(problems.into_errors()))
}

/// The state file of the member `name`, if its filters name none. The bootstrap file tells the
/// Envoys of one machine apart.
fn default_state_file(name: &str) -> StateFile {
    let bootstrap = command_line::bootstrap_file();
    let sources = Vec::from_iter(bootstrap.iter().map(Path::new));
    gabion::config::default_state_file("envoy", name, &sources)
}

fn lines(errors: Vec<PolicyError>) -> String {
    Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n")
}

impl Route {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        parse("filter_config of a route", text, |_, mut map, problems| {
            let route = Self::read(&mut map, problems);
            map.finish();
            route
        })
    }

    /// The attributes that the proxy supplies: those that are bound to anything but `off`.
    fn supplied(&self) -> BTreeSet<String> {
        let supplied = self.bind.0.iter().filter(|(_, source)| !source.is_off());
        supplied.map(|(name, _)| name.clone()).collect()
    }

    fn read(map: &mut MapReader<'_, '_>, problems: &Problems) -> Self {
        let mut bind = BTreeMap::new();
        // `map` reports a value that is not a map. The entries are then read from the node itself.
        let entries = map.map("bind").and(map.node("bind")).and_then(Node::as_map);
        for entry in entries.unwrap_or_default() {
            let path = format!("bind.{}", entry.key);
            if let Some(source) = Source::parse(&entry.value, &path, Purpose::Attribute, problems) {
                bind.insert(entry.key.clone(), source);
            }
        }
        Route {
            bind: Arc::new(Bindings(bind.into_iter().collect())),
            is_implied: false,
            prices: Prices::read(map, problems),
            costs: Costs::read(map, problems).map(Arc::new),
            domain: map.text("domain").map(unless_off),
            reject_status: map
                .u64_in("reject_status", 400..=599)
                .and_then(|n| n.try_into().ok()),
            headers: map
                .has("response_headers")
                .then(|| map.value("response_headers").unwrap_or_default()),
        }
    }
}

impl Config {
    /// Reads a new filter's text.
    pub(crate) fn parse(name: &str, text: &[u8]) -> Result<Self, String> {
        if text.trim_ascii().is_empty() {
            return Err(format!(
                "filter_config of {name} is missing or empty; it needs limits or a rules_file"
            ));
        }
        parse(&origin(name), text, |root, mut map, problems| {
            // The token is read only to reject a file that is unusable.
            map.value::<SecretFile<AdminToken>>("admin_token_file");
            Self::read(name, root, map, problems, RuleFiles::new())
        })
    }

    /// Reads an accepted text with other rule files. That needs no admin token, since the admin API
    /// reads the token itself.
    pub(crate) fn reread(name: &str, text: &[u8], files: RuleFiles) -> Result<Self, String> {
        parse(&origin(name), text, |root, map, problems| {
            Self::read(name, root, map, problems, files)
        })
    }

    /// Reads the member's settings from an accepted text, with the key files as they are now.
    pub(crate) fn settings(name: &str, text: &[u8]) -> Result<proxy::Config, String> {
        parse(&origin(name), text, |_, mut map, _| {
            proxy::Config::read_settings(&mut map, Some(default_state_file(name)))
        })
    }

    fn read(
        name: &str,
        root: &Node,
        mut map: MapReader<'_, '_>,
        problems: &Problems,
        mut files: RuleFiles,
    ) -> Self {
        let mut member = proxy::Config::read_settings(&mut map, Some(default_state_file(name)));
        // Drop the notices about the settings. Each reload gets those afresh from
        // `Config::settings`, since a key file's permissions can change.
        member.notices.clear();
        member.read_policy(&mut map, problems, &mut files);
        let mut route = Route::read(&mut map, problems);
        // `domain` may be left out if there is no choice. Without rules, `concat` gives "".
        let domains = Vec::from_iter(member.domains().map(|(name, _)| name));
        if route.domain.is_none() && domains.len() <= 1 {
            route.domain = Some(Some(domains.concat()));
            route.is_implied = true;
        }
        let OneOrMany(owners) = map.value("owner").unwrap_or_default();
        let mut config = Config {
            member,
            admin: admin(&mut map),
            owners: BTreeSet::from_iter(owners),
            route: Arc::new(route),
            files,
            has_file: map.has("rules_file"),
            fingerprint: fingerprint(root, &OWN_KEYS),
            settings_fingerprint: fingerprint(root, &[&OWN_KEYS[..], &POLICY_KEYS].concat()),
            non_policy_fingerprint: fingerprint(root, &POLICY_KEYS),
        };
        // These checks compare the parts, so they run only if every part was read. The policies of
        // a member's filters are joined, and `set_supplied` keeps an attribute that another policy
        // derives from replacing one that this filter binds.
        if problems.is_empty() {
            config.member.set_supplied(config.route.supplied());
            config.check_domains(&map);
            config.check_costs(&map);
        }
        // This reports every key that nothing has read.
        map.finish();
        config
    }

    /// Checks the cost settings against the rules. Envoy configures routes separately, so only the
    /// filter's own settings can be checked.
    fn check_costs(&mut self, map: &MapReader<'_, '_>) {
        let rules = self.member.rules();
        let costs = self.route.costs.as_deref();
        if let Some(costs) = costs {
            costs.check(&rules, map);
        }
        let domain = self.route.domain.as_ref().and_then(Option::as_ref);
        // Each rule comes with whether it has `reserve: true`.
        let of_domain = rules
            .iter()
            .filter(|(rule, _)| Some(&rule.domain) == domain);
        // A price that is needed to admit a request cannot depend on its response.
        for (rule, _) in of_domain.clone() {
            for name in self.member.priced_on_arrival(rule) {
                let source = self.route.bind.get(&name);
                if source.is_some_and(Source::is_of_response) {
                    let text = format!(
                        "rule {} reads {name} before there is a response; use it in a cost, \
                         beside an estimate that does not need it",
                        rule.name
                    );
                    map.problem("bind", text);
                }
            }
        }
        let prices = &self.route.prices;
        // Warn of a constant cost that can never fit a rule's limit. `holds` is `reserve: true`.
        let warnings =
            of_domain.filter_map(|(rule, holds)| costs::warning(rule, *holds, costs, prices));
        let mut warnings = Vec::from_iter(warnings);
        let is_unused = !rules.is_empty() && rules.iter().all(|(_, reserves)| !reserves);
        if is_unused && (prices.cost.is_some() || prices.estimate.is_some()) {
            warnings.push(NO_RESERVE.to_owned());
        }
        self.member.notices.extend(warnings);
    }

    /// Checks that the filter's default domain exists, and that the attributes of the rules are
    /// bound.
    ///
    /// An attribute without a value would switch its rules off, so a missing binding is an error in
    /// the default domain. In another domain it is only a warning, because the binding may be on a
    /// route, which Envoy configures separately.
    fn check_domains(&mut self, map: &MapReader<'_, '_>) {
        let names = Vec::from_iter(self.member.domains().map(|(name, _)| name));
        match (&self.route.domain, &names[..]) {
            (None, _) => map.problem(
                "domain",
                format!(
                    "this key is required; write off, or one of: {}",
                    names.join(", ")
                ),
            ),
            // Without rules any name is accepted, since a rule file may bring its domain later.
            (Some(Some(name)), [_, ..]) if !names.contains(&&**name) => {
                map.problem("domain", not_one_of(name, &names))
            }
            _ => {}
        }
        let mut notices = Vec::new();
        if self.has_file && self.route.is_implied && names.is_empty() {
            notices.push(NO_DOMAIN.to_owned());
        }
        let default_domain = self.route.domain.as_ref().and_then(Option::as_deref);
        for (domain, attributes) in self.member.domains() {
            for name in attributes {
                // A standard attribute, such as the path, needs no binding.
                if Field::named(name).is_some() || self.route.bind.contains_key(name) {
                    continue;
                }
                let text = format!(
                    "the rules of {domain} read {name}, which is not bound; write bind: {{{name}: \
                     {{header: NAME}}}}, or {{{name}: off}} if only routes bind it. An \
                     attribute that the policy derives needs match: request"
                );
                if default_domain == Some(domain) {
                    map.problem("bind", text);
                } else {
                    notices.push(text);
                }
            }
        }
        // `peer` is the address at the other end of the connection. An older Envoy cannot give it,
        // so the client's address is used, which may come from `x-forwarded-for`.
        let reads_peer = self
            .member
            .domains()
            .any(|(_, names)| names.iter().any(|name| name == "peer"));
        let is_guessed = !ffi::knows_peer() && !self.route.bind.contains_key("peer");
        if is_guessed && reads_peer {
            notices.push(NO_PEER.to_owned());
        }
        self.member.notices.extend(notices);
    }
}

/// What errors give as the place of a filter's text.
fn origin(name: &str) -> String {
    format!("filter_config of {name}")
}

fn unless_off(name: &str) -> Option<String> {
    if is_off(name) {
        return None;
    }
    Some(name.to_owned())
}

fn admin(map: &mut MapReader<'_, '_>) -> Option<Admin> {
    let token_file = map.value("admin_token_file");
    let text = map.text("admin_bind")?;
    if is_off(text) {
        return None;
    }
    let Some(bind) = parse_address(text) else {
        map.problem("admin_bind", format!("`{text}` is {ADDRESS_ADVICE}"));
        return None;
    };
    Some(Admin { bind, token_file })
}

/// A hash that ignores layout, the order of keys, and the keys in `except`.
fn fingerprint(node: &Node, except: &[&str]) -> u64 {
    let mut hasher = DefaultHasher::new();
    match &node.value {
        Value::Null => {}
        Value::Text(text) => text.hash(&mut hasher),
        Value::List(items) => {
            for item in items {
                fingerprint(item, &[]).hash(&mut hasher);
            }
        }
        Value::Map(entries) => {
            let kept = entries
                .iter()
                .filter(|entry| !except.contains(&&*entry.key));
            let hashed = kept.map(|entry| (&entry.key, fingerprint(&entry.value, &[])));
            BTreeMap::from_iter(hashed).hash(&mut hasher);
        }
    }
    hasher.finish()
}
