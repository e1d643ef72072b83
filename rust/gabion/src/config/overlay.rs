//! Inserts single settings into a YAML tree, so that settings from outside a file are parsed and
//! checked like the file's own. gabiond's variables and nginx's directives arrive this way.

use gabion_rule::policy::yaml::{Entry, Node, Pos, Value};

/// Sets `key` of `section`, or of the top of the tree if `section` is empty, and creates the
/// section if need be. New nodes get the position of `value`. A section that is no mapping is left
/// for the parser to report.
pub fn put(root: &mut Node, section: &str, key: &str, value: Node) {
    let pos = value.pos;
    let mut map = entries(root, pos);
    if !section.is_empty() {
        map = map.and_then(|top| entries(child(top, section, pos), pos));
    }
    if let Some(map) = map {
        *child(map, key, pos) = value;
    }
}

/// A single value.
pub fn text(text: &str, pos: Pos) -> Node {
    Node {
        pos,
        value: Value::Text(text.to_owned()),
    }
}

/// A list of single values.
pub fn list<'t>(items: impl Iterator<Item = &'t str>, pos: Pos) -> Node {
    Node {
        pos,
        value: Value::List(items.map(|item| text(item, pos)).collect()),
    }
}

/// The entries of a mapping. A null node is first replaced by an empty mapping.
fn entries(node: &mut Node, pos: Pos) -> Option<&mut Vec<Entry>> {
    if node.value == Value::Null {
        *node = Node {
            pos,
            value: Value::Map(Vec::new()),
        };
    }
    match &mut node.value {
        Value::Map(entries) => Some(entries),
        _ => None,
    }
}

/// The value of `key` in a mapping. A missing key is first added, with a null value.
fn child<'m>(map: &'m mut Vec<Entry>, key: &str, pos: Pos) -> &'m mut Node {
    if let Some(at) = map.iter().position(|entry| entry.key == key) {
        return &mut map[at].value;
    }
    let at = map.len();
    map.push(Entry {
        key: key.to_owned(),
        pos,
        value: Node {
            pos,
            value: Value::Null,
        },
    });
    &mut map[at].value
}
