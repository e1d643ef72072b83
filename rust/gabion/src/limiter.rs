//! The embeddable rate limiter.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_admit::headers::RuleText;
use gabion_driver::{ClusterClock, DriverHandle, StateStatus};
use gabion_rule::policy::FlagSpec;
use gabion_rule::{FlagIdx, Key, KeyHasher, Matching, RuleIdx, RuleTable, Share};
use gabion_table::{RawMem, Table};
use smallvec::SmallVec;

use crate::control::{Registry, Switches};
use crate::instance::State;
use crate::pipeline::{Batch, Check, Descriptor, Entry, Matched, Rules, Store};
use crate::stats::{Cause, Counter, RuleCounts, RuleStats, Tally};

mod builder;
mod decision;
mod observe;

pub use builder::{Builder, Error};
pub use decision::Decision;

const WARN_EVERY_S: u64 = 10;

/// A rate limiter, alone or as a member of a cluster. Clones share their counters.
///
/// A check takes no lock and never waits for the network, so it is safe to call from async code.
/// What cannot be counted is allowed, and logged through `tracing`.
#[derive(Clone)]
pub struct Limiter(Arc<Inner>);

struct Inner {
    rules: RuleTable,
    domain: String,
    flags: Vec<FlagSpec>,
    texts: Box<[RuleText]>,
    hasher: KeyHasher,
    counters: Arc<Table<RawMem>>,
    clock: Arc<ClusterClock>,
    registry: Arc<Registry>,
    switches: Arc<Switches>,
    stats: Box<[RuleStats]>,
    tally: Arc<Tally>,
    driver: Option<DriverHandle>,
    /// There is no cluster; a driver only keeps the state file.
    standalone: bool,
    state_file: Option<StateStatus>,
    stopped: AtomicBool,
    unmatched_logged: AtomicBool,
    started: Instant,
    /// The uptime in seconds at which each cause, then evictions, may be logged again.
    next_warning: [AtomicU64; Cause::ALL.len() + 1],
    evictions_logged: AtomicU64,
}

impl Limiter {
    /// A local limiter that allows each key `rate`, such as `100r/m`, in fixed windows.
    ///
    /// # Errors
    /// The rate is not valid.
    pub fn per_key(rate: &str) -> Result<Limiter, Error> {
        Builder::per_key(rate).build()
    }

    /// Configures a limiter for a YAML policy, in the format that nginx and gabiond read.
    pub fn builder(policy: impl Into<String>) -> Builder {
        Builder::new("policy".into(), policy.into())
    }

    /// Charges one hit to `key`. Short for `check(&[("key", key)])`.
    pub fn check_key(&self, key: impl AsRef<[u8]>) -> Decision<'_> {
        self.check(&[("key", key)])
    }

    /// Charges one hit to every rule that applies, or to none if one of them denies.
    ///
    /// A `match: request` rule picks the attributes that it needs. Any other rule applies only if
    /// the attributes are exactly its descriptor's keys.
    pub fn check(&self, attributes: &[(&str, impl AsRef<[u8]>)]) -> Decision<'_> {
        self.check_n(attributes, 1)
    }

    /// As [`Limiter::check`], for a request that costs `hits`. A cost of 0 only reads.
    pub fn check_n(&self, attributes: &[(&str, impl AsRef<[u8]>)], hits: u64) -> Decision<'_> {
        self.decide(&entries(attributes), attributes.len(), hits)
    }

    /// Charges the rules with `charge: {after: response}` for an allowed request.
    pub fn charge_response(&self, attributes: &[(&str, impl AsRef<[u8]>)], status: u16) {
        let status = status.to_string();
        let mut all = entries(attributes);
        all.insert(0, (b"status", status.as_bytes()));
        let _ = Request {
            limiter: &self.0,
            all: &all,
            descriptor: None,
        }
        .run(1);
    }

    /// Rules that match whole descriptors see only the first `own` entries.
    #[inline]
    pub(crate) fn decide(&self, all: &[Entry<'_>], own: usize, hits: u64) -> Decision<'_> {
        let descriptor = Some(Descriptor(&all[..own]));
        let (decision, matched) = Request {
            limiter: &self.0,
            all,
            descriptor,
        }
        .run(hits);
        self.0.tally.requests(!decision.is_allowed()).add(1);
        if matched.untrusted_peer.is_some() {
            self.0.fail_open(Cause::UntrustedForwarded);
        }
        if matched.too_many_entries {
            self.0.fail_open(Cause::TooManyEntries);
        } else if !matched.any {
            self.0.unmatched(&all[..own]);
        }
        decision
    }

    /// This member's decisions under the rule called `name`.
    pub fn counts(&self, name: &str) -> Option<RuleCounts> {
        let rule = self.0.rules.by_name(&self.0.domain, name)?;
        Some(self.0.stats[usize::from(rule)].counts())
    }

    /// Whether it has its peers' counts, or has stopped waiting for them, and has not been shut
    /// down. For readiness probes.
    pub fn is_ready(&self) -> bool {
        self.0.state() == State::Ready
    }

    /// The address of the gossip socket, once it is bound.
    pub fn gossip_addr(&self) -> Option<SocketAddr> {
        self.0.driver.as_ref()?.local_addr()
    }

    /// Hands its counts to its peers and leaves the cluster. Blocks for up to `timeout`, then for
    /// the state file's last save, and returns whether it left in time. Later checks count locally.
    pub fn shutdown(&self, timeout: Duration) -> bool {
        self.0.shutdown(timeout)
    }
}

impl fmt::Debug for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limiter")
            .field("domain", &self.0.domain)
            .finish_non_exhaustive()
    }
}

pub(crate) fn entries<'a>(attributes: &'a [(&str, impl AsRef<[u8]>)]) -> SmallVec<[Entry<'a>; 32]> {
    attributes
        .iter()
        .map(|(key, value)| (key.as_bytes(), value.as_ref()))
        .collect()
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.state_file.is_some() {
            self.shutdown(Duration::from_secs(1));
        }
    }
}

impl Inner {
    fn gossip(&self) -> Option<&DriverHandle> {
        self.driver.as_ref().filter(|_| !self.standalone)
    }

    fn state(&self) -> State {
        match self.gossip() {
            _ if self.stopped.load(Ordering::Relaxed) => State::Draining,
            Some(driver) if !driver.is_caught_up() => State::Starting,
            _ => State::Ready,
        }
    }

    fn shutdown(&self, timeout: Duration) -> bool {
        self.stopped.store(true, Ordering::Relaxed);
        self.driver.as_ref().is_none_or(|driver| {
            let left = driver.shutdown(timeout);
            driver.wait_until_saved();
            left
        })
    }

    /// Logs the first check that meets no rule, since a misspelt attribute switches limits off.
    fn unmatched(&self, attributes: &[Entry<'_>]) {
        self.tally.unmatched.add(1);
        if !self.unmatched_logged.load(Ordering::Relaxed) {
            self.unmatched_logged.store(true, Ordering::Relaxed);
            let keys = Vec::from_iter(attributes.iter().map(|a| String::from_utf8_lossy(a.0)));
            tracing::warn!(?keys, "a check matched no rule and was allowed");
        }
    }

    #[cold]
    fn fail_open(&self, cause: Cause) {
        self.tally.cause(cause, 1);
        if self.may_warn(cause as usize) {
            let total = self.tally.of_cause(cause);
            tracing::warn!(
                cause = cause.name(),
                total,
                "a request was not fully counted"
            );
        }
    }

    fn log_evictions(&self) {
        let total = self.counters.evicted_rows();
        if total != self.evictions_logged.load(Ordering::Relaxed) && self.may_warn(Cause::ALL.len())
        {
            self.evictions_logged.store(total, Ordering::Relaxed);
            tracing::warn!(total, "the counter table is full: live keys were evicted");
        }
    }

    fn may_warn(&self, kind: usize) -> bool {
        let now = self.started.elapsed().as_secs();
        let postpone = |due| (now >= due).then_some(now + WARN_EVERY_S);
        self.next_warning[kind]
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, postpone)
            .is_ok()
    }
}

impl Rules for Inner {
    fn table(&self) -> &RuleTable {
        &self.rules
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    fn generation(&self, rule: RuleIdx) -> u32 {
        self.switches.era(rule.into())
    }

    fn flag(&self, flag: FlagIdx) -> Option<Share> {
        self.switches.flag(flag)
    }
}

struct Request<'l, 'r> {
    limiter: &'l Inner,
    /// What `match: request` rules see.
    all: &'r [Entry<'r>],
    /// What other rules see; they are not evaluated after the response.
    descriptor: Option<Descriptor<'r>>,
}

impl<'l> Request<'l, '_> {
    // Inline, so that the nginx module does not share table code with this size-optimised crate.
    #[inline]
    fn run(&self, hits: u64) -> (Decision<'l>, Matched) {
        let (limiter, mut batch) = (self.limiter, Batch::default());
        let stats = |rule: RuleIdx| &limiter.stats[usize::from(rule)];
        let skipped = |_, rule, why| {
            if let Some(counter) = Counter::of_skipped(why).filter(|_| self.descriptor.is_some()) {
                stats(rule).add(counter, 1);
            }
        };
        let matched = batch.select(limiter, skipped, |selector| {
            selector.cost.hits = hits;
            selector.request(
                limiter.domain.as_bytes(),
                self.descriptor,
                Descriptor(self.all),
            )
        });
        let summary = batch.decide(self, limiter.clock.now_ns(), |finding, denied| {
            finding.count(denied, |counter, n| {
                stats(finding.check.rule).add(counter, n)
            });
            if let Some(why) = finding.charge.fail_open {
                limiter.fail_open(why.into());
            }
        });
        limiter.log_evictions();
        (Decision::new(limiter, &summary), matched)
    }
}

impl Store for Request<'_, '_> {
    type Mem = RawMem;

    fn counters(&self, _zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.limiter.counters)
    }

    fn legacy_key(&self, check: &Check) -> Option<Key> {
        let descriptor = match self.limiter.rules.rule(check.rule)?.matching {
            Matching::Request => Descriptor(self.all),
            _ => self.descriptor?,
        };
        descriptor.legacy_key(self.limiter, check.rule)
    }
}
