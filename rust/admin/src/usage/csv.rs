//! Writes the `/usage` page as CSV in which text stays text in a spreadsheet.
//!
//! Keys come from clients, and a spreadsheet would run `=1+1` as a formula, or turn `007` and
//! `Mar-1` into a number and a date. So each text is quoted, and gets an apostrophe in front unless
//! it is a plain word. The server and `gabiond usage --csv` both use this module.

use crate::reply::KeyUsage;

const COLUMNS: [&str; 10] = [
    "key",
    "value",
    "domain",
    "rule",
    "used",
    "limit",
    "remaining",
    "reset_s",
    "reset_unix_s",
    "state",
];
/// The further columns for the previous period. The reset time tells which period a current row is
/// of, but a period that has ended has no reset time.
const PREVIOUS_COLUMNS: &str = ",counter,period_start,period_end";
/// The last columns: the sums of the grants and of the corrections, and the ids of both.
const ADJUSTMENT_COLUMNS: &str = ",granted,corrected,adjustment_ids";
const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];

/// The first line.
pub fn header(is_previous: bool) -> String {
    let more = if is_previous { PREVIOUS_COLUMNS } else { "" };
    COLUMNS.join(",") + more + ADJUSTMENT_COLUMNS + "\r\n"
}

/// The lines of one page.
pub fn rows(usage: &[KeyUsage], is_previous: bool) -> String {
    usage.iter().map(|row| line(row, is_previous)).collect()
}

fn line(row: &KeyUsage, is_previous: bool) -> String {
    let limit = match row.limit {
        None if row.unlimited => "unlimited".to_owned(),
        limit => number(limit),
    };
    let cells: [String; COLUMNS.len()] = [
        cell(&row.key),
        row.value.as_deref().map(cell).unwrap_or_default(),
        cell(&row.domain),
        cell(&row.rule),
        row.used.to_string(),
        limit,
        number(row.remaining),
        number(row.reset_s),
        number(row.reset_unix_s),
        row.state.as_deref().map(cell).unwrap_or_default(),
    ];
    let mut cells = Vec::from(cells);
    if is_previous {
        cells.push(row.counter.as_deref().map(cell).unwrap_or_default());
        cells.push(time(row.period_start.as_deref()));
        cells.push(time(row.period_end.as_deref()));
    }
    for kind in ["grant", "correction"] {
        let of_kind = row.adjustments.iter().filter(|listed| listed.kind == kind);
        cells.push(
            of_kind
                .map(|listed| listed.hits)
                .fold(0, i64::saturating_add)
                .to_string(),
        );
    }
    let ids = Vec::from_iter(row.adjustments.iter().map(|listed| &*listed.id));
    cells.push(if ids.is_empty() {
        String::new()
    } else {
        cell(&ids.join(" "))
    });
    cells.join(",") + "\r\n"
}

fn number(number: Option<u64>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

/// Leaves a valid timestamp bare, so that it is read as a time. Anything else stays text.
fn time(text: Option<&str>) -> String {
    match text {
        None => String::new(),
        Some(text) if text.parse::<jiff::Timestamp>().is_ok() => text.to_owned(),
        Some(text) => cell(text),
    }
}

/// Whether a spreadsheet would take a word for a date or a truth value.
fn is_converted(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    // Such as `Mar-1` or `sept2`, but not `mary`.
    let is_date = MONTHS.iter().any(|month| text.starts_with(month))
        && text.ends_with(|c: char| c.is_ascii_digit());
    is_date || text == "true" || text == "false"
}

/// Puts an apostrophe before what could become a formula, a number or a date.
fn cell(text: &str) -> String {
    let is_text = text.starts_with(char::is_alphabetic) && !is_converted(text);
    let mark = if is_text || text.is_empty() { "" } else { "'" };
    format!("\"{mark}{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_words_go_without_an_apostrophe() {
        for text in [
            "=1+1", "+1", "-1", "@a", "\t=a", " =a", "007", "1e5", "'a", "TRUE", "Mar-1",
        ] {
            assert_eq!(cell(text), format!("\"'{text}\""));
        }
        for text in ["", "ann", "cus_1", "mary", "trueman", "a,=b", "éa"] {
            assert_eq!(cell(text), format!("\"{text}\""));
        }
        assert_eq!(cell("a\",=b"), "\"a\"\",=b\"");
    }
}
