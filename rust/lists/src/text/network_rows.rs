//! Reads the rows of a list of networks, such as a published block list, that has no header.
//!
//! Without names for the columns, each row must show how many of its fields make the key:
//!
//! ```text
//! 192.0.2.0/24 office                 one field, and then the value
//! 192.0.2.0 255.255.255.0 office      an address and its netmask
//! 192.0.2.10 - 192.0.2.50 office      a range
//! 192.0.2.0,192.0.2.255,office        a range, since it has the ends of a network
//! 192.0.2.7 192.0.2.9 192.0.2.11      several keys, if no rule reads values
//! ```
//!
//! The fields of a key are joined as `FIRST-LAST` or `ADDRESS/MASK`, which the collector expands.

use std::net::IpAddr;

use gabion_rule::attributes::Networks;
use smallvec::SmallVec;

use super::addresses::{Span, address, is_mask_of, is_network, netmask_length};
use super::collect::Collector;
use super::names::is_any;
use super::remarks::Remark;
use super::rows::Row;

/// What stands between the ends of a range, and between an address and its netmask.
const RANGE_WORDS: [&str; 5] = ["-", "\u{2013}", "\u{2014}", "..", "to"];
const MASK_WORDS: [&str; 3] = ["/", "mask", "netmask"];

/// The state that is carried from one row to the next.
#[derive(Default)]
pub(super) struct NetworkRows {
    /// The address after the latest range that took two fields. A row that starts there is a range
    /// too, as in a table that maps consecutive ranges to countries.
    next: Option<u128>,
}

impl NetworkRows {
    /// Adds a row. `has_spaces` says that it was split at spaces, so that a value of several words
    /// has become several fields.
    pub(super) fn add(
        &mut self,
        line: u32,
        row: &Row,
        has_spaces: bool,
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        let fields = SmallVec::<[&[u8]; 8]>::from_iter(row.iter().take(row.filled()));
        let is_only_tested = collector.format().is_only_tested;
        let networks = fields.iter().take_while(|field| is_network(field)).count();
        // Several addresses in a row can all be keys only if no value is needed. In a table with
        // delimiters, other text after two addresses shows that the second describes the first.
        let are_all_keys = is_only_tested && (has_spaces || networks == fields.len());
        let mut joined = Vec::new();
        // How many fields make the key.
        let used = match fields[..] {
            [first, word, last, ..] if is_any(word, &RANGE_WORDS) && is_network(last) => {
                joined = [first, last].join(&b'-');
                3
            }
            [first, word, mask, ..] if is_any(word, &MASK_WORDS) && is_mask_of(first, mask) => {
                joined = [first, mask].join(&b'/');
                3
            }
            [first, [b'/', length @ ..], ..] if is_mask_of(first, length) => {
                joined = [first, length].join(&b'/');
                2
            }
            [first, mask, ..] if address(first).is_some() && netmask_length(mask).is_some() => {
                joined = [first, mask].join(&b'/');
                2
            }
            [first, last, ..] if networks == 2 && self.is_range(&fields, is_only_tested)? => {
                joined = [first, last].join(&b'-');
                2
            }
            // Several keys, unless the second field is just the network that the first is in.
            [first, second, ..] if networks > 1 && are_all_keys && !lies_in(first, second) => {
                for network in &fields[..networks] {
                    collector.add(line, network, None);
                }
                return Ok(());
            }
            [first, second, ..] => {
                // Only the first field is the key. If more looks like an address or a prefix
                // length, a range or a network may have been meant.
                let has_another = fields[1..].iter().any(|field| is_network(field));
                if has_another || is_network_with_length(first, second) {
                    collector.remark(Remark::NetworkAsValue, line);
                }
                1
            }
            _ => 1,
        };
        if has_spaces && fields.len() > used + 1 && !is_only_tested {
            return Err(format!(
                "it has {} fields; write `network value`, with quotes around one that has spaces",
                fields.len()
            ));
        }
        // A key with nothing after it is bare. An empty field leaves the row out, unless no rule
        // reads values.
        let value = match row.get(used) {
            [] if is_only_tested || row.len() == used => None,
            value => Some(value),
        };
        collector.add(line, if used == 1 { row.get(0) } else { &joined }, value);
        Ok(())
    }

    /// Whether the two addresses that start a row are the ends of a range: they bound a network or
    /// whole blocks of 256 addresses (`is_aligned`), or go on where the last range ended.
    ///
    /// # Errors
    /// They are all that a row of a block list has, and may as well be two hosts.
    fn is_range(&mut self, fields: &[&[u8]], is_only_tested: bool) -> Result<bool, String> {
        let (Some(first), Some(last)) = (address(fields[0]), address(fields[1])) else {
            return Ok(false);
        };
        // Rules need a value, so the second address is that value.
        if fields.len() == 2 && !is_only_tested {
            return Ok(false);
        }
        match Span::new(first, last) {
            Ok(span) if self.next == Some(span.first) || span.is_aligned() => {
                self.next = span.last.checked_add(1);
                Ok(true)
            }
            _ if fields.len() > 2 => Ok(false),
            _ => Err(
                "it has two addresses; write FIRST-LAST for a range, or else each in a \
                 line of its own"
                    .to_owned(),
            ),
        }
    }
}

/// Whether a row such as `192.0.2.7,192.0.2.0/24` has an address and the network that it is in.
fn lies_in(key: &[u8], network: &[u8]) -> bool {
    let is_wider = |network: Networks| network.contains_text(key);
    network.contains(&b'/')
        && Networks::parse("networks", &[String::from_utf8_lossy(network)]).is_ok_and(is_wider)
}

/// Whether a row such as `192.0.2.0,24` may mean a network: the value is a common prefix length,
/// and the address has only zeros after that prefix.
fn is_network_with_length(key: &[u8], value: &[u8]) -> bool {
    let length = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse::<u32>().ok());
    match (length, address(key)) {
        (Some(length @ 8..=24), Some(IpAddr::V4(first))) => {
            first.to_bits().trailing_zeros() >= 32 - length
        }
        (Some(length @ 16..=64), Some(IpAddr::V6(first))) => {
            first.to_bits().trailing_zeros() >= 128 - length
        }
        _ => false,
    }
}
