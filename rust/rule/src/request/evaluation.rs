//! Evaluates one rule against one request: phase, flag, conditions, key and tier.

use super::{Applies, Context, Counted, Dropped, KeyEntries, Values};
use crate::attributes::{AttributeRef, Found};
use crate::bindings::{Bindings, STATUS};
use crate::compiled::{CompiledRule, FlagIdx};
use crate::condition::{any_holds, Alternative, ClauseRefs, Forms};
use crate::control::{Share, Switch};
use crate::internal::lists;
use crate::key::{flag_key, Key};
use crate::rule::{DescriptorPattern, Rule};
use crate::table::{RuleIdx, RuleTable};
use crate::tier::{ChargeAfter, Tiers};

/// When a rule charges a request, and under which limit. See [`Applies`].
#[derive(Clone, Copy)]
pub(super) struct Terms {
    counted: Counted,
    limit: Option<u32>,
}

/// The evaluation of one rule against one request.
pub(super) struct Evaluation<'a, V> {
    table: &'a RuleTable,
    index: RuleIdx,
    rule: &'a Rule,
    compiled: &'a CompiledRule,
    bindings: &'a Bindings,
    values: &'a V,
    context: &'a Context<'a>,
}

impl<'a, V: Values> Evaluation<'a, V> {
    #[inline(always)]
    pub(super) fn new(
        table: &'a RuleTable,
        index: RuleIdx,
        values: &'a V,
        context: &'a Context<'a>,
    ) -> Result<Self, Dropped> {
        let rule = table.rule(index).ok_or(Dropped::Unreadable)?;
        let compiled = table.compiled(index).ok_or(Dropped::Unreadable)?;
        let bindings = compiled.bindings.as_ref().ok_or(Dropped::Unreadable)?;
        Ok(Evaluation {
            table,
            index,
            rule,
            compiled,
            bindings,
            values,
            context,
        })
    }

    /// The request's status, which is the same for all its rules.
    pub(super) fn status(&self) -> Found<'a> {
        self.values.value(STATUS.as_bytes(), self.bindings.status)
    }

    /// Checks phase, flag, conditions, key and tier, and adds the key to `entries`. A rule that
    /// passes is charged unless another displaces it.
    #[inline(always)]
    pub(super) fn check(
        &self,
        status: Found<'_>,
        entries: &mut KeyEntries<'a>,
    ) -> Result<Terms, Dropped> {
        let counted = match (status, &self.rule.charge) {
            (Found::Absent, None) => Counted::Now,
            _ => self.counted(status)?,
        };
        self.check_flag(|| self.flag_key())?;
        self.check_conditions()?;
        read_key(self.rule, self.bindings, self.values, entries)?;
        let limit = self.tier()?;
        Ok(Terms { counted, limit })
    }

    /// Hashes the key of a rule that applies.
    #[inline(always)]
    pub(super) fn apply(&self, terms: Terms, entries: &KeyEntries<'_>) -> Result<Applies, Dropped> {
        let generation = (self.context.era)(self.index);
        let key = self
            .table
            .key(self.context.hasher, self.index, entries, generation);
        Ok(Applies {
            rule: self.index,
            key: key.ok_or(Dropped::Unreadable)?,
            limit: terms.limit,
            counted: terms.counted,
        })
    }

    /// Tests the rule's `if_flag` or `unless_flag`, if it has one.
    pub(super) fn check_flag(
        &self,
        key: impl FnOnce() -> Result<Key, Dropped>,
    ) -> Result<(), Dropped> {
        match &self.rule.switch {
            Some(switch) => self.test_flag(switch, self.compiled.flag, self.bindings.flag_by, key),
            None => Ok(()),
        }
    }

    /// Tests a flag, failing with [`Dropped::Flag`]. `key` computes the rule's key in reset
    /// generation 0, and is called only for a partial rollout without `by`.
    // spec: ord-7, ord-9, pol-12
    #[inline(never)]
    fn test_flag(
        &self,
        switch: &Switch,
        index: FlagIdx,
        by: AttributeRef,
        key: impl FnOnce() -> Result<Key, Dropped>,
    ) -> Result<(), Dropped> {
        let flag = &switch.flag;
        let share = self.context.flags.share(index, flag);
        let on = match &flag.by {
            _ if !share.is_partial() => share == Share::ON,
            None => share.admits(key()?),
            Some(name) => match self.values.value(name, by) {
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
    #[inline(never)]
    fn counted(&self, status: Found<'_>) -> Result<Counted, Dropped> {
        let status = match status {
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
        let flag = self.compiled.charge_flag;
        let by = self.bindings.charge_flag_by;
        match self.test_flag(switch, flag, by, || self.flag_key()) {
            Ok(()) => Ok(true),
            Err(Dropped::Flag) => Ok(false),
            Err(why) => Err(why),
        }
    }

    // spec: pol-7, pol-9
    #[inline(always)]
    pub(super) fn check_conditions(&self) -> Result<(), Dropped> {
        let only_if = &self.rule.only_if;
        if !only_if.is_empty() && !self.holds(only_if, &self.bindings.only_if, Forms::Any)? {
            return Err(Dropped::OnlyIf);
        }
        let except_if = &self.rule.except_if;
        if !except_if.is_empty() && self.holds(except_if, &self.bindings.except_if, Forms::Given)? {
            return Err(Dropped::ExceptIf);
        }
        Ok(())
    }

    #[inline]
    fn holds(
        &self,
        list: &[Alternative],
        refs: &ClauseRefs,
        forms: Forms,
    ) -> Result<bool, Dropped> {
        any_holds(list, refs, self.values, forms).ok_or(Dropped::Unreadable)
    }

    /// The limit of the request's tier, or else the rule's own. `None` if the rule has no tiers.
    // spec: pol-14
    #[inline(always)]
    pub(super) fn tier(&self) -> Result<Option<u32>, Dropped> {
        let Some(tiers) = &self.rule.tiers else {
            return Ok(None);
        };
        let own = Some(self.rule.algorithm.limit());
        match self.values.value(tiers.by(), self.bindings.tier) {
            Found::Failed => self.highest_tier(tiers),
            _ if self.compiled.defers_limit => {
                if let Some(name) = tiers.limit_from() {
                    if self.values.value(name, self.bindings.limit_from) == Found::Failed {
                        return self.highest_tier(tiers);
                    }
                }
                Ok(None)
            }
            Found::Value(value) => Ok(tiers.limit_for(value).or(own)),
            Found::Absent => Ok(own),
        }
    }

    /// As [`Evaluation::tier`], for a request whose tier cannot be read. If that is for want of a
    /// lookup's entries, it gets the benefit of the doubt. spec: lkp-6
    #[cold]
    fn highest_tier(&self, tiers: &Tiers) -> Result<Option<u32>, Dropped> {
        if !lists::is_awaited_by(self.table, self.index) {
            return Err(Dropped::Unreadable);
        }
        if self.compiled.defers_limit {
            return Ok(None);
        }
        let limits = tiers.all().iter().map(|tier| tier.limit);
        Ok(Some(limits.fold(self.rule.algorithm.limit(), u32::max)))
    }

    /// The key that selects this request in a partial rollout.
    fn flag_key(&self) -> Result<Key, Dropped> {
        let mut entries = KeyEntries::new();
        read_key(self.rule, self.bindings, self.values, &mut entries)?;
        self.table
            .legacy_key(self.context.hasher, self.index, &entries, 0)
            .ok_or(Dropped::Unreadable)
    }
}

/// Adds the entries of a rule's key. They are too large to be returned for free.
#[inline(always)]
pub(super) fn read_key<'v>(
    rule: &'v Rule,
    bindings: &Bindings,
    values: &'v impl Values,
    entries: &mut KeyEntries<'v>,
) -> Result<(), Dropped> {
    for (part, at) in rule.descriptors.iter().zip(&bindings.keys) {
        let entry = (part.key.as_slice(), key_value(part, *at, values)?);
        // Cannot fail: a rule has at most `MAX_DESCRIPTOR_ENTRIES` entries.
        let _ = entries.try_push(entry);
    }
    Ok(())
}

/// The value of one entry of a rule's key, after applying its fallback.
// spec: pol-3, pol-6
#[inline(always)]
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
