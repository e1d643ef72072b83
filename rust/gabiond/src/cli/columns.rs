//! Formats values and aligned tables for the commands that print to a terminal.
//!
//! Cells can hold a client's text, such as a key, so unprintable characters become `?` and cannot
//! control the terminal.

use gabion_observe::sampling::text::is_unprintable;
use jiff::Timestamp;

/// Renders a header and rows, with each column as wide as its widest cell. Cells are never
/// shortened, so that they can be pasted into another command.
pub(super) fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    let header = header.map(str::to_owned);
    let all = std::iter::once(&header).chain(rows);
    let mut widths = [0; N];
    for row in all.clone() {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    all.map(|row| line(row, &widths)).collect()
}

/// As [`table`], without the columns in which every cell is empty.
pub(super) fn table_of_used_columns<const N: usize>(
    mut header: [&str; N],
    rows: &[[String; N]],
) -> String {
    // Without its name, an unused column has a width of 0, and `line` leaves it out.
    for (column, name) in header.iter_mut().enumerate() {
        if rows.iter().all(|row| row[column].is_empty()) {
            *name = "";
        }
    }
    table(header, rows)
}

fn line(row: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (cell, width) in row.iter().zip(widths).filter(|(_, width)| **width > 0) {
        line += &format!("{:<width$}  ", cell.replace(is_unprintable, "?"));
    }
    line.trim_end().to_owned() + "\n"
}

/// `1d 2:03:04`, or without the days if there are none.
pub(super) fn duration(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    let rest = seconds % 60;
    match days {
        0 => format!("{hours}:{minutes:02}:{rest:02}"),
        _ => format!("{days}d {hours}:{minutes:02}:{rest:02}"),
    }
}

/// Unix time in RFC 3339; `None` if it is out of range.
pub(super) fn timestamp(unix_s: u64) -> Option<String> {
    let time = Timestamp::from_second(unix_s.try_into().ok()?).ok()?;
    Some(time.to_string())
}

/// A cell that may have no value.
pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}
