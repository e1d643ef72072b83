//! Parses the text of a lookup: lines of `key value`, bare keys, or CSV. spec: lkp-5

use std::borrow::Cow;
use std::cell::RefCell;

use csv_core::{ReadFieldResult, ReaderBuilder};
use gabion_rule::internal::lists::{BadLine, Builder, Snapshot, BARE_VALUE};
use gabion_rule::internal::own_limits::Checker;
use smallvec::SmallVec;

use crate::pipeline::Entry;

/// The second field of a header row, besides the lookup's name.
const VALUE_WORDS: [&str; 12] = [
    "value",
    "plan",
    "tier",
    "limit",
    "rate",
    "quota",
    "group",
    "seats",
    "concurrency",
    "reason",
    "comment",
    "name",
];

/// Words of which a header row has one in its first field, if the keys are networks.
const NETWORK_WORDS: [&str; 12] = [
    "network", "networks", "net", "cidr", "ip", "ipv4", "ipv6", "address", "addr", "prefix",
    "subnet", "range",
];

/// What a lookup's settings say about its text.
pub(super) struct Format<'f> {
    pub(super) name: &'f str,
    pub(super) from: &'f str,
    pub(super) column: Option<&'f str>,
    pub(super) has_networks: bool,
    pub(super) checker: &'f Checker,
}

type Fields<'t> = SmallVec<[Cow<'t, [u8]>; 4]>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Separator {
    /// Every line so far has had one field.
    Unknown,
    Blanks,
    Csv(u8),
}

/// Splits a text into rows.
struct Rows<'t> {
    rest: &'t [u8],
    newline: u8,
    /// The number of the line that `rest` starts with.
    line: u32,
    separator: Separator,
}

/// A line without a comment at its end, or the semicolon of an nginx `map`.
fn without_comment(line: &[u8]) -> &[u8] {
    let comment = line
        .windows(2)
        .position(|pair| pair[0].is_ascii_whitespace() && matches!(pair[1], b'#' | b';'));
    let line = line[..comment.unwrap_or(line.len())].trim_ascii();
    line.strip_suffix(b";").unwrap_or(line)
}

fn is_skipped(line: &[u8]) -> bool {
    matches!(
        line,
        [] | [b'#' | b';', ..] | [b'/', b'/', ..] | [b's', b'e', b'p', b'=', _]
    )
}

fn separator_of(line: &[u8]) -> Separator {
    let line = without_comment(line);
    match line.iter().find(|byte| matches!(byte, b',' | b';')) {
        Some(byte) if !line.contains(&b'\t') => Separator::Csv(*byte),
        _ if split_at_blanks(line).len() > 1 => Separator::Blanks,
        _ => Separator::Unknown,
    }
}

/// Splits at tabs if there are any, so that a field can have spaces. So can one in quotes.
fn split_at_blanks(line: &[u8]) -> Fields<'_> {
    let mut rest = without_comment(line);
    let mut fields = Fields::new();
    let blank = if rest.contains(&b'\t') { b'\t' } else { b' ' };
    while let [first, after @ ..] = rest {
        let (field, next) = match (first, memchr::memchr(b'"', after)) {
            (b'"', Some(at)) => (&after[..at], &after[at + 1..]),
            _ => rest.split_at(memchr::memchr(blank, rest).unwrap_or(rest.len())),
        };
        fields.push(field.trim_ascii().into());
        rest = next.trim_ascii_start();
    }
    fields
}

impl<'t> Rows<'t> {
    fn new(text: &'t [u8]) -> Self {
        Rows {
            rest: text,
            newline: if text.contains(&b'\n') { b'\n' } else { b'\r' },
            line: 1,
            separator: Separator::Unknown,
        }
    }

    /// The next row, with the number of its first line.
    fn next(&mut self) -> Result<Option<(u32, Fields<'t>)>, BadLine> {
        while !self.rest.is_empty() {
            let number = self.line;
            let whole = self.rest;
            let end = memchr::memchr(self.newline, whole).map_or(whole.len(), |at| at + 1);
            let line = whole[..end].trim_ascii();
            self.rest = &whole[end..];
            self.line = number.saturating_add(1);
            if is_skipped(line) {
                continue;
            }
            if self.separator == Separator::Unknown {
                self.separator = separator_of(line);
            }
            let fields = match self.separator {
                Separator::Csv(comma) if line.contains(&b'"') => {
                    self.quoted(whole, comma, number)?
                }
                Separator::Csv(comma) => {
                    let fields = line.split(|byte| *byte == comma);
                    fields.map(|field| field.trim_ascii().into()).collect()
                }
                Separator::Unknown | Separator::Blanks => split_at_blanks(line),
            };
            if fields.iter().any(|field| !field.is_empty()) {
                return Ok(Some((number, fields)));
            }
        }
        Ok(None)
    }

    /// Reads the CSV record at the start of `whole`, which can span lines.
    fn quoted(&mut self, whole: &'t [u8], comma: u8, line: u32) -> Result<Fields<'t>, BadLine> {
        thread_local! {
            // Building a reader computes its state machine, which takes far longer than a row.
            static COMMAS: RefCell<csv_core::Reader> = csv_reader(b',');
            static SEMICOLONS: RefCell<csv_core::Reader> = csv_reader(b';');
        }
        let mut fields = Fields::new();
        let mut field = Vec::new();
        let mut read = 0;
        let mut buffer = [0; 256];
        let reader = if comma == b';' { &SEMICOLONS } else { &COMMAS };
        reader.with_borrow_mut(|reader| loop {
            let (result, taken, written) = reader.read_field(&whole[read..], &mut buffer);
            read += taken;
            field.extend_from_slice(&buffer[..written]);
            match result {
                ReadFieldResult::InputEmpty | ReadFieldResult::OutputFull => {}
                ReadFieldResult::Field { record_end: false } => {
                    fields.push(std::mem::take(&mut field).trim_ascii().to_vec().into());
                }
                ReadFieldResult::Field { .. } | ReadFieldResult::End => return reader.reset(),
            }
        });
        fields.push(field.trim_ascii().to_vec().into());
        let record = &whole[..read];
        if read == whole.len() && count(record, b'"') % 2 == 1 {
            let why = "a quote is not closed".to_owned();
            return Err(BadLine { line, why });
        }
        let lines = u32::try_from(count(record, self.newline)).unwrap_or(u32::MAX);
        self.rest = &whole[read..];
        self.line = line.saturating_add(lines);
        Ok(fields)
    }
}

fn csv_reader(delimiter: u8) -> RefCell<csv_core::Reader> {
    RefCell::new(ReaderBuilder::new().delimiter(delimiter).build())
}

fn count(text: &[u8], byte: u8) -> usize {
    memchr::memchr_iter(byte, text).count()
}

fn is(field: &[u8], word: &str) -> bool {
    field.eq_ignore_ascii_case(word.as_bytes())
}

/// Whether a field could be a column's name, rather than a number or an address.
fn is_word(field: &[u8]) -> bool {
    !field.iter().any(|b| b.is_ascii_digit() || *b == b':')
}

fn is_number(field: &[u8]) -> bool {
    field.iter().all(u8::is_ascii_digit)
}

/// The fields of a header row.
struct Header {
    fields: usize,
    value: usize,
}

impl Format<'_> {
    /// A doubtful row is taken as an entry, which does no harm.
    fn header(&self, row: &Fields<'_>) -> Result<Option<Header>, String> {
        let fields = row.len();
        if let Some(column) = self.column {
            let value = row.iter().position(|field| is(field, column));
            let value = value.ok_or(format!("the header row has no column {column}"))?;
            return Ok(Some(Header { fields, value }));
        }
        let key = row[0].to_ascii_lowercase();
        let is_key_name = is(&key, self.from)
            || [&b"key"[..], b"id"].contains(&&*key)
            || [&b"_id"[..], b"_key", b" id"]
                .iter()
                .any(|end| key.ends_with(end));
        if is_word(&key) {
            if let Some(at) = row.iter().skip(1).position(|field| is(field, self.name)) {
                return Ok(Some(Header {
                    fields,
                    value: at + 1,
                }));
            }
        }
        let mut words = key.split(|byte| !byte.is_ascii_alphanumeric());
        let is_header = match row.get(1) {
            _ if self.has_networks => {
                is_key_name || words.any(|word| NETWORK_WORDS.iter().any(|own| is(word, own)))
            }
            None => is_key_name,
            Some(value) => {
                let is_value_name = VALUE_WORDS.iter().any(|word| is(value, word));
                let is_no_limit = is_word(value) && self.checker.check(value).is_err();
                is_word(&key) && is_value_name || is_key_name && is_no_limit
            }
        };
        Ok(is_header.then_some(Header { fields, value: 1 }))
    }

    /// Refuses a row that would give its key a far lower limit than was meant.
    fn check_limit(&self, row: &Fields<'_>, header: Option<&Header>) -> Result<(), String> {
        match (&row[..], header) {
            ([_], None | Some(Header { fields: 1, .. })) => self.checker.check_bare(),
            ([_, high, low, ..], None)
                if self.checker.has_limits() && is_number(high) && low.starts_with(b"000") =>
            {
                Err("its number has a comma; write 5000, not 5,000".to_owned())
            }
            _ => Ok(()),
        }
    }
}

/// A row's key and value; `None` if the value is empty, as for a customer without a plan.
fn entry<'r>(
    row: &'r Fields<'_>,
    header: Option<&Header>,
    separator: Separator,
) -> Result<Option<Entry<'r>>, String> {
    let count = row.len();
    match header {
        Some(Header { fields, .. }) if count != *fields => {
            return Err(format!(
                "it has {count} fields, and the header has {fields}"
            ));
        }
        None if count > 2 && separator == Separator::Blanks => {
            return Err(format!(
                "it has {count} fields; write `key value`, with quotes around one that has spaces"
            ));
        }
        _ => {}
    }
    let value = row.get(header.map_or(1, |header| header.value));
    let key = &*row[0];
    let value = value.map_or(BARE_VALUE.as_bytes(), |value| value);
    if key.iter().chain(value).any(u8::is_ascii_control) {
        return Err("it has a control character; a list must be text".to_owned());
    }
    if key.is_empty() {
        return Err("its key is empty".to_owned());
    }
    if value.is_empty() {
        return Ok(None);
    }
    Ok(Some((key, value)))
}

/// # Errors
/// The first bad line. No part of such a text is used.
pub(super) fn parse(
    text: Vec<u8>,
    format: &Format<'_>,
    secret: [u8; 16],
) -> Result<Snapshot, BadLine> {
    let kind = match text.trim_ascii_start() {
        [b'<', ..] => Some("an HTML or XML page"),
        [b'{' | b'[', ..] => Some("JSON"),
        _ => None,
    };
    if let Some(kind) = kind {
        let why = format!("it is {kind}; lines of `key value`, or CSV, are expected");
        return Err(BadLine { line: 1, why });
    }
    let mut rows = Rows::new(&text);
    let mut builder = Builder::new(format.has_networks, secret);
    let mut header = None;
    let mut is_first = true;
    let mut is_empty = true;
    while let Some((line, row)) = rows.next()? {
        let bad = |why| BadLine { line, why };
        if is_first {
            is_first = false;
            header = format.header(&row).map_err(bad)?;
            if header.is_some() {
                continue;
            }
        }
        format.check_limit(&row, header.as_ref()).map_err(bad)?;
        is_empty = false;
        if let Some((key, value)) = entry(&row, header.as_ref(), rows.separator).map_err(bad)? {
            builder.add(line, key, value, &|value| format.checker.check(value))?;
        }
    }
    if is_empty && rows.separator == Separator::Blanks {
        let why = "it is one line of words, like an error message".to_owned();
        return Err(BadLine { line: 1, why });
    }
    drop(text);
    builder.finish()
}

#[cfg(test)]
mod tests;
