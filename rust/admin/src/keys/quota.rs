//! Finds the limit that holds for a key now. Under a rule with `tiers`, that depends on the key's
//! plan.
//!
//! A sample or a denial records the limit of its request, but a reload or a change of plan can
//! outdate that record. So a listed key has the first of these limits that is known:
//!
//! - The limit that the present rules and lookups give its text.
//! - Under a window, the limit of its latest request at this member. Under a token bucket, the
//!   limit of its latest plan at any member.
//! - The limit in its sample or denial.
//!
//! In nginx, locations can give one zone several limits. A key has its recorded limit while a
//! location has that limit, and otherwise the zone's largest.
//!
//! A window's limit is kept both in hits and in the table's *units*, which are single hits unless
//! one of the rule's limits exceeds 32 bits.
// defines: srv-8

use gabion_pipeline::Entry;
use gabion_rule::attributes::given::with_given;
use gabion_rule::own_limits::{self, OwnLimit};
use gabion_rule::{Entries, Key, Matching, Mode, Rule, RuleIdx};
use gabion_table::limits::OPEN_LIMIT;

use super::known::Known;
use super::target::{borrowed, decoded};
use crate::instance::Limit;
use crate::service::Admin;
use crate::service::query::parse_descriptor;

/// The limit of a request with these attributes; `None` if that is not known.
pub(crate) fn limit_of(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    given: &[Entry<'_>],
) -> Option<OwnLimit> {
    let rules = admin.rules();
    let index = RuleIdx::try_from(limit.index).ok()?;
    let entries = Entries {
        entries: given,
        has_query: false,
    };
    match (limit.rule?.mode, limit.rule?.matching) {
        (Mode::DenyAll, _) => Some(OwnLimit::Zero),
        (Mode::Unlimited | Mode::Disabled, _) => Some(OwnLimit::Unlimited),
        // Such a rule can take its tier from an attribute that is derived from the given ones.
        (_, Matching::Request) => with_given(rules, given, |values| {
            own_limits::of_request(rules, index, values, |_| {})
        }),
        _ => own_limits::of_request(rules, index, &entries, |_| {}),
    }
}

/// What a key may use.
#[derive(Clone, Copy)]
pub(crate) struct Quota {
    /// The limit of a window in hits, or the burst of a token bucket.
    pub(crate) most: u64,
    /// Set for a token bucket with tiers, which counts fractions of its burst, called parts. It is
    /// the number of parts that one hit takes, so a larger plan has a smaller scale.
    pub(crate) scale: Option<u32>,
}

impl Quota {
    /// What lists show for a key without a limit.
    pub(crate) const UNLIMITED: Self = Self {
        most: OPEN_LIMIT as u64,
        scale: None,
    };

    /// `None` for an unlimited key.
    pub(crate) fn of(own: OwnLimit) -> Option<Self> {
        let (most, scale) = match own {
            OwnLimit::Zero => (0, None),
            OwnLimit::Window { hits, .. } => (hits, None),
            OwnLimit::Bucket { burst, scale } => (burst.into(), Some(scale)),
            OwnLimit::Unlimited => return None,
        };
        Some(Self { most, scale })
    }
}

/// The limit that a key's latest request has met, if this member knows that.
pub(crate) fn latest_limit(admin: &dyn Admin, limit: &Limit<'_>, key: Key) -> Option<OwnLimit> {
    let rule = limit.rule?;
    let kept = if own_limits::is_scaled(rule) {
        latest_scale(admin, limit, key)
    } else {
        limit.denied_keys()?.limit_of(key)
    };
    Some(own_limits::recall(rule, Some(kept?)))
}

/// A limit that is a plain number of hits.
fn plain(hits: u32) -> OwnLimit {
    OwnLimit::Window {
        units: hits,
        hits: hits.into(),
    }
}

/// The limit to show for a key in a list, chosen as the module comment describes.
pub(crate) fn limit_of_listed(admin: &dyn Admin, limit: &Limit<'_>, known: &Known) -> OwnLimit {
    let last_charged = limit.denied_keys().and_then(|all| all.limit_of(known.key));
    let Some(rule) = limit.rule else {
        // This is a limit override: the caller sends the limit with each request.
        return plain(last_charged.unwrap_or(known.limit));
    };
    if rule.mode == Mode::DenyAll {
        return OwnLimit::Zero;
    }
    if rule.tiers.is_none() {
        // Without tiers, only an nginx location can give a key another limit than the rule's.
        if admin.is_limit_of_location(limit.index, known.limit) {
            return plain(known.limit);
        }
        return own_limits::default_of(rule);
    }
    if let Some(own) = limit_by_text(admin, limit, known) {
        return own;
    }
    // The plan does not follow from the key, as when it comes in a header. So the limit of a past
    // request is all that is known.
    let recorded = recorded_limit(rule, known);
    // `latest` is newer than the record, if it is set: a bucket's scale, or a window's units.
    // `recall` turns that number back into a limit.
    let latest = match recorded {
        OwnLimit::Bucket { scale, .. } => {
            latest_scale(admin, limit, known.key).filter(|latest| *latest != scale)
        }
        // A bucket with tiers keeps a recorded limit that is no bucket, such as unlimited.
        _ if own_limits::is_scaled(rule) => None,
        _ => last_charged,
    };
    latest.map_or(recorded, |kept| own_limits::recall(rule, Some(kept)))
}

/// The limit of a key under a rule with tiers, if its plan follows from its text.
fn limit_by_text(admin: &dyn Admin, limit: &Limit<'_>, known: &Known) -> Option<OwnLimit> {
    let rule = limit.rule?;
    let rules = admin.rules();
    let tiers = rule.tiers.as_ref()?;
    let entries = parse_descriptor(known.stored_text().as_bytes()).ok()?;
    let entries = decoded(admin, limit, &entries);
    let entries = borrowed(&entries);
    let (hasher, _) = admin.locate(limit.index)?;
    let index = RuleIdx::try_from(limit.index).ok()?;
    // A text that was cut short or is missing hashes to another key, and cannot be trusted.
    let key = rules.key(&hasher, index, &entries, limit.state.generation);
    if key != Some(limit.customer(known.key)) {
        return None;
    }
    // Every attribute that sets the limit must be in the key, or be derived from a part of it.
    for needed in std::iter::once(tiers.by()).chain(own_limits::limit_from(rule)) {
        if !entries
            .iter()
            .any(|(name, _)| rules.scope(rule).follows(needed, name))
        {
            return None;
        }
    }
    limit_of(admin, limit, &entries)
}

/// The limit in a key's sample or denial under a rule with tiers, or else the rule's own. In such a
/// record 0 means unknown, and `OPEN_LIMIT` normally means unlimited.
fn recorded_limit(rule: &Rule, known: &Known) -> OwnLimit {
    match known.limit {
        0 => own_limits::default_of(rule),
        OPEN_LIMIT if rule.unit() == 1 && known.exempt_for_ms.is_none() => OwnLimit::Unlimited,
        // An exemption also records this, and so does a limit beyond 32 bits.
        OPEN_LIMIT => own_limits::default_of(rule),
        burst if own_limits::is_scaled(rule) => OwnLimit::Bucket {
            burst,
            scale: own_limits::kept_of(rule, burst),
        },
        hits => OwnLimit::Window {
            units: hits.div_ceil(rule.unit()),
            hits: hits.into(),
        },
    }
}

/// The scale of a bucket's latest plan at any member.
///
/// Each plan that a key has had lately has a *marker*: a count that requests raise so that members
/// can tell which plan was the last. A plan whose marker is more than a 64th of the burst behind
/// the highest has been left. The latest plan is the smallest of the others, which is the plan with
/// the largest scale. spec: bkt-16
fn latest_scale(admin: &dyn Admin, limit: &Limit<'_>, key: Key) -> Option<u32> {
    let (table, at) = limit.state.table?;
    let mut plans = Vec::new();
    table.each_plan(at, key, admin.now(), &mut |plan, marked| {
        plans.push((plan.scale, marked));
    });
    let greatest = plans.iter().map(|(_, marked)| *marked).max()?;
    let tolerance = u64::from(own_limits::counted_algorithm(limit.rule?).limit()) / 64;
    plans.retain(|(_, marked)| marked + tolerance >= greatest);
    plans.iter().map(|(scale, _)| *scale).max()
}
