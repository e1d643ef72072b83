//! A value of a parsed document together with its key path, at which errors can be reported.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::de::ShapeError;
use super::reader::Problems;
use super::yaml::{Node, Pos};
use crate::duration::shorten;
use crate::error::Place;

/// A value, its key path such as `limits[0].rate`, and the list that takes its errors.
///
/// A cursor is also a serde deserializer of its value.
#[derive(Clone, Debug)]
pub(crate) struct Cursor<'d, 'p> {
    /// The value. If the path names a key that is absent, this is the nearest value above it.
    pub(super) node: &'d Node,
    pub(super) path: String,
    pub(super) problems: &'p Problems,
    /// Whether other structs read keys of this mapping too, so that unknown keys are not yet
    /// errors.
    pub(super) is_shared: bool,
}

impl<'d, 'p> Cursor<'d, 'p> {
    pub(crate) fn new(node: &'d Node, path: String, problems: &'p Problems) -> Self {
        Cursor {
            node,
            path,
            problems,
            is_shared: false,
        }
    }

    /// The path of a key of this mapping.
    pub(super) fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() {
            shorten(key)
        } else if key.is_empty() {
            self.path.clone()
        } else {
            format!("{}.{}", self.path, shorten(key))
        }
    }

    /// Moves to `value`, which this mapping has under `key`.
    pub(super) fn entry(&self, key: &str, value: &'d Node) -> Self {
        Cursor::new(value, self.path_of(key), self.problems)
    }

    /// Moves to the value of a key.
    pub(crate) fn key(&self, key: &str) -> Self {
        self.entry(key, self.node.get(key).unwrap_or(self.node))
    }

    /// Follows keys that are joined by dots, such as `gossip.bind`.
    pub(crate) fn follow(&self, keys: &str) -> Self {
        let mut node = self.node;
        for key in keys.split('.') {
            match node.get(key) {
                Some(value) => node = value,
                None => break,
            }
        }
        self.entry(keys, node)
    }

    /// Moves to an item of this list.
    pub(crate) fn item(&self, index: usize) -> Self {
        let item = self.node.as_list().and_then(|items| items.get(index));
        let path = format!("{}[{index}]", self.path);
        Cursor::new(item.unwrap_or(self.node), path, self.problems)
    }

    /// Moves to each value of this mapping, in the order written, with the position of its key.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Pos, Self)> {
        let entries = self.node.as_map().unwrap_or_default().iter();
        entries.map(|entry| (entry.pos, self.entry(&entry.key, &entry.value)))
    }

    pub(super) fn place(&self) -> Place {
        self.problems.place(self.node.pos)
    }

    /// Resolves a relative path from the directory of the document's file.
    pub(super) fn beside_file(&self, path: &str) -> PathBuf {
        let file = self.place().file;
        Path::new(&*file)
            .parent()
            .unwrap_or(Path::new(""))
            .join(path)
    }

    /// Returns the value, or reports the error.
    pub(super) fn keep<T>(&self, result: Result<T, impl fmt::Display>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.report(error.to_string());
                None
            }
        }
    }

    /// Reports an error at the value.
    pub(crate) fn report(&self, message: impl Into<String>) {
        self.report_at(self.node.pos, message);
    }

    /// Reports an error under this path, but at another position.
    pub(crate) fn report_at(&self, pos: Pos, message: impl Into<String>) {
        self.problems.at(pos, &self.path, message);
    }

    /// Deserializes the value. Returns `None` after reporting its first error.
    pub(crate) fn read<T: Deserialize<'d>>(&self) -> Option<T> {
        match T::deserialize(self) {
            Ok(value) => Some(value),
            Err(error) => {
                self.problems.add(ShapeError::at(error, self));
                None
            }
        }
    }
}
