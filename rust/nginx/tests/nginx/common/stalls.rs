//! Limits are exact only while their owners answer, and a busy machine can stall one. spec: exa-12

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use gabion_testkit::retry_after_stall;
use gabion_testkit::wait::{PATIENCE, poll};

use crate::common::server::Nginx;

const EVENTS: [&str; 2] = ["exact_peer_timeout", "lease_lost"];

/// Runs `test` on a new cluster. A failed test is repeated only if a member has logged a stall.
pub(crate) fn retry<C>(start: impl Fn() -> C, members: fn(&C) -> &[Nginx], test: impl Fn(&C)) {
    retry_after_stall(|| {
        let cluster = start();
        let Err(failure) = catch_unwind(AssertUnwindSafe(|| test(&cluster))) else {
            return Ok(());
        };
        let events = || members(&cluster).iter().flat_map(Nginx::events);
        match poll(PATIENCE, || events().find(|e| EVENTS.contains(&e.as_str()))) {
            Some(event) => Err(format!("a member logged {event}")),
            None => resume_unwind(failure),
        }
    });
}
