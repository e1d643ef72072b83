//! Translates rules into the specifications of the counter table and of replication.

use gabion_node::LimiterSpec;
use gabion_rule::{Mode, RuleIdx, RuleTable};
use gabion_table::SubSpec;

/// The rules of one counter table. All lists are in the table's order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSpecs {
    /// For the table.
    pub table: Vec<SubSpec>,
    /// For the pump, which goes by the smallest limit that a key can have.
    pub pump: Vec<SubSpec>,
    /// For the gossip protocol.
    pub limiters: Vec<LimiterSpec>,
    /// For log lines.
    pub names: Vec<String>,
}

impl TableSpecs {
    /// All rules, in configuration order.
    pub fn of(rules: &RuleTable) -> Self {
        let all = (0..=RuleIdx::MAX).take(rules.rules().len());
        Self::of_subset(rules, all, Mode::counts)
    }

    /// The rules in `order`. A rule gets rows only if its mode `needs_rows`.
    pub fn of_subset(
        rules: &RuleTable,
        order: impl Iterator<Item = RuleIdx>,
        needs_rows: fn(Mode) -> bool,
    ) -> Self {
        let mut specs = Self::default();
        for (index, rule) in order.filter_map(|index| Some((index, rules.rule(index)?))) {
            let extensions = rules.extensions(index);
            let [table, pump] = [SubSpec::of(rule), SubSpec::least(rule)].map(|mut spec| {
                if !needs_rows(rule.mode) {
                    spec.cardinality = Some(1);
                }
                spec.extended(extensions).replayed(rules.lineage(index))
            });
            specs.limiters.push(LimiterSpec {
                short: pump.identity.short(),
                digest: rules.digests()[usize::from(index)].0,
                epoch_ns: pump.plan.epoch_ns(),
                live_epochs: pump.plan.live_epochs(),
                limit: pump.plan.limit(),
                error_budget_ppm: rule.error_budget_ppm,
            });
            specs.table.push(table);
            specs.pump.push(pump);
            specs.names.push(extensions.describe(rule));
        }
        specs
    }
}
