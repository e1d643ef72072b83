//! Zones in shared memory: adding, making, finding again.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_void;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use gabion::driver::{
    monotonic_ns, new_incarnation, random_incarnation, random_node_id, ClusterClock,
};
use gabion::exact::Waited;
use gabion::internal::masking::Disclosure;
use gabion::rule::{CounterIdentity, KeyHasher};
use gabion::table::denied::DeniedKeys;
use gabion::table::internal::BYTES_WITH_LIMITS;
use gabion::table::{carry, RawMem, SubSpec, Table};
use ngx::ffi::{
    ngx_int_t, ngx_pagesize, ngx_shared_memory_add, ngx_shm_zone_t, ngx_slab_alloc, ngx_slab_pool_t,
};

use super::conf::{Ready, SharedZone};
use super::cycle::{Cycle, Process};
use super::handle::Handle;
use super::log::{self, Log};
use super::parser::{out_of_memory, Conf};
use super::pool::ngx_str;
use super::tables::ngx_http_gabion_module;
use super::{caught, code, reloads};
use crate::catalog::ZonePlan;
use crate::error::ConfError;
use crate::orders;
use crate::shared::Shared;
use crate::slots::{self, SlotZone};
use crate::zone::{annex_bytes, Kept, Layout, Zone, HEADER_WORDS};

/// What a zone's callback needs.
struct Place<'c> {
    ready: &'c Ready,
    content: Content,
}

#[derive(Clone, Copy)]
enum Content {
    /// The catalog's zone with this index.
    Counters(usize),
    Shared,
    /// See [`Zone::set_annex`].
    Annex,
    /// See [`Zone::set_waits`].
    Waits,
    Slots,
    DeniedKeys,
}

const ANNEX_ZONE: &str = "gabion-annex-1";
const WAITS_ZONE: &str = "gabion-waits-1";
const DENIED_ZONE: &str = "gabion-denied-1";
/// For the slab pool's own pages, which can have 64 KiB each.
const SLAB_BYTES: u64 = 512 << 10;

/// An index of the previous configuration, so that a reload takes time linear in the rules.
pub(super) struct Inherited {
    /// The old zones that hold each rule's counters.
    zones: BTreeMap<u64, Vec<usize>>,
    orders: orders::Saved,
}

impl Inherited {
    fn of(old: &Ready) -> Inherited {
        let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (zone, plan) in old.catalog.zones.iter().enumerate() {
            for name in plan.subs.iter().flat_map(counter_names) {
                zones.entry(name).or_default().push(zone);
            }
        }
        let mapped = old.catalog.zones.iter().zip(&old.zones);
        let mapped = mapped.filter_map(|(plan, zone)| Some((&**zone.get()?, &*plan.order_names)));
        let orders = orders::Saved::read(&mapped.collect::<Vec<_>>());
        Inherited { zones, orders }
    }

    /// The old zones to carry counts from. A zone of new rules takes any one, since a table also
    /// passes on how long this member has been counting.
    fn sources(&self, plan: &ZonePlan) -> BTreeSet<usize> {
        let of_rules = plan
            .subs
            .iter()
            .flat_map(counter_names)
            .filter_map(|name| self.zones.get(&name));
        let mut sources: BTreeSet<usize> = of_rules.flatten().copied().collect();
        if sources.is_empty() {
            sources.extend(self.zones.values().flatten().next());
        }
        sources
    }
}

/// A rule's identity and, for a token bucket, the name that survives a new rate or burst.
fn counter_names(sub: &SubSpec) -> impl Iterator<Item = u64> {
    sub.plan.lineage().into_iter().chain([sub.identity.short()])
}

/// Asks nginx for the memory of every zone that holds a rule.
pub(super) fn add_zones(cf: &Conf<'_>) -> Result<(), ConfError> {
    let Some(ready) = cf.ready() else {
        return Ok(());
    };
    let plans = ready.catalog.zones.iter().enumerate();
    let plans = plans.filter(|(_, plan)| !plan.subs.is_empty());
    let mut zones = Vec::from_iter(plans.map(|(at, plan)| {
        (
            Content::Counters(at),
            &*plan.name,
            &*plan.memory_name,
            plan.bytes,
        )
    }));
    if ready.settings.bind.is_some() && !zones.is_empty() {
        let rules = ready.catalog.zones.iter().map(|plan| plan.subs.len()).sum();
        zones.push((
            Content::Annex,
            ANNEX_ZONE,
            ANNEX_ZONE,
            annex_bytes(rules) + SLAB_BYTES,
        ));
    }
    if ready.settings.lists_denials(&ready.catalog.table) && !zones.is_empty() {
        let bytes = DeniedKeys::BYTES as u64 + SLAB_BYTES;
        zones.push((Content::DeniedKeys, DENIED_ZONE, DENIED_ZONE, bytes));
    }
    if ready.settings.exact.is_asking() {
        zones.push((Content::Waits, WAITS_ZONE, WAITS_ZONE, SLAB_BYTES));
    }
    let slot_zones = Vec::from_iter((0..ready.slot_bytes.len()).map(slots::zone_name));
    for (name, bytes) in slot_zones.iter().zip(&ready.slot_bytes) {
        zones.push((Content::Slots, name, name, *bytes));
    }
    if ready.settings.serves_metrics {
        let bytes = Shared::bytes(ready.settings.serves_admin) as u64 + SLAB_BYTES;
        zones.push((Content::Shared, Shared::ZONE, Shared::ZONE, bytes));
    }
    for (content, label, name, bytes) in zones {
        let fault = |why: &str| ConfError::new("gabion_limit_zone", label, why);
        let size = usize::try_from(bytes).map_err(|_| fault("it is too large"))?;
        let name = cf.pool().copy(name.as_bytes());
        let place = cf.pool().store(Place { ready, content });
        let (mut name, place) = name.map(ngx_str).zip(place).ok_or_else(out_of_memory)?;
        let tag = ptr::addr_of_mut!(ngx_http_gabion_module).cast::<c_void>();
        // SAFETY: the name is in the configuration's pool, like the zone that is returned.
        let zone = unsafe { ngx_shared_memory_add(cf.as_ptr(), &mut name, size, tag).as_mut() };
        let zone =
            zone.ok_or_else(|| fault("nginx refuses the shared memory; see the line above"))?;
        zone.init = Some(init);
        zone.data = ptr::from_mut(place).cast();
    }
    Ok(())
}

/// The module's part of a mapped zone: all pages of its slab pool but one.
struct Region {
    start: *mut u64,
    words: usize,
}

impl Region {
    /// Finds the region, or allocates it in a new zone.
    ///
    /// # Safety
    /// `zone` belongs to this module, and stays mapped while the region's words are in use.
    unsafe fn of(zone: &ngx_shm_zone_t) -> Region {
        let slab = zone.shm.addr.cast::<ngx_slab_pool_t>();
        // SAFETY: a mapped zone starts with its slab pool, whose `data` is zeroed and left to the
        // module. The allocation is the only one, and leaves the pool's last page free.
        unsafe {
            if (*slab).data.is_null() {
                let bytes = (*slab).pfree.saturating_sub(1) * ngx_pagesize;
                (*slab).data = ngx_slab_alloc(slab, bytes);
            }
            let pages = (*slab).last.offset_from((*slab).pages).unsigned_abs();
            Region {
                start: (*slab).data.cast(),
                words: pages.saturating_sub((*slab).pfree) * ngx_pagesize / 8,
            }
        }
    }

    fn slice(&self, from: usize, words: usize) -> Result<RawMem, String> {
        let start = NonNull::new(self.start).filter(|_| from.saturating_add(words) <= self.words);
        let start = start.ok_or("its memory is smaller than its header records; restart nginx")?;
        // SAFETY: the range is inside the region, which is page-aligned and used only as atomics.
        Ok(unsafe { RawMem::from_raw(start.add(from), words) })
    }
}

unsafe extern "C" fn init(zone: *mut ngx_shm_zone_t, old: *mut c_void) -> ngx_int_t {
    // SAFETY: nginx passes a mapped zone with the data that `add_zones` stored. A configuration
    // stops using its zones before they are unmapped.
    let (&Place { ready, content }, region, log) = unsafe {
        let zone = &*zone;
        let place = &*zone.data.cast::<Place<'_>>();
        (place, Region::of(zone), Log::of(Handle::new(zone.shm.log)))
    };
    let previous = Cycle::active().and_then(Cycle::ready);
    caught(code::ERROR, || {
        let Content::Counters(index) = content else {
            let opened = open_own(content, &region, ready);
            return opened
                .inspect_err(|why| log.line(log::EMERG, why, "config_rejected"))
                .map_or(code::ERROR, |()| code::OK);
        };
        let plan = &ready.catalog.zones[index];
        let previous = previous.filter(|active| !ptr::eq(*active, ready));
        let is_first = ready.zones.iter().all(|zone| zone.get().is_none());
        let check = |old: &Ready| {
            (ready.stock.iter().zip(&old.stock)).find_map(|(new, old)| new.check_reload(old).err())
        };
        if let Some(error) = previous.filter(|_| is_first).and_then(check) {
            log.line(log::EMERG, &error.to_string(), "config_rejected");
            return code::ERROR;
        }
        if let (true, Some(previous)) = (is_first, previous) {
            reloads::begin_copy(previous, ready);
        }
        let opened = match old.is_null() {
            true => make(&region, plan, ready, previous, log),
            false => find(&region, plan),
        };
        let zone = match opened {
            Ok(zone) => Arc::new(zone),
            Err(why) => {
                let error = ConfError::new("gabion_limit_zone", &plan.name, why);
                log.line(log::EMERG, &error.to_string(), "config_rejected");
                return code::ERROR;
            }
        };
        ready
            .hasher
            .get_or_init(|| KeyHasher::new(zone.kept().secret));
        if is_first && previous.is_none() && ready.settings.state_file().is_some() {
            crate::state::status(&zone).expect_load(Process::now().is_upgrade);
        }
        // Set once: nginx calls once for each configuration.
        let _ = ready.zones[index].set(zone);
        code::OK
    })
}

/// Opens a zone that holds no counters. nginx has mapped those that do before it.
fn open_own(content: Content, region: &Region, ready: &Ready) -> Result<(), String> {
    if let Content::Shared = content {
        let mut shared = Shared::open(ready.settings.serves_admin, |at, n| region.slice(at, n))?;
        shared.samples.formatter = Disclosure::of(&ready.settings.formatter).formatter();
        ready.shared.get_or_init(|| Arc::new(shared));
    } else if let Content::Slots = content {
        open_slots(region, ready)?;
    } else if let Content::DeniedKeys = content {
        // The cache of limits is in what the slab pool leaves of `SLAB_BYTES`.
        let words = (BYTES_WITH_LIMITS / 8).min(region.words.max(DeniedKeys::BYTES / 8));
        let keys = Arc::new(DeniedKeys::open(region.slice(0, words)?));
        let zones = ready.zones.iter().filter_map(|zone| zone.get());
        zones.for_each(|zone| zone.table.set_denied_keys(Arc::clone(&keys)));
    } else if let Some(lead) = ready.zones.iter().find_map(|zone| zone.get()) {
        match content {
            Content::Waits => lead.set_waits(region.slice(0, Waited::ALL.len())?),
            _ => lead.set_annex(region.slice(0, region.words)?),
        }
    }
    Ok(())
}

/// Opens the next part of the memory for slots. nginx maps zones in the order of their declaration.
fn open_slots(region: &Region, ready: &Ready) -> Result<(), String> {
    let mut parts = ready.slot_parts.borrow_mut();
    parts.push(slots::Part::open(region.words, |at, n| {
        region.slice(at, n)
    })?);
    if parts.len() < ready.slot_bytes.len() {
        return Ok(());
    }
    if let Some(zone) = SlotZone::new(std::mem::take(&mut parts)) {
        (ready.settings.exact.slots).get_or_init(|| Arc::clone(&zone.table));
        ready.slots.get_or_init(|| zone);
    }
    Ok(())
}

/// The zone that an earlier configuration made. Nothing is written: this reload may still fail.
fn find(region: &Region, plan: &ZonePlan) -> Result<SharedZone, String> {
    let header = region.slice(0, HEADER_WORDS)?;
    Zone::check(&header).map_err(|error| error.to_string())?;
    let before = Layout::read(&header, plan.subs.len()).words_before_table(plan.bytes);
    let table = Table::attach(
        region.slice(before, Zone::table_words(&header))?,
        &plan.subs,
    );
    let table = table.map_err(|error| error.to_string())?;
    Ok(Zone::attach(
        region.slice(0, before)?,
        table,
        plan.subs.len(),
    ))
}

/// A zone in new memory, with the counts of the previous configuration.
fn make(
    region: &Region,
    plan: &ZonePlan,
    ready: &Ready,
    previous: Option<&Ready>,
    log: Log<'_>,
) -> Result<SharedZone, String> {
    let rules = plan.subs.len();
    let layout = Layout::fitted(rules, plan.bytes);
    let before = layout.words_before_table(plan.bytes);
    let Some(rest) = region.words.checked_sub(before) else {
        return Err(format!(
            "{} bytes are too few for {rules} rules; enlarge it",
            plan.bytes
        ));
    };
    let kept = *ready.identity.get_or_init(|| identity(ready, previous));
    let (head, memory) = (region.slice(0, before)?, region.slice(before, rest)?);
    let mut table = Table::format(memory, &plan.subs).map_err(|error| error.to_string())?;
    let previous = previous.filter(|old| same_keys(old, ready));
    let inherited = previous.map(|old| ready.inherited.get_or_init(|| Inherited::of(old)));
    let now_ns = monotonic_ns().saturating_add_signed(kept.offset_ns);
    if let Some((old, inherited)) = previous.zip(inherited) {
        let (mut rows, mut lost) = (0, 0);
        let zones = inherited.sources(plan).into_iter();
        for (from, zone) in
            zones.filter_map(|at| Some((&old.catalog.zones[at], old.zones[at].get()?)))
        {
            let carried = carry((&zone.table, &from.subs), (&mut table, &plan.subs), now_ns);
            (rows, lost) = (rows + carried.rows, lost + carried.left_rows);
        }
        report_migration(plan, rows, lost + table.evicted_rows(), log);
    }
    table.mark_started(now_ns);
    let made = Zone::format_with(head, table, layout, &kept);
    if let Some(inherited) = inherited {
        inherited.orders.write(&made, &plan.order_names);
    }
    Ok(made)
}

fn report_migration(plan: &ZonePlan, rows: u64, lost: u64, log: Log<'_>) {
    let name = &plan.name;
    let event = match plan.is_hidden() {
        true => "rules_retained",
        false => "zone_migrated",
    };
    let text = match plan.is_hidden() {
        true => format!("rules removed from zone \"{name}\" retain the counts of {rows} keys"),
        false => format!(
            "zone \"{name}\" is new, since its size or rules changed; the counts of {rows} keys \
             were carried over"
        ),
    };
    log.line(log::NOTICE, &text, event);
    if lost > 0 {
        let text = format!("the reload lost the counts of {lost} keys; enlarge zone \"{name}\"");
        log.line(log::ERROR, &text, "reload_lost_counts");
    }
}

/// Whether keys name the same counters in both: keys of another secret name other ones, whose
/// counts cannot be carried.
fn same_keys(old: &Ready, ready: &Ready) -> bool {
    let probe = |ready: &Ready| {
        let hasher = ready.hasher.get();
        hasher.map(|hasher| hasher.key(&CounterIdentity([0; 16]), &[], 0))
    };
    let shared =
        |ready: &Ready| ready.settings.bind.is_some() || ready.settings.key_secret.is_some();
    (!shared(old) && !shared(ready)) || probe(old) == probe(ready)
}

/// What all zones of a configuration are: one member with one secret. It lives on from
/// configuration to configuration, unless the keys change, which loses all counts.
fn identity(ready: &Ready, previous: Option<&Ready>) -> Kept {
    let zones = previous.iter().flat_map(|old| &old.zones);
    let zones: Vec<Kept> = zones.filter_map(|zone| Some(zone.get()?.kept())).collect();
    let (Some(old), Some(first)) = (previous, zones.first()) else {
        return fresh(ready);
    };
    let session = zones.iter().map(|kept| kept.session).max().unwrap_or(0);
    match same_keys(old, ready) {
        true => Kept { session, ..*first },
        false => {
            let text = "the counter secret has changed, so all counts start from zero";
            log::say(log::ERROR, text, "counter_secret_changed");
            Kept {
                node: first.node,
                offset_ns: first.offset_ns,
                ..fresh(ready)
            }
        }
    }
}

fn fresh(ready: &Ready) -> Kept {
    let stored = ready
        .settings
        .state_file()
        .and_then(|file| file.stored_secret());
    let (a, b) = (random_incarnation(), random_incarnation());
    Kept {
        incarnation: new_incarnation(),
        node: random_node_id(),
        offset_ns: ClusterClock::from_wall_clock().offset_ns(),
        secret: stored.unwrap_or((u128::from(a) << 64 | u128::from(b)).to_be_bytes()),
        session: 0,
    }
}
