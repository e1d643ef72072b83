//! Keeps nginx busy while it is reloaded, and checks that each of those requests counts once.
//!
//! The requests have rules and a server of their own, so the ideal limiter need not know them.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use gabion_envoy_e2e::doors::wire;

use super::{Finding, about};
use crate::drawn::fleet::files::{LOAD_BUCKET, LOAD_LIMIT, LOAD_WINDOW};
use crate::drawn::reports::Reports;
use crate::drawn::scenario::Member;

/// The requests of one user.
pub(super) struct Load {
    user: String,
    served: u64,
}

impl Load {
    /// Sends one request after another for as long as `operation` runs.
    pub(super) fn during(
        address: SocketAddr,
        user: String,
        operation: impl FnOnce() -> Result<(), Finding>,
    ) -> Result<Load, Finding> {
        let is_over = AtomicBool::new(false);
        let send = || {
            let mut served = 0;
            while served < LOAD_LIMIT && !is_over.load(Ordering::Relaxed) {
                let answer = wire::ask(address, "GET /", &[("x-user", &user)]);
                match answer.map_err(|error| error.to_string())?.status {
                    200 => served += 1,
                    status => return Err(format!("request {served} of {user} gets {status}")),
                }
            }
            Ok(served)
        };
        let served = std::thread::scope(|scope| {
            let client = scope.spawn(send);
            let result = operation();
            is_over.store(true, Ordering::Relaxed);
            result?;
            client.join().unwrap().map_err(about("load"))
        })?;
        Ok(Load { user, served })
    }

    /// nginx and each gabiond count exactly the served requests. After a change of a bucket's rate,
    /// a peer may lack up to 1% of the burst. spec: bkt-6, slt-14
    pub(super) fn check(&self, reports: &Reports) -> Result<(), Finding> {
        let Load { user, served } = self;
        let members = reports.ideal.members.iter().copied();
        for member in members.filter(|member| member.is_gabiond() || *member == Member::Nginx) {
            for rule in [LOAD_WINDOW, LOAD_BUCKET] {
                let page = reports.get(member, &format!("/usage?rule={rule}&entry=user={user}"))?;
                let used = page["usage"][0]["used"].as_u64().unwrap_or(0);
                let least = match rule == LOAD_BUCKET && member.is_gabiond() {
                    true => served.saturating_sub(LOAD_LIMIT / 100),
                    false => *served,
                };
                if !(least..=*served).contains(&used) {
                    let text = format!("{member:?} counts {used} of {served} under {rule}");
                    return Err(about("load")(text));
                }
            }
        }
        Ok(())
    }
}
