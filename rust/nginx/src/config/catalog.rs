//! The rules of one configuration: bound to nginx variables, validated and assigned to zones.
//!
//! A zone's layout does not depend on the order of its rules, and two rules never share counters by
//! accident.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion::specs::TableSpecs;
use gabion_admit::headers::RuleText;
use gabion_node::LimiterSpec;
use gabion_observe::masking::masked_rule;
use gabion_pipeline::Location;
use gabion_rule::policy::declared;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{
    CounterIdentity, KeyHasher, Matching, Mode, Pace, Rule, RuleTable, Switch, ValuePattern, queue,
};
use gabion_table::SubSpec;

use crate::config::error::{ConfError, did_you_mean, joined};
use crate::config::settings::Settings;
use crate::config::words::template::is_in_name;
use crate::config::words::{Binding, DOMAIN_DEFAULT, RuleWords};
use crate::limits::RULES_MAX;
use crate::memory::commands::{Names, switches};

mod address_forms;
mod memory;
mod sources;

pub(crate) use memory::memory_name;
#[cfg(feature = "ngx-module")]
pub(crate) use sources::REMOTE_ADDRESS;
pub(crate) use sources::SourceText;

const DIRECTIVE: &str = "gabion_limit_rule";
const GENERIC_KEY: &str = "generic_key";

/// A rule bound to its nginx variables and its zone.
#[derive(Clone, Debug)]
pub struct Bound {
    /// The rule.
    pub rule: Rule,
    /// A hash of the settings that define its counters, by which they are recognised on other
    /// members and after a reload.
    pub identity: CounterIdentity,
    /// Where each descriptor's value comes from, in the rule's order.
    pub bindings: Vec<Binding>,
    /// Template of the condition that exempts a request.
    pub except_if: Option<String>,
    /// Template of the condition that a request must meet.
    pub only_if: Option<String>,
    /// The constant that replaces an empty value of a key. Without it, the rule skips such a
    /// request.
    pub fallback: Option<String>,
    /// Index of its zone.
    pub zone: usize,
    /// Index within its zone's table.
    pub index: u16,
    /// The identifiers by which resets and flag changes address it.
    pub control_ids: Names,
    /// The parts of its rate-limit headers that are the same in every response.
    pub text: RuleText,
    /// The base limit of a rule with tiers, whose every charge passes an explicit limit.
    pub tiered_limit: Option<u32>,
}

/// A zone with the rules it holds.
#[derive(Clone, Debug, Default)]
pub struct ZonePlan {
    /// Name in the configuration.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Indices into [`Catalog::rules`], in the order of the table.
    pub rules: Vec<usize>,
    /// The rules' specifications for the counter table.
    pub subs: Vec<SubSpec>,
    /// The specifications for the pump, which moves counts between the table and gossip, each with
    /// the smallest limit that a key can have.
    pub pump: Vec<SubSpec>,
    /// The specifications for the gossip node, which exchanges counts with other members.
    pub limiters: Vec<LimiterSpec>,
    /// The identifiers by which resets and flag changes address each rule.
    pub control_ids: Vec<Names>,
    /// Name of the shared memory. It stays the same as long as the layout does.
    pub memory_name: String,
}

impl ZonePlan {
    /// Whether this is a hidden zone, which keeps the counts of rules that reloads have removed
    /// from the configured zone of the same name. A hidden zone has specifications, but no rules of
    /// the catalog.
    ///
    /// The counts are kept in case a later reload brings those rules back.
    pub(crate) fn is_hidden(&self) -> bool {
        self.rules.len() < self.subs.len()
    }

    /// Descriptions of its rules, in table order.
    pub fn names(&self, catalog: &Catalog) -> Vec<String> {
        let rules = self.rules.iter().filter_map(|at| catalog.rules.get(*at));
        rules.map(|bound| masked_rule(&bound.rule)).collect()
    }
}

/// Where the setting of a flag (a runtime switch for rules) is read. A zone stores a copy for each
/// rule that uses the flag, and this is the copy of the first such rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlagPlace {
    /// Index of the zone.
    pub zone: usize,
    /// Index of the rule in the zone's table.
    pub index: u16,
    /// Which of the rule's flags it is: 0 for the rule's own, and 1 for that of its `charge`.
    pub flag_index: usize,
    /// The hash of the flag's name. The zone stores it beside the setting, to tell which flag that
    /// setting belongs to.
    pub name: Option<u64>,
}

/// All rules and zones of one configuration.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// The same rules, compiled for matching requests.
    pub table: Arc<RuleTable>,
    /// Where each flag's setting is stored, in the order of the table's flags.
    pub flags: Vec<FlagPlace>,
    /// The template of each request attribute, such as `path`, by the attribute's index. Empty when
    /// no server or location uses attributes.
    pub sources: Vec<SourceText>,
    /// In the order of the configuration.
    pub rules: Vec<Bound>,
    /// In the order of the configuration.
    pub zones: Vec<ZonePlan>,
    /// Notices for the operator.
    pub notices: Vec<String>,
}

impl Catalog {
    /// Builds the catalog of a complete configuration. `hasher` is the key hasher, if it is shared
    /// with other members.
    ///
    /// # Errors
    /// The first rule that is invalid or conflicts with another.
    pub fn build(settings: &Settings, hasher: Option<&KeyHasher>) -> Result<Catalog, ConfError> {
        let mut notices = Vec::new();
        let mut rules = bind_all(settings, &mut notices)?;
        for bound in &mut rules {
            apply_instance_settings(bound, settings)?;
        }
        check_names(&rules)?;
        // The table gets the rules without their bindings.
        let plain = rules.iter().map(|b| b.rule.clone()).collect();
        let table = RuleTable::with_attributes(plain, &settings.attributes)
            .map_err(|errors| ConfError::new(DIRECTIVE, "", joined(errors.iter())))?
            .with_receiver(settings.receiver()?);
        check_costs(&rules, &table, settings, &mut notices)?;
        let sources = sources::resolve(&table, settings, &mut notices)?;
        let mut catalog = Catalog {
            // Makes the keys of token buckets independent of their rate and burst.
            table: Arc::new(table),
            flags: Vec::new(),
            sources,
            rules,
            zones: Vec::new(),
            notices,
        };
        catalog.assign_zones(settings, hasher);
        catalog.locate_flags();
        Ok(catalog)
    }

    /// Finds for each flag the word of shared memory that holds its setting.
    fn locate_flags(&mut self) {
        let mut places = BTreeMap::new();
        for bound in &self.rules {
            for (flag_index, switch) in switches(&bound.rule).into_iter().enumerate() {
                let Some(switch) = switch else { continue };
                places.entry(&switch.flag.name).or_insert(FlagPlace {
                    zone: bound.zone,
                    index: bound.index,
                    flag_index,
                    name: bound.control_ids.flags[flag_index],
                });
            }
        }
        let flags = self.table.flags().iter();
        self.flags = flags
            .filter_map(|flag| places.get(&flag.name).copied())
            .collect();
    }

    /// Plans each zone. Its rules are sorted by identity, so that reordering them keeps the zone's
    /// memory.
    fn assign_zones(&mut self, settings: &Settings, hasher: Option<&KeyHasher>) {
        let mut by_zone = vec![Vec::new(); settings.zones.len()];
        for (at, bound) in self.rules.iter().enumerate() {
            if let Some(rules) = by_zone.get_mut(bound.zone) {
                rules.push(at);
            }
        }
        for (words, mut rules) in settings.zones.iter().zip(by_zone) {
            rules.sort_by_key(|i| self.rules[*i].identity.0);
            for (index, rule) in rules.iter().enumerate() {
                self.rules[*rule].index = u16::try_from(index).unwrap_or(u16::MAX);
            }
            let order = rules.iter().filter_map(|at| u16::try_from(*at).ok());
            // A disabled rule keeps its rows, so that enabling it keeps the zone's memory.
            let mut specs =
                TableSpecs::of_subset(&self.table, order, |mode| mode != Mode::Unlimited);
            for (at, bound) in rules.iter().map(|rule| &self.rules[*rule]).enumerate() {
                // A local rule is not replicated. A shared bucket is replicated precisely enough
                // for the smallest burst that any location gives it.
                if settings.is_local(&bound.rule.name, bound.zone) {
                    specs.keep_local(at);
                } else if let Some(burst) = settings.sharing.least_bursts.get(&bound.rule.name) {
                    specs.set_least_burst(at, *burst);
                }
            }
            let control_ids = rules.iter().map(|i| self.rules[*i].control_ids).collect();
            let tiers = memory::bucket_tiers(rules.iter().map(|at| &self.rules[*at].rule));
            if rules.is_empty() {
                let name = &words.name;
                let text = format!("zone \"{name}\" holds no rule; no memory is allocated");
                self.notices.push(text);
            }
            self.zones.push(ZonePlan {
                name: words.name.clone(),
                bytes: words.bytes,
                memory_name: memory_name(&words.name, &specs.table, &tiers, hasher),
                rules,
                subs: specs.table,
                pump: specs.pump,
                limiters: specs.limiters,
                control_ids,
            });
        }
    }

    /// The total size of the zones that hold rules, and the pump's specifications of those rules.
    /// Gossip sizes its memory from both.
    pub(crate) fn capacity_specs(&self) -> (u64, Vec<SubSpec>) {
        let used = self.zones.iter().filter(|zone| !zone.subs.is_empty());
        let rules = used.clone().flat_map(|zone| zone.pump.clone());
        (used.map(|zone| zone.bytes).sum(), rules.collect())
    }

    /// Whether any rule has `reserve`, and so holds an estimate until a request's cost is known.
    #[cfg(feature = "ngx-module")]
    pub(crate) fn reserves(&self) -> bool {
        self.table.rules().iter().any(|rule| rule.reserve)
    }

    /// A rule's zone, and its index in that zone's table.
    #[inline]
    pub(crate) fn locate(&self, rule: u16) -> Location {
        let bound = &self.rules[usize::from(rule)];
        Location {
            zone: u16::try_from(bound.zone).unwrap_or(u16::MAX),
            index: bound.index,
        }
    }

    /// Whether a rule depends only on its bindings and does not affect other rules.
    ///
    /// A rule affects others if it `replaces` them, or if it is `last` and so skips the rules after
    /// it.
    pub fn is_plain(&self, at: u16) -> bool {
        let Some(rule) = self.table.rule(at) else {
            return false;
        };
        let is_alone = rule.matching != Matching::Request && rule.replaces.is_empty() && !rule.last;
        is_alone && self.table.is_plain(at)
    }

    /// Checks that `gabion_domain NAME` selects at least one rule.
    ///
    /// # Errors
    /// It selects none. The error lists the valid domains.
    pub(crate) fn check_domain(&self, name: &str) -> Result<(), ConfError> {
        if !self.table.request_rules(name.as_bytes()).is_empty() {
            return Ok(());
        }
        let domains: BTreeSet<&str> = self
            .rules
            .iter()
            .filter(|bound| bound.rule.matching == Matching::Request)
            .map(|bound| bound.rule.domain.as_str())
            .collect();
        if domains.contains(name) {
            return Ok(()); // all of its rules are disabled
        }
        let known = if domains.is_empty() {
            String::new()
        } else {
            let list: Vec<&str> = domains.iter().copied().collect();
            let near = did_you_mean(nearest(name, domains.iter().copied()));
            format!("; there are {}{near}", list.join(", "))
        };
        let why = format!(
            "no rule of gabion_rules_file reads requests in this domain; write one with by, or \
             name rules with gabion_limit{known}"
        );
        Err(ConfError::new("gabion_domain", name, why))
    }

    /// The index of the rule that `gabion_limit NAME` selects.
    ///
    /// # Errors
    /// There is no such rule. The error suggests the nearest name.
    pub fn find(&self, name: &str) -> Result<usize, ConfError> {
        if let Some(at) = self.rules.iter().position(|b| b.rule.name == name) {
            return Ok(at);
        }
        let near = did_you_mean(nearest(
            name,
            self.rules.iter().map(|b| b.rule.name.as_str()),
        ));
        let why = format!("there is no such rule; declare it with gabion_limit_rule{near}");
        Err(ConfError::new("gabion_limit", name, why))
    }
}

impl Settings {
    /// Derives the number of cells (replicated counts of one key and time bucket) that gossip may
    /// keep from the sizes of the zones, unless it is set explicitly.
    pub fn size_tunables(&mut self, catalog: &Catalog) {
        let (zone_bytes, rules) = catalog.capacity_specs();
        let cells = self.member.storage.max_cells;
        self.tunables = self.member.gossip.tunables();
        gabion_driver::size_tunables(&mut self.tunables, zone_bytes, &rules, cells);
        if self.gossip_bind().is_none() {
            self.tunables.size_for_lone_member();
        }
    }
}

/// Gives a rule the instance's default error budget and its ordinal for strict pacing.
///
/// The *error budget* is the part of a limit that members may delay in order to batch updates.
/// `pace` says how members share a limit: `fast` by gossip alone, `exact` by asking the key's
/// owner, and `strict` by dividing it, where a member's *ordinal* selects its share. A local rule
/// can only be `fast`.
fn apply_instance_settings(bound: &mut Bound, settings: &Settings) -> Result<(), ConfError> {
    let rule = &mut bound.rule;
    if let Some(ppm) = settings.member.gossip.error_budget_ppm() {
        rule.inherit_error_budget(ppm);
    }
    if settings.is_local(&rule.name, bound.zone) {
        rule.keep_local_by_default();
    }
    if settings.is_local(&rule.name, bound.zone) && rule.pace != Pace::Fast {
        let why = "it is local, so there are no members to share its limit; remove pace=";
        return Err(ConfError::new(DIRECTIVE, &rule.name, why));
    }
    if settings.is_local(&rule.name, bound.zone) && queue::is_for_rate(rule) {
        let why = "a rate with a queue is exact, and so cannot be local; remove one of the two";
        return Err(ConfError::new(DIRECTIVE, &rule.name, why));
    }
    if rule.pace.members().is_some() && settings.member.runtime.member_place.is_none() {
        let why = "a rule is pace=strict, so each member needs a unique ordinal; write \
                   gabion_runtime_member_place 0 on the first, 1 on the next, and so on";
        return Err(ConfError::new(DIRECTIVE, &rule.name, why));
    }
    rule.pace = rule.pace.at(settings.member.runtime.member_place);
    Ok(())
}

/// Refuses the cost options that a rule cannot use, and adds a notice for each rule that reserves
/// but names no cost.
fn check_costs(
    rules: &[Bound],
    table: &RuleTable,
    settings: &Settings,
    notices: &mut Vec<String>,
) -> Result<(), ConfError> {
    for (Bound { rule, .. }, at) in rules.iter().zip(0..) {
        // A rule that counts nothing, such as a disabled one, never reads a cost.
        if !rule.mode.counts() {
            continue;
        }
        let name = &rule.name;
        match settings.costs.get(name) {
            Some(costs) => costs.check(rule, table.meter(at))?,
            None if table.reserves(at) && !table.has_price(at) => notices.push(format!(
                "rule {name} reserves and charges 1 hit per request; write gabion_limit_rule \
                 {name} reserve=N cost=$variable"
            )),
            None => {}
        }
    }
    Ok(())
}

/// A rule's file and line, for errors that are found after parsing.
fn location_suffix(words: &RuleWords) -> String {
    let place = words.config.place.as_ref();
    place.map_or(String::new(), |place| format!(" (rule at {place})"))
}

/// Indices of zones by name.
type ZoneIndex<'s> = BTreeMap<&'s str, usize>;

/// Binds the rules of directives, and then those of the file. Each group keeps its order, which
/// matters for options such as `last`.
fn bind_all(settings: &Settings, notices: &mut Vec<String>) -> Result<Vec<Bound>, ConfError> {
    let zones: ZoneIndex<'_> = settings
        .zones
        .iter()
        .map(|zone| &*zone.name)
        .zip(0..)
        .collect();
    let in_file: BTreeMap<_, _> = settings
        .file_rules
        .iter()
        .map(|r| (&r.name, &r.domain))
        .collect();
    // A directive that has the name of a rule in the file, and sets no limit (it is `bare`), only
    // adds bindings and conditions to that rule.
    let (for_file, declared_here): (Vec<_>, Vec<_>) = settings.rules.iter().partition(|words| {
        let Some(&domain) = in_file.get(&words.config.name) else {
            return false;
        };
        let named = words.config.domain.as_ref();
        words.bare && named.is_none_or(|named| named == domain)
    });
    let count = declared_here.len() + settings.file_rules.len();
    if count > RULES_MAX {
        let why = format!("{count} rules are more than {RULES_MAX}; merge similar ones with tiers");
        return Err(ConfError::new("gabion_rules_file", "", why));
    }
    // The first directive for a rule of the file wins.
    let for_file: BTreeMap<_, _> = for_file
        .into_iter()
        .rev()
        .map(|w| (&w.config.name, w))
        .collect();
    let mut rules = Vec::with_capacity(count);
    for words in declared_here {
        let rule = build_rule(words, settings, notices)?;
        let bindings = words.bindings.clone();
        rules.push(bind_rule(rule, bindings, Some(words), settings, &zones)?);
    }
    for rule in &settings.file_rules {
        let words = for_file.get(&rule.name).copied();
        let mut rule = rule.clone();
        if is_only_in_domain(&rule, words, settings) {
            rule.apply_to_requests();
        }
        let bindings = file_bindings(&rule, words)?;
        rules.push(bind_rule(rule, bindings, words, settings, &zones)?);
    }
    Ok(rules)
}

/// Whether only a `gabion_domain` can apply a rule of the file. Any other rule without `match`
/// takes its key from variables, and applies where `gabion_limit` names it.
fn is_only_in_domain(rule: &Rule, words: Option<&RuleWords>, settings: &Settings) -> bool {
    let named = &settings.named;
    let reads_variables = words.is_some_and(|words| check_request_rule(words).is_err());
    // Envoy's constant names a route, which a request does not show.
    let is_for_route = rule
        .descriptors
        .iter()
        .any(|part| part.key == GENERIC_KEY.as_bytes());
    named.domains.contains(&rule.domain)
        && !named.rules.contains(&rule.name)
        && !reads_variables
        && !is_for_route
}

/// Rejects a name used in two domains, which would be ambiguous in `gabion_limit`.
fn check_names(rules: &[Bound]) -> Result<(), ConfError> {
    let mut names = BTreeMap::new();
    for bound in rules {
        let domain = &bound.rule.domain;
        let other = names.insert(&bound.rule.name, domain);
        if let Some(other) = other.filter(|other| *other != domain) {
            let why = format!(
                "the name is used by rules in two domains, {other} and {domain}; gabion_limit \
                 could not tell them apart: rename one and give it limiter={}",
                bound.rule.limiter
            );
            return Err(ConfError::new(DIRECTIVE, &bound.rule.name, why));
        }
    }
    Ok(())
}

/// Builds the rule of a `gabion_limit_rule` directive.
fn build_rule(
    words: &RuleWords,
    settings: &Settings,
    notices: &mut Vec<String>,
) -> Result<Rule, ConfError> {
    let name = &words.config.name;
    if words.bindings.is_empty() {
        let in_file = settings.file_rules.iter().map(|rule| &*rule.name);
        let hint = match nearest(name, in_file) {
            Some(near) if near == name => ", or change the rules file's rule in that file".into(),
            Some(near) => format!(", or did you mean {near} of the rules file?"),
            None => String::new(),
        };
        let why = "it has no key to count by; write a binding such as $binary_remote_addr";
        let why = format!("{why}{hint}{}", location_suffix(words));
        return Err(ConfError::new(DIRECTIVE, name, why));
    }
    let mut config = words.config.clone();
    config
        .domain
        .get_or_insert_with(|| DOMAIN_DEFAULT.to_owned());
    let (rule, rule_notices) = config.build(&[]).map_err(|errors| {
        ConfError::new(
            DIRECTIVE,
            name,
            joined(errors.iter()) + &location_suffix(words),
        )
    })?;
    notices.extend(rule_notices.iter().map(ToString::to_string));
    Ok(rule)
}

/// Binds a rule from the rules file. A key that its directive does not bind comes from the variable
/// of the same name.
fn file_bindings(rule: &Rule, words: Option<&RuleWords>) -> Result<Vec<Binding>, ConfError> {
    if rule.matching == Matching::Request {
        if let Some(words) = words {
            check_request_rule(words)?;
        }
        return Ok(Vec::new());
    }
    let mut bindings = Vec::new();
    let mut given: Vec<&Binding> = words.iter().flat_map(|w| &w.bindings).collect();
    for pattern in &rule.descriptors {
        let key = String::from_utf8_lossy(&pattern.key).into_owned();
        if let Some(at) = given.iter().position(|b| b.key == key) {
            bindings.push(given.remove(at).clone());
            continue;
        }
        // Envoy's `generic_key` is a constant, so its template is that text, without any `$` that
        // nginx would read as a variable.
        let template = match &pattern.value {
            ValuePattern::Exact(value) if key == GENERIC_KEY => {
                String::from_utf8_lossy(value).replace('$', "")
            }
            _ if key.chars().all(is_in_name) => {
                format!("${{{key}}}")
            }
            _ => {
                let why = format!(
                    "the key \"{key}\" is not bound to a variable; write gabion_limit_rule {} \
                     {key}:$var",
                    rule.name
                );
                return Err(ConfError::new("gabion_rules_file", &rule.name, why));
            }
        };
        bindings.push(Binding { key, template });
    }
    if let Some(extra) = given.first() {
        let why = format!(
            "rule {} of the file has no descriptor \"{}\"",
            rule.name, extra.key
        );
        return Err(ConfError::new(DIRECTIVE, &extra.key, why));
    }
    Ok(bindings)
}

/// Rejects bindings and conditions on a `match: request` rule, which uses attributes instead.
fn check_request_rule(words: &RuleWords) -> Result<(), ConfError> {
    let conditions = [&words.except_if, &words.only_if, &words.fallback];
    let (value, why) = if let Some(binding) = words.bindings.first() {
        let why = "the rule has match: request, and takes its keys from attributes; bind them \
                   with gabion_bind KEY $variable";
        (&binding.key, why)
    } else if let Some(text) = conditions.into_iter().flatten().next() {
        let why = "conditions and fallbacks of a rule with match: request belong in its file, \
                   so that nginx and gabiond both apply them";
        (text, why)
    } else {
        return Ok(());
    };
    let why = why.to_owned() + &location_suffix(words);
    Err(ConfError::new(DIRECTIVE, value, why))
}

/// Adds a rule's zone, conditions and flag from its directive. Its index in the zone is set later.
fn bind_rule(
    mut rule: Rule,
    bindings: Vec<Binding>,
    words: Option<&RuleWords>,
    settings: &Settings,
    zones: &ZoneIndex<'_>,
) -> Result<Bound, ConfError> {
    let wanted = words.and_then(|w| w.zone.as_deref());
    let zone = match wanted {
        // Without `zone=`, a rule goes to the first zone.
        None => 0,
        Some(name) => zones.get(name).copied().ok_or_else(|| {
            let near = did_you_mean(nearest(
                name,
                settings.zones.iter().map(|z| z.name.as_str()),
            ));
            let why = format!("there is no such zone; declare it with gabion_limit_zone{near}");
            ConfError::new(DIRECTIVE, format!("zone={name}"), why)
        })?,
    };
    if let Some(words) = words
        && let Some(switch) = switch(words, settings)?
    {
        rule.switch = Some(switch);
    }
    rule.address_forms = address_forms::of(&rule, &bindings, words, settings);
    Ok(Bound {
        identity: rule.identity(),
        control_ids: Names::of(&rule),
        text: RuleText::new(&rule),
        tiered_limit: rule.tiers.as_ref().map(|_| rule.algorithm.limit()),
        rule,
        bindings,
        except_if: words.and_then(|w| w.except_if.clone()),
        only_if: words.and_then(|w| w.only_if.clone()),
        fallback: words.and_then(|w| w.fallback.clone()),
        zone,
        index: 0,
    })
}

/// The flag that a directive names, and whether the rule applies while it is on (`if_flag`) or off
/// (`unless_flag`).
fn switch(words: &RuleWords, settings: &Settings) -> Result<Option<Switch>, ConfError> {
    let (name, word, on) = match (&words.if_flag, &words.unless_flag) {
        (Some(name), _) => (name, "if_flag", true),
        (None, Some(name)) => (name, "unless_flag", false),
        (None, None) => return Ok(None),
    };
    let flag = declared(name, &settings.flags).map_err(|(_, near)| {
        let near = did_you_mean(near);
        let why = format!("there is no such flag; declare it with gabion_flag{near}");
        ConfError::new(DIRECTIVE, format!("{word}={name}"), why)
    })?;
    Ok(Some(Switch { flag, on }))
}

#[cfg(test)]
mod tests;
