//! Keeps a member's last good rule files, so that a bad one holds back only its own filter.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use gabion::internal::RuleFiles;
use gabion::proxy::{Config, Source};

use super::keeper;
use super::versions::Selection;
use crate::lock;

#[derive(Clone, Default)]
pub(super) struct LastGood {
    files: Arc<Mutex<RuleFiles>>,
    /// See [`LastGood::take_edit`]. It is set while `files` is locked, which orders the two.
    is_edited: Arc<AtomicBool>,
}

impl LastGood {
    pub(super) fn new(files: RuleFiles) -> Self {
        LastGood {
            files: Arc::new(Mutex::new(files)),
            is_edited: Arc::default(),
        }
    }

    pub(super) fn files(&self) -> RuleFiles {
        lock(&self.files).clone()
    }

    /// Whether a file has been taken in another form or refused since the last call. Either can
    /// call for another selection.
    pub(super) fn take_edit(&self) -> bool {
        self.is_edited.swap(false, Ordering::Relaxed)
    }

    fn report_edit(&self) {
        self.is_edited.store(true, Ordering::Relaxed);
        keeper::wake();
    }

    fn replace(&self, selection: &Selection, good: &mut RuleFiles, new: RuleFiles) {
        if new.iter().any(|(path, own)| good.get(path) != Some(own)) {
            // Before the edit applies, since an update can come before the keeper has run.
            selection.refresh(&mut new.clone());
            self.report_edit();
        }
        *good = new;
    }

    /// Reads a selection at each reload. `is_new` means that the member runs another one.
    pub(super) fn source(self, selection: Selection, is_new: bool) -> Source {
        // Relaxed: it publishes no other memory.
        let is_new = AtomicBool::new(is_new);
        Arc::new(move || self.read(&selection, is_new.swap(false, Ordering::Relaxed)))
    }

    /// A fault refuses the reload, unless something else has changed too.
    fn read(&self, selection: &Selection, is_new: bool) -> Result<Config, String> {
        let mut good = lock(&self.files);
        let mut present = RuleFiles::new();
        let fault = match selection.read(&mut present) {
            Ok(config) => {
                self.replace(selection, &mut good, present);
                return Ok(config);
            }
            Err(fault) => fault,
        };
        if !is_new {
            self.report_edit();
        }
        let mut files = usable(selection, &good);
        if files == *good && !is_new {
            return Err(fault);
        }
        if let Ok(mut config) = selection.read_or_keep(&mut files) {
            config.refuse_part(format!(
                "{fault}; that file keeps its last good rules, and the other changes apply"
            ));
            self.replace(selection, &mut good, files);
            return Ok(config);
        }
        Err(fault)
    }
}

/// The `good` files, with those of their changes that can run together.
fn usable(selection: &Selection, good: &RuleFiles) -> RuleFiles {
    let mut changes = selection.valid_files();
    changes.retain(|path, text| good.get(path) != Some(text));
    let mut all = good.clone();
    all.extend(changes.clone());
    if changes.is_empty() || selection.read_or_keep(&mut all).is_ok() {
        return all;
    }
    // Files that are valid by themselves can still conflict.
    let mut files = good.clone();
    for (path, text) in changes {
        let mut tried = files.clone();
        tried.insert(path, text);
        if selection.read_or_keep(&mut tried).is_ok() {
            files = tried;
        }
    }
    files
}
