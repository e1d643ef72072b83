//! Labels a key in the console, for a reader with the admin token.
//!
//! The label has a *tag*, which is a hash of the key's text, and the key's plan, such as `gold`, by
//! which a rule with `tiers` selects its limit.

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

/// The fields that a label adds to a key's row in the console.
#[derive(Serialize)]
pub(super) struct Label {
    /// A keyed hash of the key's text. Unlike its id, it is the same under every rule, so the page
    /// can list the key once.
    tag: String,
    /// The value that selects the key's tier.
    plan: Option<String>,
}

impl Label {
    /// The label of the key `known` under the rule `limit`.
    pub(super) fn of(admin: &dyn Admin, limit: &Limit<'_>, known: &Known, reader: Reader) -> Self {
        let text = known.stored_text();
        // Other keys may have the same empty or shortened text, so its hash would merge them. A
        // reader without the token learns nothing but ids.
        if text.is_empty() || is_cut(text) || reader == Reader::Anonymous {
            let tag = id(known.key);
            return Self { tag, plan: None };
        }
        let hash = hasher(admin).map(|hasher| hash_of(&hasher, text.as_bytes()));
        Self {
            tag: hash.map_or_else(|| id(known.key), |hash| format!("{hash:016x}")),
            plan: plan_of(admin, limit, text),
        }
    }
}

/// The plan that follows from a key's text.
fn plan_of(admin: &dyn Admin, limit: &Limit<'_>, text: &str) -> Option<String> {
    let rules = admin.rules();
    let rule = limit.rule?;
    let tiers = rule.tiers.as_ref()?;
    let index = RuleIdx::try_from(limit.index).ok()?;
    let entries = decoded(admin, limit, &parse_descriptor(text.as_bytes()).ok()?);
    let mut names = entries.iter().map(|(name, _)| name);
    // The first test excludes tiers that are selected by an entry of the key itself. Those are
    // named after keys, which can be credentials. The second requires that the plan is derived from
    // an entry of the key, as by a lookup, since nothing else is known of the request.
    if names.clone().any(|name| name == tiers.by())
        || !names.any(|name| rules.scope(rule).follows(tiers.by(), name))
    {
        return None;
    }
    // Evaluate the plan as for a request that has only the key's entries.
    let plan = with_given(rules, &borrowed(&entries), |values| {
        tier_value(rules, index, values).map(<[u8]>::to_vec)
    })?;
    String::from_utf8(plan).ok()
}
