//! Publishes the gossip status in the first zone, for all workers to read.
//!
//! A zone's board has a fixed share of the zone. A status that outgrows it, with many peers or
//! rules, is abridged there and published in full in the annex, a separate zone sized to fit.

use gabion::table::Mem;
use serde_json::Value;

use super::Zone;
use crate::board::{Board, Posted};

/// The field that marks an abridged status.
const ABRIDGED: &str = "abridged";

/// The size of an annex for this many rules and the largest cluster.
pub fn annex_bytes(rules: usize) -> u64 {
    ((1 << 20) + 256 * rules as u64).next_power_of_two()
}

fn board_of(annex: &impl Mem) -> Board {
    Board {
        pointer: 0,
        start: 1,
        end: annex.len(),
    }
}

impl<M: Mem> Zone<M> {
    /// Attaches the annex: [`annex_bytes`] of zeroed or previously used memory.
    pub fn set_annex(&self, annex: M) {
        self.annex.get_or_init(|| annex);
    }

    /// Publishes the status. `state(n)` renders it with at most `n` peers and `n` bounds.
    pub(crate) fn post(&self, state: impl Fn(usize) -> Value) {
        let whole = state(usize::MAX).to_string();
        if self.board().post(&self.head, &whole) {
            return;
        }
        let fit = |board: Board, memory: &M, is_abridged: bool| {
            // No peer takes fewer than 256 bytes.
            let mut halved = std::iter::successors(Some(board.room_bytes() / 256), |n| {
                (*n > 0).then_some(n / 2)
            });
            halved.any(|most| {
                let mut state = state(most);
                if is_abridged {
                    state[ABRIDGED] = true.into();
                }
                board.post(memory, &state.to_string())
            })
        };
        let in_annex = self.annex.get().is_some_and(|annex| {
            board_of(annex).post(annex, &whole) || fit(board_of(annex), annex, false)
        });
        fit(self.board(), &self.head, in_annex);
    }

    /// The latest status, or why there is none. Unless `whole` is set, it may
    /// lack peers and bounds.
    pub(crate) fn posted(&self, whole: bool) -> Result<Value, &'static str> {
        let parse = |posted| match posted {
            Posted::Nothing => Err("nothing was posted yet"),
            Posted::Torn => Err("the status changed while it was read; try again"),
            Posted::Text(text) => serde_json::from_str::<Value>(&text)
                .or(Err("the published status is not valid JSON")),
        };
        let mut state = parse(self.board().read(&self.head))?;
        let mark = state
            .as_object_mut()
            .and_then(|fields| fields.remove(ABRIDGED));
        let annex = self.annex.get().filter(|_| whole && mark.is_some());
        let in_full = annex.and_then(|annex| parse(board_of(annex).read(annex)).ok());
        Ok(in_full.unwrap_or(state))
    }
}
