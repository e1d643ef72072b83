//! Works out at which rate a token bucket refilled at each time, for a replay of its history.
//! spec: bkt-10, bkt-12
//!
//! A rate holds from its marker (see [`crate::rates`]) to the next. Members change one after the
//! other, so a hit that was admitted under a faster rate shows that this rate held for its key
//! until then. Where the evidence is incomplete the faster rate is assumed, which can forgive debt
//! but never invents any.
//!
//! For example, a marker sets `1r/s` at 10 s, and a member that has yet to reload admits a hit
//! under `10r/s` at 12 s. That key refills at `10r/s` until 12 s, and other keys until 10 s.

use gabion_node::{Interval, Record};
use gabion_rule::ClusterTime;

use crate::replay::{Entry, Period, Refill, date, is_of};

/// When the rate of an interval began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) at: ClusterTime,
    /// The interval in which the marker is stored, whose `rate` is the rate that began.
    pub(crate) interval: Interval,
}

/// A rule's changes of rate, as one member knows them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timeline {
    /// In order of time; neighbours differ in rate.
    pub(crate) markers: Vec<Marker>,
    /// Since when this member has had its rate and burst.
    pub(crate) since: ClusterTime,
}

impl Timeline {
    /// How a key with this sorted `history` has refilled. `series` has the rate and the interval
    /// width that this member writes.
    pub(crate) fn refill(&self, history: &[Entry], series: Interval, now: ClusterTime) -> Refill {
        // The usual case: the rate has never changed.
        if self.markers.is_empty() && history.iter().all(|entry| is_of(series, entry)) {
            return Refill::default();
        }
        let own_rate = series.rate;
        let first_marked_at = self.markers.first().map_or(now, |first| first.at);
        // `periods` is what this key's replay refills by. It allows for the key's own hits.
        let mut periods = Vec::new();
        if let Some((oldest, _)) = history.first() {
            periods.extend(unmarked(history, oldest.rate, first_marked_at.min(now)));
        }
        let mut marked = Vec::new();
        for (index, marker) in self.markers.iter().enumerate() {
            let next = self.markers.get(index + 1);
            let period = Period {
                from: marker.at,
                until: next.map_or(now, |next| next.at.min(now)),
                rate: marker.interval.rate,
            };
            // `marked` has the periods by which checkpoints are written and read. The latest marker
            // is left out of them unless this member has its rate too.
            if next.is_some() || period.rate == own_rate {
                marked.push(period);
            }
            // A rate below this member's may have been another member's alone, and never applied to
            // this key. It counts (`was_met`) only if it came before this member's rate, has ended,
            // and the key has an entry at most that fast. Otherwise the faster of the two rates is
            // assumed.
            let was_met = next.is_some()
                && period.from < self.since
                && history
                    .iter()
                    .any(|(interval, _)| interval.rate <= period.rate);
            let rate = if was_met {
                period.rate
            } else {
                period.rate.max(own_rate)
            };
            periods.extend(after_faster_hits(history, Period { rate, ..period }));
        }
        // Outside its periods, a `Refill` stands for this member's rate.
        periods.retain(|period| period.rate != own_rate && period.from < period.until);
        let hits = history
            .iter()
            .filter(|entry| is_of(series, entry))
            .filter(is_hits);
        Refill {
            periods,
            marked,
            // Older debt is cut to this member's burst from when that burst first applied to the
            // key, here or at any member with the same settings.
            capped_at: hits.map(date).fold(self.since, ClusterTime::min),
        }
    }
}

fn is_hits(entry: &&Entry) -> bool {
    let (_, record) = entry;
    matches!(record, Record::Hits { .. })
}

/// The date and rate of the hits that were admitted within a period, at a faster rate than its own.
fn faster_hits(history: &[Entry], period: Period) -> impl Iterator<Item = (ClusterTime, u16)> + '_ {
    let hits = history.iter().filter(is_hits);
    let dated = hits.map(|entry @ (interval, _)| (date(entry), interval.rate));
    dated.filter(move |(at, rate)| *rate > period.rate && (period.from..period.until).contains(at))
}

/// Divides a marked period at the last hit of a faster rate. The first part gets the fastest rate
/// among such hits, and is empty if there are none.
fn after_faster_hits(history: &[Entry], period: Period) -> [Period; 2] {
    let mut at = period.from;
    let mut rate = period.rate;
    for (hit_at, hit_rate) in faster_hits(history, period) {
        at = at.max(hit_at);
        rate = rate.max(hit_rate);
    }
    [
        Period {
            until: at,
            rate,
            ..period
        },
        Period { from: at, ..period },
    ]
}

/// The time before the first marker. It has the rate of the oldest entry, up to the first hit under
/// a faster rate. The rest gets the fastest rate among such hits, and is empty if there are none.
fn unmarked(history: &[Entry], oldest_rate: u16, until: ClusterTime) -> [Period; 2] {
    let period = Period {
        from: ClusterTime::ZERO,
        until,
        rate: oldest_rate,
    };
    let mut at = until;
    let mut rate = oldest_rate;
    for (hit_at, hit_rate) in faster_hits(history, period) {
        at = at.min(hit_at);
        rate = rate.max(hit_rate);
    }
    [
        Period {
            until: at,
            ..period
        },
        Period {
            from: at,
            rate,
            ..period
        },
    ]
}
