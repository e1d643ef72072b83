//! The configuration: creating, reading, merging, building.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use gabion_rule::KeyHasher;
use gabion_table::RawMem;

use super::body::Body;
use super::parser::Conf;
use super::text::Text;
use super::{log, shm, status};
use crate::catalog::{Bound, Catalog};
use crate::error::ConfError;
use crate::evaluate::Scratch;
use crate::gossip::shared_hasher;
use crate::level::{self, Domain, Level, Names};
use crate::settings::Settings;
use crate::zone::{Kept, Zone};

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
    pub(super) catalog: Catalog,
    /// Indices of the rules that `gabion_limit` names.
    named: BTreeMap<String, usize>,
    /// What new zones take over from the previous configuration; set with the first of them.
    pub(super) inherited: OnceLock<shm::Inherited>,
    /// Set with the first zone's memory when nobody else shares it.
    pub(super) hasher: OnceLock<KeyHasher>,
    pub(super) compiled: Vec<Compiled>,
    pub(super) scratch: RefCell<Scratch>,
    /// By slot of the attributes that rules ask for.
    pub(super) sources: Vec<Text>,
    /// The status, for rules that are charged once it is known.
    pub(super) status: Option<Text>,
    /// What new zones are given; set with the first of them.
    pub(super) identity: OnceLock<Kept>,
    /// Set when nginx has mapped the memory; by index of the catalog's zones.
    pub(super) zones: Vec<OnceLock<Arc<SharedZone>>>,
}

/// The module's part of `http`.
#[derive(Default)]
pub(super) struct MainConf {
    pub(super) settings: Box<Settings>,
    pub(super) ready: Option<Box<Ready>>,
}

/// The module's part of a location.
#[derive(Default)]
pub(super) struct LocConf {
    pub(super) level: Level,
    pub(super) body: Option<Rc<Body>>,
    /// Whether requests are asked here.
    pub(super) asks: bool,
    /// Whether each rule here is asked by its bindings alone, and knows of no other.
    pub(super) is_plain: bool,
    /// Indices of the catalog's rules that are named here.
    pub(super) rules: Box<[u16]>,
    /// Whose rules with `match: request` are asked, too.
    pub(super) domain: Option<Box<str>>,
    /// How `gabion_status` answers here.
    pub(super) report: Option<super::status::Form>,
}

/// Applies one directive.
pub(super) fn apply(cf: &mut Conf<'_>, name: &str, args: &[&str]) -> Result<(), ConfError> {
    let place = cf.place();
    match (name, args) {
        ("gabion_status", _) => status::directive(cf, args),
        ("gabion_reject_body", _) => {
            let body = Rc::new(Body::compile(cf, args)?);
            let why = "it was given at this level already; keep one of the two";
            match cf.loc_mut().body.replace(body) {
                Some(_) => Err(ConfError::new(name, args.join(" "), why)),
                None => Ok(()),
            }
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
    cf.main_mut().ready = Some(Box::new(build(cf, settings)?));
    shm::add_zones(cf)
}

fn build(cf: &Conf<'_>, mut settings: Settings) -> Result<Ready, ConfError> {
    settings.finish()?;
    let hasher = shared_hasher(&settings);
    let catalog = Catalog::build(&settings, hasher.as_ref())?;
    settings.size_tunables(&catalog);
    let compiled = catalog.rules.iter().map(|bound| compiled(cf, bound));
    let compiled = compiled.collect::<Result<Vec<_>, _>>()?;
    let (sources, status) = {
        let compile = |template: &str| {
            let fault = || ConfError::new("gabion_bind", template, "it cannot be compiled");
            cf.compile(template).ok_or_else(fault)
        };
        let all = catalog.sources.iter();
        let mut status = all.clone().filter(|source| source.is_status);
        let status = status
            .next()
            .map(|source| compile(&source.template))
            .transpose()?;
        (
            all.map(|source| compile(&source.template))
                .collect::<Result<_, _>>()?,
            status,
        )
    };
    for notice in settings.notices.iter().chain(&catalog.notices) {
        cf.log().line(log::NOTICE, notice);
    }
    let names = catalog.rules.iter().map(|bound| &bound.rule.name).zip(0..);
    let named = names.filter(|(name, _)| settings.named.rules.contains(*name));
    Ok(Ready {
        named: named.map(|(name, at)| (name.clone(), at)).collect(),
        inherited: OnceLock::new(),
        hasher: hasher.map_or_else(OnceLock::new, OnceLock::from),
        identity: OnceLock::new(),
        scratch: RefCell::new(Scratch::new(catalog.rules.len())),
        zones: catalog.zones.iter().map(|_| OnceLock::new()).collect(),
        settings: Arc::new(settings),
        catalog,
        compiled,
        sources,
        status,
    })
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
pub(super) fn merge(cf: &Conf<'_>, above: &LocConf, loc: &mut LocConf) -> Result<(), ConfError> {
    loc.level.inherit(&above.level);
    loc.body = loc.body.take().or_else(|| above.body.clone());
    cf.ready().map_or(Ok(()), |ready| resolve(loc, ready))
}

fn resolve(loc: &mut LocConf, ready: &Ready) -> Result<(), ConfError> {
    let (catalog, mut rules) = (&ready.catalog, Vec::new());
    if let Some(Names::Rules(names)) = &loc.level.names {
        for name in names {
            let at = ready.named.get(name).copied();
            let at = at.map_or_else(|| catalog.find(name), Ok)?;
            rules.push(u16::try_from(at).unwrap_or(u16::MAX));
        }
    }
    let mut domain = None;
    if let Some(Domain::Of(name)) = &loc.level.domain {
        catalog.check_domain(name)?;
        domain = Some(name.as_str().into());
    }
    if loc.level.is_on() {
        loc.is_plain = domain.is_none() && rules.iter().all(|at| catalog.is_plain(*at));
        loc.asks = domain.is_some() || !rules.is_empty();
        loc.rules = rules.into();
        loc.domain = domain;
    }
    Ok(())
}
