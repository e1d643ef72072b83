//! The core of `gabiond replay`: decides each logged request through the same pipeline as a live
//! request, and adds the results to the report.
//!
//! A log line has both a request and its response, so it is decided in two steps: first without its
//! `status`, as a live request is, and then with it, for the rules that charge by status.

use gabion::specs::TableSpecs;
use gabion_admit::{GcraPlan, Plan};
use gabion_pipeline::bans::{Ban, BanState};
use gabion_pipeline::prices::late_cost;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Batch, Check, Descriptor, Entry, Store};
use gabion_rule::{ClusterTime, Counted, Dropped, Key, Mode, Rate, Rule, RuleIdx};
use gabion_table::denied::DeniedKeys;
use gabion_table::limits::OPEN_LIMIT;
use gabion_table::{Charge, RawMem, SubSpec};
use smallvec::SmallVec;

use super::clients::{Client, ClientId, Clients};
use super::log::{Input, unpack};
use super::policy::Policy;
use super::report::{Report, RuleReport};
use super::show::{Time, count, printable};
use super::table::GrowingTable;
use crate::Counters;

type Entries<'r> = SmallVec<[Entry<'r>; 8]>;

/// A token bucket that is too deep to deny.
pub(super) fn bottomless(rate: Rate, epoch_ns: u64) -> GcraPlan {
    GcraPlan::new(rate.hits, rate.per_ns, u32::MAX, epoch_ns)
}

/// The counters of a rule for the demand table, which never deny.
fn without_limit(rule: &Rule, spec: &SubSpec) -> SubSpec {
    let algorithm = match rule.calendar {
        Some(_) => gabion_rule::own_limits::counted_algorithm(rule),
        None => rule.algorithm,
    };
    let plan = Plan::new(&algorithm).map_window(|window| window.with_limit(OPEN_LIMIT));
    let plan = plan.map_bucket(|bucket| bottomless(rule.rate, bucket.epoch_ns()));
    SubSpec { plan, ..*spec }.with_lineage(spec.identity.short())
}

/// The attributes that a record has.
fn entries<'r>(policy: &'r Policy, record: &'r [u8]) -> Entries<'r> {
    let all = policy
        .attributes
        .iter()
        .map(String::as_bytes)
        .zip(unpack(record));
    all.filter(|(_, value)| !value.is_empty()).collect()
}

/// The descriptor with these keys, if the request has them all.
fn descriptor<'r>(keys: &[Vec<u8>], request: &[Entry<'r>]) -> Option<Entries<'r>> {
    keys.iter()
        .map(|key| request.iter().find(|(name, _)| name == key).copied())
        .collect()
}

/// Selects the rules for a request. Descriptor 0 is all its attributes, for the rules with `match:
/// request`. One descriptor follows for each of the `key_lists`, for the other rules.
fn select(
    policy: &Policy,
    batch: &mut Batch,
    request: &[Entry<'_>],
    key_lists: &[Vec<Vec<u8>>],
    skipped: impl FnMut(usize, RuleIdx, Dropped),
) {
    let domain = policy.written[0].domain.as_bytes();
    batch.select(policy, skipped, |selector| {
        selector.request(domain, None, Descriptor(request));
        for keys in key_lists {
            selector.cost.descriptor += 1;
            if let Some(entries) = descriptor(keys, request) {
                selector.whole(domain, Descriptor(&entries));
            }
        }
    });
    // A live request would reserve an estimate. A logged one has ended, so it pays its cost at
    // once.
    for check in batch.checks.iter_mut().filter(|check| check.reserves()) {
        let cost =
            Descriptor(request).with_attributes(&policy.table, |all| late_cost(policy, check, all));
        check.hits = cost.unwrap_or(check.hits);
    }
}

/// The key of the first rule that applies to a request.
pub(super) fn key_of(policy: &Policy, batch: &mut Batch, record: &[u8]) -> Option<Key> {
    select(policy, batch, &entries(policy, record), &[], |_, _, _| {});
    Some(batch.checks.first()?.key)
}

/// The values that a check counts by.
fn client_name(policy: &Policy, check: &Check, request: &[Entry<'_>]) -> String {
    // Descriptor 0 is the whole request, and has no list of keys.
    let index = check.descriptor.checked_sub(1);
    let entries = index.and_then(|index| descriptor(&policy.descriptors[index], request));
    let parts = &policy.written[usize::from(check.rule)].descriptors;
    Descriptor(entries.as_deref().unwrap_or(request)).with_key(&policy.table, check.rule, |key| {
        let mut values = Vec::new();
        for (name, value) in key {
            // All values of a shared entry have one counter, so they name no client.
            if !parts.iter().any(|part| part.key == *name && part.shared) {
                values.push(printable(value));
            }
        }
        if values.is_empty() {
            return "(everyone)".to_owned();
        }
        values.join(" ")
    })
}

/// The counters and bans of a policy.
struct Counts<'a> {
    policy: &'a Policy,
    counters: &'a Counters,
}

impl Store for Counts<'_> {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Counters> {
        Some(self.counters)
    }

    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(self.policy, check)
    }
}

/// A single limiter on the logs' clock, with the report so far.
pub(super) struct Decider<'p> {
    policy: &'p Policy,
    batch: Batch,
    /// The counters that decide.
    table: GrowingTable,
    /// The same counters without limits. They count every request, so their readings are the limit
    /// or burst that would have admitted a client.
    demand: GrowingTable,
    clients: Clients,
    report: Report,
    /// For each attribute, whether any request had it.
    is_present: Vec<bool>,
}

impl<'p> Decider<'p> {
    pub(super) fn new(policy: &'p Policy) -> Result<Self, String> {
        let specs = TableSpecs::of(&policy.table).table;
        let rules = policy.table.rules().iter().zip(&specs);
        let unlimited = rules.map(|(rule, spec)| without_limit(rule, spec));
        let demand = GrowingTable::new(unlimited.collect())?;
        let table = GrowingTable::new(specs)?;
        let reports = policy.written.iter().map(RuleReport::new);
        let bans = DeniedKeys::private().map_err(|error| error.to_string())?;
        table.counters.set_denied_keys(bans.into());
        Ok(Self {
            policy,
            batch: Batch::default(),
            demand,
            table,
            clients: Clients::default(),
            report: Report::new(reports.collect()),
            is_present: vec![false; policy.attributes.len()],
        })
    }

    /// Decides one logged request. Times must not decrease.
    pub(super) fn decide(&mut self, now: ClusterTime, record: &[u8]) -> Result<(), String> {
        for (is_present, value) in self.is_present.iter_mut().zip(unpack(record)) {
            *is_present |= !value.is_empty();
        }
        let policy = self.policy;
        let all = entries(policy, record);
        // The policy lists `status` last, if any rule reads it.
        let has_status = all.last().is_some_and(|(name, _)| *name == b"status");
        let request = if has_status {
            &all[..all.len() - 1]
        } else {
            &all[..]
        };
        select(
            policy,
            &mut self.batch,
            request,
            &policy.descriptors,
            |_, rule, why| {
                if why == Dropped::Absent {
                    self.report.rules[usize::from(rule)].requests_without_key += 1;
                }
            },
        );
        let is_denied = self.charge(request, now, true)?;
        self.report.count(Time(now.as_secs()), is_denied);
        if has_status {
            select(policy, &mut self.batch, &all, &[], |_, _, _| {});
            // A denied request would have had no response to charge, but it is still demand.
            self.charge(request, now, !is_denied)?;
        }
        Ok(())
    }

    /// Decides the selected checks, and returns whether the request is denied. Unless `is_real`,
    /// they only add to the demand. Concurrency rules are left out, since a replay does not follow
    /// requests in flight.
    fn charge(
        &mut self,
        request: &[Entry<'_>],
        now: ClusterTime,
        is_real: bool,
    ) -> Result<bool, String> {
        let policy = self.policy;
        let second = Time(now.as_secs());
        self.batch
            .checks
            .retain(|check| !policy.written[usize::from(check.rule)].is_concurrency());
        // Both tables free their expired keys and grow as needed, so that no key is evicted.
        self.table.prepare(self.batch.checks.len(), now)?;
        self.demand.prepare(self.batch.checks.len(), now)?;
        let counts = Counts {
            policy,
            counters: &self.table.counters,
        };
        let summary = if is_real {
            self.batch.decide(&counts, now, |_, _| {})
        } else {
            self.batch.preview(&counts, now)
        };
        for finding in summary.findings() {
            let check = finding.check;
            let is_denied = finding.said() != Said::Allowed;
            let rule = &mut self.report.rules[usize::from(check.rule)];
            let mut client = Client::default();
            // The same hits go to the demand table, whose level is the limit that they need. A
            // `Read` check is charged only in the second step.
            if check.mode.counts() && check.counted != Counted::Read {
                let hits = u32::try_from(check.hits).unwrap_or(u32::MAX);
                let mut charges = [Charge::new(check.index, check.key, hits, Mode::Enforce, 0)];
                self.demand.counters.decide(&mut charges, now);
                client.peak = charges[0].verdict.reading.used;
                client.limit = finding.limit();
            }
            // `Late` is the charge by status, in the second step. The first step has counted the
            // request already.
            if check.counted != Counted::Late {
                rule.count(second, is_denied, self.report.interval_s);
                rule.uncounted +=
                    u64::from(finding.charge.fail_open.is_some() && !check.reserves());
                client.requests = 1;
            }
            if is_denied {
                client.denied = 1;
                client.first_denial = second;
                client.last_denial = second;
            }
            client.bans = u64::from(is_real && check.ban == BanState::Began);
            self.clients.add(
                ClientId {
                    rule: check.rule,
                    key: check.key,
                },
                &client,
                || client_name(policy, check, request),
            )?;
        }
        Ok(summary.denied)
    }

    /// The report, with the `top` most denied clients of each rule.
    pub(super) fn finish(self, mut input: Input, top: usize) -> Result<Report, String> {
        let mut report = self.report;
        self.clients
            .drain(|rule, client| report.rules[usize::from(rule)].add(client, top))?;
        for (rule, index) in report.rules.iter_mut().zip(0..=RuleIdx::MAX) {
            rule.notes = self.policy.caveats(index, &self.is_present);
            let counts = [
                (rule.requests_without_key, "skipped for lack of a key"),
                (rule.uncounted, "allowed without being counted"),
            ];
            for (requests, what) in counts {
                if requests > 0 {
                    rule.notes
                        .push(format!("{} {what}", count(requests, "request")));
                }
            }
        }
        report.notes = std::mem::take(&mut input.notes);
        report.notes.extend_from_slice(&self.policy.warnings);
        report.input = input;
        Ok(report)
    }
}
