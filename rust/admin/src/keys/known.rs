//! Gathers the keys whose text a member knows, for the pages that list keys.
//!
//! The counter table has only hashes, so texts such as `user=alice` come from four sources: this
//! member's samples of busy keys, the keys that any member has denied or banned, manual bans and
//! exemptions, and a survey, in which the peers report their busiest keys.
//!
//! A text can be missing, cut short or masked. It then ends in `#` and the key's id. So it still
//! names exactly one counter, and [`find`] accepts it in a command.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gabion_observe::key_id::{Id, ends_in_id, id_in, id_text, is_cut};
use gabion_observe::masking::MASK;
use gabion_observe::sampling::KEYS_PER_RULE;
use gabion_observe::sampling::text::is_unprintable;
use gabion_observe::seal::{decrypt, unseal};
use gabion_rule::denied::Scope;
use gabion_rule::manual::{Kind, Manual, Topic};
use gabion_rule::own_limits::rows::is_kin;
use gabion_rule::{Key, KeyHasher, Mode};
use gabion_table::denied::{DeniedKeys, Entry};
use gabion_wire::BusyKey;

use super::shared_key::generalised;
use crate::instance::{Instance, Limit};
use crate::reader::Reader;
use crate::service::Admin;
use crate::survey::Survey;

/// One key of a rule.
pub(crate) struct Known {
    /// The hash under which the table counts it.
    pub(crate) key: Key,
    /// The text that is shown, which is unique within its rule.
    pub(crate) text: String,
    /// The text as it is stored, if the reader may not see that.
    pub(crate) hidden_text: Option<String>,
    /// The limit that was recorded with its sample or denial; 0 if there is none.
    pub(crate) limit: u32,
    /// Its rank among the busiest keys, if it was sampled.
    pub(crate) rank: Option<usize>,
    /// Its hits, as estimated from samples.
    pub(crate) hits: u64,
    /// How many of those hits may belong to other keys.
    pub(crate) hits_error: u64,
    /// Whether only a survey tells of it, so that a command cannot find it by its text.
    pub(crate) is_only_surveyed: bool,
    /// Its recent denials at all members.
    pub(crate) denials: u64,
    /// The time of its latest denial.
    pub(crate) denied_ms: u64,
    /// The time that is left of its ban.
    pub(crate) banned_for_ms: Option<u64>,
    /// The time that is left of its exemption.
    pub(crate) exempt_for_ms: Option<u64>,
    /// Whether that ban or exemption was given by hand.
    pub(crate) is_manual: bool,
    /// When the operator gave that ban or exemption.
    pub(crate) given_ms: u64,
    /// The operator's reason for it.
    pub(crate) reason: Option<String>,
    /// Set if the key has been denied or banned, and says whether that was in a dry run. A real
    /// denial takes precedence over that of a dry run.
    pub(crate) scope: Option<Scope>,
}

impl Known {
    pub(crate) fn new(key: Key, text: String, limit: u32) -> Self {
        Known {
            key,
            text,
            hidden_text: None,
            limit,
            rank: None,
            hits: 0,
            hits_error: 0,
            is_only_surveyed: false,
            denials: 0,
            denied_ms: 0,
            banned_for_ms: None,
            exempt_for_ms: None,
            is_manual: false,
            given_ms: 0,
            reason: None,
            scope: None,
        }
    }

    /// A key whose text is encrypted. The text stays empty if it cannot be read.
    fn unsealed(hasher: Option<&KeyHasher>, key: Key, sealed: &[u8], limit: u32) -> Self {
        let text = hasher.and_then(|hasher| unseal(hasher, key, sealed));
        Known::new(key, text.unwrap_or_default(), limit)
    }

    /// Replaces its text if the reader may not see it.
    pub(crate) fn hide_from(&mut self, reader: Reader) {
        if let Some(substitute) = reader.substitute(self.key) {
            self.hidden_text = Some(std::mem::replace(&mut self.text, substitute));
        }
    }

    /// Its text, even if that is hidden from the reader.
    pub(crate) fn stored_text(&self) -> &str {
        self.hidden_text.as_ref().unwrap_or(&self.text)
    }

    /// Its text, with its id at the end.
    pub(crate) fn text_with_id(&self) -> String {
        match &*self.text {
            text if ends_in_id(text.as_bytes(), self.key) => text.into(),
            "" => id_text(self.key),
            text => format!("{text}#{}", Id(self.key)),
        }
    }

    /// Adds a record of denials. Those of an enforced rule take precedence over those of a dry run.
    ///
    /// A recorded ban is shown only if `may_ban`.
    fn add(&mut self, entry: &Entry, may_ban: bool, now_ms: u64) {
        if !self.scope.is_none_or(Scope::is_dry_run) {
            return;
        }
        self.scope = Some(entry.own.scope);
        self.denials = entry.denials(now_ms);
        self.denied_ms = entry.own.last_ms;
        self.banned_for_ms = if may_ban {
            entry.banned_for_ms(now_ms)
        } else {
            None
        };
    }

    /// Adds an operator's ban or exemption. Call it in the order in which they were given, because
    /// a later ban cancels an exemption, and a later exemption cancels a ban.
    fn add_manual(&mut self, manual: &Manual, is_dry_run: bool, now_ms: u64) {
        let left_ms = Some(manual.term.until_ms().saturating_sub(now_ms));
        match manual.kind {
            Kind::Ban => {
                // The rule may have banned the key too, and for longer.
                self.banned_for_ms = left_ms.max(self.banned_for_ms);
                self.exempt_for_ms = None;
                if self.scope.is_none() {
                    // A scope makes the key appear among the denied keys. `true` means replicated.
                    self.scope = Some(manual.scope.with(is_dry_run, true));
                }
            }
            Kind::Exemption => {
                self.banned_for_ms = None;
                self.exempt_for_ms = left_ms;
            }
        }
        self.is_manual = true;
        self.given_ms = manual.term.at_ms();
    }
}

/// The denied and banned keys of all rules at one moment.
pub(crate) struct Listed {
    /// The records of denials, by *scope*: the id of a rule's counters since their last reset.
    by_scope: BTreeMap<Scope, Vec<Entry>>,
    /// The operators' bans and exemptions, earliest first.
    manual: BTreeMap<Scope, Vec<Manual>>,
    /// The peers' busiest keys, by counter identity.
    surveyed: BTreeMap<u64, Vec<BusyKey>>,
    /// Who the lists are for, which decides how much of each text is masked.
    reader: Reader,
    pub(crate) now_ms: u64,
}

impl Listed {
    /// Scans the table, which can take some milliseconds.
    pub(crate) fn of(instance: &dyn Instance) -> Self {
        let mut listed = Listed::empty(instance);
        let Some(keys) = Limit::all(instance).find_map(|limit| limit.denied_keys()) else {
            return listed;
        };
        for entry in keys.entries(listed.now_ms) {
            // Records of dry runs and of unreplicated rules are grouped with the rule's others.
            let scope = entry.own.scope.base();
            listed.by_scope.entry(scope).or_default().push(entry);
        }
        let mut all = keys.all_manual(Topic::Key, listed.now_ms);
        all.sort_by_key(|manual| manual.term);
        for manual in all {
            listed.manual.entry(manual.scope).or_default().push(manual);
        }
        listed
    }

    /// Lists nothing, and costs nothing.
    pub(crate) fn empty(instance: &dyn Instance) -> Self {
        Listed {
            by_scope: BTreeMap::new(),
            manual: BTreeMap::new(),
            surveyed: BTreeMap::new(),
            reader: Reader::Trusted,
            now_ms: instance.now().as_millis(),
        }
    }

    /// Adds the peers' busiest keys.
    pub(crate) fn with(mut self, survey: &Survey) -> Self {
        for busy in &survey.keys {
            let of_rule = self.surveyed.entry(busy.counters).or_default();
            of_rule.push(busy.clone());
        }
        self
    }

    /// Sets the reader, so that `keys` masks the texts which that reader may not see.
    pub(crate) fn seen_by(self, reader: Reader) -> Self {
        Listed { reader, ..self }
    }

    /// Forgets all other keys.
    pub(crate) fn retain(&mut self, keys: &BTreeSet<Key>) {
        for all in self.by_scope.values_mut() {
            all.retain(|entry| keys.contains(&entry.own.key));
        }
        for all in self.manual.values_mut() {
            // Under a calendar, a manual entry has only the first half of its counter's key.
            all.retain(|manual| keys.iter().any(|key| is_kin(*key, manual.key)));
        }
        for all in self.surveyed.values_mut() {
            all.retain(|busy| keys.contains(&busy.key));
        }
    }

    /// The number of keys' manual bans and exemptions under all rules.
    pub(crate) fn manual_count(&self) -> usize {
        self.manual.values().map(Vec::len).sum()
    }

    pub(crate) fn entries(&self, scope: Scope) -> impl Iterator<Item = &Entry> {
        self.by_scope.get(&scope).into_iter().flatten()
    }

    pub(crate) fn manual(&self, scope: Scope) -> impl Iterator<Item = &Manual> {
        self.manual.get(&scope).into_iter().flatten()
    }

    /// The keys of one rule, busiest first.
    pub(crate) fn keys(&self, admin: &dyn Admin, limit: &Limit<'_>) -> Vec<Known> {
        let mut all = Vec::from_iter(self.gather(admin, limit).into_values());
        // Texts are masked before sorting, since their order would reveal something of the hidden
        // text.
        for known in &mut all {
            // A counter that many values share is shown by their pattern, such as `user=p-*`.
            known.text = generalised(limit.rule, std::mem::take(&mut known.text));
            known.hide_from(self.reader);
        }
        make_unique(&mut all);
        all.sort_by(|a, b| (Reverse(a.hits), &a.text).cmp(&(Reverse(b.hits), &b.text)));
        for (rank, known) in all.iter_mut().enumerate() {
            known.rank = (known.hits > 0).then_some(rank);
        }
        all
    }

    /// Merges what samples, denials, commands and peers tell of one rule's keys.
    fn gather(&self, admin: &dyn Admin, limit: &Limit<'_>) -> BTreeMap<Key, Known> {
        let mut all = sampled(admin, limit);
        let hasher = admin.locate(limit.index).map(|(hasher, _)| hasher);
        let hasher = hasher.as_ref();
        let rule_bans = limit.may_ban(admin.rules());
        let is_enforced = limit.rule.is_some_and(|rule| rule.mode == Mode::Enforce);
        for entry in self.entries(limit.scope()) {
            let own = &entry.own;
            // Records outlast reloads. A recorded ban holds only while the rule still has `ban`,
            // and a real ban only while the rule is still enforced.
            let may_ban = rule_bans && (is_enforced || own.scope.is_dry_run());
            if may_ban || entry.denials(self.now_ms) > 0 {
                all.entry(own.key)
                    .or_insert_with(|| Known::unsealed(hasher, own.key, &own.sealed, own.limit))
                    .add(entry, may_ban, self.now_ms);
            }
        }
        for manual in self.manual(limit.scope()) {
            let mut unlisted = Known::unsealed(hasher, manual.key, &manual.sealed, 0);
            unlisted.key = limit.running_key(admin, manual.key, &[]);
            let known = all.entry(unlisted.key).or_insert(unlisted);
            known.add_manual(manual, limit.is_dry_run(), self.now_ms);
            if self.reader == Reader::Trusted {
                let source = limit.denied_keys().zip(hasher);
                known.reason = source.and_then(|(keys, hasher)| reason_of(keys, hasher, manual));
            }
        }
        let surveyed = self.surveyed.get(&limit.counters()).into_iter().flatten();
        // A sample from another reset generation is about counters that are not in use here.
        for busy in surveyed.filter(|busy| busy.generation == limit.state.generation) {
            let known = all.entry(busy.key).or_insert_with(|| Known {
                is_only_surveyed: true,
                ..Known::unsealed(hasher, busy.key, &busy.sealed, busy.limit)
            });
            // After a change of plan has ended a key's denials, they still record the old limit.
            // Samples go on, so a peer's sample has the newer limit.
            if known.limit == 0 || (known.hits == 0 && busy.limit > 0) {
                known.limit = busy.limit;
            }
            known.hits = known.hits.saturating_add(busy.hits);
            known.hits_error = known.hits_error.saturating_add(busy.hits_error);
        }
        all
    }
}

/// A rule's busiest keys at this member.
fn sampled(admin: &dyn Admin, limit: &Limit<'_>) -> BTreeMap<Key, Known> {
    let mut all = BTreeMap::new();
    let Some(sketches) = admin.samples().and_then(|samples| samples.keys.as_ref()) else {
        return all;
    };
    let mono = gabion_driver::monotonic_now();
    let top = sketches.top(&limit.identity, limit.state.generation, KEYS_PER_RULE, mono);
    for used in top.keys {
        let mut known = Known::new(used.key, used.text, used.limit);
        known.hits = used.hits;
        known.hits_error = used.hits_error;
        all.insert(used.key, known);
    }
    all
}

/// Appends its id to each text that is missing or cut short, that several keys share, or that
/// a client has made to end like another key's id.
fn make_unique(all: &mut [Known]) {
    let mut uses = BTreeMap::<String, usize>::new();
    for known in all.iter() {
        *uses.entry(known.text.clone()).or_default() += 1;
    }
    for known in all {
        let text = &known.text;
        if text.is_empty() || is_cut(text) || uses[text] > 1 || id_in(text.as_bytes()).is_some() {
            known.text = known.text_with_id();
        }
    }
}

/// Whether a text that ends like an id may instead be a value that a client has really sent.
///
/// A masked text is never taken literally. Otherwise a client could send another key's masked text
/// as its own value, and so divert the commands about that key.
pub(crate) fn may_be_literal(text: &[u8]) -> bool {
    id_in(text).is_some_and(|(rest, _)| !rest.contains(MASK))
}

/// Finds the key that an operator's `text` means. It prefers a key that is shown as exactly `text`,
/// then a key whose own value is `text`, and last the key whose id ends `text`.
pub(crate) fn find(mut all: Vec<Known>, text: &[u8]) -> Option<Known> {
    let at = all
        .iter()
        .position(|known| known.text.as_bytes() == text)
        .or_else(|| all.iter().position(|known| is_literal_value(known, text)))
        .or_else(|| all.iter().position(|known| ends_in_id(text, known.key)))?;
    Some(all.swap_remove(at))
}

/// Whether `text` is the key's shown text without the id that was appended to it. This is tried
/// only if `text` itself ends like an id. Any other text got its id because it is ambiguous.
fn is_literal_value(known: &Known, text: &[u8]) -> bool {
    let own = id_in(known.text.as_bytes());
    may_be_literal(text) && own.is_some_and(|(rest, _)| rest.as_bytes() == text)
}

/// The operator's reason for a ban or an exemption, if this member can decrypt it.
pub(crate) fn reason_of(keys: &DeniedKeys, hasher: &KeyHasher, manual: &Manual) -> Option<String> {
    let text = decrypt(hasher, manual.key, &keys.reason_of(manual)?)?;
    let text = String::from_utf8(text).ok()?;
    (!text.contains(is_unprintable)).then_some(text)
}
