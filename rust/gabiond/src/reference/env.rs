//! Reads environment variables in Go's syntax and remembers which ones were used.
//!
//! envoyproxy/ratelimit has many variables that mean nothing to gabiond, such as those for Redis.
//! Each read removes a name from [`Env`], so the start can tell the operator which variables had no
//! effect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use crate::environment;
pub(super) use crate::environment::invalid as error;

/// How the names of envoyproxy/ratelimit's variables start, separated by spaces. Only those
/// variables are reported as unused, since an environment has many unrelated ones.
const KNOWN: &str = "BACKEND_TYPE CACHE_KEY_PREFIX CONFIG_GRPC_XDS_ DEBUG_HOST DEBUG_PORT \
    DOG_STATSD_ EXPIRATION_JITTER_ EXTRA_TAGS FORCE_START_ GOSTATS_ LIMIT_ LOCAL_CACHE_ \
    MEMCACHE_ PROMETHEUS_ REDIS_ RUNTIME_ STATS STOP_CACHE_KEY_ TRACING_ USE_DOG_STATSD \
    USE_PROMETHEUS USE_STATSD XDS_CLIENT_ GRPC_HOST GRPC_PORT GRPC_MAX_CONNECTION_AGE \
    GRPC_SERVER_TLS_ GRPC_CLIENT_TLS_ GRPC_MAX_CONCURRENT_STREAMS USE_CALENDAR_ \
    WEEK_RATE_LIMIT_ YEAR_RATE_LIMIT_";

/// The variables of the process that are set and have not been read yet.
#[derive(Debug)]
pub(super) struct Env(BTreeSet<String>);

impl Env {
    pub(super) fn of_process() -> Self {
        let set = std::env::vars_os().filter(|(_, value)| !value.is_empty());
        Self(
            set.filter_map(|(name, _)| name.into_string().ok())
                .collect(),
        )
    }

    /// Whether any of `names` is set. This does not count as reading them.
    pub(super) fn has(&self, names: &[&str]) -> bool {
        names.iter().any(|name| environment::text(name).is_some())
    }

    pub(super) fn get(&mut self, name: &str) -> Option<String> {
        self.0.remove(name);
        environment::text(name)
    }

    pub(super) fn text(&mut self, name: &str, default: &str) -> String {
        self.get(name).unwrap_or_else(|| default.to_owned())
    }

    pub(super) fn required(&mut self, name: &str, by: &str) -> Result<String, String> {
        self.get(name)
            .ok_or_else(|| error(name, format!("it is required with {by}")))
    }

    pub(super) fn parse<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        self.0.remove(name);
        environment::parsed(name, expected, parse)
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<bool, String> {
        self.0.remove(name);
        environment::boolean(name).map(Option::unwrap_or_default)
    }

    pub(super) fn duration(&mut self, name: &str) -> Result<Option<Duration>, String> {
        self.0.remove(name);
        environment::duration(name)
    }

    pub(super) fn port(&mut self, name: &str, default: u16) -> Result<u16, String> {
        let port = self.parse(name, "a port from 0 to 65535", |text| text.parse().ok());
        Ok(port?.unwrap_or(default))
    }

    /// The address in `{prefix}HOST` and `{prefix}PORT`.
    pub(super) fn address(&mut self, prefix: &str, default: u16) -> Result<SocketAddr, String> {
        let port = self.port(&format!("{prefix}PORT"), default)?;
        let expected = "an IP address or a known host name";
        let found = self.parse(&format!("{prefix}HOST"), expected, |host| {
            resolve(host, port)
        });
        Ok(found?.unwrap_or(([0, 0, 0, 0], port).into()))
    }

    /// Pairs written as `name:value,name:value`.
    pub(super) fn pairs(&mut self, name: &str) -> Result<BTreeMap<String, String>, String> {
        let pairs = self.parse(name, "a list of name:value", |text| {
            text.split(',').map(pair).collect()
        });
        pairs.map(Option::unwrap_or_default)
    }

    /// Notes that another module reads the variables with these prefixes.
    pub(super) fn delegate(&mut self, prefixes: &[&str]) {
        self.0
            .retain(|name| !prefixes.iter().any(|start| name.starts_with(start)));
    }

    /// The reference service's variables that are set and were not used.
    pub(super) fn unused(&self) -> Vec<&str> {
        let names = self.0.iter().map(String::as_str);
        names
            .filter(|name| KNOWN.split(' ').any(|start| name.starts_with(start)))
            .collect()
    }
}

fn pair(text: &str) -> Option<(String, String)> {
    let (name, value) = text.trim().split_once(':')?;
    Some((name.to_owned(), value.to_owned()))
}

/// An address to listen on. As in Go, IPv4 is preferred and no host means every address.
pub(super) fn resolve(host: &str, port: u16) -> Option<SocketAddr> {
    let host = if host.is_empty() { "0.0.0.0" } else { host };
    let found = (host.trim_matches(['[', ']']), port).to_socket_addrs();
    found.ok()?.min_by_key(SocketAddr::is_ipv6)
}
