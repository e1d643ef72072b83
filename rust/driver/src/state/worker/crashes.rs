//! Finds out how earlier runs of a state file have ended, and leaves the same evidence of this run.
//! Usage exports report what was lost. spec: use-16

use std::collections::BTreeMap;
use std::{fs, io};

use super::Worker;
use crate::state::access::Moment;
use crate::state::format::Header;
use crate::state::runs::{self, Marker};
use crate::state::status::{Start, Word};
use crate::state::store;

/// The second before which a save at `moment` has every hit. The pump may lack the very latest.
fn saved_s(moment: Moment) -> u64 {
    moment.now.cluster.as_secs().saturating_sub(1)
}

impl Worker {
    /// Gives the node a note for each run of this file that has ended without its last save.
    pub(super) fn note_crashes(&mut self) -> io::Result<()> {
        let mut crashes = BTreeMap::new();
        for run in runs::open_runs(&self.files[0].path) {
            if run.is_alive || !self.dead_markers.insert(run.path) {
                continue;
            }
            self.saved = None;
            // A killed worker of this nginx has left its hits in the shared table.
            if run.incarnation != self.header.writer {
                let from_s = crashes.entry(run.incarnation).or_insert(u64::MAX);
                *from_s = run.saved_until_s.min(*from_s);
            }
        }
        for (incarnation, from_s) in crashes {
            tracing::warn!(
                event = "state_not_closed",
                "state file {}: an earlier run did not stop in good order, so its hits since its \
                 last save are lost, unless a peer has them",
                self.files[0].path.display()
            );
            self.node
                .call(move |node, _| node.note_crash(incarnation, from_s))?;
        }
        Ok(())
    }

    /// Creates this run's marker, unless it has one.
    pub(super) fn mark_run(&mut self, moment: Moment) -> io::Result<()> {
        if !self.marker.as_ref().is_some_and(Marker::exists) {
            let path = &self.files[0].path;
            self.marker = Some(Marker::create(path, self.header.writer, saved_s(moment))?);
        }
        Ok(())
    }

    /// Finds out how the previous run has ended, and whether this run can save. Usage exports
    /// report both.
    pub(super) fn examine_start(&mut self, moment: Moment) -> io::Result<()> {
        let path = self.files[0].path.clone();
        let is_start = self.status.is_loading();
        let had_file = is_start && store::has_lock_file(&path);
        if had_file && self.merges == 0 {
            // Another member may be writing the first file at this moment.
            let _lock = store::lock(&path);
            let _ = self.merge_changed_files();
        }
        // Release 0.5 writes no expiry, and no marker either, so its peers know better than its
        // file whether it has crashed.
        if is_start
            && self.merges > 0
            && self.files[0].rejection.is_none()
            && store::needed_until_s(&path).is_some()
            && let Some(Header { writer, .. }) = store::header(&path)
            && runs::open_runs(&path).is_empty()
        {
            self.node.call(move |node, _| node.note_saved_run(writer))?;
        }
        self.note_crashes()?;
        let writable = if self.merges > 0 {
            self.mark_run(moment)
        } else {
            store::check_writable(&path)
        };
        if !self.status.has_looked() || is_start {
            let start = if self.merges > 0 {
                Start::Loaded
            } else if is_start && (had_file || writable.is_err()) {
                Start::Lost
            } else {
                Start::First
            };
            self.status.set(Word::Start, start as u64);
        }
        Ok(())
    }

    /// Records in the markers that the file has every hit and every crash up to `moment`.
    pub(super) fn record_progress(&mut self, moment: Moment) {
        if let Some(marker) = &self.marker {
            marker.set_saved_until(saved_s(moment));
        }
        // A marker that cannot be removed stays in the set, so that it is not noted again.
        self.dead_markers.retain(|path| {
            fs::remove_file(path).is_err_and(|error| error.kind() != io::ErrorKind::NotFound)
        });
    }
}
