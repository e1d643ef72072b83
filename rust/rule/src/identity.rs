//! Hashes a rule into the identity of its counters and the digest of its settings.
//!
//! The identity decides which counters a rule uses; the digest lets members detect that their
//! settings differ. Both hash a fixed encoding of the validated rule, so they are the same on every
//! member, in every version and for every file format. The digest does depend on the order of lists
//! such as `replaces` and `only_if`. The encoding changes only together with its version byte. A
//! rule's position in the file is never included.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher24};

use crate::attributes::{Attributes, Derivation, Glob};
use crate::condition::{Clause, Test};
use crate::dependencies;
use crate::network::Prefixes;
use crate::overdraft::Overdraft;
use crate::own_limits::is_scaled;
use crate::pace::Pace;
use crate::price;
use crate::rule::{Matching, Rule, ValuePattern};

/// Version of the encoding below. A change starts new counters everywhere.
// spec: rule-12
const ENCODING: u8 = 1;
/// Fixed keys: identities are compared between members, and configuration is trusted text.
const IDENTITY_KEY: &[u8; 16] = b"gabion identity1";
const OVERRIDE_KEY: &[u8; 16] = b"gabion override1";
const DIGEST_KEY: &[u8; 16] = b"gabion digest  1";
const FLAG_BY_KEY: &[u8; 16] = b"gabion flag by 1";

/// The tags of the optional parts of an identity, which `encode_identity` explains. Tags 1 to 4
/// name the algorithms.
const TAG_KEY_ORDER: u8 = 5;
const TAG_UNIT: u8 = 6;
const TAG_SCALED: u8 = 7;
const TAG_CALENDAR: u8 = 8;

/// The tags of a descriptor's value patterns. [`VALUE_SHARED`] is added to the tag of a wildcard
/// with `shared: true`, whose values all have one counter.
const VALUE_ANY: u8 = 0;
const VALUE_EXACT: u8 = 1;
const VALUE_PREFIX: u8 = 2;
const VALUE_SHARED: u8 = 3;

/// A 128-bit hash of what a rule counts, which selects its counters; see [`Rule::identity`]. It
/// leaves the limit out, so changing the limit keeps the counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CounterIdentity(pub [u8; 16]);

impl CounterIdentity {
    /// The 64-bit name used on the wire: the first eight bytes, little endian.
    pub fn short(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }
}

impl fmt::Display for CounterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for CounterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CounterIdentity({self})")
    }
}

/// A 64-bit digest of a rule's settings; see [`Rule::digest`]. Members gossip it to detect
/// differences.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LimitDigest(pub u64);

impl fmt::Display for LimitDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Hashes integers in little endian and prefixes texts with their length, so that the encoding is
/// unambiguous.
struct Encoder {
    hasher: SipHasher24,
}

impl Encoder {
    fn new(key: &[u8; 16]) -> Self {
        let hasher = SipHasher24::new_with_key(key);
        let mut encoder = Encoder { hasher };
        encoder.byte(ENCODING);
        encoder
    }

    fn byte(&mut self, value: u8) {
        self.hasher.write(&[value]);
    }

    fn number(&mut self, value: u64) {
        self.hasher.write(&value.to_le_bytes());
    }

    fn text(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.hasher.write(bytes);
    }

    /// Writes a name, the number of texts, and the texts.
    fn list(&mut self, name: &str, texts: &[Vec<u8>]) {
        self.text(name.as_bytes());
        self.number(texts.len() as u64);
        for text in texts {
            self.text(text);
        }
    }

    fn identity(&self) -> CounterIdentity {
        CounterIdentity(self.hasher.finish128().as_bytes())
    }

    /// The first 64 bits of the hash.
    fn finish(&self) -> u64 {
        self.hasher.finish128().h1
    }
}

impl Rule {
    /// The identity of the rule's counters. Rules with the same domain, limiter, descriptors,
    /// window, bucket and algorithm have the same identity on every member. For a token bucket, the
    /// epoch takes the place of window and bucket; for `match: path`, the order of the keys counts
    /// too.
    // spec: rule-11
    pub fn identity(&self) -> CounterIdentity {
        encode_identity(self, true).identity()
    }

    /// A digest of the identity and of most settings that affect verdicts, such as the limit, mode,
    /// pace and conditions. The digests of a table cover more; see `digests_of`.
    // spec: rule-13
    pub fn digest(&self) -> LimitDigest {
        digest_of(self)
    }
}

/// The identities of `rules`, with the epoch of token buckets left out so that they do not depend
/// on rate or burst.
///
/// Without the epoch, two buckets that differ only in their rates would have one identity, so such
/// rules also hash their names.
// spec: bkt-1
pub(crate) fn stable_identities(rules: &[Rule]) -> Vec<CounterIdentity> {
    let encoded: Vec<Encoder> = rules
        .iter()
        .map(|rule| encode_identity(rule, false))
        .collect();
    let mut uses = BTreeMap::<CounterIdentity, u32>::new();
    for out in &encoded {
        *uses.entry(out.identity()).or_default() += 1;
    }
    let mut identities = Vec::with_capacity(rules.len());
    for (mut out, rule) in encoded.into_iter().zip(rules) {
        if uses[&out.identity()] > 1 {
            out.text(rule.name.as_bytes());
        }
        identities.push(out.identity());
    }
    identities
}

/// Hashes what decides a rule's counters. The limit is left out, so changing it keeps the counts.
/// Optional parts write nothing when they are absent, which keeps the identities of earlier
/// releases.
///
/// Without `with_epoch`, a token bucket's replication interval is hashed as 0.
fn encode_identity(rule: &Rule, with_epoch: bool) -> Encoder {
    let mut out = Encoder::new(IDENTITY_KEY);
    out.text(rule.domain.as_bytes());
    out.text(rule.limiter.as_bytes());
    let sorted = rule.sorted_descriptors();
    out.number(sorted.len() as u64);
    for descriptor in sorted {
        out.text(&descriptor.key);
        let shared = if descriptor.shared { VALUE_SHARED } else { 0 };
        match &descriptor.value {
            ValuePattern::Prefix(prefix) if !prefix.is_empty() => {
                out.byte(VALUE_PREFIX + shared);
                out.text(prefix);
            }
            // An empty prefix matches every value, so it is encoded as `Any`.
            ValuePattern::Any | ValuePattern::Prefix(_) => out.byte(VALUE_ANY + shared),
            ValuePattern::Exact(value) => {
                out.byte(VALUE_EXACT);
                out.text(value);
            }
        }
    }
    let (tag, numbers) = rule.algorithm.identity_fields(with_epoch);
    out.byte(tag);
    for number in numbers {
        out.number(number);
    }
    encode_order(rule, &mut out);
    // The last three parts change what a stored count means. A limit beyond 32 bits is counted in
    // units of several hits. A *scaled* rule is a token bucket with `tiers` or `limit_from`, which
    // counts fractions of its burst instead of hits.
    let unit = rule.unit();
    if unit > 1 {
        out.byte(TAG_UNIT);
        out.number(unit.into());
    }
    if is_scaled(rule) {
        out.byte(TAG_SCALED);
    }
    if rule.calendar.is_some() {
        out.byte(TAG_CALENDAR);
    }
    out
}

/// The identity of the counters for limit overrides, in fixed windows of `window_ns`. An override
/// has no rule to hash.
// spec: rule-30
pub(crate) fn override_identity(window_ns: u64) -> CounterIdentity {
    let mut out = Encoder::new(OVERRIDE_KEY);
    out.number(window_ns);
    out.identity()
}

/// The identity under which the values of a flag's `by` attribute are hashed. A flag that is set to
/// a percentage selects values by that hash, which is thus the same for every rule.
// spec: ord-9
pub(crate) fn flag_identity(flag: &str) -> CounterIdentity {
    let mut out = Encoder::new(FLAG_BY_KEY);
    out.text(flag.as_bytes());
    out.identity()
}

/// Adds the order of the keys of a `match: path` rule, for which `a, b` and `b, a` match different
/// descriptors.
///
/// Nothing is written if the keys are already sorted, so that such a rule shares its counters with
/// a rule that matches in any order.
fn encode_order(rule: &Rule, out: &mut Encoder) {
    let ordered = rule
        .descriptors
        .is_sorted_by_key(|descriptor| &descriptor.key);
    if rule.matching == Matching::Path && !ordered {
        out.byte(TAG_KEY_ORDER);
        for descriptor in &rule.descriptors {
            out.text(&descriptor.key);
        }
    }
}

/// Computes `Rule::digest`.
fn digest_of(rule: &Rule) -> LimitDigest {
    let mut out = Encoder::new(DIGEST_KEY);
    out.hasher.write(&rule.identity().0);
    for number in rule.algorithm.digest_fields() {
        out.number(number);
    }
    out.text(rule.mode.word().as_bytes());
    // Members that ask a key's owner share their counts with members that do not, so `exact` has
    // the digest of `fast`.
    let pace = if rule.pace == Pace::Exact {
        Pace::Fast
    } else {
        rule.pace
    };
    out.text(pace.word().as_bytes());
    if let Some(members) = rule.pace.members() {
        out.number(u64::from(members));
    }
    out.number(u64::from(rule.error_budget_ppm()));
    if rule.written_matching() != Matching::All {
        out.text(rule.matching.word().as_bytes());
    }
    for name in &rule.replaces {
        out.text(name.as_bytes());
    }
    // Writes nothing for a rule without these settings, which keeps its digest from earlier
    // releases.
    encode_optional(rule, &mut out);
    LimitDigest(out.finish())
}

/// Adds conditions, fallbacks, tiers, `charge` and `last` to a digest. They change verdicts, but
/// not which counters the rule uses, so they are not in the identity.
// spec: rule-13, pol-20
fn encode_optional(rule: &Rule, out: &mut Encoder) {
    for (name, list) in [("only_if", &rule.only_if), ("except_if", &rule.except_if)] {
        for alternative in list {
            // The empty list marks the start of an alternative.
            out.list(name, &[]);
            for clause in &alternative.clauses {
                encode_clause(clause, out);
            }
        }
    }
    for descriptor in &rule.descriptors {
        if let Some(fallback) = &descriptor.fallback {
            out.list(
                "fallback",
                &[descriptor.key.clone(), fallback.value.clone()],
            );
            out.list("known", &fallback.known);
        }
    }
    if let Some(tiers) = &rule.tiers {
        out.list("tiers", &[tiers.by().to_vec()]);
        for tier in tiers.all() {
            // A tier of a token bucket is hashed as its rate in lowest terms, and a tier of a
            // window as its limit.
            let limit = match rule.algorithm.burst() {
                Some(_) => tier.rate.reduced().to_string(),
                None => tier.limit.to_string(),
            };
            out.list(&limit, std::slice::from_ref(&tier.value));
        }
        if let Some(name) = tiers.limit_from() {
            out.list("limit_from", &[name.to_vec()]);
            // A plain number in `limit_from` means hits in this period. It is hashed only if it
            // does not follow from the rate, so other rules keep the digest of earlier releases.
            if rule.period_ns() != rule.rate.unit_ns() {
                out.number(rule.period_ns());
            }
        }
    }
    if let Some(charge) = &rule.charge {
        let statuses: Vec<Vec<u8>> = charge.statuses.iter().map(Glob::text).collect();
        out.list("charge", &statuses);
    }
    if rule.last {
        out.list("last", &[]);
    }
    if let Some(calendar) = &rule.calendar {
        out.list(&calendar.to_string(), &[]);
    }
}

fn encode_clause(clause: &Clause, out: &mut Encoder) {
    let (name, texts): (&str, Vec<Vec<u8>>) = match &clause.test {
        Test::Like(patterns) => ("like", patterns.iter().map(Glob::text).collect()),
        Test::Within(networks) => {
            let entries = networks.entries().iter();
            (
                "in",
                entries.map(|entry| entry.as_bytes().to_vec()).collect(),
            )
        }
    };
    out.list(name, std::slice::from_ref(&clause.key));
    out.list("", &texts);
}

/// A rule's digest, extended by `overdraft: true` or `reserve` if it has either. The two exclude
/// each other. `overdraft: reference` adds nothing.
fn extended_digest(rule: &Rule) -> LimitDigest {
    let option: &[u8] = match rule.overdraft {
        Overdraft::On => b"overdraft",
        _ if rule.reserve => b"reserve",
        _ => return rule.digest(),
    };
    let mut out = Encoder::new(DIGEST_KEY);
    out.number(rule.digest().0);
    out.text(option);
    LimitDigest(out.finish())
}

/// Adds a rule's queue to its digest. An implied queue is left out, like the pace that implies it.
fn with_queue(digest: LimitDigest, rule: &Rule) -> LimitDigest {
    let Some(queue) = rule.stated_queue() else {
        return digest;
    };
    let mut out = Encoder::new(DIGEST_KEY);
    out.number(digest.0);
    out.number(queue.size.into());
    out.number(queue.timeout_ns);
    // Only the presence of `fair_by` is hashed, because adapters name its attribute differently.
    if rule.queue_fair_by.is_some() {
        out.text(b"fair");
    }
    LimitDigest(out.finish())
}

/// Adds a rule's prices, which are its `estimate` and `cost`, to its digest, if it has any.
/// `of_attribute` gives the digest of a derived attribute.
fn with_prices(
    digest: LimitDigest,
    rule: &Rule,
    of_attribute: impl Fn(&str) -> Option<u64>,
) -> LimitDigest {
    if !rule.has_price() {
        return digest;
    }
    let mut out = Encoder::new(DIGEST_KEY);
    out.number(digest.0);
    for (kind, price) in price::all(rule) {
        out.text(format!("{} {price}", kind.key()).as_bytes());
        for derivation in price.names().filter_map(&of_attribute) {
            out.number(derivation);
        }
    }
    LimitDigest(out.finish())
}

/// The digests that members compare. Beyond `Rule::digest`, they cover a rule's `overdraft`,
/// `reserve`, queue, prices, ban and flags, and the derived attributes that it reads. A rule
/// without any of these keeps its digest from earlier releases.
// spec: rule-13
pub(crate) fn digests_of(rules: &[Rule], attributes: &Attributes) -> Vec<LimitDigest> {
    let derivations = Vec::from_iter(
        attributes
            .iter()
            .map(|attribute| derivation_digest(&attribute.derivation)),
    );
    rules
        .iter()
        .map(|rule| full_digest(rule, attributes, &derivations))
        .collect()
}

/// One of [`digests_of`]. `derivations` has the digest of each derived attribute.
fn full_digest(rule: &Rule, attributes: &Attributes, derivations: &[u64]) -> LimitDigest {
    let scope = attributes.scope(&rule.domain);
    let of_attribute = |name: &str| Some(derivations[scope.position(name.as_bytes())?]);
    let digest = with_queue(extended_digest(rule), rule);
    let digest = with_prices(digest, rule, of_attribute);
    let derived = dependencies::derived(rule, attributes);
    let has_flags = dependencies::flags(rule).next().is_some();
    if derived.is_empty() && !has_flags && rule.ban_seconds.is_none() {
        return digest;
    }
    let mut out = Encoder::new(DIGEST_KEY);
    out.number(digest.0);
    out.number(rule.ban_seconds.unwrap_or(0).into());
    // Without `ban_after`, the first denial starts a ban.
    out.number(rule.ban_after.unwrap_or(1).into());
    for switch in [rule.switch.as_ref(), rule.charge_switch()] {
        out.text(switch.map_or("", |switch| switch.word()).as_bytes());
    }
    for flag in dependencies::flags(rule) {
        out.text(flag.name.as_bytes());
        out.byte(flag.default.get());
        out.text(flag.by.as_deref().unwrap_or_default());
    }
    for name in derived.into_keys() {
        out.text(name.as_bytes());
        out.number(of_attribute(name).unwrap_or_default());
    }
    LimitDigest(out.finish())
}

/// A digest of how one derived attribute is computed. The names of its inputs are left out, because
/// they differ between adapters.
fn derivation_digest(derivation: &Derivation) -> u64 {
    let mut out = Encoder::new(DIGEST_KEY);
    match derivation {
        Derivation::ClientAddress {
            trusted_proxies,
            ipv4_prefix,
            ipv6_prefix,
            ..
        } => {
            out.text(b"client_address");
            out.byte(ipv6_prefix.unwrap_or(Prefixes::WHOLE.ipv6));
            for entry in dependencies::entries(trusted_proxies) {
                out.text(entry.as_bytes());
            }
            // The default is not hashed, which keeps the digest of earlier releases.
            if *ipv4_prefix != Prefixes::WHOLE.ipv4 {
                out.text(b"ipv4_prefix");
                out.byte(*ipv4_prefix);
            }
        }
        Derivation::Capture { pattern, .. } => {
            out.text(b"capture");
            out.text(&pattern.text());
        }
        Derivation::Normalize { .. } => out.text(b"normalize"),
        Derivation::Lookup { values, .. } => {
            out.text(b"lookup");
            for (key, value) in values.pairs() {
                out.text(key.as_bytes());
                out.text(value.as_bytes());
            }
            // Neither a file or URL nor its entries are hashed: members compare those entries
            // separately, and may reach one source by different names.
            if let Some(list) = values.list() {
                out.byte(list.has_networks.into());
            }
        }
    }
    out.finish()
}

/// A hash of the digests of a set of rules, independent of their order.
pub(crate) fn fingerprint_of(digests: &[LimitDigest]) -> u64 {
    let mut sorted = digests.to_vec();
    sorted.sort_unstable();
    let mut out = Encoder::new(DIGEST_KEY);
    out.number(sorted.len() as u64);
    for digest in sorted {
        out.number(digest.0);
    }
    out.finish()
}
