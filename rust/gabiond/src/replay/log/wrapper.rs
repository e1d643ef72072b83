//! Takes off what container runtimes, journald and syslog put around a program's line: a prefix, or
//! a JSON object.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::bytes::Regex;
use serde_json::Value;

/// Docker divides long lines into pieces of 16 KiB, and only the last piece ends in a line feed.
/// Shorter text without a line feed is no piece, but comes from a log shipper that removed the line
/// feed.
const DOCKER_PIECE_BYTES: usize = 16_000;
/// The keys that hold the line in Docker's json-file, journald's JSON and Google Cloud Logging.
const JSON_KEYS: [&str; 3] = ["log", "MESSAGE", "textPayload"];

/// Text that comes before a line. The first alternative that fits is taken.
const PREFIX: &str = r#"(?x-u) ^ (?:
    # kubectl logs --prefix
    \[pod/[^\]\ ]+\] \x20
    # docker compose, in colour or not
    | (?:\x1b\[[\d;]*m)* \w[\w.@-]* \x20+ \| (?:\x20 \x1b\[0m | \x1b\[0m \x20 | \x20)
    # RFC 5424: a time, a host, three names and structured data
    | <\d+>1 (?:\x20\S+){5} \x20 (?: - | (?:\[ (?:[^\]\\]|\\.)* \])+ ) \x20 (?:\xef\xbb\xbf)?
    # RFC 3164 and journalctl's short forms: a time, perhaps a host, and a tag
    | (?:<\d+>)?
      (?: \S{3,8} \x20+ \d+ \x20 \d\d:[\d:.]+
        | \d{4}-\d\d-\d\dT\S+
        | \w{3} \x20 \d{4}-\d\d-\d\d \x20 [\d:.]+ \x20 \S+
        | \d+\.\d{6}
        | \[ \x20* \d+\.\d{6} \] )
      (?:\x20[\w.:-]+)?? \x20 [\w./@-]+ (?:\[\d+\])? : \x20
    # the header of nginx's own syslog, which journald leaves in the message
    | (?:[\w.-]+\x20)? nginx: \x20
    # --timestamps of kubectl and docker
    | \d{4}-\d\d-\d\dT[\d:.]+ (?:Z|[+-][\d:]+) \x20
    # a syslog priority alone, as in HAProxy's short format
    | <\d+>
)"#;

/// A line of a program, or a piece of one.
pub(super) struct Inner<'l> {
    pub(super) text: Cow<'l, [u8]>,
    /// The two streams of a container can alternate between the pieces of a line.
    pub(super) is_stderr: bool,
    /// The next piece of this stream continues it.
    pub(super) is_partial: bool,
}

/// What is inside the outermost wrapper, if `line` has one. The caller must not trim `line`, since
/// a piece can end in spaces that belong to the joined line.
pub(super) fn inner(line: &[u8]) -> Option<Inner<'_>> {
    static PATTERN: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(PREFIX).expect("the pattern is valid"));
    if line.starts_with(b"{") {
        return in_json(line);
    }
    in_cri(line).or_else(|| {
        Some(Inner {
            text: line[PATTERN.find(line)?.end()..].into(),
            is_stderr: false,
            is_partial: false,
        })
    })
}

/// The files of containerd and CRI-O: a time, a stream, `P` for partial or `F`, and the text.
fn in_cri(line: &[u8]) -> Option<Inner<'_>> {
    let mut words = line.splitn(4, |byte| *byte == b' ').skip(1);
    let stream = words
        .next()
        .filter(|w| matches!(*w, b"stdout" | b"stderr"))?;
    let tag = words.next().filter(|w| matches!(*w, b"P" | b"F"))?;
    Some(Inner {
        text: words.next().unwrap_or_default().into(),
        is_stderr: stream == b"stderr",
        is_partial: tag == b"P",
    })
}

/// Whether a JSON object with these keys wraps a line.
pub(super) fn is_json_wrapper(has: impl Fn(&str) -> bool) -> bool {
    (has("log") && has("stream")) || has("MESSAGE") || has("textPayload")
}

fn in_json(line: &[u8]) -> Option<Inner<'static>> {
    // Most objects are requests and no wrappers. A search of the raw text first saves parsing those
    // twice.
    if !is_json_wrapper(|key| memchr::memmem::find(line, key.as_bytes()).is_some()) {
        return None;
    }
    let object: Value = serde_json::from_str(&String::from_utf8_lossy(line)).ok()?;
    if !is_json_wrapper(|key| object.get(key).is_some()) {
        return None;
    }
    let text: Vec<u8> = match JSON_KEYS.iter().find_map(|key| object.get(key))? {
        Value::String(text) => text.as_bytes().into(),
        // journald writes unprintable text as a list of bytes.
        bytes => serde_json::from_value(bytes.clone()).ok()?,
    };
    // Docker's json-file (`log`) shows a piece only by its length, while journald has a field for
    // it.
    let is_cut = text.len() >= DOCKER_PIECE_BYTES && !text.ends_with(b"\n");
    Some(Inner {
        is_stderr: object["stream"] == "stderr",
        is_partial: (is_cut && object.get("log").is_some())
            || object["CONTAINER_PARTIAL_MESSAGE"] == "true",
        text: text.into(),
    })
}
