//! Templates of `gabion_reject_body`: parsing, and escaping variables for the content type.
//!
//! A client controls the values, so they must not break out of a JSON string or add markup.
//!
//! In JSON the escaping depends on the position. In `{"rule": "$a", "left": $b}`, `$a` is escaped
//! as a part of a string. `$b` becomes a whole value: `5` stays a number, and `x` becomes `"x"`.

use crate::config::words::template::is_in_name;

/// The syntax of a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Variables are copied unchanged.
    Plain,
    /// JSON.
    Json,
    /// HTML or XML.
    Markup,
}

impl Format {
    /// The format of a content type such as `application/problem+json; charset=utf-8`.
    pub(crate) fn of_content_type(content_type: &str) -> Format {
        let essence = content_type.split(';').next().unwrap_or_default().trim();
        let suffix = essence.rsplit(['/', '+']).next().unwrap_or_default();
        match suffix.to_ascii_lowercase().as_str() {
            "html" | "xml" => Format::Markup,
            suffix if suffix.contains("json") => Format::Json,
            _ => Format::Plain,
        }
    }

    /// The format that `escape=NAME` selects.
    pub(crate) fn named(name: &str) -> Option<Format> {
        match name {
            "none" => Some(Format::Plain),
            "json" => Some(Format::Json),
            "html" | "xml" => Some(Format::Markup),
            _ => None,
        }
    }
}

/// How one part of a template is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Escape {
    /// Unchanged.
    None,
    /// Inside a JSON string.
    JsonString,
    /// As one JSON value: a number, `true`, `false` or `null` unchanged, anything else as a string.
    JsonValue,
    /// As HTML or XML text, or a quoted attribute value.
    Markup,
}

/// Splits an nginx template into literals and single variables, each with its escaping.
pub(crate) fn parts(mut template: &str, format: Format) -> Vec<(&str, Escape)> {
    let mut parts = Vec::new();
    let mut in_string = false;
    while !template.is_empty() {
        let (length, escape) = match (template.find('$'), format) {
            (Some(0), Format::Json) if in_string => (variable_len(template), Escape::JsonString),
            (Some(0), Format::Json) => (variable_len(template), Escape::JsonValue),
            (Some(0), Format::Markup) => (variable_len(template), Escape::Markup),
            (None, _) | (_, Format::Plain) => (template.len(), Escape::None),
            (Some(next), _) => (next, Escape::None),
        };
        let (part, rest) = template.split_at(length);
        // Tracks the template's own quotes, to know whether the next variable is in a JSON string.
        let mut escaped = false;
        for byte in part.bytes() {
            if byte == b'"' && !escaped {
                in_string = !in_string;
            }
            escaped = byte == b'\\' && !escaped;
        }
        parts.push((part, escape));
        template = rest;
    }
    parts
}

/// Length of the `$name`, `${name}` or `$1` that `text` starts with.
fn variable_len(text: &str) -> usize {
    match text.as_bytes().get(1) {
        Some(b'1'..=b'9') => 2,
        Some(b'{') => text.find('}').map_or(text.len(), |end| end + 1),
        _ => 1 + text.chars().skip(1).take_while(|c| is_in_name(*c)).count(),
    }
}

impl Escape {
    /// Passes the escaped value to `out` piece by piece, without allocating. Bytes that the format
    /// cannot represent become U+FFFD.
    pub(crate) fn write(self, value: &[u8], out: &mut dyn FnMut(&[u8])) {
        match self {
            Escape::None => out(value),
            Escape::JsonString => chars(value).for_each(|c| json_char(c, out)),
            Escape::JsonValue if is_json_scalar(value) => out(value),
            Escape::JsonValue => {
                out(b"\"");
                Escape::JsonString.write(value, out);
                out(b"\"");
            }
            Escape::Markup => chars(value).for_each(|c| markup_char(c, out)),
        }
    }
}

/// Decodes UTF-8, with one U+FFFD for each invalid sequence.
fn chars(value: &[u8]) -> impl Iterator<Item = char> + '_ {
    value.utf8_chunks().flat_map(|chunk| {
        let invalid = chunk.invalid().first().map(|_| char::REPLACEMENT_CHARACTER);
        chunk.valid().chars().chain(invalid)
    })
}

fn json_char(c: char, out: &mut dyn FnMut(&[u8])) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    match c {
        '"' => out(b"\\\""),
        '\\' => out(b"\\\\"),
        '\0'..' ' => {
            out(b"\\u00");
            out(&[HEX[c as usize / 16], HEX[c as usize % 16]]);
        }
        _ => out(c.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

fn markup_char(c: char, out: &mut dyn FnMut(&[u8])) {
    let mut utf8 = [0; 4];
    let text = match c {
        '&' => "&amp;",
        '<' => "&lt;",
        '>' => "&gt;",
        '"' => "&quot;",
        '\'' => "&#39;",
        '\t' => "&#9;",
        '\n' => "&#10;",
        '\r' => "&#13;",
        // XML 1.0 forbids these even as character references.
        _ if c < ' ' || matches!(c, '\u{fffe}' | '\u{ffff}') => "\u{fffd}",
        _ => c.encode_utf8(&mut utf8),
    };
    out(text.as_bytes());
}

/// Whether the value is valid JSON as it stands: a decimal number, `true`, `false` or `null`. JSON
/// forbids leading zeros, so `007` is not.
fn is_json_scalar(value: &[u8]) -> bool {
    let unsigned = value.strip_prefix(b"-").unwrap_or(value);
    let mut parts = unsigned.splitn(2, |b| *b == b'.');
    let decimal = parts.all(|part| !part.is_empty() && part.iter().all(u8::is_ascii_digit));
    let leading_zero = matches!(unsigned, [b'0', b'0'..=b'9', ..]);
    (decimal && !leading_zero) || matches!(value, b"true" | b"false" | b"null")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Renders a template in which every variable has this value.
    fn render(template: &str, format: Format, value: &[u8]) -> String {
        let mut body = Vec::new();
        for (part, escape) in parts(template, format) {
            let text = if part.starts_with('$') {
                value
            } else {
                part.as_bytes()
            };
            escape.write(text, &mut |piece| body.extend(piece));
        }
        String::from_utf8(body).unwrap()
    }

    #[test]
    fn a_json_parser_reads_every_byte_back() {
        for byte in 0..=u8::MAX {
            let value = [b'x', byte, 0xc3, 0xa9, byte];
            let body = render(r#"["\"${a}b$12\\",$c_1]"#, Format::Json, &value);
            let text = String::from_utf8_lossy(&value);
            let expected = json!([format!("\"{text}b{text}2\\"), text]);
            assert_eq!(serde_json::from_str::<Value>(&body).unwrap(), expected);
        }
    }

    #[test]
    fn an_unquoted_variable_is_exactly_one_json_value() {
        for scalar in ["0", "17", "-0.25", "true", "null"] {
            assert_eq!(render("$a", Format::Json, scalar.as_bytes()), scalar);
        }
        for text in ["", "-", "007", "1.", "10.0.0.1", "1,2", "{}", "1,\"a\":2"] {
            let body = render("$a", Format::Json, text.as_bytes());
            assert_eq!(body, json!(text).to_string());
        }
    }

    #[test]
    fn markup_is_escaped_in_variables_only() {
        let body = render("<p>$a</p>", Format::Markup, b"<&>\"'\n\x01\xff\xc3\xa9");
        assert_eq!(
            body,
            "<p>&lt;&amp;&gt;&quot;&#39;&#10;\u{fffd}\u{fffd}\u{e9}</p>"
        );
    }

    #[test]
    fn the_content_type_selects_the_format() {
        for (content_type, format) in [
            ("Application/JSON ; charset=utf-8", Format::Json),
            ("application/problem+json", Format::Json),
            ("application/x-ndjson", Format::Json),
            ("text/html;charset=utf-8", Format::Markup),
            ("text/xml", Format::Markup),
            ("image/svg+xml", Format::Markup),
            ("text/plain; note=a/json", Format::Plain),
        ] {
            assert_eq!(
                Format::of_content_type(content_type),
                format,
                "{content_type}"
            );
        }
    }
}
