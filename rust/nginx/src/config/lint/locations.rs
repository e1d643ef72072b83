//! Finds the location that nginx chooses for a path.
//!
//! The lints that follow an internal redirect have no request, so this repeats nginx's search on
//! the configuration's text. A regular expression that cannot be compiled never matches.

use std::collections::BTreeMap;

use super::levels::Level;
use super::outline::Directive;

/// Whether a pattern matches a path.
pub(crate) type Pattern = Box<dyn Fn(&str) -> bool>;

/// Compiles the pattern of a `location`; `None` if it cannot.
pub(crate) type Compile = fn(pattern: &str, ignores_case: bool) -> Option<Pattern>;

/// A location's modifier and its path or pattern, between which the space is optional.
pub(super) fn selector(location: &Directive) -> (&str, &str) {
    match &location.words[1..] {
        [modifier, path] => (modifier, path),
        [word] => {
            let modifier = ["=", "~*", "~"]
                .into_iter()
                .find(|modifier| word.starts_with(modifier));
            word.split_at(modifier.map_or(0, str::len))
        }
        _ => ("", ""),
    }
}

/// A server or location with the locations inside it. A server can have thousands, each of which
/// redirects, so they are indexed.
pub(super) struct Locations<'l, 'd> {
    pub(super) level: &'l Level<'d>,
    /// Those with `=`, and the named ones.
    exact: BTreeMap<&'d str, &'l Level<'d>>,
    /// Those that match a start of the path, with or without `^~`.
    prefixes: BTreeMap<&'d str, Self>,
    /// Those with a regular expression, in the order of the configuration.
    patterns: Vec<(Pattern, Self)>,
}

impl<'l, 'd> Locations<'l, 'd> {
    pub(super) fn of(level: &'l Level<'d>, compile: Compile) -> Self {
        let mut all = Locations {
            level,
            exact: BTreeMap::new(),
            prefixes: BTreeMap::new(),
            patterns: Vec::new(),
        };
        for location in level.locations() {
            let (modifier, text) = selector(location.block);
            if modifier.starts_with('~') {
                if let Some(pattern) = compile(text, modifier == "~*") {
                    all.patterns.push((pattern, Self::of(location, compile)));
                }
            } else if modifier == "=" || text.starts_with('@') {
                all.exact.insert(text, location);
            } else {
                all.prefixes.insert(text, Self::of(location, compile));
            }
        }
        all
    }

    /// The location for a path or `@name`, or this level if none matches.
    ///
    /// As in nginx, an exact match wins. Otherwise the longest prefix is searched, and then the
    /// first matching regular expression overrides it, unless the prefix has `^~` or a nested
    /// location has matched exactly or by pattern.
    pub(super) fn find(&self, path: &str) -> &'l Level<'d> {
        if let Some(location) = self.exact.get(path) {
            return location;
        }
        let mut found = self.level;
        // Tries each start of the path, longest first: `/a/b`, `/a/`, `/a`, `/`.
        let mut starts = (1..=path.len()).rev().filter_map(|len| path.get(..len));
        if let Some(longest) = starts.find_map(|start| self.prefixes.get(start)) {
            found = longest.find(path);
            let (outer, _) = selector(longest.level.block);
            let (inner, _) = selector(found.block);
            if outer == "^~" || inner.starts_with(['=', '~']) {
                return found;
            }
        }
        let first = self.patterns.iter().find(|(matches, _)| matches(path));
        first.map_or(found, |(_, location)| location.find(path))
    }
}
