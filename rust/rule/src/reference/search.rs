//! Matches descriptors as envoyproxy/ratelimit does, for rules with the `reference` option. The
//! trees are built with the rule table, and searching them does not allocate.
//!
//! Each entry of a request's descriptor descends one level of its domain's tree. The service joins
//! a key and its value with `_`, so the entry `user=alice` looks for a child named `user_alice`.
//! Each level takes the child named `key_value`, else the first wildcard that matches that text,
//! else the child named `key`. The search never backtracks.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use arrayvec::ArrayVec;

use crate::identity::CounterIdentity;
use crate::key::{Key, KeyHasher};
use crate::limits::MAX_DESCRIPTOR_ENTRIES;
use crate::matches::RuleIdx;
use crate::rule::{Mode, Rule, ValuePattern};

/// The trees of all domains. Node 0 is the root, and its children are the domains.
#[derive(Debug)]
pub(crate) struct Forest {
    nodes: Vec<Node>,
}

#[derive(Debug, Default)]
struct Node {
    /// The rule for a descriptor that ends here. `None` if the node only leads to others.
    rule: Option<RuleIdx>,
    /// The name and node number of every child, wildcards included. Sorted by length and then by
    /// name, so that most comparisons need only the lengths.
    children: Vec<(Box<[u8]>, usize)>,
    /// Grouped by the length of the prefix; each group is sorted by prefix, then as written.
    wildcards: BTreeMap<usize, Vec<Wildcard>>,
}

/// A child whose name has a star. The order of the fields is the sort order within a group.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Wildcard {
    /// The text before the first star.
    prefix: Box<[u8]>,
    /// The child. Nodes are numbered in the order written, so the lowest number wins.
    node: usize,
    /// The text after the first star.
    rest: Box<[u8]>,
}

/// A string in three pieces, so that `key_value` can be compared without concatenating it.
#[derive(Clone, Copy)]
struct Joined<'t>([&'t [u8]; 3]);

impl Joined<'_> {
    fn len(self) -> usize {
        self.0.iter().map(|piece| piece.len()).sum()
    }

    /// Compares `part` with the bytes from `offset` on, of which there must be enough.
    fn compare(self, mut part: &[u8], mut offset: usize) -> Ordering {
        for piece in self.0 {
            let remaining = piece.get(offset..).unwrap_or_default();
            offset = offset.saturating_sub(piece.len());
            let (head, tail) = part.split_at(remaining.len().min(part.len()));
            if !head.is_empty() {
                match head.cmp(&remaining[..head.len()]) {
                    Ordering::Equal => part = tail,
                    order => return order,
                }
            }
        }
        Ordering::Equal
    }
}

impl Wildcard {
    /// Returns the child if `text` matches. The caller has already checked the prefix.
    fn matches(&self, text: Joined<'_>) -> Option<usize> {
        // The text after the last star must end `text`. Each part between two stars is then found
        // at its leftmost position, which leaves the most room for the later parts.
        let mut parts = self.rest.split(|byte| *byte == b'*');
        let suffix = parts.next_back()?;
        let end = text.len().checked_sub(suffix.len())?;
        let mut from = self.prefix.len();
        if from > end || text.compare(suffix, end).is_ne() {
            return None;
        }
        for part in parts {
            let mut starts = from..=end.checked_sub(part.len())?;
            from = starts.find(|at| text.compare(part, *at).is_eq())? + part.len();
        }
        Some(self.node)
    }
}

impl Node {
    fn add(&mut self, name: &[u8], node: usize) {
        self.children.push((name.into(), node));
        if let Some(star) = name.iter().position(|byte| *byte == b'*') {
            self.wildcards.entry(star).or_default().push(Wildcard {
                prefix: name[..star].into(),
                node,
                rest: name[star + 1..].into(),
            });
        }
    }

    fn exact(&self, text: Joined<'_>) -> Option<usize> {
        let len = text.len();
        let found = self
            .children
            .binary_search_by(|(name, _)| name.len().cmp(&len).then_with(|| text.compare(name, 0)));
        let (_, child) = self.children[found.ok()?];
        Some(child)
    }

    /// The child of the first wildcard, as written, that matches.
    fn wildcard(&self, text: Joined<'_>) -> Option<usize> {
        self.wildcards
            .range(..=text.len())
            .filter_map(|(_, group)| first_match(group, text))
            .min()
    }
}

/// The child of the first wildcard that matches, in a group whose prefixes have one length.
fn first_match(group: &[Wildcard], text: Joined<'_>) -> Option<usize> {
    let from = group.partition_point(|wildcard| text.compare(&wildcard.prefix, 0).is_lt());
    group[from..]
        .iter()
        .take_while(|wildcard| text.compare(&wildcard.prefix, 0).is_eq())
        .find_map(|wildcard| wildcard.matches(text))
}

impl Forest {
    /// Indexes the enabled rules that have the `reference` option; `None` if there are none.
    pub(crate) fn new(rules: &[Rule]) -> Option<Self> {
        let mut nodes = vec![Node::default()];
        // The number of each node so far, by its parent and its name.
        let mut known = BTreeMap::new();
        for (rule, index) in rules.iter().zip(0..=RuleIdx::MAX) {
            let Some(entry) = rule.reference else {
                continue;
            };
            if rule.mode == Mode::Disabled {
                continue;
            }
            // Descend by the domain and then by each level's name, adding the nodes that are
            // missing.
            let mut current = 0;
            for name in std::iter::once(rule.domain.clone().into_bytes()).chain(entry.path(rule)) {
                current = *known
                    .entry((current, name))
                    .or_insert_with_key(|(_, name)| {
                        let child = nodes.len();
                        nodes[current].add(name, child);
                        nodes.push(Node::default());
                        child
                    });
            }
            // If two rules have the same path, the first wins.
            nodes[current].rule.get_or_insert(index);
        }
        for node in &mut nodes {
            node.children
                .sort_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
            for group in node.wildcards.values_mut() {
                group.sort();
            }
        }
        (nodes.len() > 1).then_some(Forest { nodes })
    }

    /// The rule at the node to which a descriptor's entries lead, if any.
    // spec: rule-24
    pub(crate) fn find(&self, domain: &[u8], entries: &[(&[u8], &[u8])]) -> Option<RuleIdx> {
        let root = &self.nodes[0];
        let mut node = &self.nodes[root.exact(Joined([domain, b"", b""]))?];
        for (key, value) in entries {
            let text = Joined([key, b"_", value]);
            let child = node
                .exact(text)
                .or_else(|| node.wildcard(text))
                .or_else(|| node.exact(Joined([key, b"", b""])))?;
            node = &self.nodes[child];
        }
        node.rule
    }
}

/// The counter key of entries that led to `rule`. Their keys can differ from the rule's, because
/// the search joins keys and values: the entry `a=b_c` finds the descriptor `a_b=c`.
///
/// `identity` is the hash of what the rule counts, and the function `key` hashes an identity and
/// the values of entries into a counter key.
#[inline(never)]
pub(crate) fn counter_key<'e>(
    rule: &'e Rule,
    identity: &CounterIdentity,
    entries: &[(&'e [u8], &'e [u8])],
    key: impl Fn(&CounterIdentity, &[(&'e [u8], &'e [u8])]) -> Key,
) -> Key {
    let levels = rule.descriptors.iter().zip(entries);
    if levels.clone().all(|(level, (key, _))| level.key == *key) {
        return key(identity, entries);
    }
    let mut identity = *identity;
    let mut renamed = ArrayVec::<_, MAX_DESCRIPTOR_ENTRIES>::new();
    for (level, &(key, mut value)) in levels.take(MAX_DESCRIPTOR_ENTRIES) {
        match &level.value {
            ValuePattern::Exact(exact) if !exact.contains(&b'*') && !level.key.contains(&b'*') => {
                // The entry spells the same composite key, so it shares the rule's own counter.
                value = exact;
            }
            _ if level.key == key => {}
            _ => {
                // Keys are normally covered by the identity. This key is not the rule's, so it is
                // mixed into the identity to give it counters of its own.
                // A counter key has 12 bytes, which replace the first 12 of the identity's 16.
                let mixed = KeyHasher::new([0; 16]).key(&identity, &[(b"", key)], 0);
                identity.0[..12].copy_from_slice(&mixed.to_bytes());
            }
        }
        renamed.push((&level.key[..], value));
    }
    key(&identity, &renamed)
}
