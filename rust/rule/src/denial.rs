//! A rule's custom response to a denied request: its status, body and extra headers.
//!
//! The values are validated here when the configuration loads, because the adapters copy them into
//! HTTP responses. Validation bounds their size, and prevents header injection by rejecting line
//! breaks and other control characters in headers.

use crate::duration::shorten;
use crate::error::RuleError;
use crate::limits::{
    MAX_CONTENT_TYPE_BYTES, MAX_RAW_BODY_BYTES, MAX_RAW_HEADER_BYTES, MAX_RAW_HEADERS,
};

/// The status, body and headers that a rule sends when it denies a request.
///
/// `raw_body` is the body, of 1 to 16,384 bytes, and `raw_body_type` is its media type, of 1 to 128
/// visible ASCII characters. In nginx they override `gabion_reject_body`, which overrides error
/// pages. `raw_headers` adds up to 16 headers, whose names and values have at most 1,024 bytes
/// each. Framing headers and headers that Gabion sets are rejected.
///
/// A response changes no verdict, so it is in neither the identity of the rule's counters nor the
/// digest by which members compare their settings.
// defines: rule-31, pol-18
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Denial {
    /// The HTTP status, from 400 to 599. `None` selects the adapter's setting.
    pub status: Option<u16>,
    /// The body, 1 to [`MAX_RAW_BODY_BYTES`] bytes. `None` selects the adapter's default.
    pub body: Option<String>,
    /// The `content-type`, in visible ASCII and spaces. `None` selects the adapter's default.
    pub content_type: Option<String>,
    /// Header names and values, in the order written. Names are HTTP tokens; values are visible
    /// ASCII, spaces and tabs.
    pub headers: Vec<(String, String)>,
}

/// Headers that a rule may not set, because the server or the limiter controls them.
const RESERVED_HEADERS: [&str; 7] = [
    "connection",
    "content-length",
    "content-type",
    "retry-after",
    "server",
    "transfer-encoding",
    "upgrade",
];

impl Denial {
    /// Creates a denial with a body and no headers.
    ///
    /// # Errors
    /// The body or the content type is empty or too long, or the type has invalid characters.
    pub fn new(body: &str, content_type: Option<&str>) -> Result<Denial, RuleError> {
        if body.is_empty() || body.len() > MAX_RAW_BODY_BYTES {
            return Err(RuleError::OutOfRange {
                setting: "raw_body",
                text: shorten(body),
                why: format!("it must be 1 to {MAX_RAW_BODY_BYTES} bytes; omit it for the default"),
            });
        }
        if let Some(text) = content_type.filter(|text| !is_content_type(text)) {
            return Err(RuleError::Malformed {
                setting: "raw_body_type",
                text: shorten(text),
                why: format!("it must be 1 to {MAX_CONTENT_TYPE_BYTES} visible ASCII characters"),
                hint: "a media type like application/json",
            });
        }
        Ok(Denial {
            status: None,
            body: Some(body.to_owned()),
            content_type: content_type.map(str::to_owned),
            headers: Vec::new(),
        })
    }

    /// Adds a header.
    ///
    /// # Errors
    /// The header is invalid, reserved or a duplicate, or there are too many. It is not added.
    pub fn add_header(&mut self, name: &str, value: &str) -> Result<(), RuleError> {
        if !is_header_name(name) {
            let why = "it is not a valid header name".to_owned();
            return Err(bad_header(name, why, "a name like X-Registry"));
        }
        let lower = name.to_ascii_lowercase();
        if RESERVED_HEADERS.contains(&lower.as_str()) {
            let why = "a rule cannot set this header".to_owned();
            return Err(bad_header(
                name,
                why,
                "another header, or raw_body_type for Content-Type",
            ));
        }
        if !is_header_value(value) {
            let why = format!("it must be 1 to {MAX_RAW_HEADER_BYTES} visible ASCII characters");
            return Err(bad_header(
                value,
                why,
                "a value on one line, without spaces around it",
            ));
        }
        if self
            .headers
            .iter()
            .any(|(other, _)| other.eq_ignore_ascii_case(name))
        {
            let why = "this header is listed twice".to_owned();
            return Err(bad_header(name, why, "each header once"));
        }
        if self.headers.len() == MAX_RAW_HEADERS {
            let why = format!("a rule has at most {MAX_RAW_HEADERS} headers");
            return Err(bad_header(name, why, "fewer headers"));
        }
        self.headers.push((name.to_owned(), value.to_owned()));
        Ok(())
    }
}

fn is_content_type(text: &str) -> bool {
    (1..=MAX_CONTENT_TYPE_BYTES).contains(&text.len())
        && text.bytes().all(|b| b == b' ' || b.is_ascii_graphic())
}

fn is_header_name(name: &str) -> bool {
    (1..=MAX_RAW_HEADER_BYTES).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
}

fn is_header_value(value: &str) -> bool {
    (1..=MAX_RAW_HEADER_BYTES).contains(&value.len())
        && value.trim_matches([' ', '\t']) == value
        && value
            .bytes()
            .all(|b| b == b' ' || b == b'\t' || b.is_ascii_graphic())
}

fn bad_header(text: &str, why: String, hint: &'static str) -> RuleError {
    RuleError::Malformed {
        setting: "raw_headers",
        text: shorten(text),
        why,
        hint,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_and_content_type_are_validated() {
        assert!(Denial::new("slow down", None).is_ok());
        assert!(Denial::new("{}", Some("application/json; charset=utf-8")).is_ok());
        assert!(Denial::new(&"x".repeat(MAX_RAW_BODY_BYTES), None).is_ok());
        assert!(Denial::new(&"x".repeat(MAX_RAW_BODY_BYTES + 1), None).is_err());
        assert!(Denial::new("", None).is_err());
        for bad in ["", "text/plain\r\nx: y", "t\u{e4}xt"] {
            let error = Denial::new("x", Some(bad)).unwrap_err();
            assert_eq!(error.setting(), "raw_body_type");
        }
    }

    #[test]
    fn invalid_reserved_and_duplicate_headers_are_rejected() {
        let mut denial = Denial::default();
        denial
            .add_header("Docker-Distribution-API-Version", "registry/2.0")
            .unwrap();
        for (name, value) in [
            ("", "x"),
            ("a b", "x"),
            ("a:", "x"),
            ("x", ""),
            ("x", "a\r\nb: c"),
            ("x", " a"),
            ("x", "\u{e4}"),
            ("Content-Length", "3"),
            ("retry-after", "3"),
            ("docker-distribution-api-version", "registry/2.0"),
        ] {
            let error = denial.add_header(name, value).unwrap_err();
            assert_eq!(error.setting(), "raw_headers", "{name}: {value}");
        }
        assert_eq!(denial.headers.len(), 1);
        for n in 1..MAX_RAW_HEADERS {
            denial.add_header(&format!("x-{n}"), "y z").unwrap();
        }
        assert!(denial.add_header("x-more", "y").is_err());
    }
}
