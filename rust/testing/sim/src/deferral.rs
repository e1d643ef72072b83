//! Has light traffic count as heavy load, so that members defer their rows. spec: rep-27

use gabion_rule::Pace;

use crate::config::WorldConfig;

const SHORT_QUEUE_ROWS: usize = 4;

impl WorldConfig {
    /// Does that for one seed in five.
    pub(crate) fn draw_deferral(&mut self) {
        if self.seed % 5 == 3 {
            self.node.cold_queue_rows = SHORT_QUEUE_ROWS;
        }
    }

    pub(crate) fn defers(&self) -> bool {
        self.node.cold_queue_rows <= SHORT_QUEUE_ROWS
            && self.rules.iter().all(|rule| rule.pace == Pace::Fast)
    }
}
