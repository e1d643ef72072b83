//! The `budget` checker, for each member's frames, bytes and memory, and the frame size check of
//! `bounds`.
//!
//! Budgets are per member and second, with L links, `a` hits admitted there in this and the
//! previous second (anywhere, with forwarding), `f` frames received and R live rows (rule, key,
//! epoch):
//!
//! - Frames without faults: `L * (30 + min(a, 1000) + R/12) + f/2 + 10`. A hit causes at most one
//!   send round, and a round one frame per link. That doubles with per-link delays, where
//!   reordering looks like loss. Without them, one frame is added for each frame that the network
//!   reorders that far. The other terms cover heartbeats, digests and non-urgent rows (30),
//!   acknowledgements (`f/2`) and repair (`R/12`).
//! - Frames always: `packets_per_second + L * (300 + R/4) + f`.
//! - Bytes without faults: `70 * frames + L * (20 * a + 30 * R)`. Always: every frame at the
//!   maximum size.
//! - Rows held: R, and never more than `max_cells`.
//! - Memory: 128 bytes per row (a cell, an index slot and up to 12 origins), 16 KiB per (rule,
//!   epoch) that is live or expiring (a segment of cells, one of origins and an index page), and
//!   704 KiB of empty segments kept for reuse.

use std::collections::{BTreeMap, VecDeque};

use gabion_node::Fanout;
use gabion_node::limits::GRACE_EPOCHS;
use gabion_wire::MAX_FRAME_BYTES;

use crate::check::RECOVERY_NS;
use crate::config::{Plant, SECOND, SimRule};
use crate::world::World;

/// The time that members take to connect, during which they send more.
const CONNECT_NS: u64 = 4 * SECOND;
/// Expired rows may be held for this many epochs, because memory is freed incrementally.
const EXPIRY_EPOCHS: u64 = 2;
/// With more counters than this, counting rows every second is too slow.
const COUNTERS_MAX: usize = 50_000;
/// The frame size that [`Plant::FatFrames`] accounts for.
const FAT_BYTES: usize = 1_150;
/// A frame is taken for lost if a frame this many places behind it arrives first. spec: link-9
const LOSS_GAP_FRAMES: usize = 3;
/// How many of a link's latest frames are watched for that: as many as may await an ack.
/// spec: link-8
const WATCHED_FRAMES: usize = 64;

/// Memory of emptied segments that a store keeps for reuse: 64 of cells, 64 of origins.
const SPARE_BYTES: u64 = 704 << 10;
/// The most memory per row.
const ROW_BYTES: u64 = 128;
/// The fixed memory per (rule, epoch).
const EPOCH_BYTES: u64 = 16 << 10;

/// A member's traffic in the current second.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) frames: u64,
    pub(crate) bytes: u64,
    pub(crate) heard: u64,
    pub(crate) admitted: u64,
    admitted_before: u64,
    /// Frames that the network has reordered so far that they look lost.
    overtaken: u64,
    overtaken_before: u64,
}

/// When the latest frames of each link arrive, by (sender, receiver), in the order of sending.
#[derive(Default)]
pub(crate) struct Arrivals(BTreeMap<(usize, usize), VecDeque<u64>>);

impl Arrivals {
    /// Records a frame, and returns how many earlier frames it makes look lost by arriving first.
    fn overtake(&mut self, from: usize, to: usize, now_ns: u64, delay_ns: u64) -> u64 {
        let frames = self.0.entry((from, to)).or_default();
        while frames.len() >= WATCHED_FRAMES || frames.front().is_some_and(|at| *at <= now_ns) {
            frames.pop_front();
        }
        let arrival_ns = now_ns.saturating_add(delay_ns);
        let far_ahead = frames.len().saturating_sub(LOSS_GAP_FRAMES - 1);
        let mut overtaken = 0;
        for earlier_ns in frames.iter_mut().take(far_ahead) {
            if *earlier_ns > arrival_ns {
                // A frame is taken for lost only once, so it now counts as arrived.
                *earlier_ns = now_ns;
                overtaken += 1;
            }
        }
        frames.push_back(arrival_ns);
        overtaken
    }
}

/// Budgets of one member for one second.
struct Budget {
    frames: u64,
    bytes: u64,
    cells: u64,
    memory: u64,
}

impl World {
    /// Checks the size of an outgoing frame, and counts it against the budget.
    pub(crate) fn account(&mut self, from: usize, bytes: &[u8]) {
        self.report.checks += 1;
        let mut length = bytes.len();
        if length > MAX_FRAME_BYTES {
            self.violate("bounds", from, format!("a frame of {length} bytes"));
        }
        if self.config.plant == Plant::FatFrames {
            length = FAT_BYTES;
        }
        let traffic = &mut self.members[from].traffic;
        traffic.frames += 1;
        traffic.bytes += u64::try_from(length).unwrap_or(0);
    }

    /// Counts the frames that a frame with this delay overtakes, since their rows are sent again.
    pub(crate) fn account_delay(&mut self, from: usize, to: usize, delay_ns: u64) {
        let overtaken = self.arrivals.overtake(from, to, self.now_ns, delay_ns);
        self.members[from].traffic.overtaken += overtaken;
    }

    /// `budget`: what each member sent in the last second, and what it holds.
    pub(crate) fn check_budgets(&mut self) {
        let rows = self.rows_that_may_count();
        let well_ns = self.last_fault_ns.saturating_add(RECOVERY_NS);
        let met = self.now_ns > CONNECT_NS;
        // Asks and grants are held only to the budget that always applies.
        let has_queues = self.members.iter().any(|member| member.asking.has_queues());
        let met = met && !has_queues && !self.config.rules.iter().any(SimRule::is_exact);
        let calm = met && (self.last_fault_ns == 0 || self.now_ns > well_ns + SECOND);
        let forwards = matches!(self.config.node.fanout, Fanout::Members(_));
        let all = |count: fn(&Traffic) -> u64| -> u64 {
            self.members
                .iter()
                .map(|member| count(&member.traffic))
                .sum()
        };
        let everywhere = (all(|held| held.admitted), all(|held| held.admitted_before));
        for member in 0..self.members.len() {
            let mut traffic = self.members[member].traffic;
            self.members[member].traffic = Traffic {
                admitted_before: traffic.admitted,
                overtaken_before: traffic.overtaken,
                ..Traffic::default()
            };
            if forwards {
                (traffic.admitted, traffic.admitted_before) = everywhere;
            }
            if self.members[member].driving(self.now_ns) {
                self.check_budget(member, &traffic, rows, calm);
            }
        }
    }

    fn check_budget(&mut self, member: usize, traffic: &Traffic, rows: Option<u64>, calm: bool) {
        let budget = self.budget(member, traffic, rows, calm);
        let stats = self.members[member].node.stats();
        let (cells, memory) = (stats.cells, stats.cell_bytes);
        self.report.checks += 4;
        let used = [
            (traffic.frames, budget.frames, "frames sent in a second"),
            (traffic.bytes, budget.bytes, "bytes sent in a second"),
            (cells, budget.cells, "rows held"),
            (memory, budget.memory, "bytes of rows held"),
        ];
        for (n, (used, most, what)) in used.into_iter().enumerate() {
            // Rows and their bytes are reported as one figure.
            let share = &mut self.report.budget_permille[n.min(2)];
            *share = (*share).max(used * 1_000 / most.max(1));
            if used > most {
                let detail = format!("{used} {what}, budget {most}, rows {rows:?}, {traffic:?}");
                self.violate("budget", member, detail);
            }
        }
    }

    fn budget(&self, member: usize, traffic: &Traffic, rows: Option<u64>, calm: bool) -> Budget {
        let stats = self.members[member].node.stats();
        let links = u64::try_from(self.members.len()).unwrap_or(u64::MAX) - 1;
        let (heard, tunables) = (traffic.heard, &self.config.node);
        let max_cells = u64::from(tunables.max_cells);
        // Once corrupt frames were accepted, only the configured cap bounds the rows.
        let forged = !self.config.authenticated && self.network.stats.damaged > 0;
        let counted = rows.filter(|_| !forged);
        let rows = counted.unwrap_or(max_cells).min(max_cells);
        let admitted = traffic.admitted + traffic.admitted_before;
        let always = tunables.packets_per_second + links * (300 + rows / 4) + heard;
        let longest = u64::try_from(MAX_FRAME_BYTES).unwrap_or(u64::MAX);
        let (frames, bytes) = if calm {
            let rounds = admitted.min(1_000);
            let resent = self.frames_resent(traffic, links * rounds);
            let frames = links * (30 + rounds + rows / 12) + resent + heard / 2 + 10;
            (frames, 70 * frames + links * (20 * admitted + 30 * rows))
        } else {
            (always, always * longest)
        };
        Budget {
            frames: frames.min(always),
            bytes,
            cells: rows,
            memory: SPARE_BYTES + rows * ROW_BYTES + (stats.shelves + 4) * EPOCH_BYTES,
        }
    }

    /// The frames that repeat rows, besides the `first_frames` of the send rounds. Reordered frames
    /// are taken for lost and resent. spec: link-9
    ///
    /// The ordinary delays reorder frames too, if they vary by more than three rounds take. A
    /// repeat can be overtaken in turn, so no multiple of the hits describes that traffic.
    fn frames_resent(&self, traffic: &Traffic, first_frames: u64) -> u64 {
        if self.config.links.is_empty() {
            traffic.overtaken + traffic.overtaken_before
        } else {
            first_frames
        }
    }

    /// Rows that some member may still hold, or `None` when they cannot be counted.
    fn rows_that_may_count(&self) -> Option<u64> {
        if self.hit_from_outside || self.truth.len() > COUNTERS_MAX {
            return None;
        }
        let there = || self.members.iter().filter(|member| !member.gone);
        let floor = |rule| {
            let plan = self.plan(rule);
            let now_of = |now| plan.epoch_of(now);
            // Allow two seconds for a stalled driver to expire rows.
            let clock =
                |m: &crate::member::Member| m.clock.cluster(self.now_ns).saturating_sub(2 * SECOND);
            let oldest = there()
                .map(|member| now_of(clock(member)))
                .min()
                .unwrap_or(0);
            oldest.saturating_sub(u64::from(plan.live_epochs()) + GRACE_EPOCHS + EXPIRY_EPOCHS)
        };
        let mut floors = Vec::new();
        for rule in 0..self.config.rules.len() {
            floors.push(floor(gabion_rule::RuleIdx::try_from(rule).unwrap_or(0)));
        }
        Some(self.truth.rows_from(&floors) + self.truth.slot_rows())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_overtaken_once_and_only_from_three_places_behind() {
        let mut arrivals = Arrivals::default();
        let overtaken = [50, 10, 10, 10, 10].map(|delay_ns| arrivals.overtake(0, 1, 0, delay_ns));
        assert_eq!(overtaken, [0, 0, 0, 1, 0]);
        assert_eq!(arrivals.overtake(0, 2, 0, 1), 0, "another link");
    }
}
