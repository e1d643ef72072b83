//! Parses the text of a lookup: lines of `key value`, bare keys, a table or JSON. spec: lkp-5
//!
//! [`rows`] splits a text into fields, [`header`] finds the columns, and [`table`] or [`json`]
//! gives each key with its value to [`collect`]. A row that could be read in two ways gets a
//! remark, and one that cannot be read is a [`Fault`].

mod addresses;
mod collect;
mod header;
mod json;
mod remarks;
mod rows;
mod table;

use std::fmt;

use gabion_rule::lists::Snapshot;
use gabion_rule::network::Prefixes;
use gabion_rule::own_limits::Checker;

use collect::Collector;

/// What a lookup's settings and its policy say about its text.
#[derive(Debug, Default)]
pub(super) struct Format {
    pub(super) name: String,
    pub(super) from: String,
    pub(super) column: Option<String>,
    pub(super) key_column: Option<String>,
    /// The JSONPath of the entries.
    pub(super) entries: Option<String>,
    pub(super) has_networks: bool,
    /// Whether rules only ask if a key is listed, so that its value means nothing.
    pub(super) is_only_tested: bool,
    /// Set if `from` is a client's address: the length to which an IPv6 one is cut.
    pub(super) prefixes: Option<Prefixes>,
    pub(super) checker: Checker,
}

/// What the numbers in messages count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Line,
    /// The entries of a JSON document, which can be one line.
    Entry,
}

impl Unit {
    fn noun(self) -> &'static str {
        match self {
            Unit::Line => "line",
            Unit::Entry => "entry",
        }
    }
}

/// The first bad row of a text. It never has the row's key, which can be a credential.
#[derive(Debug)]
pub(super) struct Fault {
    unit: Unit,
    number: u32,
    why: String,
    /// How many other rows are bad.
    others: u64,
}

/// Follows the name of the source.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { number, why, .. } = self;
        match self.unit {
            Unit::Line => write!(f, ":{number}: {why}")?,
            Unit::Entry => write!(f, ": entry {number}: {why}")?,
        }
        match self.others {
            0 => Ok(()),
            1 => f.write_str("; 1 more row is bad"),
            others => write!(f, "; {others} more rows are bad"),
        }
    }
}

/// How a text was read.
#[derive(Debug, Default)]
pub(super) struct Account {
    /// Its format and its columns.
    pub(super) layout: String,
    /// Its first entries, without credentials.
    pub(super) first_rows: Vec<String>,
    /// What was left out or converted.
    pub(super) notes: Vec<String>,
    /// What may have been misread.
    pub(super) warnings: Vec<String>,
    /// The other columns of a table, if that of the keys is named like `from`.
    pub(super) other_columns: Vec<String>,
    /// The column that gives the keys for lack of such a one, and of `key_column`.
    pub(super) guessed_key_column: Option<String>,
}

pub(super) struct Parsed {
    /// With a fault, those of the good rows.
    pub(super) entries: Snapshot,
    pub(super) fault: Option<Fault>,
    /// Whether it looks like a list, however faulty, rather than some other text.
    pub(super) is_plausible: bool,
    pub(super) account: Account,
}

/// Keys are hashed under `secret`.
pub(super) fn parse(text: &[u8], format: &Format, secret: [u8; 16]) -> Parsed {
    let mut collector = Collector::new(format, secret);
    match text.trim_ascii_start() {
        [b'<', ..] => collector.reject(1, "it is an HTML or XML page, not a list"),
        [b'P', b'K', 3, 4, ..] => {
            collector.reject(1, "it is a workbook or a ZIP archive; save it as CSV");
        }
        [b'{' | b'[', ..] => json::read(text, format, &mut collector),
        _ if format.entries.is_some() => {
            collector.reject(1, "it is not JSON, which the setting entries is for");
        }
        _ => table::read(text, format, &mut collector),
    }
    collector.finish()
}

#[cfg(test)]
mod tests;
