//! Starts the reference service's debug port, Prometheus port and statsd client.
//!
//! A gabiond that replaces envoyproxy/ratelimit offers these under that service's variables and
//! names, so that existing dashboards keep working. They are separate from the admin port.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, Uri, header};
use tokio::task::{JoinHandle, spawn_blocking};

use super::TARGET;
use super::stats::{Stats, Totals};
use crate::member::Member;
use crate::net::{Bounds, Gate};
use crate::{config, limits};

/// The longest wait for the last statsd flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const INDEX: &str = "/rlconfig: the active limits\n/stats: the statistics\n";

/// The running exporters.
#[derive(Default)]
pub(crate) struct Exporters {
    statsd: Option<StatsdTask>,
}

struct StatsdTask {
    /// Dropping it makes the task flush and end.
    stop: mpsc::Sender<()>,
    task: JoinHandle<()>,
}

impl Exporters {
    /// Does nothing unless the process runs on the reference service's environment.
    pub(crate) fn start(member: &Arc<Member>) -> Self {
        let Some(process) = member.service().process() else {
            return Self::default();
        };
        // Notices are logged at the info level, which that service's default level hides. They are
        // then repeated as warnings, so that the operator still sees them.
        if !tracing::enabled!(tracing::Level::INFO) {
            for note in &process.notes {
                tracing::warn!(target: TARGET, event = "config_notice", "{note}");
            }
            for notice in member
                .notices()
                .iter()
                .filter(|n| !process.notes.contains(n) && !n.starts_with(config::WARNING))
            {
                tracing::warn!(event = "config_notice", "{notice}");
            }
        }
        let stats = process.stats.as_ref();
        if let Some(address) = process.debug {
            serve(
                "DEBUG_PORT",
                process.dual_stack(address),
                member,
                move |member, path| debug_page(member, stats, path),
            );
        }
        let Some(stats) = stats else {
            return Self::default();
        };
        if let Some(prometheus) = &process.prometheus {
            serve(
                "PROMETHEUS_ADDR",
                process.dual_stack(prometheus.address),
                member,
                move |member, path| {
                    (path == prometheus.path).then(|| prometheus.page(stats, totals(stats, member)))
                },
            );
        }
        let Some(statsd) = &process.statsd else {
            return Self::default();
        };
        let (stop, stopped) = mpsc::channel();
        let member = Arc::clone(member);
        let task = spawn_blocking(move || statsd.run(stats, || totals(stats, &member), &stopped));
        Self {
            statsd: Some(StatsdTask { stop, task }),
        }
    }

    /// Sends the counts that statsd has not had yet.
    pub(crate) async fn finish(self) {
        if let Some(StatsdTask { stop, task }) = self.statsd {
            drop(stop);
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, task).await;
        }
    }
}

/// The debug port's page at `path`; `None` if there is no such page.
fn debug_page(member: &Member, stats: Option<&Stats>, path: &str) -> Option<String> {
    match path {
        "/" => Some(INDEX.to_owned()),
        "/rlconfig" => {
            let policy = member.limiter().policy();
            let formatter = &member.limiter().samples().formatter;
            let responder = policy.responder();
            let dump = responder
                .reference
                .as_ref()
                .map(|reference| reference.dump(responder.active(), formatter));
            Some(dump.unwrap_or_default())
        }
        "/stats" => {
            let counters = stats.into_iter().flat_map(|stats| totals(stats, member));
            let lines = counters.map(|(name, count)| format!("{name}: {count}\n"));
            Some(lines.collect())
        }
        _ => None,
    }
}

fn totals(stats: &Stats, member: &Member) -> Totals {
    stats.counters(member.limiter().tally(), &member.reloads())
}

/// Serves text pages. As in the reference service, a port that is taken does not stop the process.
fn serve(
    variable: &str,
    address: SocketAddr,
    member: &Arc<Member>,
    page: impl Fn(&Member, &str) -> Option<String> + Copy + Send + Sync + 'static,
) {
    let bounds = Bounds {
        connections: limits::ADMIN_CONNECTIONS,
        idle: Some(limits::ADMIN_IDLE),
        ..Bounds::from(&config::Server::default())
    };
    let member = Arc::clone(member);
    let router = Router::new().fallback(move |uri: Uri| async move {
        let page = spawn_blocking(move || page(&member, uri.path())).await;
        let page = page.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
        let headers = [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )];
        page.map(|page| (headers, page))
            .ok_or(StatusCode::NOT_FOUND)
    });
    match Gate::bind(&address.into(), bounds, None) {
        Ok(gate) => {
            tracing::info!(
                event = "monitoring_started",
                "{variable} serves: {}",
                gate.bound()
            );
            tokio::spawn(async move { axum::serve(gate, router).await });
        }
        Err(error) => {
            tracing::error!(
                event = "monitoring_bind_failed",
                variable,
                %address,
                %error,
                "a monitoring port is not served"
            );
        }
    }
}
