//! Parses TOML into the nodes that [`crate::policy::MapReader`] reads.
//!
//! The nodes are those of the YAML parser, so one reader serves both formats. `registry` uses this
//! module for a container registry's configuration.
//!
//! Every node has a position, and all syntax errors are reported together. Scalars stay text, so
//! decimals are not rounded; the code that reads a key decides its type.

use ::toml::de::{DeTable, DeValue};

use super::error::PolicyError;
use super::reader::Problems;
use super::yaml::{Entry, Node, Pos, Value, saturate, to_index};
use crate::limits::{MAX_DOCUMENT_BYTES, MAX_DOCUMENT_NODES};

/// Maximum tokens in a document: two per node, since a value comes with at least one separator.
const MAX_TOKENS: usize = 2 * MAX_DOCUMENT_NODES;
/// Character counts are stored at every multiple of this many bytes, so that finding a column does
/// not rescan a long line.
const BLOCK_BYTES: usize = 64;

/// Parses one document.
///
/// # Errors
/// Every syntax error with its position, or a single error if the document is too large.
// spec: attr-11
pub fn parse(file: &str, text: &str) -> Result<Node, Vec<PolicyError>> {
    let problems = Problems::new(file);
    let index = LineIndex::of(text);
    if text.len() > MAX_DOCUMENT_BYTES {
        let message = format!(
            "the file has {} bytes, more than the maximum of {MAX_DOCUMENT_BYTES}; split it",
            text.len()
        );
        problems.at(index.at(0), "", message);
        return Err(problems.into_errors());
    }
    // The parser keeps every token in memory, so the tokens are counted first, without being kept.
    if let Some(excess) = toml_parser::Source::new(text).lex().nth(MAX_TOKENS) {
        let message =
            format!("more than {MAX_DOCUMENT_NODES} values with their separators; split the file");
        problems.at(index.at(excess.span().start()), "", message);
        return Err(problems.into_errors());
    }
    let (root, errors) = DeTable::parse_recoverable(text);
    for error in errors {
        let at = error.span().map_or(0, |span| span.start);
        let rest = text.get(at..).unwrap_or_default();
        let hint = if rest.starts_with('\u{a0}') {
            "; this is a no-break space (U+00A0): use a plain space"
        } else {
            ""
        };
        let message = format!("this is not TOML: {}{hint}", error.message());
        problems.at(index.at(at), "", message);
    }
    if !problems.is_empty() {
        return Err(problems.into_errors());
    }
    Ok(Node {
        pos: index.at(root.span().start),
        value: Value::Map(table(root.get_ref(), &index)),
    })
}

/// Whether the value at `pos` is a quoted string. A node does not record that, so this reads the
/// document's `text` again. `registry` uses it to reject a number or a boolean in quotes.
pub fn is_quoted(text: &str, pos: Pos) -> bool {
    let line = text.split('\n').nth(to_index(pos.line)).unwrap_or("");
    matches!(line.chars().nth(to_index(pos.column)), Some('"' | '\''))
}

/// Converts byte offsets to lines and columns.
struct LineIndex<'t> {
    text: &'t str,
    /// Where each line starts.
    lines: Vec<usize>,
    /// The characters before each block.
    blocks: Vec<usize>,
}

/// Counts the bytes that start a character. The others are `0b10xx_xxxx`, as in `é`, `c3 a9`.
fn characters(utf8: &[u8]) -> usize {
    utf8.iter().filter(|byte| **byte & 0xc0 != 0x80).count()
}

impl<'t> LineIndex<'t> {
    fn of(text: &'t str) -> Self {
        let starts = text.match_indices('\n').map(|(at, _)| at + 1);
        let totals = text.as_bytes().chunks(BLOCK_BYTES).scan(0, |total, block| {
            *total += characters(block);
            Some(*total)
        });
        LineIndex {
            text,
            lines: std::iter::once(0).chain(starts).collect(),
            blocks: std::iter::once(0).chain(totals).collect(),
        }
    }

    fn characters_before(&self, offset: usize) -> usize {
        let offset = offset.min(self.text.len());
        let block = offset / BLOCK_BYTES;
        self.blocks[block] + characters(&self.text.as_bytes()[block * BLOCK_BYTES..offset])
    }

    fn at(&self, offset: usize) -> Pos {
        let line = self.lines.partition_point(|start| *start <= offset);
        let start = self.lines.get(line.saturating_sub(1)).copied();
        let before = self.characters_before(offset) - self.characters_before(start.unwrap_or(0));
        Pos {
            line: saturate(line),
            column: saturate(before + 1),
        }
    }
}

/// Converts a table, with its entries in the order written. The parser bounds the depth of a
/// document, and so this recursion.
fn table(table: &DeTable<'_>, index: &LineIndex<'_>) -> Vec<Entry> {
    let entries = table.iter().map(|(key, value)| Entry {
        key: key.get_ref().clone().into_owned(),
        pos: index.at(key.span().start),
        value: node(value.get_ref(), index.at(value.span().start), index),
    });
    let mut entries: Vec<Entry> = entries.collect();
    entries.sort_by_key(|entry| entry.pos);
    entries
}

fn node(value: &DeValue<'_>, pos: Pos, index: &LineIndex<'_>) -> Node {
    let value = match value {
        DeValue::String(text) => Value::Text(text.clone().into_owned()),
        DeValue::Float(number) => Value::Text(number.as_str().to_owned()),
        DeValue::Boolean(boolean) => Value::Text(boolean.to_string()),
        DeValue::Datetime(time) => Value::Text(time.to_string()),
        DeValue::Integer(number) => {
            // Integers become decimal text, so `0x1F` is `31`. An integer that is too large is left
            // for the code that reads its key to reject.
            let whole = i128::from_str_radix(number.as_str(), number.radix());
            Value::Text(whole.map_or_else(|_| number.to_string(), |whole| whole.to_string()))
        }
        DeValue::Array(items) => {
            let items = items.iter();
            let nodes = items.map(|item| {
                let pos = index.at(item.span().start);
                node(item.get_ref(), pos, index)
            });
            Value::List(nodes.collect())
        }
        DeValue::Table(inner) => Value::Map(table(inner, index)),
    };
    Node { pos, value }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn values_are_text_with_positions() {
        let text = "a = 1_000\n# é\n[b.c]\nd = 0.50 # x\ne = ['é', \"y\"]\nf = true\ng = 0x1F\n\
                    h = 5e-1\ni = -1\n[[b.l]]\nz = 1979-05-27\n";
        let root = parse("f.toml", text).unwrap();
        let b = root.get("b").unwrap();
        let place = |n: &Node| (n.pos.line, n.pos.column);
        let c = b.get("c").unwrap();
        let text = |key: &str| c.get(key).unwrap().as_text().unwrap();
        assert_eq!(root.get("a").unwrap().as_text(), Some("1000"));
        assert_eq!(
            (text("d"), text("f"), text("g"), text("h")),
            ("0.50", "true", "31", "5e-1")
        );
        assert_eq!(text("i"), "-1");
        assert_eq!(place(c.get("d").unwrap()), (4, 5));
        let list = c.get("e").unwrap().as_list().unwrap();
        assert_eq!(
            (list[0].as_text(), list[1].as_text()),
            (Some("é"), Some("y"))
        );
        assert_eq!(place(&list[1]), (5, 11));
        assert_eq!(b.get("l").unwrap().as_list().unwrap().len(), 1);
    }

    #[test]
    fn columns_count_characters_along_a_long_line() {
        let text = format!("# é\na = [{}]", "'é€',".repeat(1_000));
        let root = parse("f.toml", &text).unwrap();
        let items = root.get("a").unwrap().as_list().unwrap();
        let columns = items.iter().map(|item| item.pos.column);
        assert!(columns.eq((0..1_000).map(|n| 6 + 5 * n)));
    }

    #[test]
    fn too_many_values_are_refused_before_they_are_parsed() {
        let text = format!("\na = [{}]", "1,".repeat(MAX_DOCUMENT_NODES));
        let error = parse("f.toml", &text).unwrap_err().remove(0).to_string();
        assert!(error.starts_with("f.toml:2:") && error.contains("more than 4000000 values"));
    }

    #[test]
    fn quoted_strings_are_distinguished_from_numbers() {
        let text = "# é\na = 'é'\nb = 5\nc = [\"x\", 1]\nd = '''\nx'''\n";
        let root = parse("f.toml", text).unwrap();
        let quoted = |node: &Node| is_quoted(text, node.pos);
        assert!(quoted(root.get("a").unwrap()) && quoted(root.get("d").unwrap()));
        assert!(!quoted(root.get("b").unwrap()) && !quoted(root.get("c").unwrap()));
        let items = root.get("c").unwrap().as_list().unwrap();
        assert!(quoted(&items[0]) && !quoted(&items[1]));
    }

    #[test]
    fn errors_have_positions_and_are_reported_together() {
        let errors = parse("f.toml", "a = 1\na = 2\nb = \n[c\n").unwrap_err();
        let lines: Vec<u32> = errors.iter().map(|error| error.place.line).collect();
        assert!(
            lines.contains(&2) && lines.contains(&3) && lines.contains(&4),
            "{errors:#?}"
        );
        assert!(
            errors[0]
                .to_string()
                .starts_with("f.toml:2:1: this is not TOML: ")
        );
        let long = " ".repeat(MAX_DOCUMENT_BYTES + 1);
        assert_eq!(parse("f.toml", &long).unwrap_err().len(), 1);
        let deep = format!("a = {}1{}", "[".repeat(100_000), "]".repeat(100_000));
        assert!(parse("f.toml", &deep).is_err());
    }

    proptest! {
        #[test]
        fn any_text_gives_a_document_or_errors(text in "[a-c=\\[\\]{}\"'.0-9 ,\n#é]{0,60}") {
            match parse("f.toml", &text) {
                Ok(root) => prop_assert!(root.as_map().is_some()),
                Err(errors) => prop_assert!(!errors.is_empty()),
            }
        }
    }
}
