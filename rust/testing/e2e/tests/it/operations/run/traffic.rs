//! Seeded requests, each compared with the textbook limiter.

use std::collections::BTreeMap;
use std::time::Duration;

use gabion_envoy_e2e::AnyError;

use super::Run;
use crate::operations::client::{Answer, timed};
use crate::operations::cluster::{GABIONDS, MEMBERS, serves};
use crate::operations::config::TENANTS_PER_REQUEST;
use crate::operations::policy::{STREAM, Source};

/// Each rule's keys, with the most requests that one round sends for them. The last two are used
/// only at the start and at the end of a run, or by `burst`.
pub(super) const KEYS: [(&str, usize); 7] = [
    ("heavy", 16),
    ("busy", 4),
    ("light-1", 1),
    ("light-2", 1),
    ("light-3", 1),
    ("idle", 0),
    ("burst", 0),
];
/// The tenants that take part in every round.
const BUSY_TENANTS: usize = 8;
const TENANTS_PER_PROBE: usize = 2_000;
const QUIET_TENANTS_PER_ROUND: usize = 4;
pub(super) const TRACESTATE_MIN_BYTES: usize = 17_000;
const TRACESTATE_MAX_BYTES: usize = 58_000;

impl Run {
    /// The entries that rounds of requests use.
    pub(super) fn busy_entries(&self) -> std::ops::Range<usize> {
        let is_tenant = |i: &usize| self.rules[self.entries[*i].rule].source == Source::Tenant;
        let first_tenant = (0..self.entries.len()).find(is_tenant).unwrap();
        STREAM + 1..self.entries.len().min(first_tenant + BUSY_TENANTS)
    }

    fn most_per_round(&self, entry: usize) -> usize {
        let key = KEYS.iter().find(|(key, _)| *key == self.entries[entry].key);
        key.map_or(1, |(_, most)| *most)
    }

    /// Gives every key something to lose.
    pub(super) fn first_requests(&mut self) -> Result<(), AnyError> {
        self.busy_entries()
            .try_for_each(|entry| self.send(entry, 2))
    }

    /// One round, for about half of the keys. All members stay informed about the others.
    pub(super) fn some_requests(&mut self) -> Result<(), AnyError> {
        for entry in self.busy_entries() {
            let most = self.most_per_round(entry);
            if most > 0 && self.random.below(2) == 0 {
                let count = 1 + self.random.below(most);
                self.send(entry, count)?;
            }
        }
        let quiet = self.busy_entries().end..self.entries.len();
        for _ in 0..quiet.len().min(QUIET_TENANTS_PER_ROUND) {
            let entry = quiet.start + self.random.below(quiet.len());
            self.send(entry, 1)?;
        }
        Ok(())
    }

    /// Spends what remains of the idle keys and the busy tenants, up to a denial.
    pub(super) fn last_requests(&mut self) -> Result<(), AnyError> {
        for entry in self.busy_entries() {
            let rule = &self.rules[self.entries[entry].rule];
            if self.entries[entry].key == "idle" || rule.source == Source::Tenant {
                self.send(entry, rule.limit() as usize + 1)?;
            }
        }
        Ok(())
    }

    /// A member's first requests after an operation, without any wait: for each rule, one on a key
    /// that the member was informed about before. Then it reads all such keys.
    pub(super) fn probe(&mut self, member: usize) -> Result<(), AnyError> {
        let mut entries: Vec<_> = self.busy_entries().collect();
        entries.retain(|&i| {
            let (entry, rule) = (&self.entries[i], &self.rules[self.entries[i].rule]);
            let is_light = entry.key.starts_with("light") || rule.source == Source::Tenant;
            is_light && entry.informed[member] && serves(member, rule)
        });
        entries.sort_by_cached_key(|_| self.random.below(1 << 30));
        entries.sort_by_key(|&i| self.rules[self.entries[i].rule].group());
        entries.dedup_by_key(|i| self.rules[self.entries[*i].rule].group());
        for entry in entries {
            self.hit(entry, member)?;
        }
        self.verify_informed(member, TENANTS_PER_PROBE)
    }

    /// One hit, a pause in which the bucket fills up again, and then more than its burst.
    pub(super) fn burst(&mut self, pause: Duration) -> Result<(), AnyError> {
        let mut entries: Vec<_> = self.busy_entries().collect();
        entries.retain(|&i| {
            self.entries[i].key == "burst" && self.rules[self.entries[i].rule].refills()
        });
        entries.iter().try_for_each(|&entry| self.send(entry, 1))?;
        std::thread::sleep(pause);
        entries.iter().try_for_each(|&entry| {
            let burst = self.rules[self.entries[entry].rule].limit();
            self.send(entry, burst as usize + 3)
        })
    }

    /// One hit for each tenant that is not busy, through Envoy. Many share a request, to save time.
    pub(super) fn sweep(&mut self) -> Result<(), AnyError> {
        let mut batches = BTreeMap::<_, Vec<_>>::new();
        for i in self.busy_entries().end..self.entries.len() {
            let member = self.choose_member(self.entries[i].rule, self.entries[i].informed);
            let (entry, rule) = (&self.entries[i], &self.rules[self.entries[i].rule]);
            let (_, now) = timed(&self.client.clock, || ());
            let has_quota = *entry.counter.remaining(&rule.ideal, now).start() > 0;
            if let Some(member) = member.filter(|_| rule.present && has_quota) {
                batches
                    .entry((member, rule.domain.clone()))
                    .or_default()
                    .push(i);
            }
        }
        for ((member, _), entries) in batches {
            for batch in entries.chunks(TENANTS_PER_REQUEST) {
                let header =
                    |(n, &i): (_, &usize)| format!("x-value-{n}: {}\r\n", self.entries[i].key);
                let others: String = batch.iter().enumerate().skip(1).map(header).collect();
                let first = &self.entries[batch[0]];
                let answer =
                    self.client
                        .hit(member, &self.rules[first.rule], &first.key, &others)?;
                if !answer.admitted || answer.quota.is_none() {
                    return Err(
                        format!("{}: tenants with quota got {answer:?}", MEMBERS[member]).into(),
                    );
                }
                self.verdicts[1] += 1;
                batch
                    .iter()
                    .for_each(|&i| self.entries[i].record(member, answer.during.clone()));
            }
        }
        Ok(())
    }

    /// Has a gabiond refund a hit of the two busiest keys of each rule, if one knows of any.
    pub(super) fn refund(&mut self, rules: &[usize]) -> Result<(), AnyError> {
        for &rule in rules {
            let entries = (0..self.entries.len()).filter(|&i| self.entries[i].rule == rule);
            for i in Vec::from_iter(entries.take(2)) {
                let entry = &self.entries[i];
                let is_able = |at| GABIONDS.contains(&at) && entry.informed[at] && entry.has_hits();
                if let Some(member) = self.choose_member(rule, std::array::from_fn(is_able)) {
                    (self.client).refund(member, &self.rules[rule], &self.entries[i].key)?;
                    self.entries[i].refund(member);
                }
            }
        }
        Ok(())
    }

    /// Sends requests to one informed member, if there is one.
    fn send(&mut self, entry: usize, count: usize) -> Result<(), AnyError> {
        match self.choose_member(self.entries[entry].rule, self.entries[entry].informed) {
            Some(member) => (0..count).try_for_each(|_| self.hit(entry, member)),
            None => Ok(()),
        }
    }

    fn hit(&mut self, entry: usize, member: usize) -> Result<(), AnyError> {
        let mut headers = String::new();
        let extra_bytes = self
            .random
            .below(TRACESTATE_MAX_BYTES - TRACESTATE_MIN_BYTES);
        if self.random.below(8) == 0 && self.sends_tracestate && GABIONDS.contains(&member) {
            let (id, state) = (
                extra_bytes + 1,
                "b".repeat(TRACESTATE_MIN_BYTES + extra_bytes),
            );
            // Envoy samples 2% at random, whatever `traceparent` says, unless a client forces it.
            headers = format!(
                "traceparent: 00-{id:032x}-{id:016x}-01\r\ntracestate: a={state}\r\n\
                 x-client-trace-id: {id}\r\n"
            );
        }
        let (rule, key) = (
            &self.rules[self.entries[entry].rule],
            &self.entries[entry].key,
        );
        let answer = self.client.hit(member, rule, key, &headers)?;
        let result = self.judge(entry, member, answer);
        result.map_err(|error| match headers.len() {
            0 => error,
            bytes => format!("with {bytes} bytes of trace headers: {error}").into(),
        })
    }

    fn judge(&mut self, index: usize, member: usize, answer: Answer) -> Result<(), AnyError> {
        let rule = &self.rules[self.entries[index].rule];
        let entry = &mut self.entries[index];
        let (step, name) = (self.steps.len(), MEMBERS[member]);
        self.requests
            .push((index, format!("step {step}: {name}: {answer:?}")));
        if let Err(error) = entry.compare_answer(member, rule, &answer) {
            return Err(self.with_history(index, &error));
        }
        self.verdicts[usize::from(answer.admitted)] += 1;
        if !answer.admitted && rule.bans {
            entry.ban(member);
        }
        if answer.admitted && rule.present {
            entry.record(member, answer.during);
        }
        Ok(())
    }

    /// Prints the requests for an entry's key, and returns `error`.
    pub(super) fn with_history(&self, entry: usize, error: &str) -> AnyError {
        println!(
            "--- requests for the key that differs, at {}",
            self.client.clock.now_ns()
        );
        let requests = self.requests.iter().filter(|(index, _)| *index == entry);
        requests.for_each(|(_, line)| println!("{line}"));
        error.into()
    }
}
