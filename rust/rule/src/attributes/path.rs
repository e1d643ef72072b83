//! Examines the path of one request at most once, however many rules read it.

use std::cell::{Cell, OnceCell};

use super::value::SentPath;
use crate::normal_form::{Examined, Readings, unchanged_path};

/// What is known of a request's path. At most one of the fields is set.
#[derive(Debug, Default)]
pub(super) struct PathCache<'r> {
    usual: Cell<Option<&'r [u8]>>,
    /// It takes some kilobytes, which most requests never touch.
    unusual: OnceCell<Readings>,
}

impl<'r> PathCache<'r> {
    /// The normal form of the target `sent`.
    #[inline(always)]
    pub(super) fn normal(&self, sent: &'r [u8]) -> &[u8] {
        match self.usual(sent) {
            Some(path) => path,
            None => self.unusual.get().map_or(sent, Readings::normal),
        }
    }

    /// How the target `sent` relates to `value`, which is what rules count by.
    #[inline(always)]
    pub(super) fn sent(&self, sent: &'r [u8], value: &[u8]) -> SentPath<'_> {
        match self.usual(sent) {
            // Most values are those very bytes, so comparing the pointers saves comparing the
            // contents.
            Some(path) if std::ptr::eq(path, value) || path == value => SentPath::AsValue,
            Some(path) => SentPath::Rewritten(path),
            None => self.readings().map_or(SentPath::AsValue, SentPath::Unusual),
        }
    }

    /// The readings of a path that has been examined, if it is unusual.
    pub(super) fn readings(&self) -> Option<&Readings> {
        self.unusual.get()
    }

    /// The path of `sent`, unless it is unusual.
    #[inline(always)]
    pub(super) fn usual(&self, sent: &'r [u8]) -> Option<&'r [u8]> {
        if self.usual.get().is_none() {
            self.examine(sent);
        }
        self.usual.get()
    }

    #[inline(never)]
    fn examine(&self, sent: &'r [u8]) {
        if self.unusual.get().is_some() {
            return;
        }
        match unchanged_path(sent) {
            Some(path) => self.usual.set(Some(path)),
            None => self.examine_closely(sent),
        }
    }

    /// This is out of line, because its frame has room for [`Readings`].
    #[cold]
    #[inline(never)]
    fn examine_closely(&self, sent: &'r [u8]) {
        match Readings::examine(sent) {
            Examined::Usual(path) => self.usual.set(Some(path)),
            Examined::Unusual(readings) => {
                self.unusual.get_or_init(|| readings);
            }
        }
    }
}
