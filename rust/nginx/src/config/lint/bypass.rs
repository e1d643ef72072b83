//! Warnings about limits that requests never reach, because nginx rewrites or answers them first.
//!
//! `return` and `rewrite` run in the rewrite phase, and limits in the later preaccess phase. So the
//! limit in `location / { gabion_limit api; return 200; }` never runs.

use super::flatten;
use super::outline::Directive;

/// The directives that apply limits.
pub(super) const LIMITS: [&str; 4] = [
    "gabion_domain",
    "gabion_limit",
    "gabion_limit_conn",
    "gabion_limit_req",
];
/// Endings of a pattern that match the rest of any path. `^/old(.*)$` is the fixed start `/old`
/// with one of these endings.
const ANY_REST: [&str; 7] = ["", ".*", ".*$", "(.*)", "(.*)$", "(.+)$", "/?$"];

/// Whether a `rewrite` with this pattern takes every request of a block.
///
/// That is so if the block's path begins with the pattern's fixed start. A server, or a location
/// with a regular expression, is treated as `/`.
fn covers(pattern: &str, block: &Directive) -> bool {
    let (path, is_exact) = match &block.words[1..] {
        [modifier, path] if modifier == "=" || modifier == "^~" => (&**path, modifier == "="),
        [path] if path.starts_with('/') => (&**path, false),
        _ => ("/", false),
    };
    let pattern = pattern.trim_start_matches('^').replace("\\.", ".");
    let mut starts = ANY_REST
        .into_iter()
        .filter_map(|rest| pattern.strip_suffix(rest));
    starts.any(|start| path.starts_with(start))
        || (is_exact && pattern.strip_suffix('$') == Some(path))
}

/// Whether it is the `if` of a front controller, such as `if (!-e $request_filename)`, which takes
/// whatever is not a file.
fn tests_for_missing_file(directive: &Directive) -> bool {
    let mut words = directive.words.iter();
    words.any(|word| word.ends_with("!-e") || word.ends_with("!-f"))
}

/// Whether it is a `rewrite` that takes every request out of `block`.
fn rewrites_all(directive: &Directive, block: &Directive) -> bool {
    match &directive.words[..] {
        [name, pattern, rest @ ..] if name == "rewrite" => {
            // After an internal rewrite, a request is still under its server's limits.
            let stays = block.is("server") && !is_redirect(rest);
            covers(pattern, block) && !stays
        }
        _ => false,
    }
}

/// The directive by which the requests of a server or location leave it in the rewrite phase.
pub(super) fn exit(block: &Directive) -> Option<&Directive> {
    let mut directives = block.block.iter();
    if let Some(exit) = directives.find(|inner| inner.is("return") || rewrites_all(inner, block)) {
        return Some(exit);
    }
    block
        .children("if")
        .filter(|branch| tests_for_missing_file(branch))
        .flat_map(|branch| &branch.block)
        .find(|inner| rewrites_all(inner, block))
}

/// Whether a directive inside `block` may keep some requests under its limits: a nested location,
/// or a `break`, which ends the rewriting.
fn may_stay(directive: &Directive, block: &Directive) -> bool {
    (directive.is("location") && block.is("location"))
        || directive.words.iter().any(|word| word == "break")
}

/// Whether a `rewrite` with this replacement and flag answers the client.
pub(super) fn is_redirect(rest: &[String]) -> bool {
    rest.iter()
        .any(|word| word == "permanent" || word == "redirect" || word.contains("://"))
}

/// The warning if a server or location has a limit of its own that its requests leave before.
fn warning(block: &Directive) -> Option<String> {
    let limit = block.block.iter().find(|directive| {
        LIMITS.contains(&&*directive.words[0]) && directive.words[1..] != ["off"]
    })?;
    let exit = exit(block)?;
    if flatten(&block.block)
        .iter()
        .any(|inner| may_stay(inner, block))
    {
        return None;
    }
    // `try_files` runs after the limits, so an answer behind it is limited.
    let remedy = if exit.is("return") || is_redirect(&exit.words[2..]) {
        "move that to a location @answer, and put try_files /none @answer beside the limit"
    } else {
        "move the limit to the server, or to the location that the rewrite leads to"
    };
    Some(format!(
        "\"{}\" at {} is skipped, because the {} at {} comes first; {remedy}",
        limit.words[0], limit.place, exit.words[0], exit.place
    ))
}

/// The warnings for `http`. In `stream`, `return` comes after the limits.
pub(crate) fn never_reached(outline: &[Directive]) -> Vec<String> {
    let http = outline.iter().filter(|directive| directive.is("http"));
    let blocks = http.flat_map(|http| flatten(&http.block));
    let blocks = blocks.filter(|block| block.is("location") || block.is("server"));
    blocks.filter_map(warning).collect()
}
