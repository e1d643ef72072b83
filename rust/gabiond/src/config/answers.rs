//! The settings `response_headers` and `dynamic_metadata`.
//!
//! They choose what a rate-limit response carries besides its verdict: headers for the client, such
//! as `X-RateLimit-Remaining`, and metadata for Envoy's access log. `When` says whether that
//! happens always, never or only on a denial. A header *family* is one convention for the names and
//! values of those headers. Errors are reported to the `MapReader`, and reading continues with
//! defaults.

use gabion::config::{FAMILIES, When, response_headers, unknown};
use gabion_admit::headers::Families;
use gabion_rule::policy::MapReader;

/// What responses carry in addition to the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answers {
    /// Which responses carry headers.
    pub headers: When,
    /// Which header families are sent.
    pub families: Families,
    /// Which responses carry `dynamic_metadata`.
    pub metadata: When,
    /// Whether the metadata also has the fields of envoyproxy/ratelimit.
    pub reference_fields: bool,
}

impl Default for Answers {
    fn default() -> Self {
        Answers {
            headers: When::default(),
            families: FAMILIES,
            metadata: When::default(),
            reference_fields: false,
        }
    }
}

/// The `dynamic_metadata` value that enables the fields of envoyproxy/ratelimit.
const REFERENCE: &str = "reference";

pub(super) fn answers(map: &mut MapReader<'_, '_>) -> Answers {
    let (headers, families) = response_headers(map);
    let mut answers = Answers {
        headers,
        families,
        ..Answers::default()
    };
    metadata(map, &mut answers);
    answers
}

/// Reads `dynamic_metadata`: at most one of `denied`, `always` and `off`, and optionally
/// `reference`.
fn metadata(map: &mut MapReader<'_, '_>, answers: &mut Answers) {
    const KEY: &str = "dynamic_metadata";
    let mut when = None;
    for word in map.texts(KEY).unwrap_or_default() {
        match When::of(word) {
            Some(_) if when.is_some() => {
                map.problem(KEY, "denied, always and off cannot be combined; keep one");
            }
            Some(parsed) => when = Some(parsed),
            None if word == REFERENCE => answers.reference_fields = true,
            None => unknown(map, KEY, word, &[&When::WORDS, &[REFERENCE]]),
        }
    }
    if when == Some(When::Off) && answers.reference_fields {
        map.problem(
            KEY,
            "off sends no metadata; remove reference, or write denied or always",
        );
    }
    answers.metadata = when.unwrap_or_default();
}
