//! Evaluates a domain's rules against one request, without counting anything.
//!
//! Every adapter follows this order. For each set of attributes, a rule is skipped if it:
//!
//! 1. is disabled,
//! 2. belongs to the other phase (before or after the response),
//! 3. is switched off by a flag,
//! 4. fails `only_if`,
//! 5. matches `except_if`, or
//! 6. lacks an attribute of its key.
//!
//! The other rules apply. Replaced rules are then removed, followed by the rules after a `last`
//! rule, and the rest are charged. `replaces` and `last` take effect whenever their rule applies,
//! and not when it is skipped. A dry run or quota displaces only other dry runs and quotas, so that
//! adding one changes no verdict. The exception is a limit of envoyproxy/ratelimit, which replaces
//! any rule, as in that service.
//!
//! A rule that needs an unreadable attribute is skipped as [`Dropped::Unreadable`].
//!
//! An ordinary rule is evaluated from its [`Step`] alone. Phases, flags and keys of several values
//! read the full [`crate::Rule`], in functions that stay out of line so that the common path is
//! short.
// defines: pol-4

use std::hint::cold_path;

use crate::attributes::{AttributeRef, Found};
use crate::bindings::STATUS;
use crate::condition::{Condition, Forms};
use crate::control::{Share, Switch};
use crate::key::{Key, KeyHasher, flag_key};
use crate::lists;
use crate::program::Program;
use crate::request::{Applies, Aside, Counted, Dropped, Entries, KeyEntries, Values};
use crate::request_index::{Candidates, Scan};
use crate::rule::{DescriptorPattern, ValuePattern};
use crate::step::{FlagIdx, Step};
use crate::table::{RuleIdx, RuleTable};
use crate::tier::BoundTiers;

/// Computes a request's [former key](RuleTable::former_key), which most rules never need.
pub type FormerKey<'f> = &'f dyn Fn() -> Option<Key>;

/// What evaluation needs besides the request's attributes.
pub trait Environment {
    /// Computes counter keys.
    fn hasher(&self) -> &KeyHasher;

    /// A rule's reset generation: a number in its keys that an operator's reset raises, so that
    /// counting starts again from zero.
    fn generation(&self, rule: RuleIdx) -> u32;

    /// What a flag is set to, or `None` for its default. It must not change during a request.
    fn flag(&mut self, flag: FlagIdx) -> Option<Share>;

    /// The request's [former key](RuleTable::former_key), if the request stays under that instead
    /// of `key`.
    fn kept_key(&self, _rule: RuleIdx, _key: Key, _former: FormerKey<'_>) -> Option<Key> {
        None
    }

    /// The counter key of one value, for a rule that hashes its values as they are. The entry's
    /// name is not hashed, so it is left empty. The pipeline overrides this method to reuse cached
    /// hash states.
    fn key_of_value(&mut self, table: &RuleTable, rule: RuleIdx, value: &[u8]) -> Option<Key> {
        table.key(self.hasher(), rule, &[(b"", value)], self.generation(rule))
    }
}

/// The working memory of an evaluation, which a caller keeps for its next requests.
#[derive(Debug, Default)]
pub struct Workspace {
    /// The rules that the selected ones override: by naming them in `replaces`, or by `last`, which
    /// skips all later rules.
    pub aside: Aside,
    candidates: Candidates,
}

/// A rule's test of one run-time flag, with the flag's index and the attribute that a percentage
/// rollout selects by.
struct FlagTest<'r> {
    switch: &'r Switch,
    index: FlagIdx,
    by: AttributeRef,
}

impl RuleTable {
    /// Evaluates a program's rules with `match: request`, as far as `scan` says, and visits each
    /// outcome in configuration order. See [`RuleTable::for_each_request_rule`].
    #[inline(always)]
    pub fn evaluate_all(
        &self,
        program: &Program,
        scan: Scan,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
        memory: &mut Workspace,
        mut visit: impl FnMut(RuleIdx, Result<Applies, Dropped>),
    ) {
        let Workspace { aside, candidates } = memory;
        let rules = program.requests.candidates(scan, values, candidates);
        let any_aside = self.any_aside();
        // A rule can replace an earlier one, so the rules that displace others are found first.
        if any_aside {
            cold_path();
            self.note_displacing(rules, values, environment, aside);
        }
        // All rules of a domain read the same status.
        let mut lacks_status = false;
        for &rule in rules {
            let mut result = self.run_step(rule, values, environment, &mut lacks_status);
            if any_aside && result.is_ok() {
                cold_path();
                result = self.stands_aside(aside, rule).map_or(result, Err);
            }
            visit(rule, result);
        }
    }

    #[inline(never)]
    fn note_displacing(
        &self,
        rules: &[RuleIdx],
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
        aside: &mut Aside,
    ) {
        for &rule in rules {
            self.note_if_displacing(rule, values, environment, aside);
        }
    }

    /// Notes a rule whose `replaces` and `last` take effect for this request. They do if the rule
    /// applies, and also if it might apply but for a lookup that has not loaded yet. Without that
    /// second case, a general rule would limit the clients that the lookup will spare.
    // spec: lkp-6
    fn note_if_displacing(
        &self,
        rule: RuleIdx,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
        aside: &mut Aside,
    ) {
        // The status is ignored. A rule that was skipped before the response must not be charged
        // after it, although the rule that displaced it has nothing to do by then.
        let mut before_response = || self.evaluate_with(rule, values, environment, true);
        if self.lifts_others(rule, values) && before_response().is_ok() {
            aside.note(self, rule);
        } else if lists::is_awaited_by(self, rule) && before_response() == Err(Dropped::Unreadable)
        {
            aside.note_awaited(self, rule);
        }
    }

    /// Whether a rule, if it applies, also lifts the rules that it replaces or overrides.
    ///
    /// It must then apply however a server reads the path. Otherwise it still counts the request,
    /// so a respelling neither escapes this rule nor the others. spec: pol-23
    pub fn lifts_others(&self, rule: RuleIdx, values: &(impl Values + ?Sized)) -> bool {
        if !self.can_lift(rule) {
            return false;
        }
        let Some(step) = self.step(rule) else {
            return false;
        };
        let surely_holds = |condition: &Condition| {
            condition.is_empty() || condition.holds(values, Forms::Every) == Some(true)
        };
        let mut bindings = step.bindings.iter();
        surely_holds(&step.only_if)
            && bindings.all(|bindings| surely_holds(&bindings.path_value))
            && step.except_if.holds(values, Forms::Any) != Some(true)
    }

    /// Evaluates one rule with `match: request` on its own. See [`RuleTable::ask`].
    ///
    /// # Errors
    /// Why the rule does not apply.
    #[inline(always)]
    pub fn evaluate(
        &self,
        rule: RuleIdx,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
    ) -> Result<Applies, Dropped> {
        self.evaluate_with(rule, values, environment, false)
    }

    /// As [`RuleTable::evaluate`]. With `ignores_status`, the request counts as having no status.
    #[inline(never)]
    fn evaluate_with(
        &self,
        rule: RuleIdx,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
        mut ignores_status: bool,
    ) -> Result<Applies, Dropped> {
        // A plain rule has no flag, condition or tier, and is not an enabled `match: request` rule.
        // Its attribute names were never resolved, so it cannot be evaluated against a request.
        if self.is_plain(rule) {
            return Err(Dropped::Unreadable);
        }
        self.run_step(rule, values, environment, &mut ignores_status)
    }

    /// Evaluates one rule on its own. `lacks_status` remembers that the request has no `status`, so
    /// that its next rule need not read that attribute again.
    #[inline(always)]
    fn run_step(
        &self,
        rule: RuleIdx,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
        lacks_status: &mut bool,
    ) -> Result<Applies, Dropped> {
        let step = self.step(rule).ok_or(Dropped::Unreadable)?;
        let status = || values.value(STATUS.as_bytes(), step.status);
        *lacks_status = *lacks_status || matches!(status(), Found::Absent);
        let mut counted = Counted::Now;
        // The common case, with no status, flag or `charge`, skips the cold function.
        if step.has_charge || step.has_flag || !*lacks_status {
            let status = if *lacks_status {
                Found::Absent
            } else {
                status()
            };
            counted = self.check_phase_and_flag(rule, status, values, environment)?;
        }
        check_conditions(step, values)?;
        // The common key is one attribute without a pattern or fallback, and needs no array of
        // entries.
        let key = match &step.sole_key {
            Some(operand) => match operand.read(values) {
                Found::Value(value) => {
                    self.key_of_entries(rule, step, &[(b"", value)], environment)
                }
                Found::Absent => {
                    cold_path();
                    return Err(Dropped::Absent);
                }
                Found::Failed => {
                    cold_path();
                    None
                }
            },
            None => {
                cold_path();
                self.key_of_parts(rule, values, environment)?
            }
        };
        Ok(Applies {
            rule,
            key: key.ok_or(Dropped::Unreadable)?,
            limit: self.limit(rule, step, values)?,
            counted,
        })
    }

    /// Evaluates a rule that matched a whole descriptor. See [`RuleTable::ask_entries`].
    ///
    /// # Errors
    /// Why the rule does not apply.
    // spec: pol-8, ord-7
    #[inline(always)]
    pub fn evaluate_entries(
        &self,
        rule: RuleIdx,
        entries: Entries<'_>,
        environment: &mut impl Environment,
    ) -> Result<Applies, Dropped> {
        let step = self.step(rule).ok_or(Dropped::Unreadable)?;
        let mut limit = None;
        // A rule without bindings has no flag, condition or tier to test.
        if step.bindings.is_some() {
            limit = self.check_entries(rule, step, entries, environment)?;
        }
        let key = self.key_of_entries(rule, step, entries.entries, environment);
        Ok(Applies {
            rule,
            key: key.ok_or(Dropped::Unreadable)?,
            limit,
            counted: Counted::Now,
        })
    }

    /// Tests the flag and the conditions of a rule that matched a descriptor, and returns its
    /// limit.
    #[inline(never)]
    fn check_entries(
        &self,
        rule: RuleIdx,
        step: &Step,
        entries: Entries<'_>,
        environment: &mut impl Environment,
    ) -> Result<Option<u32>, Dropped> {
        if let Some(test) = self.own_flag(rule) {
            test.check(&entries, environment, |hasher| {
                let key = self.rollout_key(hasher, rule, entries.entries);
                key.ok_or(Dropped::Unreadable)
            })?;
        }
        check_conditions(step, &entries)?;
        self.limit(rule, step, &entries)
    }

    /// The key of a value under a rule that has one entry. `None` if there is no such rule.
    #[inline(always)]
    pub fn key_of_sole_value(
        &self,
        rule: RuleIdx,
        value: &[u8],
        environment: &mut impl Environment,
    ) -> Option<Key> {
        self.key_of_entries(rule, self.step(rule)?, &[(b"key", value)], environment)
    }

    /// The counter key of a rule's entries. A single value takes the environment's faster path.
    /// That needs `hashes_values`, which is false if an entry is `shared` or the rule follows
    /// envoyproxy/ratelimit, since the value is then not hashed as it is.
    #[inline(always)]
    fn key_of_entries(
        &self,
        rule: RuleIdx,
        step: &Step,
        entries: &[(&[u8], &[u8])],
        environment: &mut impl Environment,
    ) -> Option<Key> {
        match entries {
            [(_, value)] if step.hashes_values && !step.first_address.may_change(value) => {
                environment.key_of_value(self, rule, value)
            }
            _ => {
                cold_path();
                self.key_of_any_entries(rule, step, entries, environment)
            }
        }
    }

    #[inline(never)]
    fn key_of_any_entries(
        &self,
        rule: RuleIdx,
        step: &Step,
        entries: &[(&[u8], &[u8])],
        environment: &mut impl Environment,
    ) -> Option<Key> {
        let generation = environment.generation(rule);
        let key = match entries {
            [(_, value)] if step.hashes_values => {
                let network = step.first_address.counted(value);
                environment.key_of_value(self, rule, network.as_deref().unwrap_or(value))?
            }
            _ => self.key(environment.hasher(), rule, entries, generation)?,
        };
        let former = || self.former_key(environment.hasher(), rule, entries, generation);
        Some(environment.kept_key(rule, key, &former).unwrap_or(key))
    }

    /// The key of a `match: request` rule that has no `sole_key`, such as a rule with several
    /// values, a pattern or a fallback.
    #[inline(never)]
    fn key_of_parts(
        &self,
        rule: RuleIdx,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
    ) -> Result<Option<Key>, Dropped> {
        let step = self.step(rule).ok_or(Dropped::Unreadable)?;
        let mut entries = KeyEntries::new();
        self.read_key(rule, values, &mut entries)?;
        Ok(self.key_of_entries(rule, step, &entries, environment))
    }

    /// Appends the entries of a rule's key to `entries`. The caller provides that array, because
    /// returning it would copy about a kilobyte.
    ///
    /// # Errors
    /// Why the request does not supply the key.
    #[inline(always)]
    pub fn read_key<'v>(
        &'v self,
        rule: RuleIdx,
        values: &'v (impl Values + ?Sized),
        entries: &mut KeyEntries<'v>,
    ) -> Result<(), Dropped> {
        let bindings = self.step(rule).and_then(|step| step.bindings.as_ref());
        let (Some(rule), Some(bindings)) = (self.rule(rule), bindings) else {
            return Err(Dropped::Unreadable);
        };
        for (part, at) in rule.descriptors.iter().zip(&bindings.keys) {
            let value = match at {
                AttributeRef::Path(_) if !bindings.path_value.is_empty() => {
                    path_in_key(part, *at, &bindings.path_value, values)?
                }
                _ => key_value(part, *at, values)?,
            };
            let entry = (part.key.as_slice(), value);
            // Cannot fail: a rule has at most `MAX_DESCRIPTOR_ENTRIES` entries.
            let _ = entries.try_push(entry);
        }
        Ok(())
    }

    /// Finds when the rule charges, given whether the request has a response status. Then tests the
    /// rule's `if_flag` or `unless_flag`.
    // spec: pol-16, pol-17
    #[cold]
    fn check_phase_and_flag(
        &self,
        rule: RuleIdx,
        status: Found<'_>,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
    ) -> Result<Counted, Dropped> {
        if status == Found::Failed {
            return Err(Dropped::Unreadable);
        }
        // The key by which a flag at a percentage selects, as in `check_entries`.
        let rollout_key = |hasher: &KeyHasher| {
            let mut entries = KeyEntries::new();
            self.read_key(rule, values, &mut entries)?;
            let key = self.rollout_key(hasher, rule, &entries);
            key.ok_or(Dropped::Unreadable)
        };
        let mut charge = self.rule(rule).and_then(|rule| rule.charge.as_ref());
        if self.holds(rule) {
            // The rule has `reserve` or `concurrency`. What the request holds is settled when it
            // ends, and not by a second evaluation.
            charge = None;
        } else if let Some(test) = self.charge_flag(rule) {
            match test.check(values, environment, rollout_key) {
                Ok(()) => {}
                // The flag only defers the charge, so the rule still applies, and charges now.
                Err(Dropped::Flag) => charge = None,
                Err(why) => return Err(why),
            }
        }
        // A status is present only in the evaluation after the response. A rule with a deferred
        // charge reads its counter before the response, and is charged after it. Any other rule is
        // charged before the response, and skipped after it.
        let counted = match (charge, status.value()) {
            (None, None) => Counted::Now,
            (Some(_), None) => Counted::Read,
            (None, Some(_)) => return Err(Dropped::Phase),
            (Some(charge), Some(status)) if charge.fits(status) => Counted::Late,
            (Some(_), Some(_)) => return Err(Dropped::Status),
        };
        if let Some(test) = self.own_flag(rule) {
            test.check(values, environment, rollout_key)?;
        }
        Ok(counted)
    }

    /// The test of a rule's `if_flag` or `unless_flag`, which decides whether the rule applies.
    fn own_flag(&self, rule: RuleIdx) -> Option<FlagTest<'_>> {
        let step = self.step(rule)?;
        Some(FlagTest {
            switch: self.rule(rule)?.switch.as_ref()?,
            index: step.flag,
            by: step.bindings.as_ref()?.flag_by,
        })
    }

    /// The flag that decides whether a rule's charge waits for the response.
    fn charge_flag(&self, rule: RuleIdx) -> Option<FlagTest<'_>> {
        let step = self.step(rule)?;
        Some(FlagTest {
            switch: self.rule(rule)?.charge.as_ref()?.switch.as_ref()?,
            index: step.charge_flag,
            by: step.bindings.as_ref()?.charge_flag_by,
        })
    }

    /// The limit of the request's tier, or `None` if the rule has no tiers or the limit is found
    /// later. See [`Applies::limit`].
    // spec: pol-14
    #[inline(always)]
    fn limit(
        &self,
        rule: RuleIdx,
        step: &Step,
        values: &(impl Values + ?Sized),
    ) -> Result<Option<u32>, Dropped> {
        let Some(tiers) = &step.tiers else {
            return Ok(None);
        };
        match tiers.by.read(values) {
            Found::Failed => self.highest_tier(rule, step, tiers),
            // The limit is not one plain number, as with `limit_from`. The pipeline finds it later,
            // through `own_limits::of_request`.
            _ if step.defers_limit => {
                if self.is_limit_unreadable(rule, values) {
                    return self.highest_tier(rule, step, tiers);
                }
                Ok(None)
            }
            Found::Value(value) => Ok(Some(tiers.limit_for(value))),
            Found::Absent => Ok(Some(tiers.default)),
        }
    }

    /// Whether a rule has `limit_from`, and the request's value cannot be read.
    #[cold]
    fn is_limit_unreadable(&self, rule: RuleIdx, values: &(impl Values + ?Sized)) -> bool {
        let name = self.rule(rule).and_then(|rule| rule.limit_from());
        let bindings = self.step(rule).and_then(|step| step.bindings.as_ref());
        let (Some(name), Some(bindings)) = (name, bindings) else {
            return false;
        };
        values.value(name, bindings.limit_from) == Found::Failed
    }

    /// The limit of a request whose tier cannot be read. If the cause is a lookup that has not
    /// loaded, the request gets the highest limit that it could have. Otherwise the rule is
    /// skipped.
    // spec: lkp-6
    #[cold]
    fn highest_tier(
        &self,
        rule: RuleIdx,
        step: &Step,
        tiers: &BoundTiers,
    ) -> Result<Option<u32>, Dropped> {
        if !lists::is_awaited_by(self, rule) {
            return Err(Dropped::Unreadable);
        }
        if step.defers_limit {
            return Ok(None);
        }
        Ok(Some(tiers.highest()))
    }
}

impl FlagTest<'_> {
    /// Fails with [`Dropped::Flag`] unless the flag is as the rule wants it.
    ///
    /// A rule applies while its `if_flag` is on or its `unless_flag` is off, and cannot have both.
    /// The [`Environment`] reads each flag once per request, so all rules see the same value.
    ///
    /// A flag at a percentage selects some keys. With `by: ATTRIBUTE` it selects values of that
    /// attribute, identically for all rules, and a request without the attribute has the flag on
    /// only at 100%. Without `by`, it selects among the rule's own keys. Only then is `key` called,
    /// to compute the rule's key in reset generation 0.
    // defines: pol-12
    // spec: ord-7, ord-9
    fn check(
        &self,
        values: &(impl Values + ?Sized),
        environment: &mut impl Environment,
        key: impl FnOnce(&KeyHasher) -> Result<Key, Dropped>,
    ) -> Result<(), Dropped> {
        let flag = &self.switch.flag;
        let share = environment.flag(self.index).unwrap_or(flag.default);
        let hasher = environment.hasher();
        let on = match &flag.by {
            _ if !share.is_partial() => share == Share::ON,
            None => share.admits(key(hasher)?),
            Some(name) => match values.value(name, self.by) {
                Found::Value(value) => share.admits(flag_key(hasher, &flag.name, value)),
                Found::Absent => false,
                Found::Failed => return Err(Dropped::Unreadable),
            },
        };
        if on == self.switch.on {
            Ok(())
        } else {
            Err(Dropped::Flag)
        }
    }
}

/// Tests `only_if` and `except_if`, so that respelling a path can neither evade a rule nor gain an
/// exception.
// spec: pol-7, pol-9
#[inline(always)]
fn check_conditions(step: &Step, values: &(impl Values + ?Sized)) -> Result<(), Dropped> {
    if !step.only_if.is_empty() {
        let holds = step.only_if.holds(values, Forms::Any);
        if !holds.ok_or(Dropped::Unreadable)? {
            return Err(Dropped::OnlyIf);
        }
    }
    if !step.except_if.is_empty() {
        let holds = step.except_if.holds(values, Forms::Every);
        if holds.ok_or(Dropped::Unreadable)? {
            return Err(Dropped::ExceptIf);
        }
    }
    Ok(())
}

/// The value of one entry of a rule's key, after applying its fallback. The fallback stands in for
/// an absent value, and for a value outside the entry's `known` list if it has one.
// spec: pol-3, pol-6
#[inline(always)]
fn key_value<'v>(
    part: &'v DescriptorPattern,
    at: AttributeRef,
    values: &'v (impl Values + ?Sized),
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

/// As [`key_value`], for a path that must match `pattern`. All spellings of one exact path share
/// its counter.
#[inline(never)]
fn path_in_key<'v>(
    part: &'v DescriptorPattern,
    at: AttributeRef,
    pattern: &Condition,
    values: &'v (impl Values + ?Sized),
) -> Result<&'v [u8], Dropped> {
    match (values.value(&part.key, at), &part.value) {
        (Found::Absent, _) => Err(Dropped::Absent),
        (Found::Failed, _) => Err(Dropped::Unreadable),
        _ if pattern.holds(values, Forms::Any) != Some(true) => Err(Dropped::Value),
        (Found::Value(_), ValuePattern::Exact(path)) => Ok(path),
        (Found::Value(path), _) => Ok(path),
    }
}
