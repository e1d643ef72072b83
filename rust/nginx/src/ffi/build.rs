//! Turns the directives that were read (the [`Draft`]) into a running configuration ([`Ready`]).
//!
//! [`end_block`] compiles templates at the end of `http` and of `stream`, since that is only
//! possible inside the block that defines their variables. [`finish`] runs once nginx has read all
//! blocks, since `http` and `stream` share one catalog.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use gabion_driver::monotonic_now;
use gabion_observe::events::receiver_problem;
use gabion_rule::{Pace, block_lists};

use super::body::Body;
use super::conf::{Compiled, Draft, PerBlock, Plan, Ready};
use super::cycle::Cycle;
use super::parser::Conf;
use super::text::Text;
use super::{lint, log, lookups, order, rejections, resolve, shm};
use crate::config::addresses::Addresses;
use crate::config::catalog::{Bound, Catalog, REMOTE_ADDRESS};
use crate::config::cost::is_upstream_header;
use crate::config::error::ConfError;
use crate::config::lint::bypass::never_reached;
use crate::config::lint::neighbours::Neighbours;
use crate::config::lint::outline::Directive;
use crate::config::lint::timing::Inputs;
use crate::config::lint::{
    http3, misplaced_limits, missed_prefixes, shared_bans, unshareable_keys, unshareable_rules,
    unused_rules_file,
};
use crate::config::settings::Settings;
use crate::config::stock::Family;
use crate::leader::gossip::shared_hasher;
use crate::limits::{SLOT_BYTES_MIN, SLOT_ZONE_FRACTION};
use crate::memory::slots;
use crate::reload::newer_limits::Enforced;
use crate::reload::retention::Retention;
use crate::request::evaluate::Scratch;
use crate::request::reported::CostInputs;

const DIRECTIVE: &str = "gabion_limit_rule";
/// Shows whether an upstream has received a request, which matters for settling its reservation.
const SENT_UPSTREAM: &str = "$upstream_bytes_sent";
const NO_RULES: &str = "there are no rules, so every request is admitted. An nginx that starts \
                        without any does not gossip, and cannot keep counts for its peers";

/// A rule's texts, which may have nginx's variables.
pub(super) struct Templates<'b> {
    /// The parts of its key.
    pub(super) bindings: Vec<&'b String>,
    /// The condition that exempts a request.
    pub(super) except_if: Option<&'b String>,
    /// The condition that a request must meet.
    pub(super) only_if: Option<&'b String>,
    /// `cost=`: the hits that a request counts for.
    pub(super) cost: Option<&'b String>,
    /// `reserve=`: the hits that are held until the cost is known.
    pub(super) estimate: Option<&'b String>,
    /// `queue_fair_by=`: the value among which a queue shares its places.
    pub(super) tenant: Option<&'b String>,
}

impl<'b> Templates<'b> {
    pub(super) fn into_all(self) -> Vec<&'b String> {
        let options = [
            self.except_if,
            self.only_if,
            self.cost,
            self.estimate,
            self.tenant,
        ];
        let mut all = self.bindings;
        all.extend(options.into_iter().flatten());
        all
    }
}

/// Builds the rules so far, and compiles the templates of the block that ends.
pub(super) fn end_block(cf: &mut Conf<'_>) -> Result<(), ConfError> {
    // The draft is reached through `cf`, so it is moved out while both are in use.
    let mut draft = std::mem::take(cf.draft());
    let result = draft.end_block(cf);
    draft.end = Some(cf.place());
    *cf.draft() = draft;
    result
}

/// Completes the configuration and declares its zones.
pub(super) fn finish(cf: &mut Conf<'_>) -> Result<(), ConfError> {
    let mut draft = std::mem::take(cf.draft());
    // Without a plan there is no `http` block, and no directive of this module in `stream`.
    let Some(mut plan) = draft.plan.take() else {
        return Ok(());
    };
    let previous = Cycle::active().and_then(Cycle::ready);
    let retention = draft.finish_catalog(cf, &mut plan.catalog, previous);
    // nginx has closed the files, so it no longer adds a file and line to an error. The end of the
    // last block stands in.
    let retention = retention.map_err(|mut error| {
        error
            .why
            .extend(draft.end.iter().map(|end| format!(" in {end}")));
        error
    })?;
    let table = &plan.catalog.table;
    // Requests that are queued under the previous configuration must learn what this one enforces,
    // even if this one has no queue.
    let has_waiters =
        table.any_queues() || previous.is_some_and(|old| old.catalog.table.any_queues());
    let mut enforced = Enforced::default();
    for level in &draft.levels {
        // SAFETY: the level is in the configuration's pool, and nginx has finished merging.
        let level = unsafe { &mut **level };
        resolve::finish(level, &draft, &plan)?;
        if has_waiters {
            order::note_enforced(level, table, &mut enforced);
        }
    }
    let ready = draft.into_ready(plan, retention, enforced, previous);
    cf.main_mut().ready = Some(Box::new(ready));
    shm::add_zones(cf)
}

impl Draft {
    /// Rebuilds the plan from all directives so far, and logs the warnings that need no later
    /// block.
    ///
    /// Each stock zone becomes an ordinary zone with one rule, so `add_to` precedes the catalog. If
    /// the configuration defines `$remote_address`, the attribute of that name reads it in place of
    /// its default. `gossip_bind` is the gossip address, so counters are shared only if it is
    /// set.
    fn end_block(&mut self, cf: &Conf<'_>) -> Result<(), ConfError> {
        let has_changed = std::mem::take(&mut self.has_changed);
        // Without new directives the catalog is still valid. An `http` block always needs one, even
        // if it is empty.
        if !has_changed && (self.plan.is_some() || cf.is_stream()) {
            return Ok(());
        }
        self.settings.check_zones()?;
        let outline = read_once(&mut self.outline, cf)?;
        self.inputs.get_or_insert_with(|| Inputs::new(outline));
        self.neighbours = Neighbours::of(outline);
        self.settings.addresses = Addresses::of(outline);
        let mut warnings = never_reached(outline);
        for family in Family::ALL {
            if self.stock[family as usize].is_mentioned() {
                let is_shared = self.settings.gossip_bind().is_some();
                warnings.extend(missed_prefixes(outline, family, is_shared));
            }
        }
        self.warn(warnings);
        for family in Family::ALL {
            self.stock[family as usize].add_to(&mut self.settings)?;
        }
        if !cf.is_stream()
            && let Some(known) = cf.variables()
        {
            self.settings.defines_remote_address = known.is_defined(REMOTE_ADDRESS);
        }
        let catalog = self.build_catalog()?;
        self.warn(receiver_problem(&catalog.table));
        self.settings.addresses.find_forwarded_keys(&catalog);
        let settings = &self.settings;
        let rules = catalog.rules.iter().map(|bound| &bound.rule);
        let too_large = rules.filter_map(|rule| settings.costs.get(&rule.name)?.warning(rule));
        self.warn(Vec::from_iter(too_large));
        if cf.is_stream() {
            self.claim_for_stream(&catalog)?;
        }
        self.compile(cf, &catalog)?;
        let names = catalog.rules.iter().map(|bound| &bound.rule.name).zip(0..);
        let named = names.filter(|(name, _)| self.settings.named.rules.contains(*name));
        let named = named.map(|(name, at)| (name.clone(), at)).collect();
        self.plan = Some(Plan {
            charges_status: catalog
                .rules
                .iter()
                .any(|bound| bound.rule.charge.is_some()),
            catalog,
            named,
        });
        Ok(())
    }

    /// Builds the catalog. A rule whose key means nothing on another instance becomes local, unless
    /// it states a pace or a queue that needs the cluster.
    fn build_catalog(&mut self) -> Result<Catalog, ConfError> {
        let hasher = shared_hasher(&self.settings);
        let catalog = Catalog::build(&self.settings, hasher.as_ref())?;
        let (Some(outline), Some(_)) = (&self.outline, self.settings.gossip_bind()) else {
            return Ok(catalog);
        };
        let mut has_changed = false;
        for (rule, _) in unshareable_rules(outline, &catalog, &self.settings) {
            if rule.is_exact_by_default() || rule.effective_pace() == Pace::Fast {
                self.settings.sharing.local_rules.insert(rule.name.clone());
                has_changed = true;
            }
        }
        if has_changed {
            return Catalog::build(&self.settings, hasher.as_ref());
        }
        Ok(catalog)
    }

    /// Logs the warnings that are new.
    pub(super) fn warn(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            if self.warnings.insert(warning.clone()) {
                log::say(log::WARN, &warning, "config_warning");
            }
        }
    }

    /// Assigns to `stream` the rules that `http` has not declared.
    ///
    /// `self.plan` is still the plan of the previous block, so any rule that it lacks is new.
    fn claim_for_stream(&mut self, catalog: &Catalog) -> Result<(), ConfError> {
        let of_http = self.plan.iter().flat_map(|plan| &plan.catalog.rules);
        let of_http = BTreeSet::from_iter(of_http.map(|bound| &bound.rule.name));
        for (Bound { rule, .. }, at) in catalog.rules.iter().zip(0..) {
            if of_http.contains(&rule.name) {
                continue;
            }
            if catalog.table.delay(at).is_some() {
                let why = "a rule in stream cannot delay connections; remove delay=";
                return Err(ConfError::new(DIRECTIVE, &rule.name, why));
            }
            self.stream_rules.insert(rule.name.clone());
        }
        Ok(())
    }

    /// Collects the templates of a rule.
    pub(super) fn templates<'b>(&'b self, bound: &'b Bound) -> Templates<'b> {
        let costs = self.settings.costs.get(&bound.rule.name);
        let fair_by = bound.rule.queue_fair_by.as_ref();
        let is_priced = bound.rule.cost.is_some();
        // A price, which is a cost from the rules file, overrides the default cost of 1 that a
        // directive with `reserve=0` implies.
        let named = costs.filter(|costs| !(is_priced && costs.is_cost_implied));
        Templates {
            bindings: bound
                .bindings
                .iter()
                .map(|binding| &binding.template)
                .collect(),
            except_if: bound.except_if.as_ref(),
            only_if: bound.only_if.as_ref(),
            cost: named.and_then(|costs| costs.cost.as_ref()),
            estimate: costs.and_then(|costs| costs.estimate.as_ref()),
            // In a rule from a file, `queue_fair_by` names an attribute, and so is no template.
            tenant: fair_by.filter(|by| by.contains('$')),
        }
    }

    pub(super) fn is_in_stream(&self, bound: &Bound) -> bool {
        self.stream_rules.contains(&bound.rule.name)
    }

    /// Compiles the templates of the rules that belong to the block that ends.
    fn compile(&mut self, cf: &Conf<'_>, catalog: &Catalog) -> Result<(), ConfError> {
        let mut texts = BTreeMap::new();
        for bound in &catalog.rules {
            if self.is_in_stream(bound) != cf.is_stream() {
                continue;
            }
            for template in self.templates(bound).into_all() {
                if !compile_into(&mut texts, cf, template) {
                    let why = format!("rule {}: its text cannot be compiled", bound.rule.name);
                    return Err(ConfError::new(DIRECTIVE, template, why));
                }
            }
        }
        // Attributes describe HTTP requests, so `stream` has none.
        if !cf.is_stream() {
            for source in &catalog.sources {
                if !compile_into(&mut texts, cf, &source.template) {
                    let why = "it cannot be compiled";
                    return Err(ConfError::new("gabion_bind", &source.template, why));
                }
            }
        }
        if catalog.reserves() {
            compile_into(&mut texts, cf, SENT_UPSTREAM);
        }
        if cf.is_stream() {
            self.texts.stream = texts;
        } else {
            self.texts.http = texts;
        }
        Ok(())
    }

    /// Checks the settings as a whole, and adds the rules that earlier configurations had.
    ///
    /// The rules that reloads have removed keep their counts in hidden zones, in case a later
    /// reload restores them. The result lists those rules.
    fn finish_catalog(
        &mut self,
        cf: &Conf<'_>,
        catalog: &mut Catalog,
        previous: Option<&Ready>,
    ) -> Result<Retention, ConfError> {
        self.settings.default_state_file = Some(super::state_file::by_default(cf));
        self.settings.finish()?;
        let outline = read_once(&mut self.outline, cf)?;
        let mut warnings = http3::unfit_keys(outline, catalog);
        if self.settings.gossip_bind().is_some() {
            warnings.extend(unshareable_keys(outline, catalog, &self.settings));
        }
        warnings.extend(misplaced_limits(
            outline,
            catalog,
            &self.settings,
            &self.stock,
            lint::compile,
        ));
        self.warn(warnings);
        self.warn(shared_bans(catalog));
        // The policy's lists of networks must know which proxies realip trusts.
        block_lists::trust(&catalog.table, &self.settings.addresses.trusted);
        lookups::check(cf, &catalog.table, previous)?;
        self.warn(lookups::test(&catalog.table));
        self.warn(unused_rules_file(&self.settings));
        let settings = &mut self.settings;
        let retention = previous.map_or_else(Retention::default, |old| {
            let hasher = shared_hasher(settings);
            log::listening(|| {
                old.retention
                    .carry_over(&old.catalog, catalog, hasher.as_ref(), monotonic_now())
            })
        });
        if catalog.rules.is_empty() && settings.gossip_bind().is_some() {
            log::say(log::WARN, NO_RULES, "no_rules");
        }
        // Gossip's memory is sized from the zones, which now include the hidden ones.
        settings.size_tunables(catalog);
        prepare_exact(settings, catalog)?;
        for notice in settings.notices.iter().chain(&catalog.notices) {
            if settings.is_warning(notice) {
                log::say(log::WARN, notice, "config_warning");
            } else {
                log::say(log::NOTICE, notice, "config_notice");
            }
        }
        Ok(retention)
    }

    /// Assembles the configuration. Its fields for shared memory stay empty until nginx has mapped
    /// the zones.
    fn into_ready(
        self,
        plan: Plan,
        retention: Retention,
        enforced: Enforced,
        previous: Option<&Ready>,
    ) -> Ready {
        let catalog = plan.catalog;
        let status = catalog.sources.iter().find(|source| source.is_status);
        let charges_late = plan.charges_status || catalog.reserves() || catalog.table.any_queues();
        Ready {
            retention,
            generated_token: super::admin::GeneratedToken::of(&self),
            is_reload: previous.is_some(),
            has_delays: catalog.table.any_delays(),
            undoes_rejections: rejections::are_possible(&self, &catalog),
            has_half_close: self.neighbours.has_half_close,
            enforced,
            generation: Cell::new(0),
            slot_bytes: self.slot_bytes(&catalog, previous.map_or(&[], |old| &old.slot_bytes)),
            slot_parts: RefCell::default(),
            slots: OnceLock::new(),
            empty_tables: RefCell::default(),
            hasher: shared_hasher(&self.settings).map_or_else(OnceLock::new, OnceLock::from),
            identity: OnceLock::new(),
            scratch: RefCell::new(Scratch::new(catalog.rules.len())),
            zones: catalog.zones.iter().map(|_| OnceLock::new()).collect(),
            compiled: catalog
                .rules
                .iter()
                .zip(0..=gabion_rule::RuleIdx::MAX)
                .map(|(bound, at)| self.compiled(&catalog, bound, at))
                .collect(),
            sources: catalog
                .sources
                .iter()
                .map(|source| self.texts.http[&source.template].clone())
                .collect(),
            status: status.map(|status| self.texts.http[&status.template].clone()),
            rebinds_status: status.is_some_and(|status| status.template != "$status"),
            // After a reload, old workers may relay their hits, whatever the new rules are.
            collects_charges: charges_late || previous.is_some(),
            sent_upstream: PerBlock {
                http: self.texts.http.get(SENT_UPSTREAM).cloned(),
                stream: self.texts.stream.get(SENT_UPSTREAM).cloned(),
            },
            shared: OnceLock::new(),
            stock: self.stock,
            settings: Arc::new(self.settings),
            catalog: Arc::new(catalog),
        }
    }

    /// The size of each part of the memory for slots, which requests hold under concurrency limits
    /// and reservations. A reload keeps the parts `before`, and may add one. An exact rule that is
    /// charged after the response (`holds_grants`) needs this memory too, and so does a queue.
    fn slot_bytes(&self, catalog: &Catalog, before: &[u64]) -> Vec<u64> {
        let table = &catalog.table;
        if !table.any_holds() && !table.any_queues() && !self.settings.exact.holds_grants {
            // Old workers may still hold slots of a rule that a later reload restores.
            return before.to_vec();
        }

        // Zones of `gabion_limit_conn` contribute their whole size, and other (native) zones with
        // slots a fraction.
        let native = catalog
            .zones
            .iter()
            .filter(|zone| zone.rules.iter().any(|at| is_native_holder(catalog, *at)));
        let native: u64 = native.map(|zone| zone.bytes / SLOT_ZONE_FRACTION).sum();
        let needed = native + self.stock[Family::Conn as usize].bytes();
        slots::part_sizes(before, needed.max(SLOT_BYTES_MIN))
    }

    /// Looks up the compiled templates of the rule with index `at`.
    fn compiled(&self, catalog: &Catalog, bound: &Bound, at: gabion_rule::RuleIdx) -> Compiled {
        let texts = self.texts.of(self.is_in_stream(bound));
        let text = |template: &String| -> Text { texts[template].clone() };
        let templates = self.templates(bound);
        let denial = bound.rule.denial.as_ref();
        let kind = denial.and_then(|denial| denial.content_type.as_deref());
        Compiled {
            bindings: templates.bindings.into_iter().map(text).collect(),
            except_if: templates.except_if.map(text),
            only_if: templates.only_if.map(text),
            cost: templates.cost.map(text),
            has_reported_cost: templates.cost.is_some_and(|cost| is_upstream_header(cost)),
            cost_inputs: match &self.inputs {
                Some(inputs) => CostInputs::of(catalog, at, templates.cost, inputs),
                None => CostInputs::default(),
            },
            estimate: templates.estimate.map(text),
            tenant: templates.tenant.map(text),
            // A `map` may leave a key empty on purpose, so such a rule is not reported as
            // unmatched.
            has_mapped_key: self.inputs.as_ref().is_some_and(|inputs| {
                let mut keys = bound.bindings.iter();
                keys.any(|key| inputs.is_mapped(&key.template))
            }),
            is_local: self.settings.is_local(&bound.rule.name, bound.zone),
            body: denial.and_then(|denial| Some(Body::literal(denial.body.as_deref()?, kind))),
        }
    }
}

/// The outline of the configuration, which is read and checked at its first use.
fn read_once<'o>(
    outline: &'o mut Option<Vec<Directive>>,
    cf: &Conf<'_>,
) -> Result<&'o [Directive], ConfError> {
    match outline {
        Some(outline) => Ok(outline),
        None => Ok(outline.insert(lint::outline(cf)?)),
    }
}

/// Compiles a template unless `texts` has it, and returns whether it is valid.
fn compile_into(texts: &mut BTreeMap<String, Text>, cf: &Conf<'_>, template: &str) -> bool {
    if texts.contains_key(template) {
        return true;
    }
    let Some(text) = cf.compile(template) else {
        return false;
    };
    texts.insert(template.to_owned(), text);
    true
}

/// Whether a rule holds slots, and is not a zone of `gabion_limit_conn`.
fn is_native_holder(catalog: &Catalog, at: usize) -> bool {
    let is_native = catalog.rules[at].rule.domain != Family::Conn.name();
    is_native && u16::try_from(at).is_ok_and(|at| catalog.table.holds(at))
}

/// Opens the socket through which workers reach the gossip worker, if any rule has a queue, shares
/// slots, or asks other members for exact quota.
fn prepare_exact(settings: &mut Settings, catalog: &Catalog) -> Result<(), ConfError> {
    settings.find_exact(&catalog.table);
    if !settings.exact.is_asking() {
        return Ok(());
    }
    crate::leader::exact::listen().map_err(|error| {
        let why =
            format!("exact rules and shared slots need a Unix socket between the workers: {error}");
        ConfError::new("gabion_limit_rule", "pace=exact", why)
    })
}
