//! Warnings about passwords that can be guessed without limit, since `gabion_admin` and
//! `gabion_status` inherit a password check but no limits.
//!
//! A site may protect `auth_basic` with a limit on failed logins. An attacker could then try the
//! same passwords at the admin location instead. The lint warns unless that location names a limit
//! itself, or admits only some addresses.
//!
//! `ffi::lint` calls `unlimited_guesses` once the rules are built. The lint walks the *outline*,
//! the configuration's text as a tree of directives, and tracks in a `Level` what each block
//! inherits.

use gabion::rule::Rule;

use super::outline::Directive;
use crate::catalog::Catalog;

const LIMITS: [&str; 3] = ["gabion_limit", "gabion_domain", "gabion_limit_req"];

/// What is in force in a block.
#[derive(Clone, Copy, Default)]
struct Level<'d> {
    /// Whether `auth_basic` is in force. The next field says the same of `auth_request`.
    has_auth_basic: bool,
    has_auth_request: bool,
    /// Whether this block or any around it names a limit. A later `off` does not clear it.
    has_limit: bool,
    /// The arguments of `gabion_limit`.
    rules: &'d [String],
    /// The argument of `gabion_domain`.
    domain: Option<&'d str>,
    /// Whether `gabion_after_access on` makes every limit wait for the password.
    defers_limits: bool,
    /// Whether it admits only some addresses.
    is_restricted: bool,
    /// `satisfy any`, under which other addresses may try the password.
    satisfies_any: bool,
}

impl<'d> Level<'d> {
    /// The level of a block inside this one.
    fn enter(mut self, block: &'d [Directive]) -> Self {
        for directive in block {
            let name = &*directive.words[0];
            let value = directive.words.get(1).map_or("", String::as_str);
            self.has_limit |= names_limit(directive);
            match name {
                "auth_basic" => self.has_auth_basic = value != "off",
                "auth_request" => self.has_auth_request = value != "off",
                "deny" => self.is_restricted |= value == "all",
                "satisfy" => self.satisfies_any = value == "any",
                "gabion_limit" => self.rules = &directive.words[1..],
                "gabion_after_access" => self.defers_limits = value == "on",
                "gabion_domain" => self.domain = Some(value),
                _ => {}
            }
        }
        self
    }

    /// Whether the level's `gabion_limit` or `gabion_domain` selects a rule that counts failed
    /// logins.
    fn limits_failed_logins(&self, catalog: &Catalog) -> bool {
        let mut rules = catalog.rules.iter().map(|bound| &bound.rule);
        rules.any(|rule| {
            let applies = self.rules.contains(&rule.name) || self.domain == Some(&*rule.domain);
            applies && counts_failed_logins(rule)
        })
    }

    /// The directive that checks a password which the level's limits would protect. `None` if there
    /// is none, or if only some addresses get as far as the check.
    ///
    /// `auth_request` may check a session or a token instead of a password. So it counts only if a
    /// rule limits its failures.
    fn password_check(&self, catalog: &Catalog) -> Option<&'static str> {
        if self.is_restricted && !self.satisfies_any {
            None
        } else if self.has_auth_basic && self.has_limit {
            Some("auth_basic")
        } else if self.has_auth_request && self.limits_failed_logins(catalog) {
            Some("auth_request")
        } else {
            None
        }
    }
}

/// Whether a rule charges responses with 401 or 403, but not successful ones.
///
/// A rule with `charge` is charged after the response, and `fits` says for which statuses.
fn counts_failed_logins(rule: &Rule) -> bool {
    rule.charge
        .as_ref()
        .is_some_and(|charge| (charge.fits(b"401") || charge.fits(b"403")) && !charge.fits(b"200"))
}

/// The `gabion_admin` or `gabion_status` of a block.
pub(super) fn endpoint(block: &[Directive]) -> Option<&Directive> {
    block
        .iter()
        .find(|directive| matches!(&*directive.words[0], "gabion_admin" | "gabion_status"))
}

fn names_limit(directive: &Directive) -> bool {
    LIMITS.contains(&&*directive.words[0]) && directive.words[1..] != ["off"]
}

/// Whether a directive chooses the limits of its block, even if it chooses none.
fn chooses_limits(directive: &Directive) -> bool {
    LIMITS.contains(&&*directive.words[0]) || directive.words == ["gabion", "off"]
}

/// The warning for a block with an admin or status endpoint whose password has no limit on guesses.
///
/// Either the block chooses no limits, or its limits run after the password check. A wrong password
/// ends the request at that check, so such limits never see it.
fn warning(block: &[Directive], level: Level<'_>, catalog: &Catalog) -> Option<String> {
    let Directive { words, place, .. } = endpoint(block)?;
    let (why, remedy) = if !block.iter().any(chooses_limits) {
        ("inherits no limits", "name a limit on failed logins in it")
    } else if level.defers_limits && block.iter().any(names_limit) {
        (
            "applies its limits only after access checks",
            "add gabion_after_access off",
        )
    } else {
        return None;
    };
    // The password may be required only for some methods, inside `limit_except`.
    let check = level.password_check(catalog).or_else(|| {
        let branch = block
            .iter()
            .find(|directive| directive.is("limit_except"))?;
        level.enter(&branch.block).password_check(catalog)
    })?;
    Some(format!(
        "\"{}\" at {place} {why}, so anyone can guess its {check} password there; restrict it \
         with allow and deny, or {remedy}",
        words[0]
    ))
}

fn visit(block: &[Directive], above: Level<'_>, catalog: &Catalog, warnings: &mut Vec<String>) {
    let level = above.enter(block);
    warnings.extend(warning(block, level, catalog));
    for directive in block.iter().filter(|directive| !directive.block.is_empty()) {
        visit(&directive.block, level, catalog, warnings);
    }
}

/// Warnings about the admin and status locations that check a password, on a site that has limits.
pub(crate) fn unlimited_guesses(outline: &[Directive], catalog: &Catalog) -> Vec<String> {
    let mut warnings = Vec::new();
    visit(outline, Level::default(), catalog, &mut warnings);
    warnings
}
