//! Resolves the names of attributes to numbers when a policy loads, so that a request looks nothing
//! up by name.
//!
//! Each raw attribute that the policy reads gets an index in [`SourceNames`], by which the adapter
//! supplies its value. Each derived attribute gets an [`Origin`], which says how to compute it from
//! other attributes.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use super::derived::{Attributes, Derivation, LookupTable, networks_named};
use super::glob::Glob;
use super::list::{List, Snapshot};
use super::networks::Networks;
use super::value::AttributeRef;
use crate::error::RuleError;
use crate::limits::MAX_SOURCE_ATTRIBUTES;
use crate::network::{Network, Prefixes};

/// The names of the raw attributes that a configuration needs.  An attribute is known by its index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceNames(Vec<Box<[u8]>>);

impl SourceNames {
    /// Returns a name's index, assigning one if needed.
    ///
    /// # Errors
    /// There are more than [`MAX_SOURCE_ATTRIBUTES`] names.
    pub fn index_of(&mut self, name: &[u8]) -> Result<u16, RuleError> {
        if let Some(index) = self.find(name) {
            return Ok(index);
        }
        let index = u16::try_from(self.0.len()).unwrap_or(u16::MAX);
        if usize::from(index) >= MAX_SOURCE_ATTRIBUTES {
            return Err(RuleError::OutOfRange {
                setting: "attributes",
                text: String::from_utf8_lossy(name).into_owned(),
                why: format!("rules name more than {MAX_SOURCE_ATTRIBUTES} attributes"),
            });
        }
        self.0.push(name.into());
        Ok(index)
    }

    /// Returns a name's index, if it has one.
    pub fn find(&self, name: &[u8]) -> Option<u16> {
        let at = self.0.iter().position(|known| &**known == name)?;
        u16::try_from(at).ok()
    }

    /// The name at an index; empty if the index is out of range.
    #[inline]
    pub fn name(&self, index: u16) -> &[u8] {
        self.0.get(usize::from(index)).map_or(&[], |name| name)
    }

    /// The names, by index.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.0.iter().map(|name| &**name)
    }
}

/// Derived attributes whose input names have been resolved.
#[derive(Clone, Debug, Default)]
pub struct BoundAttributes {
    attributes: Attributes,
    /// How to compute each attribute, in the order of `attributes`.
    pub(super) origins: Vec<Origins>,
}

/// How one attribute is computed.
#[derive(Clone, Debug)]
pub(super) struct Origins {
    /// How the policy says to compute it.
    pub(super) declared: Origin,
    /// Takes the place of `declared` once [`BoundAttributes::supersede`] has set it.
    pub(super) newer: OnceLock<Origin>,
}

/// A [`Derivation`] with its input names resolved.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// A `client_address`, which finds the client behind trusted proxies.
    Client {
        /// The address of the connection.
        peer: AttributeRef,
        /// The `X-Forwarded-For` header.
        forwarded: AttributeRef,
        trusted: Trusted,
        /// How many leading bits of an address identify one client.
        prefixes: Prefixes,
    },
    /// The part of an input that the pattern's `{}` matches.
    Capture(AttributeRef, Glob),
    /// An input in lower case, without white space at its ends.
    Normalize(AttributeRef),
    /// A lookup in fixed pairs of texts, which are written in the policy.
    Lookup(AttributeRef, LookupTable),
    /// A lookup whose entries can be replaced at run time, or whose keys are networks.
    List(AttributeRef, Arc<List>),
    /// A list of networks, and the index of the derived attribute to look up in it. If that
    /// attribute is a `client_address`, its whole address is used instead of its text.
    Networks(u8, Arc<List>),
}

impl Origin {
    /// Only a derived input can be a `client_address`, whose text may be cut to a prefix. A raw
    /// input is therefore looked up by its text, even in a list of networks.
    fn of_list(from: AttributeRef, list: Arc<List>) -> Origin {
        match from {
            AttributeRef::Derived(index) if list.has_networks => Origin::Networks(index, list),
            _ => Origin::List(from, list),
        }
    }
}

/// The trusted proxies of a `client_address`: the networks in the policy, and the lookups of
/// networks that it names.
#[derive(Clone, Debug)]
pub(super) struct Trusted {
    networks: Networks,
    pub(super) lists: Vec<Arc<List>>,
}

impl Trusted {
    #[inline(never)]
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.networks.contains(address) || (!self.lists.is_empty() && self.is_listed(address))
    }

    #[inline(never)]
    fn is_listed(&self, address: IpAddr) -> bool {
        self.lists.iter().any(|list| list.contains(address))
    }
}

impl BoundAttributes {
    /// Binds the inputs of all derivations; raw ones get an index in `names`.
    ///
    /// # Errors
    /// As [`SourceNames::index_of`].
    pub fn bind(attributes: &Attributes, names: &mut SourceNames) -> Result<Self, RuleError> {
        let mut bound = BoundAttributes {
            attributes: attributes.clone(),
            origins: Vec::with_capacity(attributes.iter().len()),
        };
        for attribute in attributes.iter() {
            // If several policies were joined, a name can have several meanings. The scope has
            // the derived attributes that this attribute's own policy means by its input names.
            let scope = attributes.scope_of_inputs(attribute);
            let declared = match &attribute.derivation {
                Derivation::ClientAddress {
                    peer,
                    forwarded,
                    trusted_proxies,
                    ipv4_prefix,
                    ipv6_prefix,
                } => Origin::Client {
                    peer: scope.reference(peer.as_bytes(), names)?,
                    forwarded: scope.reference(forwarded.as_bytes(), names)?,
                    trusted: Trusted {
                        networks: trusted_proxies.clone(),
                        lists: trusted_proxies
                            .lookups()
                            .filter_map(|name| networks_named(scope.iter(), name).cloned())
                            .collect(),
                    },
                    prefixes: Prefixes {
                        ipv4: *ipv4_prefix,
                        ipv6: ipv6_prefix.unwrap_or(Prefixes::WHOLE.ipv6),
                    },
                },
                Derivation::Capture { from, pattern } => {
                    match scope.reference(from.as_bytes(), names)? {
                        path @ AttributeRef::Path(_) => Origin::Capture(path, pattern.readable()),
                        from => Origin::Capture(from, pattern.clone()),
                    }
                }
                Derivation::Normalize { from } => {
                    Origin::Normalize(scope.reference(from.as_bytes(), names)?)
                }
                Derivation::Lookup { from, values } => {
                    let from = scope.reference(from.as_bytes(), names)?;
                    match values.list() {
                        Some(list) => Origin::of_list(from, Arc::clone(list)),
                        None => Origin::Lookup(from, values.clone()),
                    }
                }
            };
            let newer = OnceLock::new();
            bound.origins.push(Origins { declared, newer });
        }
        Ok(bound)
    }

    /// Resolves a name among all derived attributes, whichever policy declares them. Any other name
    /// is a raw attribute, and gets an index in `names`.
    ///
    /// # Errors
    /// As [`SourceNames::index_of`].
    pub fn reference(
        &self,
        name: &[u8],
        names: &mut SourceNames,
    ) -> Result<AttributeRef, RuleError> {
        self.attributes.unscoped().reference(name, names)
    }

    /// The name of the first `client_address`, which says who a request's client is. spec: ban-18
    #[inline]
    pub fn client_name(&self) -> Option<&str> {
        self.attributes.unscoped().client_name()
    }

    /// The attribute from which the first `client_address` reads its forwarded addresses.
    pub fn forwarded_name(&self) -> Option<&str> {
        self.attributes.unscoped().forwarded_name()
    }

    /// Whether any address in `network` is a trusted proxy of any `client_address`.
    pub fn trusts_any_of(&self, network: Network) -> bool {
        self.origins.iter().any(|origin| match &origin.declared {
            Origin::Client { trusted, .. } => {
                let mut lists = trusted.lists.iter();
                trusted.networks.overlaps(network) || lists.any(|list| list.overlaps(network))
            }
            _ => false,
        })
    }

    /// The input and the list of a lookup of networks; `None` for any other attribute.
    pub(super) fn networks_lookup(&self, at: AttributeRef) -> Option<(AttributeRef, &List)> {
        let AttributeRef::Derived(index) = at else {
            return None;
        };
        match &self.origins.get(usize::from(index))?.declared {
            Origin::List(from, list) if list.has_networks => Some((*from, list)),
            Origin::Networks(from, list) => Some((AttributeRef::Derived(*from), list)),
            _ => None,
        }
    }

    /// Whether a `client_address` trusts the address, or the adapter that has loaded `list` does.
    pub(super) fn is_proxy(&self, address: IpAddr, list: &List) -> bool {
        let is_named_in = |networks: &Networks| {
            // Trusting every address does not say which are proxies.
            let has_all = networks.contains_text(b"0.0.0.0/0") || networks.contains_text(b"::/0");
            !has_all && networks.contains(address)
        };
        let mut origins = self.origins.iter();
        list.adapter_proxies.get().is_some_and(is_named_in)
            || origins.any(|origin| match &origin.declared {
                Origin::Client { trusted, .. } => {
                    is_named_in(&trusted.networks) || trusted.is_listed(address)
                }
                _ => false,
            })
    }

    /// Makes requests read these entries in place of the entries of the lookup at `index`.
    ///
    /// An nginx worker that a reload has replaced cannot load the new policy, so the new workers
    /// pass it their entries for the requests that still wait in its queues.
    // spec: que-8
    pub fn supersede(&self, index: usize, entries: Arc<Snapshot>) {
        let Origins { declared, newer } = &self.origins[index];
        let (from, has_networks) = match declared {
            Origin::Lookup(from, _) => (*from, false),
            Origin::List(from, list) => (*from, list.has_networks),
            Origin::Networks(from, _) => (AttributeRef::Derived(*from), true),
            Origin::Client { .. } | Origin::Capture(..) | Origin::Normalize(_) => return,
        };
        // `newer` can be set only once. So it becomes a list, whose entries later calls can
        // replace.
        let newer =
            newer.get_or_init(|| Origin::of_list(from, List::new(None, has_networks).into()));
        if let Origin::List(_, list) | Origin::Networks(_, list) = newer {
            list.replace(entries);
        }
    }

    /// The attributes that were bound.
    pub fn attributes(&self) -> &Attributes {
        &self.attributes
    }
}
