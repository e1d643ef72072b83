//! Reads a list from a JSON document, or from JSON lines.
//!
//! The JSONPath in `entries` is applied to the document or to each line. Each node that it selects
//! is one of these:
//!
//! - A string or a number is a key without a value.
//! - An object is a row. Its members are named by `key_column` and `column`, or else like `from`
//!   and the lookup.
//! - An array has several of either.
//!
//! If the path ends in a wildcard or a filter, a member's name is its key, so `$.*` reads `{"ann":
//! "pro"}`.

mod repeats;

use std::borrow::Cow;
use std::collections::HashSet;

use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use serde_json_path::JsonPath;

use super::Format;
use super::collect::Collector;
use super::extent::are_ends;
use super::names::position;
use super::remarks::Remark;
use super::rows::{Line, Lines, trim};

/// The path, and the state of reading one text with it.
struct Selection<'f> {
    format: &'f Format,
    path: JsonPath,
    /// Whether the names of an object's members are keys, as with the path `$.*`.
    has_names: bool,
    /// The names that an object of the document has twice.
    repeated: HashSet<String>,
    /// The line that is being read, or `None` in a document.
    line: Option<u32>,
    /// The number of entries so far.
    entries: u32,
    /// The first object that is listed although it lacks the member with the value.
    first_without_value: Option<u32>,
    /// Whether any object has that member. Objects without it get a warning only if others have it.
    has_value: bool,
}

/// Whether a text is JSON lines: it has several lines, and a complete value in the first. If the
/// first is damaged, the next two must each have one.
fn has_lines(text: &[u8]) -> bool {
    if Lines::new(text).nth(1).is_none() {
        return false;
    }
    let is_whole = |line: Line<'_>| serde_json::from_slice::<IgnoredAny>(line.text).is_ok();
    let whole = Vec::from_iter(Lines::new(text).take(3).map(is_whole));
    matches!(whole[..], [true, ..] | [false, true, true])
}

/// Whether the last segment of a path is `*`, `[*]` or `[?...]`.
fn ends_in_wildcard_or_filter(path: &str) -> bool {
    if !path.ends_with(']') {
        return path.ends_with('*');
    }
    // A bracket can also be inside a filter or a quoted name. It starts a segment only if the text
    // before it is a complete path.
    let starts_segment =
        |at: usize| JsonPath::parse(path[..at].trim_end_matches(['.', ' '])).is_ok();
    let last = path.rmatch_indices('[').find(|(at, _)| starts_segment(*at));
    last.is_some_and(|(at, _)| path[at + 1..].trim_start().starts_with(['*', '?']))
}

/// The parser's message without its line number, which the row's error has already.
fn reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let (what, _) = text.split_once(" at line ").unwrap_or((&text, ""));
    format!("it is not valid JSON: {what} at column {}", error.column())
}

/// Gives each entry of a JSON text to the collector.
pub(super) fn read(text: &[u8], format: &Format, collector: &mut Collector<'_>) {
    let written = format.entries.as_deref().unwrap_or("$");
    let path = match JsonPath::parse(written) {
        Ok(path) => path,
        Err(error) => return collector.reject(1, format!("entries: {error}")),
    };
    let mut selection = Selection {
        format,
        path,
        has_names: ends_in_wildcard_or_filter(written),
        repeated: HashSet::new(),
        line: None,
        entries: 0,
        first_without_value: None,
        has_value: false,
    };
    let mut has_selected = false;
    if has_lines(text) {
        collector.describe(format!("it has JSON lines, with entries at {written}"));
        for line in Lines::new(text) {
            selection.line = Some(line.number);
            match serde_json::from_slice(trim(line.text)) {
                Ok(value) if selection.add_all(&value, collector) => has_selected = true,
                Ok(_) => collector.remark(Remark::Unselected, line.number),
                Err(error) => collector.reject(line.number, reason(&error)),
            }
        }
    } else {
        collector.describe(format!("it is JSON, with entries at {written}"));
        if selection.has_names {
            selection.repeated = repeats::repeated_names(text);
        }
        match serde_json::from_slice(text) {
            Ok(value) => has_selected = selection.add_all(&value, collector),
            Err(error) => {
                return collector.reject(
                    u32::try_from(error.line()).unwrap_or(u32::MAX),
                    reason(&error),
                );
            }
        }
    }
    if selection.has_value
        && let Some(number) = selection.first_without_value
    {
        collector.remark(Remark::LacksMember, number);
    }
    // A server's error message in JSON selects nothing. It must not pass for an empty list, even if
    // `min_keys` allows one.
    if !has_selected {
        collector.reject(1, format!("it is JSON, and has nothing at {written}"));
    }
}

/// The member with a name. Like a table's column, it may differ in case and punctuation.
fn member<'v>(object: &'v Map<String, Value>, name: &str) -> Option<&'v Value> {
    object.get(name).or_else(|| {
        let at = position(object.keys().map(String::as_bytes), name)?;
        object.values().nth(at)
    })
}

/// A key or a value as text. `null` is empty.
fn text_of(value: &Value) -> Result<Cow<'_, str>, String> {
    match value {
        Value::Null => Ok("".into()),
        Value::String(text) => Ok(text.trim().into()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string().into()),
        Value::Array(_) | Value::Object(_) => {
            Err("its key or its value is a list or an object, not text or a number".to_owned())
        }
    }
}

/// A key as text. A floating-point number is refused, since it may not print as it was written.
fn key_of(value: &Value) -> Result<Cow<'_, str>, String> {
    if value.is_f64() {
        return Err(
            "its key is a number that has lost its digits; write it as a string".to_owned(),
        );
    }
    text_of(value)
}

impl Selection<'_> {
    /// Adds the entries of a value, and returns whether the path selects anything there.
    fn add_all(&mut self, document: &Value, collector: &mut Collector<'_>) -> bool {
        let mut has_selected = false;
        if self.has_names {
            for node in self.path.query_located(document) {
                let name = node.location().last().and_then(|last| last.as_name());
                self.add(name, node.node(), collector);
                if name.is_some_and(|name| self.repeated.contains(name)) {
                    collector.remark(Remark::RepeatedName, self.entries);
                }
                has_selected = true;
            }
        } else {
            for node in self.path.query(document) {
                self.add(None, node, collector);
                has_selected = true;
            }
        }
        has_selected
    }

    /// Adds a selected node, or each item of an array. Those items do not get the array's name as
    /// their key, so `$.*` reads `{"eu": ["ann", "bob"]}` as two bare keys.
    fn add(&mut self, name: Option<&str>, node: &Value, collector: &mut Collector<'_>) {
        let Value::Array(items) = node else {
            return self.add_one(name, node, collector);
        };
        for item in items {
            self.add_one(None, item, collector);
        }
    }

    fn add_one(&mut self, name: Option<&str>, node: &Value, collector: &mut Collector<'_>) {
        self.entries = self.entries.saturating_add(1);
        // Messages number a document's entries, and in JSON lines the lines.
        if self.line.is_none() {
            collector.count_entries();
        }
        let number = self.line.unwrap_or(self.entries);
        match self.entry(name, node) {
            Ok(Entry { key, value }) => {
                if node.is_object() && value.is_some() {
                    self.has_value = true;
                } else if node.is_object() {
                    self.first_without_value.get_or_insert(number);
                }
                collector.add(number, key.as_bytes(), value.as_deref().map(str::as_bytes));
            }
            Err(why) => collector.reject(number, why),
        }
    }

    /// The key and the value of a node. `name` is the node's name in its object, if names are keys.
    fn entry<'v>(&self, name: Option<&'v str>, node: &'v Value) -> Result<Entry<'v>, String> {
        let format = self.format;
        let Value::Object(object) = node else {
            return Ok(match name {
                Some(name) => Entry {
                    key: name.into(),
                    value: Some(text_of(node)?),
                },
                None => Entry {
                    key: key_of(node)?,
                    value: None,
                },
            });
        };
        let key_name = format.key_column.as_deref().unwrap_or(&format.from);
        let mut key = match (member(object, key_name), name) {
            (Some(key), _) => key_of(key)?,
            (None, Some(name)) => name.into(),
            (None, None) => {
                return Err(format!(
                    "it is JSON without a member {key_name}; set entries to the path of the rows \
                     or keys, or key_column to the member with the key"
                ));
            }
        };
        // Members such as `start_ip` and `end_ip` make a range.
        if format.has_networks {
            let is_end = |name: &String| are_ends(key_name.as_bytes(), name.as_bytes());
            if let Some((_, Value::String(last))) = object.iter().find(|(name, _)| is_end(name)) {
                key = format!("{key}-{last}").into();
            }
        }
        // Without the member, the key is bare if no rule reads values (`is_only_tested`) and
        // `column` asks for none. Otherwise the value is empty, which leaves the row out.
        let value = match member(object, format.column.as_deref().unwrap_or(&format.name)) {
            Some(value) => Some(text_of(value)?),
            None if format.is_only_tested && format.column.is_none() => None,
            None => Some("".into()),
        };
        Ok(Entry { key, value })
    }
}

struct Entry<'v> {
    key: Cow<'v, str>,
    /// `None` for a bare key.
    value: Option<Cow<'v, str>>,
}
