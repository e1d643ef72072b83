//! The policies and their traffic: fixed cases, and policies that are drawn from a seed.

use std::fmt::Write as _;

use gabion_sim::rng::{Rng, mix};
use gabion_testkit::Scratch;

/// The requests of a turn, and the clients that return in each.
pub(super) const REQUESTS: u64 = 640;

const QUOTA: &str = "by: key, rate: 100000r/h";
const ADDRESS: &str = "by: client_ip, rate: 100000r/s, burst: 100000";
const HOST: &str = "by: host, rate: 10000000r/h";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Known,
    /// A tenth of the clients are new.
    Mixed,
    New,
    /// One client, whose requests are denied.
    Denied,
}

/// One domain.
#[derive(Clone)]
pub(super) struct Case {
    pub(super) name: String,
    pub(super) rules: Vec<String>,
    pub(super) traffic: Traffic,
}

/// The attributes of a request.
pub(super) struct Visit {
    pub(super) path: String,
    pub(super) user: u64,
    pub(super) address: String,
}

impl Case {
    fn new(name: &str, rules: &[&str], traffic: Traffic) -> Case {
        Case {
            name: name.to_owned(),
            rules: Vec::from_iter(rules.iter().map(|rule| rule.replace("NAME", name))),
            traffic,
        }
    }

    /// The requests of one turn.
    pub(super) fn visits(&self, turn: u64) -> impl Iterator<Item = Visit> {
        (0..REQUESTS).map(move |n| {
            let stranger = (turn + 1) * REQUESTS + n;
            let user = match self.traffic {
                Traffic::Denied => 0,
                Traffic::New => stranger,
                Traffic::Mixed if n % 10 == 0 => stranger,
                Traffic::Known | Traffic::Mixed => n,
            };
            let [.., b, c, d] = mix(user).to_be_bytes();
            Visit {
                path: format!("/{}/r{}/x", self.name, n % 100),
                user,
                address: format!("198.{b}.{c}.{d}"),
            }
        })
    }

    /// A case for each of its rules alone.
    pub(super) fn parts(&self) -> impl Iterator<Item = Case> {
        self.rules.iter().enumerate().map(|(at, rule)| {
            let name = format!("{}-rule-{at}", self.name);
            Case {
                rules: vec![rule.replace(&self.name, &name)],
                traffic: self.traffic,
                name,
            }
        })
    }
}

/// The cases without a limiter, from which the others are measured.
pub(super) fn baselines() -> [Case; 2] {
    let never = ["by: absent, rate: 1r/s"];
    [
        Case::new("alone", &never, Traffic::Known),
        Case::new("refused", &never, Traffic::Denied),
    ]
}

pub(super) fn fixed() -> Vec<Case> {
    let of_path = |n| format!("{QUOTA}, only_if: [{{path: '/NAME/r{n}/*'}}]");
    let by_path = Vec::from_iter((0..100).map(of_path));
    let known = |name, rules: &[&str]| Case::new(name, rules, Traffic::Known);
    vec![
        known("one-rule", &[QUOTA]),
        known("three-rules", &[ADDRESS, QUOTA, HOST]),
        known("ban", &[&format!("{ADDRESS}, ban: 10m"), QUOTA, HOST]),
        known("new-window", &[ADDRESS, "by: key, rate: 1000r/10ms", HOST]),
        Case::new("new-key", &[QUOTA], Traffic::New),
        known("concurrency", &["by: key, concurrency: 100"]),
        known("paths", &Vec::from_iter(by_path.iter().map(String::as_str))),
        Case::new("denial", &["by: key, rate: 1r/d"], Traffic::Denied),
        known("queue", &[&format!("{QUOTA}, queue: {{size: 10}}")]),
    ]
}

/// A policy of three to eight rules. No limit is reached.
pub(super) fn drawn(seed: u64) -> Case {
    let mut rng = Rng::new(seed);
    let rules = Vec::from_iter((0..rng.between(3, 8)).map(|_| drawn_rule(&mut rng)));
    let rules = Vec::from_iter(rules.iter().map(String::as_str));
    Case::new(&format!("drawn-{seed}"), &rules, Traffic::Mixed)
}

fn drawn_rule(rng: &mut Rng) -> String {
    let by = rng.pick(&[
        "key",
        "key",
        "client_ip",
        "client_ip",
        "host",
        "[key, method]",
    ]);
    let limit = rng.pick(&[
        "rate: 100000r/h",
        "rate: 100000r/s",
        "rate: 100000r/m, burst: 100000",
        "rate: 100000r/h, bucket: 1m, sliding: weighted",
        "rate: 100000r/d, tiers: {by: plan, rates: {pro: 1000000r/d}}",
        "concurrency: 100",
    ]);
    let option = rng.pick(&[
        "",
        "",
        "",
        ", mode: dry_run",
        ", ban: 10m",
        ", queue: {size: 10}",
        ", pace: exact",
        ", notify: [80%]",
        ", cost: 2",
        ", charge: {after: response, status: [401]}",
        ", estimate: 4",
    ]);
    let condition = rng.pick(&[
        "",
        "",
        ", only_if: [{path: '/NAME/*'}]",
        ", only_if: [{path: '/login', method: POST}]",
        ", except_if: [{client_ip: 10.0.0.0/8}]",
    ]);
    // The other options need a rate, and a threshold needs a window.
    let is_of_rate = ["notify", "cost", "charge", "estimate"].map(|name| option.contains(name));
    let is_unfit = limit.contains("concurrency") && is_of_rate.contains(&true)
        || limit.contains("burst") && option.contains("notify");
    let option = if is_unfit { "" } else { option };
    format!("by: {by}, {limit}{option}{condition}")
}

/// A policy with a domain for each case. Its list of plans is written into `files`.
pub(super) fn policy(cases: &[Case], files: &Scratch) -> String {
    let plans = (0..REQUESTS).step_by(2).map(|user| format!("{user} pro\n"));
    files.file("plans.txt", &String::from_iter(plans));
    let folder = files.0.display();
    let mut text = format!(
        "attributes:\n  client_ip: {{client_address: {{trusted_proxies: [127.0.0.1]}}}}\n  \
         plan: {{lookup: {{from: key, file: {folder}/plans.txt, copy_dir: {folder}}}}}\nlimits:\n"
    );
    for Case { name, rules, .. } in cases {
        for (at, rule) in rules.iter().enumerate() {
            let _ = writeln!(text, "- {{name: {name}-{at}, domain: {name}, {rule}}}");
        }
    }
    text
}
