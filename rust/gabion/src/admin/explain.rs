//! The `explain` page. A descriptor is a request's, or a key as the `keys` page shows it.

use std::collections::HashMap;

use gabion_admit::Outcome;
use gabion_rule::internal::own_limits;
use gabion_rule::{
    Applies, Counted, FlagIdx, Key, KeyHasher, Matching, Rule, RuleIdx, RuleTable, Share,
};
use gabion_table::in_flight::Slots;
use gabion_table::{Mem, Table};
use serde_json::{json, Value};

use super::known::{find, id, id_in, Known, Listed};
use super::query::{parse_descriptor, parse_entry, Query};
use super::reader::Reader;
use super::unmask::sought;
use super::{Admin, Request, Response};
use crate::denied::credential::credential_start;
use crate::explain::Explanation;
use crate::in_flight::Usage;
use crate::instance::Limit;
use crate::internal::masking::{masked_description, masked_text, MASK};
use crate::pipeline::bans::Ban;
use crate::pipeline::{Batch, Check, Descriptor, Rules, Store};

/// The most descriptors that one request may have explained.
const DESCRIPTORS_MAX: usize = 64;

pub(super) fn page(
    admin: &impl Admin,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let usage = "GET /explain?domain=edge&descriptor=route=api,user=alice, &hits=N";
    let query = Query::parse(request, &["domain", "descriptor", "hits"], usage)?;
    let (texts, hits) = (
        Vec::from_iter(query.all("descriptor")),
        query.number("hits")?,
    );
    let (domain, hits) = match (query.one("domain")?, texts.len()) {
        (None, _) | (_, 0) => return Err(query.error("a domain and a descriptor are needed")),
        (Some(domain), ..=DESCRIPTORS_MAX) => (domain, hits.unwrap_or(1)),
        _ => return Err(query.error(&format!("more than {DESCRIPTORS_MAX} descriptors"))),
    };
    let listed = Listed::of(admin).seen_by(reader);
    let mut descriptors = Vec::new();
    let mut shown = Vec::new();
    for (at, text) in texts.into_iter().enumerate() {
        let text = &*sought(admin, reader, text);
        let before = shown.len();
        for limit in Limit::all(admin).filter(|limit| limit.domain == domain) {
            let known = find(listed.keys(admin, &limit), text).or_else(|| {
                let (text, key) = id_in(text)?;
                let (table, at) = limit.state.table?;
                let mut known = Known::new(key, text, 0);
                known.hide_from(reader, limit.rule);
                (table.read(at, key, admin.now_ns()).used > 0).then_some(known)
            });
            shown.extend(known.map(|known| (at, limit, known)));
        }
        // A shown value can hold a comma.
        let whole = || parse_entry(text).filter(|_| shown.len() > before);
        let parsed = parse_descriptor(text).or_else(|error| Ok(vec![whole().ok_or(error)?]));
        descriptors.push(parsed.map_err(|error: String| Response::error(400, error))?);
    }
    let mut explanation = admin.explain(domain, &descriptors, hits);
    if reader != Reader::Trusted {
        mask_credentials(&mut explanation, &descriptors);
    }
    for (at, limit, known) in shown {
        let names = descriptors[at].iter().map(|(name, _)| &**name);
        let is_whole = limit.rule.is_some_and(|rule| {
            names.clone().count() == rule.descriptors.len()
                && names
                    .clone()
                    .all(|name| rule.descriptors.iter().any(|own| own.key == name))
        });
        add_key(
            &mut explanation,
            (at, is_whole),
            admin,
            (&limit, &known),
            hits,
        );
    }
    crate::exact::report::name_owners(&mut explanation, admin);
    Ok(Response::json(200, &explanation))
}

/// Masks the descriptors, and the keys that follow from them: a lookup can give a credential.
fn mask_credentials(explanation: &mut Value, descriptors: &[super::Descriptor]) {
    let explained = explanation
        .get_mut("descriptors")
        .and_then(Value::as_array_mut);
    for (own, given) in explained.into_iter().flatten().zip(descriptors) {
        mask_field(own, "descriptor", given);
        for rule in own["rules"].as_array_mut().into_iter().flatten() {
            mask_field(rule, "counts_by", given);
            if let Some(why) = rule["why"].as_str() {
                rule["why"] = masked_reason(why, given).into();
            }
        }
    }
}

/// Why a rule does not apply. That quotes both the rule's values and the request's.
fn masked_reason(why: &str, given: &super::Descriptor) -> String {
    let mut why = masked_description(why);
    for (name, value) in given {
        if credential_start(name, value).is_some() {
            let quoted = format!("\"{}\"", String::from_utf8_lossy(value));
            why = why.replace(&quoted, &format!("\"{MASK}\""));
        }
    }
    why
}

fn mask_field(object: &mut Value, field: &str, given: &super::Descriptor) {
    let is_name = |name: &str| given.iter().any(|(own, _)| own == name.as_bytes());
    if let Some(masked) = object[field]
        .as_str()
        .and_then(|text| masked_text(text, is_name))
    {
        object[field] = masked.into();
    }
}

/// Whether a request needs other attributes than the key that is shown for it.
fn needs_more(rule: &Rule, rules: &RuleTable) -> bool {
    let mut derived = rules.attributes().attributes().iter();
    let is_key = |name: &str| {
        rule.descriptors
            .iter()
            .any(|own| own.key == name.as_bytes())
    };
    rule.matching == Matching::Request
        && (!rule.only_if.is_empty() || derived.any(|attribute| is_key(&attribute.name)))
}

/// Describes the counter that descriptor `at` shows, unless the explanation does already.
/// `is_whole` if the descriptor has the entries of the rule's key.
fn add_key<A: Admin>(
    explanation: &mut Value,
    (at, is_whole): (usize, bool),
    admin: &A,
    (limit, known): (&Limit<'_, A::Mem>, &Known),
    hits: u32,
) -> Option<()> {
    let rules = explanation["descriptors"][at]["rules"].as_array_mut()?;
    if limit.rule.is_none() {
        let (described, is_denied) = preview_override(admin, limit, known, hits)?;
        rules.push(described);
        return is_denied.then(|| explanation["answer"]["code"] = "OVER_LIMIT".into());
    }
    let found = rules.iter_mut().find(|rule| rule["rule"] == *limit.name)?;
    if found["key"] == id(known.key) {
        return None;
    }
    let (described, is_denied) = preview(admin, limit, known, hits)?;
    if found["applies"] == true || !is_whole || needs_more(limit.rule?, admin.rules()) {
        *found = described;
        is_denied.then(|| explanation["answer"]["code"] = "OVER_LIMIT".into())
    } else {
        let (why, verdict) = (found["why"].as_str()?, described["verdict"].as_str()?);
        let note = format!("{why}; where it does apply, this key is OVER_LIMIT ({verdict})");
        is_denied.then(|| found["why"] = note.into())
    }
}

/// As [`preview`], for a key of the limit overrides.
fn preview_override<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
    hits: u32,
) -> Option<(Value, bool)> {
    let (table, at) = limit.state.table?;
    let verdict = table.net_verdict(at, known.key, (hits, known.limit), admin.now_ns())?;
    let (reading, is_denied) = (verdict.reading, verdict.outcome == Outcome::Denied);
    let described = json!({
        "rule": limit.name,
        "applies": true,
        "as": "the limit override that the caller sends",
        "key": id(known.key),
        "counts_by": known.text,
        "hits": hits,
        "limit": reading.limit,
        "used": reading.used,
        "remaining": reading.remaining,
        "reset_seconds": reading.reset_ns.div_ceil(1_000_000_000),
        "verdict": if is_denied { "denies" } else { "allows" },
    });
    Some((described, is_denied))
}

/// One rule's verdict on a key, and whether it denies.
fn preview<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
    hits: u32,
) -> Option<(Value, bool)> {
    let (rule, rules) = (limit.rule?, admin.rules());
    let counter = Counter {
        limit,
        rules,
        hasher: admin.locate(limit.index)?.0,
        slots: admin.slots(),
        is_shared: known.scope.is_none_or(|scope| scope.is_shared()),
    };
    // That of its tier, or the burst of its nginx location.
    let has_own_limit = rule.tiers.is_some() || rule.algorithm.burst().is_some();
    let applies = Applies {
        rule: limit.index.try_into().ok()?,
        key: known.key,
        limit: Some(own_limits::kept_of(rule, known.limit))
            .filter(|own| *own > 0 && has_own_limit && rule.unit() == 1)
            .or(rule
                .tiers
                .as_ref()
                .map(|_| own_limits::kept_of(rule, rule.algorithm.limit()))),
        counted: (rule.charge.as_ref()).map_or(Counted::Now, |_| Counted::Read),
    };
    let mut batch = Batch::default();
    batch.select(
        &counter,
        |_, _, _| {},
        |selector| {
            selector.cost.hits = hits.into();
            selector.add(applies.rule, Ok(applies));
        },
    );
    batch.apply(&|check| rules.exact_name(check.rule), &[]);
    let summary = &batch.preview(&counter, admin.now_ns());
    let explanation = Explanation {
        rules,
        domain: rule.domain.as_bytes(),
        skipped: &HashMap::new(),
        summary,
        bound: &|index, _| crate::status::bound(admin, index),
    };
    let mut described = explanation.applies(rule, Descriptor(&[]), summary.findings().next()?);
    described["counts_by"] = known.text.as_str().into();
    Some((described, summary.denied))
}

/// The counters of one rule, for the pipeline.
struct Counter<'a, M: Mem> {
    limit: &'a Limit<'a, M>,
    rules: &'a RuleTable,
    hasher: KeyHasher,
    slots: Option<Usage>,
    is_shared: bool,
}

impl<M: Mem> Rules for Counter<'_, M> {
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

    fn locate(&self, rule: RuleIdx) -> (u16, RuleIdx) {
        (0, self.limit.state.table.map_or(rule, |(_, at)| at))
    }
}

impl<M: Mem> Store for Counter<'_, M> {
    type Mem = M;

    fn counters(&self, _: u16) -> Option<&Table<M>> {
        Some(self.limit.state.table?.0)
    }

    fn legacy_key(&self, _: &Check) -> Option<Key> {
        None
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
}
