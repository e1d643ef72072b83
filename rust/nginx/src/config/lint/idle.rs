//! Warnings about a limit around nothing but `gabion_admin` and `gabion_status`, which do not
//! inherit it.
//!
//! Those two endpoints must answer during a flood, so they apply only limits that their own
//! location names, unless they check a password.

use super::bypass::LIMITS;
use super::endpoints::{asks_for_password, endpoint};
use super::flatten;
use super::outline::Directive;

/// Whether a location and all inside it serve only endpoints.
fn is_only_endpoint(location: &Directive) -> bool {
    endpoint(&location.block).is_some()
        && !location.serves.other
        && location.children("location").all(is_only_endpoint)
}

/// Whether a location is `/`, which takes every request that no other location does.
pub(super) fn is_catch_all(location: &Directive) -> bool {
    location.words[1..] == ["/"] || location.words[1..] == ["^~", "/"]
}

/// Whether a server or location has no content besides that of the endpoints inside it.
fn has_only_endpoints(block: &Directive, http: &Directive) -> bool {
    let has_root = block.serves.files || block.is("server") && http.serves.files;
    // With a `location /`, no request is left for the block's own `root`.
    let serves_files = has_root && !block.children("location").any(is_catch_all);
    !serves_files
        && !block.serves.other
        // A block that is an endpoint itself does apply its own limits.
        && endpoint(&block.block).is_none()
        && block.children("location").all(is_only_endpoint)
}

/// The warning if an endpoint in `block` neither has its own directive of this `limit`'s name, nor
/// switches the module off.
fn warning(block: &Directive, limit: &Directive) -> Option<String> {
    let name = &limit.words[0];
    let location = block.children("location").find(|location| {
        let mut directives = location.block.iter();
        !directives.any(|inner| inner.is(name) || inner.words == ["gabion", "off"])
    })?;
    let endpoint = endpoint(&location.block)?;
    Some(format!(
        "\"{name}\" at {} does not apply to the {} at {}, and its {} has no other content; move \
         it into that location, or remove it",
        limit.place, endpoint.words[0], endpoint.place, block.words[0]
    ))
}

/// Warnings about the limits that can only be meant for an admin or status location.
pub(crate) fn limits_around_endpoints(outline: &[Directive]) -> Vec<String> {
    let mut warnings = Vec::new();
    for http in outline.iter().filter(|inner| inner.is("http")) {
        if flatten(&http.block).into_iter().any(asks_for_password) {
            continue;
        }
        for block in flatten(&http.block) {
            let is_level = matches!(&*block.words[0], "server" | "location");
            if !is_level || !has_only_endpoints(block, http) {
                continue;
            }
            for directive in &block.block {
                if LIMITS.contains(&&*directive.words[0]) && directive.words[1..] != ["off"] {
                    warnings.extend(warning(block, directive));
                }
            }
        }
    }
    warnings
}
