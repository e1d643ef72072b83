//! Sends seeded requests through a load balancer and records answers and bounds for the oracle.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gabion_loader::mix::SplitMix64;
use gabion_oracle::{BoundReport, Charge, History, Request, Rule, Summary};
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockWriteGuard};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Limit;
use crate::LabError;
use crate::client::Client;
use crate::lab::Lab;

/// A phase outlasts the sliding windows, and exhausts a limit however slow the host is.
const PHASE: Duration = Duration::from_secs(6);
const PHASE_REQUESTS: usize = 600;
const PAUSE: Duration = Duration::from_millis(5);
const SCRAPE: Duration = Duration::from_millis(250);
/// New nginx workers read relayed hits every 250 ms. The rest allows for a busy host.
const RELAY: Duration = Duration::from_millis(500);
const KEYS: u64 = 200;
/// Arrivals after which each client moves to the next member.
const MOVE_EVERY: u64 = 300;
/// Members share the host's clock, and leave an offset from it of up to 20 ms uncorrected.
const CLOCK_ERROR_NS: u64 = 20_000_000;

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn unix_ns() -> u64 {
    nanos(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default(),
    )
}

pub(super) struct Traffic {
    /// A request holds its member's read lock; the write lock takes the member out of service.
    clients: Vec<Arc<RwLock<Client>>>,
    names: Vec<&'static str>,
    replication: Duration,
    history: RefCell<History>,
}

impl Traffic {
    pub(super) fn new(lab: &Lab, limits: &[Limit], replication: Duration) -> Traffic {
        Traffic {
            clients: lab
                .members
                .iter()
                .map(|member| Arc::new(RwLock::new(member.client())))
                .collect(),
            names: limits.iter().map(|limit| limit.name).collect(),
            replication,
            history: RefCell::new(History {
                rules: limits.iter().map(|limit| Rule::new(limit.policy)).collect(),
                report_delay_ns: nanos(replication),
                ..History::default()
            }),
        }
    }

    /// Waits for one phase of traffic.
    pub(super) async fn phase(&self) {
        let answered = || self.history.borrow().requests.len();
        let target = answered() + PHASE_REQUESTS;
        sleep(PHASE).await;
        while answered() < target {
            sleep(SCRAPE).await;
        }
    }

    /// Waits for a member's requests to end, and sends it no more until the guard is dropped.
    pub(super) async fn drain(&self, member: usize) -> RwLockWriteGuard<'_, Client> {
        self.clients[member].write().await
    }

    /// Records that members adopted `limits` during a period.
    pub(super) fn changed(&self, during: Range<u64>, limits: &[Limit]) {
        for (rule, limit) in self.history.borrow_mut().rules.iter_mut().zip(limits) {
            rule.change(during.clone(), limit.policy);
        }
    }

    /// Records that an nginx may have admitted its hits since `from_ns` in a replaced zone. Such a
    /// hit counts from the time when a new worker reads it. spec: slt-14
    pub(super) fn relayed(&self, member: usize, from_ns: u64) {
        let requests = &mut self.history.borrow_mut().requests;
        let affected = |r: &&mut Request| r.member == member && r.answered_ns >= from_ns;
        for request in requests.iter_mut().filter(affected) {
            if request.admitted {
                request.answered_ns += nanos(RELAY);
            }
            for charge in &mut request.charges {
                charge.replicated_ns = u64::MAX;
            }
        }
    }

    /// Sends requests until `work` ends, then checks the answers.
    pub(super) async fn run_during(
        &self,
        seed: u64,
        work: impl Future<Output = Result<(), LabError>>,
    ) -> Result<Summary, LabError> {
        let (sending, scraping) = (Cell::new(true), Cell::new(true));
        let control = async {
            work.await?;
            sending.set(false);
            sleep(self.replication).await;
            scraping.set(false);
            Ok(())
        };
        tokio::try_join!(control, self.send(seed, &sending), self.scrape(&scraping))?;
        Ok(self.history.take().check())
    }

    /// The members in service, starting the rotation at `first`.
    fn serving(
        &self,
        first: u64,
    ) -> impl Iterator<Item = (usize, OwnedRwLockReadGuard<Client>)> + '_ {
        let count = self.clients.len();
        let all = self.clients.iter().enumerate().cycle();
        let rotated = all
            .skip(usize::try_from(first).unwrap_or(0) % count)
            .take(count);
        rotated.filter_map(|(i, client)| Some((i, Arc::clone(client).try_read_owned().ok()?)))
    }

    /// Half of the arrivals are one hot key at every member at once; the rest are moving clients.
    async fn send(&self, seed: u64, running: &Cell<bool>) -> Result<(), LabError> {
        let mut rng = SplitMix64::new(seed);
        for arrival in (0..).take_while(|_| running.get()) {
            let key = rng.below(2) * rng.below(KEYS);
            let mut rules: Vec<usize> = (0..=rng.below(2))
                .map(|_| usize::try_from(rng.below(self.names.len() as u64)).unwrap_or(0))
                .collect();
            rules.dedup();
            let copies = if key == 0 { self.clients.len() } else { 1 };
            let targets = self.serving(key + arrival / MOVE_EVERY).take(copies);
            let key = u32::try_from(key).map_err(LabError::odd)?;
            let calls: JoinSet<_> = targets
                .map(|target| self.call(target, rules.clone(), key))
                .collect();
            for request in calls.join_all().await {
                self.history.borrow_mut().requests.push(request?);
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    fn call(
        &self,
        (member, client): (usize, OwnedRwLockReadGuard<Client>),
        rules: Vec<usize>,
        key: u32,
    ) -> impl Future<Output = Result<Request, LabError>> + use<> {
        let names: Vec<_> = rules.iter().map(|rule| self.names[*rule]).collect();
        let replication_ns = nanos(self.replication);
        async move {
            let sent_ns = unix_ns();
            let (admitted, remaining) = client.hit(&names, &key.to_string()).await?;
            let answered_ns = unix_ns();
            let charges = rules
                .into_iter()
                .zip(remaining)
                .map(|(rule, remaining)| Charge {
                    rule,
                    key,
                    hits: 1,
                    remaining: Some(remaining),
                    replicated_ns: answered_ns + replication_ns,
                });
            Ok(Request {
                member,
                sent_ns,
                answered_ns,
                clock_error_ns: CLOCK_ERROR_NS,
                admitted,
                charges: charges.collect(),
            })
        }
    }

    async fn scrape(&self, running: &Cell<bool>) -> Result<(), LabError> {
        while running.get() {
            for (member, client) in self.serving(0) {
                let reports = client
                    .bounds()
                    .await?
                    .into_iter()
                    .filter_map(|(name, hits)| {
                        let rule = self.names.iter().position(|known| *known == name)?;
                        Some(BoundReport {
                            member,
                            rule,
                            at_ns: unix_ns(),
                            hits,
                        })
                    });
                self.history.borrow_mut().bounds.extend(reports);
            }
            sleep(SCRAPE).await;
        }
        Ok(())
    }
}
