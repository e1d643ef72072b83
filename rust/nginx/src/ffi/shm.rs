//! Declares the zones in shared memory, and creates or reopens each when nginx has mapped it. A
//! reload can still fail then, so new zones stay empty until [`super::migration`] fills them.
//!
//! New zones take the member's node id, clock offset and counter secret from the previous
//! configuration, so that peers see the same member after a reload.

use std::ffi::c_void;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use gabion_driver::{ClusterClock, new_incarnation, random_incarnation, random_node_id};
use gabion_observe::masking::Disclosure;
use gabion_rule::{CounterIdentity, Key, KeyHasher};
use gabion_table::denied::DeniedKeys;
use gabion_table::{BYTES_WITH_CLIENTS, RawMem, Table};
use ngx::ffi::{
    ngx_int_t, ngx_pagesize, ngx_shared_memory_add, ngx_shm_zone_t, ngx_slab_alloc, ngx_slab_pool_t,
};

use super::conf::{Ready, SharedZone};
use super::cycle::{Cycle, Process};
use super::handle::Handle;
use super::log::{self, Log};
use super::parser::{Conf, out_of_memory};
use super::pool::ngx_str;
use super::tables::ngx_http_gabion_module;
use super::{caught, code};
use crate::config::catalog::ZonePlan;
use crate::config::error::ConfError;
use crate::memory::shared::Shared;
use crate::memory::slots::{self, SlotZone};
use crate::memory::zone::{HEADER_WORDS, Kept, Layout, Zone, annex_bytes};

/// What a zone's callback needs.
struct ZoneData<'c> {
    ready: &'c Ready,
    content: Content,
}

#[derive(Clone, Copy)]
enum Content {
    /// The catalog's zone with this index.
    Counters(usize),
    /// Samples, reload counts and the admin mailbox.
    Shared,
    /// Room for a gossip status that outgrows the first zone. See [`Zone::set_annex`].
    Annex,
    /// The gossip lease, and what else must survive every reload. See [`Zone::set_instance`].
    Instance,
    /// One part of the memory for the slots of requests in flight.
    Slots,
    /// Recently denied keys, bans, and the words through which workers pass commands on.
    DeniedKeys,
}

/// The names of the internal zones. nginx finds their memory by these names after a reload.
const ANNEX_ZONE: &str = "gabion-annex-1";
const INSTANCE_ZONE: &str = "gabion-lease-1";
const DENIED_ZONE: &str = "gabion-denied-1";
/// Added to an internal zone for the bookkeeping of nginx's slab allocator, which starts every
/// zone. It takes whole pages, and a page can have 64 KiB.
const SLAB_BYTES: u64 = 512 << 10;

/// A zone that a configuration needs.
struct Declaration {
    content: Content,
    /// Its name in messages.
    label: String,
    /// The name by which nginx finds its memory again after a reload.
    name: String,
    bytes: u64,
}

impl Declaration {
    fn error(&self, why: &str) -> ConfError {
        ConfError::new("gabion_limit_zone", &*self.label, why)
    }
}

/// The zones of a configuration, in the order in which nginx is to map them.
fn declarations(ready: &Ready) -> Vec<Declaration> {
    let settings = &ready.settings;
    let mut zones = Vec::new();
    for (at, plan) in ready.catalog.zones.iter().enumerate() {
        // A zone without rules gets no memory.
        if !plan.subs.is_empty() {
            zones.push(Declaration {
                content: Content::Counters(at),
                label: plan.name.clone(),
                name: plan.memory_name.clone(),
                bytes: plan.bytes,
            });
        }
    }
    let has_counters = !zones.is_empty();
    let mut add_internal = |content, name: &str, bytes| {
        zones.push(Declaration {
            content,
            label: name.to_owned(),
            name: name.to_owned(),
            bytes,
        });
    };
    // `bind` is the gossip address.
    if has_counters && settings.gossip_bind().is_some() {
        let rules = ready.catalog.zones.iter().map(|plan| plan.subs.len()).sum();
        add_internal(Content::Annex, ANNEX_ZONE, annex_bytes(rules) + SLAB_BYTES);
    }
    if has_counters && settings.lists_denials(&ready.catalog.table) {
        let bytes = DeniedKeys::BYTES as u64 + SLAB_BYTES;
        add_internal(Content::DeniedKeys, DENIED_ZONE, bytes);
    }
    if has_counters {
        add_internal(Content::Instance, INSTANCE_ZONE, SLAB_BYTES);
    }
    for (part, bytes) in ready.slot_bytes.iter().enumerate() {
        add_internal(Content::Slots, &slots::zone_name(part), *bytes);
    }
    if settings.serves_metrics {
        let bytes = Shared::bytes(settings.serves_admin) as u64 + SLAB_BYTES;
        add_internal(Content::Shared, Shared::ZONE, bytes);
    }
    zones
}

/// The size that leaves a zone as much room as it has with pages of 4 KiB. The slab pool's header
/// takes a page, its last page stays free, and up to one is lost to rounding. With pages of 64 KiB,
/// this adds 3 * 60 KiB.
fn mapped_bytes(declared: u64) -> Option<usize> {
    let extra = 3 * Process::now().page_bytes.saturating_sub(4 << 10);
    usize::try_from(declared).ok()?.checked_add(extra)
}

/// Asks nginx for the memory of every zone that holds a rule.
pub(super) fn add_zones(cf: &Conf<'_>) -> Result<(), ConfError> {
    let Some(ready) = cf.ready() else {
        return Ok(());
    };
    for declared in declarations(ready) {
        let size = mapped_bytes(declared.bytes).ok_or_else(|| declared.error("it is too large"))?;
        let name = cf.pool().copy(declared.name.as_bytes());
        let data = cf.pool().store(ZoneData {
            ready,
            content: declared.content,
        });
        let (Some(name), Some(data)) = (name, data) else {
            return Err(out_of_memory());
        };
        let mut name = ngx_str(name);
        let tag = ptr::addr_of_mut!(ngx_http_gabion_module).cast::<c_void>();
        // SAFETY: the name is in the configuration's pool, like the zone that is returned.
        let zone = unsafe { ngx_shared_memory_add(cf.as_ptr(), &mut name, size, tag).as_mut() };
        let Some(zone) = zone else {
            return Err(declared.error("nginx refuses the shared memory; see the line above"));
        };
        zone.init = Some(init);
        zone.data = ptr::from_mut(data).cast();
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

    /// The `words` words from word `from` on, or an error if the region is too small.
    fn slice(&self, from: usize, words: usize) -> Result<RawMem, String> {
        let start = match NonNull::new(self.start) {
            Some(start) if from.saturating_add(words) <= self.words => start,
            _ => return Err("its memory is smaller than its header records; restart nginx".into()),
        };
        // SAFETY: the range is inside the region, which is page-aligned and used only as atomics.
        Ok(unsafe { RawMem::from_raw(start.add(from), words) })
    }
}

/// nginx's callback for a mapped zone. `old` is null unless the memory is that of a previous zone.
unsafe extern "C" fn init(zone: *mut ngx_shm_zone_t, old: *mut c_void) -> ngx_int_t {
    // SAFETY: nginx passes a mapped zone with the data that `add_zones` stored and the log of its
    // cycle. A configuration stops using its zones before they are unmapped.
    let (&ZoneData { ready, content }, region, log) = unsafe {
        let zone = &*zone;
        let data = &*zone.data.cast::<ZoneData<'_>>();
        (data, Region::of(zone), Log::of(Handle::new(zone.shm.log)))
    };
    caught(code::ERROR, || {
        let opened = match content {
            Content::Counters(index) => open_counters(&region, ready, index, old.is_null())
                .map_err(|error| error.to_string()),
            Content::Shared => open_shared(&region, ready),
            Content::Annex => open_annex(&region, ready),
            Content::Instance => open_instance(&region, ready),
            Content::Slots => open_slots(&region, ready),
            Content::DeniedKeys => open_denied_keys(&region, ready),
        };
        match opened {
            Ok(()) => code::OK,
            Err(why) => {
                log.line(log::EMERG, &why, "config_rejected");
                code::ERROR
            }
        }
    })
}

/// Opens the catalog's zone with this index. nginx maps these before all the other zones.
fn open_counters(
    region: &Region,
    ready: &Ready,
    index: usize,
    is_new: bool,
) -> Result<(), ConfError> {
    let plan = &ready.catalog.zones[index];
    let active = Cycle::active().and_then(Cycle::ready);
    // On a reload, the active configuration is still the old one.
    let previous = active.filter(|active| !ptr::eq(*active, ready));
    let is_first = ready.first_zone().is_none();
    // As in nginx, a reload may not change the key of a `gabion_limit_req_zone` or
    // `gabion_limit_conn_zone` and keep its size. This is checked once, with the first zone.
    if is_first && let Some(previous) = previous {
        for (new, old) in ready.stock.iter().zip(&previous.stock) {
            new.check_reload(old)?;
        }
    }
    if is_first {
        super::state_file::check_secret(ready, previous)?;
    }
    let opened = if is_new {
        create(region, ready, index, previous)
    } else {
        reopen(region, plan)
    };
    let zone = opened.map_err(|why| ConfError::new("gabion_limit_zone", &plan.name, why))?;
    let zone = Arc::new(zone);
    // Without a secret that members share, keys are hashed under the zone's random one.
    ready
        .hasher
        .get_or_init(|| KeyHasher::new(zone.kept().secret));
    // At a start the table is empty, so workers must wait until the state file is loaded.
    if is_first && previous.is_none() && ready.settings.state_file().is_some() {
        crate::leader::state::status(&zone).expect_load(Process::now().is_upgrade);
    }
    // Set once: nginx calls once for each configuration.
    let _ = ready.zones[index].set(zone);
    Ok(())
}

fn open_shared(region: &Region, ready: &Ready) -> Result<(), String> {
    let mut shared = Shared::open(ready.settings.serves_admin, |at, n| region.slice(at, n))?;
    // Sampled keys are masked, shown or hashed as `gabion_observe_values` says.
    shared.samples.formatter = Disclosure::of(&ready.settings.formatter).formatter();
    let rules = ready.catalog.table.rules();
    shared.samples.values.prepare(rules);
    shared.samples.values.retain(rules);
    ready.shared.get_or_init(|| Arc::new(shared));
    Ok(())
}

fn open_annex(region: &Region, ready: &Ready) -> Result<(), String> {
    if let Some(zone) = ready.first_zone() {
        zone.set_annex(region.slice(0, region.words)?);
    }
    Ok(())
}

fn open_instance(region: &Region, ready: &Ready) -> Result<(), String> {
    for zone in ready.mapped_zones() {
        zone.set_instance(region.slice(0, region.words)?);
    }
    Ok(())
}

fn open_denied_keys(region: &Region, ready: &Ready) -> Result<(), String> {
    // The zone is declared with `DeniedKeys::BYTES`. The cache of limits and the banned networks
    // follow those bytes, in the part of `SLAB_BYTES` that the slab pool does not use.
    let words = (BYTES_WITH_CLIENTS / 8).min(region.words.max(DeniedKeys::BYTES / 8));
    let keys = Arc::new(DeniedKeys::open(region.slice(0, words)?));
    for zone in ready.mapped_zones() {
        zone.table.set_denied_keys(Arc::clone(&keys));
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
        // The gossip thread finds the table in the settings, and requests in `ready`.
        let exact = &ready.settings.exact;
        exact.slots.get_or_init(|| Arc::clone(&zone.table));
        ready.slots.get_or_init(|| zone);
    }
    Ok(())
}

/// The zone that an earlier configuration made. Nothing is written: this reload may still fail.
fn reopen(region: &Region, plan: &ZonePlan) -> Result<SharedZone, String> {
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

/// An empty zone in new memory.
fn create(
    region: &Region,
    ready: &Ready,
    index: usize,
    previous: Option<&Ready>,
) -> Result<SharedZone, String> {
    let plan = &ready.catalog.zones[index];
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
    let head = region.slice(0, before)?;
    let memory = region.slice(before, rest)?;
    let table = Table::format(memory, &plan.subs).map_err(|error| error.to_string())?;
    // The migration needs a table that it can borrow mutably, while the zone shares its own.
    let writer = Table::attach(region.slice(before, rest)?, &plan.subs);
    let writer = writer.map_err(|error| error.to_string())?;
    ready.empty_tables.borrow_mut().push((index, writer));
    Ok(Zone::format(head, table, layout, &kept))
}

/// Whether both configurations hash keys under the same secret. Counts cannot be copied otherwise,
/// since a request's key would name another counter. A generated secret always passes from one
/// configuration to the next.
pub(super) fn same_keys(old: &Ready, ready: &Ready) -> bool {
    (!has_shared_secret(old) && !has_shared_secret(ready)) || sample_key(old) == sample_key(ready)
}

/// Whether the secret comes from the settings, so that all members have it, and is not generated.
fn has_shared_secret(ready: &Ready) -> bool {
    ready.settings.gossip_bind().is_some() || ready.settings.has_key_secret()
}

/// The hash of a fixed input, by which two secrets can be compared.
fn sample_key(ready: &Ready) -> Option<Key> {
    Some(ready.hasher.get()?.key(&CounterIdentity([0; 16]), &[], 0))
}

/// The member and the secret that all zones of a configuration share. They pass from one
/// configuration to the next, unless the keys change, which loses all counts.
fn identity(ready: &Ready, previous: Option<&Ready>) -> Kept {
    let (Some(old), Some(first)) = (previous, previous.and_then(Ready::first_zone)) else {
        return fresh(ready);
    };
    let first = first.kept();
    if same_keys(old, ready) {
        return first;
    }
    let text = "the counter secret has changed, so all counts start from zero";
    log::say(log::ERROR, text, "counter_secret_changed");
    Kept {
        node: first.node,
        offset_ns: first.offset_ns,
        ..fresh(ready)
    }
}

/// A new identity. The secret of a state file is kept, since its counts are stored under that.
///
/// The node id names the member to its peers. The *incarnation* names one run of its counts, so a
/// new one tells peers that they start over. The *session* numbers its gossip threads within that
/// run.
fn fresh(ready: &Ready) -> Kept {
    let file = ready.settings.state_file();
    if let Some(file) = &file
        && Process::now().is_upgrade
        && !ready.is_reload
        && !has_shared_secret(ready)
    {
        file.request_from_predecessor();
    }
    let stored = file.and_then(|file| file.stored_secret());
    // Each call gives 64 random bits, which here serve only as a half of the secret.
    let high = u128::from(random_incarnation());
    let low = u128::from(random_incarnation());
    Kept {
        incarnation: new_incarnation(),
        node: random_node_id(),
        offset_ns: ClusterClock::from_wall_clock().offset_ns(),
        secret: stored.unwrap_or((high << 64 | low).to_be_bytes()),
        session: 0,
    }
}
