//! The variables `$gabion_status`, `$gabion_rule`, `$gabion_limit`, `$gabion_remaining` and
//! `$gabion_reset`, not found in a request that no rule was asked about; and `$gabion_attr_NAME`,
//! the attribute of that name as rules see it.

use arrayvec::ArrayString;
use ngx::ffi::{
    ngx_http_add_variable, ngx_http_request_t, ngx_http_variable_value_t, ngx_int_t, ngx_str_t,
    NGX_HTTP_VAR_NOCACHEABLE, NGX_HTTP_VAR_PREFIX,
};
use std::collections::BTreeSet;
use std::fmt::Write as _;

use gabion_rule::policy::yaml::nearest;

use super::ask::Asked;
use super::conf::Ready;
use super::parser::Conf;
use super::pool::ngx_str;
use super::request::Request;
use super::{caught, code, log, phase};
use crate::words::variables;

const NAMES: &[&str] = &[
    "gabion_status",
    "gabion_rule",
    "gabion_limit",
    "gabion_remaining",
    "gabion_reset",
];

/// What follows is the name of an attribute.
const ATTRIBUTE: &str = "gabion_attr_";

/// Defines the module's variables.
pub(super) fn add(cf: &mut Conf<'_>) -> Option<()> {
    let plain = NAMES.iter().map(|name| (*name, NGX_HTTP_VAR_NOCACHEABLE));
    for (name, flags) in plain.chain([(ATTRIBUTE, NGX_HTTP_VAR_PREFIX)]) {
        let mut name = ngx_str(name.as_bytes());
        // SAFETY: nginx copies the name, and returns a variable in its pool or null.
        let variable =
            unsafe { ngx_http_add_variable(cf.as_ptr(), &mut name, flags as _).as_mut() }?;
        variable.get_handler = Some(get);
        // For a prefix, nginx replaces this with the address of the full name.
        variable.data = &raw const variable.name as usize;
    }
    Some(())
}

/// nginx names an unknown variable alone when it refuses it; this says which rule it stands in.
pub(super) fn name_unknown(cf: &Conf<'_>, ready: &Ready) {
    let Some(known) = cf.variables() else { return };
    name_unknown_attributes(cf, ready, &known.used);
    for source in &ready.catalog.sources {
        for name in variables(&source.template) {
            if known.is_defined(&name) {
                continue;
            }
            let key = &source.name;
            let text = format!(
                "\"gabion_bind\" value \"{key}\": the attribute comes from ${name}, which is not \
                 defined; write gabion_bind {key} $variable, or define it with map, geo or set"
            );
            cf.log().line(log::WARN, &text);
        }
    }
    let mut checked = BTreeSet::new();
    for bound in &ready.catalog.rules {
        let templates = bound.bindings.iter().map(|binding| &binding.template);
        for name in templates
            .chain(&bound.except_if)
            .chain(&bound.only_if)
            .flat_map(|text| variables(text))
            .filter(|name| checked.insert(name.clone()))
        {
            if known.is_defined(&name) {
                continue;
            }
            let place = bound.rule.place.as_ref();
            let place = place.map_or(String::new(), |place| format!(" (rule at {place})"));
            let text = format!(
                "\"gabion_limit_rule\" value \"${name}\": rule {} uses a variable that is not \
                 defined; define it with map, geo or set, or correct its name{place}",
                bound.rule.name
            );
            cf.log().line(log::WARN, &text);
        }
    }
}

/// The same of attributes: an unknown one would be empty for ever.
fn name_unknown_attributes(cf: &Conf<'_>, ready: &Ready, used: &[String]) {
    let table = &ready.catalog.table;
    let derived = table.attributes().attributes().iter();
    let mut known: Vec<String> = derived.map(|a| a.name.to_ascii_lowercase()).collect();
    let text = |name: &[u8]| String::from_utf8_lossy(name).to_ascii_lowercase();
    known.extend(table.sources().iter().map(text));
    for name in used {
        let Some(attribute) = name.strip_prefix(ATTRIBUTE) else {
            continue;
        };
        if known.iter().all(|known| known != attribute) {
            let near = nearest(attribute, known.iter().map(String::as_str));
            let near = near.map_or(String::new(), |n| format!("; did you mean {ATTRIBUTE}{n}?"));
            let text = format!("\"${name}\": no rule asks for this attribute{near}");
            cf.log().line(log::WARN, &text);
        }
    }
}

unsafe extern "C" fn get(
    r: *mut ngx_http_request_t,
    out: *mut ngx_http_variable_value_t,
    name: usize,
) -> ngx_int_t {
    // SAFETY: nginx passes a valid request, room for a value, and the address that `add` describes.
    let (r, out, name) = unsafe {
        out.write_bytes(0, 1);
        (Request::new(r), &mut *out, &*(name as *const ngx_str_t))
    };
    match caught(None, || value(r, name.as_bytes())) {
        Some(value) => {
            out.data = value.as_ptr().cast_mut();
            out.set_len(u32::try_from(value.len()).unwrap_or(0));
            out.set_valid(1);
        }
        None => out.set_not_found(1),
    }
    code::OK
}

fn value<'r>(r: Request<'r>, name: &[u8]) -> Option<&'r [u8]> {
    if let Some(attribute) = name.strip_prefix(ATTRIBUTE.as_bytes()) {
        let mut copy = None;
        let (loc, ready) = (r.loc()?, r.ready()?);
        Asked { r, loc, ready }
            .evaluator()?
            .with_attribute(attribute, |value| copy = r.pool().copy(value));
        return copy;
    }
    let answer = phase::answered(r)?;
    if name == b"gabion_status" {
        return Some(answer.status.word().as_bytes());
    }
    let (rule, shown) = answer.shown?;
    let mut number = ArrayString::<20>::new();
    let written = match name {
        b"gabion_limit" => write!(number, "{}", shown.reading.limit),
        b"gabion_remaining" => write!(number, "{}", shown.remaining()),
        b"gabion_reset" => write!(number, "{}", shown.reset_s()),
        _ => {
            return Some(
                r.ready()?
                    .catalog
                    .rules
                    .get(usize::from(rule))?
                    .rule
                    .name
                    .as_bytes(),
            )
        }
    };
    written.ok().and_then(|()| r.pool().copy(number.as_bytes()))
}
