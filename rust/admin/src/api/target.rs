//! Finds the counters that a command means by a limiter and a key's entries.

use gabion_observe::masking::masked_limiter;
use gabion_observe::overrides::Override;
use gabion_observe::sampling::text::Formatter;
use gabion_rule::attributes::Derivation;
use gabion_rule::attributes::given::{Scope, with_given};
use gabion_rule::manual::Kind;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, KeyHasher, Matching, OverrideUnit, Rule, RuleIdx, RuleTable, ValuePattern};
use gabion_table::denied::Entry;
use gabion_table::{Mem, Table};

use super::addresses::{IPV6_PREFIXES, mapped_ipv4, respelt_ipv6, with_binary_addresses};
use super::error::ErrorCode;
use super::known::{Known, Listed, find, id_in, may_be_literal};
use super::query::{Descriptor, Query, parse_descriptor, parse_entry};
use super::shared_key::{generalised, is_shared};
use super::unmask::{identify, is_masked};
use super::{Admin, Response, spelling};
use crate::instance::{Limit, override_name};

/// The counters that a request selects.
pub(super) struct Target<'a> {
    pub(super) limiter: &'a str,
    pub(super) domain: Option<&'a str>,
    /// An entry with an empty name is a bare value, and the only one.
    pub(super) entries: Descriptor,
    limit_override: Option<LimitOverride>,
}

#[derive(Clone, Copy)]
struct LimitOverride {
    unit: OverrideUnit,
    /// The limit that release 0.2 would count it under.
    requests: Option<u32>,
}

/// The key of a counter.
#[derive(Clone, Copy)]
struct Keys {
    key: Key,
    /// The same as an earlier release computes it.
    legacy: Key,
}

impl Keys {
    /// Those of a counter whose text is not known.
    fn of_id(key: Key) -> Self {
        Self { key, legacy: key }
    }
}

/// One rule's counter of the target's key.
pub(super) struct Counter<'a, M: Mem> {
    pub(super) limit: Limit<'a, M>,
    pub(super) table: (&'a Table<M>, RuleIdx),
    pub(super) hasher: KeyHasher,
    /// The rule's index in the driver.
    pub(super) in_driver: RuleIdx,
    pub(super) key: Key,
    /// The same as an earlier release computes it.
    pub(super) legacy: Key,
    /// The target's entries, each with its name.
    pub(super) entries: Descriptor,
    /// The key as this member shows it.
    pub(super) text: String,
    /// Whether it is among the busiest, denied, banned or exempt keys.
    pub(super) is_listed: bool,
}

/// `KEY=VALUE`, or a bare value. That may end in the padding of Base64.
fn entry_of(text: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let named = parse_entry(text).filter(|(_, value)| !value.iter().all(|byte| *byte == b'='));
    named.unwrap_or_else(|| (Vec::new(), text.to_vec()))
}

pub(super) fn borrowed(entries: &Descriptor) -> Vec<(&[u8], &[u8])> {
    entries.iter().map(|(k, v)| (&**k, &**v)).collect()
}

impl<'a> Target<'a> {
    pub(super) fn parse(query: &'a Query, overrides: &[OverrideUnit]) -> Result<Self, Response> {
        let limiter = query.one("limiter")?;
        let domain = query.one("domain")?;
        let limiter = limiter.or(query.one("rule")?);
        let limiter = limiter.ok_or_else(|| query.error("which limiter?"))?;
        let entries: Descriptor = match Vec::from_iter(query.all("entry"))[..] {
            [only @ [_, ..]] => vec![entry_of(only)],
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
            (Some(unit), requests) if domain.is_some() && !entries.is_empty() => {
                Some(LimitOverride { unit, requests })
            }
            (Some(_), None) if !entries.is_empty() => None, // a key as it is shown
            // Their keys have no reset generation.
            (Some(_), _) => return Err(query.error("limit overrides can only be reset one by one")),
        };
        Ok(Self {
            limiter,
            domain,
            entries,
            limit_override,
        })
    }

    /// A key as it is shown or typed, under any rule.
    pub(super) fn of_text(text: &[u8]) -> Self {
        Self {
            entries: vec![entry_of(text)],
            ..Self::of_value(text)
        }
    }

    /// The same for a bare value, which may hold a `=`.
    pub(super) fn of_value(value: &[u8]) -> Self {
        Self {
            limiter: "",
            domain: None,
            entries: vec![(Vec::new(), value.to_vec())],
            limit_override: None,
        }
    }

    /// Whether its key ends in an id.
    pub(super) fn has_id(&self) -> bool {
        let (_, text) = self.entries_for(None);
        id_in(&text).is_some()
    }

    /// Selects by limiter or, if there is none of that name, by the rule name that logs show.
    fn limits<'i, A: Admin>(&self, admin: &'i A) -> Vec<Limit<'i, A::Mem>> {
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
    pub(super) fn logged_limiter<'s>(&'s self, admin: &'s impl Admin) -> &'s str {
        let mut rules = admin.rules().rules().iter();
        let rule = rules.find(|rule| rule.limiter == self.limiter);
        rule.map_or(self.limiter, masked_limiter)
    }

    /// # Errors
    /// No rule counts such a key, or it is masked and cannot be found.
    pub(super) fn counters<'i, A: Admin>(
        &self,
        admin: &'i A,
        listed: &Listed,
    ) -> Result<Vec<Counter<'i, A::Mem>>, Response> {
        let (_, text) = self.entries_for(None);
        let found = identify(admin, listed, &text);
        if let Some(whole) = found.as_ref().and_then(|found| found.whole.as_ref()) {
            let entries = vec![entry_of(whole)];
            return Target { entries, ..*self }.counters_as_written(admin, listed);
        }
        let mut all = self.counters_as_written(admin, listed)?;
        if let Some(found) = found {
            all.retain(|own| own.key != found.key || found.rules.contains(&own.limit.index));
        } else if is_masked(&text) && id_in(&text).is_none() {
            // A client can send stars of its own.
            all.retain(|own| own.is_listed || is_counted(admin, &own.limit, own.key));
        }
        if all.is_empty() {
            let error = "this mask or id does not identify a counter of that limiter; write the \
                         whole key, or copy it with its #ID from that limiter's list";
            return Err(Response::coded(404, ErrorCode::UnknownKey, error));
        }
        Ok(all)
    }

    fn counters_as_written<'i, A: Admin>(
        &self,
        admin: &'i A,
        listed: &Listed,
    ) -> Result<Vec<Counter<'i, A::Mem>>, Response> {
        let limits = self.limits(admin);
        let rules = Vec::from_iter(limits.iter().filter_map(|limit| limit.rule));
        for part in rules.iter().flat_map(|rule| &rule.descriptors) {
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

    /// The entries as a rule's key has them, and their text.
    fn entries_for(&self, rule: Option<&Rule>) -> (Descriptor, Vec<u8>) {
        let parts = rule.map_or(&[][..], |rule| &rule.descriptors);
        let varying = parts
            .iter()
            .filter(|part| !matches!(part.value, ValuePattern::Exact(_)));
        let entries = match &self.entries[..] {
            [(name, value)] if name.is_empty() && parts.len() == 1 => {
                // `KEY=` has been taken for Base64.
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

    /// A value may be shown by the `keys` page, literal, encoded as that page would show it, or a
    /// binary address. An id that nothing is known of is accepted if this `is_only` rule named.
    pub(super) fn counter<'i, A: Admin>(
        &self,
        admin: &'i A,
        listed: &Listed,
        limit: Limit<'i, A::Mem>,
        is_only: bool,
    ) -> Option<Counter<'i, A::Mem>> {
        let (table, at) = limit.state.table?;
        let (hasher, in_driver) = admin.locate(limit.index)?;
        let (entries, text) = self.entries_for(limit.rule);
        let entries = self.counted_spelling(admin, &limit, &hasher, entries);
        let literal = self.keys(admin, &limit, &hasher, &entries);
        let decoded = self.keys(admin, &limit, &hasher, &decoded(admin, &limit, &entries));
        let binary = self.keys(admin, &limit, &hasher, &with_binary_addresses(&entries));
        let candidates = Vec::from_iter([literal, decoded, binary].into_iter().flatten());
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
            (Some(known), _) => {
                let keys = candidates.into_iter().find(|keys| keys.key == known.key);
                (known.text, keys.unwrap_or(Keys::of_id(known.key)))
            }
            (None, Some((text, key))) => {
                if !is_only && table.read(at, key, admin.now_ns()).used == 0 {
                    return None;
                }
                (text, Keys::of_id(key))
            }
            (None, None) => (text_of(admin, &limit, &entries), counted.or(decoded)?),
        };
        Some(Counter {
            limit,
            table: (table, at),
            hasher,
            in_driver,
            key: keys.key,
            legacy: keys.legacy,
            entries,
            text,
            is_listed,
        })
    }

    /// The entries as the rule has counted them, or else as a request would have them.
    fn counted_spelling<A: Admin>(
        &self,
        admin: &A,
        limit: &Limit<'_, A::Mem>,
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
        let mapped = mapped_ipv4(&usual);
        let keys = self.keys(admin, limit, hasher, &decoded(admin, limit, &mapped));
        if keys.is_some_and(|keys| is_counted(admin, limit, keys.key)) {
            let plain = self.keys(admin, limit, hasher, &decoded(admin, limit, &usual));
            if !plain.is_some_and(|keys| is_counted(admin, limit, keys.key)) {
                return mapped;
            }
        }
        let [addresses, ..] = respelt;
        addresses
    }

    /// The key under which a rule counts `entries`.
    fn keys<A: Admin>(
        &self,
        admin: &A,
        limit: &Limit<'_, A::Mem>,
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
            let (key, legacy) = call.keys(hasher, limit.state.table?, admin.now_ns());
            return Some(Keys { key, legacy });
        }
        let rules = admin.rules();
        let index = RuleIdx::try_from(limit.index).ok()?;
        let entries = counted_by(rules, index, entries)?;
        let entries = borrowed(&entries);
        let generation = limit.state.generation;
        Some(Keys {
            key: rules.key(hasher, index, &entries, generation)?,
            legacy: rules.legacy_key(hasher, index, &entries, generation)?,
        })
    }
}

fn is_limiter(rules: &RuleTable, name: &str) -> bool {
    rules.rules().iter().any(|rule| rule.limiter == name)
}

/// The name by which a command finds a rule. It takes a name for a limiter's before a rule's.
pub(super) fn command_name<'a>(rules: &RuleTable, limit: &'a Limit<'_, impl Mem>) -> &'a str {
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

/// The entries with the bytes that the rule counts for values as `keys` shows them.
pub(super) fn decoded<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    entries: &Descriptor,
) -> Descriptor {
    entries
        .iter()
        .map(|(name, value)| (name.clone(), admin.decode(limit.index, name, value)))
        .collect()
}

/// A text by which any member's commands find a key: its own, with its id if that is needed.
pub(super) fn reference<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, known: &Known) -> String {
    let target = Target::of_text(known.text.as_bytes());
    let (entries, _) = target.entries_for(limit.rule);
    let entries = decoded(admin, limit, &entries);
    let hasher = admin.locate(limit.index).map(|(hasher, _)| hasher);
    match hasher.and_then(|hasher| target.keys(admin, limit, &hasher, &entries)) {
        Some(keys) if keys.key == known.key => known.text.clone(),
        _ => known.text_with_id(),
    }
}

fn text_of<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, entries: &Descriptor) -> String {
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
pub(super) fn counted_by(
    rules: &RuleTable,
    index: RuleIdx,
    given: &Descriptor,
) -> Option<Descriptor> {
    if given.iter().any(|(name, _)| name.is_empty()) {
        return None;
    }
    let rule = rules.rule(index)?;
    if rule.matching != Matching::Request {
        // Another rule may take precedence in matching; an nginx location can still name this one.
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
    let named: Option<Descriptor> =
        rule.descriptors
            .iter()
            .map(|part| {
                let (name, value) = given.iter().find(|(name, _)| *name == part.key)?;
                let falls_back = part.fallback.as_ref().is_some_and(|fallback| {
                    value.is_empty() || fallback.known_or_own(value) != value
                });
                // Any value would lead to a shared counter.
                let is_foreign = is_shared(part) && !part.value.matches(value);
                (!falls_back && !is_foreign).then(|| (name.clone(), value.clone()))
            })
            .collect();
    if named.is_some() {
        return named;
    }
    with_given(rules, &borrowed(&given), |values| {
        let entries = rules.counted_by(index, values)?;
        let owned = entries.iter().map(|(k, v)| (k.to_vec(), v.to_vec()));
        Some(owned.collect())
    })
}

/// The attribute that a value is given for. A client's IPv6 address is counted by its network, so
/// it stands for the peer's address, from which that is derived.
fn source_name<'a>(scope: Scope<'a>, name: &'a [u8], value: &[u8]) -> &'a [u8] {
    let attribute = scope.named(name);
    let is_ipv6_address = value.contains(&b':') && !value.contains(&b'/');
    match attribute.map(|attribute| &attribute.derivation) {
        Some(Derivation::ClientAddress { peer, .. }) if is_ipv6_address => peer.as_bytes(),
        _ => name,
    }
}

/// A key's denials and bans, real ones and those of dry runs.
pub(super) fn denials<'l>(
    limit: &'l Limit<'_, impl Mem>,
    key: Key,
) -> impl Iterator<Item = Entry> + 'l {
    let scopes = limit.scope().variants().into_iter();
    scopes.filter_map(move |scope| limit.denied_keys()?.get((scope, key)))
}

/// Whether a key has an active ban or exemption of this kind.
pub(super) fn has_manual(limit: &Limit<'_, impl Mem>, kind: Kind, key: Key, now_ms: u64) -> bool {
    limit
        .denied_keys()
        .is_some_and(|keys| keys.manual_term(kind, key, now_ms).is_some())
}

/// Whether a key is banned, by hand or by its rule.
pub(super) fn is_banned(limit: &Limit<'_, impl Mem>, key: Key, now_ms: u64) -> bool {
    has_manual(limit, Kind::Ban, key, now_ms)
        || denials(limit, key).any(|entry| entry.banned_for_ms(now_ms).is_some())
}

/// Whether a key has hits, slots, recent denials or a ban.
pub(super) fn is_counted<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, key: Key) -> bool {
    let table = limit.state.table;
    let now_ns = admin.now_ns();
    table.is_some_and(|(table, at)| {
        let mut rows = table.keys_of(at, key, now_ns).into_iter();
        rows.any(|row| table.read(at, row, now_ns).used > 0)
    }) || admin.slots().is_some_and(|slots| slots.of_key(key) > 0)
        || denials(limit, key).any(|entry| entry.is_listed(now_ns / 1_000_000))
        || has_manual(limit, Kind::Ban, key, now_ns / 1_000_000)
}
