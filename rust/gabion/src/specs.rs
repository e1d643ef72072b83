//! Translates rules into the specifications of the counter table, the pump and gossip, whose crates
//! know nothing of policies.

mod retained;

use gabion_node::LimiterSpec;
use gabion_observe::billing::billed_rules;
use gabion_observe::history::rule_id;
use gabion_observe::masking::masked_rule;
use gabion_rule::limits::MIN_TOKEN_EPOCH_NS;
use gabion_rule::{Mode, Rule, RuleIdx, RuleTable};
use gabion_table::SubSpec;

pub use retained::{Retained, counter_name};

/// The rules of one counter table. All lists are in the table's order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSpecs {
    /// For the table.
    pub table: Vec<SubSpec>,
    /// For the pump. A rule with tiers has its smallest limit here, because the limit decides when
    /// an update is urgent.
    pub pump: Vec<SubSpec>,
    /// For the gossip protocol.
    pub limiters: Vec<LimiterSpec>,
    /// For log lines.
    pub names: Vec<String>,
}

/// The queue's timeout, if the rule is a dry run with a queue and its rate yields at least one hit
/// in that time.
///
/// A dry run makes no request wait. To report what its queue would do, its token bucket keeps the
/// hits that would be waiting as debt, for up to this long. spec: que-7
fn dry_run_backlog_ns(rule: &Rule) -> Option<u64> {
    let timeout_ns = rule.queue?.timeout_ns;
    let accrues = rule.rate.limit_over(timeout_ns) > 0;
    (rule.mode == Mode::DryRun && accrues).then_some(timeout_ns)
}

impl TableSpecs {
    /// All rules, in configuration order.
    pub fn of(rules: &RuleTable) -> Self {
        let all = (0..=RuleIdx::MAX).take(rules.rules().len());
        let mut specs = Self::of_subset(rules, all, Mode::counts);
        // A budget records a cost that does not fit, so its token bucket must be able to owe as
        // much again as it holds.
        for subs in [&mut specs.table, &mut specs.pump] {
            for (spec, rule) in subs.iter_mut().zip(rules.rules()) {
                if rule.may_become_budget() {
                    let fill_ns = rule.algorithm.period_ns();
                    spec.plan = spec.plan.map_bucket(|plan| plan.with_backlog(fill_ns));
                }
            }
        }
        specs
    }

    /// Describes the rules in `order`. If `needs_rows` is false for a rule's mode, the rule keeps
    /// its index in the table, but gets room for only one key.
    pub fn of_subset(
        rules: &RuleTable,
        order: impl Iterator<Item = RuleIdx>,
        needs_rows: fn(Mode) -> bool,
    ) -> Self {
        let mut specs = Self::default();
        let billed = billed_rules(rules);
        for (index, rule) in order.filter_map(|index| Some((index, rules.rule(index)?))) {
            let name = rules.counter_name(index).unwrap_or_default();
            let is_billed = !billed.is_empty() && billed.contains(&rule_id(rules, index));
            // The two differ for a rule with tiers, whose limit depends on the key. See `pump`.
            let [table, pump] = [SubSpec::of(rule), SubSpec::least(rule)].map(|mut spec| {
                if !needs_rows(rule.mode) {
                    spec.cardinality = Some(1);
                }
                if is_billed {
                    spec.plan = spec.plan.billed();
                }
                if let Some(backlog_ns) = dry_run_backlog_ns(rule) {
                    spec.plan = spec.plan.map_bucket(|plan| plan.with_backlog(backlog_ns));
                }
                spec.with_lineage(name)
            });
            // `short` names the counters in gossip. Members compare `digest` to find out whether
            // they have the same configuration.
            specs.limiters.push(LimiterSpec {
                short: pump.identity.short(),
                digest: rules.digests()[usize::from(index)].0,
                epoch_ns: pump.plan.epoch_ns(),
                live_epochs: pump.plan.live_epochs(),
                limit: pump.plan.limit(),
                error_budget_ppm: rule.error_budget_ppm(),
            });
            specs.table.push(table);
            specs.pump.push(pump);
            // A rule can match a credential, which must not reach the log.
            specs.names.push(masked_rule(rule));
        }
        specs
    }

    /// Counts the rule at index `at` on this member alone. Its counts are not replicated or saved,
    /// and its over-admission bound is 0. Do not also call `set_least_burst` for this rule, which
    /// would give it a limit in gossip again.
    pub fn keep_local(&mut self, at: usize) {
        self.pump[at].identity = gabion_pump::LOCAL;
        let limiter = &mut self.limiters[at];
        // `short` is the id of the counters in gossip. Inverting it gives another id, so peers that
        // share a rule of the same identity cannot add to these counters.
        limiter.short = !limiter.short;
        // An unlisted limiter is not compared with the peers' configurations.
        limiter.digest = LimiterSpec::UNLISTED;
        limiter.limit = 0;
    }

    /// Shortens the epochs of the token bucket at index `at`, for callers that lower its burst to
    /// `burst`, as an nginx location can. Peers learn the time of a hit only by its epoch, so a
    /// smaller burst needs finer epochs. Call it once. spec: bkt-11
    pub fn set_least_burst(&mut self, at: usize, burst: u32) {
        let Some(&plan) = self.pump[at].plan.as_bucket() else {
            return;
        };
        // Only a burst below the rule's own needs a change.
        if !(1..plan.burst()).contains(&burst) {
            return;
        }
        // The epoch shrinks in proportion: a burst of 100 with an epoch of 10 s, lowered to 20,
        // gets an epoch of 2 s.
        let epoch_ns = plan.epoch_ns() / u64::from(plan.burst()) * u64::from(burst);
        let epoch_ns = epoch_ns.max(MIN_TOKEN_EPOCH_NS);
        for spec in [&mut self.table[at], &mut self.pump[at]] {
            spec.plan = spec.plan.map_bucket(|_| plan.with_epoch(epoch_ns));
        }
        self.limiters[at].limit = burst;
        self.limiters[at].epoch_ns = epoch_ns;
    }
}
