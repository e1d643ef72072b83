//! Prints the keys, limits and reasons of each selection, and the order of its first reads.

use std::cell::RefCell;

use gabion_pipeline::{Batch, Descriptor, Rules};
use gabion_rule::attributes::{Found, Resolver};
use gabion_rule::policy::parse_file;
use gabion_rule::{FlagIdx, KeyHasher, RuleIdx, RuleTable, Scan, Share};

use crate::draw::{DOMAIN, Draw};

const REQUESTS: usize = 40;

/// A policy with the resets and flags that an operator has set.
struct Configured {
    table: RuleTable,
    hasher: KeyHasher,
    generation: u32,
    flag: Option<Share>,
}

impl Rules for Configured {
    fn table(&self) -> &RuleTable {
        &self.table
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    fn generation(&self, rule: RuleIdx) -> u32 {
        self.generation * u32::from(rule % 3)
    }

    fn flag(&self, _flag: FlagIdx) -> Option<Share> {
        self.flag
    }
}

/// Fails if the policy is invalid.
pub(crate) fn print(draw: &mut Draw, text: &str) -> Result<(), String> {
    let policy = parse_file("drawn", text).map_err(|all| all[0].to_string())?;
    let table = RuleTable::with_attributes(policy.rules, &policy.attributes);
    let table = table.map_err(|all| all[0].to_string())?;
    let mut rules = Configured {
        // The last release replays buckets only on request, which all its adapters make.
        #[cfg(feature = "release")]
        table: table.with_replayed_buckets(),
        #[cfg(feature = "current")]
        table,
        hasher: KeyHasher::new([7; 16]),
        generation: 0,
        flag: None,
    };
    // A worker uses its batch again.
    let mut batch = Batch::default();
    for _ in 0..REQUESTS {
        rules.generation = draw.0.u32(..3);
        rules.flag = Share::percent(draw.0.u8(..=200));
        let mut request = draw.request();
        if draw.0.u8(..6) == 0 {
            request.push(("status", ["401", "200"][draw.0.usize(..2)]));
        }
        let scan = [Scan::Indexed, Scan::All][draw.0.usize(..2)];
        println!("{request:?} {scan:?}");
        print_listed(&rules, &mut batch, &request, scan);
        let unreadable = draw.0.u16(..24);
        print_read(&rules, &mut batch, &request, unreadable);
    }
    Ok(())
}

fn print_listed(rules: &Configured, batch: &mut Batch, request: &[(&str, &str)], scan: Scan) {
    let entries = request.iter().map(|(k, v)| (k.as_bytes(), v.as_bytes()));
    let entries = Vec::from_iter(entries);
    let skipped = |_, rule, why| print!(" {rule}:{why:?}");
    let matched = batch.select(rules, skipped, |selector| {
        selector.scan = scan;
        selector.descriptor(DOMAIN.as_bytes(), Descriptor(&entries))
    });
    println!(" {matched:?}");
    print_checks(batch);
}

/// Reads attributes on demand, as nginx does. The one in the slot `unreadable` fails.
fn print_read(rules: &Configured, batch: &mut Batch, request: &[(&str, &str)], unreadable: u16) {
    let reads = RefCell::new(Vec::new());
    let source = |slot: u16| {
        let name = String::from_utf8_lossy(rules.table.sources().name(slot));
        let value = request.iter().find(|(each, _)| *each == name);
        if !reads.borrow().contains(&name) {
            reads.borrow_mut().push(name);
        }
        match value {
            _ if slot == unreadable => Found::Failed,
            Some((_, value)) => Found::Value(value.as_bytes()),
            None => Found::Absent,
        }
    };
    let values = Resolver::new(rules.table.attributes(), &source);
    let skipped = |_, rule, why| print!(" {rule}:{why:?}");
    let any = batch.select(rules, skipped, |selector| {
        selector.domain(DOMAIN.as_bytes(), &values, &[])
    });
    let peer = values.untrusted_peer();
    println!(" {any} {peer:?} read {:?}", reads.borrow());
    print_checks(batch);
}

fn print_checks(batch: &Batch) {
    for check in &batch.checks {
        let terms = (check.hits, check.mode, check.limit, check.counted);
        let key = (check.key.a, check.key.b);
        println!("  {} {key:x?} {terms:?} {:?}", check.rule, check.overdraft);
    }
}
