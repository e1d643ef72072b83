//! Draws policies, and requests with absent and oddly spelt values.

use fastrand::Rng;

/// The domain that requests name.
pub(crate) const DOMAIN: &str = "d";

const ATTRIBUTES: &str = "\
attributes:
  client_ip: {client_address: {trusted_proxies: [127.0.0.1, 10.0.0.0/8], ipv6_prefix: 64}}
  block: {client_address: {trusted_proxies: [127.0.0.1], ipv4_prefix: 24}}
  project: {capture: {from: path, pattern: '/p/{}/*'}}
  plan: {lookup: {from: user, values: {ann: pro, bob: free, cy: '4'}}}
";

const CLAUSES: [&str; 12] = [
    "path: '/login*'",
    "path: /login",
    "path: '/p/{id}/x'",
    "path: ['/a', '/p/*']",
    "method: post",
    "host: shop.example",
    "user: ''",
    "user: '*'",
    "user: [ann, 'b*']",
    "plan: pro",
    "client_ip: 198.51.100.0/24",
    "peer: 'preset:private'",
];

const OPTIONS: [&str; 14] = [
    "mode: dry_run",
    "mode: deny",
    "mode: disabled",
    "overdraft: true",
    "ban: 1d, ban_after: 2",
    "if_flag: on_flag",
    "unless_flag: on_flag",
    "if_flag: off_flag",
    "last: true",
    "replaces: [r0]",
    "log: {message: over}",
    "limit_from: size",
    "cost: 2",
    "tiers: {by: team, rates: {red: 9r/y, blue: 0}}",
];

const VALUES: [(&str, &[&str]); 8] = [
    (
        "user",
        &[
            "ann",
            "ann",
            "bob",
            "cy",
            "a-rather-long-name-of-a-user",
            "",
        ],
    ),
    ("team", &["red", "red", "blue", "green", ""]),
    ("size", &["1", "3", "unlimited", "x"]),
    ("method", &["GET", "POST", "post"]),
    ("host", &["shop.example", "SHOP.example:443", "other"]),
    (
        "path",
        &[
            "/login",
            "/login?a",
            "//%6cogin",
            "/p/7/x",
            "/p/8/x#y",
            "/a",
            "/a/../login",
            "",
        ],
    ),
    (
        "peer",
        &[
            "127.0.0.1",
            "127.0.0.1",
            "10.1.2.3",
            "192.168.0.9",
            "203.0.113.5:80",
            "::1",
            "x",
        ],
    ),
    (
        "forwarded",
        &[
            "198.51.100.7",
            "198.51.100.200",
            "10.0.0.1",
            " 198.51.100.7",
            "198.51.100.007",
            "256.1.1.1",
            "1.2.3.4.5",
            "9.9.9.9,10.0.0.1",
            "203.0.113.1, 198.51.100.7:80",
            "::ffff:198.51.100.7",
            "[2001:db8::1]:443",
            "unknown",
            "",
        ],
    ),
];

pub(crate) struct Draw(pub(crate) Rng);

impl Draw {
    pub(crate) fn new(seed: u64) -> Draw {
        Draw(Rng::with_seed(seed))
    }

    fn one_in(&mut self, n: u8) -> bool {
        self.0.u8(..n) == 0
    }

    fn pick(&mut self, all: &[&'static str]) -> &'static str {
        all[self.0.usize(..all.len())]
    }

    /// Its limits last a year, so that no verdict depends on the time of the run.
    pub(crate) fn policy(&mut self) -> String {
        let flags = "flags: {on_flag: {default: on}, off_flag: {default: off}}";
        let count = [1, 1, 2, 3, 4, 6, 80][self.0.usize(..7)];
        let rules = String::from_iter((0..count).map(|at| self.rule(at)));
        format!("{flags}\n{ATTRIBUTES}limits:\n{rules}")
    }

    fn rule(&mut self, at: usize) -> String {
        let domain = if at > 0 && self.one_in(8) {
            "e"
        } else {
            DOMAIN
        };
        let mut options = vec![format!("name: r{at}, domain: {domain}")];
        let limit = self.0.u8(2..40);
        options.push(match self.0.u8(..8) {
            0 | 1 => format!("rate: {limit}r/y, burst: {}", limit / 2),
            2 => format!("rate: {limit}r/y, bucket: 73d"),
            _ => format!("rate: {limit}r/y"),
        });
        if self.one_in(3) {
            options.push(self.whole_descriptor());
        } else {
            self.match_request(&mut options);
        }
        if at < 6 && self.one_in(3) {
            options.push(self.pick(&OPTIONS).to_owned());
        }
        format!("- {{{}}}\n", options.join(", "))
    }

    fn whole_descriptor(&mut self) -> String {
        let entries = self.pick(&[
            "{key: user}",
            "{key: user}",
            "{key: path}",
            "{key: peer}",
            "{key: user, value: 'a*'}",
            "{key: user, value: 'a*', shared: true}",
            "{key: team}, {key: user}",
        ]);
        format!("descriptors: [{entries}]")
    }

    fn match_request(&mut self, options: &mut Vec<String>) {
        let entries = self.pick(&[
            "{key: user}",
            "{key: client_ip}",
            "{key: block}",
            "{key: project}",
            "{key: path}",
            "{key: user, fallback: nobody}",
            "{key: user, value: ann}",
            "{key: team}, {key: client_ip}",
        ]);
        options.push(format!("match: request, descriptors: [{entries}]"));
        for name in ["only_if", "except_if"] {
            if self.one_in(3) {
                options.push(format!("{name}: [{}]", self.alternatives()));
            }
        }
        match self.0.u8(..12) {
            0 | 1 => options.push("tiers: {by: plan, rates: {pro: 50r/y}}".to_owned()),
            2 => options.push("charge: {after: response, status: [401]}".to_owned()),
            _ => {}
        }
    }

    fn alternatives(&mut self) -> String {
        let alternatives = (0..self.0.u8(1..3)).map(|_| {
            let (first, second) = (self.pick(&CLAUSES), self.pick(&CLAUSES));
            if self.one_in(2) && first[..2] != second[..2] {
                format!("{{{first}, {second}}}")
            } else {
                format!("{{{first}}}")
            }
        });
        Vec::from_iter(alternatives).join(", ")
    }

    /// Most requests have nearly every attribute. The others are descriptors of one or two.
    pub(crate) fn request(&mut self) -> Vec<(&'static str, &'static str)> {
        let names: &[&str] = match self.0.u8(..8) {
            0 | 1 => &["user"],
            2 => &[self.pick(&["path", "peer"])],
            3 => &["user", "team"],
            _ => &[],
        };
        let mut request = Vec::new();
        for (name, values) in VALUES {
            if names.contains(&name) || (names.is_empty() && !self.one_in(6)) {
                request.push((name, self.pick(values)));
            }
        }
        request
    }
}
