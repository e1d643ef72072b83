//! Finds the rules that match a descriptor, without testing every rule. A `match: all` rule accepts
//! its keys in any order, and a `match: path` rule only in the order written, so each kind has its
//! own index.
//!
//! Rules are grouped by domain and keys, then by *signature*: which positions are exact, any, or a
//! prefix of a given length. For example, `user=ann` and `user=bob` have one signature, and
//! `user=ad*` has another. Within a signature all rules compare the same parts of the values, so
//! they can be sorted by those parts. A query costs one binary search per signature and does not
//! allocate.

use std::cmp::Ordering;

use crate::error::RuleError;
use crate::limits::MAX_SIGNATURES_PER_GROUP;
use crate::matches::RuleIdx;
use crate::rule::{Matching, Mode, Rule, ValuePattern};

/// Which part of a value is compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Shape {
    /// The whole value.
    Exact,
    /// Nothing.
    Any,
    /// This many leading bytes.
    Prefix(usize),
}

impl Shape {
    /// A pattern's shape, and the text that the compared part must equal.
    pub(crate) fn of(pattern: &ValuePattern) -> (Shape, &[u8]) {
        match pattern {
            ValuePattern::Exact(value) => (Shape::Exact, value),
            ValuePattern::Any => (Shape::Any, &[]),
            ValuePattern::Prefix(prefix) if prefix.is_empty() => (Shape::Any, &[]),
            ValuePattern::Prefix(prefix) => (Shape::Prefix(prefix.len()), prefix),
        }
    }

    /// The part of a value that this shape compares; `None` when the value is too short.
    pub(crate) fn part(self, value: &[u8]) -> Option<&[u8]> {
        match self {
            Shape::Exact => Some(value),
            Shape::Any => Some(&[]),
            Shape::Prefix(len) => value.get(..len),
        }
    }
}

/// One string per descriptor entry: sorted by key, or as written for `match: path`.
type Parts = Box<[Box<[u8]>]>;

/// The rules that have one combination of exact, any and prefix patterns over a set of keys, sorted
/// by (parts, index).
#[derive(Debug)]
pub(crate) struct Signature {
    /// How each entry of a descriptor is compared.
    shapes: Box<[Shape]>,
    /// Every shape is [`Shape::Any`], so there is nothing to compare.
    matches_all: bool,
    rules: Vec<RuleIdx>,
    /// The values that each of `rules` requires.
    parts: Vec<Parts>,
}

/// Rules with the same domain and keys. The keys are sorted, except for `match: path`.
#[derive(Debug)]
struct Group {
    /// The [`group_hash`] of its domain and keys.
    hash: u64,
    domain: Box<[u8]>,
    keys: Parts,
    signatures: Vec<Signature>,
}

impl Group {
    /// Builds a group from its sorted rows, of which there is at least one.
    fn new(rows: &[Row<'_>]) -> Self {
        let first = &rows[0];
        Group {
            hash: group_hash(first.domain, first.keys.iter().copied()),
            domain: first.domain.into(),
            keys: to_parts(&first.keys),
            signatures: rows
                .chunk_by(|a, b| a.shapes == b.shapes)
                .map(Signature::new)
                .collect(),
        }
    }
}

fn to_parts(texts: &[&[u8]]) -> Parts {
    texts.iter().map(|text| Box::from(*text)).collect()
}

/// Groups of rules, sorted by hash.
#[derive(Debug)]
pub(crate) struct Index {
    groups: Vec<Group>,
}

impl Index {
    /// Indexes the enabled rules that `select` accepts. They must share one [`Matching`].
    pub(crate) fn new(rules: &[Rule], select: impl Fn(&Rule) -> bool) -> Self {
        let live = rules
            .iter()
            .zip(0..=RuleIdx::MAX)
            .filter(|(rule, _)| select(rule) && rule.mode != Mode::Disabled);
        let mut rows: Vec<Row<'_>> = live.map(|(rule, index)| Row::new(rule, index)).collect();
        rows.sort_by(Row::order);
        let mut groups: Vec<Group> = rows
            .chunk_by(|a, b| a.order_of_groups(b) == Ordering::Equal)
            .map(Group::new)
            .collect();
        groups.sort_by_key(|group| group.hash);
        Self { groups }
    }

    /// The signatures of the group with this domain and these keys; empty if there is none. `keys`
    /// is a function because the keys are read more than once: to hash them, and to rule out a
    /// collision.
    pub(crate) fn signatures<'k, K: Iterator<Item = &'k [u8]>>(
        &self,
        domain: &[u8],
        keys: impl Fn() -> K,
    ) -> &[Signature] {
        let groups = &self.groups;
        let hash = group_hash(domain, keys());
        let start = groups.partition_point(|group| group.hash < hash);
        let mut alike = groups[start..].iter().take_while(|g| g.hash == hash);
        let found = alike.find(|group| {
            order(&group.domain, domain).then_with(|| order_all(&group.keys, keys()))
                == Ordering::Equal
        });
        found.map_or(&[], |group| &group.signatures)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// The indexed rules that match everything `rule` matches, as one sorted list per signature.
    ///
    /// The text of `rule`'s patterns is looked up as if it were a descriptor's values. For
    /// `user=adm*`, the value `adm` finds the rules with `user=ad*` and those that accept any user.
    pub(crate) fn covering<'i>(
        &'i self,
        rule: &'i Rule,
    ) -> impl ExactSizeIterator<Item = &'i [RuleIdx]> {
        // The row is only a query, so its index is unused.
        let row = Row::new(rule, 0);
        let signatures = self.signatures(row.domain, || row.keys.iter().copied());
        signatures.iter().map(move |signature| {
            let mut shapes = signature.shapes.iter().zip(&row.shapes);
            // An exact value cannot cover a wildcard, even if the two have the same text.
            if shapes.any(|(wide, narrow)| *wide == Shape::Exact && *narrow != Shape::Exact) {
                return &[][..];
            }
            signature.matching(|at| row.parts[at])
        })
    }

    /// An error for each group that has too many signatures.
    pub(crate) fn errors(&self) -> impl Iterator<Item = RuleError> + '_ {
        self.groups.iter().filter_map(too_many_signatures)
    }
}

/// A fast hash for finding a group before comparing strings. It needs no secret: only the author of
/// the rules could make groups collide, and that would only slow down lookups.
#[inline(always)]
fn group_hash<'k>(domain: &[u8], keys: impl Iterator<Item = &'k [u8]>) -> u64 {
    keys.fold(mix_text(0, domain), mix_text)
}

/// Mixes in a text's length, then its bytes, eight at a time.
#[inline]
fn mix_text(mut hash: u64, text: &[u8]) -> u64 {
    hash = mix(hash, text.len() as u64);
    let (words, rest) = text.as_chunks::<8>();
    for word in words {
        hash = mix(hash, big_endian(word));
    }
    mix(hash, big_endian(rest))
}

#[inline(always)]
fn mix(hash: u64, word: u64) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    (hash ^ word).wrapping_mul(ODD).rotate_left(29)
}

/// Reads up to eight bytes as a number: `[0x12, 0x34]` is `0x1234`.
#[inline(always)]
fn big_endian(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0, |word, byte| (word << 8) | u64::from(*byte))
}

impl Signature {
    /// Builds a signature from its sorted rows, of which there is at least one.
    fn new(rows: &[Row<'_>]) -> Self {
        let shapes = rows[0].shapes.as_slice();
        Signature {
            shapes: shapes.into(),
            matches_all: shapes.iter().all(|shape| *shape == Shape::Any),
            rules: rows.iter().map(|row| row.index).collect(),
            parts: rows.iter().map(|row| to_parts(&row.parts)).collect(),
        }
    }

    /// The rules that match a descriptor, in ascending order. `value` gives the descriptor's value
    /// at each position.
    pub(crate) fn matching<'v>(&self, value: impl Fn(usize) -> &'v [u8]) -> &[RuleIdx] {
        if self.matches_all {
            return &self.rules;
        }
        // A value that is shorter than a prefix of this signature matches none of its rules.
        for (at, shape) in self.shapes.iter().enumerate() {
            if shape.part(value(at)).is_none() {
                return &[];
            }
        }
        let start = self
            .parts
            .partition_point(|parts| self.compare(parts, &value).is_lt());
        let rest = &self.parts[start..];
        let is_equal = |parts: &Parts| self.compare(parts, &value).is_eq();
        // Usually at most one rule matches, so check the next two before a binary search.
        let near = rest
            .iter()
            .take(2)
            .take_while(|parts| is_equal(parts))
            .count();
        let len = if near < 2 {
            near
        } else {
            rest.partition_point(is_equal)
        };
        &self.rules[start..start + len]
    }

    /// Compares the values that a rule requires with those of a descriptor.
    #[inline]
    fn compare<'v>(&self, parts: &[Box<[u8]>], value: &impl Fn(usize) -> &'v [u8]) -> Ordering {
        for (at, (part, shape)) in parts.iter().zip(&self.shapes).enumerate() {
            let order = order(part, shape.part(value(at)).unwrap_or_default());
            if order != Ordering::Equal {
                return order;
            }
        }
        Ordering::Equal
    }
}

/// Orders by length first, which settles most comparisons; the index needs only some total order.
/// Empty slices skip `memcmp`: reading zero bytes at a dangling address costs some processors 200
/// ns (a masked load whose fault is suppressed).
fn order(a: &[u8], b: &[u8]) -> Ordering {
    a.len().cmp(&b.len()).then_with(|| {
        if a.is_empty() {
            Ordering::Equal
        } else {
            a.cmp(b)
        }
    })
}

/// Compares two lists lexicographically, using [`order`] for the items.
fn order_all<'a, 'b, A: AsRef<[u8]> + 'a>(
    a: impl IntoIterator<Item = &'a A>,
    b: impl IntoIterator<Item = &'b [u8]>,
) -> Ordering {
    let mut a = a.into_iter();
    let mut b = b.into_iter();
    loop {
        match (a.next(), b.next()) {
            (None, None) => return Ordering::Equal,
            (None, Some(_)) => return Ordering::Less,
            (Some(_), None) => return Ordering::Greater,
            (Some(a), Some(b)) => match order(a.as_ref(), b) {
                Ordering::Equal => {}
                other => return other,
            },
        }
    }
}

/// A rule's sort key while the index is built.
struct Row<'r> {
    domain: &'r [u8],
    keys: Vec<&'r [u8]>,
    shapes: Vec<Shape>,
    parts: Vec<&'r [u8]>,
    index: RuleIdx,
}

impl<'r> Row<'r> {
    fn new(rule: &'r Rule, index: RuleIdx) -> Self {
        let mut sorted: Vec<_> = rule.descriptors.iter().collect();
        if rule.matching == Matching::All {
            sorted.sort_by(|a, b| a.key.cmp(&b.key));
        }
        let keys = sorted.iter().map(|d| d.key.as_slice()).collect();
        let (shapes, parts) = sorted.iter().map(|d| Shape::of(&d.value)).unzip();
        Row {
            domain: rule.domain.as_bytes(),
            keys,
            shapes,
            parts,
            index,
        }
    }

    fn order_of_groups(&self, other: &Row<'r>) -> Ordering {
        order(self.domain, other.domain)
            .then_with(|| order_all(&self.keys, other.keys.iter().copied()))
    }

    fn order(&self, other: &Row<'r>) -> Ordering {
        self.order_of_groups(other)
            .then_with(|| self.shapes.cmp(&other.shapes))
            .then_with(|| order_all(&self.parts, other.parts.iter().copied()))
            .then_with(|| self.index.cmp(&other.index))
    }
}

fn too_many_signatures(group: &Group) -> Option<RuleError> {
    let count = group.signatures.len();
    if count <= MAX_SIGNATURES_PER_GROUP {
        return None;
    }
    Some(RuleError::TooManySignatures {
        domain: String::from_utf8_lossy(&group.domain).into_owned(),
        keys: group
            .keys
            .iter()
            .map(|k| String::from_utf8_lossy(k))
            .collect::<Vec<_>>()
            .join(", "),
        count,
        most: MAX_SIGNATURES_PER_GROUP,
    })
}
