//! Evaluates rules against a request: which apply, with what key and limit, and why others do not.
//!
//! Every adapter follows this order: phase (before or after the response), flag, conditions and
//! key, then `replaces`, then `last`. Each flag is read once per request. A rule that needs an
//! unreadable attribute is skipped as [`Dropped::Unreadable`]. Nothing here locks or counts hits,
//! and only [`Aside`] can allocate.

use std::cell::RefCell;
use std::fmt;

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use crate::attributes::{AttributeRef, Found};
use crate::bindings::{Bindings, STATUS};
use crate::compiled::CompiledRule;
use crate::condition::{any_holds, Forms};
use crate::control::{Flag, Share, Switch};
use crate::internal::{lists, normal_form};
use crate::key::{flag_key, Key, KeyHasher};
use crate::limits::{MAX_DESCRIPTOR_ENTRIES, MAX_FLAGS, MAX_MATCHED_RULES, MAX_STANDING};
use crate::request_index::Scan;
use crate::rule::{DescriptorPattern, Rule};
use crate::table::{RuleIdx, RuleTable};
use crate::tier::ChargeAfter;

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
}

impl Aside {
    /// Records that a rule applies. Allocates beyond [`MAX_STANDING`] rules of either kind.
    #[inline]
    pub fn note(&mut self, table: &RuleTable, index: RuleIdx) {
        if table.any_aside() {
            self.take(table, index);
        }
    }

    #[cold]
    fn take(&mut self, table: &RuleTable, index: RuleIdx) {
        let Some(rule) = table.rule(index) else {
            return;
        };
        let keep = |of: &mut SmallVec<[RuleIdx; MAX_STANDING]>| {
            if !of.contains(&index) {
                of.push(index);
            }
        };
        if !rule.replaces.is_empty() {
            keep(&mut self.replacing);
        }
        if rule.last {
            keep(&mut self.lasts);
        }
    }
}

impl RuleTable {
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
        let visit = |index, outcome| match outcome {
            Ok(_) if out.is_full() => dropped(index, Dropped::TooMany),
            Ok(applies) => out.push(applies),
            Err(why) => dropped(index, why),
        };
        self.for_each_request_rule(domain, values, context, aside, Scan::All, visit);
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
                let applies = || self.evaluation(index, values, context)?.fits();
                let may_apply =
                    || lists::is_awaited_by(self, index) && applies() == Err(Dropped::Unreadable);
                // spec: lkp-6
                if normal_form::displaces(self, index, values) && applies().is_ok() || may_apply() {
                    aside.note(self, index);
                }
            });
        }
        let evaluate = |index| {
            let evaluation = self.evaluation(index, values, context)?;
            let fit = evaluation.fits()?;
            match self.stands_aside(aside, index) {
                Some(why) => Err(why),
                None => evaluation.charge(fit),
            }
        };
        rules.for_each(scan, values, |index| visit(index, evaluate(index)));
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
        let evaluation = self.evaluation(index, values, context)?;
        evaluation.charge(evaluation.fits()?)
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
        let evaluation = self.evaluation(index, &values, context)?;
        let key = || {
            let key = self.legacy_key(context.hasher, index, values.entries, 0);
            key.ok_or(Dropped::Unreadable)
        };
        evaluation.is_switched_on(key)?;
        evaluation.conditions_hold()?;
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
        key_entries(self.rule(index)?, bindings, values).ok()
    }

    /// Whether another rule's `replaces` or `last` displaces this one, and which.
    // spec: rule-21, pol-5
    pub fn stands_aside(&self, aside: &Aside, index: RuleIdx) -> Option<Dropped> {
        let replaced = |index: RuleIdx| {
            let mut by = aside.replacing.iter().copied();
            by.find(|by| self.replaces(*by, index))
        };
        if let Some(by) = replaced(index) {
            return Some(Dropped::Replaced(by));
        }
        let domain = |at: RuleIdx| self.rule(at).map(|rule| &rule.domain);
        let stops = |last: &RuleIdx| {
            let precedes = *last < index && domain(*last) == domain(index);
            precedes && self.may_displace(*last, index) && replaced(*last).is_none()
        };
        let by = aside.lasts.iter().copied().find(stops);
        by.map(Dropped::AfterLast)
    }

    fn evaluation<'a, V: Values>(
        &'a self,
        index: RuleIdx,
        values: &'a V,
        context: &'a Context<'a>,
    ) -> Result<Evaluation<'a, V>, Dropped> {
        let rule = self.rule(index).ok_or(Dropped::Unreadable)?;
        let compiled = self.compiled(index).ok_or(Dropped::Unreadable)?;
        let bindings = compiled.bindings.as_ref().ok_or(Dropped::Unreadable)?;
        Ok(Evaluation {
            table: self,
            index,
            rule,
            compiled,
            bindings,
            values,
            context,
        })
    }
}

/// The evaluation of one rule against one request.
struct Evaluation<'a, V> {
    table: &'a RuleTable,
    index: RuleIdx,
    rule: &'a Rule,
    compiled: &'a CompiledRule,
    bindings: &'a Bindings,
    values: &'a V,
    context: &'a Context<'a>,
}

impl<V: Values> Evaluation<'_, V> {
    /// Checks phase, flag, conditions, key and tier, and returns when to charge and under which
    /// limit. A rule that passes is charged unless another displaces it.
    fn fits(&self) -> Result<(Counted, Option<u32>), Dropped> {
        let counted = self.counted()?;
        self.is_switched_on(|| self.flag_key())?;
        self.conditions_hold()?;
        let keys = self.rule.descriptors.iter().zip(&self.bindings.keys);
        let mut values = keys.map(|(part, at)| key_value(part, *at, self.values));
        values.try_for_each(|value| value.map(|_| ()))?;
        Ok((counted, self.tier()?))
    }

    /// Computes the key of a rule that applies.
    fn charge(&self, (counted, limit): (Counted, Option<u32>)) -> Result<Applies, Dropped> {
        Ok(Applies {
            rule: self.index,
            key: self.key((self.context.era)(self.index))?,
            limit,
            counted,
        })
    }

    fn is_switched_on(&self, key: impl FnOnce() -> Result<Key, Dropped>) -> Result<(), Dropped> {
        match &self.rule.switch {
            Some(switch) => self.test_flag(switch, self.compiled.flag, self.bindings.flag_by, key),
            None => Ok(()),
        }
    }

    /// Tests a flag, failing with [`Dropped::Flag`]. `key` computes the rule's key in reset
    /// generation 0, and is called only for a partial rollout without `by`.
    // spec: ord-7, ord-9, pol-12
    fn test_flag(
        &self,
        switch: &Switch,
        index: FlagIdx,
        by: AttributeRef,
        key: impl FnOnce() -> Result<Key, Dropped>,
    ) -> Result<(), Dropped> {
        let flag = &switch.flag;
        let share = self.context.flags.share(index, flag);
        let on = match (share.is_partial(), &flag.by) {
            (false, _) => share == Share::ON,
            (true, None) => share.admits(key()?),
            (true, Some(name)) => match self.values.value(name, by) {
                Found::Value(value) => {
                    share.admits(flag_key(self.context.hasher, &flag.name, value))
                }
                Found::Absent => false,
                Found::Failed => return Err(Dropped::Unreadable),
            },
        };
        if on == switch.on {
            Ok(())
        } else {
            Err(Dropped::Flag)
        }
    }

    /// When to charge, given whether the request has a response status.
    // spec: pol-16, pol-17
    fn counted(&self) -> Result<Counted, Dropped> {
        let status = match self.values.value(STATUS.as_bytes(), self.bindings.status) {
            Found::Value(status) => Some(status),
            Found::Absent => None,
            Found::Failed => return Err(Dropped::Unreadable),
        };
        let charge = match &self.rule.charge {
            // The end of the request settles a reservation, and no second evaluation.
            Some(_) if self.table.holds(self.index) => None,
            Some(charge) if self.is_deferred(charge)? => Some(charge),
            _ => None,
        };
        match (charge, status) {
            (None, None) => Ok(Counted::Now),
            (Some(_), None) => Ok(Counted::Read),
            (None, Some(_)) => Err(Dropped::Phase),
            (Some(charge), Some(status)) if charge.fits(status) => Ok(Counted::Late),
            (Some(_), Some(_)) => Err(Dropped::Status),
        }
    }

    /// Whether the charge is deferred until the response, which can depend on a flag.
    // spec: pol-17
    fn is_deferred(&self, charge: &ChargeAfter) -> Result<bool, Dropped> {
        let Some(switch) = &charge.switch else {
            return Ok(true);
        };
        let (flag, by) = (self.compiled.charge_flag, self.bindings.charge_flag_by);
        match self.test_flag(switch, flag, by, || self.flag_key()) {
            Ok(()) => Ok(true),
            Err(Dropped::Flag) => Ok(false),
            Err(why) => Err(why),
        }
    }

    // spec: pol-7, pol-9
    fn conditions_hold(&self) -> Result<(), Dropped> {
        let holds = |list, refs, forms| {
            any_holds(list, refs, self.values, forms).ok_or(Dropped::Unreadable)
        };
        let (rule, bindings) = (self.rule, self.bindings);
        if !rule.only_if.is_empty() && !holds(&rule.only_if, &bindings.only_if, Forms::Any)? {
            return Err(Dropped::OnlyIf);
        }
        if holds(&rule.except_if, &bindings.except_if, Forms::Given)? {
            return Err(Dropped::ExceptIf);
        }
        Ok(())
    }

    /// The limit of the request's tier, or else the rule's own. `None` if the rule has no tiers.
    // spec: pol-14
    fn tier(&self) -> Result<Option<u32>, Dropped> {
        let Some(tiers) = &self.rule.tiers else {
            return Ok(None);
        };
        let own = Some(self.rule.algorithm.limit());
        let has_failed = |name| self.values.value(name, self.bindings.limit_from) == Found::Failed;
        match self.values.value(tiers.by(), self.bindings.tier) {
            Found::Failed => Err(Dropped::Unreadable),
            _ if self.compiled.defers_limit => match tiers.limit_from().is_some_and(has_failed) {
                true => Err(Dropped::Unreadable),
                false => Ok(None),
            },
            Found::Value(value) => Ok(tiers.limit_for(value).or(own)),
            Found::Absent => Ok(own),
        }
    }

    /// The key that selects this request in a partial rollout.
    fn flag_key(&self) -> Result<Key, Dropped> {
        let entries = key_entries(self.rule, self.bindings, self.values)?;
        let key = self
            .table
            .legacy_key(self.context.hasher, self.index, &entries, 0);
        key.ok_or(Dropped::Unreadable)
    }

    /// The rule's key in a reset generation.
    fn key(&self, era: u32) -> Result<Key, Dropped> {
        let entries = key_entries(self.rule, self.bindings, self.values)?;
        let key = self
            .table
            .key(self.context.hasher, self.index, &entries, era);
        key.ok_or(Dropped::Unreadable)
    }
}

/// The attribute names and values that form a rule's key, in the rule's order.
pub type KeyEntries<'v> = ArrayVec<(&'v [u8], &'v [u8]), MAX_DESCRIPTOR_ENTRIES>;

fn key_entries<'v>(
    rule: &'v Rule,
    bindings: &Bindings,
    values: &'v impl Values,
) -> Result<KeyEntries<'v>, Dropped> {
    let mut entries = KeyEntries::new();
    for (part, at) in rule.descriptors.iter().zip(&bindings.keys) {
        let entry = (part.key.as_slice(), key_value(part, *at, values)?);
        // Cannot fail: a rule has at most `MAX_DESCRIPTOR_ENTRIES` entries.
        let _ = entries.try_push(entry);
    }
    Ok(entries)
}

/// The value of one entry of a rule's key, after applying its fallback.
// spec: pol-3, pol-6
fn key_value<'v>(
    part: &'v DescriptorPattern,
    at: AttributeRef,
    values: &'v impl Values,
) -> Result<&'v [u8], Dropped> {
    match (values.value(&part.key, at), &part.fallback) {
        (Found::Value(value), Some(fallback)) => Ok(fallback.known_or_own(value)),
        (Found::Absent, Some(fallback)) => Ok(&fallback.value),
        (Found::Value(value), None) if part.value.matches(value) => Ok(value),
        (Found::Value(_), None) => Err(Dropped::Value),
        (Found::Absent, None) => Err(Dropped::Absent),
        (Found::Failed, _) => Err(Dropped::Unreadable),
    }
}

#[cfg(test)]
mod tests;
