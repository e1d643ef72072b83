//! The data that digest repair keeps between frames.
//!
//! Lists of digests and replies to requests can be far longer than a frame, so each has a cursor. A
//! cursor is a limiter and an epoch, which stays valid when epoch groups come and go.

use std::collections::VecDeque;

use gabion_rule::Monotonic;
use gabion_wire::{Digest, DigestRequest, NotKept, Origin};

use crate::repair::Summary;
use crate::store::low_half;

/// Stands for all origins in a repair or job. No real node has the id 0.
pub(crate) const ALL: Origin = Origin {
    node: 0,
    incarnation: 0,
};

/// Repair rows wait until the rate limit allows this many, about one frame.
pub(crate) const REPAIR_BATCH_ROWS: u64 = 64;

/// A peer's repair request that is being answered.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) limiter: u16,
    pub(super) epoch: u64,
    /// `None` for this member's own counts, and `ALL` for those of every origin.
    pub(super) origin: Option<Origin>,
    /// The keys are split into 2^`parts_log2` partitions.
    pub(super) parts_log2: u8,
    /// The first partition that the request covers.
    pub(super) first: u32,
    /// The peer's sums, from partition `first` on.
    pub(super) sums: Vec<u32>,
    /// The differing partitions still to send; `None` until they have been computed.
    pub(super) differ: Option<Vec<u32>>,
    /// The store's ids of the cells (one per key) that are left in the partition being sent.
    pub(super) ids: Vec<u32>,
}

impl Job {
    pub(super) fn new(limiter: u16, origin: Option<Origin>, request: &DigestRequest<'_>) -> Job {
        Job {
            limiter,
            epoch: request.scope.epoch,
            origin,
            parts_log2: request.parts_log2,
            first: request.first,
            sums: request.sums.collect(),
            differ: None,
            ids: Vec::new(),
        }
    }

    /// The partitions in which the peer's sums differ from this member's. A request carries only
    /// the low half of each sum.
    pub(super) fn differing(&self, mine: Vec<u64>) -> Vec<u32> {
        let parts = (self.first..).zip(mine.into_iter().zip(&self.sums));
        let differ = parts.filter(|(_, (mine, theirs))| low_half(*mine) != **theirs);
        differ.map(|(part, _)| part).collect()
    }

    /// Whether the request covers all origins.
    pub(crate) fn is_whole(&self) -> bool {
        self.origin == Some(ALL)
    }
}

/// The progress of a *digest list*, which a peer gets when its link comes up or has lost rows. It
/// has a digest of each limiter's settings, and then the digests of the counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct List {
    /// The last epoch group that has been listed completely.
    pub(super) after: Option<(u16, u64)>,
    /// In the epoch group after `after`: origins already listed, the own one included.
    pub(super) origins: usize,
    /// Whether to include departed origins, which no longer run. A peer gets those on request, or
    /// after it has reloaded.
    pub(super) foreign: bool,
    /// How many limiters have been listed.
    pub(super) limits: usize,
}

/// Whole digests to be sent on one link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WholeList {
    /// The last epoch group that has been sent.
    pub(super) after: Option<(u16, u64)>,
    /// How many more digests to send.
    pub(super) left: usize,
}

impl WholeList {
    /// The list for a peer that requests all digests. spec: dis-8
    pub(super) const EVERYTHING: Self = WholeList {
        after: None,
        left: usize::MAX,
    };
}

/// The backoff for whole repairs of one epoch group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WholeBackoff {
    /// The earliest time for the next repair.
    pub(super) next_at: Monotonic,
    /// Repairs in a row that changed nothing.
    pub(super) fruitless: u8,
    /// This member's whole digest at the last repair. If that is still the same, the repair changed
    /// nothing.
    pub(super) held: Summary,
}

/// The repair state of one link.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// Whole digests to be sent.
    pub(super) whole: Option<WholeList>,
    /// Whole digests owed as answers: (limiter, epoch).
    pub(super) answers: VecDeque<(u16, u64)>,
    /// Whether this peer has been asked for the digests of all origins.
    pub(super) asked: bool,
    /// When the peer's next list of all digests would be due, if those lists were evenly paced.
    pub(super) lists_paced_at: Monotonic,
    /// The digest list that is being sent.
    pub(super) list: Option<List>,
    /// The peer's requests, in order of arrival.
    pub(super) jobs: VecDeque<Job>,
    /// The token bucket that limits repair rows, and when it was last refilled.
    pub(super) tokens: u64,
    pub(super) refilled_at: Monotonic,
    /// The last epoch group whose own digest went into a keepalive.
    pub(super) rotate: Option<(u16, u64)>,
    /// Queued "not kept" replies, which say that this member holds none of the requested rows.
    pub(super) not_kept: VecDeque<NotKept>,
}

impl Session {
    /// Refills the token bucket for repair rows, and returns its level. The bucket holds the rows
    /// of 50 ms, plus a few frames.
    pub(super) fn repair_tokens(&mut self, now: Monotonic, per_second: u64) -> u64 {
        let per_second = per_second.max(1);
        let gained = u128::from(now.nanos_since(self.refilled_at)) * u128::from(per_second);
        let whole = u64::try_from(gained / 1_000_000_000).unwrap_or(u64::MAX);
        // The time advances only with a whole token, or frequent calls would never gain one.
        if whole > 0 {
            self.tokens = self.tokens.saturating_add(whole).min(per_second / 20 + 256);
            self.refilled_at = now;
        }
        self.tokens
    }

    pub(super) fn spend_tokens(&mut self, rows: u64) {
        self.tokens = self.tokens.saturating_sub(rows);
    }

    /// When the bucket will allow `rows` rows.
    pub(super) fn tokens_at(&self, per_second: u64, rows: u64) -> Monotonic {
        let lacking = rows.saturating_sub(self.tokens);
        self.refilled_at + (lacking * 1_000_000_000).div_ceil(per_second.max(1))
    }
}

/// Rotates through the digests of departed origins, one per keepalive. Such an origin no longer
/// runs, so the members that hold its counts announce them. spec: rep-10
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    /// The epoch group before the current one.
    pub(super) after: Option<(u16, u64)>,
    /// The index of the next origin on the current epoch group.
    pub(super) next_origin: usize,
    /// The digest that all links carry in this round of keepalives.
    pub(super) digest: Option<Digest>,
    /// When the next digest is chosen.
    pub(super) until: Monotonic,
}
