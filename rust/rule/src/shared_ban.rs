//! Finds bans that one client can bring on everybody.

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
    OF_RESOURCE.iter().any(|own| own.as_bytes() == name)
}

/// Whether some counter of the rule is one for many clients.
pub fn has_shared_counter(rule: &Rule) -> bool {
    rule.descriptors.iter().all(|part: &DescriptorPattern| {
        part.shared || part.fallback.is_some() || is_of_resource(&part.key)
    })
}

/// The warning about a `ban` on such a rule.
pub fn notice(rule: &Rule) -> Notice {
    Notice {
        rule: rule.name.clone(),
        place: rule.place.clone(),
        kind: NoticeKind::SharedBan,
    }
}
