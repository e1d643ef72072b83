//! Seeded traffic from 10,000 clients.
//!
//! It is split into lanes that share no counter. Lanes run concurrently, yet every request has
//! exactly one correct verdict.

use super::oracle::TENANTS;

pub(super) const LANES: u64 = 8;
const CLIENTS_PER_LANE: u64 = 10_000 / LANES;

/// A 64-bit linear congruential generator.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) % bound
    }

    /// Usually nothing; one time in `odds`, 5 kB of `unit`.
    fn padding(&mut self, odds: u64, unit: &str) -> String {
        match self.below(odds) {
            0 => unit.repeat(5_000 / unit.len()),
            _ => String::new(),
        }
    }
}

pub(super) struct Request {
    pub(super) client: String,
    pub(super) forwarded_for: String,
    pub(super) user: String,
    pub(super) agent: String,
    pub(super) path: String,
}

/// Every client calls the API one to three times; a few also search and log in repeatedly.
pub(super) fn lane(lane: u64, random: &mut Random) -> Vec<Request> {
    let mut visits = Vec::new();
    for client in 0..CLIENTS_PER_LANE {
        for _ in 0..=random.below(3) {
            // One tenant in 13 has traffic, and the other rules are idle.
            let path = match random.below(8) {
                0 => format!("/api/{}/", random.below(TENANTS.div_ceil(13)) * 13),
                _ => "/api/items/".to_owned(),
            };
            visits.push((client, path, 100));
        }
    }
    for path in ["/web/search/", "/web/login/"].repeat(60) {
        visits.push((random.below(10), path.to_owned(), 3));
    }
    visits.sort_by_cached_key(|_| random.below(1 << 31));
    let request = |(client, path, odds): (u64, String, u64)| {
        let client = format!("10.{lane}.{}.{}", client / 256, client % 256);
        Request {
            forwarded_for: random.padding(odds, "192.0.2.9, ") + &client,
            client,
            user: format!("user-{lane}-{}", random.below(2)),
            // Padded agents differ only at the end, so truncating a key would merge them.
            agent: format!(
                "{}agent-{lane}-{}",
                random.padding(odds, "u"),
                random.below(2)
            ),
            path: path + &random.padding(odds, "p") + "index",
        }
    };
    visits.into_iter().map(request).collect()
}
