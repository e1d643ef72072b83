//! Parses a YAML document into a tree of [`Node`]s with line and column positions. Scalars stay
//! text; the code that reads a key decides its type.
//!
//! Bad input gives an error with a position and never panics. The bounds are in [`crate::limits`].
//! They cover aliases and merge keys, which are expanded into copies and could otherwise fill the
//! memory.
//!
//! A byte-order mark, CRLF line endings and empty documents (a trailing `---`) are accepted.
//! Duplicate keys, a second document that is not empty, keys that are not scalars, and tags outside
//! YAML's core schema are rejected.
// defines: rule-18

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use granit_parser::{Event, Options, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};

use super::error::PolicyError;
use crate::error::Place;
use crate::limits::{
    ALIAS_BYTES_PER_NODE, ALIAS_NODES_PER_NODE, MAX_ALIAS_BYTES, MAX_ALIAS_NODES,
    MAX_DOCUMENT_BYTES, MAX_DOCUMENT_DEPTH, MAX_DOCUMENT_NODES,
};

pub use crate::scalar::nearest;

/// A position in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pos {
    /// Line, from 1.
    pub line: u32,
    /// Column in characters, from 1.
    pub column: u32,
}

/// A value and where it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Where the value starts. For an alias, this is the alias and not its anchor.
    pub pos: Pos,
    /// The value.
    pub value: Value,
}

/// A YAML value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// An empty value, `~` or `null`.
    Null,
    /// Any other scalar, untyped: `10`, `true` and `"10"` are all text.
    Text(String),
    /// A sequence.
    List(Vec<Node>),
    /// A mapping, in the order written, keys unique.
    Map(Vec<Entry>),
}

/// One key of a mapping with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// Where the key was written.
    pub pos: Pos,
    /// The value.
    pub value: Node,
}

impl Node {
    /// What the node is, for messages.
    pub fn kind(&self) -> &'static str {
        match self.value {
            Value::Null => "nothing",
            Value::Text(_) => "a single value",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }

    /// The text of a scalar.
    pub fn as_text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The items of a sequence.
    pub fn as_list(&self) -> Option<&[Node]> {
        match &self.value {
            Value::List(items) => Some(items),
            _ => None,
        }
    }

    /// The entries of a mapping.
    pub fn as_map(&self) -> Option<&[Entry]> {
        match &self.value {
            Value::Map(entries) => Some(entries),
            _ => None,
        }
    }

    /// The value of a key of a mapping.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.as_map()?
            .iter()
            .find(|entry| entry.key == key)
            .map(|entry| &entry.value)
    }

    pub(super) fn is_null(&self) -> bool {
        self.value == Value::Null
    }

    /// Nodes and text bytes of this node and everything below it.
    fn size(&self) -> Size {
        let own = Size { nodes: 1, bytes: 0 };
        match &self.value {
            Value::Null => own,
            Value::Text(text) => Size {
                nodes: 1,
                bytes: text.len(),
            },
            Value::List(items) => items.iter().map(Node::size).fold(own, Size::plus),
            Value::Map(entries) => entries
                .iter()
                .map(|e| {
                    e.value.size().plus(Size {
                        nodes: 1,
                        bytes: e.key.len(),
                    })
                })
                .fold(own, Size::plus),
        }
    }
}

/// What a copy of a node costs: its number of nodes, and the bytes of its keys and scalars.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    nodes: usize,
    bytes: usize,
}

impl Size {
    fn plus(self, other: Size) -> Size {
        Size {
            nodes: self.nodes.saturating_add(other.nodes),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

/// Parses the bytes of a file.
///
/// # Errors
/// As for [`parse`], or the position of the first byte that is not UTF-8.
pub fn parse_bytes(file: &str, bytes: &[u8]) -> Result<Node, Vec<PolicyError>> {
    parse(file, utf8(file, bytes)?)
}

/// The first document of a file.
pub(crate) struct Document {
    pub(crate) root: Node,
    /// The scalars that are written as strings: in quotes, as a block or with a tag. Nodes have no
    /// types, so the reader of envoyproxy/ratelimit files needs this to tell `"1"` from `1` in
    /// `metadata`.
    pub(crate) quoted: BTreeSet<Pos>,
    /// Where another document starts.
    pub(crate) next: Option<Pos>,
}

/// As [`parse_bytes`], but stops at a second document instead of rejecting it, for files of
/// envoyproxy/ratelimit.
pub(crate) fn parse_first(file: &str, bytes: &[u8]) -> Result<Document, Vec<PolicyError>> {
    first_document(file, utf8(file, bytes)?)
}

fn utf8<'b>(file: &str, bytes: &'b [u8]) -> Result<&'b str, Vec<PolicyError>> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text),
        Err(error) => {
            let good = std::str::from_utf8(&bytes[..error.valid_up_to()]).unwrap_or_default();
            let line_start = good.rfind('\n').map_or(0, |at| at + 1);
            let pos = Pos {
                line: saturate(good.bytes().filter(|b| *b == b'\n').count() + 1),
                column: saturate(good[line_start..].chars().count() + 1),
            };
            Err(single_error(
                file,
                pos,
                "the file is not UTF-8 text; save it as UTF-8".to_owned(),
            ))
        }
    }
}

/// Parses one document. An empty document is [`Value::Null`].
///
/// # Errors
/// A single error with its position if the text is not YAML, holds more than one document, repeats
/// a key, has non-scalar keys or custom tags, or exceeds a limit in [`crate::limits`].
pub fn parse(file: &str, text: &str) -> Result<Node, Vec<PolicyError>> {
    let document = first_document(file, text)?;
    let message = "a second document starts here; use one document per file";
    match document.next {
        Some(pos) => Err(single_error(file, pos, message.to_owned())),
        None => Ok(document.root),
    }
}

fn first_document(file: &str, text: &str) -> Result<Document, Vec<PolicyError>> {
    let start = Pos { line: 1, column: 1 };
    if text.len() > MAX_DOCUMENT_BYTES {
        let message = format!(
            "the file has {} bytes, more than the maximum of {MAX_DOCUMENT_BYTES}; split it",
            text.len()
        );
        return Err(single_error(file, start, message));
    }
    let mut options = Options::default();
    options.set_emit_comments(false);
    let mut builder = Builder {
        events: Parser::new_from_str_with_options(text, options),
        anchors: BTreeMap::new(),
        nodes: 0,
        anchored_nodes: 0,
        aliased: Size::default(),
        quoted: BTreeSet::new(),
    };
    builder
        .document()
        .map_err(|ParseError(pos, message)| single_error(file, pos, with_hint(text, pos, message)))
}

/// Adds advice for common mistakes: an unquoted `*`, which YAML reads as an alias, a no-break
/// space, a key without `: `, and wrong indentation.
fn with_hint(text: &str, pos: Pos, message: String) -> String {
    let line = text.lines().nth(to_index(pos.line)).unwrap_or_default();
    if line.chars().nth(to_index(pos.column)) == Some('*') {
        return format!("{message}; write a value that starts with a star in quotes, like \"*\"");
    }
    // The parser may notice a no-break space only some lines later.
    let mut lines = text.lines().take(to_index(pos.line).saturating_add(1));
    if let Some(at) = lines.position(has_misplaced_no_break_space) {
        return format!(
            "{message}; line {} has a no-break space (U+00A0): use a plain space",
            at + 1
        );
    }
    if message.contains("simple key expected") {
        return format!("{message}; write a colon and a space after a key, like rate: 100r/m");
    }
    if message.contains("while parsing a block") {
        return format!("{message}; the keys of one rule or section must start in the same column");
    }
    if message.contains("mapping values are not allowed") {
        return format!(
            "{message}; check this line's indentation, and quote a value that contains \": \""
        );
    }
    message
}

fn has_misplaced_no_break_space(line: &str) -> bool {
    line.contains(":\u{a0}") || line.trim_start_matches([' ', '-']).starts_with('\u{a0}')
}

fn single_error(file: &str, pos: Pos, message: String) -> Vec<PolicyError> {
    vec![PolicyError {
        place: Place::new(file, pos.line, pos.column),
        key: String::new(),
        message,
        suggestion: None,
    }]
}

/// Converts a line or a column, which counts from 1, to an index from 0.
pub(super) fn to_index(n: u32) -> usize {
    usize::try_from(n.saturating_sub(1)).unwrap_or(usize::MAX)
}

pub(super) fn saturate(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

fn pos_of(span: &Span) -> Pos {
    Pos {
        line: saturate(span.start.line()),
        column: saturate(span.start.col().saturating_add(1)),
    }
}

/// An error's position and message.
struct ParseError(Pos, String);

impl From<ScanError> for ParseError {
    fn from(error: ScanError) -> Self {
        let at = error.marker();
        let pos = Pos {
            line: saturate(at.line()),
            column: saturate(at.col().saturating_add(1)),
        };
        ParseError(pos, format!("this is not YAML: {}", error.kind()))
    }
}

/// Builds nodes from the events of the parser.
struct Builder<'i> {
    events: Parser<'i, StrInput<'i>>,
    /// The finished anchored nodes, by the parser's id of the anchor; `None` for a node that is too
    /// large to be repeated.
    anchors: BTreeMap<usize, Option<Node>>,
    nodes: usize,
    /// The number of nodes that `anchors` holds. Nested anchors each keep a copy, so this can
    /// exceed `nodes`, which counts the values written so far.
    anchored_nodes: usize,
    /// What aliases have added so far.
    aliased: Size,
    quoted: BTreeSet<Pos>,
}

impl<'i> Builder<'i> {
    fn next(&mut self) -> Result<(Event<'i>, Span), ParseError> {
        match self.events.next() {
            Some(result) => Ok(result?),
            None => Ok((Event::stream_end(), Span::default())),
        }
    }

    /// Builds the first document that is not empty, and notes where the next one starts.
    fn document(&mut self) -> Result<Document, ParseError> {
        let mut root: Option<Node> = None;
        let next = loop {
            let (event, span) = self.next()?;
            let pos = pos_of(&span);
            match event {
                Event::StreamEnd { .. } => break None,
                Event::StreamStart { .. }
                | Event::DocumentStart { .. }
                | Event::DocumentEnd { .. } => {}
                // Templates and concatenation leave empty documents around the real one.
                Event::Scalar { value, style, .. }
                    if style.is_plain() && matches!(&*value, "" | "~") => {}
                _ if root.is_some() => break Some(pos),
                event => root = Some(self.node(event, pos, 0)?),
            }
        };
        let nothing = Node {
            pos: Pos { line: 1, column: 1 },
            value: Value::Null,
        };
        Ok(Document {
            root: root.unwrap_or(nothing),
            quoted: std::mem::take(&mut self.quoted),
            next,
        })
    }

    /// Builds the node that starts with `event`. The bound on `depth` also bounds the recursion.
    fn node(&mut self, event: Event<'i>, pos: Pos, depth: usize) -> Result<Node, ParseError> {
        self.nodes += 1;
        if self.nodes > MAX_DOCUMENT_NODES {
            return Err(ParseError(
                pos,
                format!("more than {MAX_DOCUMENT_NODES} values; split the file"),
            ));
        }
        if depth > MAX_DOCUMENT_DEPTH {
            return Err(ParseError(
                pos,
                format!("nested deeper than {MAX_DOCUMENT_DEPTH} levels"),
            ));
        }
        let (value, anchor) = match event {
            Event::Alias { anchor_id, .. } => return self.alias(anchor_id, pos),
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                if !style.is_plain() || tag.is_some() {
                    self.quoted.insert(pos);
                }
                (scalar(value, style, tag.as_deref(), pos)?, anchor_id)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                check_tag(tag.as_deref(), "seq", pos)?;
                (self.list(depth)?, anchor_id)
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                check_tag(tag.as_deref(), "map", pos)?;
                (self.map(depth)?, anchor_id)
            }
            _ => return Err(ParseError(pos, "expected a value".into())),
        };
        let node = Node { pos, value };
        // The parser gives the id 0 to a node without an anchor.
        if anchor != 0 {
            self.remember(anchor, &node)?;
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Value, ParseError> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.next()?;
            match event {
                Event::SequenceEnd { .. } => return Ok(Value::List(items)),
                event => items.push(self.node(event, pos_of(&span), depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, ParseError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut seen: BTreeMap<String, Pos> = BTreeMap::new();
        let mut merges: Vec<Node> = Vec::new();
        loop {
            let (event, span) = self.next()?;
            let pos = pos_of(&span);
            let (key, plain) = match event {
                Event::MappingEnd { .. } => break,
                Event::Scalar { value, style, .. } => (value.into_owned(), style.is_plain()),
                _ => return Err(ParseError(pos, "a key must be a single value".into())),
            };
            let (event, span) = self.next()?;
            let value = self.node(event, pos_of(&span), depth + 1)?;
            // A quoted `"<<"` is an ordinary key. Merges wait until the end, so that a written key
            // wins wherever it stands.
            if plain && key == "<<" {
                merges.push(value);
                continue;
            }
            if let Some(first) = seen.insert(key.clone(), pos) {
                let message = format!(
                    "key {key} is already given at {}:{}",
                    first.line, first.column
                );
                return Err(ParseError(pos, message));
            }
            entries.push(Entry { key, pos, value });
        }
        for merge in merges {
            merge_into(&mut entries, &mut seen, merge)?;
        }
        Ok(Value::Map(entries))
    }

    /// Keeps a copy of an anchored node for later aliases. The copies are bounded too.
    fn remember(&mut self, anchor: usize, node: &Node) -> Result<(), ParseError> {
        let size = node.size();
        let fits = size.nodes <= MAX_ALIAS_NODES && size.bytes <= MAX_ALIAS_BYTES;
        if fits {
            self.anchored_nodes += size.nodes;
            if self.anchored_nodes > MAX_DOCUMENT_NODES {
                return Err(ParseError(
                    node.pos,
                    "anchors hold too many values; use fewer".into(),
                ));
            }
        }
        self.anchors.insert(anchor, fits.then(|| node.clone()));
        Ok(())
    }

    /// Expands an alias, unless the aliases so far would exceed their allowance.
    fn alias(&mut self, id: usize, pos: Pos) -> Result<Node, ParseError> {
        // The allowance grows with the document, so every rule of a large file can use aliases.
        let nodes = (self.nodes * ALIAS_NODES_PER_NODE).clamp(MAX_ALIAS_NODES, MAX_DOCUMENT_NODES);
        let bytes = (self.nodes * ALIAS_BYTES_PER_NODE).clamp(MAX_ALIAS_BYTES, MAX_DOCUMENT_BYTES);
        let too_large = || {
            ParseError(
                pos,
                format!(
                    "aliases expand to more than {nodes} values or {bytes} \
                     bytes; write the values out"
                ),
            )
        };
        // An anchor is stored when its node is finished, so a missing one is still being built.
        let target = self
            .anchors
            .get(&id)
            .ok_or_else(|| ParseError(pos, "an alias cannot be used inside its own anchor".into()))?
            .as_ref()
            .ok_or_else(too_large)?;
        if self.quoted.contains(&target.pos) {
            self.quoted.insert(pos);
        }
        self.aliased = self.aliased.plus(target.size());
        if self.aliased.nodes > nodes || self.aliased.bytes > bytes {
            return Err(too_large());
        }
        Ok(Node {
            pos,
            value: target.value.clone(),
        })
    }
}

/// Adds the entries of a merge key, except those that the mapping already has.
fn merge_into(
    entries: &mut Vec<Entry>,
    seen: &mut BTreeMap<String, Pos>,
    merge: Node,
) -> Result<(), ParseError> {
    match merge.value {
        Value::Map(merged) => {
            for entry in merged {
                if !seen.contains_key(&entry.key) {
                    seen.insert(entry.key.clone(), entry.pos);
                    entries.push(entry);
                }
            }
            Ok(())
        }
        Value::List(items) if items.iter().all(|item| item.as_map().is_some()) => items
            .into_iter()
            .try_for_each(|item| merge_into(entries, seen, item)),
        _ => Err(ParseError(
            merge.pos,
            "<< requires a mapping or a list of mappings".into(),
        )),
    }
}

/// Accepts no tag, or the standard tag `core` for this kind of node, such as `!!seq`.
fn check_tag(tag: Option<&Tag>, core: &str, pos: Pos) -> Result<(), ParseError> {
    match tag {
        Some(tag) if tag.core_suffix() != Some(core) => Err(ParseError(
            pos,
            format!("tag {}{} is not supported", tag.handle(), tag.suffix()),
        )),
        _ => Ok(()),
    }
}

/// Converts a scalar. The standard tags are accepted, and only `!!str` has an effect: like quotes,
/// it keeps a word such as `null` as text.
fn scalar(
    text: Cow<'_, str>,
    style: ScalarStyle,
    tag: Option<&Tag>,
    pos: Pos,
) -> Result<Value, ParseError> {
    let core = tag.and_then(Tag::core_suffix);
    if !matches!(core, Some("str" | "int" | "float" | "bool" | "null")) {
        check_tag(tag, "str", pos)?;
    }
    let plain = style.is_plain() && core != Some("str");
    if plain && matches!(text.as_ref(), "" | "~" | "null" | "Null" | "NULL") {
        return Ok(Value::Null);
    }
    Ok(Value::Text(text.into_owned()))
}
