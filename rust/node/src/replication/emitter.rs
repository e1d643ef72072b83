//! The rows that wait to be published, urgent or cold, and the pacing of send rounds. A quiet
//! member has an allowance for sending single hits early (eagerly). spec: rep-3, rep-18

use crate::limits::MS;

/// Single hits that could wait are sent immediately, at up to one frame per this interval.
const EAGER_FRAME_NS: u64 = 100 * MS;

/// The burst allowance for those frames.
const EAGER_BURST_FRAMES: u64 = 32;

#[derive(Debug, Default)]
pub(crate) struct Emitter {
    /// Ids of the cells that wait for the next send round.
    pub(super) urgent: Vec<u32>,
    /// Ids of the cells that wait for the next flush.
    pub(super) cold: Vec<u32>,
    /// When the first of them changed.
    pub(super) cold_since_ns: u64,
    /// When the cold rows are flushed, if there are any.
    pub(super) flush_ns: u64,
    /// When the allowance for eager frames is full again.
    pub(super) eager_ns: u64,
    /// When a single hit was last held back because that allowance was spent.
    pub(super) held_ns: Option<u64>,
    /// When the last round ran.
    pub(super) last_ns: Option<u64>,
    /// When the next round would be due if all rounds were evenly paced. It is in the future while
    /// saved rounds are being spent.
    pub(super) paced_ns: u64,
}

impl Emitter {
    /// Spends the allowance for one eager round. Cold rows join its frames.
    pub(super) fn take_eager_round(&mut self, peers: u64, now_ns: u64) -> bool {
        let allowed = self.eager_ns < now_ns + EAGER_BURST_FRAMES * EAGER_FRAME_NS;
        if allowed {
            self.eager_ns = self.eager_ns.max(now_ns) + peers * EAGER_FRAME_NS;
            self.flush_ns = now_ns;
        } else {
            self.held_ns = Some(now_ns);
        }
        allowed
    }

    /// Whether a single hit was held back at `since_ns` or later.
    pub(crate) fn held_since(&self, since_ns: u64) -> bool {
        self.held_ns.is_some_and(|at| at >= since_ns)
    }
}
