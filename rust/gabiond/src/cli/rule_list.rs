//! Lists rules for a message about a wrong domain, rule or key, so that the user can pick one.

use gabion_observe::sampling::text::is_unprintable;

/// The most domains, and the most rules, that a message lists.
const LISTED_MAX: usize = 20;

/// A rule, as `/rules` lists it.
#[derive(serde::Deserialize)]
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) domain: String,
    /// The name that `reset`, `ban` and `exempt` take. It can differ from the rule's name.
    pub(super) limiter: Option<String>,
    /// The rule as `check` prints it: `NAME domain=DOMAIN [KEY=*, KEY=VALUE] ...`.
    pub(super) rule: String,
}

impl Listed {
    fn line(&self) -> String {
        let Self { name, domain, .. } = self;
        let limiter = match &self.limiter {
            Some(limiter) if limiter != name => format!(" (limiter {limiter})"),
            _ => String::new(),
        };
        let line = format!(
            "{name}{limiter} of domain {domain} needs {}",
            self.entries()
        );
        // The text comes from a member, and must not send control codes to the terminal.
        line.replace(is_unprintable, "?")
    }

    /// The entries that the rule needs, as `explain` takes them. They are parsed out of the rule's
    /// description: `[user=*, plan=free]` gives `user=VALUE,plan=free`.
    fn entries(&self) -> String {
        let (_, rest) = self.rule.split_once(" [").unwrap_or_default();
        let (patterns, _) = rest.split_once("] ").unwrap_or_default();
        let mut entries = Vec::new();
        for pattern in patterns.split(", ") {
            // This mark says that the entry's values share one counter. The entry is still needed.
            let pattern = pattern.trim_end_matches(" (shared)");
            // An entry with a fallback may be missing.
            if pattern.is_empty() || pattern.contains("=* or ") {
                continue;
            }
            entries.push(match pattern.strip_suffix("=*") {
                Some(key) => format!("{key}=VALUE"),
                None => pattern.to_owned(),
            });
        }
        if entries.is_empty() {
            return "no particular entry".to_owned();
        }
        entries.join(",")
    }
}

/// An indented line for each rule, such as `per-user of domain api needs user=VALUE`.
pub(super) fn lines<'r>(rules: impl Iterator<Item = &'r Listed>) -> Vec<String> {
    let lines = capped(rules.map(Listed::line));
    Vec::from_iter(lines.iter().map(|line| format!("  {line}")))
}

/// The first items, and the number of the others.
pub(super) fn capped(mut items: impl Iterator<Item = impl ToString>) -> Vec<String> {
    let mut listed = Vec::from_iter(items.by_ref().take(LISTED_MAX).map(|item| item.to_string()));
    let more = items.count();
    if more > 0 {
        listed.push(format!("and {more} more"));
    }
    listed
}
