//! Records when a token bucket's rate changed, so that a replay refills each period at its rate.
//! spec: bkt-10, bkt-12
//!
//! Suppose that a key spends 100 tokens under `10r/s`, and a reload sets `1r/s` ten seconds later.
//! The bucket is full by then, but a replay at the new rate alone would show 90 tokens owed. So the
//! first member to have a new rate publishes a *marker*: that rate, and the time at which it began.
//!
//! A marker is stored as a checkpoint under a reserved key, and so is replicated, saved and expired
//! like any history. The record's interval carries the rate, and its value is the milliseconds from
//! the change to the end of the interval. A change 200 ms into an interval of 512 ms has the value
//! 312. Records merge by maximum, so the earliest time wins.

use std::collections::BTreeMap;

use gabion_node::{Interval, Now, Record, Renumbering};
use gabion_rule::{ClusterTime, Key, Monotonic, RuleIdx};

use crate::buckets::Member;
use crate::limits::MS;
use crate::replay::{Entry, date};
use crate::timeline::{Marker, Timeline};

/// The first of `KEYS` reserved keys; the number spells "began" in ASCII. Records of one key and
/// interval merge, so a rate that returns within an interval takes the next key.
const FIRST_KEY: u64 = 0x0062_6567_616e;
const KEYS: u64 = 16;

/// The reserved key with this index, which is below `KEYS`.
fn reserved(index: u64) -> Key {
    Key {
        a: 0,
        b: FIRST_KEY + index,
    }
}

/// Whether a key holds markers.
pub(crate) fn is_marker(key: Key) -> bool {
    key.a == 0 && (FIRST_KEY..FIRST_KEY + KEYS).contains(&key.b)
}

/// A rule's timeline as it was last read from the node.
#[derive(Debug)]
struct Cached {
    /// The time of the turn in which it was read. The replays of one turn of the gossip thread
    /// share a timeline, unless it lacks a marker that a key's history calls for.
    read_at: Monotonic,
    timeline: Timeline,
}

/// The timelines of all token buckets.
#[derive(Debug, Default)]
pub(crate) struct Rates {
    /// The time of the first turn.
    started_at: Monotonic,
    /// When a reload last changed a rule's rate or burst, or added the rule.
    changed_at: BTreeMap<RuleIdx, Monotonic>,
    /// The timelines that a replay has used.
    timelines: BTreeMap<RuleIdx, Cached>,
    /// Timelines that rows were raised under before earlier markers arrived. A rescan recognises
    /// such rows by these timelines, and lowers them.
    outdated: BTreeMap<RuleIdx, Timeline>,
    /// Whether a timeline has become outdated since [`Rates::take_change`].
    has_changed: bool,
}

impl Rates {
    pub(crate) fn start(&mut self, now: Now) {
        self.started_at = now.mono;
    }

    /// The cluster time of the first turn, rounded down to a millisecond.
    pub(crate) fn started_at(&self, now: Now) -> ClusterTime {
        to_cluster(self.started_at, now)
    }

    /// Follows a reload, which has `changed` some rules.
    pub(crate) fn reload(&mut self, renumbering: &Renumbering, changed: &[RuleIdx], now: Now) {
        renumbering.map(&mut self.changed_at, |rule| rule);
        renumbering.map(&mut self.timelines, |rule| rule);
        renumbering.map(&mut self.outdated, |rule| rule);
        for rule in changed {
            self.changed_at.insert(*rule, now.mono);
            // The timelines were made for the old rate, so the next replay reads them anew.
            self.timelines.remove(rule);
            self.outdated.remove(rule);
        }
    }

    /// Since when this member has had a rule's rate and burst.
    fn since(&self, rule: RuleIdx, now: Now) -> ClusterTime {
        to_cluster(*self.changed_at.get(&rule).unwrap_or(&self.started_at), now)
    }

    /// Reads a rule's markers again after one has changed, if any replay has used them. Otherwise
    /// no row can depend on the old ones. `own` is as for [`Rates::timelines`].
    pub(crate) fn refresh<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        own: Interval,
    ) {
        if self.timelines.contains_key(&rule) {
            self.read(m, rule, own, false);
        }
    }

    /// The timeline for a key's `history`, and the outdated one if there is any. `own` has this
    /// member's rate and its widest intervals. If the history shows a change of rate that nobody
    /// has marked, this member marks it.
    pub(crate) fn timelines<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        own: Interval,
        history: &[Entry],
    ) -> (&Timeline, Option<&Timeline>) {
        let earlier_width_ns = history
            .iter()
            .filter(|entry| self.has_earlier_rate(entry, rule, own, m.now))
            .map(|(interval, _)| interval.width_ns)
            .max();
        let has_earlier = earlier_width_ns.is_some();
        let is_current = self.timelines.get(&rule).is_some_and(|cached| {
            let lacks_marker = has_earlier && cached.timeline.markers.is_empty();
            cached.read_at == m.now.mono && !lacks_marker
        });
        if !is_current {
            // Wider intervals expire later, and the marker must last as long as the hits it
            // concerns.
            let width_ns = own.width_ns.max(earlier_width_ns.unwrap_or(0));
            self.read(m, rule, Interval { width_ns, ..own }, has_earlier);
        }
        (&self.timelines[&rule].timeline, self.outdated.get(&rule))
    }

    /// Whether an entry's rate is taken to have come before this member's. Any slower rate is. A
    /// faster rate is only if the entry is older than this member's rate, since a later entry may
    /// be from a member that has already had the next reload.
    fn has_earlier_rate(&self, entry: &Entry, rule: RuleIdx, own: Interval, now: Now) -> bool {
        let (interval, _) = entry;
        interval.rate < own.rate
            || (interval.rate > own.rate && date(entry) < self.since(rule, now))
    }

    /// Whether rows must be replayed again, because they may owe too much.
    pub(crate) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Notes that all rows have been replayed since the last change.
    pub(crate) fn forget_outdated(&mut self) {
        self.outdated.clear();
    }

    /// Reads a rule's markers into its timeline. Adds a marker for this member's rate if the last
    /// one has another rate and is older, or if there is none and a history `has_earlier` rates.
    fn read<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        own: Interval,
        has_earlier: bool,
    ) {
        let since = self.since(rule, m.now);
        let mut markers = stored(m, rule);
        match markers.last().copied() {
            // This member's rate began after the last marker, and nobody has marked it. A later
            // marker would instead be from a member that has already had the next reload.
            Some(last) if last.interval.rate != own.rate && last.at < since => {
                let width_ns = own.width_ns.max(last.interval.width_ns);
                let interval = Interval { width_ns, ..own }.at(since);
                // After a slowdown, this interval's checkpoints include refill at the faster rate,
                // and outlive the marker of that rate. So it is marked again in this interval.
                if last.interval.rate > own.rate && last.at < interval.start {
                    let rate = last.interval.rate;
                    mark(m, rule, Interval { rate, ..interval }, interval.start);
                }
                markers.push(mark(m, rule, interval, since));
            }
            None if has_earlier => markers.push(mark(m, rule, own.at(since), since)),
            _ => {}
        }
        // Several members can mark the same change. The earliest marker is kept.
        markers.dedup_by_key(|marker| marker.interval.rate);
        let timeline = Timeline { markers, since };
        let cached = Cached {
            read_at: m.now.mono,
            timeline,
        };
        let Some(old) = self.timelines.insert(rule, cached) else {
            return;
        };
        if changes_past(&self.timelines[&rule].timeline, &old.timeline) {
            // If several markers arrive late, the first outdated timeline is kept until the rescan.
            self.outdated.entry(rule).or_insert(old.timeline);
            self.has_changed = true;
        }
    }
}

/// Whether `new` changes the past, so that earlier replays may be wrong.
///
/// That is so if it has a marker from before this member's rate began, at a time for which `old`
/// has another rate or none. A marker that only replaces an expired one of its rate does not count.
fn changes_past(new: &Timeline, old: &Timeline) -> bool {
    let mut past = new.markers.iter().filter(|marker| marker.at < new.since);
    past.any(|marker| {
        let in_force = old.markers.iter().rfind(|old| old.at <= marker.at);
        in_force.is_none_or(|old| old.interval.rate != marker.interval.rate)
    })
}

/// A monotonic time as cluster time, rounded down to a millisecond.
fn to_cluster(mono: Monotonic, now: Now) -> ClusterTime {
    let age_ns = now.mono.nanos_since(mono);
    ClusterTime::from_nanos(now.cluster.saturating_sub(age_ns).as_millis() * MS)
}

/// A rule's markers from all origins, in order of time.
fn stored<T: ?Sized>(m: &Member<'_, T>, rule: RuleIdx) -> Vec<Marker> {
    let mut markers = Vec::new();
    for key in (0..KEYS).map(reserved) {
        let known = markers.len();
        m.node.each_record(rule, key, &mut |interval, record| {
            // The change lies within the interval, so the value is cut to the interval's width.
            if let Record::Checkpoint(left_ms @ 1..) = record {
                let at = interval.after(1) - left_ms.min(interval.width_ns / MS) * MS;
                markers.push(Marker { at, interval });
            }
        });
        // The reserved keys are used in order.
        if markers.len() == known {
            break;
        }
    }
    markers.sort_unstable_by_key(|marker| (marker.at, marker.interval.rate));
    markers
}

/// Records that the rate of `interval` began at `at`, unless the interval has expired, the
/// markers in the state file are still to come, or all reserved keys are taken in that interval.
/// Returns the marker in any case, so that this member's own replays use it.
fn mark<T: ?Sized>(
    m: &mut Member<'_, T>,
    rule: RuleIdx,
    interval: Interval,
    at: ClusterTime,
) -> Marker {
    if interval.after(Interval::LIVE) > m.now.cluster && !m.node.is_restoring() {
        let mut keys = (0..KEYS).map(reserved);
        if let Some(key) = keys.find(|key| is_free(m, rule, *key, interval)) {
            // Records merge by maximum, so this keeps the earliest.
            let record = Record::Checkpoint((interval.after(1) - at) / MS);
            m.node.record(rule, key, interval, record, m.now);
        }
    }
    Marker { at, interval }
}

/// Whether a reserved key has no marker in `interval` yet.
fn is_free<T: ?Sized>(m: &Member<'_, T>, rule: RuleIdx, key: Key, interval: Interval) -> bool {
    let mut is_free = true;
    m.node
        .each_record(rule, key, &mut |other, _| is_free &= other != interval);
    is_free
}
