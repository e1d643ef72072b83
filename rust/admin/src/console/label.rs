//! What lets a person recognise a key whose text is masked: its tag and its plan.

use gabion_observe::key_id::{id, is_cut};
use gabion_rule::RuleIdx;
use gabion_rule::attributes::given::with_given;
use gabion_rule::own_limits::tier_value;
use serde::Serialize;

use crate::instance::Limit;
use crate::keys::known::Known;
use crate::keys::target::{borrowed, decoded};
use crate::peers::hasher;
use crate::peers::recall::hash_of;
use crate::reader::Reader;
use crate::service::Admin;
use crate::service::query::parse_descriptor;

#[derive(Serialize)]
pub(super) struct Label {
    /// A keyed hash of the key's text. Unlike its id, it is the same under every rule, so the page
    /// can list the key once.
    tag: String,
    /// The value that selects the key's tier.
    plan: Option<String>,
}

impl Label {
    pub(super) fn of<A: Admin>(
        admin: &A,
        limit: &Limit<'_, A::Mem>,
        known: &Known,
        reader: Reader,
    ) -> Self {
        let text = known.stored_text();
        // Such a text is not the key's alone. A foreign reader learns nothing but ids.
        if text.is_empty() || is_cut(text) || reader == Reader::Foreign {
            let tag = id(known.key);
            return Self { tag, plan: None };
        }
        let hash = hasher(admin).map(|hasher| hash_of(&hasher, text.as_bytes()));
        Self {
            tag: hash.map_or_else(|| id(known.key), |hash| format!("{hash:016x}")),
            plan: plan_of(admin, limit, text, reader),
        }
    }
}

/// The plan that follows from a key's text, if the rule's description shows it to this reader.
fn plan_of<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    text: &str,
    reader: Reader,
) -> Option<String> {
    let rules = admin.rules();
    let rule = limit.rule?;
    let tiers = rule.tiers.as_ref()?;
    let index = RuleIdx::try_from(limit.index).ok()?;
    let entries = decoded(admin, limit, &parse_descriptor(text.as_bytes()).ok()?);
    let mut names = entries.iter().map(|(name, _)| name);
    // Tiers by the key itself are named after keys, which can be credentials.
    if names.clone().any(|name| name == tiers.by())
        || !names.any(|name| rules.scope(rule).follows(tiers.by(), name))
    {
        return None;
    }
    let plan = with_given(rules, &borrowed(&entries), |values| {
        tier_value(rules, index, values).map(<[u8]>::to_vec)
    })?;
    let is_tier = tiers.limit_for(&plan).is_some();
    let plan = String::from_utf8(plan).ok()?;
    let description = reader.description(rule, rules.extensions(index));
    (reader == Reader::Trusted || is_tier && description.contains(&plan)).then_some(plan)
}
