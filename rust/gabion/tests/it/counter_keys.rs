//! Requests still get the counter keys that are recorded in `tests/counter_keys.txt`.

use gabion_pipeline::{Batch, Descriptor, Rules};
use gabion_rule::policy::parse_file;
use gabion_rule::{FlagIdx, KeyHasher, RuleIdx, RuleTable, Scan, Share};

/// A policy with the resets and flags that an operator has set.
struct Controlled<'t> {
    table: &'t RuleTable,
    hasher: KeyHasher,
    generation: u32,
    flags: Option<Share>,
}

impl Rules for Controlled<'_> {
    fn table(&self) -> &RuleTable {
        self.table
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    /// Neighbouring rules get different generations.
    fn generation(&self, rule: RuleIdx) -> u32 {
        self.generation * u32::from(rule % 3)
    }

    fn flag(&self, _flag: FlagIdx) -> Option<Share> {
        self.flags
    }
}

fn keys(rules: &Controlled<'_>, attributes: &str, scan: Scan) -> String {
    let entries = Vec::from_iter(attributes.split('&').map(|attribute| {
        let (name, value) = attribute.split_once('=').unwrap();
        (name.as_bytes(), value.as_bytes())
    }));
    let mut batch = Batch::default();
    batch.select(
        rules,
        |_, _, _| {},
        |selector| {
            selector.scan = scan;
            selector.descriptor(b"d", Descriptor(&entries))
        },
    );
    let checks = batch.checks.iter();
    let keys =
        checks.map(|check| format!("{}:{:012x}{:012x}", check.rule, check.key.a, check.key.b));
    Vec::from_iter(keys).join(" ")
}

#[test]
fn requests_get_the_counter_keys_of_the_last_release() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/counter_keys.txt");
    let text = std::fs::read_to_string(file).unwrap();
    let (start, blocks) = text.split_once("\n\n").unwrap();
    for block in blocks.split("\n\n") {
        let (rules, requests): (Vec<_>, Vec<_>) =
            block.lines().partition(|line| line.starts_with('-'));
        assert!(!requests.is_empty(), "{block}");
        let policy = parse_file(file, &format!("{start}\n{}", rules.join("\n"))).unwrap();
        let table = RuleTable::with_attributes(policy.rules, &policy.attributes).unwrap();
        for request in requests {
            let [generation, flags, attributes, expected] = Vec::from_iter(request.split('|'))[..]
            else {
                panic!("{request} needs four fields");
            };
            let controlled = Controlled {
                table: &table,
                hasher: KeyHasher::new([7; 16]),
                generation: generation.parse().unwrap(),
                flags: flags.parse().ok(),
            };
            for scan in [Scan::Indexed, Scan::All] {
                let found = keys(&controlled, attributes, scan);
                assert_eq!(found, expected, "{attributes} under {rules:#?}");
            }
        }
    }
}
