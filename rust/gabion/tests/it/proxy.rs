//! A limiter inside a proxy.

use std::borrow::Cow;
use std::sync::Arc;

use gabion::proxy::{Attempt, Config, Member, Request};
use gabion_rule::policy::{MapReader, Problems, yaml};

fn member(text: &str) -> Member {
    let root = yaml::parse_bytes("test", text.as_bytes()).unwrap();
    let problems = Problems::new("test");
    let mut map = MapReader::new(&root, "", &problems).unwrap();
    let config = Config::read(&mut map, &problems);
    assert!(problems.is_empty(), "{text}");
    Member::start(config, Arc::new(|| Err("no reloads".into())), false).unwrap()
}

/// Whether it is allowed, with the rule that is named and its remaining hits.
fn ask(member: &Member, domain: &str, user: &str, team: &str) -> (bool, String, Option<u32>) {
    let request = Request {
        domain,
        is_implied: false,
        hits: 1,
        estimate: None,
    };
    let value = |name: &str| {
        Some(Cow::Borrowed(
            if name == "user" { user } else { team }.as_bytes(),
        ))
    };
    let Attempt::Decided(decision) = member.attempt(request, None, value) else {
        panic!("a local rule has no owner to wait for");
    };
    let rule = decision.rule().unwrap_or_default().to_owned();
    (decision.is_allowed(), rule, decision.remaining())
}

/// A rule with `ban` continues in the code for rare features, which is the oracle here. No key is
/// denied often enough to be banned.
#[test]
fn plain_rules_answer_and_count_as_rules_with_options_do() {
    let policy = |options: &str| {
        let rule = |(name, domain, key, limit): (&str, &str, &str, u32)| {
            format!(
                "- {{name: {name}, domain: {domain}, descriptors: [{{key: {key}}}], \
                 rate: {limit}r/y, limiter: {name}{options}}}\n"
            )
        };
        let rules = [
            ("a", "api", "user", 9),
            ("b", "api", "team", 9),
            ("c", "api", "user", 12),
            ("d", "web", "team", 7),
        ];
        member(&format!("limits:\n{}", rules.map(rule).concat()))
    };
    let members = [policy(""), policy(", ban: 1h, ban_after: 1000")];
    let names = ["", "ann", "bob", "cy", "di", "ed", "flo"];
    for n in 0..300_usize {
        let domain = ["api", "api", "web"][n % 3];
        let user = names[n * n % 11 % names.len()];
        let team = names[n / 2 % names.len()];
        let [plain, general] = members.each_ref().map(|each| ask(each, domain, user, team));
        assert_eq!(plain, general, "request {n}");
    }
    let [plain, general] = members.each_ref().map(|member| {
        let mut rules = Vec::new();
        member.each_rule(9, |_, _, counts| rules.push(counts));
        let tally = &member.warnings().tally;
        (
            rules,
            tally.allowed.get(),
            tally.denied.get(),
            tally.unmatched.get(),
        )
    });
    assert_eq!(plain, general);
    assert!(plain.1 > 50 && plain.2 > 50, "{plain:?}");
}

#[test]
fn an_attribute_is_read_once_and_only_for_a_rule_that_needs_it() {
    let member = member(
        "limits:
- {name: a, domain: d, match: request, descriptors: [{key: user}], rate: 9999r/y}
- {name: b, domain: d, match: request, descriptors: [{key: user}, {key: team}], rate: 9999r/y,
   only_if: [{method: POST}]}",
    );
    let request = Request {
        domain: "d",
        is_implied: false,
        hits: 1,
        estimate: None,
    };
    for (method, expected) in [("GET", "method user"), ("POST", "method team user")] {
        let mut all = Vec::from_iter((0..99).map(|_| {
            let names = std::cell::RefCell::new(Vec::new());
            member.attempt(request, None, |name| {
                names.borrow_mut().push(name.to_owned());
                Some(method.as_bytes().into())
            });
            let mut names = names.into_inner();
            names.sort();
            names.join(" ")
        }));
        // The few requests that are sampled read more.
        all.sort();
        assert_eq!(all[49], expected);
    }
}
