//! Splits a template into text and variables as nginx does, since nginx does not say what is in it.
//!
//! A name ends at the first character that is not a letter, a digit or `_`. So `a-$b.${c}d` starts
//! with `a-`, and has the variable `b` followed by `.`, and `c` followed by `d`.
#![cfg_attr(not(feature = "ngx-module"), allow(dead_code))] // the lints read the text

/// A variable in a template.
pub(crate) struct Variable<'t> {
    /// The name as it was written, without `$` and braces.
    pub(crate) name: &'t str,
    pub(crate) has_braces: bool,
    /// The text up to the next variable.
    pub(crate) after: &'t str,
}

pub(crate) struct Template<'t> {
    /// The text before the first variable.
    start: &'t str,
    pub(crate) variables: Vec<Variable<'t>>,
}

pub(crate) fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

impl<'t> Template<'t> {
    pub(crate) fn new(text: &'t str) -> Self {
        let mut parts = text.split('$');
        Template {
            start: parts.next().unwrap_or_default(),
            variables: parts.map(Variable::new).collect(),
        }
    }

    /// The template's text with every variable replaced by `value`.
    pub(crate) fn with_values(&self, value: &str) -> String {
        let mut text = self.start.to_owned();
        for variable in &self.variables {
            text += value;
            text += variable.after;
        }
        text
    }

    /// The name in lower case, if the template is one variable and nothing else.
    pub(crate) fn only_variable(&self) -> Option<String> {
        match &self.variables[..] {
            [only] if self.with_values("").is_empty() => Some(only.name.to_ascii_lowercase()),
            _ => None,
        }
    }
}

impl<'t> Variable<'t> {
    /// Reads what follows a `$`.
    fn new(text: &'t str) -> Self {
        let has_braces = text.starts_with('{');
        let text = text.strip_prefix('{').unwrap_or(text);
        let end = text.find(|c| !is_in_name(c)).unwrap_or(text.len());
        let (name, mut after) = text.split_at(end);
        if has_braces {
            after = after.strip_prefix('}').unwrap_or(after);
        }
        Variable {
            name,
            has_braces,
            after,
        }
    }

    /// Whether it is neither a lone `$` nor a capture of a regular expression, such as `$1`.
    pub(crate) fn is_named(&self) -> bool {
        self.name.starts_with(|c: char| !c.is_ascii_digit())
    }
}
