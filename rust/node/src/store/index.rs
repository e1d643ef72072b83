//! The index from keys to cell ids for one (limiter, epoch), using extendible hashing.
//!
//! The index keeps only 4 bytes per word and no keys, so each operation takes a `key_of` function
//! that reads a key from its cell.
//!
//! A directory maps a key's leading bits to a page with linear probing. Growth splits one page at a
//! time, which avoids memory spikes and long pauses. Consecutive digest partitions
//! ([`gabion_wire::partition_of`]) lie in consecutive directory entries, so `visit` lists a
//! partition without a full scan. Keys are normally uniform hashes; if many share their leading
//! bits, the page grows instead of splitting endlessly.

use gabion_rule::Key;

use crate::limits::{INDEX_DEPTH_MAX, PAGE_WORDS_MIN, PAGE_WORDS_SPLIT};

const EMPTY: u32 = u32::MAX;

/// A word holds an id in its low bits and a tag from the key's hash in the rest, so that a search
/// rarely reads the cell of another key.
///
/// With 12 tag bits, the id 5 of a key whose hash ends in `0xabc1_2345` is stored as `0xabc0_0005`.
#[derive(Debug)]
struct Page {
    /// How many leading bits all keys of the page share.
    depth: u8,
    /// Shrinks as larger ids arrive. No id fills all its bits, so no word in use equals `EMPTY`.
    tag_bits: u8,
    used: u32,
    words: Box<[u32]>,
}

impl Page {
    fn new(depth: u8, words: usize) -> Page {
        Page {
            depth,
            tag_bits: 12,
            used: 0,
            words: vec![EMPTY; words].into_boxed_slice(),
        }
    }

    /// One of the two pages that this one splits into.
    fn empty_half(&self) -> Page {
        Page {
            tag_bits: self.tag_bits,
            ..Page::new(self.depth + 1, PAGE_WORDS_SPLIT)
        }
    }

    /// A page is at most 80% full, which keeps probes short and lets every search end.
    fn has_space(&self) -> bool {
        (self.used as usize + 1) * 5 <= self.words.len() * 4
    }

    fn id_mask(&self) -> u32 {
        u32::MAX >> self.tag_bits
    }

    fn id_in(&self, word: u32) -> Option<u32> {
        (word != EMPTY).then_some(word & self.id_mask())
    }

    fn ids(&self) -> impl Iterator<Item = u32> + '_ {
        self.words.iter().filter_map(|word| self.id_in(*word))
    }

    fn tag(&self, key: Key) -> u32 {
        u32::try_from(hash(key) & u64::from(!self.id_mask())).unwrap_or(0)
    }

    fn put(&mut self, key: Key, id: u32) {
        // The id does not fit below the tag, so every word of the page gives up one tag bit.
        while id >= self.id_mask() && self.tag_bits > 0 {
            let lowest_tag_bit = self.id_mask() + 1;
            let in_use = self.words.iter_mut().filter(|word| **word != EMPTY);
            for word in in_use {
                *word &= !lowest_tag_bit;
            }
            self.tag_bits -= 1;
        }
        let words = self.words.len();
        let mut pos = home(key, words);
        while self.words[pos] != EMPTY {
            pos = if pos + 1 == words { 0 } else { pos + 1 };
        }
        self.words[pos] = self.tag(key) | id;
        self.used += 1;
    }

    fn resize(&mut self, words: usize, key_of: &impl Fn(u32) -> Key) {
        let old = std::mem::replace(self, Page::new(self.depth, words));
        for (key, id) in old.entries(key_of) {
            self.put(key, id);
        }
    }

    /// Reads all keys in one loop without branches, in which the cache misses overlap.
    fn entries(&self, key_of: &impl Fn(u32) -> Key) -> Vec<(Key, u32)> {
        let mut ids = Vec::with_capacity(self.used as usize);
        ids.extend(self.ids());
        ids.into_iter().map(|id| (key_of(id), id)).collect()
    }
}

/// The pages of a dropped index, whose cells have yet to be freed.
#[derive(Debug)]
pub(crate) struct DroppedPages(Vec<Page>);

impl DroppedPages {
    /// Takes the ids of one page.
    pub(crate) fn pop_page(&mut self) -> Option<impl Iterator<Item = u32> + use<>> {
        let page = self.0.pop()?;
        Some((0..page.words.len()).filter_map(move |pos| page.id_in(page.words[pos])))
    }
}

/// The directory has 2^`depth` entries. A page of a lower depth fills several consecutive entries.
#[derive(Debug)]
pub(crate) struct Index {
    depth: u8,
    /// For each value of a key's leading `depth` bits, the position of its page in `pages`.
    directory: Vec<u32>,
    pages: Vec<Page>,
}

/// Mixes both halves of a key, for its word and its tag within a page.
fn hash(key: Key) -> u64 {
    (key.b ^ key.a.rotate_left(17)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The first word to probe for a key, in a page of `words` words.
///
/// Scales the hash's upper half without dividing: `0x8000_0000` and 64 words give 32.
fn home(key: Key, words: usize) -> usize {
    usize::try_from(((hash(key) >> 32) * words as u64) >> 32).unwrap_or(0)
}

/// The next size of a page. A small page doubles up to the size at which it splits, and a page that
/// cannot split doubles beyond that.
fn bigger(words: usize) -> usize {
    if words < PAGE_WORDS_SPLIT {
        (words * 2).min(PAGE_WORDS_SPLIT)
    } else {
        words * 2
    }
}

/// The top `bits` of the 48 in the key's first half: `0xa000_0000_0000` and 3 give `0b101`.
fn prefix(key: Key, bits: u8) -> usize {
    usize::try_from((key.a & ((1 << 48) - 1)) >> (48 - u32::from(bits))).unwrap_or(0)
}

/// Whether a key moves to the upper page when a page of this depth splits.
fn goes_high(key: Key, depth: u8) -> bool {
    prefix(key, depth + 1) & 1 == 1
}

impl Default for Index {
    fn default() -> Index {
        Index {
            depth: 0,
            directory: vec![0],
            pages: vec![Page::new(0, PAGE_WORDS_MIN)],
        }
    }
}

impl Index {
    fn page(&self, key: Key) -> &Page {
        &self.pages[self.directory[prefix(key, self.depth)] as usize]
    }

    /// The content of the word at which a search for `key` starts. Callers read it only to bring
    /// the word into the CPU's cache.
    pub(crate) fn first_word(&self, key: Key) -> u32 {
        let words = &self.page(key).words;
        words[home(key, words.len())]
    }

    /// The id whose key is `key`; `key_of` reads the key of an id.
    pub(crate) fn find(&self, key: Key, key_of: &impl Fn(u32) -> Key) -> Option<u32> {
        let page = self.page(key);
        let words = page.words.len();
        let mut pos = home(key, words);
        let tag = page.tag(key);
        loop {
            let id = page.id_in(page.words[pos])?;
            if page.words[pos] == (tag | id) && key_of(id) == key {
                return Some(id);
            }
            pos = if pos + 1 == words { 0 } else { pos + 1 };
        }
    }

    /// Adds an id that [`Index::find`] did not find.
    pub(crate) fn insert(&mut self, key: Key, id: u32, key_of: &impl Fn(u32) -> Key) {
        loop {
            let page_id = self.directory[prefix(key, self.depth)] as usize;
            let page = &mut self.pages[page_id];
            let words = page.words.len();
            if page.has_space() {
                page.put(key, id);
                return;
            }
            if words < PAGE_WORDS_SPLIT || !self.split(page_id, key_of) {
                self.pages[page_id].resize(bigger(words), key_of);
            }
        }
    }

    /// Removes a key. A page that falls below a third full is halved.
    pub(crate) fn remove(&mut self, key: Key, key_of: &impl Fn(u32) -> Key) {
        let page = &mut self.pages[self.directory[prefix(key, self.depth)] as usize];
        let words = page.words.len();
        let mut pos = home(key, words);
        // Linear probing: the rest of the run is inserted again, which closes the gap.
        while let Some(id) = page.id_in(page.words[pos]) {
            page.words[pos] = EMPTY;
            page.used -= 1;
            let other = key_of(id);
            if other != key {
                page.put(other, id);
            }
            pos = (pos + 1) % words;
        }
        if words >= 2 * PAGE_WORDS_MIN && page.used as usize * 3 < words {
            page.resize(words / 2, key_of);
        }
    }

    /// Every id once, starting at a position that `seed` selects, so that eviction can take a
    /// different sample each time.
    pub(crate) fn ids_from(&self, seed: u64) -> impl Iterator<Item = u32> + '_ {
        // A made-up key from the scrambled seed picks the first page, and the first word of each.
        let mixed = (seed ^ (seed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let start = Key::new(mixed >> 16, seed);
        let first = self.directory[prefix(start, self.depth)] as usize;
        let pages = self.pages[first..].iter().chain(&self.pages[..first]);
        pages.flat_map(move |page| {
            let (before, after) = page.words.split_at(home(start, page.words.len()));
            after
                .iter()
                .chain(before)
                .filter_map(|word| page.id_in(*word))
        })
    }

    pub(crate) fn into_dropped_pages(self) -> DroppedPages {
        DroppedPages(self.pages)
    }

    /// Splits a page by its next bit; false (nothing changed) when that would not help.
    fn split(&mut self, page_id: usize, key_of: &impl Fn(u32) -> Key) -> bool {
        let depth = self.pages[page_id].depth;
        if depth >= INDEX_DEPTH_MAX {
            return false;
        }
        let entries = self.pages[page_id].entries(key_of);
        let ones = entries
            .iter()
            .filter(|(key, _)| goes_high(*key, depth))
            .count();
        let used = entries.len();
        // The keys share the next bit, so a split would leave one half nearly as full as before.
        if ones.min(used - ones) < used / 8 {
            return false;
        }
        let Ok(new_page) = u32::try_from(self.pages.len()) else {
            return false;
        };
        let mut low = self.pages[page_id].empty_half();
        let mut high = self.pages[page_id].empty_half();
        for &(key, id) in &entries {
            let side = if goes_high(key, depth) {
                &mut high
            } else {
                &mut low
            };
            while !side.has_space() {
                side.resize(bigger(side.words.len()), key_of);
            }
            side.put(key, id);
        }
        // The page has only one entry, so the directory doubles to give each half its own.
        if depth == self.depth {
            self.directory = self.directory.iter().flat_map(|p| [*p, *p]).collect();
            self.depth += 1;
        }
        self.pages[page_id] = low;
        self.pages.push(high);
        // The page's directory entries are consecutive, and the upper half moves.
        // In a directory of depth 3, the page with prefix `0b1` has entries 4 to 7; 6 and 7 move.
        let half = 1 << (self.depth - depth - 1);
        let (any_key, _) = entries[0];
        let first = prefix(any_key, depth) * 2 * half;
        self.directory[first + half..][..half].fill(new_page);
        true
    }

    /// Calls back with every id whose key may be in one of the partitions `first..first + n` of a
    /// split into 2^`bits`. The caller checks each key's partition.
    pub(crate) fn visit(&self, bits: u8, first: usize, n: usize, f: &mut dyn FnMut(u32)) {
        // In a directory of depth 3, partition 1 of 2 covers entries 4 to 7, and partition 5 of 16
        // lies within entry 2. A page that fills several entries is visited once.
        let (from, to) = if bits <= self.depth {
            let shift = self.depth - bits;
            (first << shift, (first + n) << shift)
        } else {
            let shift = bits - self.depth;
            (first >> shift, ((first + n - 1) >> shift) + 1)
        };
        let mut last = EMPTY;
        for entry in &self.directory[from.min(self.directory.len())..to.min(self.directory.len())] {
            if *entry != last {
                last = *entry;
                self.pages[*entry as usize].ids().for_each(&mut *f);
            }
        }
    }

    /// Bytes held.
    pub(crate) fn bytes(&self) -> usize {
        let words: usize = self.pages.iter().map(|p| p.words.len() * 4).sum();
        words
            + self.pages.capacity() * std::mem::size_of::<Page>()
            + self.directory.capacity() * std::mem::size_of::<u32>()
    }
}

#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
mod tests {
    use super::*;
    use gabion_wire::partition_of;

    fn keys(n: u64, spread: bool) -> Vec<Key> {
        let mut x = 88_172_645_463_325_252u64;
        (0..n)
            .map(|i| {
                x ^= x << 13;
                x ^= x >> 7;
                x ^= x << 17;
                if spread {
                    Key::new(x, x.rotate_left(31) ^ i)
                } else {
                    Key::new(i, 0)
                }
            })
            .collect()
    }

    #[test]
    fn every_key_is_found_and_no_other_also_when_keys_share_their_leading_bits() {
        for spread in [true, false] {
            let all = keys(40_000, spread);
            let (mine, others) = all.split_at(30_000);
            let mut index = Index::default();
            let key_of = |id: u32| all[id as usize];
            for (id, key) in mine.iter().enumerate() {
                assert_eq!(index.find(*key, &key_of), None);
                index.insert(*key, id as u32, &key_of);
            }
            for (id, key) in mine.iter().enumerate() {
                assert_eq!(index.find(*key, &key_of), Some(id as u32));
            }
            assert!(others.iter().all(|k| index.find(*k, &key_of).is_none()));
            // Sequential keys share all leading bits: pages grow, the directory must not.
            assert!(
                index.directory.len() <= if spread { 128 } else { 1 },
                "{}",
                index.depth
            );
        }
    }

    #[test]
    fn tags_spare_reads_of_other_cells_and_give_way_to_ids_of_any_size() {
        let all = keys(2_000, true);
        let reads = std::cell::Cell::new(0);
        let large = (20..32).flat_map(|bits| [(1 << bits) - 1, 1 << bits]);
        let ids: Vec<u32> = (0..700).chain(large).chain([u32::MAX - 1]).collect();
        let key_of = |id| {
            reads.set(reads.get() + 1);
            all[ids.binary_search(&id).unwrap()]
        };
        let mut index = Index::default();
        for (key, id) in all.iter().zip(&ids) {
            index.insert(*key, *id, &key_of);
            if *id == 699 {
                reads.set(0);
                assert!(all[700..].iter().all(|k| index.find(*k, &key_of).is_none()));
                assert!(reads.get() < 20, "{reads:?}");
            }
        }
        for (key, id) in all.iter().zip(&ids) {
            assert_eq!(index.find(*key, &key_of), Some(*id));
            index.remove(*key, &key_of);
        }
        assert_eq!(index.ids_from(0).next(), None);
    }

    #[test]
    fn a_visit_of_partitions_sees_each_of_their_keys_once() {
        let all = keys(20_000, true);
        let mut index = Index::default();
        let key_of = |id: u32| all[id as usize];
        all.iter()
            .enumerate()
            .for_each(|(id, k)| index.insert(*k, id as u32, &key_of));
        for bits in [0u8, 1, 3, 8] {
            let mut seen = vec![0u32; all.len()];
            for part in 0..1usize << bits {
                index.visit(bits, part, 1, &mut |id| {
                    if partition_of(all[id as usize], bits) as usize == part {
                        seen[id as usize] += 1;
                    }
                });
            }
            assert!(seen.iter().all(|n| *n == 1), "bits {bits}");
        }
    }
}
