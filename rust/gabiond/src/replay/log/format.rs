//! Splits a log line into fields, by a given `log_format` or by the built-in format that fits it.
//!
//! The format is chosen for each line, so logs can be mixed. A line is JSON if it starts with a
//! brace, or follows the columns of an earlier W3C header. Otherwise its first words select one of
//! the templates below, which are written as nginx's `log_format`. The last resort is Caddy's
//! console format.

use std::net::IpAddr;

use memchr::memmem;
use smallvec::{SmallVec, smallvec};

use super::attributes::{Attributes, FieldIndex, significant};
use super::client::{ClientFrom, LoggedClient, first_address};
use super::json;
use super::template::{Template, format_string};
use super::time::Times;

/// The common format, then what the combined format and nginx's packaged `main` add to it.
const COMMON: &str = concat!(
    r#"$remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent"#,
    r#" "$http_referer" "$http_user_agent" "$http_x_forwarded_for""#
);
/// How many of the last fields a line may lack.
const COMMON_OPTIONAL_FIELDS: usize = 3;
const ENVOY: &str = concat!(
    r#"[$start_time] "$request" $status $response_flags $bytes_received $bytes_sent $duration"#,
    r#" $upstream_service_time "$http_x_forwarded_for" "$http_user_agent" "$request_id" "$host""#
);
/// `option httplog`. Counters, cookies and captured headers come before the request.
const HAPROXY: &str =
    r#"$client_socket [$time_local] $frontend $backend $timers $status $bytes_sent $_ "$request""#;
/// A Classic Load Balancer's. An Application Load Balancer's has a type before it.
const ELB: &str = concat!(
    "$time $elb $client_socket $target $request_processing_time $target_processing_time",
    " $response_processing_time $status $target_status $received_bytes $sent_bytes",
    r#" "$request_method $request_url $protocol" "$http_user_agent""#
);
/// What an Application Load Balancer adds, up to the time at which the request began.
const ALB_END: &str =
    r#"$ssl_cipher $ssl_protocol $target_group "$trace_id" "$sni" "$cert" $priority $start_time "#;
/// A line may lack any of the fields of `ALB_END`.
const ALB_OPTIONAL_FIELDS: usize = 8;
const ALB_TYPES: [&[u8]; 6] = [b"http", b"https", b"h2", b"grpcs", b"ws", b"wss"];
const AWS_NAME: &str = "AWS load balancer";
const W3C_NAME: &str = "W3C extended";
pub(super) const ENVOY_NAME: &str = "Envoy's default";
/// Names for `--log-format` of formats that are recognised anyway.
const BUILT_IN: [&str; 5] = ["common", "combined", "vhost_combined", "envoy", "json"];

/// The values of one line, each at its [`FieldIndex`].
type Fields<'l> = SmallVec<[&'l [u8]; 64]>;

/// For each column that a W3C header names, its field, if that is wanted.
pub(super) struct Columns(Vec<Option<FieldIndex>>);

impl Columns {
    fn split<'l>(&self, line: &'l [u8], fields: &mut [&'l [u8]]) -> Option<()> {
        let separator = if line.contains(&b'\t') { b'\t' } else { b' ' };
        let mut values = line.split(|byte| *byte == separator);
        for index in &self.0 {
            let value = values.next()?;
            if let Some(index) = index {
                fields[*index] = value;
            }
        }
        // A line with more values than columns probably has a prefix, such as a container
        // runtime's. It fails here, so that the caller can remove the prefix and try again.
        values.next().is_none().then_some(())
    }
}

/// Whether a cloud service wrote this request. Such logs can be far out of order.
pub(super) fn is_from_cloud(format: &str, line: &[u8]) -> bool {
    // JSON keys of Google Cloud (the first two), Azure, Cloudflare and W3C-style logs.
    let keys = [
        "httpRequest",
        "textPayload",
        "operationName",
        "EdgeStartTimestamp",
        "c-ip",
    ];
    matches!(format, AWS_NAME | W3C_NAME)
        || keys
            .iter()
            .any(|key| memmem::find(line, format!("\"{key}\"").as_bytes()).is_some())
}

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ')
}

/// Whether a line starts with a client, and not with other text that the common format would
/// take for one.
fn starts_with_client(line: &[u8]) -> bool {
    let mut words = words(line);
    let client = words.next().unwrap_or_default();
    match words.next() {
        // The common format's second field, the identity, is nearly always a dash.
        Some(b"-") => true,
        // Traefik logs a whole X-Forwarded-For, which a client can start with any word.
        Some(next) if client.ends_with(b",") && !client.contains(&b'"') => {
            next.ends_with(b",") || first_address(next).is_some()
        }
        // HAProxy's IPv6 address and port can read as one address.
        Some([b'[', ..]) => false,
        _ => str::from_utf8(client).is_ok_and(|text| text.parse::<IpAddr>().is_ok()),
    }
}

/// Whether a line starts with a host, its port and a client.
fn starts_with_host(line: &[u8]) -> bool {
    let host = words(line).next().unwrap_or_default();
    // A timestamp before the line, as in `2024-01-01T...`, has colons too, but is no host.
    let is_time = matches!(host, [_, _, _, _, b'-', _, _, b'-', _, _, b'T', ..]);
    !is_time && line.get(host.len() + 1..).is_some_and(starts_with_client)
}

/// Whether the fifth to seventh words are a Classic Load Balancer's durations.
fn has_elb_durations(line: &[u8]) -> bool {
    let numbers = words(line)
        .skip(4)
        .take(3)
        .filter_map(|word| str::from_utf8(word).ok()?.parse::<f64>().ok());
    numbers.count() == 3
}

/// The time and the object of Caddy's console format, which has a level, a logger and a message
/// between them.
fn caddy_console(line: &[u8]) -> Option<(&str, &str)> {
    let mut columns = str::from_utf8(line).ok()?.splitn(5, '\t');
    let time = columns.next()?;
    let logger = columns.nth(1)?;
    if !logger.contains("http.log.access") {
        return None;
    }
    Some((time, columns.nth(1)?))
}

/// Turns lines into records.
pub(super) struct Parser {
    attributes: Attributes,
    client: LoggedClient,
    /// The template of `--log-format`, which replaces all others.
    given: Option<Template>,
    common: Template,
    virtual_host: Template,
    envoy: Template,
    haproxy: Template,
    elb: Template,
    alb: Template,
    times: Times,
}

impl Parser {
    pub(super) fn new(
        attributes: Attributes,
        client: ClientFrom,
        log_format: Option<&str>,
    ) -> Result<Self, String> {
        let given = match log_format {
            Some(text) if !is_built_in(text) => {
                let text = format_string(text).map_err(|error| error.to_string())?;
                Some(Template::new(&text, 0, &attributes)?)
            }
            _ => None,
        };
        let virtual_host = format!("$host:$server_port {COMMON}");
        let alb = format!("$type {ELB} {ALB_END}");
        Ok(Self {
            given,
            common: Template::new(COMMON, COMMON_OPTIONAL_FIELDS, &attributes)?,
            virtual_host: Template::new(&virtual_host, COMMON_OPTIONAL_FIELDS, &attributes)?,
            envoy: Template::new(ENVOY, 0, &attributes)?,
            haproxy: Template::new(HAPROXY, 0, &attributes)?,
            elb: Template::new(ELB, 0, &attributes)?,
            alb: Template::new(&alb, ALB_OPTIONAL_FIELDS, &attributes)?,
            times: Times::default(),
            client: LoggedClient::new(client, &attributes),
            attributes,
        })
    }

    pub(super) fn used_logged_client(&self) -> bool {
        self.client.was_used(&self.attributes)
    }

    pub(super) fn has_given_format(&self) -> bool {
        self.given.is_some()
    }

    /// The columns of a W3C `#Fields` header.
    pub(super) fn columns(&self, names: &[u8]) -> Columns {
        let names = String::from_utf8_lossy(names);
        let indexes = names
            .split_whitespace()
            .map(|name| self.attributes.index_of(&Vec::from_iter(significant(name))));
        Columns(indexes.collect())
    }

    /// The built-in format that a line of text seems to have, and its name.
    ///
    /// Envoy's starts with a bracketed time, and HAProxy's has one as its second word. An
    /// Application Load Balancer's starts with its type.
    fn template(&self, line: &[u8]) -> Option<(&Template, &'static str)> {
        // A syslog priority, such as `<13>`, would be taken for the start of an address. The caller
        // removes that prefix and tries again.
        if line.is_empty() || line.starts_with(b"<") {
            None
        } else if line.starts_with(b"[") {
            Some((&self.envoy, ENVOY_NAME))
        } else if starts_with_client(line) {
            Some((&self.common, "common or combined"))
        } else if starts_with_host(line) {
            Some((&self.virtual_host, "vhost_combined"))
        } else if matches!(words(line).nth(1), Some([b'[', _, _, b'/', ..])) {
            Some((&self.haproxy, "HAProxy"))
        } else if words(line)
            .next()
            .is_some_and(|word| ALB_TYPES.contains(&word))
        {
            Some((&self.alb, AWS_NAME))
        } else if has_elb_durations(line) {
            Some((&self.elb, AWS_NAME))
        } else {
            None
        }
    }

    /// Appends the line's attributes to `record`, and returns its time and its format's name.
    /// `columns` are those of the log's last W3C header.
    pub(super) fn parse(
        &mut self,
        line: &[u8],
        columns: Option<&Columns>,
        record: &mut Vec<u8>,
    ) -> Option<(u64, &'static str)> {
        // Lines that are separated by bare carriage returns arrive as one line, of which only the
        // first request would be read. Such text is rejected instead.
        if line.is_empty() || memchr::memchr(b'\r', line).is_some() {
            return None;
        }
        let text;
        let attributes = &self.attributes;
        let fields: &mut Fields = &mut smallvec![&b""[..]; attributes.field_count()];
        let mut time = None;
        let format = if let Some(given) = &self.given {
            given.split(line, fields)?;
            "--log-format"
        } else if line.starts_with(b"{") {
            text = String::from_utf8_lossy(line);
            json::split(&text, attributes, fields)?;
            "JSON lines"
        } else if let Some(columns) = columns {
            columns.split(line, fields)?;
            W3C_NAME
        } else if let Some((template, name)) = self.template(line) {
            template.split(line, fields)?;
            name
        } else {
            let (start, object) = caddy_console(line)?;
            time = Some(start.as_bytes());
            json::split(object, attributes, fields)?;
            "Caddy's console"
        };
        let time = time.or_else(|| attributes.time(fields))?;
        let time_ns = self.times.parse(time).or_else(|| {
            // W3C has the day and the time of day in two fields.
            let date = fields[attributes.index_of(b"date")?];
            self.times.parse(&[date, b" ", time].concat())
        })?;
        // A proxy may have logged the real client, which then replaces the peer's address.
        self.client.apply(fields);
        attributes.pack(fields, record);
        Some((time_ns, format))
    }
}

/// Whether a `--log-format` only names a format that is recognised anyway.
pub(in crate::replay) fn is_built_in(log_format: &str) -> bool {
    BUILT_IN.contains(&&*log_format.to_lowercase())
}
