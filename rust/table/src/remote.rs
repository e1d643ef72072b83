//! Stores the totals that other members counted in a window's row. A total is absolute and only
//! raises its word, so updates may be repeated or reordered. It creates a missing row only if the
//! caller asks for that. The accepted epochs run from now - (closed buckets + 1) to now + 2.
// defines: adm-27

use crate::Table;
use crate::evict::Claimant;
use crate::layout::{HEAD, Sub};
use crate::losses::Loss;
use crate::mem::{Fault, Mem};
use crate::probe::Lookup;
use crate::row::remote_index;
use crate::types::Publish;
use crate::word::{Spot, epoch_ahead, tagged, tagged_count, tagged_epoch, tagged_is_of};
use gabion_rule::{ClusterTime, Key, RuleIdx};

impl<M: Mem> Table<M> {
    /// Stores `total`, the cumulative hits in `epoch` that are not in the row's local count: those
    /// of other members and of this member's earlier runs, and local ones from an evicted row. It
    /// only raises the stored value, and claims no row.
    pub fn publish_remote(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
    ) -> Publish {
        let Some(sub) = self.accepting(rule, epoch, now) else {
            return Publish::Stale;
        };
        match self.find_live(sub, &Lookup::of(sub, key), key, now) {
            Some(spot) => self.raise(sub, spot, epoch, total),
            None => Publish::Absent,
        }
    }

    /// As [`Table::publish_remote`], but claims a row for a key that has none. Returns
    /// [`Publish::Absent`] rather than evict a row of the rule that has no quota left, which would
    /// unblock that row's key.
    pub fn publish_remote_or_claim(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
    ) -> Publish {
        self.claim_and_raise(rule, key, epoch, total, now, Claimant::Remote)
    }

    /// As [`Table::publish_remote_or_claim`], but only takes a free row, in a set that is less than
    /// three quarters full.
    pub fn publish_remote_if_room(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
    ) -> Publish {
        self.claim_and_raise(rule, key, epoch, total, now, Claimant::Spare)
    }

    /// Raises the total in the key's row, which it claims if need be. `who` says what the claim may
    /// evict.
    fn claim_and_raise(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
        who: Claimant,
    ) -> Publish {
        let Some(sub) = self.accepting(rule, epoch, now) else {
            return Publish::Stale;
        };
        let lookup = Lookup::of(sub, key);
        match self.claim(sub, sub.format, &lookup, key, now, who) {
            Ok(spot) => self.raise(sub, spot, epoch, total),
            Err(_) => {
                // Usage exports must know that this table lacks counts of the epoch.
                self.note_loss_in(sub, Loss::Here, epoch, now);
                Publish::Absent
            }
        }
    }

    /// The sub-table that takes the rule's totals, if `epoch` is within the accepted range.
    fn accepting(&self, rule: RuleIdx, epoch: u64, now: ClusterTime) -> Option<&Sub> {
        let sub = self.sub(rule)?;
        let ahead = epoch.wrapping_sub(sub.plan.epoch_of(now)) as i64;
        sub.accepts_remote(ahead).then_some(sub)
    }

    /// Raises the row's remote total for `epoch`, unless the row was reused since it was found.
    ///
    /// Epochs that are `sub.remote` apart share a word. The word is overwritten if it is of another
    /// generation, of an earlier epoch, or further ahead than the next epoch that shares it, as
    /// after a backward clock step.
    fn raise(&self, sub: &Sub, spot: Spot, epoch: u64, total: u64) -> Publish {
        let total = u32::try_from(total).unwrap_or(u32::MAX);
        let fmt = sub.format;
        let base = sub.row(spot.line_index);
        let generation = fmt.generation(spot.head);
        let at = base + sub.offset(sub.remote_at + remote_index(sub, epoch));
        loop {
            let old = self.mem.load(at);
            let ours = tagged_is_of(old, generation);
            let ahead = epoch_ahead(&self.mem, tagged_epoch(old), epoch);
            if ours && ahead == 0 {
                let lowers = self.mem.planted(Fault::RemoteLowers);
                if tagged_count(old) >= total && !(lowers && tagged_count(old) != total) {
                    return Publish::Unchanged;
                }
            } else if ours && ahead > 0 && ahead <= sub.remote as i64 {
                // The word has moved on to the next epoch that shares it.
                return Publish::Stale;
            }
            // Check the head between the load and the CAS: while its generation is unchanged, the
            // word cannot be of a later one. Pairs with the CAS by which a claimer takes the row.
            // spec: adm-24
            let alive = fmt.same_owner(self.mem.load(base + HEAD), spot.head);
            if !alive && !self.mem.planted(Fault::RemoteSkipsGeneration) {
                return Publish::Absent;
            }
            let word = if self.mem.planted(Fault::RemoteSkipsGeneration) {
                // Simulates having no generations, by using whichever is current.
                tagged(fmt.generation(self.mem.load(base + HEAD)), epoch, total)
            } else {
                tagged(generation, epoch, total)
            };
            if self.mem.cas(at, old, word).is_ok() {
                break;
            }
        }
        if fmt.same_owner(self.mem.load(base + HEAD), spot.head) {
            Publish::Published
        } else {
            Publish::Absent
        }
    }
}
