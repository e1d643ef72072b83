//! Judges whether a manual ban or exemption of a key would affect its requests.
//!
//! Such a command belongs to one rule, and acts only on requests to which that rule applies. An
//! operator who bans a key must not be left believing that it is blocked when it is not. So
//! commands and the console ask here whether the rule's mode or conditions make the ban *idle*,
//! which means that it stops no request. They also ask whether a feature flag or another rule lets
//! the key skip the rule. spec: ban-12, ban-20
//!
//! A rule with `match: request` reads the key's entries as a request's attributes, and can derive
//! others from them. Any other rule matches them as one descriptor.

use gabion_observe::key_id::id_in;
use gabion_pipeline as pipeline;
use gabion_rule::attributes::given::{excludes, with_given};
use gabion_rule::{
    Aside, Context, Dropped, FlagIdx, FlagStates, Matching, Mode, Rule, RuleIdx, Scan,
};

use super::target::{Counter, borrowed};
use crate::instance::Limit;
use crate::service::Admin;
use crate::service::query::Descriptor;

/// Whether a rule goes on counting an exempt key, and can deny it for those hits afterwards.
///
/// Only an enforced window does. Token buckets and concurrency limits do not count an exempt key.
pub(crate) fn counts_while_exempt(rule: &Rule) -> bool {
    rule.mode == Mode::Enforce && rule.algorithm.window_ns().is_some() && !rule.is_concurrency()
}

/// Why a ban would stop no request; `None` if it would. Without `entries`, only the rule is judged.
pub(crate) fn why_ban_is_idle(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    entries: &Descriptor,
) -> Option<String> {
    let why = match limit.rule?.mode {
        Mode::Disabled => "is disabled",
        _ if lacks_value(limit.rule?, entries) => "does not apply to a request with an empty value",
        _ if is_excluded(admin, limit, entries) == Some(true) => {
            "has conditions under which it does not apply to this key"
        }
        Mode::DenyAll => "denies all that it applies to already",
        _ if limit.is_dry_run() => "is a dry run, which denies nothing",
        _ => return None,
    };
    Some(format!("rule {} {why}", limit.name))
}

/// Whether a part of the key that has no fallback is empty. No request has such a key, because a
/// request's attribute is never empty.
fn lacks_value(rule: &Rule, entries: &Descriptor) -> bool {
    let mut required = rule
        .descriptors
        .iter()
        .filter(|part| part.fallback.is_none());
    let entries = borrowed(entries);
    rule.matching == Matching::Request && required.any(|part| entries.contains(&(&part.key, b"")))
}

/// Whether the rule's conditions leave out every request with these entries. `None` if that cannot
/// be judged, as when a value is given by its id (a hash) and not by its text.
fn is_excluded(admin: &dyn Admin, limit: &Limit<'_>, entries: &Descriptor) -> Option<bool> {
    if entries.is_empty() || entries.iter().any(|(_, value)| id_in(value).is_some()) {
        return None;
    }
    let rules = admin.rules();
    let index = RuleIdx::try_from(limit.index).ok()?;
    let entries = borrowed(entries);
    if limit.rule?.matching == Matching::Request {
        // Conditions can differ for the addresses of one network, so a network proves nothing.
        let mut known = entries.iter().filter(|(_, value)| !is_network(value));
        return Some(with_given(rules, &entries, |values| {
            known.any(|(name, _)| excludes(rules, index, name, values))
        }));
    }
    // Only the conditions are in question here. So the reset generation, which changes just
    // the key's hash, is left at 0, and flags keep their defaults.
    let (hasher, _) = admin.locate(limit.index)?;
    let context = Context {
        hasher: &hasher,
        generation: &|_| 0,
        flags: &FlagStates::new(&|_| None),
    };
    let applies = rules.ask_entries(index, pipeline::Descriptor(&entries).entries(), &context);
    Some(matches!(applies, Err(Dropped::OnlyIf | Dropped::ExceptIf)))
}

/// Why a request with just these entries skips the rule, if the cause is a feature flag or a rule
/// that takes precedence. It repeats the pipeline's selection of rules for such a request.
fn why_skipped(admin: &dyn Admin, limit: &Limit<'_>, entries: &Descriptor) -> Option<String> {
    let rules = admin.rules();
    let rule = limit.rule?;
    let index = RuleIdx::try_from(limit.index).ok()?;
    // A value that is given by its id (a hash) cannot be matched against rules.
    if entries.iter().any(|(_, value)| id_in(value).is_some()) {
        return None;
    }
    let (hasher, _) = admin.locate(limit.index)?;
    let flags = admin.summary().flags;
    // The summary has the declared flags, and the table only those in use, in another order.
    let set = |index: FlagIdx| {
        let used = rules.flags().get(usize::from(index))?;
        flags.iter().find(|flag| flag.name == used.name)?.set
    };
    let context = Context {
        hasher: &hasher,
        generation: &|_| 0,
        flags: &FlagStates::new(&set),
    };
    let domain = rule.domain.as_bytes();
    let entries = borrowed(entries);
    let given = pipeline::Descriptor(&entries).entries();
    // `aside` collects the rules that apply, since they may override this rule by `replaces` or
    // `last`. The rules that match descriptors come first, then those with `match: request`.
    let mut aside = Aside::default();
    rules.for_each_match(domain, &entries, |other| {
        if rules.ask_entries(other, given, &context).is_ok() {
            aside.note(rules, other);
        }
    });
    with_given(rules, &entries, |values| {
        let mut dropped = None;
        rules.for_each_request_rule(
            domain,
            values,
            &context,
            &mut aside,
            // Visits skipped rules too, so that their reasons are known.
            Scan::All,
            |at, how| {
                if at == index {
                    dropped = how.err();
                }
            },
        );
        if rule.matching != Matching::Request {
            let own = rules.ask_entries(index, given, &context).err();
            dropped = own.or_else(|| rules.stands_aside(&aside, index));
        }
        match dropped? {
            why @ (Dropped::Flag | Dropped::Replaced(_) | Dropped::AfterLast(_)) => {
                Some(rules.why_dropped(index, why, values))
            }
            // `why_ban_is_idle` judges the conditions. They may also depend on attributes that a
            // real request has besides its key.
            _ => None,
        }
    })
}

/// Whether a value looks like `10.0.0.0/8`, and not like a path.
fn is_network(value: &[u8]) -> bool {
    value.contains(&b'/') && !value.starts_with(b"/")
}

impl Counter<'_> {
    /// See [`why_ban_is_idle`].
    pub(crate) fn why_ban_is_idle(&self, admin: &dyn Admin) -> Option<String> {
        why_ban_is_idle(admin, &self.limit, &self.entries)
    }

    /// See [`why_skipped`].
    pub(crate) fn why_skipped(&self, admin: &dyn Admin) -> Option<String> {
        why_skipped(admin, &self.limit, &self.entries)
    }
}
