//! The settings `response_headers` and `dynamic_metadata`.
//!
//! They choose what a rate-limit response carries besides its verdict: headers for the client, such
//! as `X-RateLimit-Remaining`, and metadata for Envoy's access log.

use gabion::config::{ResponseHeaders, When, not_one_of};
use gabion_admit::headers::Families;
use gabion_rule::policy::values::OneOrMany;
use serde::Deserialize;

/// What responses carry in addition to the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answers {
    /// Which responses carry headers.
    pub headers: When,
    /// Which answers to `POST /check` carry headers: by default all.
    pub request_headers: When,
    /// Which header families are sent.
    pub families: Families,
    /// Which responses carry `dynamic_metadata`.
    pub metadata: When,
    /// Whether the metadata also has the fields of envoyproxy/ratelimit.
    pub reference_fields: bool,
}

impl Answers {
    pub(super) fn new(headers: ResponseHeaders, metadata: Metadata) -> Self {
        Answers {
            headers: headers.when,
            request_headers: if headers.is_when_stated {
                headers.when
            } else {
                When::Always
            },
            families: headers.families,
            metadata: metadata.when,
            reference_fields: metadata.reference_fields,
        }
    }
}

impl Default for Answers {
    fn default() -> Self {
        Self::new(ResponseHeaders::default(), Metadata::default())
    }
}

/// The `dynamic_metadata` value that enables the fields of envoyproxy/ratelimit.
const REFERENCE: &str = "reference";

/// `dynamic_metadata`: at most one of `denied`, `always` and `off`, and optionally `reference`.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(try_from = "OneOrMany<String>")]
pub(super) struct Metadata {
    when: When,
    reference_fields: bool,
}

impl TryFrom<OneOrMany<String>> for Metadata {
    type Error = String;

    fn try_from(OneOrMany(words): OneOrMany<String>) -> Result<Self, String> {
        let mut when = None;
        let mut reference_fields = false;
        for word in &words {
            match When::of(word) {
                Some(_) if when.is_some() => {
                    return Err("denied, always and off cannot be combined; keep one".to_owned());
                }
                Some(parsed) => when = Some(parsed),
                None if word == REFERENCE => reference_fields = true,
                None => return Err(not_one_of(word, &[&When::WORDS[..], &[REFERENCE]].concat())),
            }
        }
        if when == Some(When::Off) && reference_fields {
            let why = "off sends no metadata; remove reference, or write denied or always";
            return Err(why.to_owned());
        }
        Ok(Self {
            when: when.unwrap_or_default(),
            reference_fields,
        })
    }
}
