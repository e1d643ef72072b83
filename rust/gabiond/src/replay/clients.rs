//! Exact totals for each client of each rule. Clients that do not fit in memory move to temporary
//! files, and are added up at the end.
//!
//! The files are partitioned by key, so all parts of one client are in one file, in time order, and
//! each file can be added up alone.

use std::collections::HashMap;

use gabion_rule::{Key, RuleIdx};
use serde::Serialize;

use super::limits::RESIDENT_CLIENTS;
use super::show::Time;
use super::spool::{Spool, partition};

/// Identifies a client, which is one counter of a rule.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ClientId {
    pub(super) rule: RuleIdx,
    pub(super) key: Key,
}

/// The totals of one client.
#[derive(Default, Serialize)]
pub(super) struct Client {
    /// The values of its key. Empty until it is denied.
    pub(super) client: String,
    pub(super) requests: u64,
    pub(super) denied: u64,
    /// How many times a rule began to ban it.
    pub(super) bans: u64,
    pub(super) first_denial: Time,
    pub(super) last_denial: Time,
    /// The smallest limit or burst that admits all its requests.
    pub(super) peak: u64,
    /// The limit or burst that it had at that peak.
    pub(super) limit: u64,
}

impl Client {
    /// Adds later totals of the same client. Its name is only built at its first denial.
    fn add(&mut self, later: &Client, name: impl FnOnce() -> String) {
        if later.denied > 0 {
            if self.denied == 0 {
                self.client = name();
                self.first_denial = later.first_denial;
            }
            self.last_denial = later.last_denial;
        }
        self.requests += later.requests;
        self.denied += later.denied;
        self.bans += later.bans;
        // A client's limit can change, so the peak that counts is the highest in relation to its
        // limit. This compares `peak / limit` without dividing.
        let is_higher = u128::from(later.peak) * u128::from(self.limit)
            > u128::from(self.peak) * u128::from(later.limit);
        if self.peak == 0 || is_higher {
            self.peak = later.peak;
            self.limit = later.limit;
        }
    }
}

/// The totals of all clients.
#[derive(Default)]
pub(super) struct Clients {
    /// The totals in memory, since the last spill.
    resident: HashMap<ClientId, Client>,
    /// Empty until memory first fills up. A record has the ten numbers that `spill` lists.
    spools: Vec<Spool<10>>,
}

impl Clients {
    /// `name` is called at a client's first denial.
    pub(super) fn add(
        &mut self,
        id: ClientId,
        request: &Client,
        name: impl FnOnce() -> String,
    ) -> Result<(), String> {
        self.resident.entry(id).or_default().add(request, name);
        if self.resident.len() >= RESIDENT_CLIENTS {
            self.spill()?;
        }
        Ok(())
    }

    /// Moves all resident clients to the files.
    fn spill(&mut self) -> Result<(), String> {
        if self.spools.is_empty() {
            self.spools = Spool::partitions()?;
        }
        for (ClientId { rule, key }, client) in self.resident.drain() {
            let numbers = [
                rule.into(),
                key.a,
                key.b,
                client.requests,
                client.denied,
                client.first_denial.0,
                client.last_denial.0,
                client.peak,
                client.limit,
                client.bans,
            ];
            self.spools[partition(key)].push(numbers, client.client.as_bytes())?;
        }
        Ok(())
    }

    /// Passes each client to `take` once, in no particular order.
    pub(super) fn drain(mut self, mut take: impl FnMut(RuleIdx, Client)) -> Result<(), String> {
        // Once there are files, a client's totals may be in both places, so all go to the files.
        if !self.spools.is_empty() {
            self.spill()?;
        }
        let mut resident = self.resident;
        for (ClientId { rule, .. }, client) in resident.drain() {
            take(rule, client);
        }
        for mut spool in self.spools {
            spool.read(
                |[rule, a, b, requests, denied, first, last, peak, limit, bans], name| {
                    let part = Client {
                        client: String::new(),
                        requests,
                        denied,
                        bans,
                        first_denial: Time(first),
                        last_denial: Time(last),
                        peak,
                        limit,
                    };
                    let rule = RuleIdx::try_from(rule).map_err(|error| error.to_string())?;
                    let key = Key::new(a, b);
                    let client = resident.entry(ClientId { rule, key }).or_default();
                    client.add(&part, || String::from_utf8_lossy(name).into_owned());
                    Ok(())
                },
            )?;
            for (ClientId { rule, .. }, client) in resident.drain() {
                take(rule, client);
            }
        }
        Ok(())
    }
}
