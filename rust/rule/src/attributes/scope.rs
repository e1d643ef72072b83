//! Tells which derived attribute a name means in a domain.
//!
//! One policy has one attribute of each name. A member that runs several policies, as the Envoy
//! module does for several filters, joins their attributes into one list, in which a name can
//! appear more than once. A [`Scope`] is a view of that list which hides every attribute that the
//! name does not mean for one domain, or for the inputs of one attribute. With a single policy,
//! nothing is hidden.
// spec: attr-15

use std::collections::BTreeMap;

use super::bound::SourceNames;
use super::derived::{Attribute, Attributes, Derivation};
use super::value::AttributeRef;
use crate::error::RuleError;
use crate::limits::MAX_DERIVED_ATTRIBUTES;
use crate::{Rule, RuleTable};

/// A set of positions in [`Attributes`]: `0b101` has the first attribute and the third.
pub(super) type Positions = u64;

const _: () = assert!(MAX_DERIVED_ATTRIBUTES <= Positions::BITS as usize);

/// The attributes that are out of each scope. It is empty for a single policy.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Hidden {
    /// For each domain, the attributes that its rules cannot read.
    pub(super) from_domain: BTreeMap<String, Positions>,
    /// For each domain, the attributes that its own policy does not declare. This can be more than
    /// `from_domain`, since rules may read another policy's attribute if its name has no meaning in
    /// their own.
    pub(super) undeclared: BTreeMap<String, Positions>,
    /// For the attribute at each position, the attributes that cannot be its inputs.
    pub(super) from_inputs: Vec<Positions>,
}

/// The derived attributes that the rules of one domain can read.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    /// The derived attributes of all policies.
    all: &'a [Attribute],
    /// The positions in `all` that are out of this scope.
    hidden: Positions,
}

impl Attributes {
    /// The derived attributes that the rules of `domain` can read.
    #[inline]
    pub fn scope(&self, domain: &str) -> Scope<'_> {
        self.without(self.hidden.from_domain.get(domain))
    }

    /// The derived attributes that the policy of `domain` itself declares.
    pub fn declared_for(&self, domain: &str) -> Scope<'_> {
        self.without(self.hidden.undeclared.get(domain))
    }

    /// The derived attributes that may be inputs of this attribute.
    pub fn scope_of_inputs(&self, attribute: &Attribute) -> Scope<'_> {
        let position = self.iter().position(|other| std::ptr::eq(other, attribute));
        self.without(position.and_then(|at| self.hidden.from_inputs.get(at)))
    }

    /// All derived attributes. A name means the first attribute that has it.
    #[inline]
    pub fn unscoped(&self) -> Scope<'_> {
        self.without(None)
    }

    /// The `rules` that can read this very attribute, and not another of the same name.
    pub(crate) fn rules_seeing<'a>(
        &'a self,
        attribute: &'a Attribute,
        rules: &'a [Rule],
    ) -> impl Iterator<Item = &'a Rule> + Clone {
        rules
            .iter()
            .filter(|rule| self.scope(&rule.domain).has(attribute))
    }

    #[inline]
    fn without(&self, hidden: Option<&Positions>) -> Scope<'_> {
        Scope {
            all: &self.derived,
            hidden: hidden.copied().unwrap_or(0),
        }
    }
}

impl RuleTable {
    /// The derived attributes that one of its rules can read.
    pub fn scope(&self, rule: &Rule) -> Scope<'_> {
        self.attributes().attributes().scope(&rule.domain)
    }
}

impl<'a> Scope<'a> {
    #[inline]
    pub(super) fn has_position(self, position: usize) -> bool {
        self.hidden & (1 << position) == 0
    }

    #[inline]
    fn with_positions(self) -> impl Iterator<Item = (usize, &'a Attribute)> {
        let all = self.all.iter().enumerate();
        all.filter(move |(position, _)| self.has_position(*position))
    }

    /// The attributes in the order of the configuration.
    #[inline]
    pub fn iter(self) -> impl Iterator<Item = &'a Attribute> {
        self.with_positions().map(|(_, attribute)| attribute)
    }

    /// Where the attribute called `name` is among all [`Attributes`].
    pub(crate) fn position(self, name: &[u8]) -> Option<usize> {
        let mut all = self.with_positions();
        let (position, _) = all.find(|(_, attribute)| attribute.name.as_bytes() == name)?;
        Some(position)
    }

    /// The attribute called `name`, unless that is a raw one.
    pub fn named(self, name: impl AsRef<[u8]>) -> Option<&'a Attribute> {
        Some(&self.all[self.position(name.as_ref())?])
    }

    /// Resolves a name to an index. A name that no attribute in this scope has is a raw attribute,
    /// and is numbered in `names`, the list of the values that the adapter must supply.
    pub(crate) fn reference(
        self,
        name: &[u8],
        names: &mut SourceNames,
    ) -> Result<AttributeRef, RuleError> {
        match self.position(name).and_then(|at| u8::try_from(at).ok()) {
            Some(index) => Ok(AttributeRef::Derived(index)),
            None => Ok(AttributeRef::raw(name, names.index_of(name)?)),
        }
    }

    /// Whether it has this very attribute, and not just one of its name.
    pub fn has(self, attribute: &Attribute) -> bool {
        self.iter().any(|other| std::ptr::eq(other, attribute))
    }

    /// Whether the attribute `name` is `known`, or is derived from it through each attribute's
    /// first input. If `plan` is looked up by `org`, and `org` by `api_key`, then `plan` follows
    /// `api_key`.
    pub fn follows(self, name: &[u8], known: &[u8]) -> bool {
        let chain = std::iter::successors(Some(name), |name| {
            let input = self.named(name)?.derivation.inputs().next()?;
            Some(input.as_bytes())
        });
        // The names of several policies can form a cycle, so the walk is bounded.
        chain.take(self.all.len() + 1).any(|name| name == known)
    }

    /// The raw attributes from which `name` is computed, directly or through other derived
    /// attributes. See [`Attributes::sources_of`].
    pub fn sources_of(self, name: &str) -> Vec<String> {
        let mut sources = Vec::new();
        let mut open = vec![name];
        let mut seen = Vec::new();
        while let Some(name) = open.pop() {
            if seen.contains(&name) {
                continue;
            }
            match self.named(name) {
                Some(attribute) => open.extend(attribute.derivation.inputs()),
                None => sources.push(name.to_owned()),
            }
            seen.push(name);
        }
        sources
    }

    /// The name of the first `client_address`, the kind of attribute that finds a request's client
    /// behind trusted proxies.
    ///
    /// Manual bans and exemptions of networks apply to that client. Adapters take the first of
    /// these that gives an address:
    ///
    /// 1. This attribute, before its address is cut to `ipv4_prefix` or `ipv6_prefix` bits.
    /// 2. The entry `remote_address`, and then the entry `peer`. nginx takes its own client address
    ///    for both.
    /// 3. Any entry but `host` that holds an address. Such a client is only *presumed*, since it
    ///    may have chosen the value, so its exemption lifts only the rules whose key holds an
    ///    address.
    ///
    /// If the source gives several addresses, a ban of any one holds, and an exemption holds only
    /// if all are exempt. A masked address, such as `10.1.2.0/24`, is in the networks that contain
    /// all of it.
    ///
    /// A rule also follows a forwarded address in its own key. In nginx that is a value which
    /// comes, directly or through `map` and `set`, from `$proxy_protocol_addr`, `Forwarded`, or a
    /// header that ends in `Forwarded-For`, `Real-IP`, `Client-IP`, `ClientIP`, `Connecting-IP` or
    /// `Viewer-Address`. Elsewhere it is an entry with such a name, if the policy has no
    /// `client_address`. Either value may be a list of whole or masked addresses, also in the form
    /// of RFC 7239.
    // defines: ban-18
    #[inline]
    pub fn client_name(self) -> Option<&'a str> {
        let mut all = self.iter();
        let first =
            all.find(|attribute| matches!(attribute.derivation, Derivation::ClientAddress { .. }))?;
        Some(&first.name)
    }

    /// The attribute from which the first `client_address` reads its forwarded addresses.
    pub fn forwarded_name(self) -> Option<&'a str> {
        self.iter()
            .find_map(|attribute| match &attribute.derivation {
                Derivation::ClientAddress { forwarded, .. } => Some(forwarded.as_str()),
                _ => None,
            })
    }
}
