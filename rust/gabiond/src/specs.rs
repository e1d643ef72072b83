//! From rules to counters: what table, pump and protocol must know, in one order.
//!
//! I own that order (the rules', then the limits that requests bring) and the choice between new
//! memory and the memory in force. I promise that an error makes nothing. I never decide.

use std::sync::Arc;

use gabion::driver::monotonic_ns;
use gabion::rule::{OverrideUnit, RuleTable};
use gabion::specs::{Retained, TableSpecs};
use gabion::table::{Mem as _, SubSpec, Table, TableError};

use crate::config::{Config, Gossip, Storage};
use crate::memory::Memory;
use crate::overrides;
use crate::Counters;

/// The counters of one configuration, as each room must know them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Specs {
    pub(crate) all: TableSpecs,
    /// Whether limits that requests bring are counted.
    pub(crate) overrides: bool,
    /// Removed rules, which come last.
    retained: Retained,
}

impl Specs {
    fn of(rules: &RuleTable, override_keys: u32) -> Self {
        let (mut all, overrides) = (TableSpecs::of(rules), override_keys > 0);
        if overrides {
            all.table.extend(overrides::table_specs(override_keys));
            all.pump.extend(overrides::pump_specs(override_keys));
            all.limiters.extend(overrides::limiter_specs());
            all.names.extend(OverrideUnit::ALL.map(overrides::name));
        }
        Self {
            all,
            overrides,
            retained: Retained::default(),
        }
    }

    /// Adds the counters that were removed since `before`, as far as they fit.
    pub(crate) fn retain(&mut self, before: &Specs, storage: &Storage) {
        self.retained = self.append(before, storage, |_| true);
    }

    /// Adds those counters of `other` that are `wanted` and missing here, as far as they fit.
    pub(crate) fn append(
        &mut self,
        other: &Specs,
        storage: &Storage,
        wanted: impl Fn(u64) -> bool,
    ) -> Retained {
        let fits = |rules: &[SubSpec]| Counters::validate(table_bytes(storage), rules).is_ok();
        let specs = (&other.all, &mut self.all);
        other
            .retained
            .carry_over(specs, monotonic_ns(), wanted, fits)
    }

    /// The counters of `rules`, if they fit. Limit overrides have theirs after those of the rules;
    /// without a setting they are left out of a table that is too small for both.
    fn fitting(
        rules: &RuleTable,
        storage: &Storage,
        notices: &mut Vec<String>,
    ) -> Result<Self, TableError> {
        let with_overrides = |keys| {
            let specs = Self::of(rules, keys);
            if !specs.all.table.is_empty() {
                Counters::validate(table_bytes(storage), &specs.all.table)?;
            }
            Ok(specs)
        };
        let all = with_overrides(overrides::cardinality(storage));
        match all {
            Err(error) if storage.override_cardinality.is_none() => notices.push(format!(
                "the table has no room for limits that requests bring, so these are ignored \
                 (storage.override_cardinality: 0 silences this): {error}"
            )),
            all => return all,
        }
        with_overrides(0)
    }
}

/// A configuration that is known to fit. `check`, start-up and reload all begin with one, so they
/// accept the same configurations. Making it allocates no table.
pub(crate) struct Prepared {
    pub(crate) config: Config,
    pub(crate) specs: Specs,
    pub(crate) memory: Memory,
}

impl Prepared {
    pub(crate) fn new(mut config: Config) -> Result<Self, TableError> {
        let gossip = config.gossip.as_ref();
        config.rules = placed(config.rules, gossip, config.runtime.member_place);
        let specs = Specs::fitting(&config.rules, &config.storage, &mut config.notices)?;
        let tunables = gossip.map(|gossip| &gossip.tunables);
        let memory = Memory::of(config.storage.table_bytes, &specs.all.pump, tunables);
        Ok(Self {
            config,
            specs,
            memory,
        })
    }
}

fn table_bytes(storage: &Storage) -> usize {
    usize::try_from(storage.table_bytes).unwrap_or(usize::MAX)
}

/// Counters, ready to be used.
#[derive(Debug)]
pub(crate) struct Made {
    /// `None` when there is nothing to count.
    pub(crate) counters: Option<Arc<Counters>>,
    pub(crate) specs: Arc<Specs>,
    /// The table whose rows they take over.
    pub(crate) heir_of: Option<Arc<Counters>>,
    /// They are the memory in force.
    pub(crate) kept: bool,
}

impl Made {
    /// Tells new counters when this member started, in cluster time. spec: pace-7
    pub(crate) fn mark_started(&self, started_ns: u64) {
        if let Some(counters) = &self.counters {
            counters.mark_started(started_ns);
        }
    }
}

/// The table for `specs`: the memory of the one before when its layout is the same; else new
/// memory that inherits from it.
pub(crate) fn counters(
    specs: Specs,
    storage: &Storage,
    before: Option<(&Arc<Counters>, &Specs)>,
) -> Result<Made, TableError> {
    let mut made = Made {
        counters: None,
        specs: Arc::new(specs),
        heir_of: None,
        kept: false,
    };
    let subs = &made.specs.all.table;
    if subs.is_empty() {
        return Ok(made);
    }
    let bytes = table_bytes(storage);
    let Some((old, old_specs)) = before else {
        made.counters = Some(Arc::new(Table::private(bytes, subs)?));
        return Ok(made);
    };
    if old.mem().len() == bytes / 8 {
        if let Ok(shared) = old.share(subs) {
            (made.counters, made.kept) = (Some(Arc::new(shared)), true);
            return Ok(made);
        }
    }
    let mut heir = Table::private(bytes, subs)?;
    heir.inherit(subs, old, &old_specs.all.table);
    (made.counters, made.heir_of) = (Some(Arc::new(heir)), Some(Arc::clone(old)));
    Ok(made)
}

/// The same rules with what the member says for all of them: `gossip.target_err_bps` for those that
/// name no budget of their own, and its place for those that are strict.
fn placed(rules: RuleTable, gossip: Option<&Gossip>, place: Option<u32>) -> RuleTable {
    let budget_ppm = gossip.and_then(|gossip| gossip.error_budget_ppm);
    if budget_ppm.is_none() && place.is_none() {
        return rules;
    }
    let attributes = rules.attributes().attributes().clone();
    let changed = rules.rules().iter().cloned().map(|mut rule| {
        if let Some(ppm) = budget_ppm {
            attributes
                .extensions(&rule)
                .inherit_error_budget(&mut rule, ppm);
        }
        rule.pace = rule.pace.at(place);
        rule
    });
    // Neither is part of what can conflict; if one were, the rules stay as they are.
    RuleTable::with_attributes(changed.collect(), &attributes)
        .map_or(rules, RuleTable::with_replayed_buckets)
}
