//! Finds the rules whose text is a value, or starts it, in one pass over that value.

use super::Candidates;
use crate::matches::RuleIdx;

/// A text that a rule requires of a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Text {
    pub(super) bytes: Vec<u8>,
    /// Whether it is the whole value, and not only its start.
    pub(super) is_whole: bool,
}

/// A radix tree. Each node stands for the labels from the root to itself. The root comes first, and
/// the children of a node are adjacent.
#[derive(Debug)]
pub(super) struct Trie(Box<[Node]>);

#[derive(Debug, Default)]
struct Node {
    label: Box<[u8]>,
    /// The rules for every value that starts with this node's text.
    of_start: Box<[RuleIdx]>,
    /// The rules for that text alone.
    of_whole: Box<[RuleIdx]>,
    /// The first byte of each child's label.
    branches: Box<[u8]>,
    first_child: usize,
}

impl Trie {
    pub(super) fn new(mut entries: Vec<(Text, RuleIdx)>) -> Trie {
        entries.sort_unstable();
        let mut nodes = Vec::new();
        // For each node, its entries and the length of its parent's text.
        let mut pending = vec![(&entries[..], 0)];
        while let Some(&(group, start)) = pending.get(nodes.len()) {
            let (Some((first, _)), Some((last, _))) = (group.first(), group.last()) else {
                nodes.push(Node::default());
                continue;
            };
            // The entries are sorted, so all share what the first shares with the last.
            let pairs = first.bytes.iter().zip(&last.bytes);
            let end = pairs.take_while(|(a, b)| a == b).count();
            let (own, longer) =
                group.split_at(group.partition_point(|(text, _)| text.bytes.len() == end));
            let rules = |is_whole| {
                let entries = own.iter().filter(|(text, _)| text.is_whole == is_whole);
                entries.map(|(_, rule)| *rule).collect()
            };
            let children = longer.chunk_by(|(a, _), (b, _)| a.bytes[end] == b.bytes[end]);
            nodes.push(Node {
                label: first.bytes[start..end].into(),
                of_start: rules(false),
                of_whole: rules(true),
                branches: children.clone().map(|all| all[0].0.bytes[end]).collect(),
                first_child: pending.len(),
            });
            pending.extend(children.map(|child| (child, end)));
        }
        Trie(nodes.into())
    }

    /// Adds the rules for a value, each of whose bytes is read through `fold`. Its first
    /// `whole_length` bytes count as the whole value.
    #[inline(always)]
    pub(super) fn find(
        &self,
        value: &[u8],
        whole_length: usize,
        fold: impl Fn(&u8) -> u8,
        found: &mut Candidates,
    ) {
        let mut node = &self.0[0];
        let mut at = 0;
        loop {
            for byte in &node.label {
                if value.get(at).map(&fold) != Some(*byte) {
                    return;
                }
                at += 1;
            }
            found.add(&node.of_start);
            if at == whole_length {
                found.add(&node.of_whole);
            }
            let next = value.get(at).map(&fold);
            let Some(child) = node.branches.iter().position(|byte| Some(*byte) == next) else {
                return;
            };
            node = &self.0[node.first_child + child];
        }
    }
}
