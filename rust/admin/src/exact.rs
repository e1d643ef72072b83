//! Describes the rules with `pace: exact`, for the status, the metrics and explanations.

mod snapshot;

use gabion_node::ownership::rank;
use gabion_rule::{Key, RuleIdx, RuleTable};
use serde_json::{Value, json};

pub(crate) use crate::exact::snapshot::{ExactReport, LimiterReport, OwnerReport};
pub use crate::exact::snapshot::{decisions, json};
use crate::instance::Instance;
use crate::reply::{self, Explained, ExplainedRule};

/// One exact rule in a member's report.
pub(crate) struct Exactness<'e> {
    /// `None` for a member without a cluster, which is the only owner of its keys.
    report: Option<&'e ExactReport>,
    /// `None` until the driver has reported on the rule.
    state: Option<&'e LimiterReport>,
    /// The name of the rule's counters on the wire, which is a hash.
    name: u64,
    is_by_default: bool,
}

impl<'e> Exactness<'e> {
    /// `None` unless the owners of keys decide the requests of this rule.
    pub(crate) fn of(
        rules: &RuleTable,
        report: Option<&'e ExactReport>,
        rule: usize,
    ) -> Option<Self> {
        let name = rules.exact_name(RuleIdx::try_from(rule).ok()?)?;
        let state = report.and_then(|report| report.limiters.get(&format!("{name:016x}")));
        Some(Self {
            report,
            state,
            name,
            is_by_default: rules.rules()[rule].is_exact_by_default(),
        })
    }

    /// Whether the rule is exact only by default, and a peer decides it locally. That is no fault,
    /// since the two share their counts, and nobody has asked for more. spec: pace-11
    pub(crate) fn is_shared_with_local_peer(&self) -> bool {
        self.is_by_default && self.reason() == Some("peer_not_exact")
    }

    /// Why the rule is not exact at present, if it is not.
    pub(crate) fn reason(&self) -> Option<&'e str> {
        match self.state {
            Some(state) => state.reason.as_deref(),
            // The driver has yet to report on the rule. A member alone is always exact.
            None => self.report.map(|_| "starting"),
        }
    }

    /// The members that have the rule, among which its keys are divided. There are none until the
    /// driver has reported on the rule.
    fn owners(&self) -> impl Iterator<Item = &'e OwnerReport> + use<'e> {
        let all = self.report.into_iter().flat_map(|report| &report.owners);
        let without = self.state.and_then(|state| state.without.as_ref());
        all.enumerate()
            .filter(move |(position, _)| without.is_some_and(|without| !without.contains(position)))
            .map(|(_, owner)| owner)
    }

    fn owner_count(&self) -> u64 {
        match self.report {
            Some(_) => self.owners().count() as u64,
            None => 1,
        }
    }

    /// The `exact` field of a rule's status.
    pub(crate) fn json(&self) -> Value {
        json!({
            "active": self.reason().is_none(),
            "reason": self.reason(),
            "owners": self.owner_count(),
        })
    }

    /// A key's owner: the member that ranks highest for the key. Every member computes the same
    /// ranks from the members' ids (rendezvous hashing), so no peer has to be asked.
    fn owner(&self, key: Key) -> Option<reply::Owner> {
        let owner = self.owners().max_by_key(|owner| {
            let member = u64::from_str_radix(&owner.member, 16).ok()?;
            Some(rank(member, (self.name, key)))
        })?;
        Some(reply::Owner {
            node: owner.node.clone(),
            address: owner.address.clone(),
        })
    }
}

/// Adds `exact`, with the key's `owner`, to each exact rule that applies in an explanation.
pub(crate) fn add_owners(explained: &mut Explained, instance: &dyn Instance) {
    let report = ExactReport::of(instance);
    let domain = &explained.domain;
    for rule in explained
        .descriptors
        .iter_mut()
        .flat_map(|descriptor| &mut descriptor.rules)
    {
        if let ExplainedRule::Applied(applied) = rule
            && let Some(exact) = describe(
                instance.rules(),
                report.as_ref(),
                domain,
                &applied.rule,
                &applied.key,
            )
        {
            applied.exact = Some(exact);
        }
    }
}

/// The `exact` field for one rule of an explanation, or `None` if the rule is not exact.
fn describe(
    rules: &RuleTable,
    report: Option<&ExactReport>,
    domain: &str,
    rule: &str,
    key_id: &str,
) -> Option<reply::Exactness> {
    let index = rules.by_name(domain, rule)?;
    // An id is the key's 12 bytes in hexadecimal, so they are the last 12 of these 16.
    let key = u128::from_str_radix(key_id, 16).ok()?;
    let key = Key::from_bytes(key.to_be_bytes()[4..].try_into().ok()?);
    let exactness = Exactness::of(rules, report, index.into())?;
    Some(reply::Exactness {
        active: exactness.reason().is_none(),
        reason: exactness.reason().map(str::to_owned),
        owners: exactness.owner_count(),
        owner: exactness.owner(key),
    })
}
