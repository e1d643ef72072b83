//! Warnings about an inherited limit that a request loses on its way to the target of an internal
//! redirect. They follow [`crate::request::evaluate::Origins`].
//!
//! A location's `gabion_limit` replaces its server's, also after `try_files`, `index` or
//! `error_page` has sent the request on. So a request can reach an application without meeting the
//! limit that the application's location inherits.

use std::collections::BTreeSet;

use super::bypass::{exit, is_redirect};
use super::levels::{Level, Rules, SELECTORS};
use super::locations::{Locations, selector};
use super::outline::{Directive, is_handler};

/// nginx's own bound on the redirects of a request.
const HOPS_MAX: usize = 10;

/// Whether an `error_page` can lead an admitted request to real content.
///
/// An inherited static page is ignored, since most servers have one for all of their locations. A
/// page for 429 alone is ignored too, since only rejected requests reach it.
fn leads_to_content(page: &Directive, level: &Level<'_>) -> bool {
    let [_, codes @ .., uri] = &page.words[..] else {
        return false;
    };
    let changes_status = codes.iter().any(|code| code.starts_with('='));
    let is_static = uri.rsplit('.').next() == Some("html") && !changes_status;
    let is_for_denials = codes
        .iter()
        .all(|code| code == "429" || code.starts_with('='));
    !is_for_denials && (!is_static || level.written("error_page").is_some())
}

/// The redirects of a level after its limits, each with a URI that it can lead to.
fn redirects<'d>(level: &Level<'d>) -> Vec<(&'d Directive, String)> {
    let (modifier, path) = selector(level.block);
    // There is no request yet, so the location's own path stands in for `$uri`. A regular
    // expression or a named location has no such path, and gets `/`.
    let path = if path.starts_with('/') && !modifier.starts_with('~') {
        path
    } else {
        "/"
    };
    let mut all = Vec::new();
    let try_files = level.written("try_files");
    let pages = level.directives("error_page").iter().copied();
    // In both directives, the last argument is the target of the redirect.
    for directive in try_files
        .into_iter()
        .chain(pages.filter(|directive| leads_to_content(directive, level)))
    {
        if let Some(uri) = directive.words.last() {
            all.push((directive, uri.replace("$uri", path)));
        }
    }
    let written = &level.block.block;
    let has_handler = written.iter().any(|inner| is_handler(&inner.words[0]));
    // `index` redirects only a request for a directory, in a location that serves files.
    let takes_directories = (modifier != "=" || path.ends_with('/'))
        && !modifier.starts_with('~')
        && try_files.is_none_or(|directive| directive.words.iter().any(|word| word.ends_with('/')));
    if takes_directories && !has_handler {
        for &index in level.directives("index") {
            for file in &index.words[1..] {
                let directory = if file.starts_with('/') { "" } else { path };
                let slash = if directory.is_empty() || path.ends_with('/') {
                    ""
                } else {
                    "/"
                };
                all.push((index, format!("{directory}{slash}{file}")));
            }
        }
    }
    all
}

/// The level whose limits a redirect to `uri` meets, after any `rewrite` there. `None` if a
/// `return` answers first, or if the URI is external or starts with a variable.
fn arrival<'l, 'd>(server: &Locations<'l, 'd>, uri: &str) -> Option<&'l Level<'d>> {
    let mut uri = uri;
    for _ in 0..HOPS_MAX {
        // Only the fixed path selects a location, so the query and a trailing variable for the
        // request's URI are cut off.
        let path = uri.split('?').next()?;
        let path = path.split("$is_args").next()?;
        let path = path.trim_end_matches("$request_uri");
        if !path.starts_with(['/', '@']) {
            return None;
        }
        let target = server.find(path);
        // `exit` finds a `return` or `rewrite` that takes every request out of the location. With
        // `break` the request stays, and an internal rewrite is the next hop. Anything else answers
        // the client.
        match exit(target.block).map(|directive| &directive.words[..]) {
            None => return Some(target),
            Some([.., flag]) if flag == "break" => return Some(target),
            Some([name, _, rest @ ..]) if name == "rewrite" && !is_redirect(rest) => {
                uri = rest.first()?;
            }
            Some(_) => return None,
        }
    }
    None
}

/// The other levels that redirects can take a request of `source` to, each with the first redirect
/// on the way there.
pub(super) fn targets<'l, 'd>(
    server: &Locations<'l, 'd>,
    source: &'l Level<'d>,
) -> Vec<(&'d Directive, &'l Level<'d>)> {
    let mut found: Vec<(&Directive, &Level<'d>)> = Vec::new();
    let mut open = vec![(None, source)];
    while let Some((first, level)) = open.pop() {
        for (redirect, uri) in redirects(level) {
            let Some(target) = arrival(server, &uri) else {
                continue;
            };
            let mut known = found.iter().map(|(_, level)| *level).chain([source]);
            if !known.any(|level| std::ptr::eq(level, target)) {
                let first = first.unwrap_or(redirect);
                found.push((first, target));
                open.push((Some(first), target));
            }
        }
    }
    found
}

/// Whether a location's limits run, and are not skipped by a `return` or a `rewrite`.
pub(super) fn is_limited(location: &Level<'_>) -> bool {
    let stays = exit(location.block)
        .is_none_or(|directive| directive.words.iter().any(|word| word == "break"));
    location.has_limits() && stays
}

/// The rules or domains that `target` inherits through the directive `selector`, but skips for a
/// request from `source`. That happens only if `source` overrides the directive, and charges the
/// request under a rule of its own.
fn dropped<'c, 'd>(
    source: &Level<'d>,
    target: &Level<'d>,
    selector: &str,
    rules: &Rules<'c>,
) -> Vec<&'c str> {
    let (Some(overriding), Some(inherited)) = (source.setting(selector), target.setting(selector))
    else {
        return Vec::new();
    };
    // A directive in the target's own location is not inherited, and still applies after a
    // redirect.
    let is_written_there = target.block.is("location") && target.written(selector).is_some();
    if !overriding.replaces(inherited) || is_written_there || !target.has_limits() {
        return Vec::new();
    }
    // `met` has all rules that the request meets in `source`. `charging` has those that charge it
    // on admission, through a directive that `target` does not share.
    let mut charging = Vec::new();
    let mut met = BTreeSet::new();
    for other in SELECTORS {
        for applied in rules.enforced(source, other) {
            met.insert(applied.at);
            if !source.shares(target, other) && rules.charges_on_admission(applied) {
                charging.push(applied);
            }
        }
    }
    let mut names = Vec::new();
    for lost in rules.enforced(target, selector) {
        // A deferred rule of the target is lost only to another deferred rule. A charge before the
        // access checks does not replace it.
        let is_replaced = charging
            .iter()
            .any(|charged| charged.is_deferred || !lost.is_deferred);
        if is_replaced && !met.contains(&lost.at) {
            names.push(lost.name);
        }
    }
    names.dedup();
    names
}

/// The warning for the first target that loses a rule of this selector.
fn warning<'l, 'd>(
    server: &Locations<'l, 'd>,
    source: &'l Level<'d>,
    selector: &str,
    rules: &Rules<'_>,
) -> Option<String> {
    let overriding = source.directives(selector).first()?;
    for (redirect, target) in targets(server, source) {
        let names = dropped(source, target, selector, rules).join(" ");
        if names.is_empty() {
            continue;
        }
        let remedy = if selector == "gabion_limit" {
            format!("add {names} to it")
        } else {
            format!("write gabion_domain {names} in the target's own location")
        };
        return Some(format!(
            "\"{selector}\" at {} replaces {names} of {}, also after the {} at {} has redirected \
             to the {} at {}; to keep that limit, {remedy}",
            overriding.place,
            target.directives(selector).first()?.place,
            redirect.words[0],
            redirect.place,
            target.block.words[0],
            target.block.place
        ));
    }
    None
}

/// The warnings for one server.
pub(super) fn dropped_limits(server: &Locations<'_, '_>, rules: &Rules<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for source in server.level.all() {
        if source.block.words[0] != "location" || !is_limited(source) {
            continue;
        }
        for selector in SELECTORS {
            // A location that only inherits the server's directive overrides nothing.
            if !source.shares(server.level, selector) {
                warnings.extend(warning(server, source, selector, rules));
            }
        }
    }
    warnings
}
