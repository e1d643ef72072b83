//! An ordinary site's policy and traffic, on which every adapter is measured.
//!
//! It has a token bucket per client address, a quota per user with plans from a list, and a login
//! rule that the traffic does not match. No limit is reached.

use gabion_sim::rng::mix;
use gabion_testkit::Scratch;

pub(crate) const USERS: u64 = 10_000;
pub(crate) const PATH: &str = "/api/items";
/// Names the user, who is the attribute `key`.
pub(crate) const USER_HEADER: &str = "x-user";
const ADDRESSES: u64 = 250;

const POLICY: &str = "\
attributes:
  client_ip: {client_address: {trusted_proxies: [127.0.0.1], ipv6_prefix: 64}}
  plan: {lookup: {from: key, file: FOLDER/plans.txt, copy_dir: FOLDER}}
limits:
- {name: address, domain: bench, match: request, descriptors: [{key: client_ip}],
   rate: 1000000r/s, burst: 1000000}
- {name: user, domain: bench, match: request, descriptors: [{key: key}],
   rate: 10000000r/d, tiers: {by: plan, rates: {pro: 100000000r/d}}}
- {name: login, domain: bench, match: request, descriptors: [{key: client_ip}],
   rate: 10r/m, only_if: [{path: '/login*'}]}
";

/// The users who are in the list of plans.
pub(crate) fn paying_users() -> impl Iterator<Item = u64> {
    (0..USERS).step_by(2)
}

/// Writes the list of plans into `files`, and returns the policy.
pub(crate) fn policy(files: &Scratch) -> String {
    let plans = String::from_iter(paying_users().map(|user| format!("{user} pro\n")));
    files.file("plans.txt", &plans);
    POLICY.replace("FOLDER", &files.0.to_string_lossy())
}

/// The header lines of the `n`th request. The first [`USERS`] requests name each user once.
pub(crate) fn headers(n: u64) -> String {
    let user = if n < USERS { n } else { mix(n) % USERS };
    let host = 1 + mix(!n) % ADDRESSES;
    format!("{USER_HEADER}: {user}\r\nx-forwarded-for: 198.51.100.{host}\r\n")
}

/// The same traffic as a script for wrk.
pub(crate) fn wrk_script(path: &str) -> String {
    format!(
        r#"function request()
            return "GET {path} HTTP/1.1\r\nHost: x\r\n{USER_HEADER}: " .. math.random({USERS}) - 1
                .. "\r\nx-forwarded-for: 198.51.100." .. math.random({ADDRESSES}) .. "\r\n\r\n"
        end"#
    )
}
