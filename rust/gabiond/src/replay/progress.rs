//! Shows the progress of a long run on standard error. Nothing appears during the first period, so
//! a short run stays silent.

use std::io::{IsTerminal as _, Write as _};
use std::time::Instant;

use super::limits::{PROGRESS_LINES, PROGRESS_TERMINAL};

/// Redraws one line on a terminal, and writes occasional lines elsewhere.
pub(super) struct Progress {
    shown: Instant,
    is_terminal: bool,
    /// Whether a line is on the terminal, which must be erased before the results are printed.
    is_drawn: bool,
}

const ERASE_LINE: &str = "\r\x1b[K";

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            shown: Instant::now(),
            is_terminal: std::io::stderr().is_terminal(),
            is_drawn: false,
        }
    }

    pub(super) fn reading(&mut self, bytes: u64, total_bytes: Option<u64>) {
        let megabytes = bytes / 1_000_000;
        match total_bytes.and_then(|total| (bytes * 100).checked_div(total)) {
            Some(percent) => self.show(format_args!("read {megabytes} MB, {percent}%")),
            None => self.show(format_args!("read {megabytes} MB")),
        }
    }

    pub(super) fn show(&mut self, text: std::fmt::Arguments<'_>) {
        let period = if self.is_terminal {
            PROGRESS_TERMINAL
        } else {
            PROGRESS_LINES
        };
        if self.shown.elapsed() < period {
            return;
        }
        self.shown = Instant::now();
        if self.is_terminal {
            self.is_drawn = true;
            let _ = write!(std::io::stderr(), "{ERASE_LINE}replay: {text}");
        } else {
            let _ = writeln!(std::io::stderr(), "replay: {text}");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_drawn {
            let _ = write!(std::io::stderr(), "{ERASE_LINE}");
        }
    }
}
