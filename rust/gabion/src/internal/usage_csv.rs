//! Writes the `usage` page as CSV in which text stays text in a spreadsheet.

use serde_json::Value;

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
/// The beginnings of words that a spreadsheet takes for a date or a truth value.
const CONVERTED: [&str; 14] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec", "true",
    "false",
];

/// The first line.
pub fn header() -> String {
    COLUMNS.join(",") + "\r\n"
}

/// The lines of one page.
pub fn rows(page: &Value) -> String {
    let line = |row: &Value| {
        let cells = COLUMNS.map(|column| match &row[column] {
            Value::String(text) => cell(text),
            Value::Number(number) => number.to_string(),
            _ if column == "limit" && row["unlimited"] == true => "unlimited".to_owned(),
            _ => String::new(),
        });
        cells.join(",") + "\r\n"
    };
    page["usage"]
        .as_array()
        .into_iter()
        .flatten()
        .map(line)
        .collect()
}

/// Puts an apostrophe before what could become a formula, a number or a date.
fn cell(text: &str) -> String {
    let lowercase = text.to_ascii_lowercase();
    let is_like = |word: &&str| {
        let rest = lowercase.strip_prefix(word);
        let has_number = |rest: &str| rest.ends_with(|c: char| c.is_ascii_digit());
        rest.is_some_and(|rest| {
            if word.len() > 3 {
                rest.is_empty()
            } else {
                has_number(rest)
            }
        })
    };
    let is_text = text.starts_with(char::is_alphabetic) && !CONVERTED.iter().any(is_like);
    let mark = if is_text { "" } else { "'" };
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
        for text in ["ann", "cus_1", "mary", "trueman", "a,=b", "éa"] {
            assert_eq!(cell(text), format!("\"{text}\""));
        }
        assert_eq!(cell("a\",=b"), "\"a\"\",=b\"");
    }
}
