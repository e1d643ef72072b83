//! Decides what a caller of the admin API sees of keys, and of the values in rules.
//!
//! A key names a client, and can be a credential. So a request without the admin token gets each
//! key as `id=#` and its id, which is the key's hash, and gets neither networks nor the reasons of
//! bans. A JSON reply with such an id has a `note` that says how to get the keys. In a rule's
//! description, that reader gets `***` for each credential, and for each value of an attribute that
//! the rule counts by. Texts are stored whole and hidden by the member that shows them, so this
//! also covers keys that come from peers.
//!
//! Logs and metric labels mask only credentials (see [`gabion_observe::credential`]), unless
//! `observe.values` is `shown`. A path keeps what precedes the credential, and the key of an nginx
//! zone is judged by the names of its variables. A masked key ends in `#` and its id. A command
//! with that text means the key of that id, also under another rule, unless the member lacks the
//! whole text. A mask without an id is refused.
// defines: ban-15, ban-16

use gabion_observe::key_id::id_text;
use gabion_observe::masking::{Disclosure, anonymous_rule, masked_key, masked_limiter};
use gabion_rule::{Key, Rule};
use serde_json::{Map, Value};

use crate::instance::Limit;
use crate::service::{Admin, Response};

const IDS_NOTE: &str = "keys are given by id, because the request lacks the admin token";

/// Who reads a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// Has the admin token, and sees keys whole.
    Trusted,
    /// Lacks the token, and sees only the ids of keys.
    Anonymous,
}

impl Reader {
    /// What this reader sees in place of a key's text; `None` if it sees the text.
    pub(crate) fn substitute(self, key: Key) -> Option<String> {
        match self {
            Self::Trusted => None,
            Self::Anonymous => Some(id_text(key)),
        }
    }

    /// Adds a `note` on how to get the keys to a JSON object that has ids in their place.
    pub(crate) fn annotated(self, page: Response) -> Response {
        if self == Self::Trusted || !page.body.contains("id=#") {
            return page;
        }
        let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(&page.body) else {
            return page;
        };
        fields.insert("note".to_owned(), IDS_NOTE.into());
        Response::json(page.status, &fields)
    }

    /// A rule's description as this reader sees it.
    pub(crate) fn description(self, rule: &Rule) -> String {
        match self {
            Self::Trusted => rule.describe(),
            Self::Anonymous => anonymous_rule(rule),
        }
    }

    /// The name of a rule's set of counters as this reader sees it. The name can contain a
    /// credential. Commands accept both the whole and the masked name.
    pub(crate) fn limiter(self, rule: &Rule) -> &str {
        match self {
            Self::Trusted => &rule.limiter,
            Self::Anonymous => masked_limiter(rule),
        }
    }
}

/// A key's text for a message that is also logged, and so must hold no credential.
pub(crate) fn loggable_key(admin: &dyn Admin, limit: &Limit<'_>, text: &str, key: Key) -> String {
    let disclosure = admin.samples().map(|all| Disclosure::of(&all.formatter));
    if disclosure == Some(Disclosure::Shown) {
        return text.to_owned();
    }
    // The adapter may know that a key is a credential although its name does not say so.
    let is_secret = limit.rule.is_some() && admin.has_secret_key(limit.index);
    masked_key(text, key, limit.rule, is_secret).unwrap_or_else(|| text.to_owned())
}
