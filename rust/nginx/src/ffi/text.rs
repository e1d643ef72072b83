//! Text with variables: compiled with the configuration, evaluated in a request.
//!
//! nginx calls such a template a *complex value*. Most keys are a single variable, which is read by
//! its index without nginx's script engine.

use std::ptr;

use ngx::ffi::{
    ngx_http_compile_complex_value, ngx_http_compile_complex_value_t, ngx_http_complex_value,
    ngx_http_complex_value_t, ngx_http_get_flushed_variable, ngx_http_get_variable_index,
    ngx_str_t, ngx_uint_t,
};

use super::code;
use super::parser::Conf;
use super::request::Request;
use crate::config::words::template::is_in_name;

/// A compiled template.
#[derive(Clone)]
pub(super) struct Text(pub(super) Form);

#[derive(Clone)]
pub(super) enum Form {
    /// Constant text.
    Literal(Box<[u8]>),
    /// A single variable, by nginx's index. It needs no script.
    Variable(ngx_uint_t),
    /// Any other template of `http`.
    Complex(ngx_http_complex_value_t),
    /// A template of `stream`, which has a script engine of its own.
    #[cfg(ngx_stream)]
    Stream(super::stream::Script),
}

impl Text {
    pub(super) fn literal(text: &str) -> Text {
        Text(Form::Literal(text.as_bytes().into()))
    }
}

impl Conf<'_> {
    /// Compiles a template. On failure nginx has logged the reason.
    pub(super) fn compile(&self, template: &str) -> Option<Text> {
        #[cfg(ngx_stream)]
        if self.is_stream() {
            return self
                .compile_script(template)
                .map(|script| Text(Form::Stream(script)));
        }
        let variable = sole_variable(template);
        let mut source = self.pool().argument(variable.unwrap_or(template))?;
        // SAFETY: the source lives in the configuration's pool. Both structures start zeroed.
        unsafe {
            if variable.is_some() {
                let index = ngx_http_get_variable_index(self.as_ptr(), &mut source);
                return Some(Text(Form::Variable(index.try_into().ok()?)));
            }
            let mut compiled = std::mem::zeroed();
            let mut job = ngx_http_compile_complex_value_t {
                cf: self.as_ptr(),
                value: &mut source,
                complex_value: &mut compiled,
                ..std::mem::zeroed()
            };
            let result = ngx_http_compile_complex_value(&mut job);
            (result == code::OK).then_some(Text(Form::Complex(compiled)))
        }
    }
}

/// The name of the variable that is all of the text. Captures of regular expressions have none.
fn sole_variable(text: &str) -> Option<&str> {
    let name = text.strip_prefix('$')?;
    let braces = name.strip_prefix('{').and_then(|n| n.strip_suffix('}'));
    let name = braces.unwrap_or(name);
    let plain = name.chars().all(is_in_name);
    let captured = name.starts_with(|c: char| c.is_ascii_digit());
    (plain && !captured && !name.is_empty()).then_some(name)
}

impl Text {
    /// The template's value in an HTTP request: empty if a variable is not set, and `None` if one
    /// fails or the template belongs to `stream`.
    #[inline(always)]
    pub(super) fn in_request<'r>(&'r self, r: Request<'r>) -> Option<&'r [u8]> {
        // SAFETY: nginx only reads a complex value. Results point into the configuration, the
        // connection or the request's pool, which all outlive the request.
        unsafe {
            match &self.0 {
                #[cfg(ngx_stream)]
                Form::Stream(_) => None,
                Form::Literal(bytes) => Some(bytes),
                Form::Variable(index) => {
                    let value = ngx_http_get_flushed_variable(r.as_ptr(), *index).as_ref()?;
                    // The length is a bit field of 28 bits at the start of the structure. bindgen's
                    // getter reads it bit by bit, which is slow on this path.
                    let bits = ptr::from_ref(value).cast::<u32>().read();
                    let len = if cfg!(target_endian = "little") {
                        bits & 0x0FFF_FFFF
                    } else {
                        bits >> 4
                    };
                    debug_assert_eq!(len, value.len());
                    Some(if value.not_found() == 0 && len > 0 {
                        std::slice::from_raw_parts(value.data, len as usize)
                    } else {
                        &[]
                    })
                }
                Form::Complex(script) => {
                    let script = ptr::from_ref(script).cast_mut();
                    let mut value = ngx_str_t::empty();
                    if ngx_http_complex_value(r.as_ptr(), script, &mut value) != code::OK {
                        return None;
                    }
                    Some(&*ptr::from_ref(value.as_bytes()))
                }
            }
        }
    }
}
