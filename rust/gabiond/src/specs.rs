//! Checks that a configuration fits its table, and lays out the counters of its rules and of limit
//! overrides.

use gabion::cluster::STANDALONE;
use gabion::specs::TableSpecs;
use gabion_driver::{ClusterId, size_tunables};
use gabion_rule::RuleTable;
use gabion_table::{SubSpec, TableError};

use crate::config::{Config, Discovery, Gossip, Storage};
use crate::memory::Memory;
use crate::reference::Process;
use crate::{Counters, overrides};

/// A configuration that is known to fit. `check`, start-up and reload all begin with one, so they
/// accept the same configurations. Making it allocates no table.
pub(crate) struct Prepared {
    pub(crate) config: Config,
    /// The rules, then the units of limit overrides.
    pub(crate) specs: TableSpecs,
    /// The settings of the gossip thread, sized for the table. A state file needs that thread even
    /// without a cluster.
    pub(crate) driver: Option<Gossip>,
    /// An estimate of the memory that the member needs.
    pub(crate) memory: Memory,
}

impl Prepared {
    /// Lays out the counters of a configuration, and estimates its memory. Unless
    /// `storage.override_cardinality` is set, limit overrides are left out of a table that is too
    /// small for them.
    pub(crate) fn new(mut config: Config, process: Option<&Process>) -> Result<Self, TableError> {
        // Only envoyproxy/ratelimit's environment can make an override's month a calendar month.
        let calendar = process.is_some_and(|process| process.calendar_months);
        let gossip = config.gossip.as_ref();
        let storage = &config.storage;
        config.rules = with_member_settings(config.rules, gossip, config.runtime.member_place);
        let keys = overrides::cardinality(storage);
        let specs = match lay_out(&config.rules, storage, keys, calendar) {
            Err(error) if storage.override_cardinality.is_none() => {
                config.notices.push(format!(
                    "the table has no room for limits that requests bring, so these are ignored \
                     (storage.override_cardinality: 0 silences this): {error}"
                ));
                lay_out(&config.rules, storage, 0, calendar)?
            }
            specs => specs?,
        };
        let driver = driver(&config);
        let tunables = driver.as_ref().map(|gossip| &gossip.tunables);
        let memory = Memory::of(storage.table_bytes, &config.rules, &specs.pump, tunables);
        Ok(Self {
            config,
            specs,
            driver,
            memory,
        })
    }
}

fn driver(config: &Config) -> Option<Gossip> {
    let mut driver = match (&config.gossip, &config.state_file) {
        (Some(gossip), _) => gossip.clone(),
        (None, Some(_)) => standalone_driver(),
        (None, None) => return None,
    };
    // Gossip also carries the counters of limit overrides, which requests state for themselves.
    // `least` describes a rule's counters as replication sees them.
    let overrides = overrides::pump_specs(overrides::cardinality(&config.storage));
    let rules = config.rules.rules().iter().map(SubSpec::least);
    let specs = Vec::from_iter(rules.chain(overrides));
    let table_bytes = config.storage.table_bytes;
    size_tunables(&mut driver.tunables, table_bytes, &specs, config.max_cells);
    if config.gossip.is_none() {
        driver.tunables.size_for_lone_member();
    }
    Some(driver)
}

/// Settings for a gossip thread that only saves the state file. It has no peers and binds no
/// socket.
fn standalone_driver() -> Gossip {
    Gossip {
        bind: STANDALONE,
        cluster: ClusterId::from_hash(0),
        keys: None,
        key_secret: None,
        tunables: gabion_node::Tunables::default(),
        error_budget_ppm: None,
        discovery: Discovery::default(),
    }
}

/// The counters of the rules, and of limit overrides with up to `override_keys` keys, if they fit.
fn lay_out(
    rules: &RuleTable,
    storage: &Storage,
    override_keys: u32,
    calendar: bool,
) -> Result<TableSpecs, TableError> {
    let mut specs = TableSpecs::of(rules);
    if override_keys > 0 {
        specs = overrides::append(specs, override_keys, calendar);
    }
    if !specs.table.is_empty() {
        Counters::validate(table_bytes(storage), &specs.table)?;
    }
    Ok(specs)
}

pub(crate) fn table_bytes(storage: &Storage) -> usize {
    usize::try_from(storage.table_bytes).unwrap_or(usize::MAX)
}

/// Applies the member's settings to its rules.
///
/// A rule without an *error budget* of its own, the part of its limit that members may delay in
/// order to batch updates, gets `gossip.target_err_bps`. A rule with `pace: strict` divides its
/// limit among the members, and gets `place`, this member's ordinal, which selects its share.
fn with_member_settings(
    rules: RuleTable,
    gossip: Option<&Gossip>,
    place: Option<u32>,
) -> RuleTable {
    let budget_ppm = gossip.and_then(|gossip| gossip.error_budget_ppm);
    if budget_ppm.is_none() && place.is_none() {
        return rules;
    }
    let attributes = rules.attributes().attributes().clone();
    let mut changed = rules.rules().to_vec();
    for rule in &mut changed {
        if let Some(ppm) = budget_ppm {
            rule.inherit_error_budget(ppm);
        }
        rule.pace = rule.pace.at(place);
    }
    // Neither setting can make rules conflict. If the rebuild fails, the rules stay as they are.
    match RuleTable::with_attributes(changed, &attributes) {
        Ok(table) => table.with_receiver(rules.receiver().cloned()),
        Err(_) => rules,
    }
}
