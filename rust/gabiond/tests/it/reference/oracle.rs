//! Compares random requests with a simple model: counts in a map, charged all or nothing.

use std::collections::BTreeMap;

use crate::common::*;
use gabion_server::protocol::RateLimitDescriptor;

/// Name, descriptor key, limit, whether it is enforced. `user` has two rules, `path` three.
const RULES: [(&str, &str, u32, bool); 6] = [
    ("user-tight", "user", 7, true),
    ("user-wide", "user", 40, true),
    ("path-watched", "path", 5, false),
    ("path-wide", "path", 60, true),
    ("path-tight", "path", 23, true),
    ("all", "all", 150, true),
];

fn member() -> gabion_server::member::Member {
    let rules: String = RULES
        .iter()
        .map(|(name, key, limit, enforced)| {
            let mode = if *enforced { "enforce" } else { "dry_run" };
            format!(
                "- {{name: {name}, domain: d, limiter: {name}, rate: {limit}r/w, mode: {mode}, \
                 overdraft: false, descriptors: [{{key: {key}}}]}}\n"
            )
        })
        .collect();
    in_process(&format!(
        "limits:\n{rules}response_headers: always\nstorage: {{table_bytes: 1m}}"
    ))
}

/// Hits per (rule, value).
#[derive(Default)]
struct Model {
    used: BTreeMap<(usize, String), u64>,
}

/// One descriptor and its cost.
struct Charge {
    key: &'static str,
    value: String,
    hits: u64,
}

impl Model {
    fn matching(key: &str) -> impl Iterator<Item = usize> + '_ {
        (0..RULES.len()).filter(move |rule| RULES[*rule].1 == key)
    }

    fn left(&self, rule: usize, value: &str) -> u64 {
        let used = self
            .used
            .get(&(rule, value.to_owned()))
            .copied()
            .unwrap_or(0);
        u64::from(RULES[rule].2).saturating_sub(used)
    }

    /// Charges the request if it fits. Returns the enforced (rule, value) pairs that it would
    /// exceed.
    fn decide(&mut self, charges: &[Charge]) -> Vec<(usize, String)> {
        let mut wanted: BTreeMap<(usize, String), u64> = BTreeMap::new();
        for charge in charges {
            for rule in Self::matching(charge.key) {
                *wanted.entry((rule, charge.value.clone())).or_default() += charge.hits;
            }
        }
        let over = |(key, hits): (&(usize, String), &u64)| {
            let denies = RULES[key.0].3 && *hits > self.left(key.0, &key.1);
            denies.then(|| key.clone())
        };
        let over: Vec<(usize, String)> = wanted.iter().filter_map(over).collect();
        if over.is_empty() {
            for (key, hits) in wanted {
                *self.used.entry(key).or_default() += hits;
            }
        }
        over
    }

    fn check(&self, charges: &[Charge], over: &[(usize, String)], answer: &RateLimitResponse) {
        let expected = if over.is_empty() {
            Code::Ok
        } else {
            Code::OverLimit
        };
        assert_eq!(answer.overall_code(), expected);
        assert_eq!(answer.statuses.len(), charges.len());
        for (charge, status) in charges.iter().zip(&answer.statuses) {
            let rules: Vec<usize> = Self::matching(charge.key).collect();
            let Some(limit) = &status.current_limit else {
                assert!(rules.is_empty());
                continue;
            };
            let named = rules
                .iter()
                .copied()
                .find(|r| RULES[*r].0.as_bytes() == &limit.name[..]);
            let named = named.expect("a rule that matches");
            let denies = |rule: &usize| over.contains(&(*rule, charge.value.clone()));
            if rules.iter().any(denies) {
                assert_eq!(status.code(), Code::OverLimit);
                assert!(denies(&named));
                assert!(status.duration_until_reset.unwrap().seconds >= 1);
            } else {
                assert_eq!(status.code(), Code::Ok);
                let enforced = rules.iter().filter(|rule| RULES[**rule].3);
                let least = enforced
                    .map(|rule| self.left(*rule, &charge.value))
                    .min()
                    .unwrap();
                assert_eq!(self.left(named, &charge.value), least);
            }
            assert_eq!(
                u64::from(status.limit_remaining),
                self.left(named, &charge.value)
            );
            assert!(status.limit_remaining <= RULES[named].2);
        }
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) % n
    }
}

fn random_request(random: &mut Random) -> (Vec<Charge>, RateLimitRequest) {
    let addend = u32::try_from(random.below(4)).unwrap();
    let count = 1 + random.below(5);
    let mut charges = Vec::new();
    let mut descriptors = Vec::new();
    for _ in 0..count {
        let key = ["user", "path", "all", "nobody"][usize::try_from(random.below(4)).unwrap()];
        let value = format!("v{}", random.below(3));
        let own = (random.below(3) == 0).then(|| random.below(9));
        let base = descriptor(&[(key, &value)]);
        descriptors.push(RateLimitDescriptor {
            hits_addend: own,
            ..base
        });
        let hits = own.unwrap_or_else(|| u64::from(addend.max(1)));
        charges.push(Charge { key, value, hits });
    }
    let sent = RateLimitRequest {
        hits_addend: addend,
        ..request("d", descriptors)
    };
    (charges, sent)
}

#[test]
fn random_requests_are_all_or_nothing() {
    let mut allowed = 0;
    let mut denied = 0;
    for seed in 1..=200 {
        println!("seed {seed}");
        let member = member();
        let mut model = Model::default();
        let mut random = Random(seed);
        let service = member.service();
        for _ in 0..60 {
            let (charges, sent) = random_request(&mut random);
            let over = model.decide(&charges);
            let answer = service.answer(&sent);
            model.check(&charges, &over, &answer);
            allowed += u32::from(over.is_empty());
            denied += u32::from(!over.is_empty());
        }
        let tally = member.limiter().tally();
        assert_eq!(tally.allowed.get() + tally.denied.get(), 60);
    }
    assert!(
        allowed > 1_000 && denied > 1_000,
        "{allowed} allowed, {denied} denied"
    );
}
