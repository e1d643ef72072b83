//! Publishes the gossip status in the first zone, for all workers to read.
//!
//! The board has a fixed share of the zone. A status that outgrows it, with many peers or rules, is
//! abridged there and published in full in the annex, a separate zone sized to fit.

use gabion_rule::Monotonic;
use gabion_table::Mem;
use serde_json::Value;

use super::{AT_STATUS_READ, Zone};
use crate::memory::board::{Board, Posted};

/// The field that marks an abridged status.
const ABRIDGED: &str = "abridged";

/// The size of an annex for this many rules and the largest cluster.
///
/// That is 1 MiB, plus 256 bytes for each rule, rounded up to a power of two.
pub(crate) fn annex_bytes(rules: usize) -> u64 {
    ((1 << 20) + 256 * rules as u64).next_power_of_two()
}

/// The whole annex as a board. Its first word says which text is the latest.
fn board_of(annex: &impl Mem) -> Board {
    Board {
        pointer: 0,
        start: 1,
        end: annex.len(),
    }
}

/// Publishes the status with as many peers and bounds as fit, and returns whether it could.
fn post_part(
    board: Board,
    memory: &impl Mem,
    state: &impl Fn(usize) -> Value,
    is_abridged: bool,
) -> bool {
    // No peer takes fewer than 256 bytes, so more than this cannot fit. Each failure halves it.
    let mut most = board.room_bytes() / 256;
    loop {
        let mut part = state(most);
        if is_abridged {
            part[ABRIDGED] = true.into();
        }
        if board.post(memory, &part.to_string()) {
            return true;
        }
        if most == 0 {
            return false;
        }
        most /= 2;
    }
}

fn parse(posted: Posted) -> Result<Value, &'static str> {
    match posted {
        Posted::Nothing => Err("nothing was posted yet"),
        Posted::Torn => Err("the status changed while it was read; try again"),
        Posted::Text(text) => {
            serde_json::from_str(&text).map_err(|_| "the published status is not valid JSON")
        }
    }
}

impl<M: Mem> Zone<M> {
    /// Attaches the annex: [`annex_bytes`] of zeroed or previously used memory.
    pub(crate) fn set_annex(&self, annex: M) {
        self.annex.get_or_init(|| annex);
    }

    /// Publishes the status. `state(n)` renders it with at most `n` peers and `n` bounds.
    ///
    /// If the status does not fit the board, the annex gets all of it, or as much as fits. The
    /// board then gets a shortened copy, for readers that do not need it whole.
    pub(crate) fn post(&self, state: impl Fn(usize) -> Value) {
        let whole = state(usize::MAX).to_string();
        if self.board().post(&self.head, &whole) {
            return;
        }
        let mut in_annex = false;
        if let Some(annex) = self.annex.get() {
            in_annex = board_of(annex).post(annex, &whole);
            if !in_annex {
                in_annex = post_part(board_of(annex), annex, &state, false);
            }
        }
        // The mark sends readers to the annex, so it is set only if the annex has this status.
        post_part(self.board(), &self.head, &state, in_annex);
    }

    /// Asks the gossip worker to keep the status fresh for a while.
    pub(crate) fn note_status_read(&self, now: Monotonic) {
        self.head.swap(AT_STATUS_READ, now.as_nanos());
    }

    pub(crate) fn status_read_at(&self) -> Monotonic {
        Monotonic::from_nanos(self.head.load(AT_STATUS_READ))
    }

    /// The latest status, or why there is none. Unless `whole` is set, it may
    /// lack peers and bounds.
    pub(crate) fn posted(&self, whole: bool) -> Result<Value, &'static str> {
        let mut state = parse(self.board().read(&self.head))?;
        let mark = state
            .as_object_mut()
            .and_then(|fields| fields.remove(ABRIDGED));
        match self.annex.get() {
            Some(annex) if whole && mark.is_some() => {
                // If the annex cannot be read just now, the abridged status is better than none.
                Ok(parse(board_of(annex).read(annex)).unwrap_or(state))
            }
            _ => Ok(state),
        }
    }
}
