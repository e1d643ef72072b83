//! Parses query strings and the descriptors in them.
//!
//! Proxies log URLs, and a key can be a credential, so parameters may also come in a `Gabion-Query`
//! header. Its parameters are appended to those of the URL. The URL then has `query=header`. That
//! parameter is removed only if the header arrives, and is otherwise refused as unknown. So a lost
//! header cannot widen a command or a search to all keys. The command-line client and the console
//! send every key that way.
// defines: ban-23

use percent_encoding::percent_decode_str;

use super::{Request, Response};

/// Carries a query that has a key, because proxies log URLs and a key can be a credential.
pub const QUERY_HEADER: &str = "gabion-query";
/// Stands in the URL for that query. A member that does not get or know the header refuses this
/// parameter, where it would otherwise answer about all keys.
pub const QUERY_IN_HEADER: &str = "query=header";

/// The parameters of a URL and those of its [`QUERY_HEADER`]. spec: ban-23
pub(crate) fn joined(of_url: &str, of_header: Option<String>) -> String {
    let Some(of_header) = of_header else {
        return of_url.to_owned();
    };
    let pairs = of_url.split('&').filter(|pair| *pair != QUERY_IN_HEADER);
    Vec::from_iter(pairs.chain([&*of_header])).join("&")
}

/// The keys and values of a descriptor.
pub type Descriptor = Vec<(Vec<u8>, Vec<u8>)>;

/// The parameters of a request. Values are bytes, as the values of keys are.
pub(crate) struct Query {
    pairs: Vec<(String, Vec<u8>)>,
    usage: &'static str,
}

impl Query {
    /// Parses the query of `request`, and refuses a parameter that is not `known`. `usage` ends
    /// each error message.
    pub(crate) fn parse(
        request: &Request,
        known: &[&str],
        usage: &'static str,
    ) -> Result<Self, Response> {
        let text = request.query.replace('+', " ");
        let mut query = Self {
            pairs: Vec::new(),
            usage,
        };
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = percent_decode_str(name).decode_utf8_lossy().into_owned();
            if !known.contains(&name.as_str()) {
                return Err(query.error(&format!("`{name}` is not known")));
            }
            query
                .pairs
                .push((name, percent_decode_str(value).collect()));
        }
        Ok(query)
    }

    pub(crate) fn error(&self, problem: &str) -> Response {
        Response::error(400, format!("{problem}; write {}", self.usage))
    }

    pub(crate) fn all(&self, name: &'static str) -> impl Iterator<Item = &[u8]> {
        let named = self.pairs.iter().filter(move |(given, _)| given == name);
        named.map(|(_, value)| &**value)
    }

    /// The value of a parameter that may be given at most once, and must be text.
    pub(crate) fn one(&self, name: &'static str) -> Result<Option<&str>, Response> {
        if self.all(name).count() > 1 {
            return Err(self.error(&format!("`{name}` is given twice")));
        }
        let value = self.all(name).next().map(std::str::from_utf8).transpose();
        value.map_err(|_| self.error(&format!("`{name}` is not UTF-8")))
    }

    pub(crate) fn number<T: std::str::FromStr>(
        &self,
        name: &'static str,
    ) -> Result<Option<T>, Response> {
        let value = self.one(name)?.map(str::parse).transpose();
        value.map_err(|_| self.error(&format!("{name} is not a number, or is too large")))
    }
}

/// Splits `key=value`.
pub(crate) fn parse_entry(text: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let at = text.iter().position(|byte| *byte == b'=')?;
    (at > 0).then(|| (text[..at].to_vec(), text[at + 1..].to_vec()))
}

/// Parses `key=value,key=value`. A comma within a value is written `\,`, and `\\` is one backslash.
///
/// # Errors
/// A part is not `key=value`.
pub fn parse_descriptor(mut text: &[u8]) -> Result<Descriptor, String> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    loop {
        text = match text {
            [] => break,
            [b',', rest @ ..] => {
                parts.push(std::mem::take(&mut part));
                rest
            }
            [b'\\', byte @ (b',' | b'\\'), rest @ ..] | [byte, rest @ ..] => {
                part.push(*byte);
                rest
            }
        };
    }
    let entries = parts.iter().chain([&part]).map(|part| {
        let shown = String::from_utf8_lossy(part);
        parse_entry(part).ok_or(format!(
            "\"{shown}\" is not an entry; write key=value,key=value"
        ))
    });
    entries.collect()
}
