//! Finds the header of a table, by the names that the lookup gives. spec: lkp-5
//!
//! The header is the first of 12 lines that names the columns which the settings ask for, such as
//! `user,plan` for a lookup `plan` with `from: user`. Lines before the header are titles.
//!
//! Failing that, the first line is a header if it names one of the two columns, or if it cannot be
//! an entry. Any other first line is an entry. That does little harm to a header which was not
//! recognised, since it only adds a key that no request has.

use super::collect::is_null;
use super::columns::Columns;
use super::names::{is_any, position};
use super::rows::{Csv, Line, Lines, Row, Separator};
use super::{Format, addresses};

/// How many lines, other than comments, are searched for the header.
const TITLE_LINES_MAX: usize = 12;
/// How many rows a [`Sample`] has at most.
const SAMPLE_ROWS_MAX: usize = 100;
const DELIMITERS: [u8; 4] = *b"\t,;|";

/// The header of a table.
pub(super) struct Header {
    /// The number of its line.
    pub(super) line: u32,
    pub(super) separator: Separator,
    pub(super) names: Vec<Vec<u8>>,
    pub(super) columns: Columns,
    /// Whether it has none of the lookup's names, and is a header only because it is no entry.
    pub(super) is_inferred: bool,
}

impl Header {
    pub(super) fn name(&self, column: usize) -> String {
        String::from_utf8_lossy(&self.names[column]).into_owned()
    }
}

/// Why the header or its columns cannot be found.
pub(super) struct HeaderError {
    pub(super) line: u32,
    pub(super) why: String,
}

/// The first rows below a header. They decide what the names leave open.
pub(super) struct Sample(Vec<Row>);

impl Sample {
    pub(super) fn first(&self) -> Option<&Row> {
        self.0.first()
    }

    /// Whether any field of a column passes a test.
    pub(super) fn any(&self, column: usize, test: impl Fn(&[u8]) -> bool) -> bool {
        self.0.iter().any(|row| test(row.get(column)))
    }
}

/// A line that may be the header, split into fields.
struct Candidate<'t> {
    line: Line<'t>,
    separator: Separator,
    row: Row,
    sample: Sample,
}

/// What a first line turns out to be.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstLine {
    Entry,
    /// A header with a name that the lookup gives.
    NamedHeader,
    /// A header without such a name, which cannot be an entry.
    InferredHeader,
}

/// Whether a field could be a column's name, rather than a number or an address.
fn can_be_name(field: &[u8]) -> bool {
    !field.first().is_some_and(u8::is_ascii_digit) && !field.iter().any(|b| b":@".contains(b))
}

/// A stricter test than [`can_be_name`], which an identifier such as `cus_17` fails too.
fn is_word(field: &[u8]) -> bool {
    can_be_name(field) && !field.iter().any(u8::is_ascii_digit)
}

/// Whether a line is a comment, or tells a spreadsheet the separator. Two slashes start a comment
/// unless they seem to start a key in Base64.
pub(super) fn is_comment(line: &[u8], format: &Format) -> bool {
    match line.trim_ascii() {
        [b'#' | b';', ..] | [b's', b'e', b'p', b'=', _] | b"sep=" => true,
        [b'/', b'/', rest @ ..] => {
            let is_base64 = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
            let word = Vec::from_iter(rest.iter().take_while(is_base64).copied());
            // Unlike `Customers`, `CUSTOMERS` or `========`, a random key mixes its characters.
            let is_key = word.len() >= 8
                && word.iter().any(u8::is_ascii_lowercase)
                && word[1..]
                    .iter()
                    .any(|byte| !byte.is_ascii_lowercase() && *byte != b'/');
            format.has_networks || !is_key
        }
        _ => false,
    }
}

fn split(line: Line<'_>, separator: Separator) -> Row {
    let mut row = Row::default();
    match separator {
        Separator::Blanks => row.split_at_blanks(line.text),
        Separator::Csv(delimiter) => {
            Csv::new(delimiter).split(line.text, &mut row);
            row.cut_comment(|_| true);
        }
    }
    row
}

/// The ways in which a line may be split, the likeliest first.
fn separators(line: Line<'_>) -> Vec<Separator> {
    let mut all = Vec::new();
    // Tabs that align columns separate like spaces.
    let is_aligned = line
        .text
        .trim_ascii()
        .windows(2)
        .any(|pair| pair == b"\t\t");
    if line.text.trim_ascii().contains(&b'\t') && !is_aligned {
        all.push(Separator::Csv(b'\t'));
    }
    all.push(Separator::of(line.text).unwrap_or(Separator::Blanks));
    let present = DELIMITERS
        .into_iter()
        .filter(|delimiter| line.text.contains(delimiter));
    all.extend(present.map(Separator::Csv));
    all
}

impl Format {
    /// The header of a text, if it has one.
    ///
    /// # Errors
    /// The header lacks a column that a setting names, or the text could be read in two ways.
    pub(super) fn find_header(&self, lines: &Lines<'_>) -> Result<Option<Header>, HeaderError> {
        // A header can look like a comment: its first name can be empty, as in `;user;plan`, or a
        // number sign, as in `#,user,plan`.
        let starts_table = |line: &Line<'_>| match line.text {
            [b';', next, ..] => next.is_ascii_alphabetic() || *next == b'"',
            [b'#', next, ..] => DELIMITERS.contains(next),
            _ => false,
        };
        let searched = lines
            .clone()
            .filter(|line| !is_comment(line.text, self) || starts_table(line));
        for line in searched.take(TITLE_LINES_MAX) {
            for separator in separators(line) {
                if !self.names_its_columns(&split(line, separator)) {
                    continue;
                }
                let candidate = self.candidate(line, separator, lines);
                // A line such as `;user;plan` is the header, unless the next row has fewer fields.
                // It is then a header that was commented out, and the search goes on.
                let next_row = candidate.sample.first();
                let is_wider = next_row.is_some_and(|next| next.len() < candidate.row.filled());
                if !(is_comment(line.text, self) && is_wider) {
                    return self.header(&candidate, FirstLine::NamedHeader).map(Some);
                }
            }
        }
        let Some(line) = lines.clone().find(|line| !is_comment(line.text, self)) else {
            return Ok(None);
        };
        let candidate = self.candidate(line, separators(line)[0], lines);
        match self.classify(&candidate)? {
            FirstLine::Entry => Ok(None),
            kind => self.header(&candidate, kind).map(Some),
        }
    }

    /// Whether a row has the columns that the settings name. If they name none, it must have both
    /// `from` and the lookup's name.
    fn names_its_columns(&self, row: &Row) -> bool {
        let key = position(row.iter(), self.key_column.as_deref().unwrap_or(&self.from));
        let value = position(row.iter(), self.column.as_deref().unwrap_or(&self.name));
        match (&self.key_column, &self.column) {
            (Some(_), None) => key.is_some(),
            (None, Some(_)) => value.is_some(),
            _ => key.is_some() && value.is_some(),
        }
    }

    fn candidate<'t>(
        &self,
        line: Line<'t>,
        separator: Separator,
        lines: &Lines<'t>,
    ) -> Candidate<'t> {
        let row = split(line, separator);
        let below = lines
            .clone()
            .filter(|next| next.number > line.number && !is_comment(next.text, self))
            .map(|next| split(next, separator))
            // Concatenated exports repeat their header.
            .filter(|next| next.filled() > 0 && !next.iter().eq(row.iter()));
        let sample = Sample(below.take(SAMPLE_ROWS_MAX).collect());
        Candidate {
            line,
            separator,
            row,
            sample,
        }
    }

    /// Decides about the first line of a text in which no line has all the expected names.
    fn classify(&self, candidate: &Candidate<'_>) -> Result<FirstLine, HeaderError> {
        // A setting that names a column requires a header. The error will say which name it lacks.
        if self.column.is_some() || self.key_column.is_some() {
            return Ok(FirstLine::NamedHeader);
        }
        let has_rows = candidate.sample.first().is_some();
        // A title such as `Blocked addresses` can have one of the names among its words.
        let is_title =
            has_rows && candidate.separator == Separator::Blanks && !self.fits_rows(candidate);
        if !is_title && self.has_a_name(candidate)? {
            return Ok(FirstLine::NamedHeader);
        }
        if !self.cannot_be_entry(&candidate.row) {
            return Ok(FirstLine::Entry);
        }
        let is_header = if has_rows {
            self.fits_rows(candidate)
        } else {
            // A server's answer such as `Access denied` must not pass for a table without rows.
            let text = candidate.line.text;
            candidate.separator != Separator::Blanks && !text.windows(2).any(|pair| pair == b", ")
        };
        if is_header {
            return Ok(FirstLine::InferredHeader);
        }
        if self.has_networks && !has_rows {
            return Err(HeaderError {
                line: candidate.line.number,
                why: "it is not an address, and could be an error message; if it is the header of \
                      an empty list, set key_column"
                    .to_owned(),
            });
        }
        Ok(FirstLine::Entry)
    }

    /// Whether a line can be the header of the rows below it. A title cannot, and stays one bad row
    /// rather than spoiling every other row.
    fn fits_rows(&self, candidate: &Candidate<'_>) -> bool {
        let is_key = |field: &[u8]| {
            addresses::resembles_network(field) && !field.iter().any(|b| b",;".contains(b))
        };
        candidate.sample.0.iter().any(|row| {
            let has_key = !self.has_networks || row.iter().any(is_key);
            has_key && row.len() >= candidate.row.filled()
        })
    }

    /// Whether a first line has a column that is named like `from` or like the lookup.
    ///
    /// # Errors
    /// The line may as well be an entry.
    fn has_a_name(&self, candidate: &Candidate<'_>) -> Result<bool, HeaderError> {
        let Candidate { row, sample, .. } = candidate;
        let has_data = if self.has_networks {
            row.iter().any(addresses::resembles_network)
        } else {
            self.is_known_value(row.get(1))
        };
        if has_data {
            return Ok(false);
        }
        // A name that recurs below is a value, as in the lines `ann,vip` and `bob,vip`.
        let is_name = |column: &usize| !sample.any(*column, |field| field == row.get(*column));
        let lookup_column = position(row.iter(), &self.name).filter(is_name);
        if lookup_column.is_some() && is_word(row.get(0)) {
            return Ok(true);
        }
        let from_column = position(row.iter(), &self.from).or_else(|| self.id_column(row));
        match from_column.filter(is_name) {
            None => Ok(false),
            Some(0) => Ok(can_be_name(row.get(1))),
            Some(_) if !row.iter().all(can_be_name) => Ok(false),
            Some(_) if row.filled() > 2 || self.is_only_tested || self.has_networks => Ok(true),
            // `tier,user` is a header, but `ann,user` is an entry in a list of roles.
            Some(_) if self.has_known_values(sample, 1) => Ok(false),
            Some(_) if self.has_known_values(sample, 0) || row.get(0).is_empty() => Ok(true),
            Some(_) => Err(HeaderError {
                line: candidate.line.number,
                why: format!(
                    "it could be a header or an entry; set key_column and column if it is a \
                     header, or else add the header {},{}",
                    self.from, self.name
                ),
            }),
        }
    }

    /// Whether a first line has only names where an entry needs a network or a usable value. A
    /// mistyped entry, such as `10.0.0.300` or `ann,5x`, is no header, and gets its error.
    fn cannot_be_entry(&self, row: &Row) -> bool {
        let key = row.get(0);
        let value = row.get(1);
        if self.has_networks {
            let is_host_name = row.len() == 1 && key.contains(&b'.');
            let has_network = row.iter().any(addresses::resembles_network);
            return can_be_name(key) && !is_host_name && !has_network;
        }
        if value.is_empty() || !is_word(key) || !is_word(value) || self.is_known_value(value) {
            return false;
        }
        // A rule with only `tiers` accepts any value, so only the word `tier` itself is ruled out.
        let is_unusable = match self.checker.names_tier(value) {
            Some(_) => is_any(value, &["tier"]),
            None => !is_null(value) && self.checker.check(value).is_err(),
        };
        key.is_empty() || is_unusable
    }

    fn header(&self, candidate: &Candidate<'_>, kind: FirstLine) -> Result<Header, HeaderError> {
        let line = candidate.line.number;
        let columns = self.columns(&candidate.row, &candidate.sample);
        Ok(Header {
            line,
            separator: candidate.separator,
            names: candidate.row.iter().map(<[u8]>::to_vec).collect(),
            columns: columns.map_err(|why| HeaderError { line, why })?,
            is_inferred: kind == FirstLine::InferredHeader,
        })
    }
}
