//! Reports the member's state to gRPC health checks and systemd, in step with `/readyz`.

use std::convert::Infallible;
use std::time::Duration;

use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::member::Member;
use crate::protocol::SERVICE_NAME;
use crate::systemd;
use gabion_admin::instance::State;

/// The whole server, the service, and the name that envoyproxy/ratelimit uses.
const HEALTH_NAMES: [&str; 3] = ["", SERVICE_NAME, "ratelimit"];

pub(super) struct Readiness<'m> {
    member: &'m Member,
    health: HealthReporter,
    reported: Option<State>,
}

impl<'m> Readiness<'m> {
    pub(super) fn new(member: &'m Member, health: HealthReporter) -> Self {
        Self {
            member,
            health,
            reported: None,
        }
    }

    /// Reports the current state if it has changed.
    pub(super) async fn update(&mut self) {
        let state = self.member.state();
        if self.reported.replace(state) == Some(state) {
            return;
        }
        let status = match state {
            State::Ready => ServingStatus::Serving,
            State::Starting | State::Draining => ServingStatus::NotServing,
        };
        for name in HEALTH_NAMES {
            self.health.set_service_status(name, status).await;
        }
        match state {
            State::Starting => {}
            State::Ready => systemd::ready(),
            State::Draining => systemd::stopping(),
        }
    }

    /// Reports every change. A ready member reverts to starting when its first rules start gossip.
    pub(super) async fn follow(&mut self) -> Infallible {
        loop {
            // The state is polled. A starting member is polled most often, since callers are
            // waiting for it. A ready one without gossip can still revert, so it comes next.
            let pause_ms = match self.reported {
                Some(State::Ready) if self.member.has_gossip() => 1_000,
                Some(State::Ready) => 250,
                _ => 5,
            };
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            self.update().await;
        }
    }
}
