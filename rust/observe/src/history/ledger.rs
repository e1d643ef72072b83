//! Remembers the keys that were denied or slowed down in the last day, in shared atomic words.
//!
//! The ledger has a row for each *spell*: a run of requests of one key under one rule, with one
//! result ([`Kind`]) and at most one banned network, and without a pause of more than an hour. A
//! row has the first and the last second, the exact count, the limit or the sum of the delays, and
//! that network. It is kept until a day after its end. Recording neither locks nor allocates, and a
//! request that is simply allowed records nothing. gabiond with `observe.keys: false`, and a
//! `Limiter` without `sample_keys`, record denials only under rules with `ban`.
//!
//! The table is set-associative: it has 16,384 rows in sets of 16, and a key's hash chooses its
//! set. In a full set, a new spell replaces a spell of a banned network, or else the oldest spell
//! of the rule that would have the most rows there. So once a flood has an equal share, it evicts
//! the spells of its own rule. For each rule, the member keeps the end of the latest spell that it
//! has lost, so that a search can say from when its answer is complete.
//!
//! A writer takes a row by changing its tag to `WRITING`, fills the row, and then stores the real
//! tag. A reader discards what it has read if the tag has changed meanwhile.
// defines: his-1, his-2

use std::fmt::Write as _;

use arrayvec::ArrayString;
use gabion_rule::Key;
use gabion_rule::network::Network;
use gabion_table::{Mem as _, RawMem};
use serde::{Deserialize, Serialize};

use super::{DAY_S, Occasion, rule_id};
use crate::key_id::id;
use crate::overrides::OVERRIDE_DOMAIN;
use crate::sampling::text::{TEXT_BYTES, name};
use crate::words::{load_text, store_bytes};

/// After a longer pause, a key begins another spell.
pub const PAUSE_S: u64 = 3_600;
const SETS: usize = 1_024;
/// The rows of one set.
const WAYS: usize = 16;
const ROWS: usize = SETS * WAYS;
/// The most attempts of a request whose row others take. After that, its spell counts as lost.
const ATTEMPTS_MAX: usize = 8;
const NAME_BYTES: usize = 64;
const DOMAIN_BYTES: usize = 32;
const NETWORK_BYTES: usize = 48;

// The memory: the tags of all rows, their rules, the times of their last requests, then the rest.
const RULES: usize = ROWS;
const LASTS: usize = 2 * ROWS;
const BODIES: usize = 3 * ROWS;

// The words of a row's body.
const COUNT: usize = 0;
const LIMIT: usize = 1;
const TOTAL_MS: usize = 2;
const FIRST_S: usize = 3;
const KIND: usize = 4;
const IS_SECRET: usize = 5;
const KEY_A: usize = 6;
const KEY_B: usize = 7;
const DOMAIN: usize = 8;
const RULE_NAME: usize = DOMAIN + DOMAIN_BYTES / 8;
const TEXT: usize = RULE_NAME + NAME_BYTES / 8;
const NETWORK: usize = TEXT + TEXT_BYTES / 8;
const BODY_WORDS: usize = NETWORK + NETWORK_BYTES / 8;

/// The lowest bit, which is set in every rule's id. It is cleared in the rows of banned networks,
/// so that those rows can be evicted first.
const NOT_OF_NETWORK: u64 = 1;

// A row's tag identifies its key, rule and result, and has its highest bit set. These are the
// special tags, besides the 0 of an unused row.
const WRITING: u64 = 1;
/// A spell that a pause has ended. Readers still see it, but requests no longer find it.
const ENDED: u64 = 2;

/// What a rule has done to requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Denied by its limit.
    Denied,
    /// Denied because of a ban.
    Banned,
    /// A dry run would have denied them.
    WouldDeny,
    /// Delayed to keep to the rate.
    Delayed,
    /// A dry run would have delayed them.
    WouldDelay,
    /// They have waited in a queue.
    Waited,
}

impl Kind {
    const ALL: [Kind; 6] = [
        Kind::Denied,
        Kind::Banned,
        Kind::WouldDeny,
        Kind::Delayed,
        Kind::WouldDelay,
        Kind::Waited,
    ];
}

/// What has happened to one request.
#[derive(Clone, Copy)]
pub(super) struct Deed {
    pub(super) kind: Kind,
    /// The network whose ban has denied it.
    pub(super) network: Option<Network>,
}

impl From<Kind> for Deed {
    fn from(kind: Kind) -> Deed {
        Deed {
            kind,
            network: None,
        }
    }
}

/// One spell of a key under one rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The rule's domain.
    pub domain: String,
    /// The rule's name.
    pub rule: String,
    /// The key's id: its hash in hexadecimal.
    pub id: String,
    /// What the rule has done.
    pub kind: Kind,
    /// The time of its first request, in seconds since 1970.
    pub first_s: u64,
    /// The time of its last request.
    pub last_s: u64,
    /// The number of its requests.
    pub count: u64,
    /// The limit at its latest denial. It is updated at most once a second.
    pub limit: u64,
    /// The sum of its delays or waits.
    pub total_ms: u64,
    /// The key's text; empty if it is not known.
    pub text: String,
    /// Whether the text must be masked as a credential, whatever it looks like. See
    /// [`crate::masking::Name::is_secret`].
    pub is_secret: bool,
    /// The network whose ban has denied it; empty for none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub network: String,
}

/// The table of spells.
pub struct Ledger(pub(super) RawMem);

/// The first word of a row's body. The first rows (way 0) of all sets are adjacent, then the second
/// rows, and so on. Sets fill from their first row, so few keys touch few pages.
fn body(row: usize) -> usize {
    BODIES + (row % WAYS * SETS + row / WAYS) * BODY_WORDS
}

/// A spell that was evicted before its day was over, or that found no row.
pub(super) struct Loss {
    /// Its [`rule_id`].
    pub(super) rule: u64,
    /// The time of its last request.
    pub(super) last_s: u64,
}

impl Ledger {
    pub(super) const BYTES: usize = 8 * (BODIES + ROWS * BODY_WORDS);

    /// Counts a request in its spell, with the `limit` that applied and the `ms` that it was
    /// delayed or has waited. Returns any spell that was lost.
    #[inline]
    pub(super) fn add(
        &self,
        occasion: Occasion<'_>,
        deed: Deed,
        limit: u64,
        ms: u64,
    ) -> Option<Loss> {
        let key = occasion.key;
        let now_s = occasion.now.as_secs();
        // The tag includes the rule and the network, because rules can share a counter, and a key
        // can come from several banned networks. Its top bit keeps it apart from the special tags.
        let network = deed.network.map_or(0, |network| {
            let key = network.key();
            key.a ^ key.b
        });
        let tag = (key.a ^ network ^ u64::from(occasion.rule) << 8 ^ deed.kind as u64) | 1 << 63;
        let first = usize::try_from(key.b % SETS as u64).unwrap_or(0) * WAYS;
        let (row, loss) = match self.find(first, tag) {
            // A row that was used in this second needs only its count raised.
            Some(row) if self.0.load(LASTS + row) == now_s => (row, None),
            _ => match self.claim(first, tag, occasion, deed) {
                Some((row, loss)) => {
                    self.0.swap(body(row) + LIMIT, limit);
                    (row, loss)
                }
                None => {
                    let rule = rule_id(occasion.rules, occasion.rule);
                    return Some(Loss {
                        rule,
                        last_s: now_s,
                    });
                }
            },
        };
        self.0.fetch_add(body(row) + COUNT, 1);
        if ms > 0 {
            self.0.fetch_add(body(row) + TOTAL_MS, ms);
        }
        loss
    }

    #[inline]
    fn find(&self, first: usize, tag: u64) -> Option<usize> {
        (first..first + WAYS).find(|row| self.0.load(*row) == tag)
    }

    /// Finds or starts the row of a key's current spell, in the set that starts at row `first`.
    /// Requests that race may each start a row, and readers join those.
    ///
    /// Returns the row, and any spell that was evicted for it. `None` if races have left it no row.
    #[inline(never)]
    fn claim(
        &self,
        first: usize,
        tag: u64,
        occasion: Occasion<'_>,
        deed: Deed,
    ) -> Option<(usize, Option<Loss>)> {
        let now_s = occasion.now.as_secs();
        let mut rule = rule_id(occasion.rules, occasion.rule);
        if deed.network.is_some() {
            rule &= !NOT_OF_NETWORK;
        }
        for _ in 0..ATTEMPTS_MAX {
            if let Some(row) = self.find(first, tag) {
                // The difference is absolute, since the row's time can be ahead of this request's.
                if self.0.load(LASTS + row).abs_diff(now_s) <= PAUSE_S {
                    self.0.swap(LASTS + row, now_s);
                    return Some((row, None));
                }
                let _ = self.0.cas(row, tag, ENDED); // another request may have ended it
                continue;
            }
            let (row, old) = self.victim(first, rule, now_s)?;
            if self.0.cas(row, old, WRITING).is_err() {
                continue;
            }
            let old_rule = self.0.swap(RULES + row, rule);
            let old_s = self.0.swap(LASTS + row, now_s);
            self.describe(body(row), occasion, deed);
            self.0.swap(row, tag);
            // Replacing a row is a loss only if its spell had not expired yet.
            let is_early = old != 0 && old_s + DAY_S >= now_s;
            let loss = Loss {
                rule: old_rule | NOT_OF_NETWORK,
                last_s: old_s,
            };
            return Some((row, is_early.then_some(loss)));
        }
        None
    }

    /// Chooses the row for a new spell, and returns it with its tag. An unused or expired row comes
    /// first. Otherwise the rank decides: the row of a banned network, then a row of the rule that
    /// would have the most rows in the set, then the oldest.
    fn victim(&self, first: usize, rule: u64, now_s: u64) -> Option<(usize, u64)> {
        let rules: [u64; WAYS] = std::array::from_fn(|way| self.0.load(RULES + first + way));
        let mut best = None;
        // In a flood, neighbouring rows mostly have the same rule, so its count is reused.
        // `held` is the number of rows that `counted_rule` has in the set.
        let mut counted_rule = 0;
        let mut held = 0;
        for (row, row_rule) in (first..).zip(rules) {
            let tag = self.0.load(row);
            let last_s = self.0.load(LASTS + row);
            if tag == WRITING {
                continue;
            }
            if tag == 0 || last_s + DAY_S < now_s {
                return Some((row, tag));
            }
            if counted_rule != row_rule {
                counted_rule = row_rule;
                held = rules.iter().filter(|other| **other == row_rule).count();
            }
            // The highest rank is evicted. The new spell counts towards its own rule's rows.
            let rank = (
                row_rule & NOT_OF_NETWORK == 0,
                held + usize::from(row_rule == rule),
                u64::MAX - last_s,
            );
            best = best.max(Some((rank, row, tag)));
        }
        best.map(|(_, row, tag)| (row, tag))
    }

    /// Writes the body of a new row, which starts at the word `at`.
    fn describe(&self, at: usize, occasion: Occasion<'_>, deed: Deed) {
        let key = occasion.key;
        let named = (occasion.name)();
        for (word, value) in [
            (COUNT, 0),
            (TOTAL_MS, 0),
            (FIRST_S, occasion.now.as_secs()),
            (KIND, deed.kind as u64),
            (IS_SECRET, named.is_some_and(|name| name.is_secret).into()),
            (KEY_A, key.a),
            (KEY_B, key.b),
        ] {
            self.0.swap(at + word, value);
        }
        // An index without a rule is a limit override.
        let rule = occasion.rules.rule(occasion.rule);
        let domain = name::<DOMAIN_BYTES>(rule.map_or(OVERRIDE_DOMAIN, |rule| &rule.domain));
        let rule = name::<NAME_BYTES>(rule.map_or("override", |rule| &rule.name));
        let text = named.as_ref().map_or("", |name| &name.text);
        store_bytes(&self.0, at + DOMAIN, DOMAIN_BYTES / 8, domain.as_bytes());
        store_bytes(&self.0, at + RULE_NAME, NAME_BYTES / 8, rule.as_bytes());
        store_bytes(&self.0, at + TEXT, TEXT_BYTES / 8, text.as_bytes());
        let mut network = ArrayString::<NETWORK_BYTES>::new();
        if let Some(banned) = deed.network {
            let _ = write!(network, "{banned}"); // it fits
        }
        store_bytes(&self.0, at + NETWORK, NETWORK_BYTES / 8, network.as_bytes());
    }

    /// The spells that have lasted into the last day.
    pub fn rows(&self, now_s: u64) -> impl Iterator<Item = Row> + '_ {
        (0..ROWS).filter_map(move |row| self.read(row, now_s))
    }

    /// The spell in a row. `None` if the row is unused, has expired, is being written, or has not
    /// counted its first request yet.
    fn read(&self, row: usize, now_s: u64) -> Option<Row> {
        let tag = self.0.load(row);
        if tag <= WRITING {
            return None;
        }
        let last_s = self.0.load(LASTS + row);
        if last_s + DAY_S < now_s {
            return None;
        }
        let at = body(row);
        let words: [u64; DOMAIN] = std::array::from_fn(|word| self.0.load(at + word));
        let read = Row {
            domain: load_text(&self.0, at + DOMAIN, DOMAIN_BYTES / 8),
            rule: load_text(&self.0, at + RULE_NAME, NAME_BYTES / 8),
            id: id(Key::new(words[KEY_A], words[KEY_B])),
            kind: *Kind::ALL.get(usize::try_from(words[KIND]).ok()?)?,
            first_s: words[FIRST_S].min(last_s),
            last_s,
            count: words[COUNT],
            limit: words[LIMIT],
            total_ms: words[TOTAL_MS],
            text: load_text(&self.0, at + TEXT, TEXT_BYTES / 8),
            network: load_text(&self.0, at + NETWORK, NETWORK_BYTES / 8),
            is_secret: words[IS_SECRET] != 0,
        };
        (read.count > 0 && self.0.load(row) == tag).then_some(read)
    }
}
