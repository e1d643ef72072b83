//! Parsers for values that several directives share.
//!
//! The modules of `settings` call these while nginx reads the configuration. Most take the
//! directive's `name` and the `text` of its argument, and put both into the error with an example
//! of a valid value. Ranges include both ends.

use std::fmt::Display;
use std::net::SocketAddr;

use gabion_discovery::PeerAddress;
use gabion_rule::{parse_duration_ns, parse_size_bytes};

use crate::error::ConfError;

/// The only argument of a directive.
pub(super) fn one<'a>(name: &str, args: &[&'a str]) -> Result<&'a str, ConfError> {
    match args {
        [only] => Ok(only),
        _ => Err(ConfError::new(
            name,
            args.join(" "),
            "exactly one value is expected",
        )),
    }
}

pub(super) type Range = std::ops::RangeInclusive<u64>;

/// A decimal number, or a hexadecimal one after `0x`. A `+`, which Rust would accept, is refused.
pub(super) fn number(name: &str, text: &str, range: Range) -> Result<u64, ConfError> {
    let digits = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    let within = digits
        .ok()
        .filter(|n| range.contains(n) && !text.contains('+'));
    within.ok_or_else(|| {
        let why = format!(
            "a whole number from {} to {} is expected",
            range.start(),
            range.end()
        );
        ConfError::new(name, text, why)
    })
}

/// `64m`, `16Ki`, `1.5g`, or plain digits.
pub(super) fn size_of(name: &str, text: &str, range: Range) -> Result<u64, ConfError> {
    let bytes = parse_size_bytes(text);
    bytes.filter(|n| range.contains(n)).ok_or_else(|| {
        let why = format!(
            "a number from {} to {} is expected, such as 64k or 64m",
            range.start(),
            range.end()
        );
        ConfError::new(name, text, why)
    })
}

/// A time such as `250ms`. The result and `range` are in nanoseconds.
pub(super) fn duration(name: &str, text: &str, range: Range) -> Result<u64, ConfError> {
    match parse_duration_ns("duration", text) {
        Ok(ns) if range.contains(&ns) => Ok(ns),
        Ok(_) => {
            let least = range.start() / 1_000;
            let most = range.end() / 1_000;
            let why = format!("it is not between {least} us and {most} us");
            Err(ConfError::new(name, text, why))
        }
        Err(error) => Err(ConfError::new(name, text, error.to_string())),
    }
}

/// `127.0.0.1:7946`, `[::1]:7946`, `:7946`, `localhost:7946` or `*:7946`.
pub(super) fn address(name: &str, text: &str) -> Result<SocketAddr, ConfError> {
    gabion::settings::parse_address(text).ok_or_else(|| {
        let why = "it is not an address with a port from 0 to 65535; write 0.0.0.0:7946 or \
                   [::]:7946";
        ConfError::new(name, text, why)
    })
}

/// An address or a host name, with a port.
pub(super) fn peer(text: &str) -> Result<PeerAddress, &'static str> {
    let peer = text
        .parse::<PeerAddress>()
        .ok()
        .filter(|peer| peer.port() != 0);
    peer.ok_or(
        "it is not an address with a port; write 10.0.0.7:7946, [::1]:7946 or \
                host.example:7946",
    )
}

/// Parses every argument of a list directive.
pub(super) fn words<T, E: Display>(
    name: &str,
    args: &[&str],
    read: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, ConfError> {
    args.iter()
        .map(|text| read(text).map_err(|error| ConfError::new(name, *text, error.to_string())))
        .collect()
}

/// Appends the items that the list does not have yet.
pub(super) fn add<T: PartialEq>(list: &mut Vec<T>, items: impl IntoIterator<Item = T>) {
    for item in items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}
