//! Finds the header row of a table, and in it the columns of the keys and the values. spec: lkp-5
//!
//! The table is the list of a *lookup*, which maps a request's attribute to a value. The setting
//! `from` names that attribute, so a lookup `plan` with `from: user` expects the header
//! `user,plan`. Operators export such tables from many tools, so other headers are accepted by the
//! rules below. `is_only_tested` means that rules only ask whether a key is listed, and never read
//! its value.
//!
//! The header is the first of 12 lines that names the columns which the settings ask for; lines
//! before it are titles. Failing that, it is the first line, if that has the words that headers
//! usually have. Otherwise the text has no header.
//!
//! The settings `key_column` and `column` name the columns. Without them:
//!
//! - The keys are in the first column, unless that has the values or no name. They are then in the
//!   column that is named like `from`.
//! - A list of networks has its keys in the first column that is named like `from` or like an
//!   address. The next column can have their masks or the last addresses of ranges.
//! - The values are in the column that is named like the lookup, or else in the one after the keys.
//!
//! Names decide, and the first row of data can only rule out a guess. For example, `ip_count` does
//! not have the keys if only the first field is an address, and `length` or `end_date` has values
//! if its field is no mask or address.
//!
//! `has_networks` means that the keys are addresses and networks. `Row::filled` is a row's number
//! of fields without the empty ones at its end.

use super::rows::{Csv, Line, Lines, Row, Separator};
use super::{Format, addresses};

/// How many lines, other than comments, are searched for the header.
const TITLE_LINES_MAX: usize = 12;
const DELIMITERS: [u8; 4] = *b"\t,;|";

/// The usual names for a column of values, besides the lookup's name.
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
/// The value words that can also name a column of keys.
const LABEL_WORDS: [&str; 2] = ["name", "group"];
/// The names of columns that only remark on a key.
const REMARK_WORDS: [&str; 5] = ["reason", "comment", "note", "notes", "description"];
/// A column of networks has one of these words in its name.
const NETWORK_WORDS: [&str; 12] = [
    "network", "networks", "net", "cidr", "ip", "ipv4", "ipv6", "address", "addr", "prefix",
    "subnet", "range",
];
/// Words in the names of the columns with the two ends of a range.
const FIRST_WORDS: [&str; 4] = ["first", "start", "begin", "from"];
const LAST_WORDS: [&str; 4] = ["last", "end", "stop", "to"];
/// Words in the name of a column with a netmask or a prefix length.
const MASK_WORDS: [&str; 5] = ["mask", "netmask", "bits", "cidr", "prefix"];
/// These may mean a prefix length, but also the length of a ban.
const LENGTH_WORDS: [&str; 2] = ["length", "len"];

/// What the column after the keys adds to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// The key is the first address of a range, and this is the last.
    LastAddress,
    /// A netmask or a prefix length.
    Mask,
}

/// A header row, and the roles of its columns. Columns are numbered from 0.
pub(super) struct Header {
    /// The number of its line.
    pub(super) line: u32,
    pub(super) separator: Separator,
    pub(super) names: Vec<Vec<u8>>,
    /// The column of the keys.
    pub(super) key: usize,
    /// Set if the column after the keys is a part of them.
    pub(super) extent: Option<Extent>,
    /// The column of the values; `None` if the keys are bare.
    pub(super) value: Option<usize>,
    /// Whether `column` or the lookup's name has selected that column, rather than a guess.
    pub(super) is_value_named: bool,
    /// Whether a row without a value is listed all the same.
    pub(super) is_value_optional: bool,
    /// Another column that may be meant to have the keys, for a warning.
    pub(super) other_key: Option<usize>,
}

impl Header {
    pub(super) fn name(&self, column: usize) -> String {
        String::from_utf8_lossy(&self.names[column]).into_owned()
    }
}

/// A name in lower case, with only its letters and digits.
fn normalized(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name).to_lowercase();
    name.chars().filter(|c| c.is_alphanumeric()).collect()
}

/// The column with a name, such as `Customer ID` for `customer_id`. A name that differs only in
/// case is preferred to one that also differs in punctuation.
pub(super) fn position<'n>(
    names: impl Iterator<Item = &'n [u8]> + Clone,
    name: &str,
) -> Option<usize> {
    let exact = names
        .clone()
        .position(|column| column.eq_ignore_ascii_case(name.as_bytes()));
    exact.or_else(|| {
        let name = normalized(name.as_bytes());
        names
            .clone()
            .position(|column| !name.is_empty() && normalized(column) == name)
    })
}

/// Whether a name is one of these words, in any case.
pub(super) fn is_any(name: &[u8], words: &[&str]) -> bool {
    words
        .iter()
        .any(|word| name.eq_ignore_ascii_case(word.as_bytes()))
}

fn words_of(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let parts = name.split(|byte| !byte.is_ascii_alphanumeric());
    parts.filter(|part| !part.is_empty())
}

/// Whether a name has one of these words as a part, as `start_ip` has `ip`.
fn has_any(name: &[u8], words: &[&str]) -> bool {
    words_of(name).any(|part| is_any(part, words))
}

/// Whether a column with this name cannot have the keys.
fn is_of_values(name: &[u8]) -> bool {
    is_any(name, &VALUE_WORDS) && !is_any(name, &LABEL_WORDS)
}

/// Whether two columns are named like the first and the last address of a range.
pub(super) fn are_ends(first: &[u8], last: &[u8]) -> bool {
    has_any(first, &FIRST_WORDS) && has_any(last, &LAST_WORDS)
}

/// Whether a field could be a column's name, rather than a number or an address.
fn is_word(field: &[u8]) -> bool {
    !field.iter().any(|b| b.is_ascii_digit() || *b == b':')
}

/// Whether it is named like a column of identifiers.
fn is_id(name: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    let has_id_end = ["_id", "_key", " id"]
        .iter()
        .any(|end| name.ends_with(end.as_bytes()));
    has_id_end || is_any(&name, &["key", "id"])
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
    /// A line's number, and why it cannot be the header.
    pub(super) fn find_header(&self, lines: Lines<'_>) -> Result<Option<Header>, (u32, String)> {
        // A header can look like a comment: its first name can be empty, as in `;user;plan`, or a
        // number sign, as in `#,user,plan`.
        let starts_table = |line: &Line<'_>| match line.text {
            [b';', next, ..] => next.is_ascii_alphabetic() || *next == b'"',
            [b'#', next, ..] => DELIMITERS.contains(next),
            _ => false,
        };
        let candidates = lines
            .clone()
            .filter(|line| !is_comment(line.text, self) || starts_table(line));
        let mut first = None;
        for line in candidates.take(TITLE_LINES_MAX) {
            for separator in separators(line) {
                let row = split(line, separator);
                if !self.names_its_columns(&row) {
                    continue;
                }
                let sample = self.row_after(line, separator, lines.clone());
                // A line such as `;user;plan` is the header, unless the next row has fewer fields.
                // It is then a header that was commented out, and the search goes on.
                if !is_comment(line.text, self) || !(1..row.filled()).contains(&sample.len()) {
                    return self.header(line, separator, &row, &sample).map(Some);
                }
            }
            if first.is_none() && !is_comment(line.text, self) {
                first = Some(line);
            }
        }
        // No line has the expected names, so only the first line can be a header. If a setting
        // names a column, it must be one, and the error says which column it lacks.
        let Some(line) = first else {
            return Ok(None);
        };
        let separator = separators(line)[0];
        let row = split(line, separator);
        if self.column.is_some() || self.key_column.is_some() || self.looks_like_header(&row) {
            let sample = self.row_after(line, separator, lines);
            return self.header(line, separator, &row, &sample).map(Some);
        }
        Ok(None)
    }

    /// The first row below a header; empty if there is none.
    fn row_after(&self, header: Line<'_>, separator: Separator, mut lines: Lines<'_>) -> Row {
        let next = lines.find(|line| line.number > header.number && !is_comment(line.text, self));
        next.map_or_else(Row::default, |line| split(line, separator))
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

    /// Whether a first row has the words that headers usually have. A doubtful row is taken as an
    /// entry, which does no harm: it only adds a key that no request has.
    fn looks_like_header(&self, row: &Row) -> bool {
        let key = row.get(0);
        let from = position(row.iter(), &self.from);
        let is_key_name = from == Some(0) || is_id(key);
        // A later column is named like the lookup, as in `customer,plan`.
        if is_word(key) && position(row.iter().skip(1), &self.name).is_some() {
            return true;
        }
        if self.has_networks {
            // A wide row in which no field can be an address is a header if any name suggests one.
            let has_names = row.len() > 2
                && row
                    .iter()
                    .all(|name| !name.contains(&b'.') && !name.contains(&b':'));
            return is_key_name
                || are_ends(key, row.get(1))
                || has_any(key, &NETWORK_WORDS)
                || has_names && row.iter().any(|name| has_any(name, &NETWORK_WORDS));
        }
        if row.len() == 1 {
            return is_key_name;
        }
        // `from` names a later column, as in `id,user,tier`.
        if from > Some(0) && row.iter().all(is_word) {
            return key.is_empty()
                || is_id(key)
                || row.iter().any(|name| is_any(name, &VALUE_WORDS));
        }
        // Otherwise the second field must be a usual name for values, as in `customer,tier`, or a
        // word that the rules cannot use as a value, after a name for keys.
        let value = row.get(1);
        let is_no_limit = is_word(value) && self.checker.check(value).is_err();
        is_word(key) && is_any(value, &VALUE_WORDS) || is_key_name && is_no_limit
    }

    /// Assigns the roles of the columns in a header row. `sample` is the first row below it, which
    /// can only rule out a guess.
    fn header(
        &self,
        line: Line<'_>,
        separator: Separator,
        row: &Row,
        sample: &Row,
    ) -> Result<Header, (u32, String)> {
        let find = |name: &str| {
            let missing = || (line.number, format!("the header row has no column {name}"));
            position(row.iter(), name).ok_or_else(missing)
        };
        let named_value = match &self.column {
            Some(column) => Some(find(column)?),
            None => position(row.iter(), &self.name),
        };
        let (key, other_key) = match &self.key_column {
            Some(column) => (find(column)?, None),
            None if self.has_networks_only_first(row, sample) => (0, None),
            None => self
                .key_of(row, named_value)
                .map_err(|why| (line.number, why))?,
        };
        // A lookup can be named after its keys, and that column then does not have the values.
        let named_value = named_value.filter(|column| *column != key || self.column.is_some());
        // A column that is named as the values is never a mask or the end of a range.
        let extent = if named_value == Some(key + 1) {
            None
        } else {
            self.extent_after(row, key, sample)
        };
        let after_key = key + 1 + usize::from(extent.is_some());
        let is_other = |column: &usize| *column != key && is_any(row.get(*column), &VALUE_WORDS);
        // Without a name, the values follow the keys. If the keys are last, an earlier column with
        // a usual name for values has them, and otherwise the keys are bare.
        let value = match named_value {
            Some(column) => Some(column),
            None if after_key < row.filled() => Some(after_key),
            None => (0..key).find(is_other),
        };
        let is_remark = value.is_some_and(|column| is_any(row.get(column), &REMARK_WORDS));
        // Beside a range or after other columns, the next one only describes the address.
        let is_description = self.has_networks && (extent.is_some() || key > 0);
        // In a list whose values no rule reads, an empty field leaves its row out only if the
        // column may be meant as a switch, as in `user,blocked`. An empty `reason` does not.
        let is_filter = named_value.is_some() || !is_remark && !is_description;
        Ok(Header {
            line: line.number,
            separator,
            names: row.iter().map(<[u8]>::to_vec).collect(),
            key,
            extent,
            value,
            is_value_named: named_value.is_some(),
            is_value_optional: self.is_only_tested && !is_filter,
            other_key,
        })
    }

    /// Whether the first field is an address, and no later column that is named like an address has
    /// one, as under `host,plan,ip_count`. The keys are then in the first column, whatever its
    /// name.
    fn has_networks_only_first(&self, row: &Row, sample: &Row) -> bool {
        let from = position(row.iter(), &self.from);
        let is_named =
            |column: &usize| Some(*column) == from || has_any(row.get(*column), &NETWORK_WORDS);
        let mut named_fields = (1..row.len())
            .filter(is_named)
            .map(|column| sample.get(column));
        // A mistyped address must not move the keys to another column.
        self.has_networks
            && addresses::is_network(sample.get(0))
            && named_fields
                .all(|field| !field.is_empty() && memchr::memchr2(b'.', b':', field).is_none())
    }

    /// Guesses the column of the keys if no setting names it. Also returns another column that may
    /// be meant. `value` is the column of the values, if a name has selected it.
    fn key_of(&self, row: &Row, value: Option<usize>) -> Result<(usize, Option<usize>), String> {
        // The first column with a name. An export can start with an unnamed column of row numbers.
        let first = row.iter().position(|name| !name.is_empty()).unwrap_or(0);
        let is_of_networks = |name: &[u8]| self.has_networks && has_any(name, &NETWORK_WORDS);
        if is_of_networks(row.get(first)) {
            return Ok((first, None));
        }
        let second = row.get(first + 1);
        let named = position(row.iter(), &self.from)
            .or_else(|| position(row.iter(), &format!("{}_id", self.from)))
            .filter(|column| Some(*column) != value);
        if let Some(named) = named.or_else(|| row.iter().position(is_of_networks)) {
            let has_values_first = match value {
                Some(column) => column == first,
                None => is_any(row.get(first), &VALUE_WORDS) && !self.has_names_first(row),
            };
            // The named column has the keys if the first column cannot have them, or in a list of
            // networks.
            if named == first || first > 0 || has_values_first || self.has_networks {
                return Ok((named, None));
            }
            // Otherwise the first column stays the keys, as in release 0.3, and the operator is
            // warned. Under `api_key,plan,customer` with `from: customer`, the last column may only
            // have a company's name.
            return Ok((first, Some(named)));
        }
        // No column is named like the keys. pandas and R leave the name of an index empty, as in
        // `,plan`, so that column has the keys if only values follow it.
        let has_values_next = match value {
            Some(column) => column == first && !self.is_only_tested,
            None => is_of_values(row.get(first)),
        };
        if first == 1 && has_values_next && (second.is_empty() || is_of_values(second)) {
            return Ok((0, None));
        }
        // The lookup can be named after its keys, as with `partner,tier`.
        let is_named_after_keys =
            self.column.is_none() && is_of_values(second) && !is_of_values(row.get(first));
        if is_named_after_keys {
            return Ok((first, None));
        }
        // The first column has the keys unless it is named as the values. Even then it does, if no
        // rule reads values or there is no other column.
        if Some(first) != value || self.is_only_tested || row.filled() == first + 1 {
            return Ok((first, None));
        }
        // The first column has the values, so the keys are in the other, if there is only one.
        if row.filled() == first + 2 {
            return Ok((first + 1, Some(first)));
        }
        Err(format!(
            "the header row has no column {}; name the column of the keys in key_column",
            self.from
        ))
    }

    /// Whether a header such as `name,tier,customer_id` starts with keys and their values.
    ///
    /// `name` is also a usual name for values, so the first column could be taken for those. It is
    /// not, if the second column is named like values too. A remark such as `comment` counts only
    /// if no rule reads the values.
    fn has_names_first(&self, row: &Row) -> bool {
        let second = row.get(1);
        let is_value = self.is_only_tested || !is_any(second, &REMARK_WORDS);
        is_any(row.get(0), &["name"]) && is_any(second, &VALUE_WORDS) && is_value
    }

    /// Whether the column after the keys completes their addresses, with a mask or the end of a
    /// range.
    fn extent_after(&self, row: &Row, key: usize, sample: &Row) -> Option<Extent> {
        if !self.has_networks {
            return None;
        }
        let name = row.get(key + 1);
        let field = sample.get(key + 1);
        // `length` means a prefix length only by itself or beside a word such as `ip`, and not in
        // `ban_length`.
        let is_length =
            words_of(name).all(|word| is_any(word, &LENGTH_WORDS)) || has_any(name, &NETWORK_WORDS);
        let (extent, is_possible) = if are_ends(row.get(key), name) {
            (Extent::LastAddress, addresses::is_network(field))
        } else if has_any(name, &MASK_WORDS) || has_any(name, &LENGTH_WORDS) && is_length {
            (Extent::Mask, addresses::can_be_mask(sample.get(key), field))
        } else {
            return None;
        };
        // Under `end_ip` or `prefix_length`, a field that fits neither is a mistake. Under
        // `end_date`, `path_prefix` or `length`, it is a value.
        let known: [&[&str]; 4] = [&NETWORK_WORDS, &LAST_WORDS, &MASK_WORDS, &LENGTH_WORDS];
        let is_certain = words_of(name).all(|word| known.iter().any(|words| is_any(word, words)))
            && !is_any(name, &LENGTH_WORDS);
        (is_certain || is_possible || field.is_empty()).then_some(extent)
    }
}
