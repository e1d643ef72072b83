//! A lock-free counter table in caller-supplied memory, which threads or processes can share.
//!
//! Each key of a rule has a row of 64-bit atomic words. A *worker* is any thread or process that
//! decides requests, and the *driver* is the thread that replicates their counts.
//!
//! While the table has capacity, enforced charges never take a window's local count past the limit;
//! dry runs and overdrafts can. A row never serves two keys at once, and a key never has two live
//! rows. A denied request charges nothing, apart from overdrafts and [`Decision::phantom_hits`]. A
//! decision takes no lock, makes no system call and does not allocate, and a process killed at any
//! step blocks no other.
//!
//! To read the code, start with `word` and `layout` for the memory, then follow a request through
//! `decide`, `probe`, `claim` and `charge`. `dirty` and `remote` are the driver's side.

mod algorithm;
mod bucket;
mod carry;
mod charge;
mod claim;
mod decide;
pub mod denied;
mod dirty;
mod division;
mod evict;
mod fast;
mod forget;
mod front;
pub mod in_flight;
mod inspect;
mod layout;
pub mod limits;
mod losses;
mod mem;
mod occupancy;
mod pool;
mod previous;
mod probe;
mod raw;
mod refund;
mod remote;
mod renewal;
mod row;
mod scrub;
mod seize;
mod share;
mod stats;
#[cfg(test)]
mod tests;
mod types;
mod units;
mod word;
mod worth;

pub use bucket::Level;
pub use carry::{Carried, Fingerprints, carry, carry_changes};
pub use denied::clients::{BYTES_WITH_CLIENTS, Hold};
pub use denied::manual::manual_of;
pub use inspect::{RowState, RowView};
pub use layout::Geometry;
pub use losses::Loss;
pub use mem::{Fault, Mem};
pub use raw::mapped::map_file;
pub use raw::{RawMem, heap};
pub use refund::Announced;
pub use renewal::Renewal;
pub use types::{
    Charge, Decision, DirtyRow, FailOpen, Forget, Occupancy, Overdraft, Publish, SubSpec,
    TableError, TableStats,
};

use std::sync::{Arc, OnceLock};

use carry::Predecessor;
use denied::DeniedKeys;
use gabion_rule::RuleIdx;
use layout::{Layout, Sub};

/// The counters of several rules in one block of memory. All counts are in that memory, so several
/// handles can share it.
#[derive(Debug)]
pub struct Table<M: Mem> {
    mem: M,
    layout: Layout,
    /// The table that this one replaces at a reload, and whose counters it inherits.
    predecessor: Option<Predecessor<M>>,
    /// The member's list of denied and banned keys. It is kept in other memory, so that it outlives
    /// a change of rules.
    denied: OnceLock<Arc<DeniedKeys>>,
}

/// Compiles the decision in this crate, which is always optimised for speed. Later crates share the
/// first copy of an `#[inline(never)]` function, and the nginx module builds most crates for size.
#[used]
static DECIDE: fn(&Table<RawMem>, &mut [Charge], gabion_rule::ClusterTime) -> Decision =
    Table::decide;

impl Table<RawMem> {
    /// A table in zeroed private memory of at most `bytes`. Its layout has a *front*, a small
    /// region that keys fill first, so that few keys make few pages resident.
    ///
    /// # Errors
    /// When `bytes` is too small for the rules, or cannot be allocated.
    pub fn private(bytes: usize, rules: &[SubSpec]) -> Result<Table<RawMem>, TableError> {
        let layout = Layout::plan(bytes / 8, rules, None)?.with_front();
        Ok(Table::create(RawMem::private(bytes)?, layout))
    }

    /// Checks that a table of `bytes` can hold `rules`, without allocating it.
    ///
    /// # Errors
    /// As [`Table::format`].
    pub fn validate(bytes: usize, rules: &[SubSpec]) -> Result<(), TableError> {
        Layout::plan(bytes / 8, rules, None).map(drop)
    }
}

impl<M: Mem> Table<M> {
    /// Creates a table in memory that is not in use. Wipes it first unless its header is zero.
    ///
    /// # Errors
    /// When the memory is too small, or there are no rules or too many. It is left untouched.
    pub fn format(mem: M, rules: &[SubSpec]) -> Result<Table<M>, TableError> {
        let layout = Layout::plan(mem.len(), rules, None)?;
        Ok(Table::create(mem, layout))
    }

    /// Opens the table that another process or configuration created in `mem`, with its counts.
    ///
    /// # Errors
    /// When the memory holds no table, or one of another version, other rules or another shape;
    /// it is not touched.
    pub fn attach(mem: M, rules: &[SubSpec]) -> Result<Table<M>, TableError> {
        Table::join(mem, rules, None)
    }

    /// Opens the same counters with other window limits or bursts, for a reload that changes
    /// nothing else.
    ///
    /// # Errors
    /// [`TableError::OtherLayout`] when `rules` need a different layout.
    pub fn share(&self, rules: &[SubSpec]) -> Result<Table<M>, TableError>
    where
        M: Clone,
    {
        Table::attach(self.mem.clone(), rules)
    }

    /// [`Table::format`] with sizes chosen by a test.
    ///
    /// # Errors
    /// As [`Table::format`].
    pub fn format_with(
        mem: M,
        rules: &[SubSpec],
        geometry: Geometry,
    ) -> Result<Table<M>, TableError> {
        let layout = Layout::plan(mem.len(), rules, Some(geometry))?;
        Ok(Table::create(mem, layout))
    }

    /// [`Table::format_with`] in the layout of [`Table::private`].
    ///
    /// # Errors
    /// As [`Table::format`].
    pub fn format_with_front(
        mem: M,
        rules: &[SubSpec],
        geometry: Geometry,
    ) -> Result<Table<M>, TableError> {
        let layout = Layout::plan(mem.len(), rules, Some(geometry))?;
        Ok(Table::create(mem, layout.with_front()))
    }

    /// [`Table::attach`] with sizes chosen by a test.
    ///
    /// # Errors
    /// As [`Table::attach`].
    pub fn attach_with(
        mem: M,
        rules: &[SubSpec],
        geometry: Geometry,
    ) -> Result<Table<M>, TableError> {
        Table::join(mem, rules, Some(geometry))
    }

    fn create(mem: M, layout: Layout) -> Table<M> {
        layout::write_header(&mem, &layout);
        Table::over(mem, layout)
    }

    fn join(mem: M, rules: &[SubSpec], g: Option<Geometry>) -> Result<Table<M>, TableError> {
        let layout = Layout::of(&mem, rules, g)?;
        Ok(Table::over(mem, layout))
    }

    fn over(mem: M, layout: Layout) -> Table<M> {
        Table {
            mem,
            layout,
            predecessor: None,
            denied: OnceLock::new(),
        }
    }

    /// Words that a table of this geometry needs.
    pub fn words_needed(rules: &[SubSpec], geometry: Geometry) -> usize {
        // With a geometry, the size is only an upper bound, so any huge one serves.
        Layout::plan(usize::MAX / 64, rules, Some(geometry)).map_or(0, |l| l.words)
    }

    /// The table's memory.
    pub fn mem(&self) -> &M {
        &self.mem
    }

    /// The most rows that a rule can hold; 0 when the table has no such rule. Rules share the
    /// table, so capacities do not add up.
    pub fn capacity(&self, rule: RuleIdx) -> u64 {
        self.sub(rule).map_or(0, Sub::capacity)
    }

    /// Gives this handle the member's denied keys, once. Without them, rules ban nobody.
    pub fn set_denied_keys(&self, keys: Arc<DeniedKeys>) {
        self.denied.get_or_init(|| keys);
    }

    /// See [`Table::set_denied_keys`].
    #[inline]
    pub fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        self.denied.get()
    }

    /// A rule's plan: its algorithm and limit, as the table applies them.
    pub fn plan(&self, rule: RuleIdx) -> Option<&gabion_admit::Plan> {
        Some(&self.sub(rule)?.plan)
    }

    /// The 64-byte lines that one pass of [`Table::scrub`] visits. A long row takes several.
    pub fn line_count(&self) -> u64 {
        self.layout.pool.line_count() as u64
    }

    #[inline(always)]
    fn sub(&self, rule: RuleIdx) -> Option<&Sub> {
        self.layout.subs.get(usize::from(rule))
    }
}
