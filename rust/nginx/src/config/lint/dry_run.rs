//! Warnings about a dry run that is switched on for one kind of limit, where only others apply.
//!
//! For example, `limit_req_dry_run on` does nothing for a `gabion_limit` in the same location,
//! which then rejects requests that its author meant only to log.

use std::collections::BTreeMap;

use super::endpoints::{PASSWORDS, endpoint};
use super::outline::Directive;

/// The directives that apply limits, each with the way to make those a dry run.
const LIMITS: [(&str, &str); 6] = [
    ("gabion_limit", "add dry_run to its rules"),
    ("gabion_domain", "give its rules mode: dry_run"),
    ("gabion_limit_req", "use gabion_limit_req_dry_run"),
    ("gabion_limit_conn", "use gabion_limit_conn_dry_run"),
    ("limit_req", "use limit_req_dry_run"),
    ("limit_conn", "use limit_conn_dry_run"),
];

/// The directives that are in force in a block, by name.
type Level<'d> = BTreeMap<&'d str, &'d Directive>;

/// What was found in the blocks in which one dry-run directive is in force.
#[derive(Default)]
struct Reach {
    /// Whether any of them has a limit of the directive's kind, so that the directive has an
    /// effect.
    has_own_limit: bool,
    /// The warning about the first limit of another kind.
    warning: Option<String>,
}

fn is_limit(name: &str) -> bool {
    LIMITS.iter().any(|(limit, _)| *limit == name)
}

fn is_ours(name: &str) -> bool {
    name.starts_with("gabion_")
}

/// The directive of this name, unless the level lacks it or has it off.
fn active<'d>(level: &Level<'d>, name: &str) -> Option<&'d Directive> {
    let directive = *level.get(name)?;
    match &directive.words[1..] {
        [value] if value.eq_ignore_ascii_case("off") => None,
        _ => Some(directive),
    }
}

/// The warning if a level has a limit that the dry run of `kind` leaves enforcing.
fn other_limit(level: &Level<'_>, kind: &str, switch: &Directive) -> Option<String> {
    // `active` is also `None` for a missing directive, but the module is on by default.
    let is_module_off = level.contains_key("gabion") && active(level, "gabion").is_none();
    for (name, remedy) in LIMITS {
        let Some(limit) = active(level, name) else {
            continue;
        };
        let is_dry_run = active(level, &format!("{name}_dry_run")).is_some();
        // A mix-up between nginx's own two modules does not involve this module, and is not
        // reported.
        let is_relevant = if is_ours(name) {
            !is_module_off
        } else {
            is_ours(kind)
        };
        if is_relevant && !is_dry_run {
            return Some(format!(
                "\"{}\" at {} covers only {kind}, and not the {name} at {}; {remedy}",
                switch.words[0], switch.place, limit.place
            ));
        }
    }
    None
}

/// Notes in `reaches` what each dry-run directive covers in this block and those inside it. The map
/// is keyed by the directive's address.
fn visit<'d>(
    block: &'d [Directive],
    above: &Level<'d>,
    reaches: &mut BTreeMap<*const Directive, Reach>,
) {
    let mut level = above.clone();
    for directive in block {
        if PASSWORDS.contains(&&*directive.words[0]) {
            level.insert(&directive.words[0], directive);
        }
    }
    let has_password = PASSWORDS.iter().any(|name| active(&level, name).is_some());
    if endpoint(block).is_some() && !has_password {
        // Such a location inherits none of the module's limits.
        level.retain(|name, _| !(is_ours(name) && is_limit(name)));
    }
    for directive in block {
        let name = &*directive.words[0];
        let limit = name.trim_end_matches("_dry_run");
        if name == "gabion" || is_limit(limit) {
            level.insert(name, directive);
        }
    }
    for (name, switch) in &level {
        let Some(kind) = name.strip_suffix("_dry_run") else {
            continue;
        };
        if active(&level, name).is_none() {
            continue;
        }
        let reach = reaches.entry(*switch).or_default();
        // A missing prefix has a warning of its own, so `limit_req_dry_run` counts here as covering
        // `gabion_limit_req`.
        let prefixed = format!("gabion_{kind}");
        reach.has_own_limit |= level.contains_key(kind) || level.contains_key(&*prefixed);
        if reach.warning.is_none() {
            reach.warning = other_limit(&level, kind, switch);
        }
    }
    for directive in block.iter().filter(|directive| !directive.block.is_empty()) {
        visit(&directive.block, &level, reaches);
    }
}

/// Warnings about the dry-run directives that cover no limit of their kind, but one of another.
pub(crate) fn misplaced_dry_runs(outline: &[Directive]) -> Vec<String> {
    let mut reaches = BTreeMap::new();
    visit(outline, &Level::new(), &mut reaches);
    let idle = reaches.into_values().filter(|reach| !reach.has_own_limit);
    idle.filter_map(|reach| reach.warning).collect()
}
