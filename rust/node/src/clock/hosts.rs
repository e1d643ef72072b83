//! Tracks each member's host wall clock and clock age, as reported in its status.
//!
//! The median of the members' clocks neither keeps cluster time near real time, nor decides between
//! two halves of a cluster that disagree. The hosts' clocks do the first, and their ages the
//! second. spec: time-6

use std::collections::BTreeMap;

use gabion_rule::{ClusterTime, Monotonic};

use super::{MS_I64, Sample};
use crate::Now;
use crate::limits::{DECAY_MAX_PPM, MS, SECOND};

/// A host clock that moves this far against the monotonic clock was set, or the host slept.
const JUMP_NS: u128 = 1_000_000_000;
/// Until some member's clock is this old, a majority of hosts overrules cluster time.
const ESTABLISHED_NS: u64 = 60 * SECOND;
/// Offsets from the hosts up to this size are ignored.
const DEAD_BAND_MS: u64 = 20;

/// What a peer last reported about its clocks.
#[derive(Clone, Copy, Debug)]
struct Report {
    /// Its host's clock minus its cluster time.
    offset_ms: i64,
    /// Its clock's age when it sent the report.
    age_ns: u64,
    /// When the report arrived.
    received_at: Monotonic,
    /// The peer's host clock minus this member's monotonic time. Unlike `offset_ms`, it stays valid
    /// when either member corrects its cluster time.
    base_ns: i128,
}

/// This host's clock, and the reports of peers by node id.
#[derive(Debug)]
pub(super) struct Hosts {
    /// This host's clock minus cluster time, as last announced.
    offset_ms: i64,
    /// This host's clock minus monotonic time at the last reading.
    base_ns: Option<i128>,
    /// The time from which this clock's *age* is measured. It restarts when the host's wall clock
    /// jumps by more than 1 s against its monotonic clock, after a step or a suspend.
    undisturbed_since: Monotonic,
    /// Whether this host's clock has ever jumped. This member then never overrules cluster time.
    has_jumped: bool,
    /// Added to the age of a clock that was already corrected when this node took it over.
    inherited_ns: u64,
    peers: BTreeMap<u64, Report>,
}

/// A host's clock minus this member's cluster time. `base_ns` is that host's clock minus this
/// member's monotonic time.
fn offset_ns(base_ns: i128, now: Now) -> i64 {
    let offset_ns = base_ns + i128::from(now.mono.as_nanos()) - i128::from(now.cluster.as_nanos());
    i64::try_from(offset_ns).unwrap_or(i64::MAX).max(-i64::MAX)
}

fn is_near(a_ns: i64, b_ns: i64) -> bool {
    u128::from(a_ns.abs_diff(b_ns)) <= JUMP_NS
}

impl Hosts {
    pub(super) fn new(now: Monotonic) -> Self {
        Hosts {
            offset_ms: 0,
            base_ns: None,
            has_jumped: false,
            inherited_ns: 0,
            undisturbed_since: now,
            peers: BTreeMap::new(),
        }
    }

    /// Records a reading of this host's clock; true when peers need a new report.
    pub(super) fn read(&mut self, host_ns: u64, now: Now) -> bool {
        let base_ns = i128::from(host_ns) - i128::from(now.mono.as_nanos());
        let before = self.base_ns.replace(base_ns);
        let jumped = before.is_some_and(|before| before.abs_diff(base_ns) > JUMP_NS);
        if jumped {
            self.undisturbed_since = now.mono;
            self.has_jumped = true;
            self.inherited_ns = 0;
        } else if before.is_none() && u128::from(host_ns.abs_diff(now.cluster.as_nanos())) > JUMP_NS
        {
            // Cluster time already differs from the host at the first reading, so it was corrected
            // before a reload. It counts as established.
            self.inherited_ns = ESTABLISHED_NS;
        }
        let offset_ms = (host_ns / MS) as i64 - now.cluster.as_millis() as i64;
        // Each report costs a frame to every peer, so small changes are not announced: up to 1/64
        // of the offset, or 2 ms if that is more.
        let tolerance_ms = (offset_ms.unsigned_abs() / 64).max(2);
        let changed = jumped || offset_ms.abs_diff(self.offset_ms) > tolerance_ms;
        if changed {
            self.offset_ms = offset_ms;
        }
        changed
    }

    /// This host's clock minus cluster time at `now`.
    pub(super) fn offset_ms(&self, now: Now) -> i64 {
        self.base_ns
            .map_or(0, |base_ns| offset_ns(base_ns, now) / MS_I64)
    }

    /// While the cluster is new, returns the offset that most hosts show, if it is far from
    /// `followed_ns`, the median of the cluster clocks. `heard` has each peer's newest sample.
    ///
    /// This keeps a host with a wrong clock that starts first from setting the time. It applies in
    /// a cluster of three or more whose clocks are all under a minute old, when a majority of hosts
    /// agree within 1 s, and cluster time is more than 1 s from them. Replacing all members within
    /// a minute triggers the same step, which can free quotas. A corrected clock that is kept
    /// across a reload counts as a minute old.
    ///
    /// The rule is not applied while a peer's age is unknown, or while its newest sample
    /// contradicts its last report by more than 1 s. Likewise, a tie waits 3 s for members that are
    /// not yet heard from, or whose age is unknown.
    // defines: time-8
    pub(super) fn overrule(
        &self,
        followed_ns: i64,
        heard: impl Iterator<Item = (u64, Sample)>,
        members: usize,
        now: Now,
    ) -> Option<i64> {
        if members < 3 || self.has_jumped || self.own_age_ns(now.mono) >= ESTABLISHED_NS {
            return None;
        }
        // Each vote is one host's clock minus this member's cluster time.
        let mut votes = vec![offset_ns(self.base_ns?, now)];
        for (peer, sample) in heard {
            if self.age_ns(peer, now.mono)? >= ESTABLISHED_NS {
                return None;
            }
            let report = self.peers.get(&peer)?;
            let vote = offset_ns(report.base_ns, now);
            // A jump of this member's monotonic clock makes `base_ns` wrong, and no peer resends
            // its report for that. A later sample gives a second estimate of the same host, which
            // must agree.
            let host_ahead_ns = report.offset_ms.saturating_mul(MS_I64);
            let sampled = sample.offset_ns.saturating_add(host_ahead_ns);
            if sample.taken_at > report.received_at && !is_near(vote, sampled) {
                return None;
            }
            votes.push(vote);
        }
        votes.sort_unstable();
        let median = votes[votes.len() / 2];
        let agreeing = votes.iter().filter(|vote| is_near(**vote, median)).count();
        // If this member already agrees with the hosts, the result 0 keeps it from following the
        // other members' wrong time.
        let step_ns = if is_near(median, 0) { 0 } else { median };
        (2 * agreeing > members && !is_near(median, followed_ns)).then_some(step_ns)
    }

    pub(super) fn own_age_ns(&self, now: Monotonic) -> u64 {
        now.nanos_since(self.undisturbed_since) + self.inherited_ns
    }

    /// How long a peer's clock has run undisturbed; `None` if it has not reported.
    pub(super) fn age_ns(&self, peer: u64, now: Monotonic) -> Option<u64> {
        let report = self.peers.get(&peer)?;
        Some(
            report
                .age_ns
                .saturating_add(now.nanos_since(report.received_at)),
        )
    }

    /// Stores a peer's report, which the peer sent at `sent_at` on its own clock.
    pub(super) fn on_report(
        &mut self,
        peer: u64,
        offset_ms: i64,
        age_ms: u64,
        sent_at: ClusterTime,
        now: Monotonic,
    ) {
        let host_ns = i128::from(sent_at.as_nanos()) + i128::from(offset_ms) * i128::from(MS);
        let report = Report {
            offset_ms,
            age_ns: age_ms.saturating_mul(MS),
            received_at: now,
            base_ns: host_ns - i128::from(now.as_nanos()),
        };
        self.peers.insert(peer, report);
    }

    pub(super) fn retain(&mut self, is_known: impl Fn(u64) -> bool) {
        self.peers.retain(|peer, _| is_known(*peer));
    }

    /// How far cluster time moves towards the hosts in one second.
    ///
    /// When a majority of all `members` report that their hosts are more than 20 ms away in the
    /// same direction, each member slews by a hundredth of that offset per second.
    /// [`DECAY_MAX_PPM`] caps this at 1%, or 36 s an hour. For example, hosts that are 300 ms ahead
    /// give 3 ms. The clock is never stepped for this, since a step would free quotas or create
    /// debt. The driver logs an offset above 1 s once a minute.
    ///
    /// Only the `heard` peers and this member have a vote. Unreachable members count as 0.
    // defines: time-7
    pub(super) fn decay_ns(&self, heard: impl Iterator<Item = u64>, members: usize) -> i64 {
        let reports = heard.filter_map(|peer| self.peers.get(&peer));
        let mut votes: Vec<i64> = reports.map(|report| report.offset_ms).collect();
        votes.push(self.offset_ms);
        votes.resize(votes.len().max(members), 0);
        votes.sort_unstable();
        // Of the two middle votes take the one nearer to 0, or 0 if their signs differ.
        let agreed_ms = 0.clamp(votes[(votes.len() - 1) / 2], votes[votes.len() / 2]);
        if agreed_ms.unsigned_abs() <= DEAD_BAND_MS {
            return 0;
        }
        // One part per million of a second is 1,000 ns.
        let most_ns = DECAY_MAX_PPM as i64 * 1_000;
        agreed_ms
            .saturating_mul(MS_I64 / 100)
            .clamp(-most_ns, most_ns)
    }
}
