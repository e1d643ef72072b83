//! Checks keys and values, whatever format they came in, and builds the entries.
//!
//! Parsing goes on after a bad row, since a lookup without a complete list can use the good rows.

use gabion_observe::credential::credential_start;
use gabion_observe::masking::MASK;
use gabion_observe::sampling::text::is_unprintable;
use gabion_rule::lists::{BARE_VALUE, BadLine, Builder};

use super::header::Header;
use super::names::position;
use super::remarks::{Remark, Remarks};
use super::{Account, Format, Parsed, RowError, Unit, addresses};

/// How many entries an [`Account`] shows, and how many characters of each field.
const FIRST_ROWS: usize = 3;
const SHOWN_CHARS: usize = 64;

/// Accumulates the entries, the remarks and the first error of one text. Its methods take the
/// `number` of a line, or of an entry in a JSON document.
pub(super) struct Collector<'f> {
    format: &'f Format,
    builder: Builder,
    /// Whether the numbers in messages count lines or JSON entries.
    unit: Unit,
    row_error: Option<RowError>,
    remarks: Remarks,
    /// The description of how the text was read, for the log and the check of a configuration.
    account: Account,
    /// Whether any value has named a tier.
    has_tier: bool,
}

/// Whether it is how databases export a missing value.
pub(super) fn is_null(value: &[u8]) -> bool {
    matches!(value, b"NULL" | b"\\N")
}

/// Whether it is how programs export a switch that is off. `NO` is left out, since it is Norway's
/// country code.
fn says_no(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(b"false")
        || matches!(value, b"0" | b"f" | b"n" | b"N" | b"no" | b"No" | b"off")
}

/// Quotes a key or a value of the attribute `name` for a message: shortened, printable and with any
/// credential masked.
fn shown(name: &str, text: &[u8]) -> String {
    let start = credential_start(name.as_bytes(), text);
    let open = String::from_utf8_lossy(&text[..start.unwrap_or(text.len())]);
    let open = String::from_iter(open.chars().take(SHOWN_CHARS)).replace(is_unprintable, "?");
    format!("\"{open}{}\"", if start.is_some() { MASK } else { "" })
}

impl<'f> Collector<'f> {
    /// `secret` is the key under which the entries' keys are hashed.
    pub(super) fn new(format: &'f Format, secret: [u8; 16]) -> Self {
        Collector {
            format,
            builder: Builder::new(format.has_networks, secret),
            unit: Unit::Line,
            row_error: None,
            remarks: Remarks::default(),
            account: Account::default(),
            has_tier: false,
        }
    }

    pub(super) fn format(&self) -> &'f Format {
        self.format
    }

    /// Makes messages count entries instead of lines, since a JSON document can be one line.
    pub(super) fn count_entries(&mut self) {
        self.unit = Unit::Entry;
    }

    pub(super) fn describe(&mut self, layout: String) {
        self.account.layout = layout;
    }

    /// Records how the column of the keys was found, so that the thread that loads each new version
    /// can tell when a later one has lost it.
    ///
    /// If that column is named like `from`, the other columns are recorded. If it was guessed, its
    /// own name is. A guess that was one of the other columns before means that the keys' column is
    /// gone.
    pub(super) fn note_columns(&mut self, header: &Header) {
        let names = header.names.iter().map(Vec::as_slice);
        match position(names, &self.format.from) {
            Some(key) if key == header.columns.key => {
                let others = (0..header.names.len()).filter(|column| *column != key);
                self.account.other_columns = others.map(|column| header.name(column)).collect();
            }
            None if self.format.key_column.is_none() => {
                self.account.guessed_key_column = Some(header.name(header.columns.key));
            }
            _ => {}
        }
    }

    pub(super) fn warn(&mut self, warning: String) {
        self.account.warnings.push(warning);
    }

    pub(super) fn remark(&mut self, remark: Remark, number: u32) {
        self.remarks.add(remark, number);
    }

    /// Records a bad row.
    pub(super) fn reject(&mut self, number: u32, why: impl Into<String>) {
        match &mut self.row_error {
            Some(first) => first.others += 1,
            None => {
                self.row_error = Some(RowError {
                    unit: self.unit,
                    number,
                    why: why.into(),
                    others: 0,
                });
            }
        }
    }

    /// Adds a row. A key alone has no `value`, and a key with an empty value is left out.
    pub(super) fn add(&mut self, number: u32, key: &[u8], value: Option<&[u8]>) {
        if let Err(why) = self.try_add(number, key, value) {
            self.reject(number, why);
        }
    }

    fn try_add(&mut self, number: u32, key: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        let format = self.format;
        if key
            .iter()
            .chain(value.unwrap_or_default())
            .any(u8::is_ascii_control)
        {
            return Err(
                "it has a control character or a line break; a list must be text".to_owned(),
            );
        }
        if key.is_empty() {
            return Err("its key is empty".to_owned());
        }
        let value = match value {
            // `NULL` is a missing value too, except in a list whose values no rule reads.
            Some(value) if value.is_empty() || is_null(value) && !format.is_only_tested => {
                // A key without a price gets the highest price, which deserves a warning.
                let is_price = format.checker.has_weights();
                self.remark(
                    if is_price {
                        Remark::NoPrice
                    } else {
                        Remark::NoValue
                    },
                    number,
                );
                return Ok(());
            }
            Some(value) => value,
            None => {
                // A bare key stands for the value `1`, which rules that need a real value refuse.
                format.checker.check_bare()?;
                BARE_VALUE.as_bytes()
            }
        };
        if format.has_networks {
            self.add_networks(number, addresses::without_comment(key), value)?;
        } else {
            self.insert(number, key, value)?;
            self.remark_on_key(number, key);
        }
        self.remark_on_value(number, value);
        Ok(())
    }

    /// Adds the key of a list of networks. A range becomes the networks that cover it.
    fn add_networks(&mut self, number: u32, key: &[u8], value: &[u8]) -> Result<(), String> {
        let Some(networks) = addresses::expand(key)? else {
            return self.insert(number, key, value);
        };
        if key.contains(&b'-') {
            self.remark(Remark::Range, number);
        }
        for network in &networks {
            self.insert(number, network.as_bytes(), value)?;
        }
        // Where entries overlap, the smaller one wins. A range must compete with its whole size,
        // not with that of each network.
        if networks.len() > 1 && !self.format.is_only_tested {
            self.builder.join_line(number);
        }
        Ok(())
    }

    /// Adds one entry, and keeps the first few as examples.
    fn insert(&mut self, number: u32, key: &[u8], value: &[u8]) -> Result<(), String> {
        let Format {
            name,
            from,
            checker,
            ..
        } = self.format;
        let added = self
            .builder
            .add(number, key, value, &|value| checker.check(value));
        added.map_err(|bad| bad.why)?;
        if self.account.first_rows.len() < FIRST_ROWS {
            let noun = self.unit.noun();
            let row = format!(
                "{noun} {number} maps {} to {}",
                shown(from, key),
                shown(name, value)
            );
            self.account.first_rows.push(row);
        }
        Ok(())
    }

    /// Warns about a text key that requests are unlikely to match.
    ///
    /// `prefixes` is set if `from` is a client's address, and says to which lengths that is cut.
    /// Otherwise a key such as `10.0.0.0/8` is suspect, unless the name of `from` suggests
    /// networks.
    fn remark_on_key(&mut self, number: u32, key: &[u8]) {
        let is_unmatched = match self.format.prefixes {
            Some(prefixes) => addresses::is_never_a_client(key, prefixes),
            None => addresses::is_ipv4_network(key) && !addresses::has_networks(&self.format.from),
        };
        if is_unmatched {
            self.remark(Remark::NetworkAsText, number);
        } else if let Some(remark) = Remark::of_key(key) {
            self.remark(remark, number);
        }
    }

    /// Remarks on a valid value that may not have the effect that was meant.
    fn remark_on_value(&mut self, number: u32, value: &[u8]) {
        // `None` if the values need not be tiers.
        match self.format.checker.names_tier(value) {
            Some(true) => self.has_tier = true,
            Some(false) => self.remark(Remark::NoTier, number),
            None => {}
        }
        if self.format.is_only_tested && says_no(value) {
            self.remark(Remark::SaysNo, number);
        }
        if self.format.checker.why_approximated(value).is_some() {
            self.remark(Remark::Approximated, number);
        }
        if !value.is_ascii() && std::str::from_utf8(value).is_err() {
            self.remark(Remark::NotUtf8, number);
        }
    }

    /// Makes the checks that need all rows, and builds the snapshot.
    pub(super) fn finish(mut self) -> Parsed {
        // A key with two values is an error, unless no rule reads the values.
        for BadLine { line, why } in self.builder.remove_repeats() {
            if self.format.is_only_tested {
                self.remark(Remark::Repeat, line);
            } else {
                self.reject(line, why.replacen("line", self.unit.noun(), 1));
            }
        }
        let lacks_tiers = self.remarks.has(Remark::NoTier) && !self.has_tier;
        if lacks_tiers {
            self.warn(
                "none of its values is a tier; check that the right column is read".to_owned(),
            );
        }
        // After a bad row, the snapshot is marked as partial.
        let entries = self.builder.build(self.row_error.is_some());
        if entries.count() == 0 && self.remarks.has(Remark::NoValue) {
            let warning =
                "none of its rows has a value; check column, or end no bare key in a separator";
            self.account.warnings.push(warning.to_owned());
        }
        self.remarks.write(self.unit, &mut self.account);
        let bad_rows = self.row_error.as_ref().map_or(0, |first| 1 + first.others);
        Parsed {
            is_plausible: entries.count() >= bad_rows && !lacks_tiers,
            entries,
            row_error: self.row_error,
            account: self.account,
        }
    }
}
