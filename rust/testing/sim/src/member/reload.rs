//! Moves a member's counters to a new table, as nginx does and as gabiond does.

use std::sync::Arc;

use gabion_pump::Reload;

use super::{Member, limiters, make_table, node_tunables, signing_keys, sub_specs};
use crate::config::WorldConfig;

impl Member {
    /// Moves its counters to a new table for the rules of `config`.
    pub(crate) fn carry_table(&mut self, config: &WorldConfig, now_ns: u64) {
        let old = Arc::new(std::mem::replace(
            &mut self.table,
            make_table(config, self.index),
        ));
        let old_specs = std::mem::replace(&mut self.specs, sub_specs(config, self.index));
        let now = self.clock.cluster(now_ns);
        gabion_table::carry(&old, &old_specs, &mut self.table, &self.specs, now);
    }

    /// Gives its running node and pump the rules of `config`, on a new table.
    pub(crate) fn reload_in_place(&mut self, config: &WorldConfig, now_ns: u64) {
        let fresh = make_table(config, self.index);
        let old = Arc::new(std::mem::replace(&mut self.table, fresh));
        let old_specs = std::mem::replace(&mut self.specs, sub_specs(config, self.index));
        self.table.inherit(&self.specs, &old, &old_specs);
        let reload = Reload {
            old_table: &*old,
            table: &self.table,
            is_copying: true,
            rules: &self.specs,
            members_hint: u32::try_from(config.members).unwrap_or(u32::MAX),
            tunables: config.pump,
            limiters: limiters(config, self.index),
            keys: signing_keys(config, self.index),
            node_tunables: node_tunables(config),
        };
        let now = self.now(now_ns);
        (self.pump).reload(reload, &mut self.node, &mut self.grants, now);
        self.turn(config.plant, now_ns);
        self.table.take_over(&old, &|| now.cluster, &mut || {});
        self.pump.end_copy();
    }
}
