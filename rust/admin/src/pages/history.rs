//! The `/history` page: the denials, delays and events of the last day, at all members.
//!
//! History is not replicated, so the page asks every peer with an inquiry, which must fit one
//! datagram. A member records [`Spell`]s: runs of one key's requests that a rule has treated alike.
//! The page joins the members' spells, drops repeated events by their id, and masks the result for
//! its reader. A search finds the keys that its text names under this member's rules, the keys that
//! have the text as an entry or a value, the overlapping networks, and the keys that lookups derive
//! from it (spec: his-4). Keys are sought by a hash of their text, or by their id.
//!
//! An empty answer must not be mistaken for "nothing happened", so the page lists its gaps. It
//! names each member that did not answer, is of an earlier release, has another counter secret,
//! does not record, started within the day, has lost spells or events, or has more than it sent.
//! Where it can, it gives the time from which the record is complete.
//!
//! Peers get at most 30 of the keys that the text names. The keys of queues and of long texts go
//! first, because a peer cannot find them by the hash, and the answer is cut short if more than 30
//! are of those kinds. Lookups and captures add up to six keys. Peers withhold credentials
//! (spec: ban-11). If the event of a manual ban is lost, a spell gets its reason from the active
//! ban.
// defines: his-5, his-4

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gabion_driver::Gap;
use gabion_observe::history::{DAY_S, Kind, PAUSE_S, Row};
use gabion_observe::key_id::{id, id_in, id_text, unambiguous};
use gabion_observe::masking::masked_message;
use gabion_rule::adjustment::{self, Adjustment};
use gabion_rule::manual::Manual;
use gabion_rule::network::Network;
use gabion_rule::{Key, KeyHasher, RuleIdx, manual};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::instance::Limit;
use crate::keys::clients;
use crate::keys::derived::keys_from;
use crate::keys::known::Listed;
use crate::keys::shared_key::generalised;
use crate::keys::target::Target;
use crate::peers::recall::{Fields, ITEMS_MAX, Recalled, Sought, hash_of, recall, text, time_s};
use crate::peers::{Inquiry, Replies, hasher};
use crate::reader::Reader;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::survey::Survey;
use crate::usage::ledger;

/// How many spells and events are listed unless `top` is given.
const SHOWN: usize = 100;
/// The most key ids in an inquiry. With each cut to its last [`ID_DIGITS`], it fits one frame.
const IDS_MAX: usize = 30;
const ID_DIGITS: usize = 8;
/// The most derived keys in an inquiry. Each takes the room of two ids.
const DERIVED_MAX: usize = 6;
/// The history keeps at least this much of a key's text.
const WHOLE_TEXT_BYTES: usize = 96;
/// The longest rule or domain name in a search, since both travel in the inquiry.
const NAME_BYTES_MAX: usize = 128;
const THIS_MEMBER: &str = "this member";

/// The reply of `/history`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Past {
    /// How far back the history reaches.
    pub within_s: u64,
    /// The number of members, including those that did not answer.
    pub members: u64,
    pub keys: Vec<Spell>,
    pub events: Vec<Value>,
    pub gaps: Vec<PastGap>,
}

/// What one rule has done to one key, without a pause of more than an hour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Spell {
    pub domain: String,
    pub rule: String,
    pub key: String,
    /// How the requests were treated, such as denied or delayed.
    pub what: String,
    pub first_unix_s: u64,
    pub last_unix_s: u64,
    /// The number of requests.
    pub count: u64,
    /// The limit at the latest denial; `None` for delays and waits.
    pub limit: Option<u64>,
    /// The mean delay or wait.
    pub mean_ms: Option<u64>,
    /// The event that began its ban.
    pub ban: Option<Value>,
    /// The network whose ban has denied it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// Something that the answer lacks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct PastGap {
    /// A peer's gossip address, or `this member`.
    pub member: String,
    pub reason: String,
    pub rule: Option<String>,
    /// The time from which nothing is missing for this reason, if that is known.
    pub whole_since_unix_s: Option<u64>,
}

/// A request to this route.
struct Search {
    /// The question that each member, including this one, answers from its history.
    sought: Sought,
    /// The texts of the sought keys, by id.
    texts: BTreeMap<String, String>,
    /// How many keys a member may find only by their id. They come first in `sought.ids`, so that
    /// they are kept if that list is cut to fit the inquiry.
    needed_ids: usize,
    /// The rules of those keys, each with its reset generation, which a reset of the rule raises.
    needed_rules: Vec<(String, u32)>,
    /// The most spells, and the most events, to list.
    top: usize,
    hasher: KeyHasher,
}

impl Search {
    fn parse(admin: &dyn Admin, request: &Request) -> Result<Self, Response> {
        let usage = "only key=VALUE or key=NAME=VALUE, rule=, domain= and top=";
        let query = Query::parse(request, &["key", "rule", "domain", "top"], usage)?;
        let rule = query.one("rule")?;
        let domain = query.one("domain")?;
        if [rule, domain]
            .iter()
            .flatten()
            .any(|name| name.len() > NAME_BYTES_MAX)
        {
            return Err(query.error("that name is too long"));
        }
        let mut search = Search {
            sought: Sought {
                rule: rule.map(str::to_owned),
                domain: domain.map(str::to_owned),
                ..Sought::default()
            },
            texts: BTreeMap::new(),
            needed_ids: 0,
            needed_rules: Vec::new(),
            top: query.number("top")?.unwrap_or(SHOWN).min(ITEMS_MAX),
            // A member without rules has no hasher, and hashes under a placeholder.
            hasher: hasher(admin).unwrap_or_else(|| KeyHasher::new([0; 16])),
        };
        match query.one("key")? {
            Some("") => return Err(query.error("which key?")),
            Some(key) => search.seek(admin, key),
            None => {}
        }
        Ok(search)
    }

    /// Works out the hash, the network and the key ids by which members look for `key`.
    fn seek(&mut self, admin: &dyn Admin, key: &str) {
        let bytes = key.as_bytes();
        self.sought.hash = Some(hash_of(&self.hasher, bytes));
        let network = key.parse::<Network>().ok();
        self.sought.network = network.map(|network| network.to_string());
        // Counters are found by hashing the text, so the costly list of known keys is not read.
        let listed = Listed::empty(admin);
        let mut needed = BTreeSet::from_iter(id_in(bytes).map(|(_, key)| id(key)));
        for (limit, index) in Limit::all(admin).zip(0..=RuleIdx::MAX) {
            let Some(rule) = limit.rule.filter(|rule| !rule.descriptors.is_empty()) else {
                continue;
            };
            let Some(counter) = Target::of_text(bytes).counter(admin, &listed, limit, false) else {
                continue;
            };
            // The text may not find this key: a wait in a queue is recorded without its text, a
            // long text is cut, and the rule may spell the key otherwise than the operator did.
            let is_nameless = admin.rules().queue(index).is_some()
                || counter.text.len() > WHOLE_TEXT_BYTES
                || !self.sought.has_key(&self.hasher, &counter.text, None);
            if is_nameless && self.sought.has_rule(Some(&rule.domain), Some(&rule.name)) {
                needed.insert(id(counter.key));
                let generation = counter.limit.state.generation;
                self.needed_rules.push((rule.name.clone(), generation));
            }
            self.texts.insert(id(counter.key), counter.text);
        }
        self.seek_derived(admin, &listed, bytes);
        self.needed_ids = needed.len();
        let others = self.texts.keys().filter(|id| !needed.contains(*id));
        self.sought.ids = needed.iter().chain(others).cloned().collect();
    }

    /// The reasons for which this search can miss records. A reset changes the ids of a rule's
    /// keys, so the present ids miss what came before it. A member that stores only hashes of
    /// values has no text to compare.
    fn gaps(&self, admin: &dyn Admin, now_s: u64) -> Vec<PastGap> {
        let mut gaps = Vec::new();
        for (rule, generation) in &self.needed_rules {
            // With gossip, a generation is the Unix second of its reset. Without gossip it only
            // counts resets, so a small one may stand for a reset at any time. spec: ord-3
            let reset_s = u64::from(*generation);
            if reset_s + DAY_S >= now_s || (1..DAY_S).contains(&reset_s) {
                gaps.push(PastGap {
                    rule: Some(rule.clone()),
                    ..gap(THIS_MEMBER, "reset", None)
                });
            }
        }
        let is_hashed = admin
            .samples()
            .is_some_and(|samples| !samples.formatter.shows_values());
        if is_hashed && self.sought.hash.is_some() {
            gaps.push(gap(THIS_MEMBER, "hashed", None));
        }
        gaps
    }

    /// Whether this member has the rule and the domain that it asks for, if any.
    fn names_a_rule(&self, admin: &dyn Admin) -> bool {
        let sought = &self.sought;
        let mut rules = admin.rules().rules().iter();
        (sought.rule.is_none() && sought.domain.is_none())
            || rules.any(|rule| sought.has_rule(Some(&rule.domain), Some(&rule.name)))
    }

    /// How many ids fit into the inquiry beside the derived keys.
    fn room(&self) -> usize {
        IDS_MAX - 2 * self.sought.derived.len()
    }

    /// Adds the keys that the policy derives from the text, such as the provider of an address.
    fn seek_derived(&mut self, admin: &dyn Admin, listed: &Listed, text: &[u8]) {
        for index in 0..admin.rules().rules().len() {
            for target in keys_from(admin.rules(), index, text) {
                let limit = Limit::at(admin, index);
                let Some(counter) =
                    limit.and_then(|limit| target.counter(admin, listed, limit, false))
                else {
                    continue;
                };
                if self.sought.derived.len() < DERIVED_MAX {
                    let hash = hash_of(&self.hasher, counter.text.as_bytes());
                    self.sought.derived.insert(hash);
                }
                self.texts.insert(id(counter.key), counter.text);
            }
        }
    }
}

/// What to ask the peers for this request; `None` if the request is faulty.
pub(crate) fn inquiry(admin: &dyn Admin, request: &Request) -> Option<Inquiry> {
    let mut search = Search::parse(admin, request).ok()?;
    let room = search.room();
    search.sought.ids.truncate(room);
    for id in &mut search.sought.ids {
        id.drain(..id.len().saturating_sub(ID_DIGITS));
    }
    Some(Inquiry::History(search.sought))
}

/// Joins the spells of a key that overlap or follow closely, whichever members had them. A `Row` is
/// a spell as a member has stored it.
fn joined(mut rows: Vec<Row>) -> Vec<Row> {
    let subject = |row: &Row| {
        (
            row.id.clone(),
            row.rule.clone(),
            row.kind,
            row.network.clone(),
        )
    };
    rows.sort_by_cached_key(|row| (subject(row), row.first_s));
    let mut all = Vec::<Row>::new();
    for row in rows {
        let earlier = all.last_mut().filter(|earlier| {
            subject(earlier) == subject(&row)
                && row.first_s <= earlier.last_s.saturating_add(PAUSE_S)
        });
        let Some(earlier) = earlier else {
            all.push(row);
            continue;
        };
        if row.last_s >= earlier.last_s {
            earlier.last_s = row.last_s;
            earlier.limit = row.limit;
        }
        earlier.count = earlier.count.saturating_add(row.count);
        earlier.total_ms = earlier.total_ms.saturating_add(row.total_ms);
        earlier.is_secret |= row.is_secret;
        if earlier.text.is_empty() {
            earlier.text = row.text;
        }
    }
    all
}

/// The latest event that banned a spell's key or client, if that ban lasted into the spell. `None`
/// if several did, for different reasons. The caller passes `events` newest first, followed by the
/// bans that are still active.
fn ban_of<'e>(row: &Row, events: &'e [Fields]) -> Option<&'e Fields> {
    if row.kind != Kind::Banned {
        return None;
    }
    let mut bans = events.iter().filter(|event| {
        let seconds = event.get("seconds").and_then(Value::as_u64).unwrap_or(0);
        // An event names a key by its text, or by a text that ends in its id.
        let is_same = match (text(event, "client"), text(event, "key")) {
            (Some(client), _) => client == row.network,
            (None, Some(key)) => {
                row.network.is_empty()
                    && text(event, "rule") == Some(&row.rule)
                    && (key == row.text || key.ends_with(&row.id))
            }
            (None, None) => false,
        };
        is_same
            && matches!(text(event, "type"), Some("banned" | "banned_by_hand"))
            && time_s(event) <= row.last_s.saturating_add(1)
            && time_s(event).saturating_add(seconds) >= row.first_s
    });
    let latest = bans.next()?;
    let is_only_reason = bans.all(|other| text(other, "reason") == text(latest, "reason"));
    is_only_reason.then_some(latest)
}

/// The operators' active bans, in the form of events. A member that restarts loses the events of
/// the bans that it gave, so these supply the reason of a ban whose event is gone.
fn active_bans(admin: &dyn Admin, now_s: u64) -> Vec<Fields> {
    let mut all = Vec::new();
    for ban in clients::listed(admin, manual::Kind::Ban, Reader::Trusted) {
        let seconds = (now_s + ban.left_s).saturating_sub(ban.since_unix_s);
        all.push(json!({
            "client": ban.client, "reason": ban.reason,
            "unix_s": ban.since_unix_s, "seconds": seconds,
        }));
    }
    let listed = Listed::of(admin);
    for limit in Limit::all(admin).filter(|limit| listed.manual(limit.scope()).next().is_some()) {
        for known in listed.keys(admin, &limit) {
            if !known.is_manual {
                continue;
            }
            let Some(left_ms) = known.banned_for_ms else {
                continue;
            };
            let seconds = (listed.now_ms + left_ms).saturating_sub(known.given_ms) / 1_000;
            // The id alone needs no mask.
            all.push(json!({
                "rule": limit.name, "key": id_text(known.key), "reason": known.reason,
                "unix_s": known.given_ms / 1_000, "seconds": seconds,
            }));
        }
    }
    let mut events = Vec::new();
    for ban in all {
        if let Value::Object(mut event) = ban {
            event.retain(|_, value| !value.is_null());
            event.insert("type".to_owned(), "banned_by_hand".into());
            events.push(event);
        }
    }
    events
}

/// The grants and corrections of the last day that `events` lack, because the member that was given
/// them has restarted. They name their key by its id.
fn kept_adjustments(admin: &dyn Admin, search: &Search, events: &[Fields]) -> Vec<Fields> {
    let keys = Limit::all(admin).find_map(|limit| limit.denied_keys());
    let now = admin.now();
    let mut registers = keys.map_or_default(|keys| keys.adjustments(now.as_millis()));
    registers.retain(|register| register.term.at_ms() / 1_000 + DAY_S >= now.as_secs());
    let known = BTreeSet::from_iter(
        events
            .iter()
            .filter_map(|event| text(event, "adjustment_id")),
    );
    let as_event = |register: &Manual| {
        let limit = Limit::all(admin).find(|limit| limit.scope() == register.scope)?;
        let listed = ledger::listed(admin, &limit, register)?;
        let (adjustment, _) = Adjustment::of_register(register)?;
        let sought = search.texts.get(&id(adjustment.key));
        let is_sought = search
            .sought
            .has_rule(Some(limit.domain), Some(&limit.name))
            && (sought.is_some() || search.sought.hash.is_none());
        if !is_sought || known.contains(&*listed.id) {
            return None;
        }
        let (kind, message) = match adjustment.kind {
            adjustment::Kind::Grant => ("granted", "a key's limit was raised"),
            adjustment::Kind::Correction => ("corrected", "a key's usage was corrected"),
        };
        let event = json!({
            "type": kind, "message": message, "domain": limit.domain, "rule": limit.name,
            "key": id_text(adjustment.key), "hits": listed.hits, "adjustment_id": listed.id,
            "reason": masked_message(&listed.reason), "unix_s": listed.unix_s,
        });
        event.as_object().cloned()
    };
    Vec::from_iter(registers.iter().filter_map(as_event))
}

/// An event as this reader sees it. Keys, addresses and reasons need the token.
fn shown_event(mut event: Fields, reader: Reader) -> Value {
    if reader == Reader::Anonymous {
        event.retain(|name, _| !matches!(&**name, "key" | "client" | "reason" | "adjustment_id"));
    }
    event.into()
}

/// A spell's key as this reader sees it.
fn shown_key(admin: &dyn Admin, row: &Row, reader: Reader) -> String {
    // This parses the row's hexadecimal id back into the key's hash.
    let key = id_in(format!("#{}", row.id).as_bytes()).map_or(Key::new(0, 0), |(_, key)| key);
    let rules = admin.rules().rules();
    // A name is unique only within its domain. The name alone must do if the row's domain was
    // too long to be stored whole.
    let at = rules
        .iter()
        .position(|rule| rule.name == row.rule && rule.domain == row.domain)
        .or_else(|| rules.iter().position(|rule| rule.name == row.rule));
    let rule = at.map(|at| &rules[at]);
    // A rule with one counter for all requests has no key to show.
    if row.text.is_empty() && rule.is_some_and(|rule| rule.descriptors.is_empty()) {
        return String::new();
    }
    // A counter that many values share is shown by their pattern, such as `user=p-*`.
    let text = generalised(rule, row.text.clone());
    if reader == Reader::Anonymous || text.is_empty() {
        return id_text(key);
    }
    unambiguous(&text, key)
}

fn spell(admin: &dyn Admin, row: Row, events: &[Fields], reader: Reader) -> Spell {
    let is_denial = matches!(row.kind, Kind::Denied | Kind::Banned | Kind::WouldDeny);
    let ban = ban_of(&row, events);
    Spell {
        key: shown_key(admin, &row, reader),
        what: json!(row.kind).as_str().unwrap_or_default().to_owned(),
        first_unix_s: row.first_s,
        last_unix_s: row.last_s,
        count: row.count,
        limit: is_denial.then_some(row.limit),
        mean_ms: (!is_denial).then(|| row.total_ms / row.count.max(1)),
        ban: ban.map(|event| shown_event(event.clone(), reader)),
        network: (!row.network.is_empty() && reader == Reader::Trusted).then_some(row.network),
        domain: row.domain,
        rule: row.rule,
    }
}

fn gap(member: &str, reason: &str, whole_since_unix_s: Option<u64>) -> PastGap {
    PastGap {
        member: member.to_owned(),
        reason: reason.to_owned(),
        rule: None,
        whole_since_unix_s,
    }
}

/// The gaps in one member's answer.
fn gaps_of(member: &str, recalled: &Recalled, now_s: u64) -> Vec<PastGap> {
    let mut gaps = Vec::new();
    if !recalled.records_denials {
        gaps.push(gap(member, "not_recorded", None));
    }
    for (reason, at_s) in [
        ("started", recalled.started_s),
        ("events_overflowed", recalled.events_lost_s),
    ] {
        if at_s >= now_s.saturating_sub(DAY_S) {
            gaps.push(gap(member, reason, Some(at_s)));
        }
    }
    for (rule, at_s) in &recalled.lost {
        gaps.push(PastGap {
            rule: Some(rule.clone()),
            ..gap(member, "overflowed", Some(at_s.saturating_add(1)))
        });
    }
    if recalled.is_cut {
        gaps.push(gap(member, "cut_short", None));
    }
    gaps
}

/// The gap of the last member to have left the cluster, and taken its history with it.
fn departure(admin: &dyn Admin, now_s: u64) -> Option<PastGap> {
    let exports = admin.summary().gossip.exports?;
    let last = exports.last_departure?;
    (last.unix_s + DAY_S >= now_s).then(|| gap(&last.address, "departed", Some(last.unix_s)))
}

fn silent_peers(replies: &Replies<Recalled>) -> Vec<PastGap> {
    let mut gaps = Vec::new();
    for (why, reason) in [
        (Gap::NoAnswer, "no_answer"),
        (Gap::EarlierRelease, "earlier_release"),
        (Gap::OtherSecret, "other_secret"),
    ] {
        gaps.extend(
            replies
                .lacking(why)
                .iter()
                .map(|peer| gap(peer, reason, None)),
        );
    }
    gaps
}

/// Answers `GET /history` from this member's history and the peers' replies in `survey`.
pub(crate) fn page(
    admin: &dyn Admin,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Result<Response, Response> {
    let search = Search::parse(admin, request)?;
    let now_s = admin.now().as_secs();
    let replies = Replies::<Recalled>::of(admin, survey);
    let mut gaps = search.gaps(admin, now_s);
    gaps.extend(departure(admin, now_s));
    gaps.extend(silent_peers(&replies));
    let own = recall(admin, &search.hasher, &search.sought);
    let peers = replies.all.into_iter();
    let peers = peers.map(|(peer, recalled)| (peer.to_string(), recalled));
    let mut rows = Vec::new();
    let mut events = Vec::new();
    let mut seen = BTreeSet::new();
    for (member, recalled) in [(THIS_MEMBER.to_owned(), own)].into_iter().chain(peers) {
        gaps.extend(gaps_of(&member, &recalled, now_s));
        rows.extend(recalled.rows);
        for mut event in recalled.events {
            if seen.insert(text(&event, "id").map(str::to_owned)) {
                event.insert("member".to_owned(), member.clone().into());
                events.push(event);
            }
        }
    }
    let kept = kept_adjustments(admin, &search, &events);
    events.extend(kept);
    events.sort_by_cached_key(|event| {
        Reverse((time_s(event), text(event, "time").map(String::from)))
    });
    let mut rows = joined(rows);
    rows.sort_by_key(|row| search.sought.rank(row));
    // The peers may have missed keys whose ids did not fit into the inquiry.
    let lacks_ids = survey.peers > 0 && search.needed_ids > search.room();
    let is_cut = lacks_ids || rows.len().max(events.len()) > search.top;
    if is_cut && !gaps.iter().any(|g| g.reason == "cut_short") {
        gaps.push(gap(THIS_MEMBER, "cut_short", None));
    }
    // A peer may have a rule that this member lacks, so a name is doubted only if nothing is found.
    if rows.is_empty() && events.is_empty() && !search.names_a_rule(admin) {
        gaps.push(PastGap {
            rule: search.sought.rule.clone(),
            ..gap(THIS_MEMBER, "unknown_rule", None)
        });
    }
    let mut causes = Vec::new();
    if rows.iter().any(|row| row.kind == Kind::Banned) {
        causes = [events.clone(), active_bans(admin, now_s)].concat();
    }
    let mut keys = Vec::new();
    for mut row in rows.into_iter().take(search.top) {
        // A spell can lack its key's text, which the search may know by the id.
        if row.text.is_empty() {
            row.text = search.texts.get(&row.id).cloned().unwrap_or_default();
        }
        keys.push(spell(admin, row, &causes, reader));
    }
    let events = events.into_iter().take(search.top);
    Ok(Response::reply(Past {
        within_s: DAY_S,
        members: survey.peers as u64 + 1,
        keys,
        events: events.map(|event| shown_event(event, reader)).collect(),
        gaps,
    }))
}
