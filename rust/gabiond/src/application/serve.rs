//! Configures and runs the gabiond of an application.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gabion_driver::StateFile;
use gabion_support::state_directory;
use tokio::signal::unix::{SignalKind, signal};

use super::Application;
use crate::config::{Config, NO_RULES, Purpose, Variables};
use crate::limits::READY_WAIT;
use crate::member::Member;
use crate::reload::{Origin, Reloads};

/// How often gabiond looks for workers that have ended without leaving.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// An application's log has other things to say, and gets its denials from its own responses.
const LOG_LEVEL: &str = "warn";
/// A call takes a few microseconds, so these serve all the workers of a large host.
const THREADS: &str = "2";

impl Application {
    /// The `GABION_*` variables, with the defaults for an application.
    fn variables(&self) -> Variables {
        let mut variables = Variables::of_process();
        variables.purpose = Purpose::Serve;
        variables.declared = Some(Arc::default());
        let socket = format!("unix:{}", self.file("socket").display());
        variables.set("GABION_JSON_BIND", &socket);
        variables.set("GABION_SERVER_SOCKET_MODE", "0600");
        variables.set_default("GABION_ENVOY_BIND", "off");
        // Several applications can share a host, and `--member app:NAME` finds the port.
        variables.set_default("GABION_ADMIN_BIND", "127.0.0.1:0");
        variables.set_default("GABION_RUNTIME_WORKER_THREADS", THREADS);
        variables.set_default("GABION_LOG_DENIALS", "0");
        if variables.has("GABION_GOSSIP_BIND") && !variables.has("GABION_GOSSIP_CLUSTER_ID_HASH") {
            variables.set_default("GABION_GOSSIP_CLUSTER_ID", &self.name);
        }
        let state_file = StateFile::by_default(&state_directory::path(), "app", &self.name);
        variables.default_state_file = Some(state_file);
        variables
    }

    pub(crate) fn check(&self, policy: Option<&Path>) -> Result<(), String> {
        load(&self.variables(), policy)?.check_counter_secret()
    }

    /// Runs gabiond until no worker is left.
    pub(crate) fn serve(self) -> Result<(), String> {
        // Ctrl-C must reach only the workers, which may have requests to finish.
        let _ = rustix::process::setsid();
        let _running = self.lock("running").map_err(|error| self.failure(&error))?;
        let variables = self.variables();
        let application = self.clone();
        let last_policy = Mutex::new(None);
        let load = move || {
            // The policy stays in effect between the last old worker and the first new worker.
            let mut policy = last_policy.lock().unwrap_or_else(PoisonError::into_inner);
            *policy = application.policy().or(policy.take());
            load(&variables, policy.as_deref())
        };
        let mut origin = Origin::new(Vec::new(), Box::new(load));
        let config = origin.load()?;
        let filter = std::env::var("GABION_LOG").unwrap_or_else(|_| LOG_LEVEL.to_owned());
        crate::logging::start(&filter, config.log.format, false)?;
        let ports_file = self.file("ports");
        origin.application = Some(self);
        crate::server::run(config, origin, Some(&ports_file)).map_err(|error| error.to_string())
    }

    /// Lets workers in once the member is ready, and returns when none is left. A worker with
    /// another policy sends SIGUSR1, and waits to be let in again.
    pub(crate) async fn serve_workers(&self, member: &Member, reloads: &Reloads) -> io::Result<()> {
        let mut new_policies = signal(SignalKind::user_defined1())?;
        let mut policy = self.policy();
        loop {
            member.wait_until_ready(READY_WAIT).await;
            File::create(self.file("ready"))?;
            tokio::select! {
                ended = self.outlast_workers() => return ended,
                _ = new_policies.recv() => {}
                () = self.outlast_policy(policy.as_deref()) => {}
            }
            policy = self.policy();
            // A refusal is logged, and leaves the former policy in effect.
            let _ = reloads.ask_and_wait("a worker has another policy").await;
        }
    }

    /// Returns when the workers have another policy, as they do once a canary has stopped.
    async fn outlast_policy(&self, loaded: Option<&Path>) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            if self.policy().is_some_and(|policy| Some(&*policy) != loaded) {
                return;
            }
        }
    }

    async fn outlast_workers(&self) -> io::Result<()> {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            // Whoever holds the lock is joining or leaving. Without the directory, nobody can.
            let control = File::create(self.file("control"))?;
            if control.try_lock().is_ok() && self.workers().is_empty() {
                self.refuse_workers();
                return Ok(());
            }
        }
    }

    /// Makes a worker that joins from now on wait, for this gabiond or the next.
    pub(crate) fn refuse_workers(&self) {
        let _ = fs::remove_file(self.file("ready")); // another process may have removed it
    }
}

fn load(variables: &Variables, policy: Option<&Path>) -> Result<Config, String> {
    let files = Vec::from_iter(policy.map(Path::to_string_lossy));
    let text = serde_json::json!({"limits": [], "rules_file": files}).to_string();
    let config = Config::parse("the Limiter", &text, variables);
    let mut config = config.map_err(|error| error.to_string())?;
    config.has_private_socket = true;
    // The `OTEL_*` variables are meant for the application.
    config.never_traces = config.traces.is_none();
    if policy.is_none() {
        // The limits in the code are about to be declared.
        config.notices.retain(|notice| !notice.contains(NO_RULES));
    }
    Ok(config)
}
