//! Applies a JSONPath to a text, without parsing more of it than the path needs.
//!
//! The JSONPath library works on parsed values. It is therefore given one segment of the path at a
//! time, with one child or with the positions of an array.

use serde::Deserialize as _;
use serde::de::Error as _;
use serde_json::value::to_raw_value;
use serde_json::{Error, Result, Value};
use serde_json_path::JsonPath;

use super::nodes::Node;

const BYTES_MAX: usize = 1_024;
/// The library's parser recurses for each level of brackets, and its time doubles with some.
const NESTING_MAX: usize = 8;
/// How deep `..` searches. It is serde_json's limit for a parsed value.
const DEPTH_MAX: usize = 128;

/// The setting `entries`.
pub(crate) struct Path {
    segments: Vec<Segment>,
    /// The whole path, if some segment cannot judge a child by itself.
    whole: Option<JsonPath>,
}

struct Segment {
    /// The segment without its `..`, as a path of its own.
    selectors: JsonPath,
    kind: Kind,
    /// Whether it is written with `..`, and so applies at every depth.
    is_descendant: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Wildcard,
    /// It reads a child's value.
    Filter,
    /// It reads only names and positions.
    Places,
}

/// The deepest nesting of brackets and parentheses outside quotes.
fn nesting_of(path: &str) -> usize {
    let (mut depth, mut deepest) = (0_usize, 0);
    for (_, byte) in unquoted(path) {
        match byte {
            b'(' | b'[' => depth += 1,
            b')' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

/// The bytes outside quotes, with their positions.
fn unquoted(path: &str) -> impl Iterator<Item = (usize, u8)> {
    let (mut quote, mut is_escaped) = (None, false);
    path.bytes().enumerate().filter(move |&(_, byte)| {
        match quote {
            None if matches!(byte, b'\'' | b'"') => quote = Some(byte),
            None => return true,
            Some(open) if byte == open && !is_escaped => quote = None,
            Some(_) => is_escaped = byte == b'\\' && !is_escaped,
        }
        false
    })
}

impl Path {
    /// # Errors
    /// What is wrong with it, as a sentence about "it".
    pub(crate) fn parse(written: &str) -> std::result::Result<Self, String> {
        if written.len() > BYTES_MAX {
            return Err(format!("it is longer than {BYTES_MAX} bytes"));
        }
        if nesting_of(written) > NESTING_MAX {
            return Err(format!("it nests more than {NESTING_MAX} brackets"));
        }
        let whole = JsonPath::parse(written).map_err(|error| {
            format!(
                "it is no JSONPath from character {}; write one like $.prefixes[*].ip_prefix",
                error.position() + 1
            )
        })?;
        // A dot or a bracket starts a segment if the text before it is a complete path.
        let mut starts = Vec::from_iter(
            written
                .match_indices(['.', '['])
                .map(|(at, _)| at)
                .filter(|at| JsonPath::parse(written[..*at].trim_end()).is_ok()),
        );
        starts.push(written.len());
        let texts = Vec::from_iter(starts.array_windows().map(|&[from, to]| &written[from..to]));
        let segments = texts.iter().map(|text| Segment::parse(text.trim_end()));
        Ok(Path {
            segments: segments
                .collect::<Option<_>>()
                .ok_or("it has a segment that cannot be read by itself")?,
            whole: texts
                .iter()
                .any(|text| needs_siblings(text))
                .then_some(whole),
        })
    }

    /// Whether the last segment is `*`, `[*]` or `[?...]`.
    pub(super) fn ends_in_wildcard_or_filter(&self) -> bool {
        self.segments
            .last()
            .is_some_and(|last| last.kind != Kind::Places)
    }

    /// Visits the nodes that the path selects.
    pub(super) fn select(
        &self,
        root: Node<'_>,
        visit: &mut dyn FnMut(Node<'_>) -> Result<()>,
    ) -> Result<()> {
        let Some(whole) = &self.whole else {
            return follow(&self.segments, root, 0, visit);
        };
        for found in whole.query_located(&Value::deserialize(root.value)?) {
            visit(Node {
                name: found.location().last().and_then(|last| last.as_name()),
                ..Node::unnamed(&to_raw_value(found.node())?)
            })?;
        }
        Ok(())
    }
}

/// Whether a segment has a filter that refers to the root, or that stands beside another selector.
fn needs_siblings(segment: &str) -> bool {
    let has = |wanted: u8| unquoted(segment).any(|(_, byte)| byte == wanted);
    let ends_selector = |at: usize| JsonPath::parse(&format!("${}]", &segment[..at])).is_ok();
    has(b'$') || has(b'?') && unquoted(segment).any(|(at, byte)| byte == b',' && ends_selector(at))
}

impl Segment {
    fn parse(text: &str) -> Option<Self> {
        let bare = text.trim_start_matches('.');
        let dot = if bare.starts_with('[') { "" } else { "." };
        let selectors = bare.trim_matches(['[', ']']).trim();
        Some(Segment {
            selectors: JsonPath::parse(&format!("${dot}{bare}")).ok()?,
            kind: match selectors.as_bytes() {
                b"*" => Kind::Wildcard,
                [b'?', ..] => Kind::Filter,
                _ => Kind::Places,
            },
            is_descendant: text.starts_with(".."),
        })
    }

    /// Visits the children that it selects.
    fn select(&self, node: Node<'_>, visit: &mut dyn FnMut(Node<'_>) -> Result<()>) -> Result<()> {
        let places = self.places_in(node)?;
        let mut place = 0..;
        node.each_child(&mut |child| {
            let selects = |parent: Value| !self.selectors.query(&parent).is_empty();
            let is_selected = match (self.kind, child.name) {
                (Kind::Wildcard, _) => true,
                (Kind::Filter, _) => selects(vec![Value::deserialize(child.value)?].into()),
                (Kind::Places, Some(name)) => selects(Value::from_iter([(name, ())])),
                (Kind::Places, None) => place
                    .next()
                    .is_some_and(|at| places.binary_search(&at).is_ok()),
            };
            if is_selected { visit(child) } else { Ok(()) }
        })
    }

    /// The sorted positions that it selects in an array. They may count from the end.
    fn places_in(&self, node: Node<'_>) -> Result<Vec<u64>> {
        if self.kind != Kind::Places || !node.is_array() {
            return Ok(Vec::new());
        }
        let length = Vec::<serde::de::IgnoredAny>::deserialize(node.value)?.len();
        let all = Value::from_iter(0..length);
        let mut places = Vec::from_iter(
            self.selectors
                .query(&all)
                .into_iter()
                .filter_map(Value::as_u64),
        );
        places.sort_unstable();
        Ok(places)
    }
}

fn follow(
    segments: &[Segment],
    node: Node<'_>,
    depth: usize,
    visit: &mut dyn FnMut(Node<'_>) -> Result<()>,
) -> Result<()> {
    let Some((first, rest)) = segments.split_first() else {
        return visit(node);
    };
    if depth > DEPTH_MAX {
        return Err(Error::custom("recursion limit exceeded"));
    }
    first.select(node, &mut |child| follow(rest, child, depth + 1, visit))?;
    if first.is_descendant {
        node.each_child(&mut |child| follow(segments, child, depth + 1, visit))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_selects_what_the_library_selects_in_the_parsed_document() {
        let text = r#"{"on": "b", "a.b": {"c[": [1, 2, 3, 4]}, "why?": 5, "$": 6, "it's": [[7], 8],
            "rows": [{"id": "a", "n": 1, "in": {"id": "c"}}, {"id": "b", "n": 2}, 9, [10]]}"#;
        let document: Value = serde_json::from_str(text).unwrap();
        for written in [
            "$",
            "$.rows",
            "$.*",
            "$[ * ]",
            "$.rows[*].id",
            "$.rows[*]['id','n']",
            "$..id",
            "$..*",
            "$..[0]",
            "$['a.b']['c['][1:3]",
            "$['a.b'].*[-1]",
            "$['why?','$']",
            r"$['it\'s'][0][0]",
            "$.rows[?@.n > 1].id",
            "$..[?@.id == 'c']",
            "$.rows[?@.id == $.on]",
            "$.rows[?@.n == 2, 2]",
            "$.rows[0, ?@.n == 2]",
            "$.rows[?@.n == 1 && (@.id != 'x,y')].in",
            "$[?@ == 5]",
            "$.rows[?@['in']]",
        ] {
            let mut found = Vec::new();
            let root = Node::unnamed(serde_json::from_str(text).unwrap());
            let mut visit = |node: Node<'_>| {
                found.push(Value::deserialize(node.value)?.to_string());
                Ok(())
            };
            Path::parse(written)
                .unwrap()
                .select(root, &mut visit)
                .unwrap();
            let expected = JsonPath::parse(written).unwrap().query(&document);
            let mut expected = Vec::from_iter(expected.iter().map(|node| node.to_string()));
            found.sort();
            expected.sort();
            assert!(!expected.is_empty(), "{written}");
            assert_eq!(found, expected, "{written}");
        }
    }

    #[test]
    fn a_path_or_a_document_past_a_limit_is_refused() {
        let nested = |depth| format!("$[?{}@.a{}]", "(".repeat(depth), ")".repeat(depth));
        assert!(Path::parse(&nested(7)).is_ok());
        assert!(Path::parse(&format!("$['{}']", "(".repeat(20))).is_ok());
        for (written, why) in [(nested(8), "nests"), (nested(5_000), "longer")] {
            assert!(Path::parse(&written).err().unwrap().contains(why));
        }
        let deep = "[".repeat(10_000) + &"]".repeat(10_000);
        let root = Node::unnamed(serde_json::from_str(&deep).unwrap());
        let outcome = Path::parse("$..id").unwrap().select(root, &mut |_| Ok(()));
        assert!(outcome.unwrap_err().to_string().contains("recursion"));
    }
}
