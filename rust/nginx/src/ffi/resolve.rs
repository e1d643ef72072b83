//! Gives each level what it inherits, and turns the names in it into rules.

use gabion::rule::internal::dependencies;

use super::conf::{Draft, Limits, LocConf, Plan};
use super::parser::Conf;
use super::uninherited::Uninherited;
use crate::catalog::Bound;
use crate::error::ConfError;
use crate::evaluate::{Cap, Shortcuts};
use crate::level::{Domain, Names};
use crate::limit_req::Bucket;
use crate::lint::timing::Moment;
use crate::stock::{Family, Limit};
use gabion::rule::internal::queue::Queue;

/// Inherits from the level above, and checks the names. [`finish`] completes the level.
pub(super) fn merge(
    cf: &mut Conf<'_>,
    above: &LocConf,
    loc: &mut LocConf,
) -> Result<(), ConfError> {
    loc.uninherited = Uninherited::of(cf, loc, above);
    loc.level.inherit(&above.level);
    loc.origins.inherit(&above.origins, cf.block());
    // For `if` blocks. Nested locations do not inherit the handler that reads it.
    loc.report = loc.report.or(above.report);
    loc.admin = loc.admin.take().or_else(|| above.admin.clone());
    if let Some(endpoint) = &mut loc.admin {
        endpoint.learn_server_names(cf);
    }
    loc.body = loc.body.take().or_else(|| above.body.clone());
    loc.limit_req.inherit(&above.limit_req);
    loc.after_access.inherit(&above.after_access);
    loc.limit_conn.inherit(&above.limit_conn);
    loc.is_stream = cf.is_stream();
    let unset = (!loc.is_stream)
        .then(|| cf.auth_request_variables())
        .flatten();
    let moment = Moment {
        is_stream: loc.is_stream,
        is_internal: !loc.is_stream && cf.is_internal_location(),
        unset: &[],
    };
    let draft = cf.draft();
    // OpenResty merges levels of its own in each worker.
    let Some(plan) = &draft.plan else {
        return Ok(());
    };
    let [early, deferred] = select(loc, (draft, plan))?;
    if loc.level.is_on() {
        let unset = &unset.unwrap_or_default();
        warn_if_too_early(draft, &early, Moment { unset, ..moment });
        warn_if_too_early(draft, &deferred, moment);
        warn_of_two_queues(draft, [&early, &deferred]);
    }
    draft.levels.push(loc);
    Ok(())
}

/// nginx decides the two kinds one after the other.
fn warn_of_two_queues(draft: &mut Draft, phases: [&Limits; 2]) -> Option<()> {
    let table = &draft.plan.as_ref()?.catalog.table;
    let mut caps = phases.iter().flat_map(|limits| &limits.caps);
    let zone = &caps.find(|cap| cap.queue.is_some())?.zone;
    let domains = phases.iter().flat_map(|limits| &limits.domain);
    let of_domains = domains.flat_map(|domain| table.request_rules(domain.as_bytes()));
    let mut rules = (phases.iter().flat_map(|limits| &limits.rules)).chain(of_domains);
    let rule = table.rule(*rules.find(|at| Queue::of(table.extensions(**at)).is_some())?)?;
    let warning = format!(
        "a request holds its slot of zone {zone} while it waits in the queue of rule {}; give a \
         location only one kind of queue",
        rule.name
    );
    draft.warn(vec![warning]);
    Some(())
}

/// Gives a level its limits under the final catalog.
pub(super) fn finish(
    loc: &mut LocConf,
    (draft, plan): (&Draft, &Plan),
    shortcuts: &Shortcuts,
) -> Result<(), ConfError> {
    let (catalog, mut phases) = (&plan.catalog, select(loc, (draft, plan))?);
    let has_flights = catalog.table.any_exact() || catalog.table.any_holds() || plan.charges_status;
    for limits in &mut phases {
        let is_exact = |rule: &u16| catalog.table.exact_name(*rule).is_some();
        let domain = limits.domain.iter();
        let of_domain = domain.flat_map(|name| catalog.table.request_rules(name.as_bytes()));
        let mut all = limits.rules.iter().chain(of_domain);
        let name = |rule: &u16| &catalog.rules[usize::from(*rule)].rule.name;
        let (table, costs) = (&catalog.table, &draft.settings.costs);
        limits.has_costs =
            !costs.is_empty() && all.clone().any(|rule| costs.contains_key(name(rule)));
        let is_late = |rule: &u16| catalog.rules[usize::from(*rule)].rule.charge.is_some();
        limits.has_flight =
            has_flights && all.any(|rule| is_exact(rule) || is_late(rule) || table.holds(*rule));
        limits.has_exact_buckets =
            !loc.limit_req.is_dry_run() && limits.buckets.iter().any(|b| is_exact(&b.rule));
        limits.buckets_may_recur = draft.defers_limits;
        let has_queue = limits.caps.iter().any(|cap| cap.queue.is_some());
        limits.has_waiting_caps = has_queue || limits.caps.iter().any(|cap| is_exact(&cap.rule));
        limits.has_queued_caps = has_queue && !loc.limit_conn.is_dry_run();
        limits.is_plain =
            limits.domain.is_none() && limits.rules.iter().all(|at| catalog.is_plain(*at));
        if limits.is_plain && !limits.has_costs {
            let mut bound = limits
                .rules
                .iter()
                .map(|at| &catalog.rules[usize::from(*at)]);
            limits.has_conditions = bound.any(|b| b.except_if.is_some() || b.only_if.is_some());
            let rules = limits.rules.iter().map(|rule| (*rule, None));
            limits.prepared_rules = shortcuts.get(catalog, rules.collect());
        }
        if let ([only], false) = (&*limits.buckets, loc.limit_req.is_dry_run()) {
            limits.prepared_bucket = shortcuts.get(catalog, vec![(only.rule, only.depth)]);
        }
    }
    if loc.level.is_on() {
        let [early, deferred] = &phases;
        loc.origins.rules = [&*early.rules, &deferred.rules].concat();
        loc.origins.domain = early.domain.clone().or_else(|| deferred.domain.clone());
        [loc.early, loc.deferred] = phases;
    }
    Ok(())
}

/// A level's early and deferred limits.
fn select(loc: &LocConf, (draft, plan): (&Draft, &Plan)) -> Result<[Limits; 2], ConfError> {
    let (catalog, mut phases) = (&plan.catalog, <[Limits; 2]>::default());
    let known = catalog
        .rules
        .iter()
        .flat_map(|bound| [&*bound.rule.name, &bound.rule.domain]);
    let zones = draft.stock.iter().flat_map(|zones| zones.names());
    loc.after_access.check(known.chain(zones))?;
    let phase = |name: &str| usize::from(loc.after_access.defers(name));
    let find = |directive: &str, name: &str| {
        let at = plan.named.get(name).copied();
        let at = at.map_or_else(|| catalog.find(name), Ok)?;
        if draft.is_in_stream(&catalog.rules[at]) != loc.is_stream {
            let why = "http and stream have different variables, so each declares its own";
            return Err(ConfError::new(directive, name, why));
        }
        Ok(u16::try_from(at).unwrap_or(u16::MAX))
    };
    if let Some(Names::Rules(names)) = &loc.level.names {
        for name in names {
            let at = find("gabion_limit", name)?;
            let domain = &catalog.rules[usize::from(at)].rule.domain;
            if domain == Family::Conn.name() && catalog.table.holds(at) {
                let why = "it is a zone of connections; write gabion_limit_conn ZONE NUMBER";
                return Err(ConfError::new("gabion_limit", name, why));
            }
            let phase = phase(name).max(phase(domain));
            phases[phase].rules.push(at);
        }
    }
    if let Some(Domain::Of(name)) = &loc.level.domain {
        catalog.check_domain(name)?;
        loc.after_access.check_domain(catalog, name)?;
        phases[phase(name)].domain = Some(name.as_str().into());
    }
    let rule_of = |family: Family, limit: &Limit| {
        let zone = draft.stock[family as usize].declared.get(&limit.zone);
        find(
            family.directives()[0],
            zone.and_then(|zone| zone.rule.as_ref())
                .unwrap_or(&limit.zone),
        )
    };
    for limit in &loc.limit_req.limits {
        let bucket = Bucket::new(
            limit,
            &draft.stock[Family::Req as usize],
            rule_of(Family::Req, limit)?,
        );
        phases[phase(&limit.zone)].buckets.extend(bucket);
    }
    // They are decided together, so one that waits for access checks makes all wait.
    let caps = &mut phases[loc
        .limit_conn
        .limits
        .iter()
        .map(|l| phase(&l.zone))
        .max()
        .unwrap_or(0)]
    .caps;
    for limit in &loc.limit_conn.limits {
        caps.extend(Cap::new(limit, catalog, rule_of(Family::Conn, limit)?));
    }
    for limits in &mut phases {
        loc.uninherited.remove_from(limits);
    }
    Ok(phases)
}

/// Warns about the limits that read a variable which has no value at that moment.
fn warn_if_too_early(draft: &mut Draft, limits: &Limits, moment: Moment<'_>) {
    let Some((mut inputs, plan)) = draft.inputs.take().zip(draft.plan.as_ref()) else {
        return;
    };
    let bound = |at: u16| &plan.catalog.rules[usize::from(at)];
    let rules = limits.rules.iter().map(|at| (*at, &*bound(*at).rule.name));
    let zones = (limits.buckets.iter()).map(|bucket| (bucket.rule, &*bucket.zone));
    let caps = limits.caps.iter().map(|cap| (cap.rule, &*cap.zone));
    let of_domain = limits.domain.iter().flat_map(|domain| {
        let rules = plan.catalog.table.request_rules(domain.as_bytes());
        rules.iter().map(move |at| (*at, &**domain))
    });
    let warning = |(at, name): (u16, &str)| {
        let mut templates = read_at_decision(draft, plan, at).into_iter();
        let problem = templates.find_map(|template| inputs.problem(template, name, moment))?;
        let place = bound(at).rule.place.as_ref();
        let place = place.map_or(String::new(), |place| format!(" at {place}"));
        Some(format!("\"{name}\"{place} {problem}"))
    };
    let all = rules.chain(zones).chain(caps).chain(of_domain);
    let warnings = Vec::from_iter(all.filter_map(warning));
    draft.inputs = Some(inputs);
    draft.warn(warnings);
}

/// The templates that a rule's decision evaluates.
fn read_at_decision<'d>(draft: &'d Draft, plan: &'d Plan, at: u16) -> Vec<&'d String> {
    let catalog = &plan.catalog;
    let bound @ Bound { rule, .. } = &catalog.rules[usize::from(at)];
    let (bindings, [except_if, only_if, cost, estimate]) = draft.templates(bound);
    let is_charged_late = rule.charge.is_some() || catalog.table.holds(at);
    let options = [
        except_if,
        only_if,
        cost.filter(|_| !is_charged_late),
        estimate,
    ];
    let mut all = Vec::from_iter(bindings.chain(options.into_iter().flatten()));
    if bound.bindings.is_empty() {
        let names = dependencies::raw(rule, catalog.table.attributes().attributes());
        let sources = catalog.sources.iter().filter(|source| !source.is_status);
        let read = sources.filter(|source| names.contains(source.name.as_bytes()));
        all.extend(read.map(|source| &source.template));
    }
    all
}
