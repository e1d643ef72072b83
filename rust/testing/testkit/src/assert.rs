//! Assertions on logs, pages and JSON that print their subject when they fail.

use serde_json::Value;

/// Assertions on anything that prints as text.
pub trait AssertText: std::fmt::Display {
    /// Asserts that the text contains `part`.
    #[track_caller]
    fn assert_contains(&self, part: &str) {
        assert!(self.to_string().contains(part), "no `{part}` in:\n{self}");
    }

    /// Asserts that the text contains every part.
    #[track_caller]
    fn assert_contains_all(&self, parts: &[&str]) {
        for part in parts {
            self.assert_contains(part);
        }
    }

    /// Asserts space-separated `path/to/field=value` pairs of JSON. Bare words are strings.
    #[track_caller]
    fn assert_fields(&self, fields: &str) {
        let json: Value = self.to_string().parse().expect("JSON");
        for field in fields.split(' ') {
            let (path, text) = field.split_once('=').expect("path=value");
            let value = text.parse().unwrap_or_else(|_| Value::from(text));
            let found = json.pointer(&format!("/{path}"));
            assert_eq!(found, Some(&value), "{path} in {json}");
        }
    }
}

impl<T: std::fmt::Display + ?Sized> AssertText for T {}
