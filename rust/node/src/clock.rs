//! Synchronises cluster time, so that all members count simultaneous hits in the same epoch.
//!
//! Acks yield samples of each peer's clock offset. Once a second, a member moves towards the median
//! of all clocks, including its own. Agreement alone would let the cluster drift away from real
//! time, so [`hosts`] also pulls cluster time towards the hosts' wall clocks. This module only
//! computes the correction, which the node's caller applies.

use std::collections::{BTreeMap, BTreeSet};

mod hosts;

use gabion_rule::{ClusterTime, Monotonic};

use crate::api::Now;
use crate::limits::{MS, SECOND, Tunables};
use hosts::Hosts;

/// Samples kept per peer.
const SAMPLES: usize = 8;
/// Older samples are discarded.
const SAMPLE_LIFE_NS: u64 = 20 * SECOND;
/// Time between adjustments, nanoseconds.
const ADJUST_EVERY_NS: u64 = SECOND;
/// The delay from the first sample to the first adjustment, which lets more peers answer.
const FIRST_ADJUST_NS: u64 = 50 * MS;
/// Offsets below this are noise, nanoseconds.
const DEAD_BAND_NS: i64 = 20_000;
/// How many adjustments, a second apart, a tie-break waits for members without a sample or an age.
/// spec: time-8
const TIE_WAIT_ROUNDS: u32 = 3;
/// Ages this close count as equal, nanoseconds. The margin doubles while a tie lasts, in case the
/// two sides measured differently.
const AGE_MARGIN_NS: u64 = 10 * MS;
const AGE_MARGIN_DOUBLINGS: u32 = 7;

/// One measurement of a peer's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The peer's cluster time minus this member's.
    pub(crate) offset_ns: i64,
    /// The round trip of the measurement. The offset's error is at most half of it.
    pub(crate) rtt_ns: u64,
    taken_at: Monotonic,
}

/// Offsets of peers relative to this member's cluster clock, and what was corrected so far.
#[derive(Debug)]
pub(crate) struct Clock {
    /// The recent samples of each peer, by node id, oldest first.
    peers: BTreeMap<u64, Vec<Sample>>,
    /// Sum of all corrections.
    offset_ns: i64,
    /// When the next adjustment is due, and when the last one was made.
    next_at: Option<Monotonic>,
    last_at: Monotonic,
    /// Offsets above this are stepped.
    step_ns: i64,
    /// The fastest gradual correction, in parts per million of elapsed time.
    slew_ppm: i64,
    /// When the last *large* step happened, which is one beyond `step_ns`; 0 for never.
    settled_at: Monotonic,
    /// This member's node id.
    node: u64,
    /// The wall clocks and the clock ages of this member and its peers.
    hosts: Hosts,
    /// Adjustments in a row that found a tie.
    ties: u32,
    /// The last adjustment had samples of peers and needed no large step.
    compared: bool,
}

/// For this long after a large step, small offsets are stepped too, and not slewed.
const SETTLE_NS: u64 = 8 * SECOND;
const MS_I64: i64 = 1_000_000;

/// The result of an adjustment. `offset_ns` is the sum of all corrections so far, not a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Correction {
    pub(crate) offset_ns: i64,
    /// Whether the change is a jump, as opposed to a slew.
    pub(crate) step: bool,
}

impl Clock {
    pub(crate) fn new(t: &Tunables, smallest_epoch_ns: u64, node: u64, now: Monotonic) -> Clock {
        let mut clock = Clock {
            peers: BTreeMap::new(),
            offset_ns: 0,
            next_at: None,
            last_at: Monotonic::ZERO,
            step_ns: 0,
            slew_ppm: 0,
            settled_at: Monotonic::ZERO,
            node,
            hosts: Hosts::new(now),
            ties: 0,
            compared: false,
        };
        clock.retune(t, smallest_epoch_ns);
        clock
    }

    /// Sets the step threshold and the slew rate. The threshold is at most a quarter of the
    /// shortest epoch, so that an offset which matters to that limiter is corrected at once.
    pub(crate) fn retune(&mut self, t: &Tunables, smallest_epoch_ns: u64) {
        let step_ns = t.clock_step_ns.min(smallest_epoch_ns / 4).max(1);
        self.step_ns = i64::try_from(step_ns).unwrap_or(i64::MAX);
        self.slew_ppm = i64::try_from(t.clock_slew_ppm).unwrap_or(0);
    }

    #[cfg(test)]
    fn offset_ns(&self) -> i64 {
        self.offset_ns
    }

    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.next_at
    }

    /// Records a peer's clock minus this member's, with the round-trip time that bounds the error.
    ///
    /// The offset is the timestamp of the peer's frame, plus half the round trip that the frame's
    /// ack measured, minus the local clock. Eight samples per peer are kept for 20 s, and the
    /// sample with the lowest round trip is used, because its error is the smallest.
    // defines: time-1
    pub(crate) fn sample(&mut self, peer: u64, offset_ns: i64, rtt_ns: u64, now: Monotonic) {
        if self.peers.is_empty() {
            self.schedule(now, FIRST_ADJUST_NS);
        }
        let samples = self.peers.entry(peer).or_default();
        let new = Sample {
            offset_ns,
            rtt_ns,
            taken_at: now,
        };
        // A sample is off by at most half its round trip. If it contradicts an older one, the
        // peer's clock has been stepped since, and the older one is dropped.
        samples.retain(|old| {
            let bound = (old.rtt_ns + rtt_ns) / 2 + MS;
            old.offset_ns.abs_diff(offset_ns) <= bound
                && now.nanos_since(old.taken_at) < SAMPLE_LIFE_NS
        });
        if samples.len() == SAMPLES {
            samples.remove(0);
        }
        samples.push(new);
    }

    /// Makes an adjustment due within `wait_ns`.
    fn schedule(&mut self, now: Monotonic, wait_ns: u64) {
        if self.next_at.is_none() {
            self.last_at = now;
        }
        self.next_at = Some(self.next_at.unwrap_or(Monotonic::MAX).min(now + wait_ns));
    }

    /// Records a reading of the host's clock; true when peers need a new report.
    pub(crate) fn read_host(&mut self, host_ns: u64, now: Now) -> bool {
        self.schedule(now.mono, ADJUST_EVERY_NS);
        self.hosts.read(host_ns, now)
    }

    /// The host's offset from cluster time and this clock's age, in milliseconds.
    pub(crate) fn report(&self, now: Now) -> (i64, u64) {
        (
            self.hosts.offset_ms(now),
            self.hosts.own_age_ns(now.mono) / MS,
        )
    }

    /// Records a peer's [`Clock::report`], which it sent at `sent_at` on its own clock.
    pub(crate) fn on_report(
        &mut self,
        peer: u64,
        offset_ms: i64,
        age_ms: u64,
        sent_at: ClusterTime,
        now: Monotonic,
    ) {
        self.hosts.on_report(peer, offset_ms, age_ms, sent_at, now);
    }

    /// Forgets the reports of all members but these.
    pub(crate) fn retain_reports(&mut self, peers: &BTreeSet<u64>) {
        self.hosts.retain(|peer| peers.contains(&peer));
    }

    /// Whether `peer`'s clock is more than a second older than this member's. False if its age is
    /// unknown. The node uses this to leave a job to the longest-running member.
    pub(crate) fn is_junior_to(&self, peer: u64, now: Monotonic) -> bool {
        self.hosts.age_ns(peer, now) > Some(self.hosts.own_age_ns(now) + SECOND)
    }

    /// Whether the last adjustment found the cluster split evenly between two times.
    pub(crate) fn is_tied(&self) -> bool {
        self.ties > 0
    }

    /// Whether the clock is known to agree with the peers', which readiness waits for.
    pub(crate) fn is_compared(&self) -> bool {
        self.compared
    }

    pub(crate) fn forget(&mut self, peer: u64) {
        self.peers.remove(&peer);
    }

    /// A peer's best sample, which is the one with the lowest round trip.
    pub(crate) fn peer(&self, peer: u64) -> Option<Sample> {
        let samples = self.peers.get(&peer)?.iter().copied();
        samples.min_by_key(|sample| sample.rtt_ns)
    }

    /// When the last large step happened. Skew warnings wait for some time after it.
    pub(crate) fn settled_at(&self) -> Monotonic {
        self.settled_at
    }

    /// The correction due now, if any. The first is due 50 ms after the first sample, and then one
    /// every second.
    ///
    /// An offset below the median round trip (the *noise*) may be an error of measurement, and is
    /// never stepped. A larger offset is stepped in three cases:
    ///
    /// - It exceeds 250 ms, or a quarter of the smallest epoch if that is less.
    /// - This member has not `published` any count yet, so no peer has counts that were dated by
    ///   its old time.
    /// - This member made a large step within the last 8 s, and the offset exceeds 1 ms.
    ///
    /// Otherwise the clock slews by at most 500 ppm. Offsets below 20 µs are ignored.
    ///
    /// `members` is the size of the cluster, including this member and those without a sample. The
    /// correction has two parts: `by` moves towards the other members, and `decay` towards the
    /// hosts' wall clocks. The second part waits while the members still disagree widely.
    // defines: time-3
    pub(crate) fn adjust(
        &mut self,
        now: Now,
        published: bool,
        members: usize,
    ) -> Option<Correction> {
        if self.next_at.is_none_or(|n| n > now.mono) {
            return None;
        }
        for samples in self.peers.values_mut() {
            samples.retain(|s| now.mono.nanos_since(s.taken_at) < SAMPLE_LIFE_NS);
        }
        self.peers.retain(|_, s| !s.is_empty());
        let elapsed = now.mono.nanos_since(self.last_at);
        self.last_at = now.mono;
        self.next_at = (!self.peers.is_empty()).then_some(now.mono + ADJUST_EVERY_NS);
        let mut trips: Vec<u64> = self.estimates().map(|(_, best)| best.rtt_ns).collect();
        trips.sort_unstable();
        let noise = trips.get(trips.len() / 2).copied().unwrap_or(0);
        let noise = i64::try_from(noise).unwrap_or(i64::MAX);
        let by = self.consensus(noise, now.mono);
        // A member that is not yet heard from, or whose age is unknown, could decide a tie.
        let undecided = (1..=TIE_WAIT_ROUNDS).contains(&self.ties)
            && (self.peers.len() + 1 < members
                || self
                    .peers
                    .keys()
                    .any(|peer| self.hosts.age_ns(*peer, now.mono).is_none()));
        let by = if undecided { 0 } else { by };
        // In a new cluster, a majority of the hosts' wall clocks can overrule the median.
        let newest = self.peers.iter();
        let newest = newest.filter_map(|(peer, samples)| Some((*peer, *samples.last()?)));
        let by = self.hosts.overrule(by, newest, members, now).unwrap_or(by);
        let far = by.abs() > self.step_ns.max(noise).max(DEAD_BAND_NS);
        // Peers may have stepped at the same time, so the remaining offset is stepped too.
        let settling = self.settled_at > Monotonic::ZERO && now.mono < self.settled_at + SETTLE_NS;
        let step = far
            || (settling && by.abs() > noise.max(MS_I64))
            || (!published && by.abs() > noise.max(DEAD_BAND_NS));
        if far {
            self.settled_at = now.mono.max(Monotonic::from_nanos(1));
        }
        let by = if step { by } else { self.slewed(by, elapsed) };
        self.compared = !far && !undecided && !self.peers.is_empty();
        // Peers drift towards the hosts at the same rate, so this part does not shift their
        // samples.
        let decay = if far || self.is_tied() {
            0
        } else {
            self.hosts.decay_ns(self.peers.keys().copied(), members)
        };
        if by == 0 && decay == 0 {
            return None;
        }
        self.offset_ns = self.offset_ns.saturating_add(by).saturating_add(decay);
        // Samples are relative to this member's clock, which has just moved by `by`.
        for s in self.peers.values_mut().flatten() {
            s.offset_ns = s.offset_ns.saturating_sub(by);
        }
        Some(Correction {
            offset_ns: self.offset_ns,
            step,
        })
    }

    /// Each peer's node id with its best sample.
    fn estimates(&self) -> impl Iterator<Item = (u64, Sample)> + '_ {
        let nodes = self.peers.keys();
        nodes.filter_map(|&node| Some((node, self.peer(node)?)))
    }

    /// The offset to follow: the median of the peers' offsets and this member's own, which is 0.
    /// Including this member keeps two halves of a cluster from swapping times for ever.
    ///
    /// With an even number of members the middle two are averaged, unless they differ by more than
    /// twice the step threshold. That is a *tie*, and members then follow the side with the oldest
    /// clock. New members with wrong clocks therefore have no effect unless they are the majority.
    /// spec: time-6
    // spec: time-2
    fn consensus(&mut self, noise_ns: i64, now: Monotonic) -> i64 {
        let peers = self.estimates().map(|(_, best)| best.offset_ns);
        let mut offsets: Vec<i64> = peers.chain([0]).collect();
        offsets.sort_unstable();
        let low = offsets[(offsets.len() - 1) / 2];
        let high = offsets[offsets.len() / 2];
        if high.saturating_sub(low) / 2 <= self.step_ns.max(noise_ns) {
            self.ties = 0;
            return low + (high - low) / 2;
        }
        let senior = self.senior_offset(now);
        self.ties = self.ties.saturating_add(1);
        // The oldest clock only chooses a side. If it is an outlier, nobody follows it beyond the
        // middle two.
        senior.clamp(low, high)
    }

    /// The offset of the member with the oldest clock; among equals, of the lowest node id.
    fn senior_offset(&self, now: Monotonic) -> i64 {
        let peers = self.estimates().filter_map(|(id, best)| {
            // A reported age was already half a round trip old when it arrived.
            let age_ns = self.hosts.age_ns(id, now)?;
            Some((age_ns.saturating_add(best.rtt_ns / 2), id, best.offset_ns))
        });
        let members: Vec<_> = peers
            .chain([(self.hosts.own_age_ns(now), self.node, 0)])
            .collect();
        let oldest = members.iter().map(|(age, ..)| *age).max().unwrap_or(0);
        // The margin starts to grow once the tie has outlasted the wait for missing members.
        let doublings = self
            .ties
            .saturating_sub(TIE_WAIT_ROUNDS)
            .min(AGE_MARGIN_DOUBLINGS);
        let margin = AGE_MARGIN_NS << doublings;
        let seniors = members
            .into_iter()
            .filter(|(age, ..)| oldest - age <= margin);
        seniors
            .map(|(_, id, offset)| (id, offset))
            .min()
            .map_or(0, |(_, offset)| offset)
    }

    /// The part of the offset `by` that may be slewed in `elapsed_ns`: 500 µs per second at 500
    /// ppm.
    fn slewed(&self, by: i64, elapsed_ns: u64) -> i64 {
        if by.abs() <= DEAD_BAND_NS {
            return 0;
        }
        let elapsed = i64::try_from(elapsed_ns).unwrap_or(0);
        let most = elapsed / 1_000_000 * self.slew_ppm;
        by.clamp(-most, most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates members whose clocks start at `at` and who measure perfectly. Returns their final
    /// clocks and the number of steps.
    fn run(at: &[i64], seconds: u64, published: bool) -> (Vec<i64>, u64) {
        let t = Tunables::default();
        let mut truth = at.to_vec();
        let mut clocks: Vec<Clock> = (0..at.len() as u64)
            .map(|id| Clock::new(&t, SECOND, id, Monotonic::ZERO))
            .collect();
        let mut steps = 0;
        for round in 0..seconds * 2 {
            let now = at_time(round * SECOND / 2);
            for i in 0..truth.len() {
                for j in (0..truth.len()).filter(|j| *j != i) {
                    clocks[i].sample(j as u64, truth[j] - truth[i], MS, now.mono);
                    clocks[i].on_report(j as u64, 0, now.mono.as_millis(), now.cluster, now.mono);
                }
                let before = clocks[i].offset_ns();
                if let Some(c) = clocks[i].adjust(now, published, at.len()) {
                    truth[i] += c.offset_ns - before;
                    steps += u64::from(c.step);
                }
            }
        }
        (truth, steps)
    }

    fn spread(v: &[i64]) -> i64 {
        v.iter().max().unwrap() - v.iter().min().unwrap()
    }

    #[test]
    fn halves_that_disagree_by_20_s_meet_and_do_not_swap() {
        let s = SECOND as i64;
        for at in [
            vec![0, 20 * s],
            vec![0, 0, 20 * s, 20 * s],
            vec![0, 0, 0, 20 * s, 20 * s, 20 * s],
        ] {
            let (end, _) = run(&at, 30, true);
            assert!(spread(&end) <= 4 * MS as i64, "{at:?} -> {end:?}");
            assert!(end.iter().all(|e| (0..=20 * s).contains(e)), "{end:?}");
        }
    }

    #[test]
    fn a_newcomer_joins_the_majority_in_one_step_and_moves_nobody() {
        let s = SECOND as i64;
        let (end, steps) = run(&[0, 0, 0, 20 * s], 10, true);
        assert_eq!((end[3].abs() < MS as i64, steps), (true, 1), "{end:?}");
        assert!(end[..3].iter().all(|e| e.abs() <= DEAD_BAND_NS));
    }

    fn at_time(ns: u64) -> Now {
        Now {
            mono: Monotonic::from_nanos(ns),
            cluster: ClusterTime::from_nanos(ns),
        }
    }

    #[test]
    fn a_tie_is_not_settled_before_the_peer_has_reported_its_age() {
        let hour = 3_600 * SECOND as i64;
        let mut clock = Clock::new(&Tunables::default(), SECOND, 0, Monotonic::ZERO);
        clock.sample(1, hour, MS, Monotonic::ZERO);
        assert_eq!(clock.adjust(at_time(FIRST_ADJUST_NS), false, 2), None);
        assert!(!clock.is_compared(), "the member would report ready");
        clock.on_report(
            1,
            0,
            5_000,
            ClusterTime::from_nanos(hour as u64 + SECOND),
            Monotonic::from_nanos(SECOND),
        );
        let correction = clock.adjust(at_time(2 * SECOND), false, 2);
        assert_eq!(correction.map(|c| c.offset_ns), Some(hour));
    }

    #[test]
    fn a_member_of_a_new_cluster_steps_back_after_its_monotonic_clock_has_jumped() {
        let mut clock = Clock::new(&Tunables::default(), SECOND, 0, Monotonic::ZERO);
        clock.read_host(0, at_time(0));
        for peer in [1, 2] {
            clock.on_report(peer, 0, 0, ClusterTime::ZERO, Monotonic::ZERO);
            clock.sample(
                peer,
                -6 * SECOND as i64,
                MS,
                Monotonic::from_nanos(7 * SECOND),
            );
        }
        let correction = clock.adjust(at_time(7 * SECOND), true, 3);
        assert_eq!(correction.map(|c| c.offset_ns), Some(-6 * SECOND as i64));
    }

    #[test]
    fn a_small_offset_is_slewed_at_the_stated_pace() {
        let (end, steps) = run(&[0, 0, 0, 50 * MS as i64], 20, true);
        assert_eq!(steps, 0);
        let moved = 50 * MS as i64 - end[3];
        // 500 ppm of 19 to 20 s.
        assert!((9_000_000..=10_100_000).contains(&moved), "moved {moved}");
    }

    #[test]
    fn before_the_first_publication_a_small_offset_is_stepped() {
        let (end, steps) = run(&[0, 50 * MS as i64], 3, false);
        assert!(steps > 0 && spread(&end) <= 2 * DEAD_BAND_NS, "{end:?}");
    }

    #[test]
    fn one_peer_an_hour_ahead_moves_nobody_in_a_cluster_of_four() {
        let hour = 3_600 * SECOND as i64;
        let (end, _) = run(&[0, 0, 0, hour], 5, true);
        assert!(spread(&end[..3]) <= 2 * DEAD_BAND_NS && end[0].abs() <= DEAD_BAND_NS);
    }
}
