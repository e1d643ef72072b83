//! Collects the errors of a document, and shares one mapping among the structs that read it.
//!
//! One run reports up to `MAX_REPORTED_ERRORS`, each with its position.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::Deserialize;

use super::advice;
use super::cursor::Cursor;
use super::de::keys_of;
use super::error::{PolicyError, note_omitted};
use super::values;
use super::yaml::{Node, Pos, nearest};
use crate::duration::shorten;
use crate::error::Place;
use crate::limits::MAX_REPORTED_ERRORS;

/// Collects the errors in one file. All readers of the document share it by reference.
#[derive(Debug)]
pub struct Problems {
    file: Arc<str>,
    found: RefCell<Vec<PolicyError>>,
    /// The number of errors beyond [`MAX_REPORTED_ERRORS`].
    more: RefCell<usize>,
}

impl Problems {
    /// Creates an empty collection for `file`.
    pub fn new(file: &str) -> Self {
        Problems {
            file: file.into(),
            found: RefCell::default(),
            more: RefCell::default(),
        }
    }

    /// Adds the file name to a position.
    pub fn place(&self, pos: Pos) -> Place {
        Place {
            file: self.file.clone(),
            line: pos.line,
            column: pos.column,
        }
    }

    /// Reports an error. `key` is the key's path, or empty for the whole document.
    pub fn at(&self, pos: Pos, key: &str, message: impl Into<String>) {
        self.report(self.place(pos), key, message.into(), None);
    }

    /// Reports an error with a spelling suggestion.
    pub(crate) fn at_with(
        &self,
        pos: Pos,
        key: &str,
        message: impl Into<String>,
        suggestion: &str,
    ) {
        self.at_near(pos, key, message.into(), Some(suggestion));
    }

    /// Reports an error, with the `near` word as a spelling suggestion if there is one.
    pub(crate) fn at_near(&self, pos: Pos, key: &str, message: String, near: Option<&str>) {
        self.report(self.place(pos), key, message, near.map(str::to_owned));
    }

    /// Reports that `node` is not of the `wanted` kind.
    pub(super) fn expected(&self, node: &Node, key: &str, wanted: &str) {
        self.at(node.pos, key, advice::wrong_shape(key, node, wanted));
    }

    /// Adds an error that was found elsewhere.
    pub fn add(&self, error: PolicyError) {
        self.report(error.place, &error.key, error.message, error.suggestion);
    }

    pub(super) fn report(&self, place: Place, key: &str, message: String, hint: Option<String>) {
        let mut found = self.found.borrow_mut();
        if found.len() >= MAX_REPORTED_ERRORS {
            *self.more.borrow_mut() += 1;
            return;
        }
        found.push(PolicyError {
            place,
            key: key.to_owned(),
            message,
            suggestion: hint,
        });
    }

    /// Whether nothing was reported.
    pub fn is_empty(&self) -> bool {
        self.found.borrow().is_empty()
    }

    /// The errors in file order. If some were discarded, a final entry gives their number.
    pub fn into_errors(self) -> Vec<PolicyError> {
        let mut errors = self.found.into_inner();
        errors.sort_by(|a, b| a.place.cmp(&b.place));
        note_omitted(&mut errors, self.more.into_inner());
        errors
    }
}

/// Reads one mapping. Each getter reads one key, and returns `None` if it is absent or invalid.
/// [`MapReader::finish`] reports the keys that were not read.
#[derive(Debug)]
pub struct MapReader<'d, 'p> {
    pub(super) cursor: Cursor<'d, 'p>,
    /// Every key that a getter has asked for, present or not. `finish` accepts only these keys, and
    /// suggests corrections from them.
    known: Vec<&'static str>,
}

impl<'d, 'p> MapReader<'d, 'p> {
    /// Creates a reader for `node` at the key path `path`, which is empty for the root. Reports an
    /// error and returns `None` if `node` is not a mapping.
    pub fn new(node: &'d Node, path: &str, problems: &'p Problems) -> Option<Self> {
        if node.as_map().is_none() {
            problems.expected(node, path, "a mapping");
            return None;
        }
        Some(MapReader {
            cursor: Cursor::new(node, path.to_owned(), problems),
            known: Vec::new(),
        })
    }

    /// Where the mapping starts.
    pub fn pos(&self) -> Pos {
        self.cursor.node.pos
    }

    /// Path of a key of this mapping, as messages print it.
    pub fn path_of(&self, key: &str) -> String {
        self.cursor.path_of(key)
    }

    /// Reports an error at a key's value, or at the mapping if the key is absent. Dots reach
    /// further down, as in `gossip.bind`.
    pub fn problem(&self, key: &str, message: impl Into<String>) {
        self.cursor.follow(key).report(message);
    }

    /// Reads the keys that the struct `T` has, and leaves the others for later calls. Returns
    /// `None` after reporting an error.
    pub fn fields<T: Deserialize<'d>>(&mut self) -> Option<T> {
        self.known.extend(keys_of::<T>());
        let shared = Cursor {
            is_shared: true,
            ..self.cursor.clone()
        };
        shared.read()
    }

    /// Reads one key. Returns `None` if it is absent, or after reporting an error.
    pub fn value<T: Deserialize<'d>>(&mut self, key: &'static str) -> Option<T> {
        self.node(key)?;
        self.cursor.key(key).read()
    }

    /// The value of a key, of any type. `None` if the key is absent or null.
    pub fn node(&mut self, key: &'static str) -> Option<&'d Node> {
        self.known.push(key);
        self.cursor.node.get(key).filter(|node| !node.is_null())
    }

    /// Whether the key is present, with or without a value.
    pub fn has(&mut self, key: &'static str) -> bool {
        self.known.push(key);
        self.cursor.node.get(key).is_some()
    }

    /// The text of a key; any scalar is text.
    pub fn text(&mut self, key: &'static str) -> Option<&'d str> {
        self.value(key)
    }

    /// The text of a required key.
    pub fn required_text(&mut self, key: &'static str) -> Option<&'d str> {
        if self.node(key).is_none() {
            self.problem(key, "this key is required");
            return None;
        }
        self.text(key)
    }

    /// A whole number in a range; decimal, or hexadecimal with `0x`; `_` may group digits.
    pub fn u64_in(&mut self, key: &'static str, range: RangeInclusive<u64>) -> Option<u64> {
        let text = self.text(key)?;
        self.cursor.key(key).keep(values::whole_number(text, range))
    }

    /// A value that must be one of `words`.
    pub fn word<'w>(&mut self, key: &'static str, words: &[&'w str]) -> Option<&'w str> {
        let text = self.text(key)?;
        if let Some(word) = words.iter().find(|word| **word == text) {
            return Some(word);
        }
        let message = format!("{} is not one of: {}", shorten(text), words.join(", "));
        let pos = self
            .cursor
            .node
            .get(key)
            .map_or(self.cursor.node.pos, |node| node.pos);
        let near = nearest(text, words.iter().copied());
        self.cursor
            .problems
            .at_near(pos, &self.path_of(key), message, near);
        None
    }

    /// The items of a list.
    pub fn list(&mut self, key: &'static str) -> Option<&'d [Node]> {
        let node = self.node(key)?;
        if node.as_list().is_none() {
            self.cursor
                .problems
                .expected(node, &self.path_of(key), "a list");
        }
        node.as_list()
    }

    /// A reader of a mapping below this one.
    pub fn map(&mut self, key: &'static str) -> Option<MapReader<'d, 'p>> {
        let node = self.node(key)?;
        MapReader::new(node, &self.path_of(key), self.cursor.problems)
    }

    /// Reports every key that no getter has read.
    pub fn finish(self) {
        self.cursor.report_unknown_keys(&self.known);
    }
}
