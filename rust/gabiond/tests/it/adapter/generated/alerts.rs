//! Generates the lists of `docs/reference/alerts.md` from the shipped alert rules.

use gabion_rule::policy::yaml::{self, Node};

use crate::common::source;
use crate::operate::deploy::{is_gabiond_only, text};

/// Turns a word such as `docs/concepts.md.` into a link, followed by its full stop.
fn link_page(word: &str) -> String {
    let path = word.trim_end_matches('.');
    match path.strip_prefix("docs/") {
        Some(page) => word.replace(path, &format!("[{page}](../{page})")),
        None => word.to_owned(),
    }
}

fn item(rule: &Node) -> String {
    let name = text(rule, "alert");
    let mut notes = Vec::new();
    if let Some(wait) = rule.get("for").and_then(Node::as_text) {
        notes.push(format!("after {wait}"));
    }
    if is_gabiond_only(text(rule, "expr")) {
        notes.push("gabiond only".to_owned());
    }
    let notes = if notes.is_empty() {
        String::new()
    } else {
        format!(" ({})", notes.join(", "))
    };
    let description = text(rule.get("annotations").unwrap(), "description");
    assert!(!description.contains("{{"), "{name}: values go in summary");
    let description = Vec::from_iter(description.split_whitespace().map(link_page)).join(" ");
    format!("- `{name}`{notes}: {description}\n")
}

#[test]
fn the_page_of_alerts_is_current() {
    let alerts = yaml::parse("alerts.yaml", &source("deploy/grafana/alerts.yaml")).unwrap();
    let groups = alerts.get("groups").and_then(Node::as_list).unwrap();
    let rules = groups[0].get("rules").and_then(Node::as_list).unwrap();
    let mut unlisted = Vec::from_iter(rules);
    super::check_page("docs/reference/alerts.md", |severity| {
        let matching = unlisted.extract_if(.., |rule| {
            text(rule.get("labels").unwrap(), "severity") == severity
        });
        matching.map(item).collect()
    });
    assert!(unlisted.is_empty(), "no list has {unlisted:?}");
}
