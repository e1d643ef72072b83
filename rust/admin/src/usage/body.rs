//! Writes the rows of a `/usage` page as they are read, so that an export holds only its text.
//!
//! A page can have tens of thousands of rows, which would take far more memory as values. The
//! fields around the rows are known only at the end, so the head is put in front of them last.

use serde_json::json;

use super::csv;
use super::period::Period;
use crate::reply::{KeyUsage, UsagePage};
use crate::service::Response;

pub(super) struct Body {
    is_csv: bool,
    is_previous: bool,
    rows: String,
}

impl Body {
    pub(super) fn new(is_csv: bool, period: Period) -> Self {
        Body {
            is_csv,
            is_previous: period == Period::Previous,
            rows: String::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The response with these rows, and the other fields of `page`.
    pub(super) fn into_response(self, page: &UsagePage) -> Response {
        let mut body = self.rows;
        let (content_type, head) = if self.is_csv {
            let header = csv::header(self.is_previous);
            ("text/csv; charset=utf-8", header)
        } else {
            body += "]}";
            // Fields are sorted by name, so the page ends in `"usage":[]}`. Without its last two
            // characters, that text is the head of the rows.
            let empty = json!(page).to_string();
            ("application/json", empty.trim_end_matches("]}").to_owned())
        };
        body.insert_str(0, &head);
        Response {
            status: 200,
            content_type,
            body,
        }
    }
}

impl Extend<KeyUsage> for Body {
    fn extend<I: IntoIterator<Item = KeyUsage>>(&mut self, rows: I) {
        for row in rows {
            if self.is_csv {
                self.rows += &csv::rows(&[row], self.is_previous);
                continue;
            }
            if !self.is_empty() {
                self.rows.push(',');
            }
            self.rows += &json!(row).to_string();
        }
    }
}
