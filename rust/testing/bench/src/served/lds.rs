//! An Envoy whose one listener comes from a file, so that it can be updated.

use std::net::SocketAddr;

use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::envoy_config as config;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::retry;
use gabion_testkit::{RunDir, http};
use serde_json::{Value, json};

use crate::BenchError;

const FILE: &str = "lds.json";

/// Replaces a file by renaming, which is what Envoy watches for.
pub(super) fn put(dir: &RunDir, name: &str, text: &str) -> Result<(), BenchError> {
    let part = dir.path().join("part");
    std::fs::write(&part, text)?;
    Ok(std::fs::rename(part, dir.path().join(name))?)
}

/// Sets the listener of the Envoy in `dir`.
pub(super) fn write(dir: &RunDir, listener: Value) -> Result<(), BenchError> {
    let resources = [config::typed("config.listener.v3.Listener", listener)];
    put(dir, FILE, &json!({"resources": resources}).to_string())
}

/// Starts Envoy with one worker, on the listener that has been written.
pub(super) async fn start(
    dir: &RunDir,
    upstream: &Upstream,
    drain_s: u64,
) -> Result<Envoy, BenchError> {
    let clusters = [config::cluster("upstream", upstream.address(), false)];
    let mut bootstrap = config::bootstrap(&[], &clusters);
    let source = json!({"path": dir.path().join(FILE)});
    bootstrap["dynamic_resources"] = json!({"lds_config": {"path_config_source": source}});
    put(dir, "envoy.json", &bootstrap.to_string())?;
    let mut command = envoy::command(&envoy::find()?, &dir.path().join("envoy.json"));
    command.args(["--concurrency", "1", "--disable-hot-restart"]);
    command.args(["--drain-time-s", &drain_s.to_string()]);
    Ok(envoy::launch(command, dir.path()).await?)
}

/// Waits until Envoy has accepted this many updates since its start.
pub(super) async fn wait_for_updates(admin: SocketAddr, updates: u64) -> Result<(), BenchError> {
    let line = format!("lds.update_success: {}", updates + 1);
    retry(|| async {
        let page = http::get(admin, "/stats?filter=lds", &[]).await?.body;
        if page.lines().any(|each| each.ends_with(&line)) {
            return Ok(());
        }
        Err(BenchError::Void(format!("Envoy does not report `{line}`")))
    })
    .await
}
