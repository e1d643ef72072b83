//! The console's search box: the state of a key under every rule that could count it.

use serde_json::{json, Value};

use super::lists::row;
use crate::admin::known::{Known, Listed};
use crate::admin::query::Query;
use crate::admin::reader::Reader;
use crate::admin::target::{borrowed, is_counted, Target};
use crate::admin::unmask::sought;
use crate::admin::usage::Meters;
use crate::admin::{Admin, Request, Response};
use crate::instance::Limit;

/// The most rules in one response.
const ROWS_MAX: usize = 20;

/// Whether a key's text has this entry, or one with this value.
fn has_entry(key: &str, sought: &[u8]) -> bool {
    key.split(',').any(|entry| {
        let value = entry.split_once('=').map_or("", |(_, value)| value);
        [entry, value].iter().any(|own| own.as_bytes() == sought)
    })
}

pub(super) fn page(
    admin: &impl Admin,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let query = Query::parse(request, &["key"], "key=VALUE or key=NAME=VALUE")?;
    let text = query.all("key").next().filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| query.error("which key?"))?;
    let text = &*sought(admin, reader, text);
    let listed = Listed::of(admin).seen_by(reader);
    let meters = Meters::of(admin, reader);
    let find = |target: Target<'_>, index| {
        let counter = target.counter(admin, &listed, Limit::at(admin, index)?, false)?;
        let is_known = counter.is_listed || is_counted(admin, &counter.limit, counter.key);
        Some((!is_known, counter))
    };
    let limits = Limit::all(admin).filter(|l| l.rule.is_none_or(|r| !r.descriptors.is_empty()));
    let mut counters = Vec::new();
    for limit in limits {
        let index = limit.index;
        let bare = || find(Target::of_value(text), index).filter(|(is_unknown, _)| !is_unknown);
        let whole = find(Target::of_text(text), index).or_else(bare);
        if whole.is_none() && limit.rule.is_some_and(|rule| rule.descriptors.len() > 1) {
            let known = listed.keys(admin, &limit).into_iter();
            let known = known.filter(|known| has_entry(&known.text, text));
            let named = known.take(ROWS_MAX).map(|known| known.text);
            counters.extend(named.filter_map(|text| find(Target::of_text(text.as_bytes()), index)));
        }
        counters.extend(whole);
    }
    counters.sort_by_key(|(is_unknown, _)| *is_unknown);
    let rows = counters.iter().take(ROWS_MAX).map(|(is_unknown, counter)| {
        let limit = &counter.limit;
        let mut all = listed.keys(admin, limit).into_iter();
        let known = all.find(|known| known.key == counter.key);
        let known = known.unwrap_or_else(|| {
            let mut unlisted = Known::new(counter.key, counter.text.clone(), 0);
            unlisted.hide_from(reader, limit.rule);
            unlisted
        });
        let mut row = row(admin, limit, &known, &listed);
        let mut usage = meters.row(limit, counter.key, &borrowed(&counter.entries));
        // A sample or a denial tells a key's tier, which its text may not.
        if known.limit == 0 && limit.rule.is_some() {
            row["used"] = usage["used"].take();
            row["limit"] = usage["limit"].take();
        }
        row["reset_s"] = usage["reset_s"].take();
        row["is_known"] = (!is_unknown).into();
        row
    });
    let page = json!({"keys": rows.collect::<Value>(), "total": counters.len()});
    Ok(Response::json(200, &page))
}
