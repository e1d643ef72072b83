//! Splits a log line into fields, by a given `log_format` or by the built-in format that fits it.

use std::net::IpAddr;

use memchr::memmem;
use smallvec::{smallvec, SmallVec};

use super::attributes::{significant, Attributes};
use super::client::{first_address, ClientFrom, LoggedClient};
use super::json;
use super::template::{format_string, Template};
use super::time::Times;

/// The common format, then what the combined format and nginx's packaged `main` add to it.
const COMMON: &str = concat!(
    r#"$remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent"#,
    r#" "$http_referer" "$http_user_agent" "$http_x_forwarded_for""#
);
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
const ALB_OPTIONAL_FIELDS: usize = 8;
const ALB_TYPES: [&[u8]; 6] = [b"http", b"https", b"h2", b"grpcs", b"ws", b"wss"];
const AWS_NAME: &str = "AWS load balancer";
const W3C_NAME: &str = "W3C extended";
pub(super) const ENVOY_NAME: &str = "Envoy's default";
/// Names for `--log-format` of formats that are recognised anyway.
const BUILT_IN: [&str; 5] = ["common", "combined", "vhost_combined", "envoy", "json"];

type Fields<'l> = SmallVec<[&'l [u8]; 64]>;

/// The slot of each column that a W3C header names, if it is wanted.
pub(super) struct Columns(Vec<Option<usize>>);

impl Columns {
    fn split<'l>(&self, line: &'l [u8], fields: &mut [&'l [u8]]) -> Option<()> {
        let separator = memchr::memchr(b'\t', line).map_or(b' ', |_| b'\t');
        let mut values = line.split(|byte| *byte == separator);
        for slot in &self.0 {
            let value = values.next()?;
            if let Some(slot) = slot {
                fields[*slot] = value;
            }
        }
        // Further values mean that the first ones are a wrapper.
        values.next().is_none().then_some(())
    }
}

/// Whether a cloud service wrote this request.
pub(super) fn is_from_cloud(format: &str, line: &[u8]) -> bool {
    let keys = [
        "httpRequest",
        "textPayload",
        "operationName",
        "EdgeStartTimestamp",
        "c-ip",
    ];
    let has = |key| memmem::find(line, format!("\"{key}\"").as_bytes()).is_some();
    matches!(format, AWS_NAME | W3C_NAME) || keys.into_iter().any(has)
}

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ')
}

/// Whether a line starts with a client, and not with other text that the common format would
/// take for one.
fn starts_with_client(line: &[u8]) -> bool {
    let mut words = words(line);
    let client = words.next().unwrap_or_default();
    let is_address = || str::from_utf8(client).is_ok_and(|text| text.parse::<IpAddr>().is_ok());
    match words.next() {
        Some(b"-") => true,
        // Traefik logs a whole X-Forwarded-For, which a client can start with any word.
        Some(next) if client.ends_with(b",") && !client.contains(&b'"') => {
            next.ends_with(b",") || first_address(next).is_some()
        }
        // HAProxy's IPv6 address and port can read as one address.
        Some([b'[', ..]) => false,
        _ => is_address(),
    }
}

/// Whether a line starts with a host, its port and a client.
fn starts_with_host(line: &[u8]) -> bool {
    let host = words(line).next().unwrap_or_default();
    let is_time = matches!(host, [_, _, _, _, b'-', _, _, b'-', _, _, b'T', ..]);
    !is_time && line.get(host.len() + 1..).is_some_and(starts_with_client)
}

/// Whether the fifth to seventh words are a Classic Load Balancer's durations.
fn has_elb_durations(line: &[u8]) -> bool {
    let is_duration = |word: &&[u8]| str::from_utf8(word).is_ok_and(|w| w.parse::<f64>().is_ok());
    words(line).skip(4).take(3).filter(is_duration).count() == 3
}

/// The time and the object of Caddy's console format, which has a level, a logger and a message
/// between them.
fn caddy_console(line: &[u8]) -> Option<(&str, &str)> {
    let mut columns = str::from_utf8(line).ok()?.splitn(5, '\t');
    let time = columns.next()?;
    columns
        .nth(1)
        .filter(|name| name.contains("http.log.access"))?;
    Some((time, columns.nth(1)?))
}

/// Turns lines into records.
pub(super) struct Parser {
    attributes: Attributes,
    client: LoggedClient,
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
        let new = |text: &str, optional| Template::new(text, optional, &attributes);
        let given = |text| new(&format_string(text).map_err(|error| error.to_string())?, 0);
        let log_format = log_format.filter(|text| !is_built_in(text));
        let virtual_host = format!("$host:$server_port {COMMON}");
        Ok(Self {
            given: log_format.map(given).transpose()?,
            common: new(COMMON, COMMON_OPTIONAL_FIELDS)?,
            virtual_host: new(&virtual_host, COMMON_OPTIONAL_FIELDS)?,
            envoy: new(ENVOY, 0)?,
            haproxy: new(HAPROXY, 0)?,
            elb: new(ELB, 0)?,
            alb: new(&format!("$type {ELB} {ALB_END}"), ALB_OPTIONAL_FIELDS)?,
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
        let slot = |name| self.attributes.slot(&Vec::from_iter(significant(name)));
        let names = String::from_utf8_lossy(names);
        Columns(names.split_whitespace().map(slot).collect())
    }

    /// The built-in format that a line of text seems to have, and its name.
    fn template(&self, line: &[u8]) -> Option<(&Template, &'static str)> {
        let word = |at| words(line).nth(at).unwrap_or_default();
        Some(match line.first()? {
            // A syslog priority would be taken for the start of an address.
            b'<' => return None,
            b'[' => (&self.envoy, ENVOY_NAME),
            _ if starts_with_client(line) => (&self.common, "common or combined"),
            _ if starts_with_host(line) => (&self.virtual_host, "vhost_combined"),
            _ if matches!(word(1), [b'[', _, _, b'/', ..]) => (&self.haproxy, "HAProxy"),
            _ if ALB_TYPES.contains(&word(0)) => (&self.alb, AWS_NAME),
            _ if has_elb_durations(line) => (&self.elb, AWS_NAME),
            _ => return None,
        })
    }

    /// Appends the line's attributes to `record`, and returns its time and its format's name.
    /// `columns` are those of the log's last W3C header.
    pub(super) fn parse(
        &mut self,
        line: &[u8],
        columns: Option<&Columns>,
        record: &mut Vec<u8>,
    ) -> Option<(u64, &'static str)> {
        let text;
        let attributes = &self.attributes;
        let fields: &mut Fields = &mut smallvec![&b""[..]; attributes.slots()];
        let mut time = None;
        let (split, format) = match (&self.given, columns, line.first()?) {
            // Lines that end in a bare carriage return would otherwise be taken for one.
            _ if memchr::memchr(b'\r', line).is_some() => return None,
            (Some(given), ..) => (given.split(line, fields), "--log-format"),
            (_, _, b'{') => {
                text = String::from_utf8_lossy(line);
                (json::split(&text, attributes, fields), "JSON lines")
            }
            (_, Some(columns), _) => (columns.split(line, fields), W3C_NAME),
            _ => match self.template(line) {
                Some((template, name)) => (template.split(line, fields), name),
                None => {
                    let (start, object) = caddy_console(line)?;
                    time = Some(start.as_bytes());
                    (json::split(object, attributes, fields), "Caddy's console")
                }
            },
        };
        split?;
        let time = time.or_else(|| attributes.time(fields))?;
        let time_ns = self.times.parse(time).or_else(|| {
            // W3C has the day and the time of day in two fields.
            let date = fields[attributes.slot(b"date")?];
            self.times.parse(&[date, b" ", time].concat())
        })?;
        self.client.apply(fields);
        attributes.pack(fields, record);
        Some((time_ns, format))
    }
}

/// Whether a `--log-format` only names a format that is recognised anyway.
pub(in crate::replay) fn is_built_in(log_format: &str) -> bool {
    BUILT_IN.contains(&&*log_format.to_lowercase())
}
