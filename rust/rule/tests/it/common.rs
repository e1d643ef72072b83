//! Evaluates a policy against one request.

use gabion_rule::attributes::given::with_given;
use gabion_rule::policy::parse_limits;
use gabion_rule::{Aside, Context, FlagStates, Key, KeyHasher, Rule, RuleTable, Scan};

pub(crate) const HASHER_SECRET: [u8; 16] = [1; 16];

pub(crate) fn rule(options: &str) -> Rule {
    let policy = parse_limits("test", &format!("limits: [{{name: r, {options}}}]"));
    policy
        .unwrap_or_else(|errors| panic!("{errors:?}"))
        .rules
        .remove(0)
}

/// The table of an adapter that is given requests.
pub(crate) fn table(yaml: &str) -> RuleTable {
    let mut policy = parse_limits("test", yaml).unwrap_or_else(|errors| panic!("{errors:?}"));
    policy.rules.iter_mut().for_each(Rule::apply_to_requests);
    RuleTable::with_attributes(policy.rules, &policy.attributes).expect("rules")
}

/// The name and the key of each rule of the domain `api` that applies.
pub(crate) fn applying(table: &RuleTable, request: &[(&str, &str)]) -> Vec<(String, Key)> {
    let context = Context {
        hasher: &KeyHasher::new(HASHER_SECRET),
        generation: &|_| 0,
        flags: &FlagStates::new(&|_| None),
    };
    let entries = Vec::from_iter(request.iter().map(|(k, v)| (k.as_bytes(), v.as_bytes())));
    let mut all = Vec::new();
    with_given(table, &entries, |values| {
        let aside = &mut Aside::default();
        table.for_each_request_rule(
            b"api",
            values,
            &context,
            aside,
            Scan::Indexed,
            |at, found| {
                if let Ok(applies) = found {
                    all.push((table.rules()[usize::from(at)].name.clone(), applies.key));
                }
            },
        );
    });
    all
}

pub(crate) fn names(table: &RuleTable, request: &[(&str, &str)]) -> String {
    Vec::from_iter(applying(table, request).into_iter().map(|(name, _)| name)).join(" ")
}

/// The key under the first rule that applies.
pub(crate) fn key(table: &RuleTable, request: &[(&str, &str)]) -> Option<Key> {
    applying(table, request).first().map(|(_, key)| *key)
}
