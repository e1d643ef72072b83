//! Bodies of rejections: compiled with the configuration, rendered in the request's pool.
//!
//! Each part of a template is compiled separately, so that `render` can escape the variables and
//! leave the literals alone.

use super::log;
use super::parser::Conf;
use super::request::Request;
use super::subject::Subject as _;
use super::text::Text;
use crate::config::body::{Escape, Format, parts};
use crate::config::error::ConfError;
use crate::limits::BODY_TYPE_DEFAULT;

/// A custom response to a rejected request.
pub(super) struct Body {
    /// The template's literals and variables in order, each with its escaping.
    parts: Vec<(Text, Escape)>,
    pub(super) content_type: String,
}

impl Body {
    /// A body without variables.
    pub(super) fn literal(body: &str, content_type: Option<&str>) -> Body {
        Body {
            parts: vec![(Text::literal(body), Escape::None)],
            content_type: content_type.unwrap_or(BODY_TYPE_DEFAULT).to_owned(),
        }
    }

    /// Compiles the arguments of `gabion_reject_body TEXT [TYPE] [escape=FORMAT]`.
    pub(super) fn compile(cf: &Conf<'_>, args: &[&str]) -> Result<Body, ConfError> {
        let bad = |why: &str| ConfError::new("gabion_reject_body", args.join(" "), why);
        let (template, content_type, escape) = match *args {
            [text] => (text, BODY_TYPE_DEFAULT, None),
            [text, escape] if escape.starts_with("escape=") => {
                (text, BODY_TYPE_DEFAULT, Some(escape))
            }
            [text, content_type] => (text, content_type, None),
            [text, content_type, escape] => (text, content_type, Some(escape)),
            _ => return Err(bad("write TEXT [TYPE] [escape=FORMAT]")),
        };
        if !content_type.contains('/') {
            return Err(bad(
                "the second value is a content type, such as application/json",
            ));
        }
        let format = match escape {
            Some(word) => word.strip_prefix("escape=").and_then(Format::named),
            None => Some(Format::of_content_type(content_type)),
        };
        let format = format.ok_or_else(|| bad("write escape=json, html, xml or none"))?;
        let parts = parts(template, format);
        // A body that is one variable probably holds a whole document, which escaping would spoil.
        if escape.is_none() && matches!(parts[..], [(_, Escape::JsonValue | Escape::Markup)]) {
            let warning =
                bad("the variable is escaped; add escape=none if it holds the whole document");
            cf.report(log::WARN, &warning.to_string());
        }
        let mut compiled = Vec::new();
        for (part, escape) in parts {
            let text = cf
                .compile(part)
                .ok_or_else(|| bad("it cannot be compiled"))?;
            compiled.push((text, escape));
        }
        Ok(Body {
            parts: compiled,
            content_type: content_type.to_owned(),
        })
    }

    /// The body for a request; `None` when nginx is out of memory.
    pub(super) fn render<'r>(&'r self, r: Request<'r>) -> Option<&'r [u8]> {
        // One part without escaping needs no copy.
        if let [(text, Escape::None)] = &self.parts[..] {
            return r.evaluate(text);
        }
        r.pool().concat(|push| {
            for (text, escape) in &self.parts {
                escape.write(r.evaluate(text).unwrap_or_default(), push);
            }
        })
    }
}
