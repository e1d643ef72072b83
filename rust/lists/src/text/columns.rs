//! Chooses the columns of the keys and the values in a header. spec: lkp-5
//!
//! The settings `key_column` and `column` name the columns. Without those settings:
//!
//! - The keys are in the column that is named like `from`, or else in the first column.
//! - The values are in the column that is named like the lookup, or else follow the keys.
//!
//! Where those defaults cannot apply, as when the keys are last, the rows decide. If the rows fit
//! several columns or none, the error asks for the setting.

use super::extent::Extent;
use super::header::Sample;
use super::names::{is_any, position};
use super::rows::Row;
use super::{Format, addresses};

/// The names of columns in which an empty field does not take its row off a block list.
const NOTE_NAMES: [&str; 5] = ["reason", "comment", "note", "notes", "description"];

/// The roles of a table's columns, which are numbered from 0.
pub(super) struct Columns {
    pub(super) key: usize,
    /// Set if the column after the keys is a part of them.
    pub(super) extent: Option<Extent>,
    /// `None` if the keys have no values.
    pub(super) value: Option<usize>,
    /// Whether `column` or the lookup's name has selected the values, rather than their position.
    pub(super) is_value_named: bool,
    /// Whether a row without a value is listed all the same.
    pub(super) is_value_optional: bool,
    /// Another column that may be meant to have the keys, for a warning.
    pub(super) other_key: Option<usize>,
}

/// The column of the keys.
struct KeyColumn {
    chosen: usize,
    /// Another column that may be meant.
    other: Option<usize>,
}

impl KeyColumn {
    fn certain(chosen: usize) -> KeyColumn {
        KeyColumn {
            chosen,
            other: None,
        }
    }
}

/// The error for keys that could be in either of two columns.
fn ambiguous_keys(header: &Row, one: usize, other: usize) -> String {
    format!(
        "its keys could be in column {} or {}; set key_column to the right one",
        String::from_utf8_lossy(header.get(one)),
        String::from_utf8_lossy(header.get(other))
    )
}

impl Format {
    /// Assigns the roles of a header's columns.
    ///
    /// # Errors
    /// A column that a setting names is missing, or the choice is ambiguous.
    pub(super) fn columns(&self, header: &Row, sample: &Sample) -> Result<Columns, String> {
        let find = |name: &str| {
            let missing = || format!("the header row has no column {name}");
            position(header.iter(), name).ok_or_else(missing)
        };
        let named_value = match &self.column {
            Some(column) => Some(find(column)?),
            None => position(header.iter(), &self.name),
        };
        let keys = match &self.key_column {
            Some(column) => KeyColumn::certain(find(column)?),
            None if self.has_networks => self.network_keys(header, sample, named_value)?,
            None => self.text_keys(header, sample, named_value)?,
        };
        let key = keys.chosen;
        // A lookup can be named after its keys, and that column then does not have the values.
        let named_value = named_value.filter(|column| *column != key || self.column.is_some());
        let extent = self.extent(header, sample, key, named_value);
        let after_key = key + 1 + usize::from(extent.is_some());
        let value = match named_value {
            Some(column) => Some(column),
            None if after_key < header.filled() => Some(after_key),
            None => self.values_before(key, header, sample)?,
        };
        let is_note = value.is_some_and(|column| is_any(header.get(column), &NOTE_NAMES));
        // Beside a range or after other columns, the next column only describes the address.
        let is_description = self.has_networks && (extent.is_some() || key > 0);
        // In a list whose values no rule reads, an empty field leaves its row out only if the
        // column may be meant as a switch, as in `user,blocked`.
        let is_switch = named_value.is_some() || !is_note && !is_description;
        Ok(Columns {
            key,
            extent,
            value,
            is_value_named: named_value.is_some(),
            is_value_optional: self.is_only_tested && !is_switch,
            other_key: keys.other,
        })
    }

    /// Whether a field is meant as a tier, a limit or a price. Always false if the rules can use
    /// any text. A tier in the wrong case counts, so that its row gets the error for that.
    pub(super) fn is_known_value(&self, field: &[u8]) -> bool {
        let checker = &self.checker;
        let has_numbers = checker.has_limits() || checker.has_weights();
        checker.has_tier_in_any_case(field) || has_numbers && checker.check(field).is_ok()
    }

    pub(super) fn has_known_values(&self, sample: &Sample, column: usize) -> bool {
        sample.any(column, |field| self.is_known_value(field))
    }

    /// The column that is named like `user_id`, for `from: user`.
    pub(super) fn id_column(&self, header: &Row) -> Option<usize> {
        position(header.iter(), &format!("{}_id", self.from))
    }

    /// Chooses the column of keys that are texts. `value` is the column that a name has selected.
    fn text_keys(
        &self,
        header: &Row,
        sample: &Sample,
        value: Option<usize>,
    ) -> Result<KeyColumn, String> {
        // A table of aliases has its values in the column that is named like `from`.
        let can_have_keys = |column: &usize| Some(*column) != value || self.is_only_tested;
        if let Some(named) = position(header.iter(), &self.from).filter(can_have_keys) {
            return Ok(KeyColumn::certain(named));
        }
        let first = usize::from(self.has_row_numbers(header, sample, value));
        let has_values_first = value == Some(first);
        // Under `id,user_id,plan` the requests may have either identifier.
        if let Some(id) = self.id_column(header).filter(can_have_keys) {
            if id == first || has_values_first || self.has_tiers(sample, first) {
                return Ok(KeyColumn::certain(id));
            }
            return Err(ambiguous_keys(header, first, id));
        }
        if !has_values_first || self.is_only_tested || header.filled() == first + 1 {
            return Ok(KeyColumn::certain(first));
        }
        // The first column is named as the values, as in `plan,email`. But unless `column` says so,
        // the lookup may be named after its keys instead, as in `partner,tier`.
        let first_fits = self.has_known_values(sample, first);
        let second_fits = self.has_known_values(sample, first + 1);
        if self.column.is_none() && second_fits && !first_fits {
            return Ok(KeyColumn::certain(first));
        }
        if header.filled() == first + 2 && (self.column.is_some() || first_fits && !second_fits) {
            return Ok(KeyColumn {
                chosen: first + 1,
                other: Some(first),
            });
        }
        Err(format!(
            "the header row has no column {}; name the column of the keys in key_column",
            self.from
        ))
    }

    fn has_tiers(&self, sample: &Sample, column: usize) -> bool {
        sample.any(column, |field| self.checker.has_tier_in_any_case(field))
    }

    /// Whether the first column only numbers the rows. Programs leave the name of such an index
    /// empty, but also the name of an index that has the keys, as in `,plan`.
    fn has_row_numbers(&self, header: &Row, sample: &Sample, value: Option<usize>) -> bool {
        let has_text = sample.any(0, |field| !field.iter().all(u8::is_ascii_digit));
        let has_other_keys = header.filled() > 2 || self.is_only_tested && value != Some(1);
        header.get(0).is_empty() && !has_text && has_other_keys
    }

    /// Chooses the column of keys that are networks, among the columns that have addresses.
    fn network_keys(
        &self,
        header: &Row,
        sample: &Sample,
        value: Option<usize>,
    ) -> Result<KeyColumn, String> {
        let has_addresses = |column: &usize| sample.any(*column, addresses::resembles_network);
        let named = position(header.iter(), &self.from);
        // Under `ip,client`, the column `client` may have a company's name.
        if let Some(named) = named.filter(has_addresses) {
            return Ok(KeyColumn::certain(named));
        }
        let Some(chosen) = (0..header.len()).find(has_addresses) else {
            return Ok(KeyColumn::certain(named.unwrap_or(0)));
        };
        let has_extent = self.extent(header, sample, chosen, value).is_some();
        let mut later = chosen + 1 + usize::from(has_extent)..header.len();
        match later.find(|column| Some(*column) != value && has_addresses(column)) {
            Some(other) if chosen > 0 => Err(ambiguous_keys(header, chosen, other)),
            // The first column is the default, so a second address only earns a warning.
            other => Ok(KeyColumn { chosen, other }),
        }
    }

    /// What the column after the keys adds to their addresses. A column that is named as the values
    /// is never a mask or the end of a range.
    fn extent(
        &self,
        header: &Row,
        sample: &Sample,
        key: usize,
        value: Option<usize>,
    ) -> Option<Extent> {
        if !self.has_networks || value == Some(key + 1) {
            return None;
        }
        Extent::after(key, header, sample.first().unwrap_or(&Row::default()))
    }

    /// Chooses the column of the values if it has no name, and no column follows the keys.
    fn values_before(
        &self,
        key: usize,
        header: &Row,
        sample: &Sample,
    ) -> Result<Option<usize>, String> {
        let earlier = Vec::from_iter((0..key).filter(|column| !header.get(*column).is_empty()));
        if self.is_only_tested || earlier.is_empty() || sample.first().is_none() {
            return Ok(None);
        }
        let mut fitting = earlier
            .into_iter()
            .filter(|column| self.has_known_values(sample, *column));
        match (fitting.next(), fitting.next()) {
            (Some(column), None) => Ok(Some(column)),
            _ => Err(format!(
                "the header row has no column {}; name the column of the values in column",
                self.name
            )),
        }
    }
}
