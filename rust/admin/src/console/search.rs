//! The console's search box: the state of one key under every rule that could count it.
//!
//! The text can be a whole key, a bare value, one entry of a longer key, or the input of a lookup.
//! Rules that have counted the key come first. The others are listed too, so that a key can be
//! banned before it has been seen. If the text is an address, the answer also has the ban or
//! exemption of its network.
//!
//! A key is *listed* if it is among the busiest, denied, banned or exempt keys. Only listed keys
//! have a known text, since the counter table holds hashes.

use gabion_rule::network::Network;
use serde_json::{Value, json};

use super::clients::Clients;
use super::lists::Row;
use crate::instance::Limit;
use crate::keys::derived::keys_from;
use crate::keys::known::{Known, Listed};
use crate::keys::target::{Counter, Target, borrowed, is_counted, is_masked, sought};
use crate::reader::Reader;
use crate::reply::merged;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::usage::Meters;

/// The most rules in one response.
const ROWS_MAX: usize = 20;

/// Whether a key's text has this entry, or one with this value.
fn has_entry(key: &str, sought: &[u8]) -> bool {
    key.split(',').any(|entry| {
        let value = entry.split_once('=').map_or("", |(_, value)| value);
        [entry, value].iter().any(|part| part.as_bytes() == sought)
    })
}

/// A counter that the search has found.
struct Found<'a> {
    counter: Counter<'a>,
    /// Whether its rule has counted or listed the key, rather than only being able to.
    is_known: bool,
}

/// What one search reads once, and uses for every rule.
struct Search<'a> {
    admin: &'a dyn Admin,
    /// The records of denials, bans and exemptions.
    listed: Listed,
    /// Reads a key's usage, limit and reset time, as the `/usage` page does.
    meters: Meters<'a>,
    /// Who is asking, which decides how much of each key is masked.
    reader: Reader,
}

impl<'a> Search<'a> {
    /// The target's counter under the rule with this index; `None` if the rule cannot have such a
    /// key.
    fn find(&self, target: Target<'_>, rule: usize) -> Option<Found<'a>> {
        let limit = Limit::at(self.admin, rule)?;
        // `false`: every rule is tried, so a bare id matches only where it is listed or counted.
        let counter = target.counter(self.admin, &self.listed, limit, false)?;
        let is_known = counter.is_listed || is_counted(self.admin, &counter.limit, counter.key);
        Some(Found { counter, is_known })
    }

    /// The counter of one rule that `text` names. Failing that, if the rule's key has several
    /// entries, the counters of the listed keys that have `text` as one entry or value.
    fn under(&self, limit: &Limit<'_>, text: &[u8]) -> Vec<Found<'a>> {
        // A value can itself contain `=`. So a text that does not fit the rule as `name=value` is
        // tried as a bare value, but only for a key that is in use.
        let whole = self.find(Target::of_text(text), limit.index).or_else(|| {
            let bare = self.find(Target::of_value(text), limit.index);
            bare.filter(|found| found.is_known)
        });
        if whole.is_some() || limit.rule.is_none_or(|rule| rule.descriptors.len() <= 1) {
            return Vec::from_iter(whole);
        }
        self.listed
            .keys(self.admin, limit)
            .into_iter()
            .filter(|known| has_entry(&known.text, text))
            .take(ROWS_MAX)
            .filter_map(|known| self.find(Target::of_text(known.text.as_bytes()), limit.index))
            .collect()
    }

    /// The counters in use whose keys the policy derives from `text`. For example, a lookup can map
    /// an API key to the organisation that a rule counts.
    fn derived(&self, text: &[u8]) -> Vec<Found<'a>> {
        let rules = self.admin.rules();
        let mut all = Vec::new();
        for rule in 0..rules.rules().len() {
            let targets = keys_from(rules, rule, text).into_iter();
            all.extend(targets.filter_map(|target| self.find(target, rule)));
        }
        all.retain(|found| found.is_known);
        all
    }

    /// The JSON of one result, with its present usage.
    fn row(&self, found: &Found<'_>) -> Value {
        let Counter { limit, key, .. } = &found.counter;
        let mut all = self.listed.keys(self.admin, limit).into_iter();
        let known = all.find(|known| known.key == *key).unwrap_or_else(|| {
            let mut unlisted = Known::new(*key, found.counter.text.clone(), 0);
            unlisted.hide_from(self.reader);
            unlisted
        });
        let mut row = Row::of(self.admin, limit, &known, &self.listed, self.reader);
        let usage = self
            .meters
            .present_row(limit, *key, &borrowed(&found.counter.entries));
        // No sample or denial has recorded a limit for this key, so its row has the rule's default.
        // The entries that were typed can still select a plan, and `usage` has that plan's limit.
        let has_default = limit
            .rule
            .is_some_and(|rule| row.limit == Some(rule.full_limit()));
        if known.limit == 0 && has_default {
            row.item.used = Some(usage.used);
            row.limit = usage.limit;
        }
        row.why_no_ban = found.counter.why_ban_is_idle(self.admin);
        merged(
            json!({"reset_s": usage.reset_s, "is_known": found.is_known}),
            row.json(),
        )
    }
}

/// Answers `ui/search?key=TEXT`.
///
/// `client` in the answer is set if the text is an address or a network, and its `held` is the
/// narrowest ban or exemption that covers it. `sought` replaces a masked key by its whole text, if
/// the reader may use that. Rules without descriptors have no key to search for. A reader without
/// the token gets neither the listed network nor the operator's reason.
pub(crate) fn page(
    admin: &dyn Admin,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let query = Query::parse(request, &["key"], "key=VALUE or key=NAME=VALUE")?;
    let text = query.all("key").next().filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| query.error("which key?"))?;
    let search = Search {
        admin,
        listed: Listed::of(admin).seen_by(reader),
        meters: Meters::of(admin, reader),
        reader,
    };
    let text = &*sought(admin, &search.listed, reader, text);
    let mut all = Vec::new();
    for limit in Limit::all(admin) {
        if limit.rule.is_none_or(|rule| !rule.descriptors.is_empty()) {
            all.extend(search.under(&limit, text));
        }
    }
    // A mask, such as a metric's label, is no key that a rule could count in future.
    if is_masked(text) {
        all.retain(|found| found.is_known);
    }
    let network = str::from_utf8(text).unwrap_or_default().parse::<Network>();
    let client = network.ok().map(|network| {
        let mut held = Clients::of(admin, Reader::Trusted).covering(network);
        if reader == Reader::Anonymous
            && let Some(held) = &mut held
        {
            // As with `explain`, it learns the state of the address that it has named.
            held.network = network.to_string();
            held.reason = None;
        }
        json!({"client": network.to_string(), "held": held})
    });
    // The page shows the client's row first, unless a rule counts the address as an ordinary value.
    // A proxy may not take that value for the client's address, and then only a ban of the key
    // works.
    let is_other_key = all.iter().any(|Found { counter, is_known }| {
        *is_known
            && !admin.counts_by_client(counter.limit.index)
            && counter.why_ban_is_idle(admin).is_none()
    });
    for found in search.derived(text) {
        if all
            .iter()
            .all(|other| other.counter.key != found.counter.key)
        {
            all.push(found);
        }
    }
    all.sort_by_key(|found| !found.is_known);
    let rows = all.iter().take(ROWS_MAX).map(|found| search.row(found));
    let page = json!({
        "keys": rows.collect::<Value>(),
        "total": all.len(),
        "client": client,
        "is_client_first": !is_other_key,
        "now_unix_s": admin.now().as_secs(),
    });
    Ok(Response::json(200, &page))
}
