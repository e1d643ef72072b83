//! Computes a member's memory bound, and derives the capacities of the node and the pump from the
//! size of the counter table, which is all that an operator sets. spec: rep-14

use gabion_node::Tunables;
use gabion_table::SubSpec;

/// Table bytes per cell: about two cells for each row of a full table.
const TABLE_BYTES_PER_CELL: u64 = 40;
/// The same if any rule keeps more than two epochs. Under a sliding window, for example, a key
/// needs a cell for each bucket that it was hit in.
const SLIDING_TABLE_BYTES_PER_CELL: u64 = 16;
const MIN_CELLS: u64 = 4_096;
const MAX_CELLS: u64 = 1 << 28;
/// Per entry of the pump's ordered maps, with half-empty tree nodes.
const PUMP_ENTRY_BYTES: u64 = 96;
/// Per rule in the table, the pump and the driver: plans, names and the bounds of three snapshots.
const RULE_BYTES: u64 = 2_048;
/// The gossip thread's stack, runtime and batch buffers.
const THREAD_BYTES: u64 = 4 << 20;

/// The number of replication cells that suits a table of `table_bytes` with these rules.
///
/// For example, a table of 40 MB with fixed windows gets a million cells. A rule that keeps more
/// than two epochs raises that to 2.5 million.
fn default_max_cells(table_bytes: u64, rules: &[SubSpec]) -> u32 {
    let per_cell = if rules.iter().any(|rule| epochs_kept(rule) > 2) {
        SLIDING_TABLE_BYTES_PER_CELL
    } else {
        TABLE_BYTES_PER_CELL
    };
    u32::try_from((table_bytes / per_cell).clamp(MIN_CELLS, MAX_CELLS)).unwrap_or(u32::MAX)
}

/// Sets the cell budget in `tunables`, and the capacities that follow from it. `max_cells` is the
/// operator's own budget, if any. With several tables, pass their total size and all their rules.
pub fn size_tunables(
    tunables: &mut Tunables,
    table_bytes: u64,
    rules: &[SubSpec],
    max_cells: Option<u32>,
) {
    let cells = max_cells.unwrap_or_else(|| default_max_cells(table_bytes, rules));
    tunables.set_cell_budget(cells, rules.iter().map(epochs_kept));
}

/// The number of epochs for which a rule keeps cells: those that count now, and a token bucket's
/// history.
///
/// That history is replicated in *intervals*. One *series* of intervals has the hits, and another
/// has *checkpoints*, which record how empty the bucket was. If the intervals are short compared
/// with the bucket's refill time, a third series of long intervals keeps checkpoints for long
/// enough.
///
/// Each series counts as `Interval::LIVE + 1` = 17 epochs, so a token bucket adds 34, or 51 with
/// long intervals.
fn epochs_kept(rule: &SubSpec) -> u32 {
    let series = rule
        .plan
        .as_bucket()
        .map_or(0, |plan| 2 + u32::from(plan.long_interval_ns().is_some()));
    rule.plan.live_epochs() + series * (gabion_node::Interval::LIVE + 1)
}

/// The most memory, in bytes, that the table and its replication hold together.
pub fn memory_bound(table_bytes: u64, rules: &[SubSpec], tunables: &Tunables) -> u64 {
    let pump = size_pump(gabion_pump::Tunables::default(), tunables);
    // The pump keeps 4 bytes for each 64-byte line of the table. Its two capacities count twice,
    // since token buckets may keep as many entries again.
    let beside = table_bytes / 16
        + PUMP_ENTRY_BYTES * 2 * (pump.bases_max + pump.early_max) as u64
        + RULE_BYTES * rules.len() as u64
        + THREAD_BYTES
        + tunables.memory_bound(rules.len());
    table_bytes.saturating_add(beside)
}

/// Lowers the pump's capacities to suit the node's cell budget.
///
/// `bases_max` bounds the local counts that the pump remembers after their rows were evicted.
/// `early_max` bounds the peers' totals that wait because their epoch is too far ahead for the
/// table.
pub(crate) fn size_pump(mut pump: gabion_pump::Tunables, node: &Tunables) -> gabion_pump::Tunables {
    let cells = node.max_cells as usize;
    pump.bases_max = pump.bases_max.min(cells);
    pump.early_max = pump.early_max.min(cells / 2);
    pump
}
