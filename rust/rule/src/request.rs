//! Evaluates rules against a request: which apply, with what key and limit, and why others do not.
//!
//! Every adapter follows this order: phase (before or after the response), flag, conditions and
//! key, then `replaces`, then `last`. Each flag is read once per request. A rule that needs an
//! unreadable attribute is skipped as [`Dropped::Unreadable`]. Nothing here locks or counts hits,
//! and only [`Aside`] can allocate.

mod evaluation;

use std::cell::RefCell;
use std::fmt;

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use crate::attributes::{AttributeRef, Found};
use crate::control::{Flag, Share};
use crate::internal::{lists, normal_form};
use crate::key::{Key, KeyHasher};
use crate::limits::{MAX_DESCRIPTOR_ENTRIES, MAX_FLAGS, MAX_MATCHED_RULES, MAX_STANDING};
use crate::request_index::Scan;
use crate::table::{RuleIdx, RuleTable};
use evaluation::{read_key, Evaluation, Terms};

pub use crate::attributes::value::Values;
pub use crate::compiled::FlagIdx;

/// A descriptor's entries, viewed as attributes. The first of any duplicate keys wins.
#[derive(Clone, Copy, Debug)]
pub struct Entries<'e> {
    /// The keys and values, as they are hashed into a counter key.
    pub entries: &'e [(&'e [u8], &'e [u8])],
    /// Whether `path` may include a query string, which conditions ignore.
    // spec: pol-10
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

/// Strips the query and fragment from a path, for adapters whose paths include them.
// spec: pol-10
pub fn without_query(path: &[u8]) -> &[u8] {
    let end = path.iter().position(|byte| matches!(byte, b'?' | b'#'));
    end.map_or(path, |end| &path[..end])
}

/// A per-request cache of flag values, so that all rules see the same value of each flag.
// spec: pol-12
pub struct FlagStates<'f> {
    ask: &'f dyn Fn(FlagIdx) -> Option<Share>,
    known: RefCell<ArrayVec<(FlagIdx, Option<Share>), MAX_FLAGS>>,
}

impl<'f> FlagStates<'f> {
    /// Creates an empty cache. `ask` is called at most once per flag, and returns the value that
    /// the flag was set to, or `None` for its default.
    #[inline]
    pub fn new(ask: &'f dyn Fn(FlagIdx) -> Option<Share>) -> Self {
        FlagStates {
            ask,
            known: RefCell::new(ArrayVec::new()),
        }
    }

    fn share(&self, index: FlagIdx, flag: &Flag) -> Share {
        let mut known = self.known.borrow_mut();
        let set = match known.iter().find(|(at, _)| *at == index) {
            Some((_, set)) => *set,
            None => {
                let set = (self.ask)(index);
                // Cannot fail: a configuration has at most `MAX_FLAGS` flags.
                let _ = known.try_push((index, set));
                set
            }
        };
        set.unwrap_or(flag.default)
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
    /// Returns a rule's reset generation.
    pub era: &'c dyn Fn(RuleIdx) -> u32,
    /// The request's flag values.
    pub flags: &'c FlagStates<'c>,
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
    /// Those of them that only might apply, since they lack a lookup's entries.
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

    /// Records that a rule might apply, but for a lookup that has not loaded. spec: lkp-6
    ///
    /// Unstable.
    #[doc(hidden)]
    #[cold]
    pub fn note_awaited(&mut self, table: &RuleTable, index: RuleIdx) {
        if table.any_aside() {
            self.take(table, index);
            self.awaited.push(index);
        }
    }

    /// Whether one of its rules displaces `other`, given that it names or precedes that.
    fn holds_against(&self, table: &RuleTable, own: RuleIdx, other: RuleIdx) -> bool {
        if !self.awaited.contains(&own) {
            return true;
        }
        let rules = table.rule(own).zip(table.rule(other));
        rules.is_some_and(|(own, other)| lists::may_spare(own, other))
    }

    #[cold]
    fn take(&mut self, table: &RuleTable, index: RuleIdx) {
        let Some(rule) = table.rule(index) else {
            return;
        };
        if !rule.replaces.is_empty() && !self.replacing.contains(&index) {
            self.replacing.push(index);
        }
        if rule.last && !self.lasts.contains(&index) {
            self.lasts.push(index);
        }
    }
}

impl RuleTable {
    /// Whether all rules have `match: request`, so that none matches a whole descriptor.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline]
    pub fn has_only_requests(&self) -> bool {
        self.requests.has_all_rules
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
        context: &Context<'_>,
        aside: &mut Aside,
        scan: Scan,
        mut visit: impl FnMut(RuleIdx, Result<Applies, Dropped>),
    ) {
        let Some(rules) = self.requests.domain(domain) else {
            return;
        };
        // A rule can replace an earlier one, so these are found first.
        if self.any_aside() {
            rules.for_each(scan, values, |index| {
                self.note_if_displacing(index, values, context, aside);
            });
        }
        let aside = self.any_aside().then_some(&*aside);
        let mut status = None;
        rules.for_each(scan, values, |index| {
            visit(
                index,
                self.evaluate(index, values, context, aside, &mut status),
            );
        });
    }

    /// Notes a rule whose `replaces` and `last` take effect for this request. They do if the rule
    /// applies, and also if it might apply but for a lookup that has not loaded yet.
    // spec: lkp-6
    #[inline]
    fn note_if_displacing(
        &self,
        index: RuleIdx,
        values: &impl Values,
        context: &Context<'_>,
        aside: &mut Aside,
    ) {
        if normal_form::displaces(self, index, values) && self.check(index, values, context).is_ok()
        {
            aside.note(self, index);
        } else if lists::is_awaited_by(self, index)
            && matches!(self.check(index, values, context), Err(Dropped::Unreadable))
        {
            aside.note_awaited(self, index);
        }
    }

    /// Checks a rule on its own, without computing its key.
    #[inline(never)]
    fn check(
        &self,
        index: RuleIdx,
        values: &impl Values,
        context: &Context<'_>,
    ) -> Result<Terms, Dropped> {
        let evaluation = Evaluation::new(self, index, values, context)?;
        evaluation.check(evaluation.status(), &mut KeyEntries::new())
    }

    /// As [`RuleTable::ask`], but a rule in `aside` can displace this one. `status` keeps that
    /// attribute for the request's next rule.
    #[inline(always)]
    fn evaluate<'a>(
        &'a self,
        index: RuleIdx,
        values: &'a impl Values,
        context: &'a Context<'_>,
        aside: Option<&Aside>,
        status: &mut Option<Found<'a>>,
    ) -> Result<Applies, Dropped> {
        let evaluation = Evaluation::new(self, index, values, context)?;
        let status = *status.get_or_insert_with(|| evaluation.status());
        let mut entries = KeyEntries::new();
        let terms = evaluation.check(status, &mut entries)?;
        match aside.and_then(|aside| self.stands_aside(aside, index)) {
            Some(why) => Err(why),
            None => evaluation.apply(terms, &entries),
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
        context: &Context<'_>,
    ) -> Result<Applies, Dropped> {
        self.evaluate(index, values, context, None, &mut None)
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
        context: &Context<'_>,
    ) -> Result<Applies, Dropped> {
        let limit = if self.is_plain(index) {
            None
        } else {
            self.check_entries(index, entries, context)?
        };
        let era = (context.era)(index);
        let key = self.key(context.hasher, index, entries.entries, era);
        Ok(Applies {
            rule: index,
            key: key.ok_or(Dropped::Unreadable)?,
            limit,
            counted: Counted::Now,
        })
    }

    #[cold]
    fn check_entries(
        &self,
        index: RuleIdx,
        values: Entries<'_>,
        context: &Context<'_>,
    ) -> Result<Option<u32>, Dropped> {
        let evaluation = Evaluation::new(self, index, &values, context)?;
        evaluation.check_flag(|| {
            self.legacy_key(context.hasher, index, values.entries, 0)
                .ok_or(Dropped::Unreadable)
        })?;
        evaluation.check_conditions()?;
        evaluation.tier()
    }

    /// The entries that form a `match: request` rule's key, or `None` if the request does not
    /// supply them. Does not allocate.
    pub fn counted_by<'v>(
        &'v self,
        index: RuleIdx,
        values: &'v impl Values,
    ) -> Option<KeyEntries<'v>> {
        let bindings = self.compiled(index)?.bindings.as_ref()?;
        let mut entries = KeyEntries::new();
        read_key(self.rule(index)?, bindings, values, &mut entries).ok()?;
        Some(entries)
    }

    /// Whether another rule's `replaces` or `last` displaces this one, and which.
    // spec: rule-21, pol-5
    pub fn stands_aside(&self, aside: &Aside, index: RuleIdx) -> Option<Dropped> {
        if let Some(by) = self.replaced_by(aside, index) {
            return Some(Dropped::Replaced(by));
        }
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
