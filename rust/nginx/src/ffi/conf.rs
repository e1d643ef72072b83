//! The configuration: creating, reading, merging, building.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use gabion::driver::monotonic_ns;
use gabion::rule::{KeyHasher, Place};
use gabion::table::RawMem;

use super::body::Body;
use super::parser::Conf;
use super::text::Text;
use super::{lint, log, shm, status};
use crate::admin::Site;
use crate::after_access::{self, AfterAccess};
use crate::catalog::{Bound, Catalog, SourceText};
use crate::error::ConfError;
use crate::evaluate::{Scratch, Shortcut, Shortcuts};
use crate::gossip::shared_hasher;
use crate::level::{self, Domain, Level, Names};
use crate::limit_req::{self, Bucket};
use crate::lint::{missed_prefixes, unshareable_keys};
use crate::retention::Retention;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::zone::{Kept, Zone};

const NO_RULES: &str = "there are no rules, so every request is admitted. An nginx that starts \
                        without any does not gossip, and cannot keep counts for its peers";

/// A zone in memory that workers share.
pub(super) type SharedZone = Zone<RawMem>;

/// nginx's form of one rule's texts.
pub(super) struct Compiled {
    pub(super) bindings: Vec<Text>,
    pub(super) except_if: Option<Text>,
    pub(super) only_if: Option<Text>,
    /// What its denials answer.
    pub(super) body: Option<Body>,
}

/// What is made of a whole configuration.
pub(super) struct Ready {
    pub(super) settings: Arc<Settings>,
    pub(super) catalog: Arc<Catalog>,
    /// Set when nginx has mapped it, if a location serves metrics.
    pub(super) shared: OnceLock<Arc<Shared>>,
    pub(super) limit_req: limit_req::Zones,
    pub(super) retention: Retention,
    /// Whether any rule has `delay`.
    pub(super) has_delays: bool,
    /// Indices of the rules that `gabion_limit` names.
    named: BTreeMap<String, usize>,
    /// What new zones take over from the previous configuration; set with the first of them.
    pub(super) inherited: OnceLock<shm::Inherited>,
    /// Set with the first zone's memory when nobody else shares it.
    pub(super) hasher: OnceLock<KeyHasher>,
    pub(super) compiled: Vec<Compiled>,
    pub(super) scratch: RefCell<Scratch>,
    shortcuts: Shortcuts,
    /// By slot of the attributes that rules ask for.
    pub(super) sources: Vec<Text>,
    /// The status, for rules that are charged once it is known.
    pub(super) status: Option<Text>,
    /// What new zones are given; set with the first of them.
    pub(super) identity: OnceLock<Kept>,
    /// Set when nginx has mapped the memory; by index of the catalog's zones.
    pub(super) zones: Vec<OnceLock<Arc<SharedZone>>>,
}

impl Ready {
    pub(super) fn site(&self) -> Site {
        Site {
            settings: Arc::clone(&self.settings),
            catalog: Arc::clone(&self.catalog),
            zones: self.zones.iter().map(|zone| zone.get().cloned()).collect(),
            hasher: self.hasher.get().cloned(),
            shared: self.shared.get().cloned(),
            built_for: super::guard::built_for(),
        }
    }
}

/// The module's part of `http`.
#[derive(Default)]
pub(super) struct MainConf {
    pub(super) settings: Box<Settings>,
    pub(super) ready: Option<Box<Ready>>,
    _reload: super::reloads::Attempt,
    limit_req: limit_req::Zones,
    /// Whether any level has `gabion_after_access`.
    pub(super) defers_limits: bool,
    /// What was logged while merging levels.
    warnings: BTreeSet<String>,
}

/// The module's part of a location.
#[derive(Default)]
pub(super) struct LocConf {
    pub(super) level: Level,
    pub(super) body: Option<Rc<Body>>,
    pub(super) limit_req: limit_req::Level,
    after_access: AfterAccess,
    /// Evaluated before access checks.
    pub(super) early: Limits,
    /// Evaluated after them.
    pub(super) deferred: Limits,
    /// How `gabion_status` answers here.
    pub(super) report: Option<super::status::Form>,
    pub(super) admin: Option<super::admin::Endpoint>,
}

/// The limits of a location in one phase.
#[derive(Default)]
pub(super) struct Limits {
    /// Whether no rule needs attributes or depends on another.
    pub(super) is_plain: bool,
    /// Indices of the rules that `gabion_limit` names.
    pub(super) rules: Vec<u16>,
    pub(super) domain: Option<Box<str>>,
    pub(super) buckets: Vec<Bucket>,
    /// Whether any of the rules asks owners.
    pub(super) has_exact_rules: bool,
    /// Whether any of the buckets does.
    pub(super) has_exact_buckets: bool,
    pub(super) prepared_rules: Shortcut,
    pub(super) prepared_bucket: Shortcut,
}

/// Applies one directive.
pub(super) fn apply(
    cf: &mut Conf<'_>,
    name: &str,
    args: &[&str],
    place: Place,
) -> Result<(), ConfError> {
    match (name, args) {
        ("gabion_admin", _) => super::admin::directive(cf, args),
        ("gabion_status", _) => status::directive(cf, args),
        ("gabion_reject_body", _) => {
            let body = Rc::new(Body::compile(cf, args)?);
            let why = "it was given at this level already; keep one of the two";
            match cf.loc_mut().body.replace(body) {
                Some(_) => Err(ConfError::new(name, args.join(" "), why)),
                None => Ok(()),
            }
        }
        (after_access::DIRECTIVE, _) => {
            cf.main_mut().defers_limits = true;
            cf.loc_mut().after_access.apply(args, &place)
        }
        (limit_req::ZONE_DIRECTIVE, [key, ..]) if cf.compile(key).is_none() => Err(ConfError::new(
            name,
            *key,
            "write variables as $name or ${name}",
        )),
        (limit_req::ZONE_DIRECTIVE, _) => cf.main_mut().limit_req.declare(args, place),
        _ if limit_req::DIRECTIVES.contains(&name) => {
            cf.loc_mut().limit_req.apply(name, args)?;
            if let Some(limit) = cf.loc_mut().limit_req.limits.last().cloned() {
                cf.main_mut().limit_req.note_use(limit, place);
            }
            Ok(())
        }
        _ if level::DIRECTIVES.contains(&name) => {
            // Only the rules and domains that some level names need their attributes bound.
            let names = args
                .iter()
                .filter(|arg| **arg != "off")
                .map(|arg| (*arg).to_owned());
            match name {
                "gabion_domain" => cf.main_mut().settings.named.domains.extend(names),
                "gabion_limit" => cf.main_mut().settings.named.rules.extend(names),
                _ => {}
            }
            cf.loc_mut().level.apply(name, args)
        }
        (_, &[path]) if name.ends_with("_file") && (name, path) != ("gabion_state_file", "off") => {
            let path = cf.path(path);
            cf.main_mut().settings.apply(name, &[&path], place)
        }
        _ => cf.main_mut().settings.apply(name, args, place),
    }
}

/// Builds the rules and declares their zones, once all of `http` is read.
pub(super) fn init_main(cf: &mut Conf<'_>) -> Result<(), ConfError> {
    let settings = std::mem::take(&mut *cf.main_mut().settings);
    let limit_req = std::mem::take(&mut cf.main_mut().limit_req);
    let ready = build(cf, settings, limit_req, shm::active(cf))?;
    cf.main_mut().ready = Some(Box::new(ready));
    shm::add_zones(cf)
}

fn build(
    cf: &Conf<'_>,
    mut settings: Settings,
    mut limit_req: limit_req::Zones,
    previous: Option<&Ready>,
) -> Result<Ready, ConfError> {
    settings.finish()?;
    let gossips = settings.bind.is_some();
    let outline = match gossips || limit_req.is_mentioned() {
        true => lint::outline(cf),
        false => Vec::new(),
    };
    if limit_req.is_mentioned() {
        lint::report(missed_prefixes(&outline, gossips));
    }
    limit_req.add_to(&mut settings)?;
    let hasher = shared_hasher(&settings);
    let mut catalog = Catalog::build(&settings, hasher.as_ref())?;
    if gossips {
        lint::report(unshareable_keys(&outline, &catalog, &settings));
    }
    let retention = previous.map_or_else(Retention::default, |old| {
        let catalogs = (&*old.catalog, &mut catalog);
        log::listening(|| {
            old.retention
                .carry_over(catalogs, hasher.as_ref(), monotonic_ns())
        })
    });
    if catalog.rules.is_empty() && settings.bind.is_some() {
        log::say(log::WARN, NO_RULES, "no_rules");
    }
    settings.size_tunables(&catalog);
    prepare_exact(&mut settings, &catalog)?;
    let compiled = catalog.rules.iter().map(|bound| compiled(cf, bound));
    let compiled = compiled.collect::<Result<Vec<_>, _>>()?;
    let (sources, status) = compiled_sources(cf, &catalog)?;
    for notice in settings.notices.iter().chain(&catalog.notices) {
        match settings.is_warning(notice) {
            true => log::say(log::WARN, notice, "config_warning"),
            false => log::say(log::NOTICE, notice, "config_notice"),
        }
    }
    let names = catalog.rules.iter().map(|bound| &bound.rule.name).zip(0..);
    let named = names.filter(|(name, _)| settings.named.rules.contains(*name));
    let mut rules = (0..=u16::MAX).take(catalog.rules.len());
    Ok(Ready {
        limit_req,
        retention,
        has_delays: rules.any(|rule| catalog.table.extensions(rule).delay.is_some()),
        named: named.map(|(name, at)| (name.clone(), at)).collect(),
        inherited: OnceLock::new(),
        hasher: hasher.map_or_else(OnceLock::new, OnceLock::from),
        identity: OnceLock::new(),
        scratch: RefCell::new(Scratch::new(catalog.rules.len())),
        zones: catalog.zones.iter().map(|_| OnceLock::new()).collect(),
        settings: Arc::new(settings),
        catalog: Arc::new(catalog),
        shared: OnceLock::new(),
        shortcuts: Shortcuts::default(),
        compiled,
        sources,
        status,
    })
}

/// Opens the socket through which workers reach the owners, if any rule asks them.
fn prepare_exact(settings: &mut Settings, catalog: &Catalog) -> Result<(), ConfError> {
    settings.find_exact(&catalog.table);
    let opened = settings.exact.is_asking().then(crate::exact::listen);
    opened.unwrap_or(Ok(())).map_err(|error| {
        let why = format!("exact rules need a Unix socket between the workers: {error}");
        ConfError::new("gabion_limit_rule", "pace=exact", why)
    })
}

/// The texts of the attributes, and that of the status if a rule asks for it.
fn compiled_sources(
    cf: &Conf<'_>,
    catalog: &Catalog,
) -> Result<(Vec<Text>, Option<Text>), ConfError> {
    let compile = |source: &SourceText| {
        let fault = || ConfError::new("gabion_bind", &source.template, "it cannot be compiled");
        cf.compile(&source.template).ok_or_else(fault)
    };
    let status = catalog.sources.iter().find(|source| source.is_status);
    let all = catalog
        .sources
        .iter()
        .map(compile)
        .collect::<Result<_, _>>()?;
    Ok((all, status.map(compile).transpose()?))
}

fn compiled(cf: &Conf<'_>, bound: &Bound) -> Result<Compiled, ConfError> {
    let fault = |text: &str| {
        let why = format!("rule {}: its text cannot be compiled", bound.rule.name);
        ConfError::new("gabion_limit_rule", text, why)
    };
    let compile = |text: &str| cf.compile(text).ok_or_else(|| fault(text));
    let bindings = bound.bindings.iter().map(|b| compile(&b.template));
    let denial = bound.rule.denial.as_ref();
    let text = denial.and_then(|denial| denial.body.as_deref());
    let body = text.map(|text| {
        let kind = denial.and_then(|denial| denial.content_type.as_deref());
        Body::literal(text, kind)
    });
    Ok(Compiled {
        bindings: bindings.collect::<Result<_, _>>()?,
        except_if: bound.except_if.as_deref().map(compile).transpose()?,
        only_if: bound.only_if.as_deref().map(compile).transpose()?,
        body,
    })
}

/// A level takes what it does not give from the one above, and its names become rules.
pub(super) fn merge(
    cf: &mut Conf<'_>,
    above: &LocConf,
    loc: &mut LocConf,
) -> Result<(), ConfError> {
    loc.level.inherit(&above.level);
    // For `if` blocks. Nested locations do not inherit the handler that reads it.
    loc.report = loc.report.or(above.report);
    loc.admin = loc.admin.take().or_else(|| above.admin.clone());
    loc.body = loc.body.take().or_else(|| above.body.clone());
    loc.limit_req.inherit(&above.limit_req);
    loc.after_access.inherit(&above.after_access);
    let Some(ready) = cf.ready() else {
        return Ok(());
    };
    let limits = resolve(loc, ready)?;
    if loc.level.is_on() {
        [loc.early, loc.deferred] = limits;
    }
    let unset = cf.auth_request_variables();
    for warning in unset.map_or(Vec::new(), |unset| {
        too_early(&loc.early, &ready.catalog, &unset)
    }) {
        if cf.main_mut().warnings.insert(warning.clone()) {
            log::say(log::WARN, &warning, "config_warning");
        }
    }
    Ok(())
}

/// A location's early and deferred limits.
fn resolve(loc: &LocConf, ready: &Ready) -> Result<[Limits; 2], ConfError> {
    let (catalog, mut phases) = (&ready.catalog, <[Limits; 2]>::default());
    let known = catalog
        .rules
        .iter()
        .flat_map(|bound| [&*bound.rule.name, &bound.rule.domain]);
    loc.after_access
        .check(known.chain(ready.limit_req.names()))?;
    let phase = |name: &str| usize::from(loc.after_access.defers(name));
    if let Some(Names::Rules(names)) = &loc.level.names {
        for name in names {
            let at = ready.named.get(name).copied();
            let at = at.map_or_else(|| catalog.find(name), Ok)?;
            let phase = phase(name).max(phase(&catalog.rules[at].rule.domain));
            phases[phase]
                .rules
                .push(u16::try_from(at).unwrap_or(u16::MAX));
        }
    }
    if let Some(Domain::Of(name)) = &loc.level.domain {
        catalog.check_domain(name)?;
        loc.after_access.check_domain(catalog, name)?;
        phases[phase(name)].domain = Some(name.as_str().into());
    }
    let limits = loc.limit_req.limits.iter();
    for bucket in limits.filter_map(|limit| ready.limit_req.resolve(limit, &ready.named)) {
        phases[phase(&bucket.zone)].buckets.push(bucket);
    }
    for limits in &mut phases {
        let is_exact = |rule: &u16| catalog.table.exact_name(*rule).is_some();
        let domain = limits.domain.iter().filter(|_| catalog.table.any_exact());
        let of_domain = domain.flat_map(|name| catalog.table.request_rules(name.as_bytes()));
        limits.has_exact_rules = limits.rules.iter().chain(of_domain).any(is_exact);
        limits.has_exact_buckets =
            !loc.limit_req.is_dry_run() && limits.buckets.iter().any(|b| is_exact(&b.rule));
        limits.is_plain =
            limits.domain.is_none() && limits.rules.iter().all(|at| catalog.is_plain(*at));
        if limits.is_plain {
            let rules = limits.rules.iter().map(|rule| (*rule, None));
            limits.prepared_rules = ready.shortcuts.get(catalog, rules.collect());
        }
        if let ([only], false) = (&*limits.buckets, loc.limit_req.is_dry_run()) {
            limits.prepared_bucket = ready.shortcuts.get(catalog, vec![(only.rule, only.depth)]);
        }
    }
    Ok(phases)
}

/// Warnings about the limits that read a variable which is still `unset`.
fn too_early(limits: &Limits, catalog: &Catalog, unset: &[String]) -> Vec<String> {
    let rules = limits
        .rules
        .iter()
        .map(|at| (*at, &*catalog.rules[usize::from(*at)].rule.name));
    let zones = limits
        .buckets
        .iter()
        .map(|bucket| (bucket.rule, &*bucket.zone));
    let of_domain = limits.domain.iter().flat_map(|domain| {
        catalog
            .table
            .request_rules(domain.as_bytes())
            .iter()
            .map(move |at| (*at, &**domain))
    });
    let all = rules.chain(zones).chain(of_domain);
    all.filter_map(|(rule, name)| after_access::warning(catalog, rule, name, unset))
        .collect()
}
