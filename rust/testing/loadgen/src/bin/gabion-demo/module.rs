//! The demo's Envoy that has the module, and so is a member itself.

use std::net::SocketAddr;
use std::path::Path;

use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster, listener, module_filter, route};
use gabion_testkit::member::module_text;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::{http, port};
use serde_json::{Value, json};

use crate::AnyError;
use crate::cluster::MEMBERS;

const BINDINGS: &str = "
bind: {route: off, probe: off, login_fast: off, login_exact: off,
       client: off, searcher: off, account: off}";

pub(crate) struct Module {
    pub(crate) envoy: Envoy,
    /// Gabion's admin API.
    pub(crate) admin: SocketAddr,
    pub(crate) upstream: Upstream,
}

impl Module {
    pub(crate) async fn start(
        dir: &Path,
        gossip: &[SocketAddr],
        rules: &str,
    ) -> Result<Self, AnyError> {
        let (dir, admin, upstream) = (
            dir.join("module"),
            port::reserve()?,
            Upstream::start().await?,
        );
        let member = module_text(rules, admin, MEMBERS - 1, gossip);
        let routes = [
            route("/api/", "bind: {route: {value: api}}"),
            route("/login_fast", "bind: {login_fast: {value: ann}}"),
            route("/login_exact", "bind: {login_exact: {value: ann}}"),
            route("/shop", "bind: {client: {header: x-client}}"),
            route("/search", "bind: {searcher: {header: x-client}}"),
        ];
        let listener = listener(
            ANY_PORT,
            &[module_filter(&(member + BINDINGS))],
            &routes,
            json!({}),
        );
        let config = bootstrap(
            &[listener],
            &[cluster("upstream", upstream.address(), false)],
        );
        std::fs::create_dir(&dir)?;
        let envoy = envoy::start_text(&envoy::find()?, &dir, &format!("{config:#}"), &[]).await?;
        Ok(Module {
            envoy,
            admin,
            upstream,
        })
    }

    pub(crate) async fn snapshot(&self) -> Result<Value, AnyError> {
        Ok(http::get_json(self.admin, "/snapshot").await?)
    }

    pub(crate) async fn gossip_bytes(&self) -> Result<u64, AnyError> {
        let sent = self.snapshot().await?["gossip"]["driver_counters"]["sent_bytes"].as_u64();
        Ok(sent.ok_or("the module reports no gossip")?)
    }
}
