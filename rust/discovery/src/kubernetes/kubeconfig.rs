//! Connects to an API server from outside its cluster, using kubeconfig files.
//!
//! The kubeconfig parser and its authentication plugins are larger than the rest of discovery. They
//! are reached only through a function pointer, so the linker drops them from programs that never
//! call `Environment::with_kubeconfig`.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};

use super::connection::{Connection, access};
use crate::error::{DiscoveryError, root_cause};
use crate::limits::KUBE_CONNECT_MS;

/// Builds a client from these files, merged into one configuration.
pub(super) type Connect =
    fn(Vec<PathBuf>) -> BoxFuture<'static, Result<Connection, DiscoveryError>>;

pub(super) fn connect(
    paths: Vec<PathBuf>,
) -> BoxFuture<'static, Result<Connection, DiscoveryError>> {
    from_files(paths).boxed()
}

async fn from_files(paths: Vec<PathBuf>) -> Result<Connection, DiscoveryError> {
    let mut all = Kubeconfig::default();
    for path in &paths {
        let bad = |error| {
            access(format!(
                "kubeconfig {}: {}",
                path.display(),
                root_cause(&error)
            ))
        };
        let read = Kubeconfig::read_from(path).map_err(bad)?;
        all = all.merge(read).map_err(bad)?;
    }
    let config = Config::from_custom_kubeconfig(all, &KubeConfigOptions::default()).await;
    let mut config = config.map_err(|error| {
        let paths: Vec<String> = paths.iter().map(|p| p.display().to_string()).collect();
        access(format!(
            "kubeconfig {}: {}",
            paths.join(", "),
            root_cause(&error)
        ))
    })?;
    config.connect_timeout = Some(Duration::from_millis(KUBE_CONNECT_MS));
    // The watch does its own retries, which honour Retry-After and are counted.
    config.default_retry = false;
    let namespace = config.default_namespace.clone();
    let server = config.cluster_url.to_string();
    let client = Client::try_from(config).map_err(|error| {
        let why = root_cause(&error);
        access(format!("no connection to {server} can be set up: {why}"))
    })?;
    Ok(Connection {
        client,
        namespace,
        server,
    })
}
