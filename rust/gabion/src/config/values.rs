//! Parsers for the values of settings, for use in `#[serde(deserialize_with)]`.
//!
//! The range of a number is part of the attribute, so that a field has its type, its range and its
//! documentation in one place.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use gabion_rule::policy::values::{Nanos, Number, OneOrMany, Size, parsed};
use gabion_support::files::{self, AdminToken};
use gabion_wire::KeyRing;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// A millisecond in nanoseconds, for the bounds of [`time`].
pub(super) const MILLISECOND: u64 = 1_000_000;
/// An hour in nanoseconds, for the bounds of [`time`].
pub const HOUR: u64 = 3_600_000 * MILLISECOND;

/// What to say about an invalid address.
pub const ADDRESS_ADVICE: &str = "not an address with a port from 0 to 65535; write \
     127.0.0.1:8081, [::1]:8081, or :8081 for every address";

/// The type of a field that holds a number, a size or a time.
pub trait Numeric: Sized {
    /// Converts a value, in nanoseconds for a time. `None` if the type cannot hold the value.
    fn from_u64(value: u64) -> Option<Self>;
}

macro_rules! numeric {
    ($($integer:ty),*) => {$(
        impl Numeric for $integer {
            fn from_u64(value: u64) -> Option<Self> {
                value.try_into().ok()
            }
        }
    )*};
}
numeric!(u16, u32, u64, usize);

impl Numeric for Duration {
    fn from_u64(value: u64) -> Option<Self> {
        Some(Duration::from_nanos(value))
    }
}

impl<T: Numeric> Numeric for Option<T> {
    fn from_u64(value: u64) -> Option<Self> {
        T::from_u64(value).map(Some)
    }
}

fn store<T: Numeric, E: serde::de::Error>(value: u64) -> Result<T, E> {
    T::from_u64(value).ok_or_else(|| E::custom(format!("{value} is too large")))
}

/// A whole number from `MIN` to `MAX`.
///
/// # Errors
/// The value is no such number.
pub fn number<'de, const MIN: u64, const MAX: u64, T: Numeric, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    store(Number::<MIN, MAX>::deserialize(deserializer)?.0)
}

/// A number with an optional suffix, such as `64k`, from `MIN` to `MAX`.
///
/// # Errors
/// The value is no such size.
pub fn size<'de, const MIN: u64, const MAX: u64, T: Numeric, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    store(Size::<MIN, MAX>::deserialize(deserializer)?.0)
}

/// A time from `MIN` to `MAX` nanoseconds.
///
/// # Errors
/// The value is no such time.
pub fn time<'de, const MIN: u64, const MAX: u64, T: Numeric, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    store(Nanos::<MIN, MAX>::deserialize(deserializer)?.0)
}

/// Parses `127.0.0.1:7946`, `[::1]:7946`, `localhost:7946`, `:7946` or `*:7946`. An empty host is
/// the IPv4 wildcard, and `*` is the IPv6 wildcard.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.rsplit_once(':')?;
    let ip: IpAddr = match host {
        "" => Ipv4Addr::UNSPECIFIED.into(),
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        "*" => Ipv6Addr::UNSPECIFIED.into(),
        _ => return text.parse().ok(),
    };
    Some(SocketAddr::new(ip, port.parse().ok()?))
}

/// An address, as [`parse_address`] reads it.
pub(super) fn address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    parsed(deserializer, |text| match parse_address(text) {
        Some(address) => Ok(Some(address)),
        None => Err(format!("`{text}` is {ADDRESS_ADVICE}")),
    })
}

/// One value or a list, whose items may themselves be separated by commas. Repeats are dropped.
pub(super) fn list_with<'de, T: PartialEq, E: Display, D: Deserializer<'de>>(
    deserializer: D,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, D::Error> {
    let OneOrMany(texts) = OneOrMany::<String>::deserialize(deserializer)?;
    let mut items = Vec::new();
    for text in texts.iter().flat_map(|text| text.split(',')) {
        let item = parse(text.trim()).map_err(D::Error::custom)?;
        if !items.contains(&item) {
            items.push(item);
        }
    }
    Ok(items)
}

/// As [`list_with`], for a type that parses itself.
pub(super) fn list<'de, T: FromStr<Err: Display> + PartialEq, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    list_with(deserializer, str::parse)
}

/// A setting that names a file with a secret. Parsing reads the file, so that an unusable file is
/// reported at its setting.
#[derive(Clone, Debug)]
pub struct SecretFile<T> {
    /// The path, as it was written.
    pub path: String,
    /// What the file held at that time.
    pub content: T,
}

/// The content of a [`SecretFile`].
pub trait Secret: Sized {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// The file cannot be read, or holds no such secret.
    fn read(path: &str) -> Result<Self, String>;
}

impl Secret for KeyRing {
    fn read(path: &str) -> Result<Self, String> {
        files::key_ring(path)
    }
}

impl Secret for [u8; 16] {
    fn read(path: &str) -> Result<Self, String> {
        files::key_secret(path)
    }
}

impl Secret for AdminToken {
    fn read(path: &str) -> Result<Self, String> {
        files::admin_token(path)
    }
}

impl<'de, T: Secret> Deserialize<'de> for SecretFile<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, |path| match T::read(path) {
            Ok(content) => Ok(Self {
                path: path.to_owned(),
                content,
            }),
            Err(error) => Err(format!("{path}: {error}")),
        })
    }
}
