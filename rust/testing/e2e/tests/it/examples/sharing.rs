//! Checks that two adapters share one count, by waiting for each to see the other's hits.

use std::net::SocketAddr;

use gabion_envoy_e2e::doors::{Answer, Doors, wire};
use gabion_testkit::wait::wait_for;
use serde_json::Value;

/// The admin API in an nginx, at [`NGINX_ADMIN`].
pub(crate) const ADMIN_LOCATION: &str = "location /gabion/ { gabion off; gabion_admin; }";
pub(crate) const NGINX_ADMIN: &str = "/gabion";

/// Adds [`ADMIN_LOCATION`] to an example's `nginx.conf`.
pub(crate) fn with_admin(config: &str) -> String {
    let status = "location = /gabion ";
    config.replace(status, &format!("{ADMIN_LOCATION}\n{status}"))
}

/// Where an adapter takes requests, and where it serves its admin API.
pub(crate) struct Adapter {
    pub(crate) listener: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) admin_path: &'static str,
}

impl Adapter {
    /// nginx, whose configuration went through [`with_admin`], and Envoy with gabiond.
    pub(crate) fn both(doors: &Doors) -> [Adapter; 2] {
        let nginx = Adapter {
            listener: doors.nginx,
            admin: doors.nginx,
            admin_path: NGINX_ADMIN,
        };
        let envoy = Adapter {
            listener: doors.envoy,
            admin: doors.admin,
            admin_path: "",
        };
        [nginx, envoy]
    }

    /// The least that any rule has left for the request that `query` describes. Charges nothing.
    pub(crate) fn remaining(&self, query: &str) -> usize {
        let line = format!("GET {}/explain?hits=0&{query}", self.admin_path);
        let body = wire::ask(self.admin, &line, &[]).unwrap().body;
        let explained: Value = serde_json::from_str(&body).expect(&body);
        let rules = explained["descriptors"][0]["rules"].as_array();
        let remaining = rules.expect(&body).iter().filter(|r| r["applies"] == true);
        let least = remaining.filter_map(|r| r["remaining"].as_u64()).min();
        least.expect(&body).try_into().unwrap()
    }
}

/// Checks that two adapters admit exactly `limit` requests between them. `send` makes the request
/// to a listener, and `query` describes the same request to `/explain`.
pub(crate) fn assert_shared(
    [first, second]: [Adapter; 2],
    limit: usize,
    query: &str,
    send: impl Fn(SocketAddr) -> Answer,
) {
    let statuses = |adapter: &Adapter, count: usize| {
        Vec::from_iter((0..count).map(|_| send(adapter.listener).status))
    };
    // A member learns of a key that it has not served only once a good part of the limit is used.
    let most = limit / 2 + 1;
    let rest = limit - most;
    assert_eq!(statuses(&first, most), vec![200; most]);
    wait_for("the first adapter's hits at the second", || {
        second.remaining(query) <= rest
    });
    assert_eq!(statuses(&second, rest), vec![200; rest]);
    assert_eq!(statuses(&second, 2), [429; 2]);
    wait_for("the second adapter's hits at the first", || {
        first.remaining(query) == 0
    });
    assert_eq!(statuses(&first, 2), [429; 2]);
}
