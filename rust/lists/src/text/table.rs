//! Reads a list that is not JSON, line by line. spec: lkp-5
//!
//! A row's key and value are found by the columns of the header, by [`NetworkRows`] in a list of
//! networks without a header, or else as the first and the second field. Much of the code catches
//! rows that would parse but mean something else, such as a limit of `5,000` in a table with
//! commas.

use super::Format;
use super::addresses;
use super::collect::{Collector, is_null};
use super::columns::Columns;
use super::extent::Extent;
use super::header::{Header, HeaderError, is_comment};
use super::network_rows::NetworkRows;
use super::remarks::Remark;
use super::rows::{Csv, Line, Lines, Row, Separator, without_comment};

/// The state of reading one text.
struct Table<'f> {
    format: &'f Format,
    header: Option<Header>,
    /// `None` while every line has had one field.
    separator: Option<Separator>,
    /// The reader for a separator other than blanks, once a line has needed it.
    csv: Option<Csv>,
    /// The number of fields of the first row of data.
    width: Option<usize>,
    /// The number of rows of data so far.
    rows: u64,
    networks: NetworkRows,
}

/// Gives each row of a text to the collector.
pub(super) fn read(text: &[u8], format: &Format, collector: &mut Collector<'_>) {
    let mut lines = Lines::new(text);
    let header = match format.find_header(&lines) {
        Ok(header) => header,
        Err(HeaderError { line, why }) => return collector.reject(line, why),
    };
    let mut table = Table {
        format,
        separator: header.as_ref().map(|header| header.separator),
        header,
        csv: None,
        width: None,
        rows: 0,
        networks: NetworkRows::default(),
    };
    let mut row = Row::default();
    while let Some(line) = lines.next() {
        if let Err(why) = table.read_line(line, &mut lines, &mut row, collector) {
            collector.reject(line.number, why);
        }
    }
    table.finish(collector);
}

impl Table<'_> {
    /// Skips a line, or adds its row. A quoted field can take further lines from `lines`. `row` is
    /// a buffer that is reused.
    fn read_line(
        &mut self,
        line: Line<'_>,
        lines: &mut Lines<'_>,
        row: &mut Row,
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        let header_line = self.header.as_ref().map_or(0, |header| header.line);
        if line.text.starts_with(b"```") {
            return Err("it is a code fence of Markdown; remove it".to_owned());
        }
        if line.number == header_line {
            return Ok(());
        }
        if is_comment(line.text, self.format) && !self.has_empty_first_field(line) {
            if self.resembles_row(line, row) {
                collector.remark(Remark::RowAsComment, line.number);
            }
            return Ok(());
        }
        if line.number < header_line {
            if line.text.iter().any(u8::is_ascii_alphanumeric) {
                collector.remark(Remark::BeforeHeader, line.number);
            }
            return Ok(());
        }
        self.split(line, lines, row, collector)?;
        if row.filled() == 0 || self.repeats_header(row) {
            return Ok(());
        }
        self.rows += 1;
        self.check_width(row)?;
        match &self.header {
            Some(header) => self.add_by_header(&header.columns, line.number, row, collector)?,
            None if self.format.has_networks => {
                let has_spaces = self.is_split_at_spaces(line);
                self.networks.add(line.number, row, has_spaces, collector)?;
            }
            None => self.add_by_position(line, row, collector)?,
        }
        Ok(())
    }

    /// Whether a line that starts with a semicolon is a row with an empty first field, rather than
    /// a comment. It must be as wide as the header, and the keys must be in a later column.
    fn has_empty_first_field(&self, line: Line<'_>) -> bool {
        let Some(header) = &self.header else {
            return false;
        };
        let fields = 1 + memchr::memchr_iter(b';', line.text).count();
        header.separator == Separator::Csv(b';')
            && header.columns.key > 0
            && line.number > header.line
            && line.text.starts_with(b";")
            && fields == header.names.len()
    }

    /// Whether a comment could also be a row whose first field starts with the comment sign, such
    /// as `#general,pro`.
    fn resembles_row(&mut self, line: Line<'_>, row: &mut Row) -> bool {
        // `# text` and `#---` are plain comments, and no address starts with a comment sign.
        let is_spaced = match line.text.trim_ascii() {
            [b'#', next, ..] | [b'/', b'/', next, ..] => !next.is_ascii_alphanumeric(),
            _ => true,
        };
        if is_spaced || self.format.has_networks {
            return false;
        }
        match self.separator.or_else(|| Separator::of(line.text)) {
            Some(Separator::Csv(delimiter)) => _ = Csv::new(delimiter).split(line.text, row),
            Some(Separator::Blanks) | None => row.split_at_blanks(line.text),
        }
        match (&self.header, self.width) {
            (Some(header), _) => line.number > header.line && row.len() == header.names.len(),
            (None, Some(width)) => row.len() == width,
            (None, None) => row.len() <= 2,
        }
    }

    /// Splits a line into `row`, without a trailing comment. Without a header, the first line with
    /// several fields sets the separator.
    fn split(
        &mut self,
        line: Line<'_>,
        lines: &mut Lines<'_>,
        row: &mut Row,
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        if self.separator.is_none() {
            self.separator = Separator::of(line.text);
        }
        let Some(Separator::Csv(delimiter)) = self.separator else {
            row.split_at_blanks(line.text);
            // A key followed by a tab has an empty value, and is not a bare key.
            if row.len() == 1 && self.separator.is_some() && line.text.ends_with(b"\t") {
                row.pad();
            }
            return Ok(());
        };
        let csv = self.csv.get_or_insert_with(|| Csv::new(delimiter));
        let is_quoted = line.text.contains(&b'"');
        // An address has no `#` or `;`, so a comment can be cut off before the line is split.
        if self.header.is_none() && self.format.has_networks && !is_quoted && delimiter != b';' {
            csv.split(without_comment(line.text), row);
            return Ok(());
        }
        csv.read(line, lines, row)?;
        let is_tabbed = delimiter == b'\t';
        // Names such as `Store #2` have number signs too.
        let is_comment = |rest: &[u8]| match rest.first() {
            Some(next) => *next == b' ' || is_tabbed && !next.is_ascii_digit(),
            None => true,
        };
        // A comment matters only if it would become part of the key or the value.
        let is_value_last = match &self.header {
            Some(Header { columns, .. }) => {
                columns.value.unwrap_or(0).max(columns.key) + 1 == row.len()
            }
            None => row.len() <= 2,
        };
        // In a quoted field, a number sign is text.
        if is_value_last
            && !line.text.trim_ascii_end().ends_with(b"\"")
            && row.cut_comment(is_comment)
        {
            collector.remark(Remark::TrailingComment, line.number);
        }
        // Under a header with tabs, people also align columns with more of them, or with spaces,
        // and end lines as in a list with spaces.
        let names = self.header.as_ref().map_or(0, |header| header.names.len());
        if is_tabbed && (row.len() != names || line.text.contains(&b';')) {
            let mut aligned = Row::default();
            aligned.split_at_blanks(line.text);
            if aligned.len() == names {
                *row = aligned;
            }
        }
        Ok(())
    }

    /// Whether a row equals the header, as happens when several exports are concatenated.
    fn repeats_header(&self, row: &Row) -> bool {
        let header = self.header.as_ref();
        header.is_some_and(|header| row.iter().eq(header.names.iter().map(Vec::as_slice)))
    }

    /// Refuses a row that is not as wide as the header: it has lost a field, or has a separator in
    /// one.
    ///
    /// A row may lack the header's last columns if those have no names. It may also have further
    /// empty fields, if the first row has as many, as when an export ends every row in a separator.
    fn check_width(&mut self, row: &Row) -> Result<(), String> {
        let width = *self.width.get_or_insert(row.len());
        let Some(Header { names, .. }) = &self.header else {
            return Ok(());
        };
        let count = row.len();
        let named = names
            .iter()
            .rposition(|name| !name.is_empty())
            .map_or(0, |column| column + 1);
        let is_padded = count == width && count > names.len() && row.filled() <= names.len();
        if (named..=names.len()).contains(&count) || is_padded {
            return Ok(());
        }
        Err(format!(
            "it has {count} fields, and the header has {}",
            names.len()
        ))
    }

    /// Adds a row of a table with a header.
    fn add_by_header(
        &self,
        columns: &Columns,
        line: u32,
        row: &Row,
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        // The column of a price is not guessed if another column has digits too.
        let could_be_price = |column: usize| {
            column != columns.key
                && Some(column) != columns.value
                && row.get(column).iter().any(u8::is_ascii_digit)
        };
        if self.format.checker.has_weights()
            && !columns.is_value_named
            && (0..row.len()).any(could_be_price)
        {
            return Err(
                "several columns could be its price; set column to the right one".to_owned(),
            );
        }
        let value = columns.value.map(|column| row.get(column));
        // An empty value leaves its row out, unless the column only describes the key. If no rule
        // reads the values and the column was guessed, that may be unintended, so it gets a
        // warning.
        let value = match value {
            Some([]) if columns.is_value_optional => None,
            Some([]) if self.format.is_only_tested && !columns.is_value_named => {
                collector.remark(Remark::NotListed, line);
                return Ok(());
            }
            // In a column that was named as the values, `NULL` leaves the row out even if no rule
            // reads them.
            Some(value) if columns.is_value_named && is_null(value) => Some(&b""[..]),
            value => value,
        };
        self.check_number(line, value.unwrap_or_default(), collector)?;
        let key = row.get(columns.key);
        let next = row.get(columns.key + 1);
        match columns.extent {
            Some(Extent::LastAddress) if !next.is_empty() => {
                collector.add(line, &[key, next].join(&b'-'), value);
            }
            Some(Extent::Mask) if addresses::is_mask_of(key, next) => {
                collector.add(line, &[key, next].join(&b'/'), value);
            }
            _ => {
                // An address as the value may be the end of a range that was not recognised.
                let is_guessed = self.format.has_networks && !columns.is_value_named;
                if is_guessed && value.is_some_and(addresses::is_network) {
                    collector.remark(Remark::NetworkAsValue, line);
                }
                collector.add(line, key, value);
            }
        }
        Ok(())
    }

    fn is_split_at_spaces(&self, line: Line<'_>) -> bool {
        self.separator == Some(Separator::Blanks) && !line.text.trim_ascii().contains(&b'\t')
    }

    /// Adds a row of a list without a header: its first field is the key, and its second the value.
    fn add_by_position(
        &self,
        line: Line<'_>,
        row: &Row,
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        let count = row.len();
        if count > 2 && self.is_split_at_spaces(line) {
            return Err(format!(
                "it has {count} fields; write `key value`, with quotes around one that has spaces"
            ));
        }
        // Prices are read strictly: `small 0,6` would split at its decimal comma, and give the key
        // `small 0` a price of 6.
        let is_split_key = row.get(0).contains(&b' ') && !line.text.contains(&b'"');
        if self.format.checker.has_weights() && (row.filled() > 2 || is_split_key) {
            return Err(
                "write one key and one price, as in `small,0.6`, or add a header".to_owned(),
            );
        }
        let value = (count > 1).then(|| row.get(1));
        if row.filled() > 2 {
            // The row `ann,5,000` has three fields, and would give a limit of 5.
            let is_number =
                |field: &[u8]| !field.is_empty() && field.iter().all(u8::is_ascii_digit);
            let is_split_number = self.format.checker.has_limits() && is_number(row.get(1));
            match row.get(2) {
                [b'0', b'0', b'0', ..] if is_split_number => {
                    return Err("its number has a comma; write 5000, not 5,000".to_owned());
                }
                low if is_split_number && low.len() == 3 && is_number(low) => {
                    collector.remark(Remark::Thousands, line.number);
                }
                _ => collector.remark(Remark::FurtherFields, line.number),
            }
        }
        self.check_number(line.number, value.unwrap_or_default(), collector)?;
        collector.add(line.number, row.get(0), value);
        Ok(())
    }

    /// Catches a limit such as `5.000`, which in much of the world is five thousand. Spreadsheets
    /// there write semicolons, so it is an error in such a table, and a warning in any other.
    fn check_number(
        &self,
        line: u32,
        value: &[u8],
        collector: &mut Collector<'_>,
    ) -> Result<(), String> {
        let Some(point) = memchr::memchr(b'.', value) else {
            return Ok(());
        };
        let is_digit = |byte: &&u8| byte.is_ascii_digit();
        let whole = value.iter().take_while(is_digit).count();
        let fraction = value[point + 1..].iter().take_while(is_digit).count();
        let is_grouped =
            whole == point && (1..=3).contains(&whole) && fraction == 3 && value[0] != b'0';
        if !is_grouped || !self.format.checker.has_limits() {
            return Ok(());
        }
        if self.separator == Some(Separator::Csv(b';')) {
            return Err("its number has a point; write 5000 or 5, not 5.000".to_owned());
        }
        collector.remark(Remark::Thousands, line);
        Ok(())
    }

    /// Describes the layout, and warns about columns that may have been chosen wrongly.
    fn finish(self, collector: &mut Collector<'_>) {
        let fields = self
            .separator
            .map_or("one key in each line", Separator::describe);
        let Some(header) = &self.header else {
            // A single line such as `ann,bob,cy` is read as one key, but was probably meant as
            // several.
            if self.rows == 1
                && self.format.is_only_tested
                && !self.format.has_networks
                && self.width > Some(2)
            {
                collector.warn(
                    "its only line has one key; write each key in a line of its own".to_owned(),
                );
            }
            return collector.describe(format!("it has {fields}, and no header"));
        };
        // A sentence such as `no such plan` can pass for a header. It must not become an empty
        // list.
        if self.rows == 0 && header.separator == Separator::Blanks && header.names.len() > 1 {
            collector.reject(1, "it is one line of words, like an error message");
        }
        if header.is_inferred {
            collector.remark(Remark::InferredHeader, header.line);
        }
        let key = header.name(header.columns.key);
        collector.note_columns(header);
        if let Some(column) = header.columns.other_key {
            let other = header.name(column);
            collector.warn(format!(
                "its keys are taken from column {key}, not {other}; set key_column to the right one"
            ));
        }
        let Format {
            from,
            key_column,
            is_only_tested,
            ..
        } = self.format;
        let is_named = key_column.is_some() || key.eq_ignore_ascii_case(from);
        if header.columns.value == Some(header.columns.key) && !is_named && !is_only_tested {
            collector.warn(format!(
                "it has no column {from}, so column {key} gives both keys and values; if that is \
                 right, name it in key_column"
            ));
        }
        let values = match header.columns.value {
            Some(column) => format!("values in column {}", header.name(column)),
            None => "no values".to_owned(),
        };
        for column in [header.columns.key].into_iter().chain(header.columns.value) {
            let mut same = header
                .names
                .iter()
                .filter(|name| name.eq_ignore_ascii_case(&header.names[column]));
            if same.nth(1).is_some() {
                collector.warn(format!(
                    "it has several columns {}; the first is used",
                    header.name(column)
                ));
            }
        }
        collector.describe(format!(
            "it has {fields}, keys in column {key}, and {values}"
        ));
    }
}
