//! Builds a response's dynamic metadata, for Envoy's access log and later filters.
//!
//! `docs/reference/responses.md` lists the fields. The fields in camel case are those of
//! envoyproxy/ratelimit, whose rules can also have `metadata` of their own.

use gabion_admit::headers::Shown;
use gabion_admit::retry_after_seconds;
use gabion_observe::masking::masked_limiter;
use gabion_rule::Rule;
use prost_types::value::Kind;
use prost_types::{ListValue, Struct, Value};
use serde_json::Value as Json;

use crate::protocol::RateLimitRequest;

/// The field with a denial's wait, rounded up.
const RETRY_AFTER_MS: &str = "retry_after_ms";

#[allow(clippy::cast_precision_loss)] // the protocol's only numbers are doubles
fn number(value: u64) -> Kind {
    Kind::NumberValue(value as f64)
}

fn list(kinds: Vec<Kind>) -> Kind {
    let values = kinds.into_iter().map(Value::from).collect();
    Kind::ListValue(ListValue { values })
}

/// Converts a rule's `metadata`.
pub(crate) fn from_json(text: &str) -> Option<Struct> {
    fn kind(json: Json) -> Kind {
        match json {
            Json::Null => Kind::NullValue(0),
            Json::Bool(value) => Kind::BoolValue(value),
            Json::Number(value) => Kind::NumberValue(value.as_f64().unwrap_or_default()),
            Json::String(value) => Kind::StringValue(value),
            Json::Array(items) => list(items.into_iter().map(kind).collect()),
            Json::Object(fields) => Kind::StructValue(object(fields)),
        }
    }
    fn object(fields: serde_json::Map<String, Json>) -> Struct {
        let fields = fields
            .into_iter()
            .map(|(name, json)| (name, kind(json).into()));
        Struct {
            fields: fields.collect(),
        }
    }
    serde_json::from_str(text).ok().map(object)
}

/// Adds the fields of `more` that `all` lacks, at every depth.
pub(crate) fn merge(all: &mut Struct, more: &Struct) {
    for (name, value) in &more.fields {
        let existing = all
            .fields
            .entry(name.clone())
            .or_insert_with(|| value.clone());
        if let (Some(Kind::StructValue(existing)), Some(Kind::StructValue(more))) =
            (&mut existing.kind, &value.kind)
        {
            merge(existing, more);
        }
    }
}

/// Adds `passed`, the merged `metadata` of the reference rules whose limits the request did not
/// exceed. `exact` says that the program was called as `ratelimit`. Only that service's fields are
/// then kept.
pub(crate) fn finish_reference(all: &mut Struct, passed: Struct, exact: bool) {
    if exact && all.fields.contains_key("descriptors") {
        let shared = ["domain", "descriptors", "hitsAddend"];
        all.fields
            .retain(|name, _| shared.contains(&&**name) || name.starts_with("quotaMode"));
    }
    if !passed.fields.is_empty() {
        all.fields
            .insert("metadata".to_owned(), Kind::StructValue(passed).into());
    }
}

/// The field [`RETRY_AFTER_MS`], if it is there.
pub(crate) fn retry_after_ms(all: &Struct) -> Option<f64> {
    match all.fields.get(RETRY_AFTER_MS)?.kind {
        Some(Kind::NumberValue(wait_ms)) => Some(wait_ms),
        _ => None,
    }
}

/// The time until a denied request can pass, rounded up. A cost above the limit never fits, however
/// long the client waits, so it has none. A limit of 0, as for a banned key, is exempt from that.
pub(crate) fn exact_wait_ms(shown: &Shown, limit: u64, hits: u64) -> Option<u64> {
    let wait_ns = shown.denied_for_ns?;
    (limit == 0 || hits <= limit).then(|| wait_ns.div_ceil(1_000_000).max(1))
}

/// Returns as much of `text` as fits in `budget` bytes, and subtracts that from `budget`. Text that
/// was cut ends in `...`.
fn echo(text: &[u8], budget: &mut usize) -> String {
    let kept = text.len().min(*budget);
    *budget -= kept;
    let cut = if kept < text.len() { "..." } else { "" };
    String::from_utf8_lossy(&text[..kept]).into_owned() + cut
}

/// A builder of dynamic metadata.
#[derive(Debug, Default)]
pub(crate) struct Metadata(Struct);

impl Metadata {
    pub(crate) fn text(&mut self, name: &str, value: impl Into<String>) {
        self.put(name, Kind::StringValue(value.into()));
    }

    pub(crate) fn number(&mut self, name: &str, value: u64) {
        self.put(name, number(value));
    }

    /// Adds envoyproxy/ratelimit's quota fields: whether any limit is a quota, and the indices of
    /// the descriptors that exceed theirs.
    pub(crate) fn quota(&mut self, enabled: bool, beyond: &[usize]) {
        self.put("quotaModeEnabled", Kind::BoolValue(enabled));
        if !beyond.is_empty() {
            let numbers = beyond.iter().map(|index| number(*index as u64));
            self.put("quotaModeViolations", list(numbers.collect()));
        }
    }

    /// Echoes the request in envoyproxy/ratelimit's fields, truncating very long entries.
    pub(crate) fn request(&mut self, request: &RateLimitRequest) {
        self.text("domain", String::from_utf8_lossy(&request.domain));
        if request.hits_addend != 0 {
            self.number("hitsAddend", u64::from(request.hits_addend));
        }
        let mut budget = crate::limits::ECHOED_BYTES;
        let mut descriptors = Vec::with_capacity(request.descriptors.len());
        for descriptor in &request.descriptors {
            let mut entries = Vec::with_capacity(descriptor.entries.len());
            for entry in &descriptor.entries {
                let key = echo(&entry.key, &mut budget);
                let value = echo(&entry.value, &mut budget);
                entries.push(Kind::StringValue(key + "=" + &value));
            }
            let mut one = Metadata::default();
            one.put("entries", list(entries));
            if let Some(limit) = &descriptor.limit {
                let text = format!(
                    "requests_per_unit:{} unit:{}",
                    limit.requests_per_unit,
                    limit.unit().as_str_name()
                );
                // Protobuf's text format leaves out a field that is 0.
                one.text("limit", text.trim_start_matches("requests_per_unit:0 "));
            }
            if let Some(hits) = descriptor.hits_addend {
                one.number("hitsAddend", hits);
            }
            descriptors.push(Kind::StructValue(one.finish()));
        }
        self.put("descriptors", list(descriptors));
    }

    fn put(&mut self, name: &str, kind: Kind) {
        let value = Value { kind: Some(kind) };
        self.0.fields.insert(name.to_owned(), value);
    }

    /// Names the deciding rule, and its *limiter*: the name of its counters, which commands such as
    /// `reset` take. A credential in that name is masked.
    pub(crate) fn rule(&mut self, rule: &Rule) {
        self.text("rule", rule.name.as_str());
        self.text("limiter", masked_limiter(rule));
        self.text("domain", rule.domain.as_str());
    }

    /// Names the deciding limit override.
    pub(crate) fn limit_override(&mut self, name: &str, domain: &[u8]) {
        self.text("rule", name);
        self.text("limiter", name);
        self.text("domain", String::from_utf8_lossy(domain));
    }

    /// Adds the state of the deciding limit's counter. `shown` has its figures, `limit` is the full
    /// limit, which `shown` caps at 32 bits, and `hits` is the request's cost.
    pub(crate) fn counter(&mut self, shown: &Shown, limit: u64, hits: u64) {
        self.number("limit", limit);
        self.number("remaining", shown.remaining_of(limit));
        self.number("reset", shown.reset_s());
        if let Some(ns) = shown.denied_for_ns {
            self.number("retry_after", retry_after_seconds(ns));
        }
        if let Some(wait_ms) = exact_wait_ms(shown, limit, hits) {
            self.number(RETRY_AFTER_MS, wait_ms);
        }
        // A strict rule divides its limit among the members. The request was denied by this
        // member's share, although the cluster has not reached the limit.
        if shown.is_on_share() {
            self.put("on_share", Kind::BoolValue(true));
        }
    }

    pub(crate) fn finish(self) -> Struct {
        self.0
    }
}
