//! Limits are exact only while their owners answer, and a busy machine can stall one. spec: exa-12

use std::panic::{catch_unwind, resume_unwind, AssertUnwindSafe};

use gabion_testkit::wait::{poll, PATIENCE};

use crate::server::Nginx;

const RETRIES: usize = 3;
const EVENTS: [&str; 2] = ["exact_peer_timeout", "lease_lost"];

/// Runs `test` on a new cluster. A failed test is repeated only if a member has logged a stall.
pub(crate) fn retry<C>(start: impl Fn() -> C, members: fn(&C) -> &[Nginx], test: impl Fn(&C)) {
    for _ in 0..RETRIES {
        let cluster = start();
        let Err(failure) = catch_unwind(AssertUnwindSafe(|| test(&cluster))) else {
            return;
        };
        let events = || members(&cluster).iter().flat_map(Nginx::events);
        if poll(PATIENCE, || events().find(|e| EVENTS.contains(&e.as_str()))).is_none() {
            resume_unwind(failure);
        }
    }
    test(&start());
}
