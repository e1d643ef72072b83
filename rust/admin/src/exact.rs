//! What pages derive from the state of exact rules.

mod snapshot;

use gabion_node::ownership::rank;
use gabion_rule::{Key, RuleIdx};
use serde_json::{Value, json};

pub use crate::exact::snapshot::{decisions, json};
use crate::instance::Instance;

/// One exact rule in a [`json`] object.
pub(crate) struct Exactness<'e> {
    exact: &'e Value,
    name: u64,
}

impl<'e> Exactness<'e> {
    /// `None` unless the rule asks owners.
    pub(crate) fn of(instance: &'e impl Instance, rule: usize) -> Option<Self> {
        let name = instance.rules().exact_name(RuleIdx::try_from(rule).ok()?)?;
        let exact = instance.exact();
        Some(Self { exact, name })
    }

    fn state(&self) -> &'e Value {
        &self.exact["limiters"][format!("{:016x}", self.name)]
    }

    /// Why the rule is not exact at present. A member without a cluster has no [`json`].
    pub(crate) fn reason(&self) -> Option<&'e str> {
        match self.state() {
            Value::Null if !self.exact.is_null() => Some("starting"),
            state => state["reason"].as_str(),
        }
    }

    fn owners(&self) -> impl Iterator<Item = &'e Value> + use<'e> {
        let all = self.exact["owners"].as_array().into_iter().flatten();
        let without = self.state()["without"].as_array();
        all.enumerate()
            .filter(move |&(at, _)| without.is_some_and(|without| !without.contains(&at.into())))
            .map(|(_, owner)| owner)
    }

    /// The `exact` field of a rule's status.
    pub(crate) fn json(&self) -> Value {
        let owners = self.owners().count().max(self.exact.is_null().into());
        json!({"active": self.reason().is_none(), "reason": self.reason(), "owners": owners})
    }

    /// The node id and address of a key's owner; the address is null for this member.
    fn owner(&self, key: Key) -> Option<Value> {
        let owner = self.owners().max_by_key(|owner| {
            let member = u64::from_str_radix(owner["member"].as_str()?, 16).ok()?;
            Some(rank(member, (self.name, key)))
        })?;
        Some(json!({"node": owner["node"], "address": owner["address"]}))
    }
}

/// Adds `exact`, with the key's `owner`, to each exact rule that applies in an explanation.
pub fn name_owners(explanation: &mut Value, instance: &impl Instance) {
    let domain = explanation["domain"].as_str().unwrap_or("").to_owned();
    let Some(descriptors) = explanation
        .get_mut("descriptors")
        .and_then(Value::as_array_mut)
    else {
        return;
    };
    for descriptor in descriptors {
        for rule in descriptor["rules"].as_array_mut().into_iter().flatten() {
            if let Some(exact) = describe_rule(rule, &domain, instance) {
                rule["exact"] = exact;
            }
        }
    }
}

/// The `exact` field for one rule of an explanation, or `None` if the rule is not exact.
fn describe_rule(rule: &Value, domain: &str, instance: &impl Instance) -> Option<Value> {
    let index = instance.rules().by_name(domain, rule["rule"].as_str()?)?;
    let key = u128::from_str_radix(rule["key"].as_str()?, 16).ok()?;
    let key = Key::from_bytes(key.to_be_bytes()[4..].try_into().ok()?);
    let exactness = Exactness::of(instance, index.into())?;
    let mut exact = exactness.json();
    exact["owner"] = exactness.owner(key).into();
    Some(exact)
}
