//! Exports counts for a state file or a successor, and restores them. Restored counts merge by
//! maximum, so a copy that is stale or loaded twice does no harm.

use std::collections::BTreeMap;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::{KeyReset, origin_weight};

use crate::api::{Count, Input, Now};
use crate::node::Node;
use crate::node::exports::LOSS_MARK;
use crate::renumbering::Renumbering;
use crate::store::Refused;

/// The part of this incarnation's count that a reset has taken out of the key's row.
///
/// A reset clears the row, but replicated counts only grow, so the pump adds the base to the row's
/// count. A key that is reset after 70 local hits has a base of 70. Five hits later its row shows
/// 5, and this member publishes 75. Bases are saved, so that they survive a reload. spec: pmp-16
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// Which limiter.
    pub limiter: RuleIdx,
    /// Which key.
    pub key: Key,
    /// Which epoch, or [`crate::Interval::epoch`].
    pub epoch: u64,
    /// How many hits.
    pub count: u32,
    /// The pump rebuilds a key's row after each reset. This is the sequence number of the rebuild
    /// that produced the base.
    pub rebuild: u64,
}

#[derive(Debug, Default)]
pub(super) struct Bases {
    /// The bases to be saved, by limiter, key and epoch.
    kept: BTreeMap<(RuleIdx, Key, u64), Base>,
    /// The bases that were loaded, until the pump takes them.
    restored: Vec<Base>,
}

impl Bases {
    pub(super) fn renumber(&mut self, renumbering: &Renumbering) {
        renumbering.map(&mut self.kept, |(limiter, ..)| limiter);
        for ((limiter, ..), base) in &mut self.kept {
            base.limiter = *limiter;
        }
        self.restored
            .retain_mut(|base| renumbering.apply(&mut base.limiter));
    }
}

impl Node {
    /// About `batch` counts from `cursor` on, and the next cursor unless the scan is complete.
    /// A scan starts at 0 and sees every count that exists throughout it.
    ///
    /// The cursor is the id of a cell.
    pub fn export(&self, mut cursor: u32, batch: usize) -> (Vec<Count>, Option<u32>) {
        let mut counts = Vec::with_capacity(batch);
        let mut remote = Vec::new();
        for id in (cursor..self.cx.cells.id_limit()).take(batch) {
            if counts.len() >= batch {
                break;
            }
            cursor = id + 1;
            let cells = &self.cx.cells;
            let Some(group) = cells.group_of(id).and_then(|group| cells.group(group)) else {
                continue;
            };
            let Some(limiter) = self.cx.limiters.wire_name(group.limiter, group.epoch) else {
                continue;
            };
            let cell = cells.cell(id);
            cells.counts_of(id, &mut remote);
            let named = remote
                .iter()
                .filter_map(|&(origin, value)| Some((cells.origins().name(origin)?, value)));
            let own = (cell.own > 0).then_some((self.cx.me, cell.own));
            let all = named.chain(own);
            counts.extend(all.map(|(origin, value)| Count {
                limiter,
                epoch: group.epoch,
                origin,
                key: cell.key(),
                value,
            }));
        }
        let next = (cursor < self.cx.cells.id_limit()).then_some(cursor);
        if next.is_none() {
            // The marks that say which epochs lack counts come last. A full store may have no cell
            // for them.
            counts.extend(self.saved_loss_marks());
        }
        (counts, next)
    }

    /// Merges exported counts as if a peer had sent them, so merging twice changes nothing.
    /// Returns how many belong to a known limiter and a live epoch.
    pub fn restore(&mut self, counts: &[Count], now: Now) -> usize {
        self.advance_to(now);
        // Restored counts may be stale, so the member must still fetch a copy from a peer.
        self.replication.note_restore();
        let mut live = 0;
        for count in counts.iter().filter(|count| count.value > 0) {
            // Expired counts are normal here, so they are not counted as dropped rows.
            let Some(limiter) = self.cx.accept_scope(count.limiter, count.epoch, 0) else {
                continue;
            };
            live += 1;
            if let Err(why) = self.restore_one(limiter, count) {
                self.cx.refused(why, Some(count.origin));
            }
        }
        self.handle(Input::Tick, now);
        live
    }

    /// Merges one count. `LOSS_MARK` is a reserved key, which says that its epoch lacks counts.
    fn restore_one(&mut self, limiter: RuleIdx, count: &Count) -> Result<(), Refused> {
        let cells = &mut self.cx.cells;
        if count.key == LOSS_MARK {
            cells.restore_loss_mark(limiter, count.epoch);
        }
        let group = cells.group_or_new(limiter, count.epoch)?;
        if count.origin == self.cx.me {
            let id = cells.find_or_insert(group, count.key, None, count.value)?;
            // The count is higher than the node's, so it is published and the pump is told.
            if cells.raise_own(id, count.value) {
                self.own_count_returned(group, id);
            }
            return Ok(());
        }
        // An archive is skipped if it covers other origins than the archive here, since hits could
        // count twice.
        if !cells.accepts(group, count.origin) {
            return Ok(());
        }
        let origin = cells
            .intern_on(group, count.origin)
            .ok_or(Refused::Origins)?;
        let id = cells.find_or_insert(group, count.key, Some(origin), count.value)?;
        if cells.raise_remote(group, id, origin, count.value)? > 0 {
            // The new total leaves less quota, which can make unpublished local hits urgent.
            self.cx.queue_total(id);
            self.replication
                .requeue(group, id, &mut self.forwarding, &mut self.cx);
        }
        Ok(())
    }

    /// Keeps a base until its epoch stops counting, to be saved with the counts.
    pub fn keep_base(&mut self, base: Base) {
        // A member that its peers have retired as departed rebuilds every row, and its next
        // incarnation starts without bases.
        if base.count > 0 && !self.is_retired() {
            self.bases
                .kept
                .insert((base.limiter, base.key, base.epoch), base);
        }
    }

    /// This incarnation's bases from saved state, once all of that has been restored.
    pub fn take_restored_bases(&mut self) -> Vec<Base> {
        if self.restoring {
            return Vec::new();
        }
        std::mem::take(&mut self.bases.restored)
    }

    /// Drops the bases of epochs that no longer count.
    pub(super) fn expire_bases(&mut self) {
        let cx = &self.cx;
        self.bases.kept.retain(|&(limiter, _, epoch), _| {
            cx.now.cluster < cx.cells.needed_until(limiter, epoch)
        });
    }

    /// Encodes the bases as key resets that have expired, which the state file can already hold.
    /// The limiter's name is XORed with a hash of this member's node id and incarnation, so that
    /// only the same incarnation can restore them.
    pub(super) fn saved_bases(&self) -> impl Iterator<Item = KeyReset> + '_ {
        self.bases.kept.values().filter_map(|base| {
            Some(KeyReset {
                key: base.key,
                limiter: self.cx.limiters.wire_name(base.limiter, base.epoch)?
                    ^ origin_weight(self.cx.me),
                epoch: base.epoch,
                forgiven: base.count.into(),
                at_ms: base.rebuild,
                until_ms: 0,
            })
        })
    }

    /// The inverse of [`Node::saved_bases`]. Another incarnation's base names no known limiter.
    pub(super) fn restore_base(&mut self, saved: KeyReset) {
        let name = saved.limiter ^ origin_weight(self.cx.me);
        if let Some(limiter) = self.cx.limiters.named(name)
            && let Ok(count) = saved.forgiven.try_into()
        {
            self.bases.restored.push(Base {
                limiter,
                key: saved.key,
                epoch: saved.epoch,
                count,
                rebuild: saved.at_ms,
            });
        }
    }
}
