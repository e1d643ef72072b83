//! The notes and warnings about rows that were left out, converted, or may have been misread.
//!
//! A large list can earn the same remark on every row, so each kind gets one message, with the
//! first row's number and a count of the others.

use std::collections::BTreeMap;

use super::{Account, Unit};

/// A note or a warning about a row, which does not refuse the list. [`Remark::text`] says what each
/// means. Messages are written in this order, and the kinds from `BeforeHeader` on are warnings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Remark {
    InferredHeader,
    NoValue,
    NoTier,
    FurtherFields,
    TrailingComment,
    Range,
    Repeat,
    Unselected,
    BeforeHeader,
    NoPrice,
    RowAsComment,
    NotListed,
    LacksMember,
    RepeatedName,
    SaysNo,
    Thousands,
    Approximated,
    NetworkAsValue,
    NetworkAsText,
    NotUtf8,
    Decomposed,
    Reformatted,
    SingleQuotes,
}

impl Remark {
    /// Whether the row may have been misread.
    fn is_warning(self) -> bool {
        self >= Remark::BeforeHeader
    }

    /// The message, which follows a row's number, as in "line 7 has no value".
    fn text(self) -> &'static str {
        match self {
            Remark::InferredHeader => "cannot be an entry, and is taken as the header",
            Remark::NoValue => "has no value, and is left out",
            Remark::NoTier => "has a value that is no tier, and gets the rule's own limit",
            Remark::FurtherFields => "has more than two fields, and its value is the second",
            Remark::TrailingComment => "ends in a comment, which is cut off",
            Remark::Range => "is a range, which counts as one key for each of its networks",
            Remark::Repeat => "repeats a key with another value, which no rule reads",
            Remark::Unselected => "has nothing that entries selects",
            Remark::BeforeHeader => "comes before the header, and is left out",
            Remark::NoPrice => "has no price, and gets the highest of the others",
            Remark::RowAsComment => {
                "is taken as a comment; quote its first field if it is a row, or else put a space \
                 after its sign"
            }
            Remark::NotListed => {
                "has no value, and is left out; set column to the values if that is right, or else \
                 to the keys"
            }
            Remark::LacksMember => {
                "is listed although it lacks the value that others have; set column to the values \
                 to leave it out, or else to the keys"
            }
            Remark::RepeatedName => "has a name that is written twice, and gets its last value",
            Remark::SaysNo => {
                "has a value such as false, which \"*\" matches like any other; test for the value \
                 that you mean, or set column to the keys"
            }
            Remark::Thousands => {
                "has a limit that may have a thousands separator; write 5000, not 5.000 or 5,000"
            }
            Remark::Approximated => {
                "has a limit that is too large or too small for its rule to count, and gets the \
                 nearest one; give it a rule of its own"
            }
            Remark::NetworkAsValue => {
                "has an address or a prefix length as its value; write FIRST-LAST or add the \
                 header first,last for a range, and ADDRESS/LENGTH for a network"
            }
            Remark::NetworkAsText => {
                "has a key that no client's address matches; set networks: true"
            }
            Remark::NotUtf8 => "is not UTF-8, so requests may not match it; save the list as UTF-8",
            Remark::Decomposed => {
                "has a key with an accent as a separate character, so requests may not match it"
            }
            Remark::Reformatted => {
                "has a key like 42.0 or 1.2E+15, as a spreadsheet rewrites numbers; export it \
                 as text"
            }
            Remark::SingleQuotes => {
                "has a key in single quotes, which are part of it; use double ones"
            }
        }
    }

    /// The warning for a key whose spelling suggests that an export has altered it.
    pub(super) fn of_key(key: &[u8]) -> Option<Remark> {
        if !key.is_ascii() {
            let Ok(text) = std::str::from_utf8(key) else {
                return Some(Remark::NotUtf8);
            };
            // Unicode's combining accents. A request is likely to have the composed character.
            let is_combining = |c: char| ('\u{300}'..='\u{36f}').contains(&c);
            return text.contains(is_combining).then_some(Remark::Decomposed);
        }
        match key {
            [b'\'', .., b'\''] => Some(Remark::SingleQuotes),
            // What spreadsheets make of numbers: `="007"`, `42.0` and `1.2E+15`.
            [b'=', b'"', .., b'"'] => Some(Remark::Reformatted),
            [whole @ .., b'.', b'0'] if whole.iter().all(u8::is_ascii_digit) => {
                Some(Remark::Reformatted)
            }
            [b'1'..=b'9', b'.' | b',', .., b'E' | b'e', b'+', _, _] => Some(Remark::Reformatted),
            _ => None,
        }
    }
}

/// The number of the first row with a remark, and how many rows have it.
struct Tally {
    first: u32,
    rows: u64,
}

/// The remarks about one text.
#[derive(Default)]
pub(super) struct Remarks(BTreeMap<Remark, Tally>);

impl Remarks {
    pub(super) fn add(&mut self, remark: Remark, number: u32) {
        let tally = self.0.entry(remark).or_insert(Tally {
            first: number,
            rows: 0,
        });
        tally.rows += 1;
    }

    pub(super) fn has(&self, remark: Remark) -> bool {
        self.0.contains_key(&remark)
    }

    pub(super) fn write(&self, unit: Unit, account: &mut Account) {
        for (remark, Tally { first, rows }) in &self.0 {
            let mut text = format!("{} {first} {}", unit.noun(), remark.text());
            if *rows > 1 {
                text += &format!(" (and {} more)", rows - 1);
            }
            if remark.is_warning() {
                account.warnings.push(text);
            } else {
                account.notes.push(text);
            }
        }
    }
}
