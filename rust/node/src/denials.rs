//! Shares denied keys with peers, and encodes bans as replicated registers. spec: ban-6, ban-8
//!
//! Denials only inform operators, so peers do not forward them. A ban affects decisions and must
//! reach every member, so it travels as a tombstone: a key reset with an impossible epoch, which
//! releases without bans pass on unharmed.

use std::collections::BTreeMap;

use gabion_rule::Key;
use gabion_rule::denied::{Dated, Denials, RECENT_MS, Scope};
use gabion_wire::{KeyReset, Tombstone, denials_bytes};

use crate::frame::Plan;
use crate::limits::MAX_DENIED_KEYS;

/// Beyond every real epoch. Earlier releases store and forward such a reset without effect.
const BAN_EPOCH: u64 = u64::MAX;
/// The bytes that a frame's section of denials takes before its first entry.
const SECTION_HEAD_BYTES: usize = 3;

/// The register of a ban or of its lifting, which expires at `until_ms`.
///
/// `ban` packs the ban's start and its length into one word, and a later word is greater. It
/// travels in the field `forgiven`, which in a real reset is the amount to subtract.
pub(crate) fn ban_tombstone(scope: Scope, key: Key, ban: Dated, until_ms: u64) -> Tombstone {
    Tombstone::Reset(KeyReset {
        key,
        limiter: scope.0,
        epoch: BAN_EPOCH,
        forgiven: ban.0,
        at_ms: 0,
        until_ms,
    })
}

/// The inverse of [`ban_tombstone`].
pub(crate) fn ban_of(tombstone: &Tombstone) -> Option<((Scope, Key), Dated)> {
    match tombstone {
        Tombstone::Reset(reset) if reset.epoch == BAN_EPOCH => {
            Some(((Scope(reset.limiter), reset.key), Dated(reset.forgiven)))
        }
        _ => None,
    }
}

/// One entry for each key that this member has denied recently or banned. A key moves to the end
/// when its entry changes, and each link sends the entries after its cursor.
#[derive(Debug, Default)]
pub(crate) struct DenialLog {
    /// Each entry with its expiry in milliseconds, by position.
    log: BTreeMap<u64, (Denials, u64)>,
    /// Each key's position in `log`, so that a change can remove the key's earlier entry.
    positions: BTreeMap<(Scope, Key), u64>,
    /// The position of the latest entry.
    head: u64,
}

impl DenialLog {
    /// Moves a key to the end of the log. A full log drops its first entry.
    ///
    /// The entry is kept while the key's last denial is recent or the key is banned, so that a peer
    /// which connects meanwhile gets it too.
    pub(crate) fn push(&mut self, denials: Denials, banned_until_ms: u64) {
        self.head += 1;
        if let Some(old) = self
            .positions
            .insert((denials.scope, denials.key), self.head)
        {
            self.log.remove(&old);
        }
        let until_ms = banned_until_ms.max(denials.last_ms + RECENT_MS);
        self.log.insert(self.head, (denials, until_ms));
        if self.log.len() > MAX_DENIED_KEYS
            && let Some((_, (oldest, _))) = self.log.pop_first()
        {
            self.positions.remove(&(oldest.scope, oldest.key));
        }
    }

    /// Drops the entries that have expired, from both maps.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        self.log.retain(|_, (denials, until_ms)| {
            if *until_ms > now_ms {
                return true;
            }
            // Every entry has a position, so this returns false, which drops the entry.
            let position = self.positions.remove(&(denials.scope, denials.key));
            position.is_none()
        });
    }

    pub(crate) fn has_changes_after(&self, cursor: u64) -> bool {
        cursor < self.head
    }

    /// Fills what is left of a frame with the entries after `cursor`, and advances the cursor.
    pub(crate) fn plan(&self, cursor: &mut u64, plan: &mut Plan) {
        if !self.has_changes_after(*cursor) || !plan.take(SECTION_HEAD_BYTES) {
            return;
        }
        for (position, (denials, _)) in self.log.range(*cursor + 1..) {
            if !plan.take(denials_bytes(denials)) {
                return;
            }
            plan.denials.push(denials.clone());
            // If the frame is lost, the link returns to the cursor from before its first entry.
            plan.denial_cursor.get_or_insert(*cursor);
            *cursor = *position;
        }
        // Everything has fitted. The last entries may have expired, so the cursor skips to the end,
        // or `has_changes_after` would stay true.
        *cursor = self.head;
    }
}
