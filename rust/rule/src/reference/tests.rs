//! Helpers for the tests of reference configuration files.

use super::*;
use crate::error::NoticeKind;
use crate::key::{Key, KeyHasher};
use crate::matches::Matches;
use crate::policy::{parse_limits, policy_to_yaml};
use crate::rule::Mode;
use crate::table::{RuleIdx, RuleTable};

mod bad;
mod examples;
mod oracle;

/// The outcome of matching a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// No entry matches.
    Nothing,
    /// An unlimited entry matches.
    Unlimited,
    /// A limit in requests per unit; 0 denies everything.
    Limit(u32),
}

/// The entries of a request's descriptor.
type Entries<'a> = &'a [(&'a str, &'a str)];

fn file(name: &str, text: &str) -> SourceFile {
    SourceFile {
        name: name.to_owned(),
        bytes: text.as_bytes().to_vec(),
    }
}

fn load(text: &str) -> Policy {
    let read = read(&[file("c.yaml", text)], Options::default());
    read.unwrap_or_else(|errors| panic!("{errors:#?}\n{text}"))
}

fn table(policy: &Policy) -> RuleTable {
    RuleTable::with_attributes(policy.rules.clone(), &policy.attributes)
        .unwrap_or_else(|errors| panic!("{errors:#?}"))
}

fn bytes<'a>(entries: Entries<'a>) -> Vec<(&'a [u8], &'a [u8])> {
    let pairs = entries.iter();
    pairs.map(|(k, v)| (k.as_bytes(), v.as_bytes())).collect()
}

fn matched(table: &RuleTable, domain: &str, entries: Entries<'_>) -> Option<RuleIdx> {
    let mut out = Matches::new();
    table.match_descriptor(domain.as_bytes(), &bytes(entries), &mut out);
    assert!(out.len() <= 1, "one limit per descriptor");
    out.as_slice().first().copied()
}

/// The outcome for each descriptor of a request, after applying `replaces`.
fn request(table: &RuleTable, domain: &str, descriptors: &[Entries<'_>]) -> Vec<Outcome> {
    let all: Vec<Option<RuleIdx>> = descriptors
        .iter()
        .map(|entries| matched(table, domain, entries))
        .collect();
    let spared = |rule: RuleIdx| all.iter().flatten().any(|by| table.replaces(*by, rule));
    let outcome = |rule: &Option<RuleIdx>| match rule.filter(|rule| !spared(*rule)) {
        None => Outcome::Nothing,
        Some(at) => {
            let rule = &table.rules()[usize::from(at)];
            match rule.mode {
                Mode::Unlimited => Outcome::Unlimited,
                Mode::DenyAll => Outcome::Limit(0),
                _ => Outcome::Limit(rule.algorithm.limit()),
            }
        }
    };
    all.iter().map(outcome).collect()
}

fn outcome(table: &RuleTable, domain: &str, entries: Entries<'_>) -> Outcome {
    request(table, domain, &[entries])[0]
}

/// The counter of a descriptor.
fn counter(table: &RuleTable, domain: &str, entries: Entries<'_>) -> Option<Key> {
    let rule = matched(table, domain, entries)?;
    table.key(&KeyHasher::new([1; 16]), rule, &bytes(entries), 0)
}

fn notices(policy: &Policy) -> Vec<String> {
    policy.notices.iter().map(ToString::to_string).collect()
}
