//! The rules of a replay, the attributes that they read, and what a log cannot show about them.
//!
//! A [`Policy`] comes from a configuration file, or from a [`OneRule`] that options such as
//! `--rate` describe. The latter is written as YAML and parsed, so it is validated like any rule.

use std::collections::BTreeSet;
use std::path::Path;

use gabion_lists::{Sources, load_once};
use gabion_pipeline::Rules;
use gabion_rule::attributes::{Attributes, Derivation};
use gabion_rule::policy::parse_limits;
use gabion_rule::price::{Kind, Price};
use gabion_rule::{
    FlagIdx, KeyHasher, Matching, Mode, Pace, Rule, RuleIdx, RuleTable, Share, own_limits, queue,
};
use serde_json::json;

use super::log::{Binding, ClientFrom, is_address, is_forwarded, nginx_variable};
use crate::config::{Config, Variables, WARNING, lines};

/// The option of `client_address` that trusts the networks in which balancers usually are.
pub(super) const PRIVATE_PROXIES: &str =
    r#"trusted_proxies: ["preset:private", "preset:loopback"]"#;

/// The rules of one domain, as a single limiter enforces them.
pub(super) struct Policy {
    /// The rules as they are replayed, compiled for matching. See `Policy::new`.
    pub(super) table: RuleTable,
    /// The attributes that the rules read from the log, in the order in which a record has them.
    /// `status` is the last, if it is read.
    pub(super) attributes: Vec<String>,
    /// The names in each descriptor that a proxy would send. The replay builds such descriptors for
    /// the rules without `match: request`.
    pub(super) descriptors: Vec<Vec<Vec<u8>>>,
    /// The warnings about the configuration and its lookups.
    pub(super) warnings: Vec<String>,
    pub(super) bindings: Vec<Binding>,
    /// The rules as they were configured.
    pub(super) written: Vec<Rule>,
    /// Hashes keys under a constant secret, since no other member sees them.
    hasher: KeyHasher,
}

/// A rule that is given by options.
#[derive(Clone)]
pub(super) struct OneRule<'o> {
    /// The attributes of `--key`.
    pub(super) keys: &'o [String],
    pub(super) bindings: &'o [Binding],
    /// Whether the log's fields are named for nginx's variables, so that a suggested configuration
    /// can use those names.
    pub(super) has_nginx_names: bool,
    pub(super) rate: String,
    pub(super) burst: Option<u32>,
}

/// Text as a YAML value.
pub(super) fn scalar(text: &str) -> String {
    if text.split('-').all(is_plain_word) {
        text.to_owned()
    } else {
        json!(text).to_string()
    }
}

fn is_plain_word(word: &str) -> bool {
    !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_alphanumeric() || "_./".contains(c))
}

/// Words an error about a rule's `key` in terms of the option that gave it.
fn option_error(key: &str, message: &str) -> String {
    let Some(option) = ["rate", "burst"]
        .into_iter()
        .find(|name| key.ends_with(name))
    else {
        return message.to_owned();
    };
    match message.split_once("; write window") {
        // The parser advises a `window`, for which the command has no option.
        Some((problem, _)) => format!("--{option}: {problem}; add --burst"),
        None => format!("--{option}: {message}"),
    }
}

impl OneRule<'_> {
    /// The item of `limits`, counting by `keys`.
    pub(super) fn item<'k>(&self, keys: impl Iterator<Item = &'k str>) -> String {
        let keys = Vec::from_iter(keys.map(|key| format!("{{key: {}}}", scalar(key))));
        let burst = self.burst.map(|burst| format!("  burst: {burst}\n"));
        format!(
            "- name: per_client\n  domain: edge\n  match: request\n  descriptors: [{}]\n  \
             rate: {}\n{}",
            keys.join(", "),
            scalar(&self.rate),
            burst.unwrap_or_default()
        )
    }

    /// Whether the client's address is read from `X-Forwarded-For`.
    pub(super) fn is_behind_proxy(&self) -> bool {
        self.bindings
            .iter()
            .any(|binding| is_address(&binding.attribute) && is_forwarded(&binding.field))
    }

    fn binds_client_ip(&self) -> bool {
        self.bindings
            .iter()
            .any(|binding| binding.attribute == "client_ip")
    }

    /// A policy that derives `client_ip` with these options of `client_address`, if any are given.
    fn yaml(&self, client_address: Option<&str>) -> String {
        let attributes = match client_address {
            Some(options) if self.keys.iter().any(|key| key == "client_ip") => {
                format!("attributes:\n  client_ip: {{client_address: {{{options}}}}}\n")
            }
            _ => String::new(),
        };
        let rule = self.item(self.keys.iter().map(String::as_str));
        format!("{attributes}limits:\n{rule}")
    }

    /// The rule as a policy that every adapter (nginx, Envoy or gabiond) can enforce.
    ///
    /// `client_address` derives the client from the connection's address, which it expects in the
    /// attribute `peer`. Envoy sends that address as `remote_address`, so the policy says so. If
    /// `--bind` has taken `client_ip` from some other field, it stays a raw attribute.
    pub(super) fn shared_yaml(&self) -> String {
        if self.is_behind_proxy() {
            self.yaml(Some(&format!("peer: remote_address, {PRIVATE_PROXIES}")))
        } else if self.binds_client_ip() {
            self.yaml(None)
        } else {
            self.yaml(Some("peer: remote_address"))
        }
    }

    /// The rate and burst as options of `gabion_limit_rule`.
    pub(super) fn nginx_options(&self) -> String {
        let burst = self.burst.map(|burst| format!(" burst={burst}"));
        format!("rate={}{}", self.rate, burst.unwrap_or_default())
    }

    /// Enforcing directives for the `http` context.
    pub(super) fn nginx(&self) -> String {
        let keys = self
            .keys
            .iter()
            .map(|key| format!("{key}:{}", nginx_variable(key, self.bindings)));
        let has_bound_key = self
            .bindings
            .iter()
            .any(|binding| self.keys.contains(&binding.attribute));
        let hint = if has_bound_key {
            "# Check that the key has the value that was logged. Behind a proxy, $remote_addr\n\
             # needs set_real_ip_from.\n"
        } else {
            ""
        };
        format!(
            "{hint}gabion_limit_zone zone=gabion:16m;\ngabion_limit_rule per_client {} {};\n\
             gabion_limit per_client;\n",
            Vec::from_iter(keys).join(" "),
            self.nginx_options()
        )
    }

    /// The policy to replay. It derives `client_ip` with the default options, unless `--bind` names
    /// a field for it.
    pub(super) fn policy(&self) -> Result<Policy, String> {
        let yaml = self.yaml((!self.binds_client_ip()).then_some(""));
        let policy = parse_limits("", &yaml).map_err(|errors| {
            lines(
                errors
                    .iter()
                    .map(|error| option_error(&error.key, &error.message)),
            )
        })?;
        Policy::new(policy.rules, &policy.attributes)
    }
}

impl Policy {
    /// Loads the rules of one domain from a configuration, with their lookups.
    pub(super) fn load(path: &Path, domain: Option<&str>) -> Result<Self, String> {
        let mut variables = Variables::of_process();
        // Rules with `pace: strict` divide their limit among members, and do not load unless this
        // member has an ordinal.
        variables.set("GABION_RUNTIME_MEMBER_PLACE", "0");
        let loaded = Config::load(path, &variables);
        let config = loaded.map_err(|error| error.to_string())?;
        let mut rules = config.rules.rules().to_vec();
        let domains = BTreeSet::from_iter(rules.iter().map(|rule| rule.domain.clone()));
        rules.retain(|rule| domain.is_none_or(|domain| rule.domain == domain));
        if domains.is_empty() {
            return Err(format!("{}: there are no rules to replay", path.display()));
        }
        if rules.is_empty() || (domain.is_none() && domains.len() > 1) {
            let path = path.display();
            let domains = Vec::from_iter(domains).join(", ");
            return Err(format!("{path}: choose with --domain one of: {domains}"));
        }
        let mut policy = Self::new(rules, config.rules.attributes().attributes())?;
        let mut of_lookups = Vec::new();
        for loaded in load_once(&policy.table, Sources::All) {
            of_lookups.extend(loaded?.warnings);
        }
        let warnings = config
            .notices
            .iter()
            .filter_map(|n| n.strip_prefix(WARNING));
        policy.warnings = warnings.map(str::to_owned).chain(of_lookups).collect();
        Ok(policy)
    }

    /// Compiles the rules for a single limiter that counts every key. So it drops `pace`, which
    /// says how members share a limit, and `cardinality`, which caps a rule's number of counters.
    fn new(mut written: Vec<Rule>, derived: &Attributes) -> Result<Self, String> {
        written.iter_mut().for_each(Rule::apply_to_requests);
        let mut rules = written.clone();
        for rule in &mut rules {
            rule.keep_local_by_default();
            rule.pace = Pace::Fast;
            rule.cardinality = None;
        }
        let table = RuleTable::with_attributes(rules, derived).map_err(lines)?;
        let mut names = BTreeSet::from_iter(table.sources().iter());
        let descriptors = gabion::http_request::descriptors(written.iter());
        names.extend(descriptors.iter().flatten().map(|key| &key[..]));
        // `status` goes last, so that the request without its response is a prefix of the record.
        // Only rules with `charge` read it, to count the responses with certain statuses.
        names.remove(&b"status"[..]);
        let names = names.into_iter().map(String::from_utf8_lossy);
        let mut attributes = Vec::from_iter(names.map(String::from));
        if written.iter().any(|rule| rule.charge.is_some()) {
            attributes.push("status".to_owned());
        }
        Ok(Self {
            table,
            attributes,
            descriptors,
            warnings: Vec::new(),
            bindings: Vec::new(),
            written,
            hasher: KeyHasher::derived_from_cluster("replay"),
        })
    }

    /// The position of an attribute in a record.
    pub(super) fn position_of(&self, attribute: &str) -> Option<usize> {
        self.attributes.iter().position(|name| name == attribute)
    }

    /// Who finds the client behind proxies: the policy if it trusts any, and otherwise the log.
    pub(super) fn client_from(&self) -> ClientFrom {
        for attribute in self.table.attributes().attributes().iter() {
            if let Derivation::ClientAddress {
                trusted_proxies, ..
            } = &attribute.derivation
                && !trusted_proxies.entries().is_empty()
            {
                return ClientFrom::Policy;
            }
        }
        ClientFrom::Log
    }

    /// The raw attributes that a rule depends on.
    ///
    /// They come from its key, its conditions, the choice of its tier (a limit for one class of
    /// clients), its `limit_from`, the attribute by which its flag is rolled out, and its `charge`.
    pub(super) fn inputs(&self, rule: &Rule) -> BTreeSet<String> {
        let conditions = rule.only_if.iter().chain(&rule.except_if);
        let clauses = conditions.flat_map(|alternative| &alternative.clauses);
        let names = rule
            .descriptors
            .iter()
            .map(|part| &part.key[..])
            .chain(clauses.map(|clause| &clause.key[..]))
            .chain(rule.tiers.iter().map(|tiers| tiers.by()))
            .chain(own_limits::limit_from(rule))
            .chain(rule.calendar_attributes())
            .chain(rule.switch.iter().filter_map(|s| s.flag.by.as_deref()))
            .chain(rule.charge.iter().map(|_| &b"status"[..]));
        let names = names.map(|name| String::from_utf8_lossy(name).into_owned());
        self.raw_inputs(rule, names.collect())
    }

    /// Follows the attributes in `open` through their derivations, down to the raw ones.
    fn raw_inputs(&self, rule: &Rule, mut open: Vec<String>) -> BTreeSet<String> {
        let mut visited = BTreeSet::new();
        let mut raw = BTreeSet::new();
        while let Some(name) = open.pop() {
            if !visited.insert(name.clone()) {
                continue;
            }
            let mut all = self.table.attributes().attributes().iter();
            // Only rules with `match: request` see derived attributes.
            let derived =
                all.find(|known| known.name == name && rule.matching == Matching::Request);
            match derived.map(|attribute| &attribute.derivation) {
                None => {
                    raw.insert(name);
                }
                // Without trusted proxies, the forwarded header is never read.
                Some(Derivation::ClientAddress {
                    peer,
                    trusted_proxies,
                    ..
                }) if trusted_proxies.entries().is_empty() => open.push(peer.clone()),
                Some(derivation) => open.extend(derivation.inputs().map(str::to_owned)),
            }
        }
        raw
    }

    /// Why the result of a rule is missing or approximate. `is_present` tells which attributes the
    /// logs have.
    ///
    /// Each input that the logs lack gets a caveat, including the inputs of a rule's `cost`.
    pub(super) fn caveats(&self, index: RuleIdx, is_present: &[bool]) -> Vec<String> {
        let rule = &self.written[usize::from(index)];
        if rule.is_concurrency() {
            return vec!["it limits requests in flight, which a replay does not follow".into()];
        }
        let mut inputs = self.inputs(rule);
        let price = Price::of(rule, Kind::Cost).or(Price::of(rule, Kind::Estimate));
        if let Some(price) = price {
            inputs.extend(self.raw_inputs(rule, price.names().map(str::to_owned).collect()));
        }
        for (name, is_present) in self.attributes.iter().zip(is_present) {
            if *is_present {
                inputs.remove(name);
            }
        }
        let mut caveats = Vec::from_iter(inputs.iter().map(|name| self.absent(name)));
        if let Some(switch) = &rule.switch {
            let flag = &switch.flag;
            caveats.push(format!(
                "the flag {} has its default, {}",
                flag.name, flag.default
            ));
        }
        // `reserve` and `overdraft` are for requests of varying cost. Without a price, the caller
        // would supply that cost, and a log does not have it.
        let is_metered = rule.reserve || rule.overdraft != Default::default();
        let fixed = [
            (rule.mode == Mode::Disabled, "it is disabled"),
            (
                rule.mode == Mode::DryRun,
                "a dry run: these requests would still be served",
            ),
            (
                is_metered && price.is_none(),
                "every request costs one hit, whatever its real cost",
            ),
            (
                rule.charge.is_some(),
                "requests are charged at once, by their logged status",
            ),
            (
                rule.reserve && Price::of(rule, Kind::Cost).is_some(),
                "a request passes if its cost fits; a live one passes if its estimate does",
            ),
            (rule.delay.is_some(), "delayed requests count as allowed"),
            (
                queue::is_for_rate(rule),
                "nothing waits: requests that its queue would hold count as denied",
            ),
            (
                rule.reference.is_some(),
                "it counts as a native rule, not in reference mode",
            ),
            (
                rule.pace.is_strict(),
                "pace is ignored, as on a single member",
            ),
            (
                rule.cardinality.is_some(),
                "cardinality is ignored: every key is counted",
            ),
        ];
        for (applies, text) in fixed {
            if applies {
                caveats.push(text.to_owned());
            }
        }
        caveats
    }

    /// The caveat for an attribute that no request had.
    fn absent(&self, name: &str) -> String {
        match Binding::of(name, &self.bindings) {
            Some(Binding { field, .. }) => {
                format!("the logs have no field {field}, which --bind {name} names")
            }
            None => format!("the logs have no {name}; --bind {name}=FIELD names its field"),
        }
    }
}

impl Rules for Policy {
    fn table(&self) -> &RuleTable {
        &self.table
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    /// A replay has no resets and no flag overrides, so this and `flag` return the defaults.
    fn generation(&self, _rule: RuleIdx) -> u32 {
        0
    }

    fn flag(&self, _flag: FlagIdx) -> Option<Share> {
        None
    }
}
