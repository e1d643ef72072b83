//! Finds the counters that an operator means by a limiter's name and a key.
//!
//! A [`Target`] is what the request names, and a [`Counter`] is the result under one rule. A
//! limiter can have several rules, so one target can give several counters. The key may be typed as
//! `name=value`, as a bare value, as a page shows it, or as a masked text such as `api_key=***#ID`.
//! The table holds only hashes, so each possible reading is hashed, and a reading that has been
//! counted is preferred.
//!
//! A key that only a peer has sampled is listed with `#` and its id, unless its text alone gives
//! that key (see [`reference()`]). Commands accept the id at any member. A value that itself ends
//! like an id stands for its own key while that is counted, and is listed with its own id, so that
//! a client cannot pass for another.
//!
//! An id is that of one rule's counter. A command about another rule needs the whole text, which
//! [`identify`] recovers (spec: ban-15).
// defines: srv-4

use gabion_observe::key_id::id_in;
use gabion_observe::masking::MASK;
use gabion_observe::masking::masked_limiter;
use gabion_observe::overrides::Override;
use gabion_observe::sampling::text::Formatter;
use gabion_pipeline::former_keys::Stored;
use gabion_rule::attributes::Derivation;
use gabion_rule::attributes::given::{Scope, with_given};
use gabion_rule::manual::Kind;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, KeyHasher, Matching, OverrideUnit, Rule, RuleIdx, RuleTable, ValuePattern};
use gabion_table::denied::Entry;
use gabion_table::{RawMem, Table};

use super::known::{Known, Listed, find, may_be_literal};
use super::shared_key::{generalised, is_shared};
use super::spelling;
use crate::instance::{Limit, override_name};
use crate::keys::spelling::{IPV6_PREFIXES, mapped_ipv4, respelt_ipv6, with_binary_addresses};
use crate::reader::Reader;
use crate::service::error::ErrorCode;
use crate::service::query::{Descriptor, Query, parse_descriptor, parse_entry};
use crate::service::{Admin, Response};

/// The counters that a request selects.
pub(crate) struct Target<'a> {
    /// The name of a limiter or of a rule; empty if the caller chooses the rule.
    pub(crate) limiter: &'a str,
    /// `None` selects the limiter in every domain.
    pub(crate) domain: Option<&'a str>,
    /// The key. An entry with an empty name is a bare value, and is then the only entry.
    pub(crate) entries: Descriptor,
    /// Set if the key is one of a limit that callers send, and can be hashed from its entries.
    limit_override: Option<LimitOverride>,
    /// Whether the entries are a request's attributes, which a client may have chosen. They then
    /// name only the key that such a request counts under, and have no ids, masks or escapes.
    pub(crate) is_literal: bool,
}

/// A limit that the caller sends with each request, in place of a configured rule.
#[derive(Clone, Copy)]
struct LimitOverride {
    unit: OverrideUnit,
    /// The caller's limit, if the operator gave it. Release 0.2 hashed that limit into the key, so
    /// it is needed to find a counter of that release.
    requests: Option<u32>,
}

/// The hashes under which a key may be counted.
#[derive(Clone, Copy)]
struct Keys {
    key: Key,
    /// The other hash of a limit override or of an address, whose stored counts can be under
    /// either. A reset must clear that counter too.
    other: Key,
}

impl Keys {
    /// The hashes of a counter that has only this hash, or whose text is not known.
    fn of_id(key: Key) -> Self {
        Self { key, other: key }
    }
}

/// One rule's counter of the target's key.
pub(crate) struct Counter<'a> {
    pub(crate) limit: Limit<'a>,
    /// The table that holds the counter, and the rule's index there.
    pub(crate) table: (&'a Table<RawMem>, RuleIdx),
    pub(crate) hasher: KeyHasher,
    /// The rule's index in the driver, which is the thread that runs gossip.
    pub(crate) in_driver: RuleIdx,
    pub(crate) key: Key,
    /// See [`Keys::other`].
    pub(crate) other: Key,
    /// The target's entries, each with its name.
    pub(crate) entries: Descriptor,
    /// The key as this member shows it.
    pub(crate) text: String,
    /// Whether it is among the busiest, denied, banned or exempt keys.
    pub(crate) is_listed: bool,
}

/// Splits `KEY=VALUE`, or returns a bare value with an empty name. A text such as `YWI=` or `YQ==`
/// is taken for a bare value with Base64 padding.
fn entry_of(text: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let named = parse_entry(text).filter(|(_, value)| !value.iter().all(|byte| *byte == b'='));
    named.unwrap_or_else(|| (Vec::new(), text.to_vec()))
}

/// Reads the parameter `literal`; see [`Target::is_literal`].
pub(crate) fn is_literal(query: &Query) -> Result<bool, Response> {
    match query.one("literal")? {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(_) => Err(query.error("literal is true or false")),
    }
}

pub(crate) fn borrowed(entries: &Descriptor) -> Vec<(&[u8], &[u8])> {
    entries.iter().map(|(k, v)| (&**k, &**v)).collect()
}

impl<'a> Target<'a> {
    /// Reads the target from a query. `overrides` has the units of time in which this member
    /// accepts limits from callers; a limiter such as `override:minute` names one of those units.
    pub(crate) fn parse(query: &'a Query, overrides: &[OverrideUnit]) -> Result<Self, Response> {
        let limiter = query.one("limiter")?;
        let domain = query.one("domain")?;
        let limiter = limiter.or(query.one("rule")?);
        let limiter = limiter.ok_or_else(|| query.error("which limiter?"))?;
        let is_literal = is_literal(query)?;
        let entries: Descriptor = match Vec::from_iter(query.all("entry"))[..] {
            [only @ [_, ..]] if !is_literal => vec![entry_of(only)],
            ref all => {
                let all: Option<_> = all.iter().copied().map(parse_entry).collect();
                all.ok_or_else(|| query.error("an entry has no `=`"))?
            }
        };
        if entries.len() > gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES {
            return Err(query.error("too many entries for one descriptor"));
        }
        let mut units = OverrideUnit::ALL.into_iter();
        let unit = units.find(|unit| override_name(*unit) == limiter);
        let limit_override = match (unit, query.number("requests")?) {
            (None, None) => None,
            (None, Some(_)) => return Err(query.error("requests applies only to limit overrides")),
            (Some(_), _) if overrides.is_empty() => {
                let error = "limit overrides are ignored here (storage.override_cardinality)";
                return Err(Response::coded(404, ErrorCode::UnknownRule, error));
            }
            // The key of an override is a hash of its domain and entries. Without a domain, the
            // next arm leaves the key to be found by its text among the listed keys.
            (Some(unit), requests) if domain.is_some() && !entries.is_empty() => {
                Some(LimitOverride { unit, requests })
            }
            (Some(_), None) if !entries.is_empty() => None, // a key as it is shown
            // A whole limiter is reset by raising a number that is hashed into its keys. The keys
            // of overrides have no such number.
            (Some(_), _) => return Err(query.error("limit overrides can only be reset one by one")),
        };
        Ok(Self {
            limiter,
            domain,
            entries,
            limit_override,
            is_literal,
        })
    }

    /// A key as it is shown or typed, under any rule.
    pub(crate) fn of_text(text: &[u8]) -> Self {
        Self {
            entries: vec![entry_of(text)],
            ..Self::of_value(text)
        }
    }

    /// As `of_text`, for a bare value, which may contain `=`.
    pub(crate) fn of_value(value: &[u8]) -> Self {
        Self {
            limiter: "",
            domain: None,
            entries: vec![(Vec::new(), value.to_vec())],
            limit_override: None,
            is_literal: false,
        }
    }

    /// Whether its key ends in an id.
    pub(crate) fn has_id(&self) -> bool {
        let (_, text) = self.entries_for(None);
        !self.is_literal && id_in(&text).is_some()
    }

    /// Selects by limiter or, if there is none of that name, by the rule name that logs show.
    fn limits<'i>(&self, admin: &'i dyn Admin) -> Vec<Limit<'i>> {
        let is_limiter = is_limiter(admin.rules(), self.limiter);
        let named = Limit::all(admin).filter(|limit| match limit.rule {
            Some(rule) => {
                let name = if is_limiter {
                    &rule.limiter
                } else {
                    &rule.name
                };
                name == self.limiter && self.domain.is_none_or(|domain| rule.domain == domain)
            }
            None => limit.name == self.limiter,
        });
        named.collect()
    }

    /// Its limiter, without the credential that it may be named after.
    pub(crate) fn logged_limiter<'s>(&'s self, admin: &'s dyn Admin) -> &'s str {
        let mut rules = admin.rules().rules().iter();
        let rule = rules.find(|rule| rule.limiter == self.limiter);
        rule.map_or(self.limiter, masked_limiter)
    }

    /// The counters that the target means, under each rule of its limiter.
    ///
    /// # Errors
    /// No rule counts such a key, or it is masked and cannot be found.
    pub(crate) fn counters<'i>(
        &self,
        admin: &'i dyn Admin,
        listed: &Listed,
    ) -> Result<Vec<Counter<'i>>, Response> {
        if self.is_literal {
            return self.counters_as_written(admin, listed);
        }
        let (_, text) = self.entries_for(None);
        let found = identify(admin, listed, &text);
        // This member has the text behind the mask, and that text works under every rule.
        if let Some(whole) = found.as_ref().and_then(|found| found.whole.as_ref()) {
            let entries = vec![entry_of(whole)];
            return Target { entries, ..*self }.counters_as_written(admin, listed);
        }
        let mut all = self.counters_as_written(admin, listed)?;
        if let Some(found) = found {
            // The id belongs only to the rules that list it.
            all.retain(|counter| {
                counter.key != found.key || found.rules.contains(&counter.limit.index)
            });
        } else if is_masked(&text) && id_in(&text).is_none() {
            // A mask without an id names no key, unless a client has really sent those stars.
            all.retain(|counter| {
                counter.is_listed || is_counted(admin, &counter.limit, counter.key)
            });
        }
        if all.is_empty() {
            let error = "this mask or id does not identify a counter of that limiter; write the \
                         whole key, or copy it with its #ID from that limiter's list";
            return Err(Response::coded(404, ErrorCode::UnknownKey, error));
        }
        Ok(all)
    }

    /// Finds the target's counter under each rule, without trying to recover a masked text.
    fn counters_as_written<'i>(
        &self,
        admin: &'i dyn Admin,
        listed: &Listed,
    ) -> Result<Vec<Counter<'i>>, Response> {
        let limits = self.limits(admin);
        let rules = Vec::from_iter(limits.iter().filter_map(|limit| limit.rule));
        for part in rules.iter().flat_map(|rule| &rule.descriptors) {
            // A bare `user` under a rule that counts by `user` is taken for a forgotten value.
            if self.entries == [(Vec::new(), part.key.clone())] {
                let name = part.key.escape_ascii();
                let error = format!("the entry {name} has no `=`; write {name}=VALUE");
                return Err(Response::error(400, error));
            }
        }
        let code = if limits.is_empty() {
            ErrorCode::UnknownRule
        } else {
            ErrorCode::UnknownKey
        };
        let is_only = limits.len() == 1;
        let all: Vec<_> = limits
            .into_iter()
            .filter_map(|limit| self.counter(admin, listed, limit, is_only))
            .collect();
        if all.is_empty() {
            let hint = match rules.first() {
                Some(rule) => key_hint(rule),
                None => self.limiter_hint(admin.rules()),
            };
            let error =
                format!("no rule of that limiter and domain counts such a descriptor; {hint}");
            return Err(Response::coded(404, code, error));
        }
        Ok(all)
    }

    fn limiter_hint(&self, rules: &RuleTable) -> String {
        let names = rules.rules().iter().map(|rule| &*rule.name);
        match nearest(self.limiter, names) {
            Some(near) if near != self.limiter => format!("did you mean {near}?"),
            _ => "GET /rules lists limiters and what their rules match".to_owned(),
        }
    }

    /// The entries as a rule's key has them, and their text. A bare value gets the name of the
    /// key's only part, or of the only part whose value varies.
    fn entries_for(&self, rule: Option<&Rule>) -> (Descriptor, Vec<u8>) {
        let parts = rule.map_or(&[][..], |rule| &rule.descriptors);
        let varying = parts
            .iter()
            .filter(|part| !matches!(part.value, ValuePattern::Exact(_)));
        let entries = match &self.entries[..] {
            [(name, value)] if name.is_empty() && parts.len() == 1 => {
                // `entry_of` has taken `KEY=` for a bare Base64 value, but it means an empty value.
                let is_empty = value.strip_suffix(b"=") == Some(&parts[0].key);
                let value = if is_empty { Vec::new() } else { value.clone() };
                vec![(parts[0].key.clone(), value)]
            }
            [(name, value)] if name.is_empty() && varying.count() == 1 => {
                let entries = parts.iter().map(|part| match &part.value {
                    ValuePattern::Exact(own) => (part.key.clone(), own.clone()),
                    _ => (part.key.clone(), value.clone()),
                });
                entries.collect()
            }
            entries => entries.to_vec(),
        };
        let texts = entries.iter().map(|(k, v)| [&**k, &**v].join(&b'='));
        let text = Vec::from_iter(texts).join(&b',');
        // Logs join a key's entries with commas.
        if entries.len() == 1
            && parts.len() > 1
            && let Ok(joined) = parse_descriptor(&text)
        {
            return (joined, text);
        }
        (entries, text)
    }

    /// The target's counter under one rule; `None` if the rule cannot have such a key.
    ///
    /// A key that the `/keys` page lists under this text is preferred. Otherwise three readings are
    /// hashed: the values as typed, with the page's escapes decoded, and with addresses in binary.
    /// The first reading that has been counted wins, and the decoded reading if none has.
    ///
    /// An id that is neither listed nor counted is accepted only if `is_only`, which says that the
    /// target names no other rule.
    pub(crate) fn counter<'i>(
        &self,
        admin: &'i dyn Admin,
        listed: &Listed,
        limit: Limit<'i>,
        is_only: bool,
    ) -> Option<Counter<'i>> {
        if self.is_literal {
            return self.literal_counter(admin, limit);
        }
        let (table, at) = limit.state.table?;
        let (hasher, in_driver) = admin.locate(limit.index)?;
        let (entries, text) = self.entries_for(limit.rule);
        let entries = self.counted_spelling(admin, &limit, &hasher, entries);
        let literal = self.keys(admin, &limit, &hasher, &entries);
        let decoded = self.keys(admin, &limit, &hasher, &decoded(admin, &limit, &entries));
        let binary = self.keys(admin, &limit, &hasher, &with_binary_addresses(&entries));
        let candidates = Vec::from_iter([literal, decoded, binary].into_iter().flatten());
        // With `requests`, the operator asks for one hash, which a listed text must not replace.
        let shown = match self.limit_override {
            Some(LimitOverride {
                requests: Some(_), ..
            }) => None,
            _ => find(listed.keys(admin, &limit), &text),
        };
        let is_listed = shown.is_some();
        let counted = candidates
            .iter()
            .copied()
            .find(|keys| is_counted(admin, &limit, keys.key));
        let (text, keys) = match (shown, id_in(&text)) {
            // A client cannot pass for another by ending its value with the other's id.
            (_, Some(_)) if counted.is_some() && may_be_literal(&text) => {
                (text_of(admin, &limit, &entries), counted?)
            }
            // The key is listed. A reading that hashes to it also supplies the other hash.
            (Some(known), _) => {
                // Under a calendar, the listed key can be that of a period which has just ended.
                let customer = limit.customer(known.key);
                let mut candidates = candidates.into_iter();
                let keys = candidates.find(|keys| limit.customer(keys.key) == customer);
                let by_id = || Keys::of_id(limit.running_key(admin, known.key, &[]));
                (known.text, keys.unwrap_or_else(by_id))
            }
            // An id alone does not say which rule it belongs to, unless that rule has counted it.
            (None, Some((text, key))) => {
                if !is_only && table.read(at, key, admin.now()).used == 0 {
                    return None;
                }
                (text, Keys::of_id(limit.running_key(admin, key, &[])))
            }
            (None, None) => (text_of(admin, &limit, &entries), counted.or(decoded)?),
        };
        Some(Counter {
            limit,
            table: (table, at),
            hasher,
            in_driver,
            key: keys.key,
            other: keys.other,
            entries,
            text,
            is_listed,
        })
    }

    /// The counter of a request whose attributes are the target's entries.
    fn literal_counter<'i>(&self, admin: &'i dyn Admin, limit: Limit<'i>) -> Option<Counter<'i>> {
        let table = limit.state.table?;
        let (hasher, in_driver) = admin.locate(limit.index)?;
        let entries = as_requested(admin.rules(), &limit, &self.entries)?;
        let mut keys = self.keys(admin, &limit, &hasher, &entries)?;
        if limit.has_calendar() {
            keys = Keys::of_id(limit.running_key(admin, keys.key, &borrowed(&self.entries)));
        }
        Some(Counter {
            text: text_of(admin, &limit, &entries),
            limit,
            table,
            hasher,
            in_driver,
            key: keys.key,
            other: keys.other,
            entries: self.entries.clone(),
            is_listed: false,
        })
    }

    /// Chooses among the spellings of the entries, such as an IPv6 address or its /64. It returns a
    /// spelling that the rule has counted, or else the one that a request would normally have.
    fn counted_spelling(
        &self,
        admin: &dyn Admin,
        limit: &Limit<'_>,
        hasher: &KeyHasher,
        entries: Descriptor,
    ) -> Descriptor {
        let usual = spelling::usual(admin, limit, &entries);
        let respelt = IPV6_PREFIXES.map(|length| respelt_ipv6(&usual, length));
        for spelling in std::iter::once(&entries).chain(&respelt) {
            let keys = self.keys(admin, limit, hasher, spelling);
            if keys.is_some_and(|keys| is_counted(admin, limit, keys.key)) {
                return spelling.clone();
            }
        }
        // A listener for both families sees `::ffff:10.0.0.1`. That form is meant only if the plain
        // form has not been counted.
        let mapped = mapped_ipv4(&usual);
        let keys = self.keys(admin, limit, hasher, &decoded(admin, limit, &mapped));
        if keys.is_some_and(|keys| is_counted(admin, limit, keys.key)) {
            let plain = self.keys(admin, limit, hasher, &decoded(admin, limit, &usual));
            if !plain.is_some_and(|keys| is_counted(admin, limit, keys.key)) {
                return mapped;
            }
        }
        // This is the usual spelling: the first prefix is /128, which keeps IPv6 addresses whole.
        let [addresses, ..] = respelt;
        addresses
    }

    /// The key under which a rule counts `entries`.
    fn keys(
        &self,
        admin: &dyn Admin,
        limit: &Limit<'_>,
        hasher: &KeyHasher,
        entries: &Descriptor,
    ) -> Option<Keys> {
        if let Some(LimitOverride { unit, requests }) = self.limit_override {
            let call = Override {
                unit,
                limit: requests,
                domain: self.domain?.as_bytes(),
                entries: &borrowed(entries),
            };
            let (table, at) = limit.state.table?;
            let (key, other) = call.keys(hasher, table, at, admin.now());
            return Some(Keys { key, other });
        }
        let rules = admin.rules();
        let index = RuleIdx::try_from(limit.index).ok()?;
        let given = borrowed(entries);
        let entries = counted_by(rules, index, entries)?;
        let entries = borrowed(&entries);
        let generation = limit.state.generation;
        let key = rules.key(hasher, index, &entries, generation)?;
        if limit.has_calendar() {
            return Some(Keys::of_id(limit.running_key(admin, key, &given)));
        }
        let former = rules.former_key(hasher, index, &entries, generation);
        let (Some(former), Some((table, at))) = (former, limit.state.table) else {
            return Some(Keys::of_id(key));
        };
        let stored = Stored {
            rules,
            rule: index,
            generation,
            table,
            index: at,
        };
        let kept = stored.kept_key(key, &|| Some(former), || admin.now());
        Some(if kept.is_some() {
            Keys {
                key: former,
                other: key,
            }
        } else {
            Keys::of_id(key)
        })
    }
}

fn is_limiter(rules: &RuleTable, name: &str) -> bool {
    rules.rules().iter().any(|rule| rule.limiter == name)
}

/// The name to put into a command about this rule. A command prefers a limiter to a rule of the
/// same name, so in that case the rule's own limiter is named.
pub(crate) fn command_name<'a>(rules: &RuleTable, limit: &'a Limit<'_>) -> &'a str {
    match limit.rule {
        Some(rule) if is_limiter(rules, &limit.name) => masked_limiter(rule),
        _ => &limit.name,
    }
}

/// Says how a key of this rule is written.
fn key_hint(rule: &Rule) -> String {
    if rule.descriptors.is_empty() {
        return format!("{} has one counter for all requests", rule.name);
    }
    let parts = rule.descriptors.iter();
    let entries = parts.map(|part| format!("{}=VALUE", part.key.escape_ascii()));
    format!(
        "a key of {} is {}",
        rule.name,
        Vec::from_iter(entries).join(",")
    )
}

/// Turns values as the `/keys` page shows them, with escapes, into the bytes that the rule counts.
pub(crate) fn decoded(admin: &dyn Admin, limit: &Limit<'_>, entries: &Descriptor) -> Descriptor {
    entries
        .iter()
        .map(|(name, value)| (name.clone(), admin.decode(limit.index, name, value)))
        .collect()
}

/// A text by which any member's commands find a key: its own, with its id if that is needed.
pub(crate) fn reference(admin: &dyn Admin, limit: &Limit<'_>, known: &Known) -> String {
    let target = Target::of_text(known.text.as_bytes());
    let (entries, _) = target.entries_for(limit.rule);
    let entries = decoded(admin, limit, &entries);
    let hasher = admin.locate(limit.index).map(|(hasher, _)| hasher);
    match hasher.and_then(|hasher| target.keys(admin, limit, &hasher, &entries)) {
        Some(keys) if limit.customer(keys.key) == limit.customer(known.key) => known.text.clone(),
        _ => known.text_with_id(),
    }
}

/// The text under which this member would list the key of these entries.
fn text_of(admin: &dyn Admin, limit: &Limit<'_>, entries: &Descriptor) -> String {
    let index = RuleIdx::try_from(limit.index).ok();
    let own = index.and_then(|index| counted_by(admin.rules(), index, entries));
    let entries = borrowed(own.as_ref().unwrap_or(entries)).into_iter();
    let (text, _) = match admin.samples() {
        Some(samples) => samples.formatter.entries(entries),
        None => Formatter::new(true).entries(entries),
    };
    generalised(limit.rule, text.to_string())
}

/// The entries of a rule's key. `given` may name the attributes that those are derived from.
///
/// `None` if the rule has no key for those entries, or if an entry has no name.
pub(crate) fn counted_by(
    rules: &RuleTable,
    index: RuleIdx,
    given: &Descriptor,
) -> Option<Descriptor> {
    if given.iter().any(|(name, _)| name.is_empty()) {
        return None;
    }
    let rule = rules.rule(index)?;
    if rule.matching != Matching::Request {
        // Such a rule counts the entries as they are, so they only have to fit its patterns.
        // Precedence among rules is ignored, because an nginx location can name any rule.
        let mut parts = rule.descriptors.iter();
        let fits = parts.all(|p| given.iter().any(|(k, v)| *k == p.key && p.value.matches(v)));
        return (fits && given.len() == rule.descriptors.len()).then(|| given.clone());
    }
    let given: Descriptor = given
        .iter()
        .map(|(name, value)| {
            (
                source_name(rules.scope(rule), name, value).to_vec(),
                value.clone(),
            )
        })
        .collect();
    // If every part of the key is given with a value that is counted as it is, nothing has to be
    // derived. Otherwise the key is computed below, as for a request with these attributes.
    let named: Option<Descriptor> =
        rule.descriptors
            .iter()
            .map(|part| {
                let (name, value) = given.iter().find(|(name, _)| *name == part.key)?;
                // A fallback replaces a value that is empty, or is not among the known values.
                let falls_back = part.fallback.as_ref().is_some_and(|fallback| {
                    value.is_empty() || fallback.known_or_own(value) != value
                });
                // All values of a shared part have one counter, so a value outside its pattern must
                // not be passed through, or it would hash to that counter too.
                let is_foreign = is_shared(part) && !part.value.matches(value);
                (!falls_back && !is_foreign).then(|| (name.clone(), value.clone()))
            })
            .collect();
    named.or_else(|| key_of_request(rules, index, &given))
}

/// The entries that a request with these attributes is counted by. A rule with `match: request`
/// does not take each value as it is: it counts a path in its normal form.
fn as_requested(rules: &RuleTable, limit: &Limit<'_>, given: &Descriptor) -> Option<Descriptor> {
    match limit.rule {
        Some(rule) if rule.matching == Matching::Request => {
            key_of_request(rules, limit.index.try_into().ok()?, given)
        }
        _ => Some(given.clone()),
    }
}

fn key_of_request(rules: &RuleTable, index: RuleIdx, given: &Descriptor) -> Option<Descriptor> {
    with_given(rules, &borrowed(given), |values| {
        let entries = rules.counted_by(index, values)?;
        let owned = entries.iter().map(|(k, v)| (k.to_vec(), v.to_vec()));
        Some(owned.collect())
    })
}

/// The attribute that a value is given for. A client's IPv6 address is counted by its network, so a
/// whole address is passed on as the address of the connection's peer. The policy then derives the
/// network from it, as it does for a request.
fn source_name<'a>(scope: Scope<'a>, name: &'a [u8], value: &[u8]) -> &'a [u8] {
    let attribute = scope.named(name);
    let is_ipv6_address = value.contains(&b':') && !value.contains(&b'/');
    match attribute.map(|attribute| &attribute.derivation) {
        Some(Derivation::ClientAddress { peer, .. }) if is_ipv6_address => peer.as_bytes(),
        _ => name,
    }
}

/// A key's denials and bans, real ones and those of dry runs.
pub(crate) fn denials<'l>(limit: &'l Limit<'_>, key: Key) -> impl Iterator<Item = Entry> + 'l {
    let scopes = limit.scope().variants().into_iter();
    scopes.filter_map(move |scope| limit.denied_keys()?.get((scope, key)))
}

/// Whether a key has an active ban or exemption of this kind.
pub(crate) fn has_manual(limit: &Limit<'_>, kind: Kind, key: Key, now_ms: u64) -> bool {
    limit.denied_keys().is_some_and(|keys| {
        keys.manual_term(kind, limit.customer(key), now_ms)
            .is_some()
    })
}

/// Whether a key is banned, by hand or by its rule.
pub(crate) fn is_banned(limit: &Limit<'_>, key: Key, now_ms: u64) -> bool {
    has_manual(limit, Kind::Ban, key, now_ms)
        || denials(limit, key).any(|entry| entry.banned_for_ms(now_ms).is_some())
}

/// Whether a key has hits, slots, recent denials or a ban.
pub(crate) fn is_counted(admin: &dyn Admin, limit: &Limit<'_>, key: Key) -> bool {
    let table = limit.state.table;
    let now = admin.now();
    table.is_some_and(|(table, at)| {
        let mut rows = table.keys_of(at, key, now).into_iter();
        rows.any(|row| table.read(at, row, now).used > 0)
    }) || admin.slots().is_some_and(|slots| slots.of_key(key) > 0)
        || denials(limit, key).any(|entry| entry.is_listed(now.as_millis()))
        || has_manual(limit, Kind::Ban, key, now.as_millis())
}

/// Whether a text has the `***` that stands for a credential.
pub(crate) fn is_masked(text: &[u8]) -> bool {
    text.windows(MASK.len()).any(|part| part == MASK.as_bytes())
}

/// What a member knows of the id that ends a text.
pub(crate) struct Identified {
    pub(crate) key: Key,
    /// The indices of the rules that list it.
    pub(crate) rules: Vec<usize>,
    /// The key as it is stored, if the text is masked and the stored one is not cut short.
    pub(crate) whole: Option<Vec<u8>>,
}

/// `None` if the text has no id, or no rule lists it.
pub(crate) fn identify(admin: &dyn Admin, listed: &Listed, text: &[u8]) -> Option<Identified> {
    let (_, key) = id_in(text)?;
    let mut rules = Vec::new();
    let mut whole = None;
    for limit in Limit::all(admin) {
        let all = listed.keys(admin, &limit);
        let Some(known) = all.iter().find(|known| known.key == key) else {
            continue;
        };
        rules.push(limit.index);
        if is_masked(text) {
            // `reference` appends the id unless the stored text alone hashes to the key.
            let stored = Known::new(key, known.stored_text().to_owned(), 0);
            let stored = reference(admin, &limit, &stored).into_bytes();
            if id_in(&stored).is_none() {
                whole = Some(stored);
            }
        }
    }
    if rules.is_empty() {
        return None;
    }
    Some(Identified { key, rules, whole })
}

/// The text by which to look a key up in every rule: for a masked key, its whole text if that is
/// known and the reader has the token.
pub(crate) fn sought(admin: &dyn Admin, listed: &Listed, reader: Reader, text: &[u8]) -> Vec<u8> {
    if reader == Reader::Anonymous || !is_masked(text) {
        return text.to_vec();
    }
    let whole = identify(admin, listed, text).and_then(|found| found.whole);
    whole.unwrap_or_else(|| text.to_vec())
}
