//! Splits a line of JSON into fields. Values are slices of the line, and are unescaped later.
//!
//! A nested field's name starts with its parent's, so `{"request": {"remote_ip": ...}}` gives the
//! field `request.remote_ip`.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::attributes::{Attributes, significant};
use super::wrapper::is_json_wrapper;
use crate::replay::limits::JSON_DEPTH;

type Object<'l> = BTreeMap<&'l str, &'l RawValue>;

/// Fills `fields`, unless the line is something other than a request.
pub(super) fn split<'l>(
    line: &'l str,
    attributes: &Attributes,
    fields: &mut [&'l [u8]],
) -> Option<()> {
    let object: Object = serde_json::from_str(line).ok()?;
    let logger = object.get("logger").map_or("", |name| name.get());
    // A wrapper, such as Docker's, holds the real line in one of its fields. The caller unwraps it
    // and tries again.
    if is_json_wrapper(|key| object.contains_key(key)) || repeats_requests(logger.trim_matches('"'))
    {
        return None;
    }
    fill(&object, &mut Vec::new(), 1, attributes, fields);
    (attributes.has_any(fields) || !is_message(&object)).then_some(())
}

/// Whether an object is a program's own message, which Caddy and Traefik write to the same stream
/// as requests.
fn is_message(object: &Object<'_>) -> bool {
    let of_requests = ["request", "RequestMethod", "method", "status", "path"];
    object.contains_key("level")
        && (object.contains_key("msg") || object.contains_key("message"))
        && !of_requests.iter().any(|key| object.contains_key(key))
}

/// Caddy's other HTTP loggers repeat the requests that failed.
fn repeats_requests(logger: &str) -> bool {
    logger.starts_with("http.log.error") || logger.starts_with("http.handlers.")
}

/// Fills `fields` from an object and those nested in it. `name` is the name of the object itself.
fn fill<'l>(
    object: &Object<'l>,
    name: &mut Vec<u8>,
    depth: usize,
    attributes: &Attributes,
    fields: &mut [&'l [u8]],
) {
    let parent = name.len();
    for (key, value) in object {
        name.truncate(parent);
        name.extend(significant(key));
        let value = value.get();
        if value.starts_with('{') && depth < JSON_DEPTH {
            if let Ok(nested) = serde_json::from_str(value) {
                fill(&nested, name, depth + 1, attributes, fields);
            }
        } else if let Some(index) = attributes.index_of(name)
            && value != "null"
        {
            fields[index] = text(value);
        }
    }
}

/// A value without its quotes. Caddy logs a header as a list of its lines. The last is taken, since
/// that is the one that a proxy has added.
fn text(mut value: &str) -> &[u8] {
    if value.starts_with("[\"") {
        let list: Vec<&RawValue> = serde_json::from_str(value).unwrap_or_default();
        if let Some(&last) = list.last() {
            value = last.get();
        }
    }
    match value.as_bytes() {
        [b'"', text @ .., b'"'] | text => text,
    }
}
