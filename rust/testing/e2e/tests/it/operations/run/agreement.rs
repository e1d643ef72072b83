//! Zero-hit checks: waits for replication, and compares every member's counters with the ledger.

use std::time::{Duration, Instant};

use gabion_envoy_e2e::AnyError;

use super::{ALL, Run};
use crate::operations::client::timed;
use crate::operations::cluster::{MEMBERS, serves};
use crate::operations::ledger::Difference;
use crate::operations::policy::{MARKER, STREAM, Source};

/// Only a failing run waits this long.
const REPLICATION_PATIENCE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(25);
/// A failure says whether it has passed after this long.
const SECOND_LOOK: Duration = Duration::from_secs(5);
const KEYS_PER_CHECK: usize = 32;
const TENANTS_PER_CHECK: usize = 1_000;
/// Exchanges of markers after which an undisturbed cluster has replicated all earlier hits.
const MARKER_ROUNDS: u32 = 3;

impl Run {
    /// Whether a member's readings of an entry are compared.
    fn is_readable(&self, member: usize, entry: usize) -> bool {
        let rule = &self.rules[self.entries[entry].rule];
        rule.present && serves(member, rule)
    }

    /// Reads entries at a member, and returns those that differ.
    fn differences(
        &self,
        member: usize,
        entries: &[usize],
    ) -> Result<Vec<(usize, Difference)>, AnyError> {
        let rule_of = |i: usize| &self.rules[self.entries[i].rule];
        let mut entries = entries.to_vec();
        entries.sort_by_key(|&i| &rule_of(i).domain);
        let mut differences = Vec::new();
        for domain in entries.chunk_by(|&a, &b| rule_of(a).domain == rule_of(b).domain) {
            let are_tenants = rule_of(domain[0]).source == Source::Tenant;
            for batch in domain.chunks(if are_tenants {
                TENANTS_PER_CHECK
            } else {
                KEYS_PER_CHECK
            }) {
                let keys =
                    Vec::from_iter(batch.iter().map(|&i| (rule_of(i), &*self.entries[i].key)));
                let (remaining, during) =
                    timed(&self.client.clock, || self.client.read(member, &keys));
                for (&i, remaining) in batch.iter().zip(remaining?) {
                    let entry = &self.entries[i];
                    let result =
                        entry.compare_reading(member, rule_of(i), remaining, during.clone());
                    differences.extend(result.err().map(|difference| (i, difference)));
                }
            }
        }
        Ok(differences)
    }

    /// Everything that a member was informed about must be right at once. Buckets that refill are
    /// left to the requests, which allow for the rounding of readings.
    /// Of the quiet tenants, about `sample` are read.
    pub(super) fn verify_informed(&mut self, member: usize, sample: usize) -> Result<(), AnyError> {
        let (busy, all) = (self.busy_entries(), self.entries.len());
        let mut entries: Vec<_> = busy.clone().collect();
        entries.extend((busy.end..all).filter(|_| self.random.below(all) < sample));
        entries.retain(|&i| {
            let entry = &self.entries[i];
            entry.informed[member]
                && self.is_readable(member, i)
                && !self.rules[entry.rule].refills()
        });
        let differences = self.differences(member, &entries)?;
        let Some((i, Difference::Missing(text) | Difference::Surplus(text))) = differences.first()
        else {
            return Ok(());
        };
        std::thread::sleep(SECOND_LOOK);
        let (count, later) = (differences.len(), self.differences(member, &entries)?.len());
        let error =
            format!("at once on {count} keys, and {SECOND_LOOK:?} later on {later}: {text}");
        Err(self.with_history(*i, &error))
    }

    /// Polls until a member agrees on `entries`. Hits may arrive late, but a surplus is final.
    /// `pause` runs between attempts, and returns whether to go on.
    fn await_entries(
        &mut self,
        member: usize,
        mut entries: Vec<usize>,
        mut pause: impl FnMut(&mut Self) -> Result<bool, AnyError>,
    ) -> Result<(), AnyError> {
        entries.retain(|&i| self.is_readable(member, i));
        let (checked, start) = (entries.clone(), Instant::now());
        loop {
            let differences = self.differences(member, &entries)?;
            entries = differences.iter().map(|(i, _)| *i).collect();
            let count = entries.len();
            let Some((i, Difference::Missing(text) | Difference::Surplus(text))) =
                differences.first()
            else {
                break;
            };
            for (i, difference) in &differences {
                if let (Difference::Surplus(text), false) =
                    (difference, self.entries[*i].is_resetting)
                {
                    return Err(self.with_history(*i, text));
                }
            }
            if start.elapsed() > REPLICATION_PATIENCE || !pause(self)? {
                let waited = start.elapsed();
                return Err(
                    self.with_history(*i, &format!("after {waited:.1?}, on {count} keys: {text}"))
                );
            }
        }
        checked
            .into_iter()
            .for_each(|i| self.entries[i].informed[member] = true);
        Ok(())
    }

    fn await_patiently(&mut self, member: usize, entries: Vec<usize>) -> Result<(), AnyError> {
        self.await_entries(member, entries, |_| {
            std::thread::sleep(POLL);
            Ok(true)
        })
    }

    /// Charges a key at every member and waits until all have heard of it. The key is far from its
    /// limit, so its hits are the last to be replicated.
    pub(super) fn exchange_markers(&mut self) -> Result<(), AnyError> {
        for member in ALL {
            let entry = &mut self.entries[MARKER];
            let answer = self
                .client
                .hit(member, &self.rules[MARKER], &entry.key, "")?;
            if !answer.admitted || answer.quota.is_none() {
                return Err(format!("{}: a marker got {answer:?}", MEMBERS[member]).into());
            }
            entry.record(member, answer.during);
        }
        ALL.into_iter()
            .try_for_each(|member| self.await_patiently(member, vec![MARKER]))
    }

    /// Some hits of the background stream may be lost, but then at every member.
    fn await_equal_streams(&self) -> Result<(), AnyError> {
        let (rule, key, start) = (
            &self.rules[STREAM],
            &self.entries[STREAM].key,
            Instant::now(),
        );
        loop {
            let members = ALL.into_iter().filter(|&m| self.is_readable(m, STREAM));
            let read = |member| Ok(self.client.read(member, &[(rule, key)])?[0]);
            let remaining = members.map(read).collect::<Result<Vec<_>, AnyError>>()?;
            if remaining.windows(2).all(|pair| pair[0] == pair[1]) {
                return Ok(());
            } else if start.elapsed() > REPLICATION_PATIENCE {
                return Err(
                    format!("members disagree on rule stream: {remaining:?} remain").into(),
                );
            }
            std::thread::sleep(POLL);
        }
    }

    /// Waits until every member agrees with the ledger on every key.
    ///
    /// A bucket that refills would hide missing hits from anyone who waits long enough. If the
    /// cluster `is_undisturbed`, it therefore gets only as long as markers take.
    pub(super) fn agree(&mut self, is_undisturbed: bool) -> Result<(), AnyError> {
        self.exchange_markers()?;
        let busy = self.busy_entries();
        let (refilling, others): (Vec<_>, Vec<_>) =
            (0..self.entries.len()).partition(|&i| self.rules[self.entries[i].rule].refills());
        for member in ALL {
            let mut rounds = 1;
            match is_undisturbed {
                true => self.await_entries(member, refilling.clone(), |run| {
                    rounds += 1;
                    run.exchange_markers()?;
                    Ok(rounds <= MARKER_ROUNDS)
                })?,
                false => self.await_patiently(member, refilling.clone())?,
            }
        }
        for member in ALL {
            // Quiet tenants are sampled after each operation, and all read at the end.
            let is_due = |i: &usize| *i < busy.end || !self.entries[*i].informed[member];
            let due = others.iter().copied().filter(is_due).collect();
            self.await_patiently(member, due)?;
        }
        self.await_equal_streams()?;
        for entry in &mut self.entries {
            entry.is_resetting &= !self.rules[entry.rule].present;
        }
        Ok(())
    }
}
