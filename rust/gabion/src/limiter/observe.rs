//! A limiter's metrics and status.

use std::sync::Arc;

use gabion_rule::{flag_name, RuleIdx, RuleTable};
use gabion_table::RawMem;

use super::Limiter;
use crate::instance::{FlagState, Instance, RuleState, Summary};
use crate::metrics::{Format, Scrape};

/// The most rules, and the most peers, that get series of their own.
const SERIES_MAX: usize = 512;

impl Limiter {
    /// The metrics that nginx and gabiond also export, in the Prometheus text format.
    pub fn metrics(&self) -> String {
        Scrape::of(self, SERIES_MAX, SERIES_MAX).render(Format::Prometheus)
    }
}

impl Instance for Limiter {
    type Mem = RawMem;

    fn rules(&self) -> &RuleTable {
        &self.0.rules
    }

    fn rule_state(&self, index: usize) -> RuleState<'_, RawMem> {
        let (inner, digest) = (&self.0, self.0.rules.digests()[index].0);
        RuleState {
            table: RuleIdx::try_from(index)
                .ok()
                .map(|at| (&*inner.counters, at)),
            generation: inner.switches.era(index),
            counts: inner.stats[index].counts(),
            bound: inner
                .gossip()
                .and_then(|driver| driver.snapshot().bound(index, digest).copied()),
        }
    }

    fn now_ns(&self) -> u64 {
        self.0.clock.now_ns()
    }

    fn summary(&self) -> Summary {
        let inner = &self.0;
        let flag = |flag| FlagState::new(flag, inner.registry.flag(flag_name(&flag.name)));
        Summary {
            state: inner.state(),
            state_file: inner.state_file.clone().unwrap_or_default(),
            uptime: inner.started.elapsed(),
            tally: Arc::clone(&inner.tally),
            flags: inner.flags.iter().map(flag).collect(),
            tables: vec![(None, inner.counters.stats())],
            gossip: inner
                .gossip()
                .map(|driver| driver.snapshot().json(SERIES_MAX))
                .into(),
            ..Summary::default()
        }
    }
}
