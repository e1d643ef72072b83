//! The events of the last day, as JSON in rings. The thresholds and bans of each rule have a ring
//! of their own, so that they displace neither commands nor each other. spec: his-3

use gabion_table::{Mem as _, RawMem};
use serde_json::{Map, Value};

use super::{DAY_S, id_of_name, load_text, raise, store_bytes};
use crate::sampling::text::name;

/// Ring 0 has the commands, and ring 1 the member's own events. Rules take the others as they
/// come, and share the last.
const RINGS: usize = 12;
const SLOTS: usize = 256;
const JSON_WORDS: usize = 94;
const MESSAGE_BYTES: usize = 160;

// The words of a ring's head. The heads come first.
const OWNER: usize = 0;
const WRITTEN: usize = 1;
const LOST_S: usize = 2;
const HEAD_WORDS: usize = 4;

// The words of a slot. Its number is 0 while it is unused or being written.
const NUMBER: usize = 0;
/// The time of the event, or the end of the ban or exemption that it gives.
const END_S: usize = 1;
const JSON: usize = 2;
const SLOT_WORDS: usize = JSON + JSON_WORDS;

/// An event's fields as a receiver gets them, and `unix_s`.
pub(crate) type Fields = Map<String, Value>;

pub struct Journal(pub(super) RawMem);

fn slot(ring: usize, index: usize) -> usize {
    RINGS * HEAD_WORDS + (ring * SLOTS + index) * SLOT_WORDS
}

/// As JSON that fits a slot. The fields that matter least give way.
fn fitted(mut event: Fields) -> Option<String> {
    if let Some(Value::String(message)) = event.get_mut("message") {
        *message = name::<MESSAGE_BYTES>(message).to_string();
    }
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
    pub(super) const BYTES: usize = 8 * RINGS * (HEAD_WORDS + SLOTS * SLOT_WORDS);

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
            if owner.err().is_none_or(|owner| owner == rule) {
                return ring;
            }
        }
        RINGS - 1
    }

    /// Not for requests, since it allocates.
    pub(crate) fn add(&self, mut event: Fields, now_s: u64) {
        event.insert("unix_s".to_owned(), now_s.into());
        let ring = self.ring_of(&event);
        let head = ring * HEAD_WORDS;
        let lasts_s = event.get("seconds").and_then(Value::as_u64).unwrap_or(0);
        let Some(text) = fitted(event) else {
            return raise(&self.0, head + LOST_S, now_s);
        };
        let number = self.0.fetch_add(head + WRITTEN, 1);
        let at = slot(ring, usize::try_from(number % SLOTS as u64).unwrap_or(0));
        if let Some(old) = self.read(at, now_s) {
            let old_s = old.get("unix_s").and_then(Value::as_u64);
            raise(&self.0, head + LOST_S, old_s.unwrap_or(now_s));
        }
        self.0.swap(at + NUMBER, 0);
        self.0.swap(at + END_S, now_s + lasts_s);
        store_bytes(&self.0, at + JSON, JSON_WORDS, text.as_bytes());
        self.0.swap(at + NUMBER, number + 1);
    }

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

    /// In no order.
    pub fn events(&self, now_s: u64) -> impl Iterator<Item = Fields> + '_ {
        let slots = (0..RINGS).flat_map(|ring| {
            let written = self.0.load(ring * HEAD_WORDS + WRITTEN);
            let used = usize::try_from(written).map_or(SLOTS, |written| written.min(SLOTS));
            (0..used).map(move |index| slot(ring, index))
        });
        slots.filter_map(move |at| self.read(at, now_s))
    }

    /// The time of the latest event that was forgotten early; 0 for none.
    pub fn lost_s(&self) -> u64 {
        let all = (0..RINGS).map(|ring| self.0.load(ring * HEAD_WORDS + LOST_S));
        all.max().unwrap_or(0)
    }
}
