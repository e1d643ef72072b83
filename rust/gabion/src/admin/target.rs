//! Finds the counters that a command means by a limiter and a key's entries.

use std::net::{IpAddr, Ipv6Addr};

use gabion_rule::attributes::Derivation;
use gabion_rule::internal::attributes::with_given;
use gabion_rule::internal::manual::Kind;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, KeyHasher, Matching, OverrideUnit, Rule, RuleIdx, RuleTable, ValuePattern};
use gabion_table::denied::Entry;
use gabion_table::{Mem, Table};

use super::known::{find, id_in, may_be_literal, Known, Listed};
use super::query::{parse_descriptor, parse_entry, Descriptor, Query};
use super::unmask::{identify, is_masked};
use super::{Admin, Response};
use crate::instance::{override_name, Limit};
use crate::internal::overrides::Override;
use crate::sampling::text::Formatter;

/// The counters that a request selects.
pub(super) struct Target<'a> {
    pub(super) limiter: &'a str,
    pub(super) domain: Option<&'a str>,
    /// An entry with an empty name is a bare value, and the only one.
    pub(super) entries: Descriptor,
    /// The unit of an override, and the limit that release 0.2 would count it under.
    limit_override: Option<(OverrideUnit, Option<u32>)>,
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
                return Err(Response::error(404, error));
            }
            (Some(unit), limit) if domain.is_some() && !entries.is_empty() => Some((unit, limit)),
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

    /// Selects by limiter or, if there is none of that name, by the rule name that logs show.
    fn selector(&self, rules: &RuleTable) -> impl Fn(&str, Option<&Rule>) -> bool + '_ {
        let is_limiter = rules.rules().iter().any(|r| r.limiter == self.limiter);
        move |name, rule| {
            let name = rule.filter(|_| is_limiter).map_or(name, |r| &r.limiter);
            name == self.limiter && rule.zip(self.domain).is_none_or(|(r, d)| r.domain == d)
        }
    }

    /// # Errors
    /// No rule counts such a key, or it is masked and cannot be found.
    pub(super) fn counters<'i, A: Admin>(
        &self,
        admin: &'i A,
        listed: &Listed,
    ) -> Result<Vec<Counter<'i, A::Mem>>, Response> {
        let (_, text) = self.entries_for(None);
        let found = identify(admin, &text);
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
            return Err(Response::error(404, error));
        }
        Ok(all)
    }

    fn counters_as_written<'i, A: Admin>(
        &self,
        admin: &'i A,
        listed: &Listed,
    ) -> Result<Vec<Counter<'i, A::Mem>>, Response> {
        let is_named = self.selector(admin.rules());
        let limits = Vec::from_iter(Limit::all(admin).filter(|l| is_named(&l.name, l.rule)));
        let hint = limits.iter().find_map(|limit| limit.rule).map(|rule| {
            let keys = rule.descriptors.iter().map(|part| part.key.escape_ascii());
            let keys = Vec::from_iter(keys.map(|key| format!("{key}=VALUE"))).join(",");
            match keys.is_empty() {
                true => format!("{} has one counter for all requests", rule.name),
                false => format!("a key of {} is {keys}", rule.name),
            }
        });
        let parts = limits.iter().filter_map(|limit| limit.rule);
        let mut names = parts
            .flat_map(|rule| &rule.descriptors)
            .map(|part| &part.key);
        if let Some(name) = names.find(|name| self.entries == [(Vec::new(), name.to_vec())]) {
            let name = name.escape_ascii();
            let error = format!("the entry {name} has no `=`; write {name}=VALUE");
            return Err(Response::error(400, error));
        }
        let is_only = limits.len() == 1;
        let counter = |limit| self.counter(admin, listed, limit, is_only);
        let all = Vec::from_iter(limits.into_iter().filter_map(counter));
        let names = admin.rules().rules().iter().map(|rule| &*rule.name);
        let near = nearest(self.limiter, names).filter(|near| *near != self.limiter);
        let hint = hint.or(near.map(|near| format!("did you mean {near}?")));
        let hint = hint.unwrap_or("GET /rules lists limiters and what their rules match".into());
        let error = format!("no rule of that limiter and domain counts such a descriptor; {hint}");
        (!all.is_empty())
            .then_some(all)
            .ok_or(Response::error(404, error))
    }

    /// The entries as a rule's key has them, and their text.
    fn entries_for(&self, rule: Option<&Rule>) -> (Descriptor, Vec<u8>) {
        let parts = rule.map_or(&[][..], |rule| &rule.descriptors);
        let is_open = |value: &ValuePattern| !matches!(value, ValuePattern::Exact(_));
        let entries = match &self.entries[..] {
            [(name, value)] if name.is_empty() && parts.len() == 1 => {
                vec![(parts[0].key.clone(), value.clone())]
            }
            [(name, value)]
                if name.is_empty() && parts.iter().filter(|p| is_open(&p.value)).count() == 1 =>
            {
                let entries = parts.iter().map(|part| match &part.value {
                    ValuePattern::Exact(own) => (part.key.clone(), own.clone()),
                    _ => (part.key.clone(), value.clone()),
                });
                entries.collect()
            }
            entries => entries.to_vec(),
        };
        let text =
            Vec::from_iter(entries.iter().map(|(k, v)| [&**k, &**v].join(&b'='))).join(&b',');
        // Logs join a key's entries with commas.
        let is_joined = entries.len() == 1 && parts.len() > 1;
        let joined = is_joined.then(|| parse_descriptor(&text).ok()).flatten();
        (joined.unwrap_or(entries), text)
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
        let (table, (hasher, in_driver)) = limit.state.table.zip(admin.locate(limit.index))?;
        let (mut entries, text) = self.entries_for(limit.rule);
        let is_spelling = |entries: &Descriptor| {
            let keys = self.keys(admin, (&limit, &hasher), entries);
            keys.is_some_and(|(key, _)| is_counted(admin, &limit, key))
        };
        if !is_spelling(&entries) {
            let spellings = IPV6_PREFIXES.map(|length| respelt_ipv6(&entries, length));
            let counted = spellings.iter().find(|entries| is_spelling(entries));
            entries.clone_from(counted.unwrap_or(&spellings[0]));
        }
        let keys_of = |decode: &Decode<'_>| {
            let entries = entries.iter().map(|(k, v)| (k.clone(), decode(k, v)));
            self.keys(admin, (&limit, &hasher), &entries.collect())
        };
        let decoded = keys_of(&|key, value| admin.decode(limit.index, key, value));
        let binary = keys_of(&|_, value| match String::from_utf8_lossy(value).parse() {
            Ok(IpAddr::V4(address)) => address.octets().into(),
            Ok(IpAddr::V6(address)) => address.octets().into(),
            Err(_) => value.into(),
        });
        let literal = keys_of(&|_, value| value.into());
        let mut all = [literal, decoded, binary].into_iter().flatten();
        let is_exact = self
            .limit_override
            .is_some_and(|(_, limit)| limit.is_some());
        let shown = (!is_exact).then(|| find(listed.keys(admin, &limit), &text));
        let shown = shown.flatten();
        let is_listed = shown.is_some();
        let counted = all.clone().find(|(key, _)| is_counted(admin, &limit, *key));
        let (text, (key, legacy)) = match (shown, id_in(&text)) {
            // A client cannot pass for another by ending its value with the other's id.
            (_, Some(_)) if counted.is_some() && may_be_literal(&text) => {
                (text_of(admin, &limit, &entries), counted?)
            }
            (Some(known), _) => {
                let keys = all.find(|(own, _)| *own == known.key);
                (known.text, keys.unwrap_or((known.key, known.key)))
            }
            (None, Some((text, key))) => {
                let has_hits = table.0.read(table.1, key, admin.now_ns()).used > 0;
                (is_only || has_hits).then_some((text, (key, key)))?
            }
            (None, None) => (text_of(admin, &limit, &entries), counted.or(decoded)?),
        };
        Some(Counter {
            limit,
            table,
            hasher,
            in_driver,
            key,
            legacy,
            entries,
            text,
            is_listed,
        })
    }

    /// The key under which a rule counts `entries`, and the same as an earlier release computes it.
    fn keys<A: Admin>(
        &self,
        admin: &A,
        (limit, hasher): (&Limit<'_, A::Mem>, &KeyHasher),
        entries: &Descriptor,
    ) -> Option<(Key, Key)> {
        if let Some((unit, requests)) = self.limit_override {
            let call = Override {
                unit,
                limit: requests,
                domain: self.domain?.as_bytes(),
                entries: &borrowed(entries),
            };
            return Some(call.keys(hasher, limit.state.table?, admin.now_ns()));
        }
        let rules = admin.rules();
        let index = RuleIdx::try_from(limit.index).ok()?;
        let entries = counted_by(rules, index, entries)?;
        let entries = borrowed(&entries);
        let generation = limit.state.generation;
        let key = rules.key(hasher, index, &entries, generation)?;
        Some((key, rules.legacy_key(hasher, index, &entries, generation)?))
    }
}

/// A text by which any member's commands find a key: its own, with its id if that is needed.
pub(super) fn reference<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, known: &Known) -> String {
    let target = Target::of_text(known.text.as_bytes());
    let (entries, _) = target.entries_for(limit.rule);
    let decode = |(name, value): (Vec<u8>, Vec<u8>)| {
        let value = admin.decode(limit.index, &name, &value);
        (name, value)
    };
    let entries = entries.into_iter().map(decode).collect();
    let hasher = admin.locate(limit.index).map(|(hasher, _)| hasher);
    match hasher.and_then(|hasher| target.keys(admin, (limit, &hasher), &entries)) {
        Some((key, _)) if key == known.key => known.text.clone(),
        _ => known.text_with_id(),
    }
}

/// An IPv6 client is counted by its address, or by its network of one of these lengths.
const IPV6_PREFIXES: [u32; 4] = [128, 64, 56, 48];

/// Writes IPv6 addresses, or their networks, as proxies do: in lower case, and as short as can be.
fn respelt_ipv6(entries: &Descriptor, length: u32) -> Descriptor {
    let respell = |value: &[u8]| {
        let address: Ipv6Addr = str::from_utf8(value).ok()?.parse().ok()?;
        let network = Ipv6Addr::from_bits(address.to_bits() & u128::MAX << (128 - length));
        Some(match length {
            128 => address.to_string().into_bytes(),
            _ => format!("{network}/{length}").into_bytes(),
        })
    };
    let entry = |(name, value): &(Vec<u8>, Vec<u8>)| {
        (name.clone(), respell(value).unwrap_or(value.clone()))
    };
    entries.iter().map(entry).collect()
}

/// Turns an entry's name and value into the bytes that its rule counts.
type Decode<'d> = dyn Fn(&[u8], &[u8]) -> Vec<u8> + 'd;

fn text_of<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, entries: &Descriptor) -> String {
    let index = RuleIdx::try_from(limit.index).ok();
    let own = index.and_then(|index| counted_by(admin.rules(), index, entries));
    let entries = borrowed(own.as_ref().unwrap_or(entries)).into_iter();
    let (text, _) = match admin.samples() {
        Some(samples) => samples.formatter.entries(entries),
        None => Formatter::new(true).entries(entries),
    };
    text.to_string()
}

/// The entries of a rule's key. `given` may name the attributes that those are derived from.
pub(super) fn counted_by(
    rules: &RuleTable,
    index: RuleIdx,
    given: &Descriptor,
) -> Option<Descriptor> {
    let is_named = given.iter().all(|(name, _)| !name.is_empty());
    let rule = rules.rule(index).filter(|_| is_named)?;
    if rule.matching != Matching::Request {
        // Another rule may take precedence in matching; an nginx location can still name this one.
        let mut parts = rule.descriptors.iter();
        let fits = parts.all(|p| given.iter().any(|(k, v)| *k == p.key && p.value.matches(v)));
        return (fits && given.len() == rule.descriptors.len()).then(|| given.clone());
    }
    // A client's IPv6 address is counted by its network.
    let as_peer = |(name, value): &(Vec<u8>, Vec<u8>)| {
        let mut derived = rules.attributes().attributes().iter();
        let own = derived.find(|attribute| attribute.name.as_bytes() == name);
        match own.map(|attribute| &attribute.derivation) {
            Some(Derivation::ClientAddress { peer, .. })
                if value.contains(&b':') && !value.contains(&b'/') =>
            {
                (peer.clone().into_bytes(), value.clone())
            }
            _ => (name.clone(), value.clone()),
        }
    };
    let given: Descriptor = given.iter().map(as_peer).collect();
    let named = rule.descriptors.iter();
    let named = named.map(|part| given.iter().find(|(name, _)| *name == part.key).cloned());
    named.collect::<Option<_>>().or_else(|| {
        with_given(rules, &borrowed(&given), |values| {
            let entries = rules.counted_by(index, values)?;
            Some(
                entries
                    .iter()
                    .map(|(k, v)| (k.to_vec(), v.to_vec()))
                    .collect(),
            )
        })
    })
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
    (limit.denied_keys()).is_some_and(|keys| keys.manual_term(kind, key, now_ms).is_some())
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
    table.is_some_and(|(table, at)| table.read(at, key, now_ns).used > 0)
        || admin.slots().is_some_and(|slots| slots.of_key(key) > 0)
        || denials(limit, key).any(|entry| entry.is_listed(now_ns / 1_000_000))
        || has_manual(limit, Kind::Ban, key, now_ns / 1_000_000)
}
