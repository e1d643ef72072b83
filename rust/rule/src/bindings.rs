//! Resolves the attribute names in a rule to numeric references, once, when the rule table is
//! built.
//!
//! A `match: request` rule can read any attribute, and with an `AttributeRef` it does so by index
//! instead of searching by name. Other rules read only the key-value entries of the descriptor that
//! they matched. Those entries are found by name, so such rules get the placeholder `UNBOUND`.
//!
//! `step` calls `Bound::of` for each rule that needs it, and keeps the result in the compiled rule.

use crate::attributes::scope::Scope;
use crate::attributes::value::{PATH, Values};
use crate::attributes::{AttributeRef, Found, Glob, SourceNames};
use crate::condition::{Alternative, Clause, Condition, Test};
use crate::control::Switch;
use crate::error::RuleError;
use crate::price::{Kind, Price};
use crate::rule::{Matching, Rule, ValuePattern};
use crate::tier::Tiers;

/// The attribute whose presence marks an evaluation after the response.
// spec: pol-16
pub(crate) const STATUS: &str = "status";

/// An attribute that a rule reads, with both ways to find it.
#[derive(Debug)]
pub(crate) struct Operand {
    /// How a `match: request` rule finds the attribute.
    pub(crate) at: AttributeRef,
    /// A descriptor's entries are found by this name instead.
    pub(crate) name: Box<[u8]>,
}

impl Operand {
    pub(crate) fn new(name: &[u8], at: AttributeRef) -> Operand {
        let name = name.into();
        Operand { at, name }
    }

    #[inline(always)]
    pub(crate) fn read<'v>(&self, values: &'v (impl Values + ?Sized)) -> Found<'v> {
        values.value(&self.name, self.at)
    }
}

/// All attributes that a rule reads.
pub(crate) struct Bound {
    /// The response status, which every rule reads to tell whether the response is known.
    pub(crate) status: AttributeRef,
    pub(crate) only_if: Condition,
    pub(crate) except_if: Condition,
    /// Kept apart, because the compiled rule boxes these and stores the other fields inline.
    pub(crate) rest: Bindings,
}

/// The references that only some options need, such as tiers, flags, prices and log fields. Each
/// field is named after the rule's option that reads the attribute.
#[derive(Debug)]
pub(crate) struct Bindings {
    /// The attributes of the rule's key, in the order of its `descriptors`.
    pub(crate) keys: Box<[AttributeRef]>,
    /// The `value` of the key `path` in a `match: request` rule, which is tested like a condition.
    pub(crate) path_value: Condition,
    /// The `by` of `tiers`, whose value selects the limit.
    pub(crate) tier: AttributeRef,
    /// The attribute whose value is itself the limit.
    pub(crate) limit_from: AttributeRef,
    /// The attributes that have the date and the time zone of the rule's calendar.
    pub(crate) starts: AttributeRef,
    pub(crate) zone: AttributeRef,
    /// The attribute among whose values the rule's flag selects when it is set to a percentage.
    pub(crate) flag_by: AttributeRef,
    /// The same for the flag that decides whether the charge waits for the response.
    pub(crate) charge_flag_by: AttributeRef,
    /// The attribute, such as a tenant, among whose values a queue is shared fairly.
    pub(crate) fair_by: AttributeRef,
    /// The inputs of the two prices, which compute a request's hits. `estimate` and `cost` are each
    /// in the order of [`Price::names`].
    pub(crate) estimate: Box<[AttributeRef]>,
    pub(crate) cost: Box<[AttributeRef]>,
    /// In the order of the log's fields.
    pub(crate) log: Box<[AttributeRef]>,
}

/// A placeholder for unused options, and for rules that read their descriptor's entries by name.
pub(crate) const UNBOUND: AttributeRef = AttributeRef::Source(u16::MAX);

impl Bound {
    /// Binds the attributes of a rule.
    ///
    /// # Errors
    /// The configuration refers to too many attributes.
    pub(crate) fn of(
        rule: &Rule,
        scope: Scope<'_>,
        names: &mut SourceNames,
    ) -> Result<Self, RuleError> {
        let mut binder = Binder {
            is_request: rule.matching == Matching::Request,
            scope,
            names,
        };
        let log_fields = rule.log.iter().flat_map(|log| &log.fields);
        let key_names = rule.descriptors.iter().map(|part| part.key.as_slice());
        let status = binder.bind(Some(STATUS.as_bytes()))?;
        let keys = binder.bind_all(key_names)?;
        let only_if = binder.condition(&rule.only_if)?;
        let except_if = binder.condition(&rule.except_if)?;
        let calendar = rule.calendar.as_deref();
        let starts = calendar.and_then(|calendar| calendar.starts_from.as_deref());
        let zone = calendar.and_then(|calendar| calendar.zone_from.as_deref());
        let rest = Bindings {
            keys,
            path_value: binder.condition(path_value(rule).as_slice())?,
            tier: binder.bind(rule.tiers.as_ref().map(Tiers::by))?,
            limit_from: binder.bind(rule.limit_from())?,
            starts: binder.bind(starts.map(str::as_bytes))?,
            zone: binder.bind(zone.map(str::as_bytes))?,
            flag_by: binder.bind(by(rule.switch.as_ref()))?,
            charge_flag_by: binder.bind(by(rule.charge_switch()))?,
            log: binder.bind_all(log_fields.map(|name| name.as_bytes()))?,
            fair_by: binder.bind(rule.queue_fair_by.as_ref().map(String::as_bytes))?,
            estimate: binder.price(Price::of(rule, Kind::Estimate))?,
            cost: binder.price(Price::of(rule, Kind::Cost))?,
        };
        Ok(Bound {
            status,
            only_if,
            except_if,
            rest,
        })
    }
}

/// See [`Bindings::path_value`].
fn path_value(rule: &Rule) -> Option<Alternative> {
    let part = rule.descriptors.iter().find(|part| part.key == PATH)?;
    if rule.matching != Matching::Request {
        return None;
    }
    let pattern = match &part.value {
        ValuePattern::Any => return None,
        ValuePattern::Exact(text) => Glob::literal(text),
        ValuePattern::Prefix(text) => Glob::prefix(text),
    };
    let clause = Clause {
        key: part.key.clone(),
        test: Test::Like(vec![pattern]),
    };
    Some(Alternative {
        clauses: vec![clause],
    })
}

/// The attribute whose values a flag's percentage selects.
fn by(switch: Option<&Switch>) -> Option<&[u8]> {
    switch?.flag.by.as_deref()
}

/// Resolves the names of one rule. `scope` has the derived attributes that the rule can see. Any
/// other name is a raw attribute, which the adapter supplies, and is added to `names`.
struct Binder<'b> {
    /// Whether the rule has `match: request`. If not, every name gives `UNBOUND`.
    is_request: bool,
    scope: Scope<'b>,
    names: &'b mut SourceNames,
}

impl Binder<'_> {
    /// Resolves a name, or gives [`UNBOUND`] if there is none or the rule reads a descriptor.
    fn bind(&mut self, name: Option<&[u8]>) -> Result<AttributeRef, RuleError> {
        match name {
            Some(name) if self.is_request => self.scope.reference(name, self.names),
            _ => Ok(UNBOUND),
        }
    }

    fn bind_all<'n>(
        &mut self,
        names: impl Iterator<Item = &'n [u8]>,
    ) -> Result<Box<[AttributeRef]>, RuleError> {
        names.map(|name| self.bind(Some(name))).collect()
    }

    fn price(&mut self, price: Option<&Price>) -> Result<Box<[AttributeRef]>, RuleError> {
        self.bind_all(price.into_iter().flat_map(Price::names).map(str::as_bytes))
    }

    fn condition(&mut self, list: &[Alternative]) -> Result<Condition, RuleError> {
        Condition::new(list, self.scope, |name| self.bind(Some(name)))
    }
}
