//! Bodies of rejections: compiled with the configuration, rendered in the request's pool.

use std::ptr;

use nginx_sys::{
    ngx_array_create, ngx_array_push_n, ngx_conf_t, ngx_http_complex_value_t, ngx_http_request_t,
    ngx_str_t,
};

use super::log;
use super::text::{self, Text};
use crate::body::{parts, Escape, Format};
use crate::error::ConfError;
use crate::limits::BODY_TYPE_DEFAULT;

/// Initial size of the buffer that a body is rendered into.
const BUFFER_BYTES: usize = 128;

/// A custom response to a rejected request.
pub(super) struct Body {
    parts: Vec<(Text, Escape)>,
    pub(super) content_type: String,
}

impl Body {
    /// A body without variables.
    ///
    /// # Safety
    /// `cf` is a valid configuration.
    pub(super) unsafe fn literal(
        cf: *mut ngx_conf_t,
        body: &str,
        content_type: Option<&str>,
    ) -> Option<Body> {
        // SAFETY: guaranteed by the caller.
        let text = Text::Complex(unsafe { text::plain(cf, body) }?);
        Some(Body {
            parts: vec![(text, Escape::None)],
            content_type: content_type.unwrap_or(BODY_TYPE_DEFAULT).to_owned(),
        })
    }

    /// Compiles the arguments of `gabion_reject_body TEXT [TYPE] [escape=FORMAT]`.
    ///
    /// # Safety
    /// `cf` is a valid configuration.
    pub(super) unsafe fn compile(cf: *mut ngx_conf_t, args: &[&str]) -> Result<Body, ConfError> {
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
        if let (None, [(_, Escape::JsonValue | Escape::Markup)]) = (escape, &parts[..]) {
            let warning =
                bad("the variable is escaped; add escape=none if it holds the whole document");
            // SAFETY: the log of a valid configuration.
            unsafe { log::line((*cf).log, log::WARN, &warning.to_string()) };
        }
        // SAFETY: guaranteed by the caller.
        let compile = |(part, escape)| Some((unsafe { text::compile(cf, part) }?, escape));
        let parts: Option<_> = parts.into_iter().map(compile).collect();
        Ok(Body {
            parts: parts.ok_or_else(|| bad("it cannot be compiled"))?,
            content_type: content_type.to_owned(),
        })
    }

    /// The value to pass to `ngx_http_send_response`; `None` when nginx is out of memory.
    ///
    /// # Safety
    /// `r` is a valid request.
    pub(super) unsafe fn render(
        &self,
        r: *mut ngx_http_request_t,
    ) -> Option<ngx_http_complex_value_t> {
        if let [(Text::Complex(value), Escape::None)] = self.parts[..] {
            return Some(value);
        }
        // SAFETY: the request is valid, and the array lives in its pool. A push returns room for
        // the piece or null. A zeroed complex value has no script and evaluates to its text.
        unsafe {
            let buffer = ngx_array_create((*r).pool, BUFFER_BYTES, 1).as_mut()?;
            let mut complete = true;
            for (text, escape) in &self.parts {
                escape.write(text::evaluate(r, text).unwrap_or_default(), &mut |piece| {
                    let room = ngx_array_push_n(buffer, piece.len()).cast::<u8>();
                    complete &= !room.is_null();
                    if complete {
                        ptr::copy_nonoverlapping(piece.as_ptr(), room, piece.len());
                    }
                });
            }
            complete.then_some(ngx_http_complex_value_t {
                value: ngx_str_t {
                    len: buffer.nelts,
                    data: buffer.elts.cast(),
                },
                ..std::mem::zeroed()
            })
        }
    }
}
