//! The module's part of an nginx configuration, and the dispatch of its directives.
//!
//! The flags of a level's [`Limits`] are computed in advance, so that a request need not inspect
//! its rules.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use gabion_pipeline::run::Sole;
use gabion_pipeline::stats::Counter;
use gabion_rule::program::Program;
use gabion_rule::{KeyHasher, Place};
use gabion_table::{RawMem, Table};

use super::body::Body;
use super::parser::Conf;
use super::status;
use super::text::Text;
use crate::admin::Site;
use crate::config::after_access::{self, AfterAccess};
use crate::config::catalog::{Catalog, ZonePlan};
use crate::config::error::ConfError;
use crate::config::level::{self, Level};
use crate::config::limit_req::Bucket;
use crate::config::lint::neighbours::Neighbours;
use crate::config::lint::outline::Directive;
use crate::config::lint::timing::Inputs;
use crate::config::settings::Settings;
use crate::config::stock::{self, Family};
use crate::memory::shared::Shared;
use crate::memory::slots::{self, SlotZone};
use crate::memory::zone::{Kept, Zone};
use crate::reload::newer_limits::{Enforced, LevelId};
use crate::reload::retention::Retention;
use crate::request::evaluate::{self, Cap, Origins, Scratch};

/// A zone in memory that workers share.
pub(super) type SharedZone = Zone<RawMem>;

/// One value for `http`, and one for `stream`.
#[derive(Default)]
pub(super) struct PerBlock<T> {
    pub(super) http: T,
    pub(super) stream: T,
}

impl<T> PerBlock<T> {
    pub(super) fn of(&self, is_stream: bool) -> &T {
        if is_stream { &self.stream } else { &self.http }
    }

    fn of_mut(&mut self, is_stream: bool) -> &mut T {
        if is_stream {
            &mut self.stream
        } else {
            &mut self.http
        }
    }
}

/// nginx's form of one rule's texts.
pub(super) struct Compiled {
    /// The parts of its key.
    pub(super) bindings: Vec<Text>,
    /// The condition that exempts a request.
    pub(super) except_if: Option<Text>,
    /// The condition that a request must meet.
    pub(super) only_if: Option<Text>,
    /// Its `cost=`: the hits that a request counts for.
    pub(super) cost: Option<Text>,
    /// Whether that cost is a header of the upstream.
    pub(super) has_reported_cost: bool,
    /// What its cost reads that an internal redirect can change.
    pub(super) cost_inputs: crate::request::reported::CostInputs,
    /// Its `reserve=`: the hits that are held until the cost is known.
    pub(super) estimate: Option<Text>,
    /// Its `queue_fair_by=`: the value (the *tenant*) among which its queue shares its places.
    pub(super) tenant: Option<Text>,
    /// Whether it counts on this instance alone.
    pub(super) is_local: bool,
    /// Whether a `map` makes its key. A site exempts requests by mapping them to an empty key, so
    /// such a rule is not reported if it never matches.
    pub(super) has_mapped_key: bool,
    /// The body of its rejections, if the rule has one.
    pub(super) body: Option<Body>,
}

/// A complete configuration, as the workers use it.
pub(super) struct Ready {
    pub(super) settings: Arc<Settings>,
    pub(super) catalog: Arc<Catalog>,
    /// The shared memory for metrics and the admin API. Set when nginx has mapped it, if a location
    /// serves either.
    pub(super) shared: OnceLock<Arc<Shared>>,
    /// The zones of `gabion_limit_req` and of `gabion_limit_conn`, indexed by [`Family`].
    pub(super) stock: [stock::Zones; 2],
    /// The size of each part of the memory for slots, which requests hold under concurrency limits
    /// and reservations. There are no parts until a rule needs them.
    pub(super) slot_bytes: Vec<u64>,
    /// Collects the parts as nginx maps them. They move to `slots` with the last one.
    pub(super) slot_parts: RefCell<Vec<slots::Part>>,
    /// All parts joined. Set once nginx has mapped the last.
    pub(super) slots: OnceLock<SlotZone>,
    /// The rules that reloads have removed, whose counts are still kept.
    pub(super) retention: Retention,
    /// The token of the `gabion_admin` locations that have no token file.
    pub(super) generated_token: super::admin::GeneratedToken,
    /// Whether it replaces a running configuration.
    pub(super) is_reload: bool,
    /// Whether any rule has `delay`.
    pub(super) has_delays: bool,
    /// See [`super::rejections`].
    pub(super) undoes_rejections: bool,
    /// Whether any server of `stream` has `proxy_half_close on`.
    pub(super) has_half_close: bool,
    /// What its levels enforce, for the queued requests of older workers. Empty unless this
    /// configuration or the previous one has a queue.
    pub(super) enforced: Enforced,
    /// Its [`Zone::generation`], once it is active. The master raises that shared number when a
    /// reload replaces a configuration with queues, so a higher value tells queued requests of the
    /// reload.
    pub(super) generation: Cell<u64>,
    /// A second handle of each new zone's table, with the zone's index. `migration` takes these to
    /// copy the previous configuration's counts into them.
    pub(super) empty_tables: RefCell<Vec<(usize, Table<RawMem>)>>,
    /// Hashes keys under the counter secret. If no secret is shared with other members, this is set
    /// from the first zone's random secret, once nginx has mapped that zone.
    pub(super) hasher: OnceLock<KeyHasher>,
    /// The compiled templates, by rule.
    pub(super) compiled: Vec<Compiled>,
    /// The worker's buffers for one decision, which every request reuses.
    pub(super) scratch: RefCell<Scratch>,
    /// The template of each attribute that rules read, by the attribute's number.
    pub(super) sources: Vec<Text>,
    /// The status, for rules that are charged once it is known.
    pub(super) status: Option<Text>,
    /// Whether `gabion_bind` takes the status from another variable than `$status`. That variable
    /// is read only when the request ends.
    pub(super) rebinds_status: bool,
    /// Whether workers need the timer that collects relayed hits, which workers pass on after a
    /// reload has replaced their zones.
    pub(super) collects_charges: bool,
    /// `$upstream_bytes_sent` in `http` and in `stream`, if any rule reserves.
    pub(super) sent_upstream: PerBlock<Option<Text>>,
    /// The member's identity and secret, which all new zones get. Set with the first new zone.
    pub(super) identity: OnceLock<Kept>,
    /// Set when nginx has mapped the memory; by index of the catalog's zones.
    pub(super) zones: Vec<OnceLock<Arc<SharedZone>>>,
}

impl Ready {
    /// The zones of counters that nginx has mapped.
    pub(super) fn mapped_zones(&self) -> impl Iterator<Item = &Arc<SharedZone>> {
        self.zones.iter().filter_map(OnceLock::get)
    }

    /// The same, each with its plan.
    pub(super) fn planned_zones(&self) -> impl Iterator<Item = (&ZonePlan, &Arc<SharedZone>)> {
        let all = self.catalog.zones.iter().zip(&self.zones);
        all.filter_map(|(plan, zone)| Some((plan, zone.get()?)))
    }

    /// The zone that holds the gossip status and instance-wide statistics.
    pub(super) fn first_zone(&self) -> Option<&Arc<SharedZone>> {
        self.mapped_zones().next()
    }

    /// A copy of the configuration that other threads can use.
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

/// The module's part of a configuration, which `http` and `stream` share.
#[derive(Default)]
pub(super) struct MainConf {
    pub(super) draft: Box<Draft>,
    /// Set once nginx has read all blocks.
    pub(super) ready: Option<Box<Ready>>,
    /// Records a refused reload if nginx drops this configuration without activating it.
    _reload: super::reloads::Attempt,
}

/// What has been read so far.
pub(super) struct Draft {
    pub(super) settings: Settings,
    /// The zones of `gabion_limit_req` and of `gabion_limit_conn`, indexed by `Family`.
    pub(super) stock: [stock::Zones; 2],
    /// The rules as of the end of the latest `http` or `stream` block.
    pub(super) plan: Option<Plan>,
    /// Where that block ends.
    pub(super) end: Option<Place>,
    /// Whether a directive was read since then.
    pub(super) has_changed: bool,
    /// The names of the rules that `stream` declares.
    pub(super) stream_rules: BTreeSet<String>,
    /// The templates that `http` and `stream` have compiled. Each has its own variables.
    pub(super) texts: PerBlock<BTreeMap<String, Text>>,
    /// The compiled `queue_fair_by=` of each `gabion_limit_conn`, also by block.
    pub(super) tenants: PerBlock<BTreeMap<String, Text>>,
    /// Whether nginx's own `limit_req`, `limit_conn` and `proxy_half_close` are in use.
    pub(super) neighbours: Neighbours,
    /// The merged levels, which live in the configuration's pool.
    pub(super) levels: Vec<*mut LocConf>,
    /// How many merged levels have each name, which numbers those with equal names.
    pub(super) level_names: BTreeMap<u64, usize>,
    /// The configuration's text, parsed a second time for the lints.
    pub(super) outline: Option<Vec<Directive>>,
    /// What the templates depend on, by that outline.
    pub(super) inputs: Option<Inputs>,
    /// Whether any level has `gabion_after_access`.
    pub(super) defers_limits: bool,
    /// Whether a `gabion_admin` lacks `token_file=`.
    pub(super) has_admin_without_token: bool,
    /// The warnings that have been logged.
    pub(super) warnings: BTreeSet<String>,
}

impl Default for Draft {
    fn default() -> Self {
        Draft {
            settings: Settings::default(),
            stock: Family::ALL.map(stock::Zones::new),
            plan: None,
            end: None,
            has_changed: false,
            stream_rules: BTreeSet::new(),
            texts: PerBlock::default(),
            tenants: PerBlock::default(),
            neighbours: Neighbours::default(),
            levels: Vec::new(),
            level_names: BTreeMap::new(),
            outline: None,
            inputs: None,
            defers_limits: false,
            has_admin_without_token: false,
            warnings: BTreeSet::new(),
        }
    }
}

/// A catalog, and what levels need to find its rules.
pub(super) struct Plan {
    pub(super) catalog: Catalog,
    /// Indices of the rules that levels name.
    pub(super) named: BTreeMap<String, usize>,
    /// Whether any rule has `charge`, and so counts a request only for certain statuses.
    pub(super) charges_status: bool,
}

/// The module's part of a location, or of a server in `stream`.
#[derive(Default)]
pub(super) struct LocConf {
    /// Identifies the level across reloads, so that a queued request can find its new cap.
    pub(super) level_id: LevelId,
    /// `gabion`, `gabion_limit`, `gabion_domain`, and how rejections look.
    pub(super) level: Level,
    /// The levels in which its `gabion_limit` and `gabion_domain` were written. After an internal
    /// redirect, they show which inherited rules the first location has overridden.
    pub(super) origins: Origins,
    /// The inherited limits that an admin or status location does not apply.
    pub(super) uninherited: super::uninherited::Uninherited,
    /// `gabion_reject_body`.
    pub(super) body: Option<Rc<Body>>,
    /// `gabion_limit_req` and its settings.
    pub(super) limit_req: stock::Level,
    /// `gabion_limit_conn` and its settings.
    pub(super) limit_conn: stock::Level,
    pub(super) is_stream: bool,
    /// `gabion_after_access`: which limits run after the access checks.
    pub(super) after_access: AfterAccess,
    /// The names of the rules that run after the access checks because of what they read.
    pub(super) late_rules: BTreeSet<String>,
    /// Whether it or an enclosing location has a directive that selects limits.
    ///
    /// An error page applies deferred limits only then, since its request may have failed to log
    /// in.
    pub(super) names_limits: bool,
    /// The limits that are evaluated before access checks.
    pub(super) early: Limits,
    /// The limits that are evaluated after access checks.
    pub(super) deferred: Limits,
    /// How `gabion_status` answers here.
    pub(super) report: Option<super::status::Form>,
    /// `gabion_admin`, of this level or an enclosing one.
    pub(super) admin: Option<super::admin::Endpoint>,
}

impl LocConf {
    /// Records that this level has the directive. A level's address identifies it, since the
    /// configuration's pool never moves it.
    fn declare(&mut self, directive: evaluate::Directive) {
        let level = std::ptr::from_ref(self).addr();
        self.origins.declare(directive, level);
    }
}

/// The limits of a location in one phase.
#[derive(Default)]
pub(super) struct Limits {
    /// Whether no rule needs attributes or depends on another.
    pub(super) is_plain: bool,
    /// Indices of the rules that `gabion_limit` names.
    pub(super) rules: Vec<u16>,
    /// The argument of `gabion_domain`, which applies a group of rules from the rules file.
    pub(super) domain: Option<Box<str>>,
    /// The domain's compiled rules that run in this phase, unless all are disabled.
    pub(super) program: Option<Arc<Program>>,
    pub(super) buckets: Vec<Bucket>,
    pub(super) caps: Vec<Cap>,
    /// Whether any of the rules has `cost=` or `reserve=`.
    pub(super) has_costs: bool,
    /// Whether a request needs a record that outlasts its handler (a *flight*), because a rule may
    /// make it wait, gives it a slot or a reservation, or charges it after the response.
    pub(super) has_flight: bool,
    /// Whether any of the buckets is `exact`, and so asks its key's owner.
    pub(super) has_exact_buckets: bool,
    /// Whether any of the caps asks a key's owner, or has a queue.
    pub(super) has_waiting_caps: bool,
    /// Whether any of the caps makes requests wait in a queue.
    pub(super) has_queued_caps: bool,
    /// The `queue_fair_by=` of the caps, by the rule of their zone.
    pub(super) tenants: Vec<(u16, Text)>,
    /// Whether most rules are decided only after `limit_req` has delayed the request. See
    /// [`super::order`].
    pub(super) postpones_rules: bool,
    /// Whether the caps are tested before the rules, so that a request which the caps will reject
    /// does not first wait in a rule's queue.
    pub(super) previews_caps: bool,
    /// Whether the buckets are tested before the rules, so that a rule does not delay a request
    /// which the buckets will reject.
    pub(super) previews_buckets: bool,
    /// Whether the target of a redirect may evaluate the same buckets after access checks.
    pub(super) buckets_may_recur: bool,
    /// Set if there is one rule, and it only counts. The array is the list of outcomes for an
    /// admitted request, prepared so that no request need allocate it.
    pub(super) sole_rule: Option<(Sole, [(u16, Counter); 1])>,
    /// Set if there is one bucket, and it only counts.
    pub(super) sole_bucket: Option<Sole>,
}

/// Applies one directive.
pub(super) fn apply(
    cf: &mut Conf<'_>,
    name: &str,
    args: &[&str],
    place: Place,
) -> Result<(), ConfError> {
    cf.draft().has_changed = true;
    if let Some(family) = Family::of(name) {
        return apply_stock(cf, family, name, args, place);
    }
    match (name, args) {
        ("gabion_rules_file" | "gabion_bind", _) if cf.is_stream() => {
            let why =
                "it describes HTTP requests; declare the rules of stream with gabion_limit_rule";
            Err(ConfError::new(name, args.join(" "), why))
        }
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
            cf.draft().defers_limits = true;
            cf.loc_mut().after_access.apply(args, &place)
        }
        _ if level::DIRECTIVES.contains(&name) => {
            // Only the rules and domains that some level names need their attributes bound.
            let names = args
                .iter()
                .filter(|arg| **arg != "off")
                .map(|arg| (*arg).to_owned());
            match name {
                "gabion_domain" => {
                    cf.draft().settings.named.domains.extend(names);
                    cf.loc_mut().declare(evaluate::Directive::Domain);
                }
                "gabion_limit" => {
                    cf.draft().settings.named.rules.extend(names);
                    cf.loc_mut().declare(evaluate::Directive::Limit);
                }
                _ => {}
            }
            cf.loc_mut().level.apply(name, args)
        }
        // A relative path starts at the directory of nginx.conf.
        (_, &[path]) if name.ends_with("_file") && (name, path) != ("gabion_state_file", "off") => {
            let path = cf.path(path);
            cf.draft().settings.apply(name, &[&path], place)
        }
        _ => cf.draft().settings.apply(name, args, place),
    }
}

/// Applies a directive of the `gabion_limit_req` or `gabion_limit_conn` family.
fn apply_stock(
    cf: &mut Conf<'_>,
    family: Family,
    name: &str,
    args: &[&str],
    place: Place,
) -> Result<(), ConfError> {
    if name == family.zone_directive() {
        if let Some(&key) = args.first()
            && cf.compile(key).is_none()
        {
            return Err(ConfError::new(
                name,
                key,
                "write variables as $name or ${name}",
            ));
        }
        return cf.draft().stock[family as usize].declare(args, place);
    }
    let level = match family {
        Family::Req => &mut cf.loc_mut().limit_req,
        Family::Conn => &mut cf.loc_mut().limit_conn,
    };
    level.apply(family, name, args)?;
    let Some(limit) = level.limits.last().cloned() else {
        // The directive was a setting, and the level has no limit yet.
        return Ok(());
    };
    if let Some(template) = &limit.fair_by {
        let why = "write variables as $name or ${name}";
        let text = cf.compile(template);
        let text = text.ok_or_else(|| ConfError::new(name, template, why))?;
        let is_stream = cf.is_stream();
        let tenants = cf.draft().tenants.of_mut(is_stream);
        tenants.insert(template.clone(), text);
    }
    cf.draft().stock[family as usize].note_use(limit, place);
    Ok(())
}
