//! Splits a template into text and variables, as nginx does.

/// A variable in a template.
pub(super) struct Variable<'t> {
    /// As it was written.
    pub(super) name: &'t str,
    pub(super) has_braces: bool,
    /// The text up to the next variable.
    pub(super) after: &'t str,
}

pub(super) struct Template<'t> {
    /// The text before the first variable.
    start: &'t str,
    pub(super) variables: Vec<Variable<'t>>,
}

pub(super) fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

impl<'t> Template<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        let mut parts = text.split('$');
        Template {
            start: parts.next().unwrap_or_default(),
            variables: parts.map(Variable::new).collect(),
        }
    }

    /// Its value if every variable has this one.
    pub(super) fn with_values(&self, value: &str) -> String {
        let mut text = self.start.to_owned();
        for variable in &self.variables {
            text += value;
            text += variable.after;
        }
        text
    }

    /// The name in lower case, if the template is one variable and nothing else.
    pub(super) fn only_variable(&self) -> Option<String> {
        match &self.variables[..] {
            [only] if self.with_values("").is_empty() => Some(only.name.to_ascii_lowercase()),
            _ => None,
        }
    }
}

impl<'t> Variable<'t> {
    /// Reads what follows a `$`.
    fn new(text: &'t str) -> Self {
        let braced = text.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let end = text.find(|c| !is_in_name(c)).unwrap_or(text.len());
        let (name, after) = braced.unwrap_or(text.split_at(end));
        Variable {
            name,
            has_braces: braced.is_some(),
            after,
        }
    }
}
