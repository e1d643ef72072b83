//! Masks the credentials that a rule names literally, since its readers need not have the admin
//! token. The pieces that hold values are formatted again, and replaced in the rule's description.

use std::collections::BTreeSet;

use gabion_rule::policy::Policy;
use gabion_rule::{Clause, DescriptorPattern, Rule, Test, ValuePattern};

use super::{MASK, fingerprint};
use crate::credential::{credential_start, has_random_word};

/// How much of a value identifies it in a name that is cut short.
const VALUE_START_CHARS: usize = 16;

/// A piece of a rule's description, and the same without its credentials.
struct Fragment {
    whole: String,
    masked: String,
}

/// Masks any credential in a value of the attribute `name`, as a rule writes it. An empty value and
/// the wildcards `*` and `?*` hold no secret, so they stay even under a name such as `token`.
fn masked_literal(name: &[u8], value: &[u8]) -> String {
    match credential_start(name, value) {
        Some(start) if !matches!(value, b"" | b"*" | b"?*") => {
            format!("{}{MASK}", String::from_utf8_lossy(&value[..start]))
        }
        _ => String::from_utf8_lossy(value).into_owned(),
    }
}

impl Fragment {
    /// A value of the attribute `name`, with the text that surrounds it in the description.
    fn of_value(before: &str, name: &[u8], value: &[u8], after: &str) -> Self {
        Self {
            whole: format!("{before}{}{after}", String::from_utf8_lossy(value)),
            masked: format!("{before}{}{after}", masked_literal(name, value)),
        }
    }

    /// One test of `only_if` or `except_if`, such as `client=ann|bob`.
    fn of_clause(clause: &Clause) -> Self {
        let whole = clause.to_string();
        let values = match &clause.test {
            Test::Like(patterns) => patterns
                .iter()
                .map(|pattern| masked_literal(&clause.key, &pattern.text()))
                .collect(),
            // This tests for networks, which are no credentials.
            Test::Within(_) => Vec::new(),
        };
        let masked = if values.iter().any(|value| value.ends_with(MASK)) {
            let name = String::from_utf8_lossy(&clause.key);
            format!("{name}={}", values.join("|"))
        } else {
            whole.clone()
        };
        Self { whole, masked }
    }
}

fn clauses(rule: &Rule, hidden: &[&[u8]]) -> Vec<Fragment> {
    let alternatives = rule.only_if.iter().chain(&rule.except_if);
    let mut all = Vec::new();
    for clause in alternatives.flat_map(|alternative| &alternative.clauses) {
        let mut fragment = Fragment::of_clause(clause);
        if hidden.contains(&&clause.key[..]) {
            fragment.masked = format!("{}={MASK}", String::from_utf8_lossy(&clause.key));
        }
        all.push(fragment);
    }
    all
}

/// The pieces of a rule's description that hold values, in their order there. The values of the
/// `hidden` attributes are masked in conditions and tiers, whatever they look like.
fn fragments(rule: &Rule, hidden: &[&[u8]]) -> Vec<Fragment> {
    let mut all = Vec::new();
    // The limiter still has the credential that was masked in the rule's name, so it is left out.
    if masked_limiter(rule) != rule.limiter {
        all.push(Fragment {
            whole: format!(" limiter={}", rule.limiter),
            masked: String::new(),
        });
    }
    for part in &rule.descriptors {
        let name = format!("{}=", String::from_utf8_lossy(&part.key));
        all.push(Fragment::of_value(&name, &part.key, &part.value.text(), ""));
    }
    all.extend(clauses(rule, hidden));
    if let Some(tiers) = &rule.tiers {
        // This fragment masks nothing. It only moves the search to the start of the tiers.
        let start = format!(" tiers({}:", String::from_utf8_lossy(tiers.by()));
        all.push(Fragment::of_value(&start, b"", b"", ""));
        for tier in tiers.all() {
            let mut fragment = Fragment::of_value(" ", tiers.by(), &tier.value, "=");
            if hidden.contains(&tiers.by()) {
                fragment.masked = format!(" {MASK}=");
            }
            all.push(fragment);
        }
    }
    all
}

/// A rule's description, with the credentials among its values masked.
pub fn masked_rule(rule: &Rule) -> String {
    description(rule, &[])
}

/// As [`masked_rule`], and without the clients that its conditions and tiers name.
pub fn anonymous_rule(rule: &Rule) -> String {
    description(rule, &client_attributes(rule))
}

/// The attributes for which a rule has a counter for each value. Their values name its clients.
fn client_attributes(rule: &Rule) -> Vec<&[u8]> {
    let parts = rule.descriptors.iter();
    let open = parts.filter(|part| !matches!(part.value, ValuePattern::Exact(_)));
    open.map(|part| &part.key[..]).collect()
}

fn description(rule: &Rule, hidden: &[&[u8]]) -> String {
    let description = rule.describe();
    // The search skips the rule's name and domain, since a name may look like any fragment.
    let head = format!("{} domain={}", rule.name, rule.domain);
    let (head, mut rest) = description
        .split_at_checked(head.len())
        .unwrap_or(("", &description));
    let mut masked = head.to_owned();
    for fragment in fragments(rule, hidden) {
        if let Some((before, after)) = rest.split_once(&fragment.whole) {
            masked += before;
            masked += &fragment.masked;
            rest = after;
        }
    }
    masked + rest
}

/// Masks what a reason for skipping a rule quotes of its conditions and its key, as
/// [`anonymous_rule`] does.
pub fn masked_clauses(why: &str, rule: &Rule) -> String {
    let required = rule.descriptors.iter().map(|part| {
        let before = format!(
            "{}: the rule requires \"",
            String::from_utf8_lossy(&part.key)
        );
        Fragment::of_value(&before, &part.key, &part.value.text(), "\"")
    });
    let mut all = clauses(rule, &client_attributes(rule));
    all.extend(required);
    all.retain(|fragment| fragment.masked != fragment.whole);
    // One clause can be the start of another, so the longer clause is replaced first.
    all.sort_by_key(|fragment| std::cmp::Reverse(fragment.whole.len()));
    let mut why = why.to_owned();
    for fragment in all {
        why = why.replace(&fragment.whole, &fragment.masked);
    }
    why
}

/// The text to show for a rule's *limiter*, which is the name of its set of counters. If
/// [`mask_generated_names`] has masked the rule's name, the limiter still has the credential, so
/// the masked name is shown instead.
pub fn masked_limiter(rule: &Rule) -> &str {
    match rule.name.split_once(MASK) {
        Some((start, _)) if rule.limiter.starts_with(start) && !rule.limiter.contains(MASK) => {
            &rule.name
        }
        _ => &rule.limiter,
    }
}

/// Masks the credentials in the names that envoyproxy/ratelimit's rules take from their values.
///
/// Limiters stay whole, since they identify counters. Only a value with a random word is masked:
/// generated entries such as `auth-route` are named like credentials too often.
pub fn mask_generated_names(policy: &mut Policy) {
    let mut taken = BTreeSet::new();
    for rule in &mut policy.rules {
        let mut name = masked_name(rule);
        if name == rule.name {
            continue;
        }
        // Two names can be equal once they are masked, but names must be unique.
        while !taken.insert((rule.domain.clone(), name.clone())) {
            name.push('~');
        }
        // A rule's notices are filed under its name, so they follow the new name.
        for notice in &mut policy.notices {
            if notice.rule == rule.name {
                notice.rule.clone_from(&name);
            }
        }
        rule.name = name;
    }
}

/// The value that one entry of a rule's descriptor requires, if it has a random word.
pub fn random_literal(part: &DescriptorPattern) -> Option<&[u8]> {
    let (ValuePattern::Exact(value) | ValuePattern::Prefix(value)) = &part.value else {
        return None;
    };
    // A value that equals its key is no credential: Envoy Gateway uses a route's name for both.
    (*value != part.key && has_random_word(value)).then_some(value)
}

/// A rule's name, with each random value in it replaced by the mask and a fingerprint. A name that
/// was cut short has only the start of the value.
///
/// The fingerprint is a short hash that tells masked values apart.
fn masked_name(rule: &Rule) -> String {
    let mut name = rule.name.clone();
    for part in &rule.descriptors {
        let Some(value) = random_literal(part) else {
            continue;
        };
        // With an empty name, the value is judged by its shape alone.
        let Some(start) = credential_start(b"", value) else {
            continue;
        };
        let mask = format!("{MASK}{}", fingerprint(&part.key, &value[start..]));
        let secret = String::from_utf8_lossy(&value[start..]);
        if name.contains(&*secret) {
            name = name.replace(&*secret, &mask);
        } else if let Some(at) =
            name.find(&String::from_iter(secret.chars().take(VALUE_START_CHARS)))
        {
            name.replace_range(at.., &mask);
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use gabion_rule::policy::parse_limits;

    use super::*;

    const SECRET: &str = "example_0000aaaa1111bbbb2222";

    #[test]
    fn each_value_of_a_rule_is_judged_like_a_key() {
        let text = format!(
            "limits: [{{name: LoginAttemptsPerUser, domain: d, match: request, rate: 1r/s, \
             descriptors: [{{key: token}}, {{key: id, value: {SECRET}}}], only_if: [{{pwd: '1'}}], \
             except_if: [{{client: [ann, {SECRET}]}}, {{path: /a/{SECRET}}}], \
             tiers: {{by: client, rates: {{ann: 2r/s, {SECRET}: 3r/s}}}}}}]"
        );
        let policy = parse_limits("test", &text).unwrap();
        assert_eq!(
            masked_rule(&policy.rules[0]),
            "LoginAttemptsPerUser domain=d [token=*, id=***] rate=1r/s window=1s (limit 1) \
             mode=enforce pace=fast match=request only_if(pwd=***) \
             except_if(client=ann|*** or path=/a/***) tiers(client: ann=2r/s ***=3r/s)"
        );
    }
}
