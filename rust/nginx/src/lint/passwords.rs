//! Warnings about passwords that can be guessed without limit, since `gabion_admin` and
//! `gabion_status` inherit a password check but no limits.

use super::outline::Directive;

const LIMITS: [&str; 3] = ["gabion_limit", "gabion_domain", "gabion_limit_req"];

/// What is in force in a block.
#[derive(Clone, Copy, Default)]
struct Level {
    has_password: bool,
    has_limit: bool,
    /// Whether it admits only some addresses.
    is_restricted: bool,
    /// `satisfy any`, under which other addresses may try the password.
    satisfies_any: bool,
}

/// The `gabion_admin` or `gabion_status` of a block.
pub(super) fn endpoint(block: &[Directive]) -> Option<&Directive> {
    let is_endpoint = |own: &&Directive| matches!(&*own.words[0], "gabion_admin" | "gabion_status");
    block.iter().find(is_endpoint)
}

fn visit(block: &[Directive], above: Level, warnings: &mut Vec<String>) {
    let mut level = above;
    let mut names_limit = false;
    for directive in block {
        let value = directive.words.get(1).map_or("", String::as_str);
        match &*directive.words[0] {
            "auth_basic" => level.has_password = value != "off",
            "deny" => level.is_restricted |= value == "all",
            "satisfy" => level.satisfies_any = value == "any",
            "gabion" if value == "off" => names_limit = true,
            name if LIMITS.contains(&name) => {
                level.has_limit |= value != "off";
                names_limit = true;
            }
            _ => {}
        }
    }
    let is_open = !level.is_restricted || level.satisfies_any;
    if level.has_password && is_open && level.has_limit && !names_limit {
        if let Some(Directive { words, place, .. }) = endpoint(block) {
            warnings.push(format!(
                "\"{}\" at {place} inherits no limits, so anyone can guess its auth_basic password \
                 there; restrict it with allow and deny, or name a limit on failed logins in it",
                words[0]
            ));
        }
    }
    for directive in block.iter().filter(|own| !own.block.is_empty()) {
        visit(&directive.block, level, warnings);
    }
}

/// Warnings about the admin and status locations that check a password, on a site that has limits.
pub(crate) fn unlimited_guesses(outline: &[Directive]) -> Vec<String> {
    let mut warnings = Vec::new();
    visit(outline, Level::default(), &mut warnings);
    warnings
}
