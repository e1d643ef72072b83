//! A rule's algorithm in precomputed form. Callers use its methods rather than match on the
//! variants, so they need not know which algorithm a rule has.

use crate::{GcraPlan, Pacing, WindowPlan};
use gabion_rule::{Algorithm, ClusterTime, Sliding};

/// Numbers precomputed from an [`Algorithm`], so that a decision is a handful of integer
/// operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Fixed or sliding window.
    Window(WindowPlan),
    /// Token bucket.
    Gcra(GcraPlan),
}

impl Plan {
    /// Never fails. Zero times and limits are read as 1, and the number of buckets is capped. A
    /// validated rule needs neither.
    pub fn new(algorithm: &Algorithm) -> Plan {
        match *algorithm {
            Algorithm::Window {
                limit,
                window_ns,
                bucket_ns,
                sliding,
            } => Plan::Window(WindowPlan::new(limit, window_ns, bucket_ns, sliding)),
            Algorithm::TokenBucket {
                hits,
                per_ns,
                burst,
                epoch_ns,
            } => Plan::Gcra(GcraPlan::new(hits, per_ns, burst, epoch_ns)),
        }
    }

    /// A fixed window of `limit` hits.
    #[inline]
    pub fn fixed_window(limit: u32, window_ns: u64) -> Plan {
        Plan::Window(WindowPlan::new(limit, window_ns, window_ns, Sliding::Live))
    }

    /// The window, if it is one.
    #[inline(always)]
    pub fn as_window(&self) -> Option<&WindowPlan> {
        match self {
            Plan::Window(window) => Some(window),
            _ => None,
        }
    }

    /// The token bucket, if it is one.
    #[inline(always)]
    pub fn as_bucket(&self) -> Option<&GcraPlan> {
        match self {
            Plan::Gcra(bucket) => Some(bucket),
            _ => None,
        }
    }

    /// Applies `change` to a window. Other plans stay as they are.
    pub fn map_window(self, change: impl FnOnce(WindowPlan) -> WindowPlan) -> Plan {
        self.as_window().map_or(self, |w| Plan::Window(change(*w)))
    }

    /// Applies `change` to a token bucket. Other plans stay as they are.
    pub fn map_bucket(self, change: impl FnOnce(GcraPlan) -> GcraPlan) -> Plan {
        self.as_bucket().map_or(self, |g| Plan::Gcra(change(*g)))
    }

    /// The same plan under `pacing`, which can restrict each member of a cluster to a share of the
    /// limit. Only windows are paced: validation rejects a token bucket (`burst`) with a pace other
    /// than `fast`.
    pub fn paced(self, pacing: Pacing) -> Plan {
        self.map_window(|window| window.with_pacing(pacing))
    }

    /// The same plan for a rule that usage exports list. Its arithmetic stays the same, but its
    /// counts get the [`Priority`](crate::period::Priority) of a quota.
    pub fn billed(mut self) -> Plan {
        match &mut self {
            Plan::Window(window) => window.is_billed = true,
            Plan::Gcra(bucket) => bucket.is_billed = true,
        }
        self
    }

    /// See [`Plan::billed`].
    pub fn is_billed(&self) -> bool {
        match self {
            Plan::Window(window) => window.is_billed,
            Plan::Gcra(bucket) => bucket.is_billed,
        }
    }

    /// How the members share the limit.
    pub fn pacing(&self) -> Pacing {
        self.as_window().map_or(Pacing::Fast, |w| w.pacing)
    }

    /// Whether all hits stop counting at the end of their epoch. That is so if the window counts no
    /// closed bucket.
    #[inline]
    pub fn is_fixed_window(&self) -> bool {
        self.as_window().is_some_and(|w| w.closed == 0)
    }

    /// The [`GcraPlan::lineage`] of a token bucket; `None` for a window.
    #[inline]
    pub fn lineage(&self) -> Option<u64> {
        self.as_bucket().map(GcraPlan::lineage)
    }

    /// The longest time for which a hit can count. For a token bucket this is the time in which the
    /// largest debt, [`GcraPlan::debt_max_ticks`], is refilled.
    pub fn lifetime_ns(&self) -> u64 {
        match self {
            Plan::Window(_) => self.epoch_ns().saturating_mul(self.live_epochs().into()),
            Plan::Gcra(g) => g.ticks_to_ns(g.debt_max_ticks()),
        }
    }

    /// The window's limit, or the token bucket's burst.
    #[inline]
    pub fn limit(&self) -> u32 {
        match self {
            Plan::Window(w) => w.limit,
            Plan::Gcra(g) => g.burst(),
        }
    }

    /// The epoch that `now` is in. *Epochs* are equal intervals of cluster time, numbered from
    /// 1970. A window's epoch is one of its buckets, and a token bucket uses epochs only for
    /// replication.
    #[inline]
    pub fn epoch_of(&self, now: ClusterTime) -> u64 {
        let (epoch, _) = match self {
            Plan::Window(w) => w.split(now),
            Plan::Gcra(g) => g.split(now),
        };
        epoch
    }

    /// Length of an epoch, ns. For calendar months, their mean length.
    #[inline]
    pub fn epoch_ns(&self) -> u64 {
        match self {
            // Here `window_ns` is the mean month, whereas `bucket_ns` is the longest.
            Plan::Window(w) if w.is_calendar() => w.window_ns,
            Plan::Window(w) => w.bucket_ns,
            Plan::Gcra(g) => g.epoch_ns(),
        }
    }

    /// How many epochs still count, the current one included. That is the window's number of
    /// buckets if it slides as `live`, one more for `strict` and `weighted`, which also count the
    /// bucket that is leaving the window, and 2 for token buckets and calendar months. spec: adm-4
    #[inline]
    pub fn live_epochs(&self) -> u32 {
        match self {
            // Replication expires a month by its mean length, which can be days before the month
            // really ends. The second epoch keeps the counts for those days.
            Plan::Window(w) if w.is_calendar() => 2,
            Plan::Window(w) => u32::from(w.closed) + 1,
            Plan::Gcra(_) => 2,
        }
    }

    /// ns from `now` to the end of its epoch; at least 1.
    #[inline]
    pub fn epoch_rest_ns(&self, now: ClusterTime) -> u64 {
        match self {
            Plan::Window(w) => {
                let (_, into_ns) = w.split(now);
                w.bucket_ns - into_ns
            }
            Plan::Gcra(g) => {
                let (_, into_ns) = g.split(now);
                g.epoch_ns() - into_ns
            }
        }
    }
}
