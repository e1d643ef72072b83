//! Warns about a `ban` on a counter that many clients share.
//!
//! If a rule counts only by what is requested, such as `path`, one client can exceed the limit and
//! get everybody banned.

use crate::error::{Notice, NoticeKind};
use crate::rule::{DescriptorPattern, Rule};

/// Attributes and nginx variables that say what is requested, not who requests it.
const OF_RESOURCE: [&str; 14] = [
    "generic_key",
    "host",
    "http_host",
    "method",
    "path",
    "plan",
    "request_method",
    "request_uri",
    "scheme",
    "server_addr",
    "server_name",
    "server_port",
    "tier",
    "uri",
];

/// Whether all clients of a resource have the same value of this attribute.
pub fn is_of_resource(name: &[u8]) -> bool {
    OF_RESOURCE.iter().any(|known| known.as_bytes() == name)
}

/// Whether some counter of the rule is shared by many clients. That is so if every entry of its key
/// is `shared`, has a fallback, or describes the resource.
pub fn has_shared_counter(rule: &Rule) -> bool {
    rule.descriptors.iter().all(|part: &DescriptorPattern| {
        part.shared || part.fallback.is_some() || is_of_resource(&part.key)
    })
}

/// The warning about a `ban` on such a rule.
pub fn notice(rule: &Rule) -> Notice {
    Notice::about(rule, NoticeKind::SharedBan)
}
