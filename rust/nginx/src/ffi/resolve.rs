//! Gives each level (a server, a location or an `if`) its [`Limits`].
//!
//! [`merge`] resolves the names in a level's directives to report mistakes while nginx still knows
//! the block. [`finish`] resolves them again after all blocks, because `stream` may have added
//! rules to the catalog since.

use std::sync::Arc;

use gabion_pipeline::run::Sole;
use gabion_pipeline::stats::Counter;
use gabion_rule::price::Price;
use gabion_rule::{RuleTable, dependencies};

use super::conf::{Draft, Limits, LocConf, Plan};
use super::parser::Conf;
use super::uninherited::Uninherited;
use super::{order, rejections};
use crate::config::after_access;
use crate::config::catalog::{Bound, Catalog};
use crate::config::error::ConfError;
use crate::config::level::{Domain, Names};
use crate::config::limit_req::Bucket;
use crate::config::lint::timing::Moment;
use crate::config::stock::{Family, Limit};
use crate::request::evaluate::{Block, Cap, is_quota};

/// Inherits from the level above, and checks the names. [`finish`] completes the level.
pub(super) fn merge(
    cf: &mut Conf<'_>,
    above: &LocConf,
    loc: &mut LocConf,
) -> Result<(), ConfError> {
    // These two come first, while the level's own directives can be told from inherited ones. An
    // admin or status location drops inherited limits, and an error page applies deferred limits
    // only if a location names them.
    loc.uninherited = Uninherited::of(cf, loc, above);
    loc.names_limits = match cf.block() {
        Block::Server => false,
        Block::Location | Block::Branch => above.names_limits || selects_limits(loc),
    };
    loc.level.inherit(&above.level);
    // The origins record which level wrote each directive, for requests that are redirected.
    loc.origins.inherit(&above.origins, cf.block());
    // An `if` block needs its location's form of `gabion_status`. Nested locations get it too, but
    // do not inherit the handler that reads it.
    loc.report = loc.report.or(above.report);
    loc.admin = loc.admin.take().or_else(|| above.admin.clone());
    loc.body = loc.body.take().or_else(|| above.body.clone());
    loc.limit_req.inherit(&above.limit_req);
    loc.after_access.inherit(&above.after_access);
    loc.limit_conn.inherit(&above.limit_conn);
    loc.is_stream = cf.is_stream();
    // The variables of `auth_request_set` have no value until the access checks have run.
    let unset = if loc.is_stream {
        None
    } else {
        cf.auth_request_variables()
    };
    let moment = Moment {
        is_stream: loc.is_stream,
        is_internal: !loc.is_stream && cf.is_internal_location(),
    };
    let name = cf.level_name().to_vec();
    let draft = cf.draft();
    // OpenResty merges levels of its own in each worker, when the draft no longer has a plan.
    let Some(plan) = &draft.plan else {
        return Ok(());
    };
    // The id finds this level again after a reload, for requests in the queue of a cap.
    loc.level_id = above.level_id.child(&name, &mut draft.level_names);
    let mut phases = select(loc, draft, plan)?;
    if let (Some(unset), Some(inputs)) = (unset, &draft.inputs)
        && !unset.is_empty()
    {
        let reads_unset = |at: &u16| {
            let mut templates = read_at_decision(draft, plan, *at).into_iter();
            templates.any(|template| inputs.reads_any(template, &unset))
        };
        let early = applied(&phases.early, &plan.catalog).map(|(at, _)| at);
        let (late, others) = early.partition(reads_unset);
        loc.late_rules = after_access::with_related(&plan.catalog.table, late, others);
        phases = select(loc, draft, plan)?;
        draft.defers_limits |= !loc.late_rules.is_empty();
    }
    let Phases { early, deferred } = phases;
    if loc.level.is_on() {
        warn_if_too_early(draft, &early, moment);
        warn_if_too_early(draft, &deferred, moment);
        let warnings = [
            two_queues_warning(draft, [&early, &deferred]),
            late_wait_warning(draft, &early, &deferred),
        ];
        draft.warn(warnings.into_iter().flatten());
    }
    draft.levels.push(loc);
    Ok(())
}

/// Whether the level itself has a directive that selects limits. Call it before merging.
fn selects_limits(loc: &LocConf) -> bool {
    loc.level.names.is_some()
        || loc.level.domain.is_some()
        || !loc.limit_req.limits.is_empty()
        || !loc.limit_conn.limits.is_empty()
}

/// A warning if both a cap and a rule have a queue. nginx decides them one after the other.
fn two_queues_warning(draft: &Draft, phases: [&Limits; 2]) -> Option<String> {
    let table = &draft.plan.as_ref()?.catalog.table;
    let mut caps = phases.iter().flat_map(|limits| &limits.caps);
    let zone = &caps.find(|cap| cap.queue.is_some())?.zone;
    let mut rules = phases.into_iter().flat_map(order::rules);
    let queued = rules.find(|at| table.rules()[usize::from(*at)].stated_queue().is_some())?;
    Some(format!(
        "a request holds its slot of zone {zone} while it waits in the queue of rule {}; give a \
         location only one kind of queue",
        table.rule(queued)?.name
    ))
}

/// A warning if a request takes a slot before access checks, and can wait after them.
fn late_wait_warning(draft: &Draft, early: &Limits, deferred: &Limits) -> Option<String> {
    let table = &draft.plan.as_ref()?.catalog.table;
    let waits = |at: u16| {
        let rule = &table.rules()[usize::from(at)];
        rule.delay.is_some() || rule.stated_queue().is_some()
    };
    if !deferred.buckets.iter().any(Bucket::can_delay) && !order::rules(deferred).any(waits) {
        return None;
    }
    let mut rules = order::rules(early).filter_map(|at| table.rule(at));
    let name = match early.caps.first() {
        Some(cap) => &*cap.zone,
        None => &*rules.find(|rule| rule.is_concurrency())?.name,
    };
    Some(format!(
        "a request holds its slot of {name} while a limit with gabion_after_access makes it wait; \
         add {name} to gabion_after_access"
    ))
}

/// Gives a level its limits under the final catalog.
pub(super) fn finish(loc: &mut LocConf, draft: &Draft, plan: &Plan) -> Result<(), ConfError> {
    let Phases {
        mut early,
        mut deferred,
    } = select(loc, draft, plan)?;
    for limits in [&mut early, &mut deferred] {
        describe_rules(limits, draft, plan);
        describe_zones(limits, loc, draft, &plan.catalog);
        order::arrange(limits, loc, draft, &plan.catalog.table);
        find_sole_rules(limits, loc, draft, &plan.catalog);
    }
    // Under `gabion off`, the level keeps its empty limits.
    if loc.level.is_on() {
        loc.origins.rules = [&*early.rules, &deferred.rules].concat();
        loc.origins.domain = early.domain.clone().or_else(|| deferred.domain.clone());
        loc.early = early;
        loc.deferred = deferred;
    }
    Ok(())
}

/// Whether a request under this rule asks the member that owns its key.
fn is_exact(catalog: &Catalog, rule: u16) -> bool {
    catalog.table.exact_name(rule).is_some()
}

/// Sets the flags that say what the rules of `gabion_limit` and `gabion_domain` need.
fn describe_rules(limits: &mut Limits, draft: &Draft, plan: &Plan) {
    let catalog = &plan.catalog;
    let table = &catalog.table;
    let costs = &draft.settings.costs;
    // `may_park` covers exact rules, queues, slots and reservations.
    let has_flights = table.may_park() || plan.charges_status;
    // The loop is skipped if no rule at all can set a flag. That keeps a reload fast where many
    // locations share a large domain.
    if has_flights || !costs.is_empty() {
        for at in Vec::from_iter(order::rules(limits)) {
            let rule = &catalog.rules[usize::from(at)].rule;
            limits.has_costs |= costs.contains_key(&rule.name);
            let has_queue = table.queue(at).is_some();
            let outlasts_decision = rule.charge.is_some() || table.holds(at);
            limits.has_flight |= is_exact(catalog, at) || has_queue || outlasts_decision;
        }
    }
    // A plain rule reads only its own variables, and neither overrides nor stops other rules.
    limits.is_plain =
        limits.domain.is_none() && limits.rules.iter().all(|at| catalog.is_plain(*at));
}

/// Sets the flags that say what the buckets and caps need.
///
/// Waiting caps ask an owner or have a queue, while queued caps really make a request wait in one,
/// which a dry run never does. Buckets may recur if any level defers limits, since a redirect can
/// lead there.
fn describe_zones(limits: &mut Limits, loc: &LocConf, draft: &Draft, catalog: &Catalog) {
    let has_exact_bucket = limits
        .buckets
        .iter()
        .any(|bucket| is_exact(catalog, bucket.rule));
    limits.has_exact_buckets = has_exact_bucket && !loc.limit_req.is_dry_run();
    limits.buckets_may_recur = draft.defers_limits;
    let has_queue = limits.caps.iter().any(|cap| cap.queue.is_some());
    limits.has_waiting_caps =
        has_queue || limits.caps.iter().any(|cap| is_exact(catalog, cap.rule));
    limits.has_queued_caps = has_queue && !loc.limit_conn.is_dry_run();
}

/// Enables the fast path for a level with a single rule, or a single bucket, that only counts.
fn find_sole_rules(limits: &mut Limits, loc: &LocConf, draft: &Draft, catalog: &Catalog) {
    let sole = |rule, limit| Sole::of(&catalog.table, rule, catalog.locate(rule), limit);
    // The fast path keeps no check that could be refunded.
    let may_be_refunded = |rule: u16| {
        is_quota(&catalog.rules[usize::from(rule)].rule) && rejections::are_possible(draft, catalog)
    };
    if let [rule] = *limits.rules
        && limits.is_plain
        && !limits.has_costs
        && !may_be_refunded(rule)
    {
        limits.sole_rule = sole(rule, None).map(|sole| (sole, [(rule, Counter::Allowed)]));
    }
    if let [bucket] = &*limits.buckets
        && !loc.limit_req.is_dry_run()
    {
        // `depth` is this location's burst, if another location gives the zone a larger one.
        limits.sole_bucket = sole(bucket.rule, bucket.depth);
    }
}

/// A level's limits before and after access checks.
#[derive(Default)]
struct Phases {
    early: Limits,
    deferred: Limits,
}

impl Phases {
    /// Adds the rules of a domain. If only some are late, the others stay early, so that they still
    /// count failed logins.
    fn add_domain(
        &mut self,
        table: &RuleTable,
        name: &str,
        is_deferred: bool,
        is_late: impl Fn(u16) -> bool,
    ) {
        let all = table.request_rules(name.as_bytes());
        if !all.iter().any(|at| is_late(*at)) {
            let limits = self.get_mut(is_deferred);
            limits.domain = Some(name.into());
            limits.program = table.program(name.as_bytes()).cloned();
            return;
        }
        let (late, early): (Vec<_>, Vec<_>) = all.iter().partition(|at| is_late(**at));
        for (limits, rules) in [(&mut self.early, early), (&mut self.deferred, late)] {
            limits.domain = Some(name.into());
            limits.program = Some(Arc::new(table.program_of(&rules)));
        }
    }

    fn get_mut(&mut self, is_deferred: bool) -> &mut Limits {
        if is_deferred {
            &mut self.deferred
        } else {
            &mut self.early
        }
    }
}

/// Finds the rules that one level names.
struct Finder<'a> {
    draft: &'a Draft,
    plan: &'a Plan,
    is_stream: bool,
}

impl Finder<'_> {
    /// The index of the rule called `name`. Errors name the `directive`.
    fn rule(&self, directive: &str, name: &str) -> Result<u16, ConfError> {
        let catalog = &self.plan.catalog;
        let at = match self.plan.named.get(name) {
            Some(at) => *at,
            // The index has only the names in `gabion_limit`. This search also words the error.
            None => catalog.find(name)?,
        };
        if self.draft.is_in_stream(&catalog.rules[at]) != self.is_stream {
            let why = "http and stream have different variables, so each declares its own";
            return Err(ConfError::new(directive, name, why));
        }
        Ok(u16::try_from(at).unwrap_or(u16::MAX))
    }

    /// The index of the rule that stands for the zone of a bucket or a cap.
    ///
    /// Each zone of `gabion_limit_req` or `gabion_limit_conn` is one rule of the catalog.
    fn rule_of_zone(&self, family: Family, limit: &Limit) -> Result<u16, ConfError> {
        let zone = self.draft.stock[family as usize].declared.get(&limit.zone);
        let name = zone.and_then(|zone| zone.rule.as_ref());
        self.rule(family.limit_directive(), name.unwrap_or(&limit.zone))
    }
}

/// Resolves the names in a level's directives, and sorts the limits into the two phases.
fn select(loc: &LocConf, draft: &Draft, plan: &Plan) -> Result<Phases, ConfError> {
    let catalog = &plan.catalog;
    let after_access = &loc.after_access;
    let known = catalog
        .rules
        .iter()
        .flat_map(|bound| [&*bound.rule.name, &bound.rule.domain]);
    let zones = draft.stock.iter().flat_map(|zones| zones.names());
    after_access.check(known.chain(zones))?;
    let finder = Finder {
        draft,
        plan,
        is_stream: loc.is_stream,
    };
    let is_late = |at: u16| {
        loc.late_rules
            .contains(&catalog.rules[usize::from(at)].rule.name)
    };
    let mut phases = Phases::default();
    if let Some(Names::Rules(names)) = &loc.level.names {
        for name in names {
            let at = finder.rule("gabion_limit", name)?;
            let domain = &catalog.rules[usize::from(at)].rule.domain;
            // Such a zone has no limit of its own, since each `gabion_limit_conn` gives the number.
            if domain == Family::Conn.name() && catalog.table.holds(at) {
                let why = "it is a zone of connections; write gabion_limit_conn ZONE NUMBER";
                return Err(ConfError::new("gabion_limit", name, why));
            }
            let is_deferred =
                after_access.defers(name) || after_access.defers(domain) || is_late(at);
            phases.get_mut(is_deferred).rules.push(at);
        }
    }
    if let Some(Domain::Of(name)) = &loc.level.domain {
        catalog.check_domain(name)?;
        after_access.check_domain(catalog, name)?;
        phases.add_domain(&catalog.table, name, after_access.defers(name), is_late);
    }
    for limit in &loc.limit_req.limits {
        let rule = finder.rule_of_zone(Family::Req, limit)?;
        let bucket = Bucket::new(limit, &draft.stock[Family::Req as usize], rule);
        let phase = phases.get_mut(after_access.defers(&limit.zone) || is_late(rule));
        phase.buckets.extend(bucket);
    }
    // A level's caps are decided together, so deferring one of them defers all.
    let caps = &loc.limit_conn.limits;
    let phase = phases.get_mut(caps.iter().any(|limit| {
        after_access.defers(&limit.zone)
            || finder.rule_of_zone(Family::Conn, limit).is_ok_and(is_late)
    }));
    for limit in caps {
        let rule = finder.rule_of_zone(Family::Conn, limit)?;
        phase
            .caps
            .extend(Cap::new(limit, catalog, rule, loc.level_id));
        // `queue_fair_by=` gives the value (the tenant) among which a queue shares its places.
        let tenants = draft.tenants.of(loc.is_stream);
        if let Some(text) = limit.fair_by.as_ref().and_then(|by| tenants.get(by)) {
            phase.tenants.push((rule, text.clone()));
        }
    }
    loc.uninherited.remove_from(&mut phases.early);
    loc.uninherited.remove_from(&mut phases.deferred);
    Ok(phases)
}

/// Each rule of the limits, with the name by which the level applies it.
fn applied<'l>(limits: &'l Limits, catalog: &'l Catalog) -> impl Iterator<Item = (u16, &'l str)> {
    let rules = limits
        .rules
        .iter()
        .map(|at| (*at, &*catalog.rules[usize::from(*at)].rule.name));
    let buckets = limits
        .buckets
        .iter()
        .map(|bucket| (bucket.rule, &*bucket.zone));
    let caps = limits.caps.iter().map(|cap| (cap.rule, &*cap.zone));
    let domain = limits.domain.iter().zip(&limits.program);
    let of_domain = domain.flat_map(|(domain, program)| {
        let rules = program.request_rules().iter();
        rules.map(move |at| (*at, &**domain))
    });
    rules.chain(buckets).chain(caps).chain(of_domain)
}

/// Warns about the limits that read a variable which has no value at that moment.
///
/// `inputs` knows what each template depends on, and caches that. It is moved out of the draft
/// while it is in use.
fn warn_if_too_early(draft: &mut Draft, limits: &Limits, moment: Moment) {
    let (Some(mut inputs), Some(plan)) = (draft.inputs.take(), &draft.plan) else {
        return;
    };
    let mut warnings = Vec::new();
    for (at, name) in applied(limits, &plan.catalog) {
        let mut templates = read_at_decision(draft, plan, at).into_iter();
        let problem = templates.find_map(|template| inputs.problem(template, moment));
        if let Some(problem) = problem {
            let place = plan.catalog.rules[usize::from(at)].rule.place.as_ref();
            let place = place.map_or(String::new(), |place| format!(" at {place}"));
            warnings.push(format!("\"{name}\"{place} {problem}"));
        }
    }
    draft.inputs = Some(inputs);
    draft.warn(warnings);
}

/// The templates that a rule's decision evaluates.
fn read_at_decision<'d>(draft: &'d Draft, plan: &'d Plan, at: u16) -> Vec<&'d String> {
    let catalog = &plan.catalog;
    let bound @ Bound { rule, .. } = &catalog.rules[usize::from(at)];
    let mut templates = draft.templates(bound);
    // Such a cost is read after the response, so it may use the response's variables.
    let is_charged_late = rule.charge.is_some() || catalog.table.holds(at);
    if is_charged_late {
        templates.cost = None;
    }
    let mut all = templates.into_all();
    // A rule without templates for its key takes the key from attributes.
    if bound.bindings.is_empty() {
        let names = dependencies::raw(rule, catalog.table.attributes().attributes());
        let sources = catalog.sources.iter().filter(|source| !source.is_status);
        let read = sources.filter(|source| names.contains(source.name.as_bytes()));
        all.extend(read.map(|source| &source.template));
    }
    // A price is a cost from the rules file, which is computed from attributes too.
    if let Some((_, price)) = Price::on_arrival(rule) {
        let derived = catalog.table.attributes().attributes();
        let names = Vec::from_iter(price.names().flat_map(|name| derived.sources_of(name)));
        let read = catalog
            .sources
            .iter()
            .filter(|source| names.contains(&source.name));
        all.extend(read.map(|source| &source.template));
    }
    all
}
