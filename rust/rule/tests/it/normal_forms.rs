//! `only_if` also tests the normal form of a path or host. Exemptions do not.

use gabion_rule::attributes::{Found, Resolver};
use gabion_rule::policy::parse_limits;
use gabion_rule::{Aside, Context, FlagStates, KeyHasher, RuleTable, Scan};

const RULES: [&str; 4] = [
    "name: health, only_if: [{path: /health}], last: true",
    "name: login, only_if: [{path: [/login, /%6cogin]}]",
    "name: shop, only_if: [{host: shop.example}]",
    "name: rest, except_if: [{path: /static*}]",
];

/// The rules that apply, in a domain with `filler` more.
fn applying(filler: usize, path: &str, host: &str) -> String {
    let filler = (0..filler).map(|n| format!("name: f{n}, only_if: [{{path: /f{n}}}]"));
    let rule =
        |keys| format!("- {{{keys}, domain: d, match: request, descriptors: [], rate: 1r/s}}\n");
    let rules: String = RULES
        .map(String::from)
        .into_iter()
        .chain(filler)
        .map(rule)
        .collect();
    let policy = parse_limits("test", &format!("limits:\n{rules}")).expect("a policy");
    let table = RuleTable::build(policy.rules).expect("rules");
    let source = |source_index| match table.sources().name(source_index) {
        b"path" => Found::of(path.as_bytes()),
        b"host" => Found::of(host.as_bytes()),
        _ => Found::Absent,
    };
    let context = Context {
        hasher: &KeyHasher::new([1; 16]),
        generation: &|_| 0,
        flags: &FlagStates::new(&|_| None),
    };
    let values = Resolver::new(table.attributes(), &source);
    let mut names = Vec::new();
    let visit = |at, result: Result<_, _>| {
        names.extend(result.ok().and(table.rule(at)).map(|rule| &*rule.name));
    };
    let aside = &mut Aside::default();
    table.for_each_request_rule(b"d", &values, &context, aside, Scan::Indexed, visit);
    names.join(" ")
}

// spec: pol-23
#[test]
fn respelling_evades_no_rule_and_gains_no_exemption() {
    for filler in [0, 300] {
        for (path, host, expected) in [
            ("/login", "a", "login rest"),
            ("//login", "a", "login rest"),
            ("/%6cogin", "a", "login rest"),
            ("/static/../login", "a", "login"),
            ("/health", "shop.example", "health"),
            ("/a/../health", "Shop.Example.:443", "health shop rest"),
            ("/a/../static", "a", "rest"),
        ] {
            assert_eq!(applying(filler, path, host), expected, "{path} at {host}");
        }
    }
}
