//! Recognises the locations of `gabion_admin` and `gabion_status` in the outline. These *endpoints*
//! inherit no limits unless they check a password, which several lints must allow for.

use super::outline::Directive;

/// The directives that can check a password.
pub(super) const PASSWORDS: [&str; 2] = ["auth_basic", "auth_request"];

/// The `gabion_admin` or `gabion_status` of a block.
pub(super) fn endpoint(block: &[Directive]) -> Option<&Directive> {
    block
        .iter()
        .find(|directive| matches!(&*directive.words[0], "gabion_admin" | "gabion_status"))
}

/// Whether a directive switches a password check on.
pub(super) fn asks_for_password(directive: &Directive) -> bool {
    PASSWORDS.contains(&&*directive.words[0]) && directive.words[1..] != ["off"]
}
