//! Name resolution that follows glibc: the hosts file first, then DNS along the search list.
//!
//! hickory sends the queries, because `getaddrinfo` reports no TTL, cannot be cancelled, and on
//! musl returns at most 48 addresses. No answer is cached, and both files are read for every
//! resolution.
//!
//! One resolution has three levels. `search` tries each name of the search list, `both_families`
//! asks for a name's A and AAAA records, and `query` asks all name servers for one of those types.
//! Each level overlaps its attempts, so that their timeouts do not add up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::{FuturesOrdered, FuturesUnordered, StreamExt};
use gabion_support::files;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::{Hosts, TokioResolver};
use resolv_conf::Config;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Answer, Family, Resolver};
use crate::limits::{
    DNS_FAMILY_TIMEOUT_MS, DNS_QUERY_TIMEOUT_MS, DNS_SEARCH_STAGGER_MS, HOSTS_REFRESH_MS,
};

const QUERY_TIMEOUT: Duration = Duration::from_millis(DNS_QUERY_TIMEOUT_MS);
const STAGGER: Duration = Duration::from_millis(DNS_SEARCH_STAGGER_MS);

impl Resolver {
    /// Reads both files. As in glibc, missing files and unknown lines or options are ignored.
    fn read_files(&self) -> (Config, Hosts) {
        let mut hosts = Hosts::default();
        // Reading valid UTF-8 from memory cannot fail.
        let _ = hosts.read_hosts_conf(read_text(&self.hosts).as_bytes());
        let Some(mut text) = self.resolv_conf.as_deref().map(read_text) else {
            return (Config::new(), hosts);
        };
        // These variables override the file. A later line wins, so they are appended as lines.
        for (variable, keyword) in [("LOCALDOMAIN", "search"), ("RES_OPTIONS", "options")] {
            if let Ok(value) = std::env::var(variable) {
                text += &format!("\n{keyword} {value}");
            }
        }
        let (mut config, _ignored) = Config::parse_with_errors(text.as_bytes());
        // Without a search list, glibc searches the domain of the host's own name.
        if config.get_last_search_or_domain().next().is_none() {
            config.set_search(config.get_system_domain().into_iter().collect());
        }
        (config, hosts)
    }

    /// One client for each server. In a shared client, one server's refusal would end the query.
    fn clients(&self, config: &Config) -> Result<Vec<TokioResolver>, NetError> {
        let mut servers = self.servers.clone();
        if servers.is_empty() {
            let ips = config.get_nameservers_or_local();
            servers.extend(ips.iter().map(|ip| SocketAddr::new(ip.into(), 53)));
        }
        servers
            .into_iter()
            .map(|server| client(server, config))
            .collect()
    }

    pub(super) async fn lookup(&self, name: &str) -> Result<Answer, String> {
        let name = Name::from_str_relaxed(name).map_err(|error| error.to_string())?;
        let this = self.clone();
        let files = tokio::task::spawn_blocking(move || this.read_files()).await;
        let (config, hosts) = files.map_err(|error| error.to_string())?;
        let v4 = listed_in(&hosts, &name, RecordType::A);
        let v6 = listed_in(&hosts, &name, RecordType::AAAA);
        if v4.is_found() || v6.is_found() {
            return Ok(Answer { v4, v6 });
        }
        let clients = self.clients(&config).map_err(|error| error.to_string())?;
        Ok(search(&clients, &name, &config).await)
    }
}

/// A file's text; empty if it cannot be read.
fn read_text(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&files::decode(&bytes)).into_owned()
}

fn listed_in(hosts: &Hosts, name: &Name, kind: RecordType) -> Family {
    match hosts.lookup_static_host(&Query::query(name.clone(), kind)) {
        Some(found) => addresses(&found, Duration::from_millis(HOSTS_REFRESH_MS)),
        None => Family::Nothing,
    }
}

fn client(address: SocketAddr, config: &Config) -> Result<TokioResolver, NetError> {
    let mut connections = vec![ConnectionConfig::tcp()];
    // UDP comes first, unless resolv.conf has `options use-vc`, which means TCP only.
    if !config.use_vc {
        connections.insert(0, ConnectionConfig::udp());
    }
    for connection in &mut connections {
        connection.port = address.port();
    }
    let server = NameServerConfig::new(address.ip(), true, connections);
    let upstream = ResolverConfig::from_name_servers(vec![server]);
    let mut builder = TokioResolver::builder_with_config(upstream, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    options.cache_size = 0;
    options.use_hosts_file = ResolveHosts::Never;
    options.timeout = QUERY_TIMEOUT;
    options.attempts = 2;
    // EDNS lets a large peer set fit one UDP response, avoiding a retry over TCP.
    options.edns0 = true;
    builder.build()
}

impl Family {
    fn is_found(&self) -> bool {
        matches!(self, Family::Found(..))
    }
}

impl Answer {
    fn is_found(&self) -> bool {
        self.v4.is_found() || self.v6.is_found()
    }
}

/// The absolute names to try, in the order that resolv.conf(5) specifies.
fn candidates(name: &Name, config: &Config) -> Vec<Name> {
    let mut absolute = name.clone();
    absolute.set_fqdn(true);
    if name.is_fqdn() || name.is_localhost() {
        return vec![absolute];
    }
    let mut names: Vec<Name> = config
        .get_last_search_or_domain()
        .filter_map(|domain| Name::from_str_relaxed(domain).ok())
        .filter_map(|domain| name.clone().append_domain(&domain).ok())
        .collect();
    // A name with at least `ndots` dots, and so more labels than that, is tried as it is before the
    // search list. Any other name is tried as it is last.
    let has_enough_dots = u32::from(name.num_labels()) > config.ndots;
    names.insert(if has_enough_dots { 0 } else { names.len() }, absolute);
    names
}

/// Returns the addresses of the first candidate that has any.
///
/// When a candidate is slow, the next one starts early. Otherwise the timeouts of dropped queries
/// would add up along the search list.
async fn search(clients: &[TokioResolver], name: &Name, config: &Config) -> Answer {
    let mut waiting = candidates(name, config).into_iter();
    let mut running = FuturesOrdered::new();
    let mut outcome = Answer::NOTHING;
    loop {
        if let Some(name) = waiting.next() {
            running.push_back(both_families(clients, name, config.no_aaaa));
        }
        match timeout(STAGGER, running.next()).await {
            Ok(Some(answer)) if answer.is_found() => return answer,
            // Keep the first failure: a failed query must not pass for a name without addresses.
            Ok(Some(answer)) if outcome == Answer::NOTHING => outcome = answer,
            Ok(None) => return outcome,
            // A later candidate without addresses, or a slow one: start the next.
            Ok(Some(_)) | Err(_) => {}
        }
    }
}

/// Queries A and AAAA together. Once either has found addresses, or the A query says that the name
/// does not exist, the other query gets only one more `QUERY_TIMEOUT`.
async fn both_families(clients: &[TokioResolver], name: Name, no_aaaa: bool) -> Answer {
    let a = pin!(query(clients, &name, RecordType::A));
    let aaaa = pin!(query(clients, &name, RecordType::AAAA));
    let (v4, v6) = if no_aaaa {
        (a.await, None)
    } else {
        match select(a, aaaa).await {
            // Only NXDOMAIN for A is conclusive: some servers send it for AAAA of existing names.
            Either::Left((None, aaaa)) => (None, timeout(QUERY_TIMEOUT, aaaa).await.ok().flatten()),
            Either::Left((v4 @ Some(Family::Found(..)), aaaa)) => {
                let v6 = timeout(QUERY_TIMEOUT, aaaa).await;
                (v4, v6.unwrap_or_else(|_| Some(no_reply(RecordType::AAAA))))
            }
            Either::Right((v6 @ Some(Family::Found(..)), a)) => {
                let v4 = timeout(QUERY_TIMEOUT, a).await;
                (v4.unwrap_or_else(|_| Some(no_reply(RecordType::A))), v6)
            }
            Either::Left((v4, aaaa)) => (v4, aaaa.await),
            Either::Right((v6, a)) => (a.await, v6),
        }
    };
    Answer {
        v4: v4.unwrap_or(Family::Nothing),
        v6: v6.unwrap_or(Family::Nothing),
    }
}

/// Asks every server at once for one record type. `None` means that the name does not exist
/// (NXDOMAIN).
///
/// A reply is conclusive if it has records, or if it is negative and names its zone (has an SOA
/// record). After a conclusive reply, the servers that are listed earlier still get `STAGGER` to
/// reply, because a public server at the end of the list does not know internal names. The records
/// of the earliest server win. Without records, a negative reply is preferred to a failure.
async fn query(clients: &[TokioResolver], name: &Name, kind: RecordType) -> Option<Family> {
    let mut deadline = Instant::now() + Duration::from_millis(DNS_FAMILY_TIMEOUT_MS);
    let mut replies = FuturesUnordered::new();
    for (server, client) in clients.iter().enumerate() {
        replies.push(async move { (server, client.lookup(name.clone(), kind).await) });
    }
    // These name servers by their position. `silent` has those that have yet to reply.
    let mut silent = BTreeSet::from_iter(0..clients.len());
    let mut first_conclusive = clients.len();
    let mut positive = BTreeMap::new();
    let mut negative = None;
    let mut failure = None;
    while let Ok(Some((server, reply))) = timeout_at(deadline, replies.next()).await {
        silent.remove(&server);
        let is_conclusive = match reply {
            Ok(found) => {
                // The shortest TTL decides, including those of aliases.
                let ttl_s = found.answers().iter().map(|record| record.ttl).min();
                let ttl = Duration::from_secs(ttl_s.unwrap_or(0).into());
                positive.insert(server, addresses(&found, ttl));
                true
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(reply))) => {
                negative = Some(reply.response_code);
                reply.soa.is_some()
            }
            Err(error) => {
                failure.get_or_insert(Family::Failed(error.to_string()));
                false
            }
        };
        if is_conclusive {
            first_conclusive = first_conclusive.min(server);
            deadline = deadline.min(Instant::now() + STAGGER);
        }
        // No server that could still override the result is left.
        if silent.range(..first_conclusive).next().is_none() {
            break;
        }
    }
    if let Some((_, found)) = positive.pop_first() {
        return Some(found);
    }
    match negative {
        Some(ResponseCode::NXDomain) => None,
        Some(_) => Some(Family::Nothing),
        None => Some(failure.unwrap_or_else(|| no_reply(kind))),
    }
}

fn no_reply(kind: RecordType) -> Family {
    Family::Failed(format!("the {kind} query timed out"))
}

fn addresses(found: &Lookup, ttl: Duration) -> Family {
    let records = found.answers().iter();
    let addresses: BTreeSet<_> = records.filter_map(|record| record.data.ip_addr()).collect();
    if addresses.is_empty() {
        Family::Nothing
    } else {
        Family::Found(addresses, ttl)
    }
}
