//! The policy under test, as a rules file and as an ideal limiter that uses only `std`.
//!
//! The limiter has unbounded memory and compares whole keys. It needs no clock: every rate is
//! daily, so nothing expires or refills during a run.

use std::collections::HashMap;

use super::workload::Request;

/// With the four rules in `GENERAL_RULES`, the policy has 200.
pub(super) const TENANTS: u64 = 196;

const GENERAL_RULES: &str = r#"
attributes:
  forwarded_client:
    client_address: {peer: proxy, forwarded: forwarded, trusted_proxies: [127.0.0.1]}
limits:
- {name: client, domain: edge, match: request, descriptors: [{key: remote_address}],
   only_if: [{path: "/api/*"}], rate: 2r/d}
- {name: agent, domain: edge, match: request, descriptors: [{key: agent}],
   only_if: [{path: "/web/search/*"}], rate: 7r/d, bucket: 1h}
- {name: login, domain: edge, match: request, descriptors: [{key: forwarded_client}],
   only_if: [{path: "/web/login/*"}], rate: 1r/d, burst: 3}
- {name: tokens, domain: edge, match: request, descriptors: [{key: token_user}],
   only_if: [{path: ["", /chat]}], rate: 100r/d, overdraft: true}
"#;

fn tenant_limit(tenant: u64) -> u64 {
    1 + tenant % 11
}

pub(super) fn rules_file() -> String {
    let tenants = (0..TENANTS).map(|n| {
        format!(
            "- {{name: tenant-{n}, domain: edge, match: request, descriptors: [{{key: user}}], \
             only_if: [{{path: '/api/{n}/*'}}], rate: {}r/d}}\n",
            tenant_limit(n)
        )
    });
    GENERAL_RULES.to_owned() + &tenants.collect::<String>()
}

#[derive(Default)]
pub(super) struct IdealLimiter {
    used: HashMap<String, u64>,
}

impl IdealLimiter {
    /// The status that a request must get.
    pub(super) fn request(&mut self, request: &Request) -> u16 {
        let Request {
            client,
            user,
            agent,
            path,
            ..
        } = request;
        let mut counters = Vec::new();
        match path.split('/').collect::<Vec<_>>()[1..] {
            ["api", tenant, ..] => {
                counters.push((format!("client {client}"), 2));
                if let Ok(tenant) = tenant.parse() {
                    counters.push((format!("tenant {tenant} {user}"), tenant_limit(tenant)));
                }
            }
            ["web", "search", ..] => counters.push((format!("agent {agent}"), 7)),
            ["web", "login", ..] => counters.push((format!("login {client}"), 3)),
            _ => {}
        }
        self.charge(counters, 1)
    }

    /// The status that a request must get whose response costs `tokens`.
    pub(super) fn spend(&mut self, user: &str, tokens: u64) -> u16 {
        self.charge(vec![(format!("tokens {user}"), 100)], tokens)
    }

    /// Denies if any counter has reached its limit, and otherwise charges all of them.
    fn charge(&mut self, counters: Vec<(String, u64)>, cost: u64) -> u16 {
        if counters
            .iter()
            .any(|(key, limit)| self.used.get(key) >= Some(limit))
        {
            return 429;
        }
        for (key, _) in counters {
            *self.used.entry(key).or_default() += cost;
        }
        200
    }
}
