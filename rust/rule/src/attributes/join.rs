//! Joins the derived attributes of several policies into one list, so that each policy keeps its
//! own meanings. The Envoy module needs this, since one member runs the policies of all its
//! filters.
//!
//! Within a policy, here called a *part*, a name means the first of these:
//!
//! 1. The attribute that the part itself derives.
//! 2. The raw attribute that its adapter supplies.
//! 3. The first attribute that another part derives, unless it would then derive from itself.
//!
//! Declarations that are equal, and whose inputs mean the same, are stored once. The result records
//! which attributes each domain must not see, which `scope` applies.
//!
//! Such declarations also count once towards the limit of 64 attributes. Lookups that have the same
//! name also share the customers that are recorded for usage exports, as the lookups of two members
//! do (spec: use-7).
// defines: attr-15

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::derived::{Attribute, Attributes, derives_from_itself, too_many};
use super::scope::{Hidden, Positions};
use crate::error::RuleError;
use crate::limits::MAX_DERIVED_ATTRIBUTES;

/// One of the policies that a member runs.
pub struct Part<'p> {
    /// What it declares.
    pub attributes: &'p Attributes,
    /// The raw attributes that its adapter supplies. No other policy derives those for it.
    pub supplied: &'p BTreeSet<String>,
    /// The domains that have its rules.
    pub domains: Vec<&'p str>,
}

/// A declaration, with what its inputs mean. Policies that agree in both share it.
struct Meaning<'p> {
    attribute: &'p Attribute,
    /// Indexes of other meanings; `None` for a raw attribute.
    inputs: Vec<Option<usize>>,
    /// A part that declares it.
    part: usize,
}

/// Resolves declarations depth first, and collects their distinct meanings.
struct Joiner<'p> {
    parts: &'p [Part<'p>],
    /// The first part that declares each name.
    declarers: BTreeMap<&'p str, usize>,
    meanings: Vec<Meaning<'p>>,
    /// The meaning of each declaration so far, by part and name.
    resolved: BTreeMap<(usize, &'p str), usize>,
    /// The declarations whose inputs are being resolved, outermost first. A declaration that
    /// appears twice here derives from itself.
    trail: Vec<(usize, &'p str)>,
}

/// The attributes of all `parts`, without their rules' options. Their lookups share no state with
/// those of the parts, so a part can be joined again while an earlier result runs.
///
/// # Errors
/// There are too many, or some derive from each other.
pub fn join(parts: &[Part<'_>]) -> Result<Attributes, RuleError> {
    let mut joiner = Joiner::new(parts);
    // `order` lists the distinct meanings in the order of their declarations. An index into it is
    // the attribute's position in the joined list.
    let mut order = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        for attribute in part.attributes.iter() {
            let meaning = joiner.declare(index, attribute)?;
            if !order.contains(&meaning) {
                order.push(meaning);
            }
        }
    }
    // Each domain gets two sets. `from_domain` has the attributes that its rules cannot read.
    // `undeclared` has all that its own policy does not declare, including those that it borrows.
    let mut hidden = Hidden::default();
    for (index, part) in parts.iter().enumerate() {
        for &domain in &part.domains {
            let positions = joiner.hidden_from(index, &order)?;
            if positions != 0 {
                hidden.from_domain.insert(domain.to_owned(), positions);
            }
            hidden
                .undeclared
                .insert(domain.to_owned(), joiner.undeclared_in(index, &order));
        }
    }
    let mut derived = Vec::new();
    for &meaning in &order {
        // An attribute's inputs are named as in the part that declares it, whichever domain reads
        // it.
        let part = joiner.meanings[meaning].part;
        hidden.from_inputs.push(joiner.hidden_from(part, &order)?);
        derived.push(joiner.meanings[meaning].attribute.with_new_state());
    }
    Ok(Attributes {
        derived: Arc::new(derived),
        hidden: Arc::new(hidden),
    })
}

impl<'p> Joiner<'p> {
    fn new(parts: &'p [Part<'p>]) -> Self {
        let mut declarers = BTreeMap::new();
        for (index, part) in parts.iter().enumerate() {
            for attribute in part.attributes.iter() {
                declarers.entry(&*attribute.name).or_insert(index);
            }
        }
        Joiner {
            parts,
            declarers,
            meanings: Vec::new(),
            resolved: BTreeMap::new(),
            trail: Vec::new(),
        }
    }

    /// What a name means in a part, as an index into `meanings`; `None` for a raw attribute.
    fn resolve(&mut self, part: usize, name: &str) -> Result<Option<usize>, RuleError> {
        let policy = &self.parts[part];
        if let Some(attribute) = policy.attributes.unscoped().named(name) {
            return self.declare(part, attribute).map(Some);
        }
        match self.declarers.get(name) {
            Some(&other) if !policy.supplied.contains(name) && !self.is_circular(part, name) => {
                self.resolve(other, name)
            }
            _ => Ok(None),
        }
    }

    /// Whether a name would derive from itself if a part took it from the others.
    ///
    /// For example, one part looks up `a` from `b`, and another looks up `b` from `a`.
    fn is_circular(&self, part: usize, name: &str) -> bool {
        let mut open = vec![name];
        let mut seen = BTreeSet::new();
        while let Some(next) = open.pop() {
            let declaration = self.declaration(part, next).into_iter();
            for input in declaration.flat_map(|attribute| attribute.derivation.inputs()) {
                if seen.insert(input) {
                    open.push(input);
                }
            }
        }
        seen.contains(name)
    }

    /// A part's own declaration of a name, or else the first part's that has one.
    fn declaration(&self, part: usize, name: &str) -> Option<&'p Attribute> {
        let mut candidates = [part, *self.declarers.get(name)?].into_iter();
        candidates.find_map(|at| self.parts[at].attributes.unscoped().named(name))
    }

    /// The meaning of one of a part's own attributes.
    fn declare(&mut self, part: usize, attribute: &'p Attribute) -> Result<usize, RuleError> {
        let declaration = (part, &*attribute.name);
        if let Some(&meaning) = self.resolved.get(&declaration) {
            return Ok(meaning);
        }
        let earlier = self.trail.iter().position(|open| *open == declaration);
        self.trail.push(declaration);
        if let Some(start) = earlier {
            let cycle = Vec::from_iter(self.trail[start..].iter().map(|(_, name)| *name));
            return Err(derives_from_itself(&cycle));
        }
        // A longer chain would have too many attributes anyway, and this bounds the recursion.
        if self.trail.len() > MAX_DERIVED_ATTRIBUTES {
            return Err(too_many(self.trail.len()));
        }
        let derivation = &attribute.derivation;
        let mut inputs = Vec::new();
        // A `client_address` also depends on the lookups that list its trusted proxies.
        for name in derivation.inputs().chain(derivation.trusted_lookups()) {
            inputs.push(self.resolve(part, name)?);
        }
        self.trail.pop();
        let meaning = self.intern(Meaning {
            attribute,
            inputs,
            part,
        })?;
        self.resolved.insert(declaration, meaning);
        Ok(meaning)
    }

    /// The index of a meaning, which is added unless an equal one is known.
    fn intern(&mut self, new: Meaning<'p>) -> Result<usize, RuleError> {
        let known = self.meanings.iter().position(|meaning| {
            meaning.attribute.name == new.attribute.name
                && meaning.inputs == new.inputs
                && meaning.attribute.derivation == new.attribute.derivation
        });
        if let Some(index) = known {
            return Ok(index);
        }
        self.meanings.push(new);
        if self.meanings.len() > MAX_DERIVED_ATTRIBUTES {
            return Err(too_many(self.meanings.len()));
        }
        Ok(self.meanings.len() - 1)
    }

    /// The positions in `order` that a part does not declare.
    fn undeclared_in(&self, part: usize, order: &[usize]) -> Positions {
        let mut undeclared = 0;
        for (position, meaning) in order.iter().enumerate() {
            let name = &*self.meanings[*meaning].attribute.name;
            if self.resolved.get(&(part, name)) != Some(meaning) {
                undeclared |= 1 << position;
            }
        }
        undeclared
    }

    /// The positions in `order` whose names mean something else in a part.
    fn hidden_from(&mut self, part: usize, order: &[usize]) -> Result<Positions, RuleError> {
        let mut hidden = 0;
        for (position, &meaning) in order.iter().enumerate() {
            let attribute = self.meanings[meaning].attribute;
            if self.resolve(part, &attribute.name)? != Some(meaning) {
                hidden |= 1 << position;
            }
        }
        Ok(hidden)
    }
}

#[cfg(test)]
mod tests;
