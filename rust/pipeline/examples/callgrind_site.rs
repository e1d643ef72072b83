//! Decides an ordinary site's requests without a proxy, for tuning the request path. It needs only
//! four of the workspace's crates, so it builds in about two minutes:
//!
//! ```text
//! cargo build --release -p gabion-pipeline --example callgrind_site
//! valgrind --tool=callgrind --cache-sim=yes --toggle-collect='*decide_request*' \
//!     --I1=32768,8,64 --D1=32768,8,64 target/release/examples/callgrind_site
//! ```
//!
//! The totals are those of 1,000 requests. With the argument `returned`, their keys have returned
//! after the scrub freed their rows. The first-level caches are emptied before each request, as a
//! proxy empties them.

use std::error::Error;
use std::hint::black_box;
use std::sync::Arc;

use gabion_pipeline::run::Progress;
use gabion_pipeline::stats::RuleStats;
use gabion_pipeline::{Batch, Rules, Store};
use gabion_rule::attributes::{Found, Resolver};
use gabion_rule::lists::{Builder, list_of};
use gabion_rule::policy::parse_file;
use gabion_rule::program::Program;
use gabion_rule::{ClusterTime, FlagIdx, KeyHasher, RuleIdx, RuleTable, Share};
use gabion_table::{RawMem, SubSpec, Table};

const POLICY: &str = "
attributes:
  client_ip: {client_address: {trusted_proxies: [127.0.0.1], ipv6_prefix: 64}}
  plan: {lookup: {from: key, file: plans.txt}}
limits:
- {name: address, domain: bench, match: request, descriptors: [{key: client_ip}],
   rate: 1000000r/s, burst: 1000000}
- {name: user, domain: bench, match: request, descriptors: [{key: key}],
   rate: 10000000r/d, tiers: {by: plan, rates: {pro: 100000000r/d}}}
- {name: login, domain: bench, match: request, descriptors: [{key: client_ip}],
   rate: 10r/m, only_if: [{path: '/login*'}]}
";
const USERS: u32 = 10_000;
const COUNTED_REQUESTS: u32 = 1_000;
const DAY_NS: u64 = 86_400_000_000_000;
const START: ClusterTime = ClusterTime::from_nanos(20_000 * DAY_NS);

struct Site {
    rules: RuleTable,
    program: Arc<Program>,
    hasher: KeyHasher,
    table: Table<RawMem>,
    stats: [RuleStats; 3],
}

impl Rules for Site {
    fn table(&self) -> &RuleTable {
        &self.rules
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    fn generation(&self, _rule: RuleIdx) -> u32 {
        0
    }

    fn flag(&self, _flag: FlagIdx) -> Option<Share> {
        None
    }
}

impl Store for Site {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.table)
    }
}

impl Site {
    fn new() -> Result<Site, Box<dyn Error>> {
        let policy = parse_file("site", POLICY).map_err(|all| format!("{all:?}"))?;
        let mut plans = Builder::new(false, [1; 16]);
        for user in (0..USERS).step_by(2) {
            let added = plans.add(user, user.to_string().as_bytes(), b"pro", &|_| Ok(()));
            added.map_err(|line| format!("{line:?}"))?;
        }
        let list = policy.attributes.iter().find_map(list_of);
        list.ok_or("no list")?.replace(plans.build(false).into());
        let rules = RuleTable::with_attributes(policy.rules, &policy.attributes);
        let rules = rules.map_err(|all| format!("{all:?}"))?;
        let specs = rules.rules().iter().zip(0..);
        let specs = specs.map(|(rule, at)| {
            SubSpec::of(rule).with_lineage(rules.counter_name(at).unwrap_or_default())
        });
        Ok(Site {
            program: Arc::clone(rules.program(b"bench").ok_or("no program")?),
            hasher: KeyHasher::new([7; 16]),
            table: Table::private(32 << 20, &Vec::from_iter(specs))?,
            stats: Default::default(),
            rules,
        })
    }

    /// The values of a request, by the index of their source.
    fn request(&self, user: u32) -> Vec<String> {
        let value = |name: &[u8]| match name {
            b"key" => user.to_string(),
            b"peer" => "127.0.0.1".to_owned(),
            b"forwarded" => format!("198.51.100.{}", 1 + user % 250),
            b"path" => "/api/items".to_owned(),
            _ => String::new(),
        };
        self.rules.sources().iter().map(value).collect()
    }

    #[inline(always)]
    fn admit(&self, batch: &mut Batch, values: &[String], now: ClusterTime) {
        let source = |index: u16| Found::of(values[usize::from(index)].as_bytes());
        let progress = Resolver::with(self.rules.attributes(), &source, |values| {
            batch.run(
                self,
                self,
                |_, _, _| {},
                |selector| {
                    selector.program(&self.program, values, &[]);
                },
                |_| now,
                |finding, _| {
                    let stats = &self.stats[usize::from(finding.check.rule)];
                    finding.count_admitted(|counter, n| stats.add_unshared(counter, n));
                },
            )
        });
        assert!(matches!(progress, Progress::Admitted(_)));
    }

    fn visit_all(&self, batch: &mut Batch, now: ClusterTime) {
        for user in 0..USERS {
            self.admit(batch, &self.request(user), now);
        }
    }
}

/// The function that callgrind counts.
#[inline(never)]
fn decide_request(site: &Site, batch: &mut Batch, values: &[String], now: ClusterTime) {
    site.admit(batch, values, now);
}

/// Repeats a statement 16 times.
macro_rules! sixteen {
    ($step:expr) => {{
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
        $step;
    }};
}

/// Reads 64 KiB of data, and runs about as much code.
#[inline(never)]
fn empty_caches(data: &[u8]) {
    let mut sum = data.iter().step_by(64).map(|byte| u64::from(*byte)).sum();
    sixteen!(sixteen!(sixteen!(
        sum = black_box::<u64>(sum ^ 0x5555_5555)
    )));
    black_box(sum);
}

fn main() -> Result<(), Box<dyn Error>> {
    let site = Site::new()?;
    let mut batch = Batch::default();
    batch.cache_key_states();
    if std::env::args().nth(1).as_deref() == Some("returned") {
        let earlier = START - 9 * DAY_NS;
        site.visit_all(&mut batch, earlier);
        site.table.drain_dirty(usize::MAX, earlier, &mut |_| {});
        site.table.scrub(&mut 0, usize::MAX, START, &mut |_| {});
        assert_eq!(site.table.stats().live, 0);
    }
    site.visit_all(&mut batch, START);
    let data = vec![1; 64 << 10];
    for n in 0..COUNTED_REQUESTS {
        let values = site.request(n * 7_919 % USERS);
        empty_caches(black_box(&data));
        decide_request(&site, &mut batch, &values, START + u64::from(n));
    }
    Ok(())
}
