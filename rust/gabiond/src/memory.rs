//! The estimate of peak memory use that `check` and `/snapshot` report.
//!
//! An operator can size a container's memory limit from it. It is computed from the configuration
//! alone, as a sum of upper bounds and allowances, so it does not change with the traffic.

use std::fmt;

use gabion::in_flight::SlotMemory;
use gabion_node::Tunables;
use gabion_observe::events;
use gabion_rule::RuleTable;
use gabion_table::SubSpec;
use serde::Serialize;

use crate::limits::{PROCESS_BYTES, RULE_BYTES};

/// Memory with a full table, by purpose.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Memory {
    table_bytes: u64,
    /// What replication to other members needs in addition to the table.
    gossip_bytes: u64,
    /// An allowance for the program, its connections and its rules, and the bounds of denied keys,
    /// slots, events and the history.
    process_bytes: u64,
    /// A reload briefly holds a second table and a second set of rules.
    reload_bytes: u64,
    total_bytes: u64,
}

impl Memory {
    /// Adds up the bounds for a table of `table_bytes`. `rules` are the counter sets of the rules
    /// and of limit overrides, and `gossip` is `None` without a gossip thread.
    pub(crate) fn of(
        table_bytes: u64,
        table: &RuleTable,
        rules: &[SubSpec],
        gossip: Option<&Tunables>,
    ) -> Self {
        // The list of denied keys takes `denied_bytes`, and `shared_bytes` more with gossip.
        let (denied_bytes, shared_bytes) = gabion_observe::denied::memory_bound(table);
        // The gossip thread's bound includes the table, which is subtracted again below.
        let counters_bytes = gossip.map_or(table_bytes, |tunables| {
            gabion_driver::memory_bound(table_bytes, rules, tunables) + shared_bytes
        });
        let rules_bytes = rules.len() as u64 * RULE_BYTES;
        let process_bytes = PROCESS_BYTES
            + rules_bytes
            + denied_bytes
            + SlotMemory::bound(table_bytes, table)
            + events::memory_bound(table, gossip.is_some());
        let reload_bytes = table_bytes + rules_bytes;
        Self {
            table_bytes,
            gossip_bytes: counters_bytes - table_bytes,
            process_bytes,
            reload_bytes,
            total_bytes: counters_bytes + process_bytes + reload_bytes,
        }
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "memory: {} MiB in total (table {:.1}, gossip {:.1}, process and rules {:.1}, \
             reload {:.1})",
            mib(self.total_bytes).ceil(),
            mib(self.table_bytes),
            mib(self.gossip_bytes),
            mib(self.process_bytes),
            mib(self.reload_bytes),
        )
    }
}
