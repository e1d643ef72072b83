//! Translates the `X-Forwarded-*` headers of a call into the request that Envoy would send, so that
//! the same rules can serve Envoy and these proxies.

use std::net::{IpAddr, SocketAddr};

use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use gabion::http_request::{Field, Router};
use gabion_pipeline::clients::is_forwarded;
use gabion_rule::normal_form;

use crate::config::ForwardAuth;
use crate::protocol::{Entry, RateLimitDescriptor, RateLimitRequest};

pub(super) const FORWARDED_FOR: &str = "x-forwarded-for";
/// How many other headers that name a client are passed on, and the most bytes in each.
const HINTS_MAX: usize = 4;
const HINT_BYTES_MAX: usize = 96;

/// Builds the request. The first descriptor has every attribute, for rules with `match: request`.
/// The others are for the rules that match whole descriptors.
///
/// An attribute in `forward_auth.headers` replaces a standard one of the same name, and empty
/// attributes are left out. The error says which header the proxy must send.
pub(super) fn translate(
    settings: &ForwardAuth,
    headers: &HeaderMap,
) -> Result<RateLimitRequest, &'static str> {
    let standard = standard(headers)?.into_iter();
    let standard = standard.filter(|(key, _)| !settings.headers.contains_key(key));
    let named = settings.headers.iter().filter_map(|(key, name)| {
        let value = headers.get(name)?;
        Some((key.clone(), Bytes::copy_from_slice(value.as_bytes())))
    });
    let present = standard
        .chain(named)
        .chain(hints(headers))
        .filter(|(_, value)| !value.is_empty());
    let all = Vec::from_iter(present.map(|(key, value)| Entry { key, value }));
    let whole = settings
        .descriptors
        .iter()
        .filter_map(|keys| select(&all, keys));
    let descriptors =
        std::iter::once(all.clone())
            .chain(whole)
            .map(|entries| RateLimitDescriptor {
                entries,
                ..RateLimitDescriptor::default()
            });
    Ok(RateLimitRequest {
        domain: settings.domain.clone(),
        descriptors: descriptors.collect(),
        ..RateLimitRequest::default()
    })
}

/// The other headers in which a proxy names its client, such as `X-Real-IP`. No rule reads them.
/// They reveal that the supposed client is itself a proxy, whose ban then needs a confirmation. A
/// colon keeps their names apart from those of attributes.
// spec: ban-21
fn hints(headers: &HeaderMap) -> impl Iterator<Item = (Bytes, Bytes)> + '_ {
    let all = headers.iter().filter(|(name, value)| {
        let name = name.as_str();
        name != FORWARDED_FOR
            && is_forwarded(name.as_bytes())
            && name.len() + value.len() <= HINT_BYTES_MAX
    });
    all.take(HINTS_MAX).map(|(name, value)| {
        (
            format!(":{name}").into(),
            Bytes::copy_from_slice(value.as_bytes()),
        )
    })
}

/// The entries with these keys, in the keys' order; `None` if one is missing. A descriptor is
/// counted as it is, so it gets the path in its normal form.
pub(crate) fn select(all: &[Entry], keys: &[Vec<u8>]) -> Option<Vec<Entry>> {
    let mut entries = Vec::with_capacity(keys.len());
    for key in keys {
        let mut entry = all.iter().find(|entry| entry.key == *key)?.clone();
        if *key == *b"path" {
            entry.value = Bytes::copy_from_slice(&normal_form::path(&entry.value));
        }
        entries.push(entry);
    }
    Some(entries)
}

fn last_value<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h [u8]> {
    headers
        .get_all(name)
        .iter()
        .next_back()
        .map(HeaderValue::as_bytes)
}

/// The attributes that every request has. Where a header is repeated or is a list, the proxy's own
/// value is the last; those before it may be the client's.
fn standard(headers: &HeaderMap) -> Result<[(Bytes, Bytes); 6], &'static str> {
    let lines = headers
        .get_all(FORWARDED_FOR)
        .iter()
        .map(HeaderValue::as_bytes);
    let hops = Vec::from_iter(lines).join(&b',');
    // The proxy appends the address that connected to it. For `a, b, c`, the peer is `c`, and
    // `a, b` is the unverified rest.
    let mut hops = hops.rsplitn(2, |byte| *byte == b',');
    let peer = hops.next().and_then(address);
    let peer = peer.ok_or("the proxy must end X-Forwarded-For with its client's address")?;
    let method = last_value(headers, "x-forwarded-method")
        .ok_or("the proxy must send X-Forwarded-Method")?;
    let uri =
        last_value(headers, "x-forwarded-uri").ok_or("the proxy must send X-Forwarded-Uri")?;
    let peer = peer.to_string();
    let forwarded = hops.next().unwrap_or_default();
    Ok(Field::ALL.map(|(field, name)| {
        let text = match field {
            Field::Peer | Field::RemoteAddress => peer.as_bytes(),
            Field::Forwarded => forwarded,
            Field::Method => method,
            // A client can omit the host, so a call without one must still get a verdict.
            Field::Host => last_value(headers, "x-forwarded-host").unwrap_or_default(),
            Field::Path => uri,
        };
        let value = field.value(text, Router::Unknown).into_owned();
        (Bytes::from_static(name.as_bytes()), value.into())
    }))
}

/// An address, with or without a port or zone.
fn address(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop).ok()?.trim();
    let bare = text.split('%').next()?.trim_matches(['[', ']']).parse();
    let address = bare.or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip()));
    Some(address.ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_lose_their_ports() {
        for (hop, expected) in [
            (" 192.0.2.1", "192.0.2.1"),
            ("192.0.2.1:80", "192.0.2.1"),
            ("::ffff:192.0.2.1", "192.0.2.1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("[2001:db8::1]:80", "2001:db8::1"),
            ("fe80::1%eth0", "fe80::1"),
        ] {
            assert_eq!(address(hop.as_bytes()), Some(expected.parse().unwrap()));
        }
        assert_eq!(address(b"unknown"), None);
    }
}
