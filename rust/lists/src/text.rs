//! Parses the text of a list: lines of `key value`, keys alone, a table or JSON.
//!
//! Lists come from databases, spreadsheets and publishers, and no setting names their format, so
//! [`parse`] recognises it. The header, or else the first line with several fields, sets the
//! separator for the whole text. The names that the lookup gives choose the columns, and a table
//! that they leave ambiguous is refused. A follower also refuses a table that has lost the last
//! version's column of keys.
//!
//! A row that could be read in two ways gets a [`remarks::Remark`]. A row that cannot be read is a
//! [`RowError`], and the text is then refused as a whole.
// defines: lkp-5

mod addresses;
mod collect;
mod columns;
mod extent;
mod header;
mod json;
mod names;
mod network_rows;
mod remarks;
mod rows;
mod table;

use std::fmt;

use gabion_rule::lists::Snapshot;
use gabion_rule::network::Prefixes;
use gabion_rule::own_limits::Checker;

use collect::Collector;
pub(crate) use json::Path as JsonPath;

/// What a lookup's settings and its policy say about its text.
#[derive(Debug, Default)]
pub(super) struct Format {
    /// The lookup's name, which is the default name of the column of the values.
    pub(super) name: String,
    /// The attribute that is looked up, which is the default name of the column of the keys.
    pub(super) from: String,
    /// The setting that names the column of the values.
    pub(super) column: Option<String>,
    /// The setting that names the column of the keys.
    pub(super) key_column: Option<String>,
    /// The JSONPath of the entries.
    pub(super) entries: Option<String>,
    /// Whether the keys are addresses and networks, rather than texts.
    pub(super) has_networks: bool,
    /// Whether rules only ask if a key is listed, so that its value means nothing.
    pub(super) is_only_tested: bool,
    /// Set if `from` is a client's address: the prefix lengths to which it is cut.
    pub(super) prefixes: Option<Prefixes>,
    /// Checks that the rules can use a value as a limit, a tier or a price.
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
pub(super) struct RowError {
    unit: Unit,
    number: u32,
    why: String,
    /// How many other rows are bad.
    others: u64,
}

/// The text is meant to follow the name of the source, as in `plans.csv:7: its key is empty`.
impl fmt::Display for RowError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RowError { number, why, .. } = self;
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

/// A description of how a text was read, for the log and the check of a configuration.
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
    /// The other columns of a table, if the column of the keys is named like `from`.
    pub(super) other_columns: Vec<String>,
    /// The column that gives the keys, if neither `from` nor `key_column` names one.
    pub(super) guessed_key_column: Option<String>,
}

/// The result of [`parse`].
pub(super) struct Parsed {
    /// The entries of the good rows.
    pub(super) entries: Snapshot,
    /// The first bad row, if there is one.
    pub(super) row_error: Option<RowError>,
    /// Whether it looks like a list with errors, rather than some other text: it has at least as
    /// many keys as bad rows, and a tier among its values if rules need those.
    pub(super) is_plausible: bool,
    pub(super) account: Account,
}

/// Parses a text in the format that its first bytes suggest. Keys are hashed under `secret`.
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
