//! Puts rate-limit headers, such as `X-RateLimit-Remaining`, into a response of the tower layer.
//!
//! A `Decision` borrows its limiter, so it cannot move into the future that awaits the inner
//! service. The header values are therefore formatted when the request is decided, and kept in one
//! buffer until there is a response.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use smallvec::SmallVec;

use crate::{Decision, Families};

/// The rate-limit headers of a decision, until there is a response.
#[derive(Default)]
pub(super) struct HeaderList {
    /// Each name, and where its value ends in `text`.
    ends: SmallVec<[(&'static str, usize); 8]>,
    text: SmallVec<[u8; 160]>,
}

impl HeaderList {
    /// `None` if there are no headers: no family of headers is selected, or no enforced rule
    /// applied.
    pub(super) fn of(decision: &Decision<'_>, families: Families) -> Option<Box<HeaderList>> {
        if families == Families::NONE || decision.remaining().is_none() {
            return None;
        }
        let mut list = Box::<HeaderList>::default();
        decision.headers(families, |name, value| {
            list.text.extend_from_slice(value);
            list.ends.push((name, list.text.len()));
        });
        Some(list)
    }

    /// Replaces any headers of the same names. All values share one allocation.
    pub(super) fn insert_into(&self, headers: &mut HeaderMap) {
        let text = Bytes::copy_from_slice(&self.text);
        // The error is ignored: a map that cannot grow has no room for the headers either way.
        let _ = headers.try_reserve(self.ends.len());
        let mut start = 0;
        for &(name, end) in &self.ends {
            let value = HeaderValue::from_maybe_shared(text.slice(start..end));
            match (usual_name(name), value) {
                (Some(name), Ok(value)) => drop(headers.insert(name, value)),
                _ => insert(headers, name, &text[start..end]),
            }
            start = end;
        }
    }
}

/// Inserts a header, and skips it if it is invalid. Names and values from a policy were validated
/// when the policy was read.
pub(super) fn insert(headers: &mut HeaderMap, name: &str, value: &[u8]) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value)) {
        headers.insert(name, value);
    }
}

/// Returns a constant for each header name that an admitted request can get, because parsing the
/// name would allocate.
fn usual_name(name: &str) -> Option<HeaderName> {
    Some(match name {
        "X-RateLimit-Limit" => const { HeaderName::from_static("x-ratelimit-limit") },
        "X-RateLimit-Remaining" => const { HeaderName::from_static("x-ratelimit-remaining") },
        "X-RateLimit-Reset" => const { HeaderName::from_static("x-ratelimit-reset") },
        "RateLimit-Policy" => const { HeaderName::from_static("ratelimit-policy") },
        "RateLimit" => const { HeaderName::from_static("ratelimit") },
        "RateLimit-Name" => const { HeaderName::from_static("ratelimit-name") },
        _ => return None,
    })
}
