//! Generates the lists of `docs/reference/metrics.md` from a scrape of a running member. The marker
//! of each list is a regular expression, and a metric goes into the first list that matches it.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use crate::common::prometheus::Family;
use crate::operate::deploy::{CLOSED, exported};

/// A label with more values than this is listed without them.
const VALUES_MAX: usize = 7;

/// The labels of a family, such as `{domain,rule,by="cost|estimate"}`.
fn labels(name: &str, family: &Family) -> String {
    if name.starts_with("gabion_tls_") {
        return "{port}".to_owned(); // this member has no certificates, and so no series
    }
    assert!(!family.series.is_empty(), "{name} has no series");
    let mut all = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (label, value) in family.series.keys().flat_map(|(_, labels)| labels) {
        all.entry(label).or_default().insert(value);
    }
    all.remove("le");
    if all.is_empty() {
        return String::new();
    }
    // Each source of peers has its own kinds of errors, and this member has only one source.
    let has_all_values = !all.contains_key("source");
    let shown = all.into_iter().map(|(label, values)| {
        if has_all_values && CLOSED.contains(&label) && values.len() <= VALUES_MAX {
            format!("{label}=\"{}\"", Vec::from_iter(values).join("|"))
        } else {
            label.to_owned()
        }
    });
    format!("{{{}}}", Vec::from_iter(shown).join(","))
}

fn item(name: &str, family: &Family) -> String {
    let labels = labels(name, family);
    format!("- `{name}{labels}` ({}): {}.\n", family.kind, family.help)
}

#[test]
fn the_page_of_metrics_is_current() {
    let mut unlisted = exported();
    super::check_page("docs/reference/metrics.md", |pattern| {
        let pattern = Regex::new(pattern).unwrap();
        let matching = unlisted.extract_if(.., |name, _| pattern.is_match(name));
        matching
            .map(|(name, family)| item(&name, &family))
            .collect()
    });
    assert!(unlisted.is_empty(), "no list has {:?}", unlisted.keys());
}
