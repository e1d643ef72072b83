//! Splits a line into fields by an nginx `log_format`.
//!
//! A format is variables with literal text between them, as in `$remote_addr [$time_local]`. Each
//! variable's value runs up to the next occurrence of the text that follows it. There is no
//! backtracking.

use std::sync::LazyLock;

use regex::Regex;

use super::attributes::{Attributes, FieldIndex, significant};

/// `$name` or `${name}`. A following `$is_args$args` counts as part of the same variable.
static VARIABLE: LazyLock<Result<Regex, regex::Error>> =
    LazyLock::new(|| Regex::new(r"\$(\{\w+\}|\w+)(\$is_args\$\w+)?"));

/// Text with nginx variables in it.
pub(super) struct Template {
    /// The text before the first variable.
    prefix: Vec<u8>,
    variables: Vec<Variable>,
    /// How many of the last variables a line may lack.
    optional: usize,
}

struct Variable {
    /// Set if the field is wanted.
    index: Option<FieldIndex>,
    /// The text up to the next variable.
    after: Vec<u8>,
    /// How often that text occurs inside a value, as the spaces of an unquoted request line do.
    inside: usize,
    /// Whether the value ends at the first unescaped quote. This is set for quoted values in a
    /// format with optional variables, where a line may continue with other text than the next
    /// variable.
    ends_at_quote: bool,
}

impl Variable {
    /// Where the text after this variable starts in `rest`, if it is there.
    fn end_in(&self, rest: &[u8], is_last: bool) -> Option<usize> {
        let after = &self.after[..];
        if after.is_empty() && is_last {
            Some(rest.len())
        } else if after.is_empty() {
            // Adjacent variables divide only at a path, as in `$host$request_uri`. If the field has
            // no path, this variable is empty and the next one gets all of the text.
            match memchr::memchr3(b'/', b' ', b'"', rest) {
                Some(at) if rest[at] == b'/' => Some(at),
                _ => Some(0),
            }
        } else if self.ends_at_quote {
            let quote = separators(rest, b"\"").next();
            quote.filter(|at| rest[*at..].starts_with(after))
        } else {
            separators(rest, after).nth(self.inside)
        }
    }
}

impl Template {
    /// Compiles a format, of whose last variables a line may lack `optional`. `attributes` gives
    /// the index of each wanted field, by its name without case and punctuation (`significant`).
    pub(super) fn new(
        text: &str,
        optional: usize,
        attributes: &Attributes,
    ) -> Result<Self, String> {
        let pattern = VARIABLE.as_ref().map_err(|error| error.to_string())?;
        let mut literals = pattern.split(text);
        let prefix = literals.next().unwrap_or_default().into();
        let mut variables = Vec::new();
        for (captures, after) in pattern.captures_iter(text).zip(literals) {
            let name = &captures[1];
            variables.push(Variable {
                index: attributes.index_of(&Vec::from_iter(significant(name))),
                after: after.into(),
                ends_at_quote: optional > 0 && after == "\" \"",
                // `01/Mar/2026:12:00:08 +0000` has one space, and `GET / HTTP/1.1` has two.
                inside: match (name, after) {
                    ("time_local", " ") => 1,
                    ("request", " ") => 2,
                    _ => 0,
                },
            });
        }
        if variables.is_empty() {
            return Err(format!(
                "--log-format: {text} has no variables; describe a line with nginx's, also for \
                 Apache and Envoy, such as '$remote_addr [$time_local] \"$request\" $status'"
            ));
        }
        Ok(Self {
            prefix,
            variables,
            optional,
        })
    }

    /// Fills `fields`, or returns `None` if the line does not fit. Text after the
    /// template's end is ignored.
    pub(super) fn split<'l>(&self, line: &'l [u8], fields: &mut [&'l [u8]]) -> Option<()> {
        let mut rest = match &self.prefix[..] {
            // Comparing with an unallocated vector is slow in glibc.
            [] => line,
            prefix => line.strip_prefix(prefix)?,
        };
        // `later` is the number of variables that follow this one.
        for (variable, later) in self.variables.iter().zip((0..self.variables.len()).rev()) {
            let after = &variable.after[..];
            let end = variable.end_in(rest, later == 0);
            let length = match end {
                Some(end) => end,
                // The line lacks the later variables, and so most of the separator. The value ends
                // at the separator's first byte, such as a closing quote, or else with the line.
                None if later <= self.optional => {
                    separators(rest, &after[..1]).next().unwrap_or(rest.len())
                }
                None => return None,
            };
            if let Some(index) = variable.index {
                fields[index] = &rest[..length];
            }
            let Some(end) = end else { break };
            rest = &rest[end + after.len()..];
        }
        Some(())
    }
}

/// The positions of `text` in `line`, other than an escaped quote or a space in a list.
fn separators<'l>(line: &'l [u8], text: &'l [u8]) -> impl Iterator<Item = usize> + 'l {
    let starts = memchr::memchr_iter(text[0], line);
    starts.filter(move |at| line[*at..].starts_with(text) && !is_inside_value(text, &line[..*at]))
}

/// Whether a separator after this text belongs to a value: a quote after an odd number of
/// backslashes, or a space after a comma, as in an `X-Forwarded-For` of `a, b`.
fn is_inside_value(separator: &[u8], before: &[u8]) -> bool {
    match separator {
        [b'"', ..] => before.iter().rev().take_while(|b| **b == b'\\').count() % 2 == 1,
        b" " => before.ends_with(b","),
        _ => false,
    }
}

/// The format that `--log-format` gives. The option may be a whole `log_format` directive or only
/// its quoted strings, which are then joined. Any other text is the format itself.
pub(super) fn format_string(text: &str) -> Result<String, regex::Error> {
    let string = r#"'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*""#;
    let directive = r"^\s*log_format\s+\S+\s+(escape=\w+\s+)?";
    let is_quoted = Regex::new(&format!(r"{directive}|^\s*'.*'\s*;?\s*($|\n)"))?.is_match(text);
    let strings = Regex::new(string)?;
    let strings = strings.find_iter(text).map(|quoted| quoted.as_str());
    let joined = if is_quoted {
        strings.map(|quoted| &quoted[1..quoted.len() - 1]).collect()
    } else {
        text.to_owned()
    };
    let unescaped = joined.replace("\\t", "\t").replace("\\\"", "\"");
    Ok(unescaped.trim().to_owned())
}
