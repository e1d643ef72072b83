//! Moves bans and denials between a member's table of denied keys and its gossip node. spec: ban-6
//!
//! New bans are published at once, and so are *strikes*, the denials that count towards a ban.
//! Other denials only feed the list of denied keys that operators see, so they are sent in periodic
//! rounds. The peers' latest reports on a key are added up, so that strikes at different members
//! together start a ban. spec: ban-8

use std::collections::BTreeMap;

use gabion_node::{Node, Now};
use gabion_rule::denied::{Dated, Denials, RECENT_MS, Scope};
use gabion_rule::manual::Topic;
use gabion_rule::secret::UNSENT;
use gabion_rule::{Key, Monotonic};
use gabion_table::denied::{DeniedKeys, Entry, Subject};
use gabion_table::manual_of;
use gabion_wire::{KeyReset, Tombstone};

/// The interval between rounds, for every [`PEERS_PER_ROUND`] peers.
const ROUND_NS: u64 = 500_000_000;
const PEERS_PER_ROUND: usize = 32;
/// The keys in one round, summed over the peers.
const KEYS_PER_ROUND: usize = 2_048;
/// The bans and strikes in one turn.
const URGENT_PER_TURN: usize = 256;
/// The most (key, peer) pairs whose denials are added up.
const REPORTS_MAX: usize = 32_768;
/// How often reports and bans that have ended are dropped.
const EXPIRE_EVERY_NS: u64 = 10_000_000_000;

/// One peer's denials of one key.
#[derive(Clone, Copy, Debug)]
struct Report {
    /// The time of its latest denial.
    last_ms: u64,
    /// When the report is dropped.
    until_ms: u64,
    /// How many denials the peer has counted.
    count: u64,
    /// How many of them count towards a ban, with the time of the first.
    strikes: Dated,
}

/// The state of the exchange. Times in milliseconds are cluster time.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    is_started: bool,
    /// The position in the node's register log up to which the table has the bans.
    register_cursor: u64,
    /// The liftings that are not in the table yet.
    lifts: BTreeMap<Subject, Dated>,
    /// Where the scans of the table for urgent and for changed keys continue.
    urgent_cursor: usize,
    changed_cursor: usize,
    /// When the next round is due.
    round_at: Monotonic,
    /// When ended reports and bans are next dropped.
    expire_at: Monotonic,
    /// Each peer's latest report, by subject and by the peer's member id.
    reports: BTreeMap<(Subject, u64), Report>,
    /// The position in the node's register log up to which the counters have had their resets.
    applied_cursor: u64,
    /// The bans that this member has begun; at most [`REPORTS_MAX`].
    begun: BTreeMap<(Key, Scope), Dated>,
    /// The time of the first turn. A ban from before it is not noted in `begun`.
    started_ms: u64,
}

impl Exchange {
    /// Runs the exchange once, and returns whether a ban has changed.
    ///
    /// `await_resets` means that some counters have yet to be cleared for a reset. No ban is lifted
    /// meanwhile, or a request would find its counter full and ban the key again. spec: ban-5
    pub(crate) fn turn(
        &mut self,
        keys: &DeniedKeys,
        node: &mut Node,
        await_resets: bool,
        now: Now,
    ) -> bool {
        let now_ms = now.cluster.as_millis();
        if !self.is_started {
            self.is_started = true;
            // The table can outlive a node, and a new node knows none of its keys.
            keys.mark_all(now_ms);
            self.started_ms = now_ms;
        }
        for entry in keys.take_urgent(&mut self.urgent_cursor, URGENT_PER_TURN) {
            if let Some(mut manual) = manual_of(&entry) {
                // An operator has banned or exempted a key or a network. Only a key's text can be a
                // credential.
                if manual.topic == Topic::Key {
                    withhold_credential(&mut manual.sealed);
                }
                node.publish_manual(manual);
                continue;
            }
            self.note_ban(&entry);
            publish(entry, node, now_ms);
        }
        let peers = node.peer_count();
        if now.mono >= self.round_at && peers > 0 {
            // Every key goes to every peer, so a larger cluster gets smaller and rarer rounds. With
            // 8 peers that is 256 keys every 500 ms, and with 64 peers 64 keys every second.
            self.round_at = now.mono + ROUND_NS * peers.div_ceil(PEERS_PER_ROUND) as u64;
            let most = KEYS_PER_ROUND / peers.min(PEERS_PER_ROUND);
            for entry in keys.take_changed(&mut self.changed_cursor, most) {
                publish(entry, node, now_ms);
            }
        }
        let has_changed = self.merge_bans(keys, node, await_resets, now_ms);
        // Lets requests see any change to the banned and exempted networks.
        keys.refresh_clients(now_ms);
        // As in `merge_bans`, no ban is lifted until the counters have had their resets.
        if !await_resets {
            self.lift_mistaken(keys, node, now_ms);
        }
        if now.mono >= self.expire_at {
            self.expire_at = now.mono + EXPIRE_EVERY_NS;
            self.reports.retain(|_, report| report.until_ms > now_ms);
            self.begun.retain(|_, ban| ban.until_ms() > now_ms);
        }
        for (member, denials) in node.take_denials() {
            if denials.scope.is_shared() {
                self.receive(keys, member, &denials, now_ms);
            }
        }
        has_changed
    }

    /// Remembers a ban that this member has begun, for [`Exchange::lift_mistaken`].
    fn note_ban(&mut self, Entry { own, ban, .. }: &Entry) {
        // A length of 0 is a lifting.
        let is_new = ban.value() > 0 && ban.at_ms() >= self.started_ms;
        if is_new && self.begun.len() < REPORTS_MAX {
            self.begun.insert((own.key, own.scope), *ban);
        }
    }

    /// Lifts the bans that this member began after a key was reset elsewhere, but before it learned
    /// of the reset. They were caused by hits that are forgiven. spec: ban-10
    fn lift_mistaken(&mut self, keys: &DeniedKeys, node: &Node, now_ms: u64) {
        let applied = std::mem::replace(&mut self.applied_cursor, node.control_head());
        if self.begun.is_empty() || applied == self.applied_cursor {
            return;
        }
        for tombstone in node.tombstones_since(applied) {
            let Tombstone::Reset(KeyReset { key, .. }) = tombstone else {
                continue;
            };
            // The time of the key's latest reset, among all that have arrived.
            let reset_ms = node.reset_ms_at(key, u64::MAX);
            // The counters had already had a reset as late as this one, so it forgives nothing new.
            if reset_ms <= node.reset_ms_at(key, applied) {
                continue;
            }
            let all = (key, Scope(0))..=(key, Scope(u64::MAX));
            for ((_, scope), ban) in self.begun.extract_if(all, |_, _| true) {
                // The ban began after the reset, and nothing has replaced it since. `true` makes
                // the table record the lifting even if it has no row for the key, so that peers get
                // it.
                if reset_ms <= Some(ban.at_ms()) && keys.ban((scope, key), now_ms) == ban {
                    keys.lift((scope, key), true, now_ms);
                }
            }
        }
    }

    /// Copies the node's new bans, exemptions and liftings into the table, and returns whether
    /// there were any. Liftings are held back while the caller `waits` for rows to be reset.
    fn merge_bans(&mut self, keys: &DeniedKeys, node: &Node, waits: bool, now_ms: u64) -> bool {
        let head = node.control_head();
        let mut has_changed = false;
        if self.register_cursor < head {
            let mut is_adjusted = false;
            for entry in node.manual_since(self.register_cursor) {
                keys.merge_manual(&entry.manual, now_ms);
                is_adjusted |= entry.manual.topic == Topic::Adjustment;
                has_changed = true;
            }
            if is_adjusted {
                keys.add_up_adjustments(now_ms);
            }
            // Bans under a scope that is not shared are ignored. Exemptions are stored under such a
            // scope, so a ban could otherwise imitate one.
            // spec: ban-14
            let bans = node.bans_since(self.register_cursor);
            for (subject, ban) in bans.filter(|((scope, _), _)| scope.is_shared()) {
                // Only a lifting has a reset time.
                if ban.reset_ms() == 0 {
                    keys.merge_ban(subject, ban, now_ms);
                } else {
                    self.lifts.insert(subject, ban);
                }
                has_changed = true;
            }
            self.register_cursor = head;
        }
        if !waits {
            while let Some((subject, lift)) = self.lifts.pop_first() {
                keys.merge_ban(subject, lift, now_ms);
                self.forget_before(subject, lift.reset_ms());
            }
        }
        has_changed
    }

    /// Zeroes the count of each peer's report on a key whose latest denial preceded the reset.
    fn forget_before(&mut self, subject: Subject, reset_ms: u64) {
        let all = self.reports.range_mut((subject, 0)..=(subject, u64::MAX));
        for (_, report) in all.filter(|(_, report)| report.last_ms < reset_ms) {
            report.count = 0;
        }
    }

    /// Stores a peer's report on a key, and writes the sum over all peers into the table.
    fn receive(&mut self, keys: &DeniedKeys, member: u64, denials: &Denials, now_ms: u64) {
        let subject = (denials.scope, denials.key);
        let seconds = denials.ban_seconds;
        if self.reports.len() == REPORTS_MAX {
            self.reports.pop_first(); // a random key, whose total is then too low
        }
        let new = Report {
            last_ms: denials.last_ms,
            // Denials are listed for `RECENT_MS`, and strikes can count for the length of the ban.
            until_ms: now_ms + RECENT_MS.max(u64::from(seconds) * 1_000),
            count: denials.count,
            strikes: denials.strikes,
        };
        let known = self.reports.entry((subject, member)).or_insert(new);
        // An older report never replaces a newer one.
        if (known.last_ms, known.count) <= (new.last_ms, new.count) {
            *known = new;
        }
        // Sum the recent denials since the last lifting, and the strikes that still count.
        let ban = keys.ban(subject, now_ms);
        let since_ms = ban.reset_ms().max(now_ms.saturating_sub(RECENT_MS));
        let mut count = 0u64;
        let mut strikes = 0u32;
        let mut first_ms = now_ms;
        for (_, report) in self.reports.range((subject, 0)..=(subject, u64::MAX)) {
            if report.last_ms >= since_ms {
                count = count.saturating_add(report.count);
            }
            if report.strikes.counts(ban, seconds, now_ms) {
                strikes = strikes.saturating_add(report.strikes.value());
                first_ms = first_ms.min(report.strikes.at_ms());
            }
        }
        keys.set_remote(denials, count, Dated::new(first_ms, strikes), now_ms);
    }
}

/// Passes a key's denials to the node, with its ban while that lasts, or its lifting while that is
/// recent. Keys of rules that are not replicated stay here.
fn publish(Entry { mut own, ban, .. }: Entry, node: &mut Node, now_ms: u64) {
    if own.scope.is_shared() {
        // A word of 0 means that the key has had neither a ban nor a lifting.
        if ban.until_ms().max(ban.reset_ms() + RECENT_MS) > now_ms && ban.0 != 0 {
            node.publish_ban(own.scope, own.key, ban);
        }
        withhold_credential(&mut own.sealed);
        node.publish_denials(own, ban);
    }
}

/// Removes a key's sealed text, which peers use to display the key, if it was marked as a
/// credential that must not leave this member. spec: ban-11
fn withhold_credential(sealed: &mut Vec<u8>) {
    if sealed.starts_with(UNSENT) {
        sealed.clear();
    }
}
