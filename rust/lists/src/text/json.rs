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

mod nodes;
mod path;

use std::borrow::Cow;

use serde::Deserialize as _;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Format;
use super::collect::Collector;
use super::extent::are_ends;
use super::names::position;
use super::remarks::Remark;
use super::rows::{Line, Lines, trim};
use nodes::{Node, Object};
pub(crate) use path::Path;

/// The state of reading one text.
struct Selection<'f> {
    format: &'f Format,
    /// Whether the names of an object's members are keys, as with the path `$.*`.
    has_names: bool,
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

/// The parser's message without its line number, which the row's error has already.
fn reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let (what, _) = text.split_once(" at line ").unwrap_or((&text, ""));
    format!("it is not valid JSON: {what} at column {}", error.column())
}

/// Gives each entry of a JSON text to the collector.
pub(super) fn read(text: &[u8], format: &Format, collector: &mut Collector<'_>) {
    let written = format.entries.as_deref().unwrap_or("$");
    let path = match Path::parse(written) {
        Ok(path) => path,
        Err(error) => return collector.reject(1, format!("entries: {error}")),
    };
    let mut selection = Selection {
        format,
        has_names: path.ends_in_wildcard_or_filter(),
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
            match selection.add_all(&path, trim(line.text), collector) {
                Ok(true) => has_selected = true,
                Ok(false) => collector.remark(Remark::Unselected, line.number),
                Err(error) => collector.reject(line.number, reason(&error)),
            }
        }
    } else {
        collector.describe(format!("it is JSON, with entries at {written}"));
        match selection.add_all(&path, text, collector) {
            Ok(has_any) => has_selected = has_any,
            Err(error) => {
                return collector.reject(
                    u32::try_from(error.line().max(1)).unwrap_or(u32::MAX),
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
fn member<'o>(object: &'o Object<'_>, name: &str) -> Option<Node<'o>> {
    let exact = object.members().find(|member| member.name == Some(name));
    exact.or_else(|| {
        let names = object.members().filter_map(|member| member.name);
        object
            .members()
            .nth(position(names.map(str::as_bytes), name)?)
    })
}

fn scalar_of(node: Node<'_>) -> Result<Value, String> {
    if node.is_array() || node.is_object() {
        return Err("its key or its value is a list or an object, not text or a number".to_owned());
    }
    Value::deserialize(node.value).map_err(|error| reason(&error))
}

/// A key or a value as text. `null` is empty.
fn text_of(value: Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) if text.trim().len() == text.len() => text,
        Value::String(text) => text.trim().to_owned(),
        other => other.to_string(),
    }
}

/// A key as text. A floating-point number is refused, since it may not print as it was written.
fn key_of(node: Node<'_>) -> Result<Cow<'static, str>, String> {
    let value = scalar_of(node)?;
    if value.is_f64() {
        return Err(
            "its key is a number that has lost its digits; write it as a string".to_owned(),
        );
    }
    Ok(text_of(value).into())
}

impl Selection<'_> {
    /// Adds the entries of a text, and returns whether the path selects anything there.
    fn add_all(
        &mut self,
        path: &Path,
        text: &[u8],
        collector: &mut Collector<'_>,
    ) -> serde_json::Result<bool> {
        let mut has_selected = false;
        path.select(Node::unnamed(serde_json::from_slice(text)?), &mut |node| {
            has_selected = true;
            let name = node.name.filter(|_| self.has_names);
            // An array's items do not get its name as their key, so `$.*` reads
            // `{"eu": ["ann", "bob"]}` as two bare keys.
            if node.is_array() {
                node.each_child(&mut |item| {
                    self.add_one(item, collector);
                    Ok(())
                })?;
            } else {
                self.add_one(Node { name, ..node }, collector);
            }
            if name.is_some() && node.is_repeated {
                collector.remark(Remark::RepeatedName, self.line.unwrap_or(self.entries));
            }
            Ok(())
        })?;
        Ok(has_selected)
    }

    fn add_one(&mut self, node: Node<'_>, collector: &mut Collector<'_>) {
        self.entries = self.entries.saturating_add(1);
        // Messages number a document's entries, and in JSON lines the lines.
        if self.line.is_none() {
            collector.count_entries();
        }
        let number = self.line.unwrap_or(self.entries);
        match self.entry(node) {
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

    /// The key and the value of a node. The node has a name only if names are keys.
    fn entry<'v>(&self, node: Node<'v>) -> Result<Entry<'v>, String> {
        let (format, name) = (self.format, node.name);
        if !node.is_object() {
            return Ok(match name {
                Some(name) => Entry {
                    key: name.into(),
                    value: Some(text_of(scalar_of(node)?)),
                },
                None => Entry {
                    key: key_of(node)?,
                    value: None,
                },
            });
        }
        let object = &Object::deserialize(node.value).map_err(|error| reason(&error))?;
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
            let is_end = |name: &str| are_ends(key_name.as_bytes(), name.as_bytes());
            let end = object
                .members()
                .find(|member| member.name.is_some_and(is_end));
            if let Some(Ok(Value::String(last))) = end.map(scalar_of) {
                key = format!("{key}-{last}").into();
            }
        }
        // Without the member, the key is bare if no rule reads values (`is_only_tested`) and
        // `column` asks for none. Otherwise the value is empty, which leaves the row out.
        let value = match member(object, format.column.as_deref().unwrap_or(&format.name)) {
            Some(value) => Some(text_of(scalar_of(value)?)),
            None if format.is_only_tested && format.column.is_none() => None,
            None => Some("".into()),
        };
        Ok(Entry { key, value })
    }
}

struct Entry<'v> {
    key: Cow<'v, str>,
    /// `None` for a bare key.
    value: Option<String>,
}
