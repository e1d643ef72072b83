//! Interns origins: maps each (node id, incarnation) to a 16-bit index and back. spec: link-13
//!
//! An origin's name has 16 bytes, so the store keeps this index beside each count instead. An index
//! is reused only when no epoch group holds the origin's counts. Incarnations of one node are
//! separate origins, and none supersedes another.

use std::collections::BTreeMap;

use gabion_wire::Origin;

/// Index of an origin in [`Origins`].
pub(crate) type OriginIdx = u16;
/// An index that no origin gets. It marks an empty place among a key's remote counts. Elsewhere it
/// stands for this member, whose own counts need no index.
pub(crate) const NO_ORIGIN: OriginIdx = u16::MAX;

/// The node id under which the summed counts of retired origins travel. spec: rep-19
pub(super) const ARCHIVE_NODE: u64 = u64::from_le_bytes(*b"\xffarchive");

pub(crate) fn is_archive(origin: Origin) -> bool {
    origin.node == ARCHIVE_NODE
}

#[derive(Debug, Default)]
pub(crate) struct Origins {
    by_name: BTreeMap<Origin, OriginIdx>,
    /// The origin of each index; `None` for an index in `free`.
    names: Vec<Option<Origin>>,
    /// For each index, how many epoch groups hold its counts.
    groups: Vec<u32>,
    free: Vec<OriginIdx>,
    /// The most indexes, apart from those of archives.
    max: u16,
}

impl Origins {
    pub(super) fn set_capacity(&mut self, max: u16) {
        self.max = max.min(NO_ORIGIN - 1);
    }

    pub(crate) fn find(&self, name: Origin) -> Option<OriginIdx> {
        self.by_name.get(&name).copied()
    }

    pub(crate) fn name(&self, idx: OriginIdx) -> Option<Origin> {
        self.names.get(usize::from(idx)).copied().flatten()
    }

    pub(crate) fn is_archive(&self, idx: OriginIdx) -> bool {
        self.name(idx).is_some_and(is_archive)
    }

    /// The index of an origin, allocated if necessary; `None` when the table is full. Unless the
    /// caller calls `hold`, the next `intern` of another origin may free the index again.
    pub(crate) fn intern(&mut self, name: Origin) -> Option<OriginIdx> {
        if let Some(idx) = self.find(name) {
            return Some(idx);
        }
        if self.free.is_empty() && self.names.len() >= usize::from(self.max) {
            self.collect();
        }
        // An archive, the merged counts of retired origins, may exceed the capacity. Merging frees
        // indexes, so it must work in a full table. An epoch group accepts only one archive, which
        // bounds the excess.
        let max = if is_archive(name) {
            NO_ORIGIN - 1
        } else {
            self.max
        };
        let idx = match self.free.pop() {
            Some(idx) => idx,
            None if self.names.len() < usize::from(max) => {
                self.names.push(None);
                self.groups.push(0);
                u16::try_from(self.names.len() - 1).ok()?
            }
            None => return None,
        };
        self.names[usize::from(idx)] = Some(name);
        self.by_name.insert(name, idx);
        Some(idx)
    }

    /// Frees every origin that no epoch group holds.
    pub(crate) fn collect(&mut self) {
        for (i, name) in self.names.iter_mut().enumerate() {
            if self.groups[i] == 0
                && let Some(n) = name.take()
            {
                self.by_name.remove(&n);
                if let Ok(idx) = u16::try_from(i) {
                    self.free.push(idx);
                }
            }
        }
    }

    /// Records that one more epoch group has counts of this origin.
    pub(crate) fn hold(&mut self, idx: OriginIdx) {
        self.groups[usize::from(idx)] += 1;
    }

    /// Undoes a `hold`. The index stays allocated until the next `collect`.
    pub(crate) fn release(&mut self, idx: OriginIdx) {
        let i = usize::from(idx);
        self.groups[i] = self.groups[i].saturating_sub(1);
    }

    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: u64) -> Origin {
        Origin {
            node: n,
            incarnation: n * 7,
        }
    }

    #[test]
    fn an_origin_keeps_its_index_while_held_and_the_bound_holds() {
        let mut o = Origins::default();
        o.set_capacity(2);
        let a = o.intern(name(1)).unwrap();
        let b = o.intern(name(2)).unwrap();
        assert_eq!(o.intern(name(1)), Some(a));
        o.hold(a);
        o.hold(b);
        assert_eq!(o.intern(name(3)), None);
        o.release(b);
        let c = o.intern(name(3)).unwrap();
        assert_eq!((c, o.name(a), o.name(c)), (b, Some(name(1)), Some(name(3))));
        assert_eq!(o.find(name(2)), None);
        assert_eq!(o.len(), 2);
    }
}
