//! Builds the query of an admin request, and notes whether it must stay out of the URL.
//!
//! A counter's key can be a credential, such as an API key, and proxies log URLs. The client
//! therefore sends such a query in a header.

use gabion_admin::api::routes::Route;
use gabion_observe::masking::has_unmasked_credential;

use super::escaped;

/// The parameters that take a counter's key. The client cannot tell whether a short key is a
/// credential, so it treats all keys as private.
const KEY_PARAMETERS: [&str; 3] = ["descriptor", "entry", "key"];

/// The path and query of a request.
pub(in crate::cli) struct Query {
    pub(super) path: &'static str,
    /// Percent-encoded, without the question mark.
    pub(super) parameters: String,
    has_key: bool,
    /// Whether any value looks like a credential. A rule's name or the reason for a ban can contain
    /// one too.
    has_credential: bool,
}

impl Query {
    pub(in crate::cli) fn new(route: Route) -> Self {
        Self {
            path: route.spec().path,
            parameters: String::new(),
            has_key: false,
            has_credential: false,
        }
    }

    /// Adds a parameter once for each of `values`, which may be an `Option`.
    pub(in crate::cli) fn with(
        mut self,
        name: &str,
        values: impl IntoIterator<Item = impl ToString>,
    ) -> Self {
        for value in values {
            let value = value.to_string();
            self.has_key |= KEY_PARAMETERS.contains(&name);
            self.has_credential |= has_unmasked_credential(&value);
            let separator = if self.parameters.is_empty() { "" } else { "&" };
            self.parameters += &format!("{separator}{name}={}", escaped(&value));
        }
        self
    }

    /// Whether it should stay out of access logs.
    pub(super) fn is_private(&self) -> bool {
        self.has_key || self.has_credential
    }

    /// The path with all parameters.
    pub(super) fn url(&self) -> String {
        match &*self.parameters {
            "" => self.path.to_owned(),
            parameters => format!("{}?{parameters}", self.path),
        }
    }
}
