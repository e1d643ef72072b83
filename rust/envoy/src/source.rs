//! Says where in a request or its response a value is found, and reads it from Envoy.

use std::borrow::Cow;

use gabion::http_request::{Field, Router};
use gabion_rule::normal_form::without_port;
use gabion_rule::on_off::is_off;
use gabion_rule::policy::yaml::Node;
use gabion_rule::policy::{MapReader, Problems};

use crate::ffi::{Headers, HostStream, LastType, Metadata};
use crate::token_usage;

type Value<'s> = Option<Cow<'s, [u8]>>;

/// A value under `bind`, `hits`, `estimate` or `cost`, such as `{header: x-api-key}`.
pub(crate) enum Source {
    /// A constant. `off` is the empty constant, since an empty attribute counts as absent.
    Value(String),
    /// A request header, by its name in lower case.
    Header(String),
    /// The value under `key` in the namespace `space` of Envoy's dynamic or route metadata.
    Metadata {
        of: Metadata,
        space: String,
        key: String,
        /// The type that the value last had, which the next read tries first.
        last_type: LastType,
        /// Whether the key is one of [`token_usage::KEYS`]. If plain metadata lacks such a key, it
        /// is read from the typed message in which Envoy reports an LLM response's tokens.
        may_be_usage: bool,
    },
    /// A value that another filter has stored for the request.
    FilterState(String),
    /// A header or, failing that, a trailer.
    ResponseHeader(String),
    /// The size of the response, as Envoy has counted it.
    ResponseBytes,
}

/// What a source is read for, which decides the forms that it may have.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Purpose {
    /// A value under `bind`.
    Attribute,
    /// `hits`, which is charged at once, or `estimate`, which is held until the real cost is known.
    /// Both are read on arrival, and so cannot be a response header.
    Hits,
    /// `cost`, which is read when the request ends.
    FinalCost,
}

impl Source {
    pub(crate) fn is_off(&self) -> bool {
        matches!(self, Source::Value(text) if text.is_empty())
    }

    /// Whether the value exists only once there is a response.
    pub(crate) fn is_of_response(&self) -> bool {
        match self {
            Source::Metadata { space, .. } => space == token_usage::NAMESPACE,
            Source::ResponseHeader(_) | Source::ResponseBytes => true,
            Source::Value(_) | Source::Header(_) | Source::FilterState(_) => false,
        }
    }

    /// Parses a source, or adds to `problems` and returns `None`. `path` names the YAML key in
    /// errors.
    pub(crate) fn parse(
        node: &Node,
        path: &str,
        purpose: Purpose,
        problems: &Problems,
    ) -> Option<Self> {
        if let Some(text) = node.as_text() {
            return match Self::from_text(text, purpose) {
                Ok(source) => Some(source),
                Err(why) => {
                    problems.at(node.pos, path, why);
                    None
                }
            };
        }
        let mut map = MapReader::new(node, path, problems)?;
        // Every form that the purpose allows is tried, so that a map with two forms is an error.
        let mut found = Vec::new();
        if let Some(key) = map.text("filter_state") {
            found.push(Self::FilterState(key.into()));
        }
        found.extend(header(&mut map, "header").map(Self::Header));
        for (key, of) in [
            ("metadata", Metadata::Dynamic),
            ("route_metadata", Metadata::Route),
        ] {
            if let Some(space) = map.text(key) {
                let key = map.required_text("key").unwrap_or_default();
                let may_be_usage = token_usage::KEYS.contains(&key);
                // The keys of this namespace are known, so a misspelt one can be reported.
                if space == token_usage::NAMESPACE && !may_be_usage {
                    map.problem("key", gabion::config::not_one_of(key, &token_usage::KEYS));
                }
                found.push(Self::Metadata {
                    may_be_usage,
                    of,
                    space: space.into(),
                    key: key.into(),
                    last_type: LastType::default(),
                });
            }
        }
        if purpose == Purpose::Attribute {
            found.extend(map.text("value").map(|text| Self::Value(text.into())));
        }
        if purpose != Purpose::Hits {
            found.extend(header(&mut map, "response_header").map(Self::ResponseHeader));
        }
        map.finish();
        if found.len() == 1 {
            return found.pop();
        }
        // An earlier problem, such as a misspelt key, may be the cause. This one would only repeat
        // it.
        if problems.is_empty() {
            let why = "name exactly one source, such as {header: NAME}";
            problems.at(node.pos, path, why);
        }
        None
    }

    /// The short forms, which are text rather than a map.
    fn from_text(text: &str, purpose: Purpose) -> Result<Self, &'static str> {
        match purpose {
            Purpose::Attribute | Purpose::FinalCost if text == "response_bytes" => {
                Ok(Self::ResponseBytes)
            }
            Purpose::Attribute if is_off(text) => Ok(Self::Value(String::new())),
            Purpose::Attribute => Err("write {header: NAME}, or {value: TEXT} for a constant"),
            _ if text.parse::<u64>().is_ok() => Ok(Self::Value(text.into())),
            _ => Err("write a whole number, or a source such as {filter_state: KEY}"),
        }
    }

    /// The source's value for this request; `None` if the request has none.
    #[inline]
    pub(crate) fn read<'s>(&'s self, host: &'s HostStream<'_>) -> Value<'s> {
        // The usual source stays inline, so that a request does not load the code of the others.
        match self {
            Self::Header(name) => Some(host.request_header(name)?.into()),
            _ => self.read_any(host),
        }
    }

    #[inline(never)]
    fn read_any<'s>(&'s self, host: &'s HostStream<'_>) -> Value<'s> {
        Some(match self {
            Self::Value(text) => text.as_bytes().into(),
            Self::Header(name) => host.request_header(name)?.into(),
            Self::Metadata {
                of,
                space,
                key,
                last_type,
                may_be_usage,
            } => match host.metadata(*of, space, key, last_type) {
                None if *may_be_usage => {
                    let (type_url, message) = host.typed_metadata(*of, space)?;
                    token_usage::read(type_url, message, key)?.into()
                }
                value => value?,
            },
            Self::FilterState(key) => host.filter_state(key)?.into(),
            Self::ResponseHeader(name) => host
                .header(Headers::Response, name)
                .or_else(|| host.header(Headers::ResponseTrailers, name))?
                .into(),
            Self::ResponseBytes => host.response_bytes()?.to_string().into_bytes().into(),
        })
    }
}

/// Reads a header's name from the configuration. A pseudo-header such as `:path` is allowed.
fn header(map: &mut MapReader<'_, '_>, key: &'static str) -> Option<String> {
    let name = map.text(key)?;
    if name
        .trim_start_matches(':')
        .parse::<hyper::header::HeaderName>()
        .is_err()
    {
        map.problem(key, format!("`{name}` is not a header's name"));
    }
    Some(name.to_ascii_lowercase())
}

/// Reads an attribute that needs no binding. `Peer` is the other end of the connection, whereas
/// `RemoteAddress` is the client as Envoy sees it, perhaps from `x-forwarded-for`.
#[inline(always)]
pub(crate) fn standard<'s>(field: Field, host: &'s HostStream<'_>) -> Value<'s> {
    let name = match field {
        Field::Path => ":path",
        Field::Method => ":method",
        Field::Forwarded => "x-forwarded-for",
        Field::Peer => return Some(without_port(host.peer()?).into()),
        Field::RemoteAddress | Field::Host => return rewritten(field, host),
    };
    Some(host.request_header(name)?.into())
}

/// The two standard attributes that are normalized: the host, and the client's address without its
/// port.
#[inline(never)]
fn rewritten<'s>(field: Field, host: &'s HostStream<'_>) -> Value<'s> {
    match field {
        Field::Host => Some(field.value(host.request_header(":authority")?, Router::Envoy)),
        _ => Some(without_port(host.remote_address()?).into()),
    }
}
