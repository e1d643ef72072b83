//! Keeps what the running requests of one process hold, until the runtime charges and frees it.
//!
//! A plain rate limit is finished with a request once it has admitted it. Under other limits, the
//! request keeps a [`Flight`] until it ends.

pub(crate) mod flight;
#[cfg(feature = "exact")]
pub(crate) mod leases;
#[cfg(feature = "exact")]
pub(crate) mod saved;

use std::sync::{Arc, OnceLock};

use gabion_rule::RuleTable;
use gabion_table::RawMem;
use gabion_table::in_flight::SlotTable;

pub use flight::Flight;
#[cfg(feature = "exact")]
pub use leases::LeaseId;

/// The least memory for slots, which has rows for 170,000 keys.
const BYTES_MIN: usize = 4 << 20;
/// With a counter table above 64 MiB, the slots get the table's size divided by this, in addition
/// to the table. A table of 256 MiB thus has 16 MiB of slots.
const TABLE_FRACTION: usize = 16;

/// The slot table of a process. It is allocated for the first rule that needs it, and then kept.
#[derive(Debug, Default)]
pub struct SlotMemory {
    /// The size of the counter table, from which the size of the slot table follows.
    table_bytes: usize,
    /// Unset until a rule needs it. `None` if the allocation has failed, which is not tried again.
    table: OnceLock<Option<Arc<SlotTable>>>,
}

impl SlotMemory {
    /// The memory that goes with a counter table of this size.
    pub fn new(table_bytes: usize) -> Self {
        let table = OnceLock::new();
        Self { table_bytes, table }
    }

    /// The most memory that it takes under these rules.
    pub fn bound(table_bytes: u64, rules: &RuleTable) -> u64 {
        let memory = Self::new(usize::try_from(table_bytes).unwrap_or(usize::MAX));
        memory.bytes_for(rules).unwrap_or(0) as u64
    }

    /// `None` if no rule needs slots. Besides `concurrency`, the table also holds reservations and
    /// the marks of queues, and counts the running requests of exact rules that are charged after
    /// the response.
    fn bytes_for(&self, rules: &RuleTable) -> Option<usize> {
        let is_needed =
            rules.any_holds() || rules.any_queues() || crate::exact::holds_grants(rules);
        is_needed.then(|| BYTES_MIN.max(self.table_bytes / TABLE_FRACTION))
    }

    pub(crate) fn allocate_for(&self, rules: &RuleTable) {
        let Some(bytes) = self.bytes_for(rules) else {
            return;
        };
        self.table.get_or_init(|| {
            let mem = RawMem::private(bytes);
            SlotTable::open(mem.ok()?).map(Arc::new)
        });
    }

    pub(crate) fn table(&self) -> Option<&Arc<SlotTable>> {
        self.table.get()?.as_ref()
    }
}

/// What an admitted request holds until it is passed to [`crate::runtime::Engine::release`].
#[derive(Default)]
pub struct Held(pub(crate) Flight);

impl From<Flight> for Held {
    fn from(flight: Flight) -> Self {
        Held(flight)
    }
}
