//! The inputs and results of evaluating rules against a request. Nothing here locks or counts hits,
//! and only [`Aside`] can allocate.
//!
//! One rule can *displace* others, through `replaces` or `last`. A request can have several
//! descriptors, so the caller collects such rules in one [`Aside`], and `stands_aside` then says
//! whether a rule is displaced.

use std::cell::RefCell;
use std::fmt;

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use crate::attributes::{AttributeRef, Found};
use crate::control::Share;
use crate::evaluate::{Environment, Workspace};
use crate::key::{Key, KeyHasher};
use crate::limits::{MAX_DESCRIPTOR_ENTRIES, MAX_FLAGS, MAX_MATCHED_RULES, MAX_STANDING};
use crate::lists;
use crate::request_index::Scan;
use crate::table::{RuleIdx, RuleTable};

pub use crate::attributes::value::Values;
pub use crate::step::FlagIdx;

/// A descriptor's entries, viewed as attributes. The first of any duplicate keys wins.
#[derive(Clone, Copy, Debug)]
pub struct Entries<'e> {
    /// The keys and values, as they are hashed into a counter key.
    pub entries: &'e [(&'e [u8], &'e [u8])],
    /// Whether `path` may include a query string, which conditions ignore.
    pub has_query: bool,
}

impl Values for Entries<'_> {
    fn value(&self, name: &[u8], _at: AttributeRef) -> Found<'_> {
        let entry = self.entries.iter().find(|(key, _)| *key == name);
        match entry.map(|(_, value)| *value) {
            Some(value) if self.has_query && name == b"path" => Found::of(without_query(value)),
            Some(value) => Found::of(value),
            None => Found::Absent,
        }
    }
}

/// Cuts a path at its first `?` or `#`.
///
/// Envoy's `:path` includes the query, so gabiond cuts `path` for conditions, captures and the keys
/// of `match: request` rules. nginx does not, because a `?` in `$uri` is a decoded `%3F`.
// defines: pol-10
#[inline]
pub fn without_query(path: &[u8]) -> &[u8] {
    let end = path.iter().position(|byte| matches!(byte, b'?' | b'#'));
    end.map_or(path, |end| &path[..end])
}

/// The flags that a request has read, so that all its rules see the same value of each.
///
/// A value of `None` means that the flag has its default. This is the bare storage, and
/// `FlagStates` pairs it with the function that reads a flag.
// spec: pol-12
#[derive(Debug, Default)]
pub struct KnownFlags(ArrayVec<(FlagIdx, Option<Share>), MAX_FLAGS>);

impl KnownFlags {
    /// What a flag is set to, or `None` for its default. Only the first call for each flag calls
    /// `ask`.
    pub fn get(&mut self, index: FlagIdx, ask: impl FnOnce() -> Option<Share>) -> Option<Share> {
        if let Some((_, set)) = self.0.iter().find(|(flag, _)| *flag == index) {
            return *set;
        }
        let set = ask();
        // Cannot fail: a configuration has at most `MAX_FLAGS` flags.
        let _ = self.0.try_push((index, set));
        set
    }

    /// Forgets the flags, for the next request.
    #[inline]
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// A per-request cache of flag values, so that all rules see the same value of each flag.
pub struct FlagStates<'f> {
    ask: &'f dyn Fn(FlagIdx) -> Option<Share>,
    known: RefCell<KnownFlags>,
}

impl<'f> FlagStates<'f> {
    /// Creates an empty cache. `ask` is called at most once per flag, and returns the value that
    /// the flag was set to, or `None` for its default.
    #[inline]
    pub fn new(ask: &'f dyn Fn(FlagIdx) -> Option<Share>) -> Self {
        FlagStates {
            ask,
            known: RefCell::default(),
        }
    }
}

impl fmt::Debug for FlagStates<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FlagStates({:?})", self.known)
    }
}

/// What evaluation needs besides the request's attributes.
#[derive(Clone, Copy)]
pub struct Context<'c> {
    /// Computes counter keys.
    pub hasher: &'c KeyHasher,
    /// Returns a rule's reset generation : a number in its keys that an operator's reset
    /// raises, so that counting starts again from zero.
    pub generation: &'c dyn Fn(RuleIdx) -> u32,
    /// The request's flag values.
    pub flags: &'c FlagStates<'c>,
}

impl Environment for &Context<'_> {
    fn hasher(&self) -> &KeyHasher {
        self.hasher
    }

    fn generation(&self, rule: RuleIdx) -> u32 {
        (self.generation)(rule)
    }

    fn flag(&mut self, flag: FlagIdx) -> Option<Share> {
        let FlagStates { ask, known } = self.flags;
        known.borrow_mut().get(flag, || ask(flag))
    }
}

impl fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("flags", self.flags)
            .finish_non_exhaustive()
    }
}

/// A rule that applies to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applies {
    /// The rule.
    pub rule: RuleIdx,
    /// The counter's key in the current reset generation.
    pub key: Key,
    /// The limit for this request: its tier's, or else the rule's own. `None` if the rule has no
    /// tiers. It is also `None` with `limit_from`, `burst`, or a tier of 0 or `unlimited`; the
    /// pipeline then finds the limit.
    pub limit: Option<u32>,
    /// When the request is charged.
    pub counted: Counted,
}

/// When a rule charges a request.
// spec: pol-16
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Counted {
    /// Immediately.
    Now,
    /// After the response. This evaluation charges nothing, but denies if one more hit would
    /// exceed the limit.
    Read,
    /// The response is known: the request is charged, even past the limit, and never denied.
    Late,
}

/// Why a rule does not apply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Dropped {
    /// Its `if_flag` is off or its `unless_flag` is on.
    Flag,
    /// No alternative of `only_if` holds.
    OnlyIf,
    /// An alternative of `except_if` holds.
    ExceptIf,
    /// An attribute in its key is absent and has no fallback.
    Absent,
    /// An attribute in its key does not match its value pattern.
    Value,
    /// An attribute that it needs could not be read.
    Unreadable,
    /// It charges before the response, and this evaluation is after the response.
    Phase,
    /// It charges only for other statuses.
    Status,
    /// The given rule replaces its limiter.
    Replaced(RuleIdx),
    /// The given earlier rule has `last: true`.
    AfterLast(RuleIdx),
    /// More rules apply than fit in the output of [`RuleTable::gather`].
    TooMany,
}

/// The rules that apply to a request and can displace others, through `replaces` or `last`. One
/// value is shared by all of a request's descriptors.
#[derive(Clone, Debug, Default)]
pub struct Aside {
    /// Rules with `replaces`.
    replacing: SmallVec<[RuleIdx; MAX_STANDING]>,
    /// Rules with `last`.
    lasts: SmallVec<[RuleIdx; MAX_STANDING]>,
    /// The rules in either list that only might apply, since a lookup that they read has not
    /// loaded.
    awaited: Vec<RuleIdx>,
}

impl Aside {
    /// Records that a rule applies. Allocates beyond [`MAX_STANDING`] rules of either kind.
    #[inline]
    pub fn note(&mut self, table: &RuleTable, index: RuleIdx) {
        if table.any_aside() {
            self.take(table, index);
        }
    }

    /// Records that a rule might apply, but cannot be evaluated until a lookup has loaded. The rule
    /// still displaces stricter rules, so that they do not limit its requests in its place. spec:
    /// lkp-6
    #[cold]
    pub fn note_awaited(&mut self, table: &RuleTable, index: RuleIdx) {
        if table.any_aside() {
            self.take(table, index);
            self.awaited.push(index);
        }
    }

    /// Forgets the rules, for the next request.
    pub fn clear(&mut self) {
        self.replacing.clear();
        self.lasts.clear();
        self.awaited.clear();
    }

    /// Whether the rule `by` displaces `other`, given that it replaces or precedes `other`. A rule
    /// that only might apply displaces only the rules that may be stricter than itself.
    fn holds_against(&self, table: &RuleTable, by: RuleIdx, other: RuleIdx) -> bool {
        if !self.awaited.contains(&by) {
            return true;
        }
        let rules = table.rule(by).zip(table.rule(other));
        rules.is_some_and(|(rule, other)| lists::may_spare(rule, other))
    }

    /// Adds a rule to the lists that it belongs in. Callers skip this if no rule of the table has
    /// `replaces` or `last` (`any_aside`).
    #[cold]
    fn take(&mut self, table: &RuleTable, index: RuleIdx) {
        let Some(rule) = table.rule(index) else {
            return;
        };
        if table.replacing.replaces_any(index) && !self.replacing.contains(&index) {
            self.replacing.push(index);
        }
        if rule.last && !self.lasts.contains(&index) {
            self.lasts.push(index);
        }
    }
}

impl RuleTable {
    /// Whether all rules have `match: request`, so that none matches a whole descriptor.
    #[inline]
    pub fn has_only_requests(&self) -> bool {
        self.programs.has_only_requests
    }

    /// Overwrites `out` with the first [`MAX_MATCHED_RULES`] rules with `match: request` that apply
    /// and passes the domain's other enabled ones to `dropped`. Decisions should use
    /// [`RuleTable::for_each_request_rule`], which has no cap.
    pub fn gather(
        &self,
        domain: &[u8],
        values: &impl Values,
        context: &Context<'_>,
        aside: &mut Aside,
        out: &mut ArrayVec<Applies, MAX_MATCHED_RULES>,
        dropped: &mut dyn FnMut(RuleIdx, Dropped),
    ) {
        out.clear();
        self.for_each_request_rule(
            domain,
            values,
            context,
            aside,
            Scan::All,
            |index, outcome| match outcome {
                Ok(_) if out.is_full() => dropped(index, Dropped::TooMany),
                Ok(applies) => out.push(applies),
                Err(why) => dropped(index, why),
            },
        );
    }

    /// Evaluates a domain's rules with `match: request` against one set of attributes and visits
    /// each outcome in configuration order; `scan` may skip rules that cannot apply. Rules with
    /// `replaces` or `last` that apply are first added to `aside`, and everything in `aside` can
    /// then displace a rule. Allocates only in [`Aside::note`].
    // spec: pol-4
    pub fn for_each_request_rule(
        &self,
        domain: &[u8],
        values: &impl Values,
        mut context: &Context<'_>,
        aside: &mut Aside,
        scan: Scan,
        visit: impl FnMut(RuleIdx, Result<Applies, Dropped>),
    ) {
        if let Some(program) = self.program(domain) {
            let mut memory = Workspace::default();
            std::mem::swap(&mut memory.aside, aside);
            self.evaluate_all(program, scan, values, &mut context, &mut memory, visit);
            *aside = memory.aside;
        }
    }

    /// Evaluates one `match: request` rule on its own: phase, flag, conditions and key. Ignores
    /// other rules' `replaces` and `last`. Does not allocate.
    ///
    /// # Errors
    /// Why the rule does not apply.
    pub fn ask(
        &self,
        index: RuleIdx,
        values: &impl Values,
        mut context: &Context<'_>,
    ) -> Result<Applies, Dropped> {
        self.evaluate(index, values, &mut context)
    }

    /// Evaluates the flag, conditions and key of a rule that matched this descriptor. Ignores other
    /// rules' `replaces` and `last`. Does not allocate.
    ///
    /// # Errors
    /// Why the rule does not apply.
    // spec: pol-8, ord-7
    #[inline]
    pub fn ask_entries(
        &self,
        index: RuleIdx,
        entries: Entries<'_>,
        mut context: &Context<'_>,
    ) -> Result<Applies, Dropped> {
        self.evaluate_entries(index, entries, &mut context)
    }

    /// The entries that form a `match: request` rule's key, or `None` if the request does not
    /// supply them. Does not allocate.
    pub fn counted_by<'v>(
        &'v self,
        index: RuleIdx,
        values: &'v impl Values,
    ) -> Option<KeyEntries<'v>> {
        let mut entries = KeyEntries::new();
        self.read_key(index, values, &mut entries).ok()?;
        Some(entries)
    }

    /// Whether another rule's `replaces` or `last` displaces this one, and which.
    ///
    /// When a rule with `last: true` applies and is not itself replaced, all later rules of its
    /// domain are skipped for the request, whatever their `match`.
    // defines: pol-5
    // spec: rule-21
    pub fn stands_aside(&self, aside: &Aside, index: RuleIdx) -> Option<Dropped> {
        if let Some(by) = self.replaced_by(aside, index) {
            return Some(Dropped::Replaced(by));
        }
        // `may_displace` keeps a dry run from displacing an enforced rule.
        for &last in &aside.lasts {
            if last < index
                && self.domain_of(last) == self.domain_of(index)
                && self.may_displace(last, index)
                && aside.holds_against(self, last, index)
                && self.replaced_by(aside, last).is_none()
            {
                return Some(Dropped::AfterLast(last));
            }
        }
        None
    }

    /// The first rule in `aside` that replaces this one.
    #[inline]
    fn replaced_by(&self, aside: &Aside, index: RuleIdx) -> Option<RuleIdx> {
        aside
            .replacing
            .iter()
            .copied()
            .find(|by| self.replaces(*by, index) && aside.holds_against(self, *by, index))
    }

    fn domain_of(&self, index: RuleIdx) -> Option<&str> {
        Some(&self.rule(index)?.domain)
    }
}

/// The attribute names and values that form a rule's key, in the rule's order.
pub type KeyEntries<'v> = ArrayVec<(&'v [u8], &'v [u8]), MAX_DESCRIPTOR_ENTRIES>;

#[cfg(test)]
mod tests;
