//! Keeps the grants of waiters whose relayed hits the leader cannot count yet, because a reload is
//! under way. Otherwise their quota would seem unused, and their queue would empty. spec: que-8

use std::collections::HashMap;
use std::future::Future as _;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use gabion::exact::{Claim, Ending};
use tokio::time::{sleep, Instant, Sleep};

use super::Collect;
use crate::limits::{EXACT_RETRY_MS, EXACT_UNSETTLED_MS};

#[derive(Default)]
pub(super) struct Unsettled {
    /// The endings that are held back, by ticket.
    endings: HashMap<u64, Vec<(Claim, Ending)>>,
    /// Since when hits could not be counted.
    since: Option<Instant>,
    retry: Option<Pin<Box<Sleep>>>,
}

impl Unsettled {
    /// Counts the relayed hits, and returns whether a grant that they were for may end.
    pub(super) fn collect(&mut self, Collect(collect): &Collect) -> bool {
        if collect() {
            self.since = None;
            return true;
        }
        let since = self.since.get_or_insert_with(Instant::now);
        since.elapsed() > Duration::from_millis(EXACT_UNSETTLED_MS)
    }

    /// Holds back the endings of a request from now on.
    pub(super) fn add(&mut self, ticket: u64) {
        self.endings.entry(ticket).or_default();
    }

    /// Takes an ending, and returns true, if its request has been added.
    pub(super) fn holds_back(&mut self, ticket: u64, claim: Claim, how: Ending) -> bool {
        let Some(endings) = self.endings.get_mut(&ticket) else {
            return false;
        };
        endings.push((claim, how));
        true
    }

    /// The endings that are due now. Has the task woken while there are others.
    pub(super) fn poll(
        &mut self,
        collect: &Collect,
        cx: &mut Context<'_>,
    ) -> HashMap<u64, Vec<(Claim, Ending)>> {
        while !self.endings.is_empty() {
            let pause = Duration::from_millis(EXACT_RETRY_MS);
            let retry = self.retry.get_or_insert_with(|| Box::pin(sleep(pause)));
            if retry.as_mut().poll(cx).is_pending() {
                break;
            }
            self.retry = None;
            if self.collect(collect) {
                return std::mem::take(&mut self.endings);
            }
        }
        HashMap::new()
    }
}
