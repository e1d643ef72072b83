//! The table's memory layout. The `AT_` constants are word positions in the header.
//!
//! ```text
//! header   64 words: magic, version, digest, rules, drain cursor, statistics, losses
//! held     1 word  a rule  (its live rows)
//! tags     8 words a set   (one cache line, two tags a word)
//! refs     4 bits  a line  (when its row last denied)
//! recent   1 word  a set   (the doorkeeper's fingerprints of new keys)
//! lines    8 words each: way 0 of every set, then way 1, and so on
//! dirty    level 0: a bit per line; level 1: a bit per level-0 word
//! ```
//!
//! A *line* is 64 bytes. Lines are grouped into *sets* of 16 *ways*, as in a CPU cache, and a key
//! may use two sets. A row of `n` lines takes the same way of `n` neighbouring sets, which is
//! contiguous memory. A private table gives a key a third set, in its [front](crate::front).
//! spec: adm-34
//!
//! The layout is computed from the rules and the size alone, so every process that maps the memory
//! derives the same one. The header holds only a digest, by which a process checks that.
//! spec: adm-37

use crate::algorithm::rows_per_key;
use crate::front::Front;
use crate::limits::{
    CAPPED_ROWS_PER_SET, LARGE_FROM_ROWS, ROWS_PERCENT, RULES_MAX, SETS_MAX, WAYS,
};
use crate::mem::Mem;
use crate::types::{SubSpec, TableError};
use crate::word::{COMMON_GEN_MASK, HeadFormat, KEY_MASK, NARROW, index};
use gabion_admit::period::Priority;
use gabion_admit::{GcraPlan, Plan, WindowPlan};
use gabion_rule::{CounterIdentity, Key, RuleIdx};

pub(crate) const MAGIC: u64 = u64::from_le_bytes(*b"gabiontb");
/// Raise it when the meaning of any word changes.
pub(crate) const VERSION: u64 = 4;
/// [`VERSION`] with a front. Only private tables have it, so no other release ever opens it.
pub(crate) const VERSION_WITH_FRONT: u64 = 5;

pub(crate) const HEADER_WORDS: usize = 64;
pub(crate) const AT_MAGIC: usize = 0;
pub(crate) const AT_VERSION: usize = 1;
pub(crate) const AT_DIGEST: usize = 2;
/// The number of rules. It is written, but this release never reads it.
pub(crate) const AT_RULES: usize = 3;
/// A bit for each rule that has had a refund, chosen by its name. spec: bud-6
pub(crate) const AT_REFUNDS: usize = 4;
/// The level-1 dirty word at which the next drain starts.
pub(crate) const AT_DRAIN: usize = 8;
/// The level-1 dirty word that is next checked for missing bits.
pub(crate) const AT_SWEEP: usize = 9;
/// The cluster time from which the counters are complete, in ns; 0 until it is set. spec: pace-7
pub(crate) const AT_COMPLETE_SINCE: usize = 10;
/// The number of live members.
pub(crate) const AT_MEMBERSHIP: usize = 11;
/// The incarnation that replaced the configured one; 0 for none. spec: rep-25
pub(crate) const AT_INCARNATION: usize = 13;
/// When that replacement happened.
pub(crate) const AT_RENEWED: usize = 14;
/// How often the driver has rebuilt rows of reset keys. spec: pmp-16
pub(crate) const AT_REBUILDS: usize = 15;
/// The first of 16 statistics.
pub(crate) const AT_STATS: usize = 16;
/// From here to the end of the header, the rules that have lost counts. spec: use-6
pub(crate) const AT_LOSSES: usize = 32;

/// Words of a line of the pool.
pub(crate) const LINE: usize = 8;

/// Words of a tag line.
pub(crate) const TAG_LINE: usize = 8;

/// Word offsets within a row, for every algorithm. After the head come the *ring* of earlier local
/// counts and then the remote totals, with one word per epoch.
pub(crate) const KEY_A: usize = 0;
pub(crate) const KEY_B: usize = 1;
pub(crate) const HEAD: usize = 2;
pub(crate) const RING: usize = 3;

/// Rows whose last-denial marks share a word.
pub(crate) const REFS_A_WORD: usize = 16;

/// Limits from here on need the wide head. The narrow one counts to 2^24, twice this limit, and the
/// wide one to 2^32.
pub(crate) const NARROW_LIMIT: u32 = 1 << 23;

/// Sizes chosen by a test instead of the memory's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Rows of a set, 1..=16.
    pub ways: usize,
    /// Sets that each rule adds to the pool, for each line of its rows; at least 1.
    pub sets: u64,
}

/// The set-associative lines for the rows of all rules.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pool {
    pub(crate) sets: usize,
    pub(crate) ways: usize,
    /// How many words of a set's tag line are in use. Each has the tags of two ways.
    pub(crate) tag_words: usize,
    /// Its rows differ in length.
    pub(crate) mixed: bool,
    /// The first word of each area.
    pub(crate) tags: usize,
    pub(crate) refs: usize,
    pub(crate) recent: usize,
    pub(crate) rows: usize,
}

impl Pool {
    /// Allocates the areas of a pool at `end`. Its lines are stored way by way.
    pub(crate) fn new(sets: usize, ways: usize, end: &mut usize) -> Pool {
        let line_indexes = sets.saturating_mul(ways);
        Pool {
            sets,
            ways,
            tag_words: ways.div_ceil(2),
            tags: take(end, sets.saturating_mul(TAG_LINE)),
            refs: take(end, line_indexes.div_ceil(REFS_A_WORD)),
            recent: take(end, sets),
            rows: take(end, line_indexes.saturating_mul(LINE)),
            ..Pool::default()
        }
    }

    pub(crate) fn line_count(&self) -> usize {
        self.sets * self.ways
    }

    #[inline(always)]
    pub(crate) fn line_index(&self, set: usize, way: usize) -> usize {
        set + way * self.sets
    }

    /// The inverse of [`Pool::line_index`].
    pub(crate) fn set_and_way(&self, line_index: usize) -> (usize, usize) {
        (line_index % self.sets, line_index / self.sets)
    }

    /// First word of `line_index`.
    #[inline(always)]
    pub(crate) fn row(&self, line_index: usize) -> usize {
        self.rows + line_index * LINE
    }
}

/// One rule's sub-table: the shape of its rows and the part of the pool that it uses.
#[derive(Clone, Debug)]
pub(crate) struct Sub {
    pub(crate) rule: RuleIdx,
    /// Matches the rule with its counterpart in the *predecessor*, the table that this one replaces
    /// at a reload.
    pub(crate) identity: CounterIdentity,
    pub(crate) pool: Pool,
    /// The rule's algorithm and limit.
    pub(crate) plan: Plan,
    /// The positions of the fields in its rows' heads.
    pub(crate) format: HeadFormat,
    /// The plan, if `fast.rs` can decide it as a fixed window: not with shares or calendar months.
    pub(crate) fast: Option<WindowPlan>,
    /// Whether each member may admit only a *share* of the limit, as under `strict`.
    pub(crate) shares: bool,
    /// The pool exceeds the CPU caches, so tag lines are prefetched.
    pub(crate) large: bool,
    /// Its keys hash to this many sets, `lines` apart, from `first_set` on.
    pub(crate) sets: u64,
    pub(crate) first_set: usize,
    /// The sets that its keys fill first. Without a front, these are all its sets.
    pub(crate) front: Front,
    /// Lines of a row.
    pub(crate) lines: usize,
    /// Words of a row, without the heads of its tail lines.
    pub(crate) words: usize,
    /// Its rows fill a set from the last way, away from the pool's shortest rows.
    pub(crate) from_top: bool,
    /// The most rows that its `cardinality`, the declared number of keys, allows. A rule that has
    /// one is *capped*.
    pub(crate) cap: Option<u64>,
    /// The two bytes of the rule index, placed as the key words hold them.
    pub(crate) key_marks: [u64; 2],
    /// How far a head may be ahead of now before it is taken for a leftover of a clock step, and
    /// ignored. The unit is epochs for a window, and ticks (the unit of its clock) for a token
    /// bucket.
    pub(crate) ahead_max: i64,
    /// The number of words for closed buckets (windows) or local counts (token buckets).
    pub(crate) ring: usize,
    /// The offset of the first remote total in a row, and the number of them.
    pub(crate) remote_at: usize,
    pub(crate) remote: usize,
    /// The rule of the predecessor table whose counters this one inherits.
    pub(crate) inherits_from: Option<RuleIdx>,
    /// Whether its rows keep the count of the previous window, for usage exports.
    pub(crate) has_periods: bool,
    /// How well its rows are protected from eviction by other rules.
    pub(crate) priority: Priority,
}

/// The layout of a whole table.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The rules, by index.
    pub(crate) subs: Box<[Sub]>,
    pub(crate) pool: Pool,
    /// The rows that all rules together can hold.
    pub(crate) rows: u64,
    /// The first word and the length of each level of the dirty bitmap.
    pub(crate) dirty0: usize,
    pub(crate) dirty0_words: usize,
    pub(crate) dirty1: usize,
    pub(crate) dirty1_words: usize,
    /// [`VERSION`] or [`VERSION_WITH_FRONT`].
    pub(crate) version: u64,
    /// A hash of the layout, which the header stores.
    pub(crate) digest: u64,
    pub(crate) words: usize,
}

impl Sub {
    /// The most rows that the rule can hold.
    pub(crate) fn capacity(&self) -> u64 {
        (self.sets * self.pool.ways as u64).min(self.cap.unwrap_or(u64::MAX))
    }

    /// The pool's number for the rule's set `n`.
    #[inline(always)]
    pub(crate) fn set(&self, n: u64) -> usize {
        self.first_set + index(n) * self.lines
    }

    /// The way that the rule's rows fill `n`th.
    #[inline]
    pub(crate) fn nth_way(&self, n: usize) -> usize {
        if self.from_top {
            self.pool.ways - 1 - n
        } else {
            n
        }
    }

    /// First word of row `line_index`.
    #[inline(always)]
    pub(crate) fn row(&self, line_index: usize) -> usize {
        self.pool.row(line_index)
    }

    /// Offset of a row's word `i`, from [`RING`] on. It skips the head of each tail line.
    #[inline(always)]
    pub(crate) fn offset(&self, i: usize) -> usize {
        // Multiplying by 9,363 / 2^16 divides by 7, exactly for every length of row. Words 3 to 9
        // stay in place, 10 to 16 move up by one past the head at 10, 17 to 23 by two, and so on.
        let seventh = if self.lines > 1 { 9_363 } else { 0 };
        i + (((i - RING) * seventh) >> 16)
    }

    /// The key words of the rule's row for `key` in one generation. For rule 0x0102 in generation
    /// 5, they are 0x0205 and 0x0105, each followed by 48 bits of the key.
    #[inline(always)]
    pub(crate) fn key_words(&self, generation: u64, key: Key) -> [u64; 2] {
        let generation = (generation & COMMON_GEN_MASK) << 48;
        let [a, b] = self.key_marks;
        [
            a | generation | key.a & KEY_MASK,
            b | generation | key.b & KEY_MASK,
        ]
    }

    /// The word that counts the rule's live rows.
    #[inline(always)]
    pub(crate) fn held_at(&self) -> usize {
        HEADER_WORDS + usize::from(self.rule)
    }
}

impl Layout {
    /// Lays `rules` out over `words` words. Pure: the same arguments give the same layout in every
    /// process.
    pub(crate) fn plan(
        words: usize,
        rules: &[SubSpec],
        geometry: Option<Geometry>,
    ) -> Result<Layout, TableError> {
        let mut subs = subs_of(rules)?;
        let ways = geometry.map_or(WAYS, |g| g.ways.clamp(1, WAYS));
        let lines = subs.iter().map(|sub| sub.lines);
        let sets = match geometry {
            Some(g) => index(g.sets.clamp(1, SETS_MAX)) * lines.clone().sum::<usize>(),
            None => sets_in(words, &subs)?,
        };
        let shortest = lines.min().unwrap_or(1);
        let mut end = HEADER_WORDS;
        // The `held` words, which directly follow the header.
        take(&mut end, subs.len());
        let pool = Pool {
            mixed: subs.iter().any(|sub| sub.lines != shortest),
            ..Pool::new(sets, ways, &mut end)
        };
        let mut next_set = 0usize;
        for sub in &mut subs {
            sub.pool = pool;
            sub.large = pool.line_count() >= LARGE_FROM_ROWS;
            // Long and short rows fill a set from opposite ends, which limits fragmentation.
            sub.from_top = sub.lines > shortest;
            sub.sets = (sets / sub.lines) as u64;
            if let Some(cap) = sub.cap {
                // Capped rules get consecutive ranges of sets, so that they overlap little.
                sub.sets = sub.sets.min(cap.div_ceil(CAPPED_ROWS_PER_SET));
                sub.first_set = next_set.next_multiple_of(sub.lines);
                // A range that would pass the end of the pool starts again at its beginning.
                if sub.set(sub.sets) > sets {
                    sub.first_set = 0;
                }
                next_set = sub.set(sub.sets);
            }
            sub.front = Front::all_of(sub);
        }
        let dirty0_words = pool.line_count().div_ceil(64);
        let dirty1_words = dirty0_words.div_ceil(64);
        let dirty0 = take(&mut end, dirty0_words);
        let dirty1 = take(&mut end, dirty1_words);
        if end > words {
            return Err(too_small(words, end, rules.len()));
        }
        let capacities: u64 = subs.iter().map(Sub::capacity).sum();
        Ok(Layout {
            rows: capacities.min((pool.line_count() / shortest) as u64),
            version: VERSION,
            digest: digest(&subs, rules, words),
            subs: subs.into(),
            pool,
            dirty0,
            dirty0_words,
            dirty1,
            dirty1_words,
            words: end,
        })
    }

    /// The layout of the table in `mem`, which must have been made for `rules`.
    pub(crate) fn of<M: Mem>(
        mem: &M,
        rules: &[SubSpec],
        geometry: Option<Geometry>,
    ) -> Result<Layout, TableError> {
        if mem.len() < HEADER_WORDS || mem.load(AT_MAGIC) != MAGIC {
            // If the rules could not have a table here at all, that is the more specific error.
            Layout::plan(mem.len(), rules, geometry)?;
            return Err(TableError::NotATable);
        }
        let layout = match mem.load(AT_VERSION) {
            VERSION => Layout::plan(mem.len(), rules, geometry)?,
            VERSION_WITH_FRONT => Layout::plan(mem.len(), rules, geometry)?.with_front(),
            found => {
                return Err(TableError::OtherVersion {
                    found,
                    ours: VERSION,
                });
            }
        };
        if mem.load(AT_DIGEST) != layout.digest {
            return Err(TableError::OtherLayout);
        }
        Ok(layout)
    }
}

/// Describes each rule.
///
/// A token bucket is identified by its *lineage*, a hash that does not depend on its rate or burst,
/// so its rows survive a change of either. It also counts in short intervals instead of epochs.
fn subs_of(rules: &[SubSpec]) -> Result<Vec<Sub>, TableError> {
    if rules.is_empty() {
        return Err(TableError::NoRules);
    }
    if rules.len() > RULES_MAX {
        return Err(TableError::TooManyRules {
            rules: rules.len(),
            max: RULES_MAX,
        });
    }
    let numbered = (0..=RuleIdx::MAX).zip(rules);
    let mut subs: Vec<Sub> = numbered.map(|(rule, spec)| Sub::new(rule, spec)).collect();
    for sub in &mut subs {
        if let Some(lineage) = sub.plan.lineage() {
            sub.identity = CounterIdentity(u128::from(lineage).to_le_bytes());
            sub.plan = sub.plan.map_bucket(GcraPlan::in_intervals);
        }
    }
    Ok(subs)
}

/// Allocates `words` words at `end` and returns their start. `end` moves to the next cache line
/// after them.
fn take(end: &mut usize, words: usize) -> usize {
    std::mem::replace(end, end.saturating_add(words).next_multiple_of(LINE))
}

/// The rows for a rule that declares a `cardinality` of this many keys: 125% of them, rounded up to
/// a whole set. 100 keys get 128 rows.
pub(crate) fn rows_for(keys: u32) -> u64 {
    let rows = (u64::from(keys) * ROWS_PERCENT).div_ceil(100);
    rows.max(1).next_multiple_of(WAYS as u64)
}

/// The memory that one set costs, with its tags and dirty bits. The unit is a 64th of a word, that
/// is one bit.
fn set_cost_64ths(row_words: usize) -> u64 {
    // The lines, a line of tags, a word each of `refs` and `recent`, and the dirty bits: 16 of
    // level 0 and, rounded up, one of level 1.
    ((WAYS * row_words.next_multiple_of(LINE) + TAG_LINE + 2) * 64 + WAYS + 1) as u64
}

/// The sets that fit into `words`: at least a line for each rule, and a set of the longest rows.
fn sets_in(words: usize, subs: &[Sub]) -> Result<usize, TableError> {
    let rules = subs.len();
    // Five areas are rounded up to a line.
    let fixed = HEADER_WORDS + rules + 5 * LINE;
    let least = subs
        .iter()
        .map(|sub| sub.lines)
        .fold(rules.div_ceil(WAYS), usize::max);
    let need = words_for(fixed, least as u64, LINE);
    if need > words {
        return Err(too_small(words, need, rules));
    }
    // Caps may add up to more than the pool, but a single cap that exceeds it is a mistake. A token
    // bucket with tiers has a cap of two rows per key. Only one is required here, because existing
    // configurations have been sized for that.
    let needs = subs.iter().filter_map(|sub| {
        let rows = sub.cap? / rows_per_key(&sub.plan);
        Some(words_for(fixed, rows / WAYS as u64, sub.words))
    });
    if let Some(need) = needs.max().filter(|need| *need > words) {
        return Err(TableError::CardinalityTooLarge {
            have_bytes: words as u64 * 8,
            need_bytes: need as u64 * 8,
        });
    }
    let sets = ((words - fixed) as u64).saturating_mul(64) / set_cost_64ths(LINE);
    // When every rule is capped, sets that none would use are left out.
    let usable: Option<u64> = subs
        .iter()
        .map(|sub| Some(sub.cap?.div_ceil(CAPPED_ROWS_PER_SET) * sub.lines as u64))
        .sum();
    Ok(index(sets.min(usable.unwrap_or(sets)).min(SETS_MAX)))
}

/// The words of `sets` sets of such lines, and `fixed` more.
fn words_for(fixed: usize, sets: u64, row_words: usize) -> usize {
    fixed.saturating_add(index((sets * set_cost_64ths(row_words)).div_ceil(64)))
}

fn too_small(have: usize, need: usize, rules: usize) -> TableError {
    TableError::TooSmall {
        have_bytes: have as u64 * 8,
        need_bytes: need as u64 * 8,
        rules,
    }
}

/// A hash of the layout and of the meaning of its rows. Two processes may share memory only if
/// theirs agree. It omits window limits, which a reload may change as long as the head format stays
/// the same, but includes a token bucket's rate, which sets the unit of the time in its heads.
fn digest(subs: &[Sub], rules: &[SubSpec], words: usize) -> u64 {
    let mut hash = Fnv(0xcbf2_9ce4_8422_2325);
    hash.eat(VERSION);
    hash.eat(words as u64);
    for (sub, rule) in subs.iter().zip(rules) {
        for byte in rule.identity.0 {
            hash.eat(u64::from(byte));
        }
        hash.eat(sub.sets);
        hash.eat(sub.pool.ways as u64);
        hash.eat((sub.lines * LINE) as u64);
        hash.eat(u64::from(sub.format != NARROW));
        hash.eat(sub.first_set as u64);
        hash.eat(sub.plan.epoch_ns());
        hash.eat(u64::from(sub.plan.live_epochs()));
        sub.digest_units(|word| hash.eat(word));
    }
    hash.0
}

/// FNV-1a over 64-bit words. It distinguishes layouts, and is not cryptographic.
struct Fnv(u64);

impl Fnv {
    fn eat(&mut self, word: u64) {
        for byte in word.to_le_bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        }
    }
}

/// Writes the header, after wiping memory that was in use. The magic comes last, so that a
/// half-written table is not recognised.
pub(crate) fn write_header<M: Mem>(mem: &M, layout: &Layout) {
    if (0..HEADER_WORDS).any(|i| mem.load(i) != 0) {
        // Not fresh: everything has to be wiped.
        for i in 0..mem.len() {
            if mem.load(i) != 0 {
                mem.swap(i, 0);
            }
        }
    }
    mem.swap(AT_VERSION, layout.version);
    mem.swap(AT_DIGEST, layout.digest);
    mem.swap(AT_RULES, layout.subs.len() as u64);
    mem.swap(AT_MAGIC, MAGIC);
}
