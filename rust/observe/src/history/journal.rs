//! Keeps the member's events of the last day, for the admin API's history.
//!
//! They are stored as JSON in ring buffers of atomic words, which nginx's workers share. No lock is
//! taken: a writer clears an entry's number while it writes, and a reader discards an entry whose
//! number has changed.
//!
//! An event is kept until a day after it, or after the end of the ban or exemption that it gives. A
//! ring holds 256 events, and then overwrites its oldest. There are several rings, so that a flood
//! of one rule's events evicts neither commands nor the events of other rules. Commands have one
//! ring, and reloads and lookups another. The thresholds and bans of the first nine rules that have
//! any get a ring each, and all other rules share one. The time of the latest event that was lost
//! is kept, so that a search can say from when its answer is complete.
// defines: his-3

use gabion_table::{Mem as _, RawMem};
use serde_json::{Map, Value};

use super::{DAY_S, id_of_name};
use crate::sampling::text::name;
use crate::words::{load_text, raise, store_bytes};

/// Ring 0 has the commands, and ring 1 the member's own events. Rules take the others as they
/// come, and share the last.
const RINGS: usize = 12;
/// The events in one ring.
const ENTRIES: usize = 256;
/// The room for one event's JSON: 752 bytes.
const JSON_WORDS: usize = 94;
/// An event's `message` is cut to this length.
const MESSAGE_BYTES: usize = 160;

// The words of a ring's head. The heads come first.
/// The id of the rule that has claimed the ring, or 0.
const OWNER: usize = 0;
/// How many events were ever written to it.
const WRITTEN: usize = 1;
/// The time of the latest event that the ring has lost before it expired.
const LOST_S: usize = 2;
const HEAD_WORDS: usize = 4;

// The words of an entry. Its number is the event's position in the ring's sequence, counted from 1.
// It is 0 while the entry is unused or being written.
const NUMBER: usize = 0;
/// The time of the event, or the end of the ban or exemption that it gives.
const END_S: usize = 1;
const JSON: usize = 2;
const ENTRY_WORDS: usize = JSON + JSON_WORDS;

/// An event's fields as a webhook gets them, and its time in `unix_s`.
pub(crate) type Fields = Map<String, Value>;

/// The rings, in memory that processes can share.
pub struct Journal(pub(super) RawMem);

/// The first word of an entry.
fn entry_at(ring: usize, index: usize) -> usize {
    RINGS * HEAD_WORDS + (ring * ENTRIES + index) * ENTRY_WORDS
}

/// The event as JSON that fits an entry. The least important fields are removed until it does.
fn fitted(mut event: Fields) -> Option<String> {
    if let Some(Value::String(message)) = event.get_mut("message") {
        *message = name::<MESSAGE_BYTES>(message).to_string();
    }
    // The empty name gives the event one more try after the last removal.
    for field in ["period_start", "period_end", "message", "domain", "key", ""] {
        let text = serde_json::to_string(&event).ok()?;
        if text.len() <= 8 * JSON_WORDS {
            return Some(text);
        }
        event.remove(field);
    }
    None
}

impl Journal {
    pub(super) const BYTES: usize = 8 * RINGS * (HEAD_WORDS + ENTRIES * ENTRY_WORDS);

    /// The ring for an event. A rule's first event claims a ring, which the rule keeps for good.
    /// Any type that is not listed here is an operator's command.
    fn ring_of(&self, event: &Fields) -> usize {
        let rule = event.get("rule").and_then(Value::as_str);
        let rule = match event.get("type").and_then(Value::as_str) {
            Some("threshold_reached" | "banned" | "would_ban") => rule.unwrap_or_default(),
            Some("reloaded" | "reload_refused" | "lookup_failed" | "lookup_recovered") => return 1,
            _ => return 0,
        };
        let rule = id_of_name(rule);
        for ring in 2..RINGS - 1 {
            let owner = self.0.cas(ring * HEAD_WORDS + OWNER, 0, rule);
            // The ring was free and is now claimed, or it already belongs to this rule.
            if owner.err().is_none_or(|owner| owner == rule) {
                return ring;
            }
        }
        RINGS - 1
    }

    /// Stores an event. Not for requests, since it allocates.
    pub(crate) fn add(&self, mut event: Fields, now_s: u64) {
        event.insert("unix_s".to_owned(), now_s.into());
        let ring = self.ring_of(&event);
        let head = ring * HEAD_WORDS;
        // Only a ban or an exemption has a duration.
        let lasts_s = event.get("seconds").and_then(Value::as_u64).unwrap_or(0);
        // An event that does not fit an entry counts as lost.
        let Some(text) = fitted(event) else {
            return raise(&self.0, head + LOST_S, now_s);
        };
        let number = self.0.fetch_add(head + WRITTEN, 1);
        let at = entry_at(ring, usize::try_from(number % ENTRIES as u64).unwrap_or(0));
        // An event that has not expired is about to be overwritten.
        if let Some(old) = self.read(at, now_s) {
            let old_s = old.get("unix_s").and_then(Value::as_u64);
            raise(&self.0, head + LOST_S, old_s.unwrap_or(now_s));
        }
        self.0.swap(at + NUMBER, 0);
        self.0.swap(at + END_S, now_s + lasts_s);
        store_bytes(&self.0, at + JSON, JSON_WORDS, text.as_bytes());
        self.0.swap(at + NUMBER, number + 1);
    }

    /// The event in the entry that starts at the word `at`, unless it has expired or is being
    /// overwritten.
    fn read(&self, at: usize, now_s: u64) -> Option<Fields> {
        let number = self.0.load(at + NUMBER);
        if number == 0 || self.0.load(at + END_S) + DAY_S < now_s {
            return None;
        }
        let text = load_text(&self.0, at + JSON, JSON_WORDS);
        if self.0.load(at + NUMBER) != number {
            return None;
        }
        serde_json::from_str(&text).ok()
    }

    /// The events that have not expired, in no order.
    pub fn events(&self, now_s: u64) -> impl Iterator<Item = Fields> + '_ {
        let entries = (0..RINGS).flat_map(|ring| {
            let written = self.0.load(ring * HEAD_WORDS + WRITTEN);
            let used = usize::try_from(written).map_or(ENTRIES, |written| written.min(ENTRIES));
            (0..used).map(move |index| entry_at(ring, index))
        });
        entries.filter_map(move |at| self.read(at, now_s))
    }

    /// The time of the latest event that was forgotten early; 0 for none.
    pub fn lost_s(&self) -> u64 {
        let all = (0..RINGS).map(|ring| self.0.load(ring * HEAD_WORDS + LOST_S));
        all.max().unwrap_or(0)
    }
}
