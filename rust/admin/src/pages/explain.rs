//! The `/explain` page: what each rule would do with a request, without charging it.
//!
//! The adapter explains the query's descriptors as if they were a request's. But an operator often
//! pastes a key from `/keys` instead, which may have `***` in place of a credential, end in `#` and
//! its id, or name a derived attribute. This module corrects the adapter's answer for such keys. It
//! withdraws the verdicts that were about the mask itself ([`mark_unknown`]), previews the counter
//! that the text stands for ([`add_key`]), and finally masks what the reader may not see.
//!
//! A reader without the token learns no value that it did not send, since a lookup can give the
//! name of a client.

use std::borrow::Cow;
use std::collections::HashMap;

use gabion_admit::Outcome;
use gabion_observe::credential::credential_start;
use gabion_observe::key_id::{ends_in_id, id, id_in};
use gabion_observe::masking::{
    MASK, anonymous_rule, masked_clauses, masked_description, masked_text,
};
use gabion_pipeline::bans::Ban;
use gabion_pipeline::clients::Client;
use gabion_pipeline::{Batch, Check, Descriptor, Location, Rules, Store};
use gabion_rule::own_limits::{self, OwnLimit};
use gabion_rule::{
    Applies, Counted, FlagIdx, KeyHasher, Matching, Rule, RuleIdx, RuleTable, Share,
};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use gabion_table::{RawMem, Table};
use serde::Deserialize as _;

use crate::explain::Explanation;
use crate::instance::Limit;
use crate::keys::clients;
use crate::keys::derived::peer_of_client;
use crate::keys::known::{Known, Listed, find};
use crate::keys::quota::limit_of_listed;
use crate::keys::target::{borrowed, is_masked, sought};
use crate::reader::Reader;
use crate::reply::{AppliedRule, Explained, ExplainedDescriptor, ExplainedRule, SkippedRule};
use crate::service::query::{Query, parse_descriptor, parse_entry};
use crate::service::{Admin, Request, Response, query};
use crate::slots::Usage;

/// The most descriptors that one request may have explained.
const DESCRIPTORS_MAX: usize = 64;

const OVER_LIMIT: &str = "OVER_LIMIT";
/// Replaces a verdict that would need the part of a key that is masked.
const UNKNOWN: &str = "this member cannot tell the whole key from that text; write the key itself";

/// One descriptor of the query.
struct Asked<'a> {
    /// Its `name=value` pairs, with the whole value in place of a mask if that could be recovered.
    entries: query::Descriptor,
    /// The counters that `/keys` lists under this descriptor's text, each with its rule.
    shown: Vec<(Limit<'a>, Known)>,
    /// Whether its text has a mask or an id in place of what a request would have.
    is_opaque: bool,
    /// If it names a client by its derived address, the entry from which that address is derived.
    /// The adapter needs that entry, but the answer does not show it.
    peer: Option<(&'a str, String)>,
}

impl<'a> Asked<'a> {
    fn parse(
        admin: &'a dyn Admin,
        listed: &Listed,
        reader: Reader,
        domain: &str,
        text: &[u8],
    ) -> Result<Self, Response> {
        // If this member has the text behind a mask, that text is explained instead.
        let text = &*sought(admin, listed, reader, text);
        let mut shown = Vec::new();
        for limit in Limit::all(admin).filter(|limit| limit.domain == domain) {
            let known = find(listed.keys(admin, &limit), text)
                .or_else(|| counted_under_id(admin, &limit, reader, text));
            if let Some(known) = known {
                shown.push((limit, known));
            }
        }
        let entries = match (parse_descriptor(text), parse_entry(text)) {
            (Ok(entries), _) => entries,
            // A shown value can hold a comma.
            (Err(_), Some(entry)) if !shown.is_empty() => vec![entry],
            (Err(error), _) => return Err(Response::error(400, error)),
        };
        let has_id = shown.iter().any(|(_, known)| ends_in_id(text, known.key));
        Ok(Self {
            peer: peer_of_client(admin.rules(), domain, &entries),
            entries,
            shown,
            is_opaque: has_id || is_masked(text),
        })
    }

    /// The entries of a request that it describes.
    fn of_request(&self) -> query::Descriptor {
        let mut entries = self.entries.clone();
        if let Some((name, address)) = &self.peer {
            entries.push((name.as_bytes().to_vec(), address.as_bytes().to_vec()));
        }
        entries
    }

    /// Removes what [`Asked::of_request`] has added from the text of its entries.
    fn hide_peer(&self, text: &mut String) {
        let peer = self.peer.as_ref();
        if let Some(at) = peer.and_then(|(name, _)| text.rfind(&format!(",{name}="))) {
            text.truncate(at);
        }
    }

    /// Whether a rule's verdict cannot be trusted, because the adapter judged the mask or the id
    /// and not the real value. A rule that lists the key is left alone, since `add_key` corrects
    /// it.
    fn leaves_unknown(&self, explained: &ExplainedRule) -> bool {
        if self
            .shown
            .iter()
            .any(|(limit, _)| limit.name == explained.name())
        {
            return false;
        }
        match explained {
            // A client can send stars of its own, and is then counted under them.
            ExplainedRule::Applied(applied) if applied.used > 0 && self.has_stand_in(applied) => {
                false
            }
            // The verdict stands only if the rule's key consists of entries that were given whole.
            ExplainedRule::Applied(applied) => {
                let counts_by = &applied.counts_by;
                !counts_by
                    .split_terminator(',')
                    .all(|entry| self.has_plain(entry))
            }
            // A reason that quotes the mask or the id is about that text, and not about the key.
            ExplainedRule::Skipped(skipped) => self
                .stand_ins()
                .any(|value| skipped.why.contains(&format!("\"{value}\""))),
        }
    }

    /// Its values that have a mask or an id.
    fn stand_ins(&self) -> impl Iterator<Item = Cow<'_, str>> {
        let values = self.entries.iter().map(|(_, value)| value);
        values
            .filter(|value| is_stand_in(value))
            .map(|value| String::from_utf8_lossy(value))
    }

    /// Whether the rule has counted by a mask or an id as if that were a real value.
    fn has_stand_in(&self, applied: &AppliedRule) -> bool {
        let counts_by = &applied.counts_by;
        self.stand_ins().any(|value| counts_by.contains(&*value))
    }

    /// Whether it has this `name=value`, without a mask or an id.
    fn has_plain(&self, entry: &str) -> bool {
        parse_entry(entry.as_bytes()).is_some_and(|entry| {
            let (_, value) = &entry;
            !is_stand_in(value) && self.entries.contains(&entry)
        })
    }

    /// Whether it has exactly the entries of a rule's key.
    fn is_key_of(&self, rule: &Rule) -> bool {
        self.entries.len() == rule.descriptors.len()
            && self
                .entries
                .iter()
                .all(|(name, _)| rule.descriptors.iter().any(|part| part.key == *name))
    }
}

/// Whether a value is a mask or ends in an id, and so stands in for what a request had.
fn is_stand_in(value: &[u8]) -> bool {
    is_masked(value) || id_in(value).is_some()
}

/// The key whose id ends `text`, if this rule has counted it.
fn counted_under_id(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    reader: Reader,
    text: &[u8],
) -> Option<Known> {
    let (text, key) = id_in(text)?;
    let (table, at) = limit.state.table?;
    if table.read(at, key, admin.now()).used == 0 {
        return None;
    }
    let mut known = Known::new(key, text, 0);
    known.hide_from(reader);
    Some(known)
}

/// Answers `GET /explain`.
pub(crate) fn page(
    admin: &dyn Admin,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let usage = "GET /explain?domain=edge&descriptor=route=api,user=alice, &hits=N";
    let query = Query::parse(request, &["domain", "descriptor", "hits"], usage)?;
    let texts = Vec::from_iter(query.all("descriptor"));
    let hits = query.number("hits")?.unwrap_or(1);
    let domain = match (query.one("domain")?, texts.len()) {
        (None, _) | (_, 0) => return Err(query.error("a domain and a descriptor are needed")),
        (Some(domain), ..=DESCRIPTORS_MAX) => domain,
        _ => return Err(query.error(&format!("more than {DESCRIPTORS_MAX} descriptors"))),
    };
    let listed = Listed::of(admin).seen_by(reader);
    let mut all = Vec::new();
    for text in texts {
        all.push(Asked::parse(admin, &listed, reader, domain, text)?);
    }
    let descriptors = Vec::from_iter(all.iter().map(Asked::of_request));
    let json = admin.explain(domain, &descriptors, hits);
    let Ok(mut explained) = Explained::deserialize(&json) else {
        // An adapter of another project has a form of its own.
        return Ok(Response::reply(json));
    };
    let client = client_of(admin, &descriptors);
    explained.client = client.and_then(|client| clients::holding(admin, client.address, reader));
    for (descriptor, asked) in explained.descriptors.iter_mut().zip(&all) {
        asked.hide_peer(&mut descriptor.descriptor);
        if asked.is_opaque {
            mark_unknown(descriptor, asked);
            // The headers describe the counter of the mask itself, and not that of the real key.
            explained.answer.headers.clear();
        }
        if reader != Reader::Trusted {
            mask_request(descriptor, &asked.entries);
        }
        for (limit, known) in &asked.shown {
            let is_key = limit.rule.is_some_and(|rule| asked.is_key_of(rule));
            let request = Supposed { hits, client };
            if add_key(&mut descriptor.rules, admin, limit, known, is_key, request) {
                explained.answer.code = OVER_LIMIT.to_owned();
            }
        }
        if reader != Reader::Trusted {
            mask_rules(descriptor, admin.rules(), domain);
        }
    }
    crate::exact::add_owners(&mut explained, admin);
    Ok(Response::reply(explained))
}

/// What a request would bring to a counter that is known only by its key.
#[derive(Clone, Copy)]
struct Supposed {
    hits: u32,
    /// The ban or exemption of the request's address, if it has one.
    client: Option<Client>,
}

/// The client that the descriptors name, if it is banned or exempt.
fn client_of(admin: &dyn Admin, descriptors: &[query::Descriptor]) -> Option<Client> {
    let keys = Limit::all(admin).find_map(|limit| limit.denied_keys())?;
    let descriptors = descriptors.iter().map(borrowed);
    Client::among(admin.rules(), descriptors, keys, admin.now().as_millis())
}

/// Withdraws the verdicts that would need the key's whole text.
fn mark_unknown(descriptor: &mut ExplainedDescriptor, asked: &Asked<'_>) {
    for explained in &mut descriptor.rules {
        if asked.leaves_unknown(explained) {
            *explained = ExplainedRule::Skipped(SkippedRule {
                rule: explained.name().to_owned(),
                why: UNKNOWN.to_owned(),
                unknown: Some(true),
            });
        }
    }
}

/// Masks the credentials in the descriptor, and every value that follows from the descriptor.
fn mask_request(descriptor: &mut ExplainedDescriptor, given: &query::Descriptor) {
    mask_entries(&mut descriptor.descriptor, given);
    for explained in &mut descriptor.rules {
        match explained {
            ExplainedRule::Applied(applied) => {
                applied.counts_by = without_derived(&applied.counts_by, given);
                mask_entries(&mut applied.counts_by, given);
            }
            ExplainedRule::Skipped(skipped) => skipped.why = masked_quotes(&skipped.why, given),
        }
    }
}

/// Whether the reader has sent this value itself.
fn is_given(value: &str, given: &query::Descriptor) -> bool {
    given.iter().any(|(_, own)| own == value.as_bytes())
}

/// Masks the values of a `name=value,name=value` text that the reader has not sent.
fn without_derived(text: &str, given: &query::Descriptor) -> String {
    let mut entries = Vec::new();
    // A part without a name continues a value that has a comma, and is masked with that value.
    for (name, value) in text.split(',').filter_map(|part| part.split_once('=')) {
        let shown = if is_given(value, given) { value } else { MASK };
        entries.push(format!("{name}={shown}"));
    }
    entries.join(",")
}

/// Masks the credentials in a `name=value,name=value` text. A value can hold commas, so the names
/// in `given` tell where the next entry starts.
fn mask_entries(text: &mut String, given: &query::Descriptor) {
    let masked = masked_text(text, |name| {
        given.iter().any(|(key, _)| key == name.as_bytes())
    });
    if let Some(masked) = masked {
        *text = masked;
    }
}

/// Masks the values that a reason quotes. A value that the reader has sent stays readable, unless
/// it is a credential.
fn masked_quotes(why: &str, given: &query::Descriptor) -> String {
    let mut why = why.to_owned();
    for (name, value) in given {
        if credential_start(name, value).is_some() {
            let quoted = format!("\"{}\"", String::from_utf8_lossy(value));
            why = why.replace(&quoted, &format!("\"{MASK}\""));
        }
    }
    let mut parts = Vec::from_iter(why.split('"'));
    // After a split at the quotes, every second part is a quoted value.
    for quoted in parts.iter_mut().skip(1).step_by(2) {
        if !is_given(quoted, given) {
            *quoted = MASK;
        }
    }
    parts.join("\"")
}

/// Masks the values that the rules themselves name.
fn mask_rules(descriptor: &mut ExplainedDescriptor, rules: &RuleTable, domain: &str) {
    for explained in &mut descriptor.rules {
        let index = rules.by_name(domain, explained.name());
        // A reload can have removed the rule meanwhile.
        let found = index.and_then(|index| rules.rule(index));
        match explained {
            ExplainedRule::Applied(applied) => {
                applied.r#as = match found {
                    Some(rule) => anonymous_rule(rule),
                    None => masked_description(&applied.r#as),
                };
            }
            ExplainedRule::Skipped(skipped) => {
                skipped.why = match found {
                    Some(rule) => masked_clauses(&skipped.why, rule),
                    None => masked_description(&skipped.why),
                };
            }
        }
    }
}

/// Whether a request needs other attributes than the key that is shown for it.
fn needs_more(rule: &Rule, rules: &RuleTable) -> bool {
    let has_derived_key = rules.scope(rule).iter().any(|attribute| {
        let name = attribute.name.as_bytes();
        rule.descriptors.iter().any(|part| part.key == name)
    });
    rule.matching == Matching::Request && (!rule.only_if.is_empty() || has_derived_key)
}

/// Puts the verdict on a listed key into `rules`, unless the adapter has already explained that
/// counter. Returns whether this adds a denial.
///
/// `is_key` says that the descriptor has exactly the entries of the rule's key.
fn add_key(
    rules: &mut Vec<ExplainedRule>,
    admin: &dyn Admin,
    limit: &Limit<'_>,
    known: &Known,
    is_key: bool,
    request: Supposed,
) -> bool {
    // A limit that callers send with requests has no rule in the answer, so its verdict is added.
    let Some(rule) = limit.rule else {
        let Some(preview) = preview_override(admin, limit, known, request.hits) else {
            return false;
        };
        rules.push(ExplainedRule::Applied(Box::new(preview.applied)));
        return preview.is_denied;
    };
    let Some(explained) = rules.iter_mut().find(|rule| rule.name() == limit.name) else {
        return false;
    };
    if matches!(explained, ExplainedRule::Applied(applied) if applied.key == id(known.key)) {
        return false;
    }
    let Some(preview) = preview(admin, limit, known, request) else {
        return false;
    };
    match explained {
        // The descriptor is a whole request for this rule, so the skip is real and stays.
        ExplainedRule::Skipped(skipped) if is_key && !needs_more(rule, admin.rules()) => {
            if preview.is_denied {
                let verdict = preview.applied.verdict;
                skipped.why +=
                    &format!("; where it does apply, this key is OVER_LIMIT ({verdict})");
            }
            false
        }
        // The adapter has explained another counter, or skipped the rule only because a key is less
        // than a request. The verdict on the listed key replaces that.
        _ => {
            *explained = ExplainedRule::Applied(Box::new(preview.applied));
            preview.is_denied
        }
    }
}

/// One rule's verdict on a key.
struct Preview {
    applied: AppliedRule,
    is_denied: bool,
}

/// As [`preview`], for a key of the limit overrides.
fn preview_override(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    known: &Known,
    hits: u32,
) -> Option<Preview> {
    let (table, at) = limit.state.table?;
    let verdict = table.net_verdict(at, known.key, hits, known.limit, admin.now())?;
    let reading = verdict.reading;
    let is_denied = verdict.outcome == Outcome::Denied;
    let applied = AppliedRule {
        rule: limit.name.to_string(),
        r#as: "the limit override that the caller sends".to_owned(),
        key: id(known.key),
        counts_by: known.text.clone(),
        hits: hits.into(),
        limit: reading.limit.into(),
        used: reading.used,
        remaining: reading.remaining.into(),
        reset_seconds: reading.reset_ns.div_ceil(1_000_000_000),
        verdict: if is_denied { "denies" } else { "allows" }.to_owned(),
        tier_by: None,
        on_share: None,
        overdraft: None,
        over_admission: None,
        exact: None,
    };
    Some(Preview { applied, is_denied })
}

/// The limit of a key's tier, or of its nginx location, as the one number that the pipeline takes.
/// That is a window's limit in the rule's units, or what one hit costs in a token bucket. `None`
/// means the rule's own limit.
fn own_limit(admin: &dyn Admin, limit: &Limit<'_>, known: &Known) -> Option<u32> {
    let rule = limit.rule?;
    match limit_of_listed(admin, limit, known) {
        own if rule.tiers.is_none() && own == own_limits::default_of(rule) => None,
        OwnLimit::Window { units, .. } => Some(units),
        OwnLimit::Bucket { scale, .. } => Some(scale),
        OwnLimit::Unlimited => Some(u32::MAX),
        // The pipeline's number cannot express 0.
        OwnLimit::Zero => None,
    }
}

/// Runs the decision pipeline for one rule and a key's hash, without charging anything.
fn preview(
    admin: &dyn Admin,
    limit: &Limit<'_>,
    known: &Known,
    request: Supposed,
) -> Option<Preview> {
    let rule = limit.rule?;
    let rules = admin.rules();
    let (hasher, _) = admin.locate(limit.index)?;
    let counter = Counter {
        limit,
        rules,
        hasher,
        slots: admin.slots(),
        client: request.client,
        // The bans of a rule that is not replicated are stored apart. A key's recorded scope, if it
        // has one, says which kind to read.
        is_shared: known.scope.is_none_or(|scope| scope.is_shared()),
    };
    let applies = Applies {
        rule: limit.index.try_into().ok()?,
        key: known.key,
        limit: own_limit(admin, limit, known),
        // A rule that charges after the response only reads its counter when a request arrives.
        counted: match rule.charge {
            Some(_) => Counted::Read,
            None => Counted::Now,
        },
    };
    let mut batch = Batch::default();
    batch.select(
        &counter,
        |_, _, _| {},
        |selector| {
            selector.cost.hits = request.hits.into();
            selector.add(applies.rule, Ok(applies));
        },
    );
    // Under `pace: exact` a real request asks the member that owns its key. A preview has no such
    // rulings, and decides from the local counts.
    batch.apply(&|check| rules.exact_name(check.rule), &[]);
    let summary = &batch.preview(&counter, admin.now());
    let explanation = Explanation {
        rules,
        domain: rule.domain.as_bytes(),
        skipped: &HashMap::new(),
        summary,
        bound: &|index, _| crate::status::bound(admin, index),
    };
    let mut applied = explanation.applies(rule, Descriptor(&[]), summary.findings().next()?);
    applied.counts_by.clone_from(&known.text);
    Some(Preview {
        applied,
        is_denied: summary.denied,
    })
}

/// Presents one rule and its table to the pipeline, in place of an adapter. `preview` selects the
/// rule and the key itself, so flags are not needed.
struct Counter<'a> {
    limit: &'a Limit<'a>,
    rules: &'a RuleTable,
    hasher: KeyHasher,
    slots: Option<Usage>,
    client: Option<Client>,
    /// Whether the rule's bans are replicated to peers.
    is_shared: bool,
}

impl Rules for Counter<'_> {
    fn table(&self) -> &RuleTable {
        self.rules
    }

    fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    fn generation(&self, _: RuleIdx) -> u32 {
        self.limit.state.generation
    }

    fn flag(&self, _: FlagIdx) -> Option<Share> {
        None
    }

    fn locate(&self, rule: RuleIdx) -> Location {
        // This store has one table.
        Location::in_first_zone(self.limit.state.table.map_or(rule, |(_, at)| at))
    }
}

impl Store for Counter<'_> {
    type Mem = RawMem;

    fn counters(&self, _: u16) -> Option<&Table<RawMem>> {
        let (table, _) = self.limit.state.table?;
        Some(table)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        Some(&*self.slots.as_ref()?.table)
    }

    fn is_shared(&self, _: &Check) -> bool {
        self.is_shared
    }

    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(self, check)
    }

    fn client(&self, _: &DeniedKeys, _: u64) -> Option<Client> {
        self.client
    }
}
