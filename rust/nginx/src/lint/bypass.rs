//! Warnings about limits that requests never reach, because nginx rewrites or answers them first.

use super::flatten;
use super::outline::Directive;

pub(super) const LIMITS: [&str; 4] = [
    "gabion_domain",
    "gabion_limit",
    "gabion_limit_conn",
    "gabion_limit_req",
];
/// What follows a fixed start in a pattern that matches every path with that start.
const ANY_REST: [&str; 7] = ["", ".*", ".*$", "(.*)", "(.*)$", "(.+)$", "/?$"];

fn is(directive: &Directive, name: &str) -> bool {
    directive.words[0] == name
}

/// Whether a `rewrite` with this pattern takes every request of a block.
fn covers(pattern: &str, block: &Directive) -> bool {
    let (path, is_exact) = match &block.words[1..] {
        [modifier, path] if modifier == "=" || modifier == "^~" => (&**path, modifier == "="),
        [path] if path.starts_with('/') => (&**path, false),
        _ => ("/", false),
    };
    let pattern = pattern.trim_start_matches('^').replace("\\.", ".");
    let starts_path = |rest| {
        pattern
            .strip_suffix(rest)
            .is_some_and(|own| path.starts_with(own))
    };
    ANY_REST.into_iter().any(starts_path) || is_exact && pattern.strip_suffix('$') == Some(path)
}

/// The directive by which the requests of a server or location leave it in the rewrite phase.
fn exit(block: &Directive) -> Option<&Directive> {
    // A front controller takes whatever is not a file.
    let is_missing_file = |inner: &&Directive| {
        is(inner, "if")
            && inner
                .words
                .iter()
                .any(|word| word.ends_with("!-e") || word.ends_with("!-f"))
    };
    let conditional = block.block.iter().filter(is_missing_file);
    let mut all = block
        .block
        .iter()
        .chain(conditional.flat_map(|inner| &inner.block));
    all.find(|directive| match &directive.words[..] {
        [name, pattern, rest @ ..] if name == "rewrite" => {
            let stays = is(block, "server") && !is_redirect(rest);
            covers(pattern, block) && !stays
        }
        _ => is(directive, "return") && block.block.iter().any(|own| std::ptr::eq(own, *directive)),
    })
}

/// Whether a `rewrite` with this replacement and flag answers the client.
fn is_redirect(rest: &[String]) -> bool {
    let answers = |word: &String| word == "permanent" || word == "redirect" || word.contains("://");
    rest.iter().any(answers)
}

fn warning(block: &Directive) -> Option<String> {
    let limit = block.block.iter().find(|directive| {
        LIMITS.contains(&&*directive.words[0]) && directive.words[1..] != ["off"]
    })?;
    let may_stay = |directive: &Directive| {
        is(directive, "location") && is(block, "location")
            || directive.words.iter().any(|word| word == "break")
    };
    let exit = exit(block).filter(|_| !flatten(&block.block).into_iter().any(may_stay))?;
    let remedy = match is(exit, "return") || is_redirect(&exit.words[2..]) {
        true => "move that to a location @answer, and put try_files /none @answer beside the limit",
        false => "move the limit to the server, or to the location that the rewrite leads to",
    };
    Some(format!(
        "\"{}\" at {} is skipped, because the {} at {} comes first; {remedy}",
        limit.words[0], limit.place, exit.words[0], exit.place
    ))
}

/// The warnings for `http`. In `stream`, `return` comes after the limits.
pub(crate) fn never_reached(outline: &[Directive]) -> Vec<String> {
    let http = outline.iter().filter(|directive| is(directive, "http"));
    let blocks = http.flat_map(|http| flatten(&http.block));
    let blocks = blocks.filter(|block| is(block, "location") || is(block, "server"));
    blocks.filter_map(warning).collect()
}
