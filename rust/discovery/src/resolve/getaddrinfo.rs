//! Name resolution through the C library, for builds without the `dns` feature.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::{Answer, Family, Resolver};
use crate::limits::GETADDRINFO_REFRESH_MS;

/// `EAI_NONAME` and `EAI_NODATA` in glibc, musl and the BSDs; std exposes only their text. Any
/// other error counts as an outage, which keeps the last addresses.
const NO_ADDRESS: [&str; 5] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
    "nodename nor servname provided",
];

pub(super) async fn lookup(resolver: &Resolver, name: &str) -> Result<Answer, String> {
    if *resolver != Resolver::default() {
        return Err("custom name servers and resolver files need gabion's `dns` feature".into());
    }
    let found = tokio::net::lookup_host((name, 0)).await;
    answer(found.map(|found| found.map(|addr| addr.ip()).collect()))
}

fn answer(found: io::Result<Vec<IpAddr>>) -> Result<Answer, String> {
    let family = |ips: BTreeSet<IpAddr>| match ips.is_empty() {
        true => Family::Nothing,
        false => Family::Found(ips, Duration::from_millis(GETADDRINFO_REFRESH_MS)),
    };
    let (v4, v6) = match found.map_err(|error| error.to_string()) {
        Ok(ips) => ips.into_iter().partition(IpAddr::is_ipv4),
        Err(why) if NO_ADDRESS.iter().any(|text| why.contains(text)) => return Ok(Answer::NOTHING),
        Err(why) => return Err(why),
    };
    let (v4, v6) = (family(v4), family(v6));
    Ok(Answer { v4, v6 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn localhost_resolves_and_is_refreshed_at_a_fixed_interval() {
        let answer = lookup(&Resolver::default(), "localhost").await.unwrap();
        let loopback = BTreeSet::from([IpAddr::from([127, 0, 0, 1])]);
        assert_eq!(answer.v4, Family::Found(loopback, Duration::from_secs(5)));
    }

    #[tokio::test]
    async fn custom_servers_and_files_are_an_error_that_names_the_feature() {
        let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        for resolver in [
            Resolver::with_servers(vec![server.local_addr().unwrap()]),
            Resolver::default().files("resolv.conf", "hosts"),
        ] {
            let error = lookup(&resolver, "localhost").await.unwrap_err();
            assert!(error.contains("`dns` feature"), "{error}");
        }
    }

    #[test]
    fn a_missing_name_is_distinguished_from_an_outage() {
        let failed = |why| {
            let text = format!("failed to lookup address information: {why}");
            answer(Err(io::Error::other(text)))
        };
        assert_eq!(failed("Name or service not known"), Ok(Answer::NOTHING));
        assert!(failed("Temporary failure in name resolution").is_err());
    }
}
