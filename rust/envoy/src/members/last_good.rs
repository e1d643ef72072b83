//! Keeps a member's last good rule files, so that a bad one holds back only its own filter.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use gabion::internal::RuleFiles;
use gabion::proxy::{Config, Source};

use super::versions::Selection;
use crate::lock;

#[derive(Clone, Default)]
pub(super) struct LastGood {
    files: Arc<Mutex<RuleFiles>>,
    /// See [`LastGood::take_refusal`]. It publishes no other memory.
    has_refused: Arc<AtomicBool>,
}

impl LastGood {
    pub(super) fn new(files: RuleFiles) -> Self {
        LastGood {
            files: Arc::new(Mutex::new(files)),
            has_refused: Arc::default(),
        }
    }

    pub(super) fn files(&self) -> RuleFiles {
        lock(&self.files).clone()
    }

    /// Whether a changed file has been refused since the last call. It may suit another selection.
    pub(super) fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Ordering::Relaxed)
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
                *good = present;
                return Ok(config);
            }
            Err(fault) => fault,
        };
        if !is_new {
            self.has_refused.store(true, Ordering::Relaxed);
        }
        let mut mixed = good.clone();
        mixed.extend(selection.valid_files());
        // Files that are valid by themselves can still conflict.
        for mut files in [mixed, good.clone()] {
            if files == *good && !is_new {
                break;
            }
            if let Ok(mut config) = selection.read(&mut files) {
                config.refuse_part(format!(
                    "{fault}; that file keeps its last good rules, and the other changes apply"
                ));
                *good = files;
                return Ok(config);
            }
        }
        Err(fault)
    }
}
