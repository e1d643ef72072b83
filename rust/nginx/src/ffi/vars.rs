//! The module's variables, and warnings about variables that rules use and nothing defines.
//!
//! `$gabion_status` and its relatives are not cached, since a redirect can add a decision.

use arrayvec::ArrayString;
use ngx::ffi::{
    NGX_HTTP_VAR_NOCACHEABLE, NGX_HTTP_VAR_PREFIX, ngx_http_add_variable, ngx_int_t, ngx_str_t,
    ngx_variable_value_t,
};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::mem::MaybeUninit;

use gabion_rule::policy::yaml::nearest;

use super::context::Context;
use super::handle::{Getter, Zeroed as _, raw};
use super::parser::Conf;
use super::pool::ngx_str;
use super::request::Request;
use super::subject::Subject;
use super::{caught, code, log};
use crate::config::catalog::Catalog;
use crate::config::stock::Family;
use crate::config::words::variables;
use crate::request::evaluate::Stage;
use crate::request::network;

/// The variables of both `http` and `stream`.
pub(super) const SHARED_NAMES: &[&str] = &[
    "gabion_status",
    "gabion_rule",
    "gabion_limit",
    "gabion_remaining",
    "gabion_reset",
    "gabion_limit_conn_status",
    "gabion_client_network",
    "gabion_queue_time",
];

/// The prefix of the variables that show an attribute, as in `$gabion_attr_plan`.
const ATTRIBUTE: &str = "gabion_attr_";

/// Defines the module's variables.
pub(super) fn add(cf: &mut Conf<'_>) -> Option<()> {
    let plain = SHARED_NAMES
        .iter()
        .chain(&["gabion_limit_req_status"])
        .map(|name| (*name, NGX_HTTP_VAR_NOCACHEABLE));
    for (name, flags) in plain.chain([(ATTRIBUTE, NGX_HTTP_VAR_PREFIX)]) {
        let mut name = ngx_str(name.as_bytes());
        // SAFETY: nginx copies the name, and returns a variable in its pool or null.
        let variable =
            unsafe { ngx_http_add_variable(cf.as_ptr(), &mut name, flags as _).as_mut() }?;
        variable.get_handler = raw(Getter(get));
        // For a prefix, nginx replaces this with the address of the full name.
        variable.data = &raw const variable.name as usize;
    }
    Some(())
}

/// Warns about each undefined variable with the rule that uses it. nginx refuses the configuration
/// afterwards, but names only the variable.
pub(super) fn name_unknown(cf: &mut Conf<'_>) {
    let known = cf.variables();
    let draft = &*cf.draft();
    let (Some(known), Some(plan)) = (known, &draft.plan) else {
        return;
    };
    name_unknown_attributes(&plan.catalog, &known.used);
    for source in &plan.catalog.sources {
        for name in variables(&source.template) {
            if known.is_defined(&name) {
                continue;
            }
            let key = &source.name;
            let text = format!(
                "\"gabion_bind\" value \"{key}\": the attribute comes from ${name}, which is not \
                 defined; write gabion_bind {key} $variable, or define it with map, geo or set"
            );
            log::say(log::WARN, &text, "config_warning");
        }
    }
    let mut checked = BTreeSet::new();
    for bound in &plan.catalog.rules {
        // `known` has only the variables of `http`.
        if draft.is_in_stream(bound) {
            continue;
        }
        let templates = draft.templates(bound).into_all();
        for name in templates.into_iter().flat_map(|text| variables(text)) {
            let is_new = checked.insert(name.clone());
            if !is_new || known.is_defined(&name) {
                continue;
            }
            let place = bound.rule.place.as_ref();
            let place = place.map_or(String::new(), |place| format!(" (rule at {place})"));
            // The rule may stand for a `gabion_limit_req_zone` or a `gabion_limit_conn_zone`.
            let family = Family::of_domain(&bound.rule.domain);
            let directive = family.map_or("gabion_limit_rule", Family::zone_directive);
            let text = format!(
                "\"{directive}\" value \"${name}\": rule {} uses a variable that is not \
                 defined; define it with map, geo or set, or correct its name{place}",
                bound.rule.name
            );
            log::say(log::WARN, &text, "config_warning");
        }
    }
}

/// Warns about the `$gabion_attr_` variables that no rule has, which would always be empty.
fn name_unknown_attributes(catalog: &Catalog, used: &[String]) {
    let table = &catalog.table;
    let derived = table.attributes().attributes().iter();
    let mut known: Vec<String> = derived.map(|a| a.name.to_ascii_lowercase()).collect();
    for name in table.sources().iter() {
        known.push(String::from_utf8_lossy(name).to_ascii_lowercase());
    }
    for name in used {
        let Some(attribute) = name.strip_prefix(ATTRIBUTE) else {
            continue;
        };
        if known.iter().all(|known| known != attribute) {
            let near = nearest(attribute, known.iter().map(String::as_str));
            let near = near.map_or(String::new(), |n| format!("; did you mean {ATTRIBUTE}{n}?"));
            let text = format!("\"${name}\": no rule asks for this attribute{near}");
            log::say(log::WARN, &text, "config_warning");
        }
    }
}

extern "C" fn get(
    r: Request<'_>,
    out: &mut MaybeUninit<ngx_variable_value_t>,
    name: &ngx_str_t,
) -> ngx_int_t {
    answer(out, || value(r, name.as_bytes()))
}

/// Gives nginx the result of `value`. `None` or a panic leaves the variable unset.
pub(super) fn answer<'r>(
    out: &mut MaybeUninit<ngx_variable_value_t>,
    value: impl FnOnce() -> Option<&'r [u8]>,
) -> ngx_int_t {
    let out = out.write(ngx_variable_value_t::zeroed());
    match caught(None, value) {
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
        let context = Context {
            r,
            loc: r.loc()?,
            ready: r.ready()?,
            is_first: false,
        };
        let evaluator = context.evaluator()?;
        return evaluator.with_attribute(attribute, |value| r.pool().copy(value))?;
    }
    shared_value(r, name)
}

/// The value of a variable that is not an attribute.
pub(super) fn shared_value<'r>(r: impl Subject<'r>, name: &[u8]) -> Option<&'r [u8]> {
    // This needs no decision. It is the /64 network of an IPv6 client, or else the whole address.
    if name == b"gabion_client_network" {
        let client = r.peer();
        return match network::of_ipv6(client) {
            Some(network) => r.pool().copy(network.as_bytes()),
            None => Some(client),
        };
    }
    let state = r.pool().state()?;
    let (rule, shown) = match name {
        b"gabion_limit_req_status" => {
            let stages = [Stage::LimitReq, Stage::LimitReqAfterAccess];
            return Some(state.report(&stages)?.word.as_bytes());
        }
        b"gabion_limit_conn_status" => return Some(state.connection.get()?.word().as_bytes()),
        b"gabion_queue_time" => {
            let waited_ms = state.queue_ms()?;
            let seconds = format!("{}.{:03}", waited_ms / 1_000, waited_ms % 1_000);
            return r.pool().copy(seconds.as_bytes());
        }
        b"gabion_status" => return Some(state.status()?.as_bytes()),
        // The remaining variables describe one rule, and `shown` has its counter's figures.
        _ => state.report(&Stage::ALL)?.shown?,
    };
    // `shown` holds only 32 bits of a limit. The 20 bytes below hold any number of 64 bits.
    let limit = state.full_limit(rule, &shown);
    let bound = r.ready()?.catalog.rules.get(usize::from(rule))?;
    let mut number = ArrayString::<20>::new();
    let written = match name {
        b"gabion_limit" => write!(number, "{limit}"),
        b"gabion_remaining" => write!(number, "{}", shown.remaining_of(limit)),
        b"gabion_reset" => write!(number, "{}", shown.reset_s()),
        // Only `$gabion_rule` is left.
        _ => return Some(bound.rule.name.as_bytes()),
    };
    written.ok()?;
    r.pool().copy(number.as_bytes())
}
