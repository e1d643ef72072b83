//! Decides what a caller of the admin API sees of keys, and of the values in rules.
//!
//! A key can be a credential (see [`gabion_observe::credential`]). Unless `observe.values` is
//! `shown`, such a value is replaced by `***` in logs, in metric labels, and in answers to requests
//! without the token, except those of `/usage`. A path keeps what precedes the credential. The
//! values in a rule's description are judged alike, and the key of an nginx zone by the names of
//! its variables. Texts are stored whole and masked by the member that shows them, so this also
//! covers keys that come from peers of earlier releases.
//!
//! A masked key ends in `#` and its id, which is the key's hash. A command with that text means the
//! key of that id, also under another rule, unless the member lacks the whole text. A mask without
//! an id is refused.
//!
//! A web page can point its own host name at a member (DNS rebinding). So a request without the
//! token, for a name that anyone could register and that the member does not know as its own, gets
//! each key as `id=#` and its id. A JSON reply with such an id has a `note` that says how to get
//! the keys.
// defines: ban-15, ban-16

use gabion_observe::key_id::id_text;
use gabion_observe::masking::{Disclosure, masked_key, masked_limiter, masked_rule};
use gabion_rule::{Extensions, Key, Rule};
use serde_json::{Map, Value};

use crate::instance::{Instance, Limit};
use crate::service::access::{Access, is_local};
use crate::service::{Admin, Request, Response};

/// With this header, a request's host name counts as the member's own. Browsers let no page set a
/// header that starts with `Sec-`.
pub const OWN_HOST_HEADER: &str = "sec-gabion-own-host";

/// Domains under which nobody can register a public name.
const PRIVATE_DOMAINS: [&str; 4] = [".internal", ".local", ".home.arpa", ".svc"];

const IDS_NOTE: &str = "keys are given by id because this member does not know the request's host \
    name as its own. To get the keys, send the admin token or the header `Sec-Gabion-Own-Host: 1`, \
    or use an IP address or, in nginx, the server_name";

/// Who reads a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// Has the admin token, or the member is set to show credentials. Sees keys whole.
    Trusted,
    /// Has no token, and uses one of the member's own host names. Sees credentials masked.
    Anonymous,
    /// Has no token, and uses another host name. Sees only the ids of keys, because it may be a web
    /// page that has pointed its own name at this member.
    Foreign,
}

impl Reader {
    /// The reader of a request. `is_own_host` is true if [`is_private_host`] holds for the
    /// request's host name, or if the adapter knows that name to be its own.
    pub fn of(access: &Access<'_>, request: &Request, is_own_host: bool) -> Self {
        if access.has_token(request) {
            Self::Trusted
        } else if is_own_host {
            Self::Anonymous
        } else {
            Self::Foreign
        }
    }

    /// Promotes an anonymous reader to a trusted one if the member is set to show credentials.
    pub(crate) fn at(self, instance: &impl Instance) -> Self {
        let disclosure = instance.samples().map(|all| Disclosure::of(&all.formatter));
        match (self, disclosure) {
            (Self::Anonymous, Some(Disclosure::Shown)) => Self::Trusted,
            _ => self,
        }
    }

    /// What this reader sees in place of a key's text; `None` if it sees the text.
    pub(crate) fn substitute<A: Admin>(
        self,
        admin: &A,
        limit: &Limit<'_, A::Mem>,
        text: &str,
        key: Key,
    ) -> Option<String> {
        match self {
            Self::Trusted => None,
            Self::Anonymous => {
                // The adapter may know that a key is a credential although its name does not say
                // so.
                let is_secret = limit.rule.is_some() && admin.has_secret_key(limit.index);
                masked_key(text, key, limit.rule, is_secret)
            }
            Self::Foreign => Some(id_text(key)),
        }
    }

    /// Adds a `note` on how to get the keys to a JSON object that has ids in their place.
    pub(crate) fn annotated(self, page: Response) -> Response {
        if self != Self::Foreign || !page.body.contains("id=#") {
            return page;
        }
        let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(&page.body) else {
            return page;
        };
        fields.insert("note".to_owned(), IDS_NOTE.into());
        Response::json(page.status, &fields)
    }

    /// A rule's description as this reader sees it.
    pub(crate) fn description(self, rule: &Rule, extensions: &Extensions) -> String {
        match self {
            Self::Trusted => extensions.describe(rule),
            Self::Anonymous | Self::Foreign => masked_rule(rule, extensions),
        }
    }

    /// The name of a rule's set of counters as this reader sees it. The name can contain a
    /// credential. Commands accept both the whole and the masked name.
    pub(crate) fn limiter(self, rule: &Rule) -> &str {
        match self {
            Self::Trusted => &rule.limiter,
            Self::Anonymous | Self::Foreign => masked_limiter(rule),
        }
    }
}

/// Whether a `Host` header is an address, or a name that no web site can have.
pub fn is_private_host(host: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default();
    let name = name.to_ascii_lowercase();
    let name = name.trim_end_matches('.');
    is_local(host) || !name.contains('.') || PRIVATE_DOMAINS.iter().any(|end| name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_anyone_can_register_are_foreign() {
        for host in [
            "",
            "10.0.0.1:9090",
            "[::ffff:10.0.0.1]:9090",
            "gabiond:9090",
            "gabion.limits.svc",
            "gabion.limits.svc.cluster.local.:9090",
            "Host.Docker.Internal",
        ] {
            assert!(is_private_host(host), "{host}");
        }
        for host in [
            "a.example",
            "a.example.:1",
            "svc.example",
            "10.0.0.1.example",
        ] {
            assert!(!is_private_host(host), "{host}");
        }
    }
}
