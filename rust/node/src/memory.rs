//! Derives the node's capacities from one cell budget, and computes the most memory that they
//! allow.
//!
//! The default budget, which the driver chooses, is one cell per 40 bytes of the table that decides
//! requests, and at least 4,096. It is one per 16 bytes if any rule is a token bucket or has more
//! than two live buckets. A budget allows an average of four remote origins per cell, and one known
//! origin per 32 cells, from 4,096 to 60,000. All other capacities derive from the budget and the
//! rules. `gabion_driver::memory_bound` computes the total for a member.
// defines: rep-14

use crate::limits::{FUTURE_EPOCHS_MAX, GRACE_EPOCHS, MAX_TOMBSTONES, Tunables};

/// Per cell: the record (30), index words at their lowest load (14), queued totals (8).
const CELL_BYTES: u64 = 52;
/// Per pair of remote counts, page overhead included.
const CHUNK_BYTES: u64 = 17;
/// Per (limiter, epoch): the epoch group, its smallest index, and entries in the ordered maps.
const GROUP_BYTES: u64 = 640;
/// Per digest of one origin in one epoch group, spare vector capacity included.
const SUM_BYTES: u64 = 60;
/// Per limiter: its settings, wire name, usage counters and own hit rate.
const LIMITER_BYTES: u64 = 384;
/// Origins have 16-bit indexes, and archives need some of them.
const ORIGINS_MAX: u32 = 60_000;
/// Per origin: its name, in both directions.
const ORIGIN_BYTES: u64 = 96;
/// A reset generation, a key reset and a retirement, each with its entry in the register log.
const REGISTER_BYTES: u64 = 768;
/// The assumed average number of origins per epoch group, and of epoch groups per origin.
pub(crate) const SUMS_PER_GROUP: u64 = 8;
/// Everything that does not grow with keys or rules: links, hit rates, origins, repairs,
/// forwarding buffers and registers.
const FIXED_BYTES: u64 = 12 << 20;

impl Tunables {
    /// Sets `max_cells` and every capacity that follows from it. `live_epochs` has one item for
    /// each limiter: the number of its epochs that count towards its limit.
    pub fn set_cell_budget(&mut self, cells: u32, live_epochs: impl IntoIterator<Item = u32>) {
        let defaults = Tunables::default();
        // Besides its live epochs, a limiter accepts some that have just ended or are about to
        // begin. One more is allowed for, since expiry runs a little late.
        let extra = GRACE_EPOCHS + FUTURE_EPOCHS_MAX + 1;
        let epochs: u64 = live_epochs
            .into_iter()
            .map(|live| u64::from(live) + extra)
            .sum();
        let epochs = u32::try_from(epochs).unwrap_or(u32::MAX);
        self.max_cells = cells;
        // Two chunks per cell hold the average of four remote origins.
        self.max_chunks = cells.saturating_mul(2);
        self.max_epoch_groups = epochs.clamp(256, Tunables::most_groups(cells));
        self.max_origins = u16::try_from((cells / 32).min(ORIGINS_MAX))
            .unwrap_or(u16::MAX)
            .max(defaults.max_origins);
        // The dirty log and the queue of urgent rows shrink with a small budget, the log to 65,536.
        self.dirty_log_entries = defaults.dirty_log_entries.min(cells.max(1 << 16));
        self.urgent_rows = defaults.urgent_rows.min(cells as usize);
    }

    /// Halves the room for other origins' counts, after [`Tunables::set_cell_budget`]. A member
    /// without peers has only those of its last run, and the archive of its earlier runs.
    pub fn size_for_lone_member(&mut self) {
        self.max_chunks = self.max_cells;
    }

    /// The most epoch groups that a cell budget allows, however many limiters there are.
    pub(crate) fn most_groups(cells: u32) -> u32 {
        Tunables::default().max_epoch_groups.max(cells / 4)
    }

    /// The most reset generations, key resets and retirements, each: one per 128 cells, and at
    /// least 4,096. Flags have a fixed limit of 1,024 instead. spec: ord-15
    ///
    /// The limits include the generations and flags that a member only passes on. Further names are
    /// rejected, logged and counted (`refused_registers`), and existing ones keep working.
    // defines: ord-6
    pub(crate) fn max_registers(&self) -> usize {
        MAX_TOMBSTONES.max(self.max_cells as usize / 128)
    }

    /// The most heap memory that a node with these tunables holds, whatever keys it is given.
    pub fn memory_bound(&self, limiters: usize) -> u64 {
        // A dirty log entry takes 4 bytes, and a queued urgent row up to 24.
        let queues = 4 * u64::from(self.dirty_log_entries).next_power_of_two()
            + 24 * self.urgent_rows as u64;
        // `FIXED_BYTES` covers the least number of registers, so only those beyond it are added.
        FIXED_BYTES
            + queues
            + CELL_BYTES * u64::from(self.max_cells)
            + CHUNK_BYTES * u64::from(self.max_chunks)
            + GROUP_BYTES * u64::from(self.max_epoch_groups)
            + SUM_BYTES * self.max_origin_sums()
            + ORIGIN_BYTES * u64::from(self.max_origins)
            + REGISTER_BYTES * (self.max_registers() - MAX_TOMBSTONES) as u64
            + LIMITER_BYTES * limiters as u64
    }

    /// Most (limiter, epoch, origin) digests held at once. Room for every origin in every epoch
    /// group would be too much, so this assumes [`SUMS_PER_GROUP`], plus a share that grows with
    /// the budget.
    pub(crate) fn max_origin_sums(&self) -> u64 {
        let groups = u64::from(self.max_epoch_groups);
        let origins = u64::from(self.max_origins);
        let typical = groups + origins.min(Tunables::default().max_origins.into());
        (groups * origins).min(SUMS_PER_GROUP * typical + u64::from(self.max_chunks) / 8)
    }
}
