//! Switches to another configuration without losing a count. An error changes nothing.
//!
//! If the table's layout stays the same, so does its memory. Otherwise the rows are copied to a new
//! table, while decisions and gossip already use that. Rows are copied only after the last decision
//! under the old policy, so no hit lands in a row that was already copied.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gabion_driver::{Next, monotonic_now};
use gabion_lists as lookups;
use gabion_lists::{Followers, Occasion};
use gabion_support::sync::lock;
use gabion_table::{Carried, Mem as _, SubSpec, Table, TableError};

use super::changes::{changes, losses};
use super::{Change, Counters, Error, Installed, Link, Policy};
use super::{Resources, Runtime, Setup};
use crate::cluster::Cluster;
use crate::specs::{Retained, TableSpecs};

/// The longest wait of a reload for the gossip thread to take the new rules.
const GOSSIP_PAUSE: Duration = Duration::from_secs(5);
/// The longest wait of a reload for the saved counts of rules that return.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a reload did with the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counts {
    /// They stayed in place.
    Kept,
    /// They were copied to a new table.
    Carried(Carried),
    /// There were none before, or there are none now.
    Fresh,
}

/// What a reload did.
#[derive(Clone, Debug)]
pub struct Applied {
    /// What changed, rule by rule.
    pub changes: Vec<Change>,
    /// Changed settings that need a restart.
    pub restart: Vec<&'static str>,
    /// What the operator should know about the new configuration.
    pub notices: Vec<String>,
    /// What happened to the counters.
    pub counts: Counts,
    /// The number of active rules.
    pub rules: usize,
    /// The time until the configuration was active.
    pub took: Duration,
    /// How long the gossip thread took to adopt it, if there is one.
    pub gossip_rested: Option<Duration>,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let took = milliseconds(self.took);
        let rules = self.rules;
        let changed = self.changes.len();
        write!(
            f,
            "the configuration was reloaded in {took:.1} ms: {rules} rules active, {changed} \
             changed"
        )?;
        match self.counts {
            Counts::Kept => f.write_str("; all counters were kept")?,
            Counts::Fresh => {}
            Counts::Carried(carried) => {
                write!(f, "; the counts of {} keys were carried", carried.rows)?;
                if carried.left_rows > 0 {
                    write!(
                        f,
                        ", those of {} ({} exhausted, {} hits) did not fit",
                        carried.left_rows, carried.left_exhausted, carried.left_hits
                    )?;
                }
            }
        }
        if let Some(time) = self.gossip_rested {
            write!(f, "; gossip paused for {:.1} ms", milliseconds(time))?;
        }
        f.write_str(&losses(&self.changes))
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The table of the next policy.
enum NextTable {
    /// The active memory, since the layout is the same.
    Shared(Arc<Counters>),
    /// A new table, and the one whose rows it takes over.
    Successor(Arc<Counters>, Arc<Counters>),
    /// A table without a predecessor, or none if there are no rules.
    Fresh(Option<Arc<Counters>>),
}

impl NextTable {
    /// Reuses the memory of `old` if its size and layout suit `specs`. Otherwise the new table
    /// inherits from `old`, which means that it copies a key's row when that key is first used.
    fn new(
        specs: &[SubSpec],
        bytes: usize,
        old: Option<&Arc<Counters>>,
        old_specs: &TableSpecs,
    ) -> Result<Self, TableError> {
        if specs.is_empty() {
            return Ok(Self::Fresh(None));
        }
        let Some(old) = old else {
            return Ok(Self::Fresh(Some(Table::private(bytes, specs)?.into())));
        };
        // The memory's length is in words of 8 bytes.
        if old.mem().len() == bytes / 8
            && let Ok(shared) = old.share(specs)
        {
            return Ok(Self::Shared(shared.into()));
        }
        let mut successor = Table::private(bytes, specs)?;
        successor.inherit(specs, old, &old_specs.table);
        Ok(Self::Successor(successor.into(), Arc::clone(old)))
    }

    fn counters(&self) -> Option<Arc<Counters>> {
        match self {
            Self::Shared(table) | Self::Successor(table, _) => Some(Arc::clone(table)),
            Self::Fresh(table) => table.clone(),
        }
    }
}

impl<P: Policy> Runtime<P> {
    /// Switches to the policy that `policy` derives from the active one. Blocks while counts are
    /// copied; decisions continue.
    ///
    /// # Errors
    /// See [`enum@Error`]. The active configuration stays.
    pub fn reload(
        &self,
        setup: Setup,
        policy: impl FnOnce(Resources, &P) -> P,
    ) -> Result<Applied, Error> {
        let started = Instant::now();
        let mut installed = lock(&self.installed);
        let mut specs = setup.specs;
        let bytes = setup.table_bytes;
        self.restore_returning(&mut installed, &specs)?;
        let before = self.engine.policy();
        // Append the removed rules to `specs`, as far as the table has room for them.
        let now = monotonic_now();
        let earlier = &installed.retained;
        let retained = earlier.carry_over(&installed.specs, &mut specs, now, |_| true, fits(bytes));
        let counters = before.ruleset().counters.as_ref();
        let table = self.next_table(&specs.table, bytes, counters, &installed.specs)?;
        // Prepare the running driver's next settings, or start a driver at the first rules. No step
        // after this can fail.
        let mut next = None;
        match (table.counters(), &mut installed.link, setup.cluster) {
            (Some(counters), Some(link), cluster) => {
                next = Some(link.update(cluster, setup.keep_peers, counters, &specs));
            }
            (Some(counters), link @ None, Some(cluster)) => {
                *link = Some(self.start_driver(cluster, &specs, counters)?);
            }
            _ => {}
        }
        installed.specs = specs;
        installed.retained = retained;
        installed.table_bytes = bytes;
        let policy = policy(self.resources(&table), &before);
        let rules = &policy.ruleset().rules;
        let events = &self.registry.events;
        events.configure(rules);
        // `names` records customers for usage exports. Lookups keep their entries over the reload.
        events.names().set_clock(self.engine.clock.now());
        lookups::inherit(rules, &before.ruleset().rules, Some(events.names()));
        let patience = self.lookup_patience;
        // The old followers save which keys requests have sought in outdated lists, for the new.
        installed.followers.hand_over();
        installed.followers =
            Followers::start(rules, self.occasion(), patience, None, Some(events));
        let mut notices = setup.notices.clone();
        notices.extend(lookups::failures(rules));
        let changes = changes(&before.ruleset().rules, rules);
        let rules = rules.rules().len();
        drop(before);
        let gossip_rested = self.switch(&installed, policy, &table, next);
        let took = started.elapsed();
        // Tell the driver which of the new rules are exact or have queues.
        self.configure_owners(&mut installed, setup.exact_timeout);
        // Hand queued requests back to their callers, to be matched against the new rules.
        self.engine.owners.recall();
        let counts = self.copy_rows(&installed, table);
        self.notices.store(Arc::new(setup.notices));
        Ok(Applied {
            changes,
            restart: Vec::new(),
            notices,
            counts,
            rules,
            took,
            gossip_rested,
        })
    }

    /// As [`NextTable::new`]. A strict rule admits nothing for the time before the member started,
    /// whose hits are unknown, so a new table keeps that start time. spec: pace-7
    fn next_table(
        &self,
        specs: &[SubSpec],
        bytes: usize,
        old: Option<&Arc<Counters>>,
        old_specs: &TableSpecs,
    ) -> Result<NextTable, TableError> {
        let table = NextTable::new(specs, bytes, old, old_specs)?;
        if let Some(counters) = table.counters() {
            let uptime_ns = u64::try_from(self.uptime().as_nanos()).unwrap_or(u64::MAX);
            counters.mark_started(self.engine.clock.now().saturating_sub(uptime_ns));
        }
        Ok(table)
    }

    /// Whether lookups load as at a start, which delays readiness. A proxy's member gets the rest
    /// of its filters by an early reload, which is then part of its start. spec: lkp-6
    fn occasion(&self) -> Occasion {
        if self.was_ready.load(Ordering::Relaxed) || self.started.elapsed() >= lookups::GRACE {
            Occasion::Reload
        } else {
            Occasion::Start
        }
    }

    fn resources(&self, table: &NextTable) -> Resources {
        Resources {
            hasher: self.hasher.clone(),
            counters: table.counters(),
            registry: Arc::clone(&self.registry),
            slot_memory: Arc::clone(&self.engine.policy().ruleset().slot_memory),
            denied_keys: self.engine.policy().ruleset().denied_keys.clone(),
            clock: Arc::clone(&self.engine.clock),
        }
    }

    /// Loads the counts of returning rules into the table, before the reload that brings them back.
    ///
    /// After a restart without a rule, only the driver has that rule's counts, which a tombstone
    /// keeps (spec: ret-2). This gives the rule rows in the table while the active rules stay in
    /// force, and waits up to 10 s for the driver to fill them. The rules of `coming` are thus
    /// right at their first request. nginx does not use this runtime: it applies such a reload at
    /// once, and has the counts when its gossip has restarted.
    ///
    /// A *tombstone* is the driver's record of a removed rule whose counts it still replicates.
    /// `carry_over` is used in reverse here: it appends rules of the coming configuration to the
    /// active specs, as if they had just been removed.
    // defines: ret-4
    fn restore_returning(&self, active: &mut Installed, coming: &TableSpecs) -> Result<(), Error> {
        let Some(link) = &mut active.link else {
            return Ok(());
        };
        let saved = link.replacer.retained_limiters();
        if saved.is_empty() {
            return Ok(());
        }
        let mut staged = active.specs.clone();
        let bytes = active.table_bytes;
        let returning = Retained::default().carry_over(
            coming,
            &mut staged,
            monotonic_now(),
            |name| saved.contains(&name),
            fits(bytes),
        );
        if returning.count() == 0 {
            return Ok(());
        }
        let before = self.engine.policy();
        let old = before.ruleset().counters.as_ref();
        let table = self.next_table(&staged.table, bytes, old, &active.specs)?;
        let next = table
            .counters()
            .map(|counters| link.update(None, true, counters, &staged));
        active.specs = staged;
        let moved = before.moved_to(self.resources(&table));
        self.switch(active, moved, &table, next);
        self.copy_rows(active, table);
        let Some(link) = &active.link else {
            return Ok(());
        };
        if !link.replacer.wait_until_restored(RESTORE_TIMEOUT) {
            tracing::warn!(
                event = "restore_timeout",
                "rules are back before all their counts; the rest is still loading"
            );
        }
        Ok(())
    }

    /// Moves decisions and gossip to `policy` at one moment. Returns how long gossip took for that.
    /// spec: rel-4
    ///
    /// The gossip thread runs the switch between two iterations of its loop. If it does not do so
    /// within `GOSSIP_PAUSE`, this thread switches the decisions alone. The result is then `None`,
    /// as it is without a driver.
    fn switch(
        &self,
        installed: &Installed,
        policy: P,
        table: &NextTable,
        next: Option<Next<Counters>>,
    ) -> Option<Duration> {
        // A new table takes over the old statistics, so that metrics never decrease. The engine
        // runs this after the last decision on the old table.
        let handover = match table {
            NextTable::Successor(new, old) => {
                let new = Arc::clone(new);
                let old = Arc::clone(old);
                Some(move || new.inherit_stats(&old))
            }
            _ => None,
        };
        // Dropping a large policy is slow, and must not fall to the gossip thread. This reference
        // keeps the old policy until the function returns.
        let _before = self.engine.policy();
        let engine = Arc::clone(&self.engine);
        let events = Arc::clone(&policy.ruleset().events);
        let step = move || {
            let timeline = &events.history().timeline;
            // The console's chart reads the rules' counters just before and after the switch.
            timeline.switch_by(|| engine.replace(policy, handover));
        };
        let (Some(link), Some(next)) = (&installed.link, next) else {
            step();
            return None;
        };
        let took = link.replacer.switch(next, Box::new(step), GOSSIP_PAUSE);
        if took.is_none() {
            tracing::warn!(
                event = "gossip_pause_timeout",
                "gossip did not answer in time for a reload, and takes the new rules when it can"
            );
        }
        took
    }

    /// Copies the rows that no decision has needed yet, and tells the driver that the table is
    /// complete.
    fn copy_rows(&self, installed: &Installed, table: NextTable) -> Counts {
        let counts = match table {
            NextTable::Shared(_) => Counts::Kept,
            NextTable::Successor(new, old) => {
                let now = || self.engine.clock.now();
                Counts::Carried(new.take_over(&old, &now, &mut std::thread::yield_now))
            }
            NextTable::Fresh(_) => Counts::Fresh,
        };
        if let Some(link) = &installed.link {
            link.replacer.end_copy();
        }
        counts
    }
}

/// A test of whether a table of this size can hold some rules.
fn fits(table_bytes: usize) -> impl Fn(&[SubSpec]) -> bool {
    move |specs| Counters::validate(table_bytes, specs).is_ok()
}

impl Link {
    /// The table, rules and settings that the driver continues with. Without `cluster`, its
    /// settings stay as they are. With `keep_peers`, so do its sources of peers.
    fn update(
        &mut self,
        cluster: Option<Cluster>,
        keep_peers: bool,
        table: Arc<Counters>,
        specs: &TableSpecs,
    ) -> Next<Counters> {
        let mut discovery = None;
        if let Some(cluster) = cluster {
            self.keys = cluster.keys;
            self.tunables = cluster.tunables;
            if !keep_peers {
                self.members_hint = cluster.peers.expected();
                discovery = Some(cluster.peers.discovery());
            }
        }
        Next {
            table,
            limiters: specs.limiters.clone(),
            rules: specs.pump.clone(),
            rule_names: specs.names.clone(),
            keys: self.keys.clone(),
            node_tunables: self.tunables.clone(),
            members_hint: self.members_hint,
            discovery,
        }
    }
}
