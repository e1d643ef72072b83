//! The fast path, for a domain whose rules each count every value of one attribute.
//!
//! A lane holds the selected rules and its own statistics, so a check neither selects rules nor
//! writes memory that other threads use, apart from its counter. Each thread prefers one set of
//! lanes. If that is busy or closed, the check takes the general path instead of waiting.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::Arc;

use gabion_driver::HitWeight;
use gabion_rule::{RuleIdx, ValueHasher};
use gabion_table::denied::DeniedKeys;
use try_lock::{Locked, TryLock};

use super::decision::Decision;
use super::policy::Policy;
use super::request::{count, Reporter};
use crate::pipeline::internal::clients::Client;
use crate::pipeline::{Check, Entry, Finding, Prepared, Rules as _};
use crate::runtime::Engine;
use crate::stats::{RuleStats, Said, Tally};

/// A power of two.
const LANES: usize = 64;
/// The most rules in a proxy's lanes, which bounds their memory. Further domains have none.
const PROXY_RULES_MAX: usize = 32;

thread_local! {
    /// 0 until the thread's first check. A constant start makes it a plain load.
    static LANE: Cell<usize> = const { Cell::new(0) };
}

#[cold]
fn choose_lane() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(1);
    LANE.set(THREADS.fetch_add(1, Ordering::Relaxed));
    LANE.get()
}

pub(super) struct Lanes(Box<[Slot; LANES]>);

/// On cache lines of its own. Unlike a mutex, its lock is released by a plain store.
#[derive(Default)]
#[repr(align(128))]
struct Slot(TryLock<Open>);

impl Slot {
    /// Waits for the check that is using it.
    fn lock(&self) -> Locked<'_, Open> {
        loop {
            match self.0.try_lock() {
                Some(open) => return open,
                None => std::thread::yield_now(),
            }
        }
    }
}

/// The lanes of one thread.
#[derive(Default)]
struct Open {
    /// For checks in the policy's own domain, if its rules all have one attribute.
    own: Option<Lane>,
    /// For a proxy, by domain.
    domains: Vec<(Box<str>, Lane)>,
    /// Allowed checks of `own`, not yet added to the tally.
    allowed: u64,
    /// The same for denied ones.
    denied: u64,
}

struct Lane {
    policy: Arc<Policy>,
    /// In order, and each once.
    attributes: Box<[Box<str>]>,
    /// By rule: the index of its attribute.
    attribute_of: Box<[usize]>,
    prepared: Prepared,
    /// The first rule. The others follow it.
    first: RuleIdx,
    /// By rule; not yet added to the policy's.
    stats: Box<[RuleStats]>,
}

impl Open {
    fn new(policy: &Arc<Policy>) -> Self {
        let mut domains = Vec::new();
        let mut rules = 0;
        for domain in policy.needs.keys().take(PROXY_RULES_MAX) {
            let Some(lane) = Lane::new(policy, domain) else {
                continue;
            };
            rules += lane.stats.len();
            if rules > PROXY_RULES_MAX {
                break;
            }
            domains.push((domain.as_str().into(), lane));
        }
        Open {
            own: Lane::new(policy, &policy.domain).filter(|lane| lane.attributes.len() == 1),
            domains,
            allowed: 0,
            denied: 0,
        }
    }

    fn is_closed(&self) -> bool {
        self.own.is_none() && self.domains.is_empty()
    }

    fn flush(&mut self, tally: &Tally) {
        tally.allowed.add(std::mem::take(&mut self.allowed));
        tally.denied.add(std::mem::take(&mut self.denied));
        if let Some(lane) = &mut self.own {
            lane.flush();
        }
        for (_, lane) in &mut self.domains {
            lane.flush();
        }
    }
}

impl Lane {
    fn new(policy: &Arc<Policy>, domain: &str) -> Option<Self> {
        let table = policy.ruleset.table();
        let all = (0..=RuleIdx::MAX).zip(table.rules());
        let mut rules = Vec::new();
        for (index, rule) in all.filter(|(_, rule)| rule.domain == domain) {
            let attribute = std::str::from_utf8(&rule.descriptors.first()?.key).ok()?;
            let has_options = rule.log.is_some() || table.extensions(index).delay.is_some();
            // A path is counted without its query.
            if has_options || attribute == "path" || table.value_hasher(index).is_none() {
                return None;
            }
            rules.push((attribute, index));
        }
        let &(_, first) = rules.first()?;
        let &(_, last) = rules.last()?;
        let count = usize::from(last - first) + 1;
        // The order of the general path, which breaks ties between rules.
        rules.sort_unstable();
        let mut attributes = Vec::<Box<str>>::new();
        let mut attribute_of = vec![0; count];
        let mut prepared = Prepared::default();
        for (attribute, index) in rules {
            if attributes.last().is_none_or(|last| **last != *attribute) {
                attributes.push(attribute.into());
            }
            attribute_of[usize::from(index - first)] = attributes.len() - 1;
            prepared = prepared.with(table, index, (0, index), None)?;
        }
        Some(Lane {
            policy: Arc::clone(policy),
            attributes: attributes.into(),
            attribute_of: attribute_of.into(),
            prepared,
            first,
            stats: (0..count).map(|_| RuleStats::default()).collect(),
        })
    }

    /// Whether the client of a check is banned or exempt.
    #[inline(never)]
    fn has_held_client(
        &self,
        engine: &Engine<Policy>,
        keys: &DeniedKeys,
        entry: Entry<'_>,
    ) -> bool {
        let descriptors = std::iter::once([entry]);
        Client::among(
            &self.policy.ruleset.rules,
            descriptors,
            keys,
            now_ms(engine),
        )
        .is_some()
    }

    /// `values` has one for each attribute.
    #[inline(always)]
    fn decide_any<'l>(
        &mut self,
        engine: &Engine<Policy>,
        reporter: &'l Reporter,
        values: &[&[u8]],
    ) -> Option<Decision<'l>> {
        match self.stats.len() {
            1 => self.decide::<true>(engine, reporter, values),
            _ => self.decide_several(engine, reporter, values),
        }
    }

    #[inline(always)]
    fn decide<'l, const ONE: bool>(
        &mut self,
        engine: &Engine<Policy>,
        reporter: &'l Reporter,
        values: &[&[u8]],
    ) -> Option<Decision<'l>> {
        let ruleset = &self.policy.ruleset;
        let mut weight = HitWeight::default();
        let table = ruleset.counters.as_deref()?;
        // A closure, because it must borrow only these fields beside `prepared`.
        let attribute_of = |check: &Check| {
            if ONE {
                0
            } else {
                self.attribute_of[usize::from(check.rule - self.first)]
            }
        };
        let key = |check: &Check, hasher: &mut ValueHasher| {
            let value = values[attribute_of(check)];
            let key = hasher.key(&ruleset.hasher, value, ruleset.generation(check.rule));
            table.prefetch_key(check.index, key); // while the clock is read
            Some(key)
        };
        let decided_ns = Cell::new(0);
        let record = |finding: Finding<'_>, denied| {
            let stats = &self.stats[usize::from(finding.check.rule - self.first)];
            stats.note_match(decided_ns.get());
            count(engine, finding, denied, &mut weight, |counter, n| {
                stats.add_unshared(counter, n)
            });
        };
        let now_ns = || {
            decided_ns.set(engine.clock.now_ns());
            decided_ns.get()
        };
        let summary = self.prepared.decide::<ONE>(table, key, now_ns, record)?;
        engine.warnings.report_evictions(table);
        if let Some(waker) = engine.waker() {
            waker.report(weight);
        }
        if summary.denied && reporter.samples.keys.is_some() {
            let now_ns = engine.clock.now_ns();
            for finding in summary.findings().filter(|f| f.said() != Said::Allowed) {
                let at = attribute_of(finding.check);
                let key = [(self.attributes[at].as_bytes(), values[at])];
                reporter
                    .samples
                    .record_denial(ruleset, (finding, None), &key, now_ns);
            }
        }
        Some(Decision::new(&self.policy, &reporter.labels, &summary))
    }

    #[inline(never)]
    fn decide_several<'l>(
        &mut self,
        engine: &Engine<Policy>,
        reporter: &'l Reporter,
        values: &[&[u8]],
    ) -> Option<Decision<'l>> {
        self.decide::<false>(engine, reporter, values)
    }

    fn flush(&mut self) {
        let states = &self.policy.states[self.first.into()..];
        for (stats, state) in self.stats.iter_mut().zip(states) {
            state.stats.absorb(stats);
        }
    }
}

impl Lanes {
    pub(super) fn closed() -> Self {
        Lanes(Box::new(std::array::from_fn(|_| Slot::default())))
    }

    #[inline(always)]
    fn enter(&self) -> Option<Locked<'_, Open>> {
        let lane = match LANE.get() {
            0 => choose_lane(),
            lane => lane,
        };
        self.0[lane % LANES].0.try_lock()
    }

    /// Charges one hit; `None` if the check must take the general path.
    #[inline]
    pub(super) fn decide<'l>(
        &self,
        engine: &Engine<Policy>,
        reporter: &'l Reporter,
        (name, value): Entry<'_>,
    ) -> Option<Decision<'l>> {
        let open = &mut *self.enter()?;
        let lane = open.own.as_mut()?;
        if !is_same(&lane.attributes[0], name) {
            return None;
        }
        if let Some(keys) = lane.policy.keys_with_clients() {
            if lane.has_held_client(engine, keys, (name, value)) {
                return None;
            }
        }
        let decision = lane.decide_any(engine, reporter, &[value])?;
        if decision.is_allowed() {
            open.allowed += 1;
        } else {
            open.denied += 1;
        }
        Some(decision)
    }

    /// The same for a proxy's request, whose attributes `value` reads. Counts no request.
    #[cfg(feature = "exact")]
    #[inline]
    pub(super) fn decide_in<'l, 'v>(
        &self,
        engine: &Engine<Policy>,
        reporter: &'l Reporter,
        domain: &str,
        value: impl Fn(&str) -> Option<std::borrow::Cow<'v, [u8]>>,
    ) -> Option<Decision<'l>> {
        let mut open = self.enter()?;
        let mut domains = open.domains.iter_mut();
        let (_, lane) = domains.find(|(name, _)| is_same(name, domain.as_bytes()))?;
        if let Some(keys) = lane.policy.keys_with_clients() {
            let rules = &lane.policy.ruleset.rules;
            let address = super::proxy::client::address(rules, domain, &value)?;
            if keys.client(address, now_ms(engine)).is_some() {
                return None;
            }
        }
        let read = |name: &str| value(name).filter(|value| !value.is_empty());
        if let [only] = &*lane.attributes {
            return lane.decide_any(engine, reporter, &[&read(only)?]);
        }
        let values = lane.attributes.iter().map(|name| read(name));
        let values: smallvec::SmallVec<[_; 8]> = values.collect::<Option<_>>()?;
        let values: smallvec::SmallVec<[_; 8]> = values.iter().map(|value| &**value).collect();
        lane.decide_several(engine, reporter, &values)
    }

    /// Adds the statistics of the lanes to the shared ones.
    pub(super) fn flush(&self, tally: &Tally) {
        for slot in &*self.0 {
            slot.lock().flush(tally);
        }
    }

    /// Opens the lanes for `policy` if it allows that, or closes them. When this returns, no check
    /// runs under the previous policy.
    pub(super) fn set(&self, mut policy: Option<&Arc<Policy>>, tally: &Tally) {
        for slot in &*self.0 {
            let next = policy.map(Open::new).unwrap_or_default();
            if next.is_closed() {
                policy = None; // the other slots would find the same
            }
            let mut before = std::mem::replace(&mut *slot.lock(), next);
            before.flush(tally);
        }
    }
}

fn now_ms(engine: &Engine<Policy>) -> u64 {
    engine.clock.now_ns() / 1_000_000
}

/// Names are short, so a loop is faster than a call of `memcmp`.
#[inline(always)]
fn is_same(own: &str, name: &[u8]) -> bool {
    own.len() == name.len() && own.as_bytes().iter().eq(name)
}
