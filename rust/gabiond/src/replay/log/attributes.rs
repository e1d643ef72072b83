//! Finds the attributes that rules read among the fields of a log line.
//!
//! Fields have the names of nginx's variables, or of JSON keys. Names are compared without case and
//! punctuation, so `remote_addr` is also `remoteAddr`, and `client_ip` is also `client.ip`. Each
//! attribute has a list of candidate fields, and takes the first that a line fills. The option
//! `--bind ATTRIBUTE=FIELD` replaces that list.

use std::borrow::Cow;
use std::net::SocketAddr;

use gabion_rule::normal_form;

use super::client;

/// The usual names of one attribute, and of the fields that hold it, best first. The first field is
/// an nginx variable.
struct Kind {
    attributes: &'static str,
    fields: &'static [(&'static str, Part)],
}

/// The part of a field that is the attribute.
#[derive(Clone, Copy)]
enum Part {
    Whole,
    /// Without a port.
    Address,
    /// Without the port that always follows it, even after IPv6 without brackets.
    Socket,
    /// The last address of a forwarded header, where Envoy appends its peer.
    LastHop,
    /// The first word of a request line.
    Method,
    /// The normalised path of a request line or target.
    Path,
    /// A host without its port.
    Host,
    /// The host of an absolute URL.
    UrlHost,
    /// Percent-decoded.
    Encoded,
}

const fn kind(attributes: &'static str, fields: &'static [(&'static str, Part)]) -> Kind {
    Kind { attributes, fields }
}

// After the general names come those of Caddy (`request.`), Traefik, Envoy Gateway, Google Cloud
// (`http_request.`), Azure (`properties.`), Cloudflare (`client_request_`) and W3C (`c-`, `cs`).
const TIME: &str = "msec time_iso8601 time_local start_time start_utc timestamp time ts datetime \
    date edge_start_timestamp timestamp(ms)";
const PEER: &str = "remote_addr client_ip remote_ip remote_address client_addr client ip \
    downstream_remote_address downstream_remote_address_without_port request.remote_ip \
    client_host request.remote_addr http_request.remote_ip properties.client_ip c-ip";
const FORWARDED: &str = "http_x_forwarded_for x_forwarded_for forwarded_for xff \
    request.headers.x_forwarded_for request_x_forwarded_for cs(x-forwarded-for) logged_hops";
const PATH: &str = "uri request_uri path request_path url request request.uri request_url \
    x-envoy-origin-path http_request.request_url properties.original_request_uri_with_args \
    properties.request_uri client_request_uri client_request_path cs-uri-stem";
const METHOD: &str = "request_method method request http_request.request_method \
    properties.http_method client_request_method cs-method";
const STATUS: &str = "status response_code status_code downstream_status http_request.status \
    properties.http_status properties.http_status_code edge_response_status sc-status";
const HOST: &str = "host http_host authority server_name request.host properties.original_host \
    properties.host properties.host_name client_request_host x-host-header cs(host)";
const URL: &str = "request_url http_request.request_url";
const USER: &str = "remote_user user user_id client_username cs-username";
const USER_AGENT: &str = "http_user_agent user_agent request.headers.user_agent \
    request_user_agent http_request.user_agent properties.user_agent client_request_user_agent";
const REFERER: &str = "http_referer referer request.headers.referer request_referer \
    http_request.referer properties.referer client_request_referer cs(referer)";
const ADDRESSES: &str = "peer client_ip ip remote_address remote_addr binary_remote_addr";
const KINDS: [Kind; 10] = [
    kind("time", &[(TIME, Part::Whole)]),
    kind(
        ADDRESSES,
        &[
            (PEER, Part::Address),
            ("client_socket", Part::Socket),
            (FORWARDED, Part::LastHop),
        ],
    ),
    kind("forwarded", &[(FORWARDED, Part::Whole)]),
    kind("path uri", &[(PATH, Part::Path)]),
    kind("method request_method", &[(METHOD, Part::Method)]),
    kind("status", &[(STATUS, Part::Whole)]),
    kind("host", &[(HOST, Part::Host), (URL, Part::UrlHost)]),
    kind("user", &[(USER, Part::Whole)]),
    kind(
        "user_agent http_user_agent",
        &[(USER_AGENT, Part::Whole), ("cs(user-agent)", Part::Encoded)],
    ),
    kind("referer", &[(REFERER, Part::Whole)]),
];

/// Whether an attribute is the client's address.
pub(in crate::replay) fn is_address(attribute: &str) -> bool {
    ADDRESSES.split(' ').any(|name| name == attribute)
}

/// The last address of a forwarded header, without a port.
pub(in crate::replay) fn last_hop(header: &[u8]) -> Cow<'_, [u8]> {
    Part::LastHop.of(header)
}

/// Whether a field is `X-Forwarded-For`, under any of its names.
pub(in crate::replay) fn is_forwarded(field: &str) -> bool {
    let mut names = FORWARDED.split(' ').chain(["forwarded"]);
    names.any(|name| significant(name).eq(significant(field)))
}

fn kind_of(name: &str) -> Option<&'static Kind> {
    KINDS
        .iter()
        .find(|kind| kind.attributes.split(' ').any(|known| known == name))
}

/// A field that may hold an attribute.
#[derive(Clone, Copy)]
struct Candidate<'n> {
    field: &'n str,
    part: Part,
}

/// A candidate for each of the space-separated `fields`.
fn each_of(fields: &str, part: Part) -> impl Iterator<Item = Candidate<'_>> {
    fields
        .split(' ')
        .map(move |field| Candidate { field, part })
}

/// One `--bind` option: an attribute, and the log's field from which it is read.
#[derive(Clone, Debug)]
pub(in crate::replay) struct Binding {
    pub(in crate::replay) attribute: String,
    pub(in crate::replay) field: String,
}

impl Binding {
    /// The binding of an attribute. The last option wins.
    pub(in crate::replay) fn of<'b>(attribute: &str, all: &'b [Binding]) -> Option<&'b Binding> {
        all.iter().rfind(|binding| binding.attribute == attribute)
    }
}

/// The fields that may hold an attribute, best first.
fn candidates<'n>(name: &'n str, bindings: &'n [Binding]) -> Vec<Candidate<'n>> {
    let binding = Binding::of(name, bindings);
    match (binding, kind_of(name)) {
        (Some(Binding { field, .. }), Some(kind)) => {
            // A bound field is read in the same way as the attribute's usual field.
            let (_, part) = kind.fields[0];
            // A client can forge all addresses of a forwarded header except the last.
            if matches!(part, Part::Address) && is_forwarded(field) {
                return each_of(FORWARDED, Part::LastHop).collect();
            }
            vec![Candidate { field, part }]
        }
        // `account=user` names an attribute, which a log may have under another name.
        (Some(Binding { field, .. }), None) => {
            let mut all = vec![Candidate {
                field,
                part: Part::Whole,
            }];
            all.extend(candidates(field, &[]));
            all
        }
        (None, Some(kind)) => kind
            .fields
            .iter()
            .flat_map(|&(fields, part)| each_of(fields, part))
            .collect(),
        (None, None) => vec![Candidate {
            field: name,
            part: Part::Whole,
        }],
    }
}

/// The nginx variable that holds an attribute, for a suggested configuration.
///
/// An address from a forwarded header is `$remote_addr`, which nginx's realip module sets. A field
/// whose name looks like an nginx variable is used as it is. Anything else gets the attribute's
/// usual variable if it has one, and otherwise the field's name.
pub(in crate::replay) fn nginx_variable(name: &str, bindings: &[Binding]) -> String {
    const PREFIXES: &str = "http_ arg_ cookie_ ssl_ remote_ request_ server_ upstream_ realip_";
    let best = candidates(name, bindings)[0];
    let field = if matches!(best.part, Part::LastHop) {
        "remote_addr"
    } else if PREFIXES.split(' ').any(|p| best.field.starts_with(p)) {
        best.field
    } else if kind_of(name).is_some() {
        candidates(name, &[])[0].field
    } else {
        candidates(best.field, &[])[0].field
    };
    format!("${}", field.replace(|c: char| !c.is_alphanumeric(), "_"))
}

/// The bytes of a field's name that are compared.
pub(super) fn significant(name: &str) -> impl Iterator<Item = u8> + '_ {
    let bytes = name.bytes().filter(|byte| !byte.is_ascii_punctuation());
    bytes.map(|byte| byte.to_ascii_lowercase())
}

/// The position of a wanted field in the array that a parser fills from each line.
pub(super) type FieldIndex = usize;

/// The attributes that a policy reads, and where a log has them.
pub(in crate::replay) struct Attributes {
    /// The fields that are wanted, sorted. A [`FieldIndex`] is a position in this list.
    fields: Vec<Vec<u8>>,
    /// For the time and then each attribute, the fields that may hold it.
    sources: Vec<Vec<Source>>,
}

/// A [`Candidate`], by its field's index.
struct Source {
    index: FieldIndex,
    part: Part,
}

impl Source {
    fn new(candidate: &Candidate<'_>, sorted_fields: &[Vec<u8>]) -> Self {
        let index = sorted_fields
            .partition_point(|field| field.iter().copied().lt(significant(candidate.field)));
        Self {
            index,
            part: candidate.part,
        }
    }
}

impl Attributes {
    pub(in crate::replay) fn new(names: &[String], bindings: &[Binding]) -> Self {
        let names = std::iter::once("time").chain(names.iter().map(String::as_str));
        let all = Vec::from_iter(names.map(|name| candidates(name, bindings)));
        let wanted = all.iter().flatten().map(|candidate| candidate.field);
        // These fields are always parsed, to find the client that a proxy has logged.
        let wanted = wanted.chain(client::FIELDS);
        let mut fields = Vec::from_iter(wanted.map(|name| Vec::from_iter(significant(name))));
        fields.sort_unstable();
        fields.dedup();
        let sources = all
            .iter()
            .map(|list| {
                list.iter()
                    .map(|field| Source::new(field, &fields))
                    .collect()
            })
            .collect();
        Self { fields, sources }
    }

    pub(super) fn field_count(&self) -> usize {
        self.fields.len()
    }

    /// The index of a wanted field, by its [`significant`] bytes.
    pub(super) fn index_of(&self, name: &[u8]) -> Option<FieldIndex> {
        self.fields.binary_search_by(|f| f[..].cmp(name)).ok()
    }

    /// The text of a line's timestamp.
    pub(super) fn time<'l>(&self, fields: &[&'l [u8]]) -> Option<&'l [u8]> {
        let (time, _) = first(&self.sources[0], fields)?;
        Some(time)
    }

    /// Whether this field is the first choice for an attribute.
    pub(super) fn prefers(&self, index: FieldIndex) -> bool {
        self.sources.iter().any(|sources| sources[0].index == index)
    }

    /// Whether a line has any of the attributes.
    pub(super) fn has_any(&self, fields: &[&[u8]]) -> bool {
        self.sources[1..]
            .iter()
            .any(|sources| first(sources, fields).is_some())
    }

    /// Appends the length and value of each attribute to `record`, which is all that later stages
    /// keep of a line. An absent attribute is empty.
    pub(super) fn pack(&self, fields: &[&[u8]], record: &mut Vec<u8>) {
        for sources in &self.sources[1..] {
            let (field, part) = first(sources, fields).unwrap_or((b"", Part::Whole));
            let field = unescape(field);
            let value = part.of(&field);
            record.extend(value.len().to_ne_bytes());
            record.extend_from_slice(&value);
        }
    }
}

/// The values of a record, in the order of the attributes' names.
pub(in crate::replay) fn unpack(mut record: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = record.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(usize::from_ne_bytes(*length))?;
        record = rest;
        Some(value)
    })
}

/// The first of the fields that has a value. Logs write `-` for none.
fn first<'l>(sources: &[Source], fields: &[&'l [u8]]) -> Option<(&'l [u8], Part)> {
    let mut values = sources
        .iter()
        .map(|source| (fields[source.index], source.part));
    values.find(|(value, _)| !matches!(*value, [] | b"-"))
}

impl Part {
    /// Extracts this part of a field.
    fn of(self, field: &[u8]) -> Cow<'_, [u8]> {
        let mut words = field.split(|byte| *byte == b' ');
        match self {
            Part::Whole => field.into(),
            Part::Address if !field.contains(&b':') => field.into(),
            Part::Address => match str::from_utf8(field).map(str::parse::<SocketAddr>) {
                Ok(Ok(address)) => address.ip().to_string().into_bytes().into(),
                _ => field.into(),
            },
            Part::Socket => match without_last_port(field) {
                [b'[', address @ .., b']'] | address => address.into(),
            },
            Part::Host => without_last_port(field).into(),
            // A URL that is only a path has no host.
            Part::UrlHost if field.starts_with(b"/") => Cow::default(),
            Part::UrlHost => {
                let authority = field.split(|byte| b"/?".contains(byte)).nth(2);
                without_last_port(authority.unwrap_or_default()).into()
            }
            Part::Encoded => percent_encoding::percent_decode(field).into(),
            Part::LastHop => {
                let last = field.rsplit(|byte| *byte == b',').next();
                Part::Address.of(last.unwrap_or_default().trim_ascii())
            }
            Part::Method => words.next().unwrap_or_default().into(),
            Part::Path if field.starts_with(b"/") => normal_form::path(field).into(),
            // The target is the second word of a request line, or else the whole field. Without a
            // slash, as in `OPTIONS *`, it has no path.
            Part::Path => match words.nth(1).unwrap_or(field) {
                target if target.contains(&b'/') => normal_form::path(target).into(),
                _ => Cow::default(),
            },
        }
    }
}

fn without_last_port(text: &[u8]) -> &[u8] {
    match text.iter().rposition(|byte| !byte.is_ascii_digit()) {
        Some(at) if text[at] == b':' => &text[..at],
        _ => text,
    }
}

/// Undoes the escapes of nginx (`\x22`), Apache (`\"`) and JSON (`\u0022`).
fn unescape(field: &[u8]) -> Cow<'_, [u8]> {
    if !field.contains(&b'\\') {
        return field.into();
    }
    let mut plain = Vec::new();
    let mut rest = field;
    while let Some(&first) = rest.first() {
        match escape_at(rest) {
            Some((bytes, length)) => {
                plain.extend(bytes);
                rest = &rest[length..];
            }
            None => {
                plain.push(first);
                rest = &rest[1..];
            }
        }
    }
    plain.into()
}

/// What the escape at the start of `text` stands for, and its length.
fn escape_at(text: &[u8]) -> Option<(Vec<u8>, usize)> {
    match text {
        [b'\\', b'x', ..] => Some((vec![hex(text.get(2..4)?)?.to_le_bytes()[0]], 4)),
        [b'\\', b'u', ..] => [6, 12].into_iter().find_map(|length| {
            // A character beyond 16 bits takes two escapes.
            let quoted = [b"\"", text.get(..length)?, b"\""].concat();
            let character: char = serde_json::from_slice(&quoted).ok()?;
            Some((character.to_string().into(), length))
        }),
        [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => Some((vec![*byte], 2)),
        [b'\\', b't', ..] => Some((vec![b'\t'], 2)),
        _ => None,
    }
}

fn hex(digits: &[u8]) -> Option<u32> {
    u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
