//! Control commands: limiter resets, flag changes and key resets, issued here or received from
//! peers.
//!
//! Counts only grow, so no command changes one. Each is merged into the registers, from where it
//! reaches every member. Retirements and retained limiters are tombstones like key resets, so they
//! arrive here as well.

use std::collections::BTreeSet;

use gabion_rule::{ControlCommand, Key, RuleIdx, Share};
use gabion_wire::{FlagEntry, FlagIter, GenerationEntry, GenerationIter, KeyReset, Tombstone};

use crate::api::{Note, Now};
use crate::node::Node;
use crate::registers::{ControlError, Merged};
use crate::resets::Counter;
use crate::retirement::Subject;

impl Node {
    /// Resets a limiter (`gabion_rule::limiter_name`) by raising its reset generation. Its counters
    /// restart here immediately, and on each member that learns of it. Returns the new generation.
    ///
    /// # Errors
    /// [`ControlError`]; nothing changed.
    // spec: ord-3
    pub fn raise_generation(&mut self, limiter: u64, now: Now) -> Result<u32, ControlError> {
        self.advance_to(now);
        let seconds = u32::try_from(now.cluster.as_secs()).unwrap_or(u32::MAX);
        let generation = self.registers.next_generation(limiter, seconds)?;
        let merged = self.registers.merge_generation(GenerationEntry {
            limiter,
            generation,
        });
        self.merged(merged);
        match merged {
            Merged::Refused => Err(ControlError::Full),
            _ => Ok(generation),
        }
    }

    /// Sets a flag (`gabion_rule::flag_name`) to be on for a `share` of the keys; `None` restores
    /// its declared default.
    ///
    /// # Errors
    /// [`ControlError`]; nothing changed.
    pub fn set_flag(
        &mut self,
        flag: u64,
        share: Option<Share>,
        now: Now,
    ) -> Result<(), ControlError> {
        self.advance_to(now);
        let version = self.registers.next_version(flag, now.cluster.as_millis())?;
        let merged = self.registers.merge_flag(FlagEntry {
            flag,
            version,
            node: self.cx.me.node,
            percent: share.map(Share::get),
        });
        self.merged(merged);
        match merged {
            Merged::Refused => Err(ControlError::Full),
            _ => Ok(()),
        }
    }

    /// Merges generations and flags from before this node was created, and replicates them.
    pub fn remember(&mut self, generations: &[GenerationEntry], flags: &[FlagEntry]) {
        for entry in generations {
            let merged = self.registers.merge_generation(*entry);
            self.merged(merged);
        }
        for entry in flags {
            let merged = self.registers.merge_flag(*entry);
            self.merged(merged);
        }
    }

    /// Every known reset generation.
    pub fn generations(&self) -> impl Iterator<Item = GenerationEntry> + '_ {
        self.registers.generations()
    }

    /// Every flag that was set.
    pub fn flags(&self) -> impl Iterator<Item = FlagEntry> + '_ {
        self.registers.flags()
    }

    /// The register log position of the latest change; 0 before the first.
    pub fn control_head(&self) -> u64 {
        self.registers.head()
    }

    /// The register log position of the latest reset, flag change, ban or exemption. Unlike
    /// [`Node::control_head`], it ignores bookkeeping such as customers' names and retirements.
    pub fn commands_head(&self) -> u64 {
        self.registers.head_of_commands()
    }

    /// The current values of the generations and flags that changed after log position `position`;
    /// all of them after 0.
    pub fn control_since(&self, position: u64) -> impl Iterator<Item = ControlCommand> + '_ {
        self.registers.commands_after(position)
    }

    /// Runs `merge` for registers that have arrived on a link. If the link had nothing else to
    /// send, it skips the new log entries, so that they are not sent back. spec: ord-11
    pub(super) fn merge_without_echo(&mut self, link_id: usize, merge: impl FnOnce(&mut Node)) {
        let up_to_date = self
            .replication
            .has_sent_registers(link_id, &self.registers);
        merge(self);
        self.replication
            .skip_received_registers(link_id, up_to_date, &self.registers);
    }

    pub(super) fn on_generations(&mut self, link_id: usize, generations: GenerationIter<'_>) {
        self.merge_without_echo(link_id, |node| {
            for entry in generations {
                let merged = node.registers.merge_generation(entry);
                node.merged_from_peer(merged);
            }
        });
    }

    pub(super) fn on_flags(&mut self, link_id: usize, flags: FlagIter<'_>) {
        self.merge_without_echo(link_id, |node| {
            for entry in flags {
                let merged = node.registers.merge_flag(entry);
                node.merged_from_peer(merged);
            }
        });
    }

    pub(super) fn on_tombstones(&mut self, link_id: usize, tombstones: &[Tombstone]) {
        let mut follow_ups = Vec::new();
        self.merge_without_echo(link_id, |node| {
            follow_ups = node.apply_tombstones(tombstones)
        });
        // The follow-ups are resets that this member has derived. The sender does not have them, so
        // they are applied outside `merge_without_echo` and go to the sender as well.
        self.apply_tombstones(&follow_ups);
    }

    fn merged_from_peer(&mut self, merged: Merged) {
        self.cx.stats.registers_newer += u64::from(merged == Merged::Newer);
        self.merged(merged);
    }

    /// Acts on the outcome of a merge into the registers.
    pub(super) fn merged(&mut self, merged: Merged) {
        match merged {
            Merged::Newer => {
                self.cx.due.invalidate(); // every link has a register to send
                self.cx.stats.registers = self.registers.len() as u64;
            }
            Merged::Refused => {
                self.cx.stats.refused_registers += 1;
                self.cx.note(Note::RegistersFull);
            }
            Merged::Same | Merged::Older => {}
        }
    }

    /// Forgives all known hits of these keys, on every member. spec: ord-12
    ///
    /// # Errors
    /// [`ControlError::TooManyResets`]; nothing changed.
    pub fn reset_keys(&mut self, keys: &[(RuleIdx, Key)], now: Now) -> Result<(), ControlError> {
        self.advance_to(now);
        // A key's refunds are counted under a second key. That key is reset too, because refunds
        // that stayed would cancel later hits. spec: bud-5
        let refunds = keys.iter().map(|&(limiter, key)| (limiter, key.refunds()));
        let refunds = refunds.filter(|&(limiter, key)| self.counter(limiter, key).is_known());
        let resets = keys
            .iter()
            .copied()
            .chain(refunds)
            .flat_map(|(limiter, key)| self.counter(limiter, key).reset_all());
        let resets: Vec<_> = resets.map(Tombstone::Reset).collect();
        if resets.len() > self.registers.tombstones().resets_left() {
            return Err(ControlError::TooManyResets);
        }
        // The resets forgive this member's unpublished hits too, so peers must get those hits.
        self.replication
            .publish_all(&mut self.forwarding, &mut self.cx);
        self.merge_tombstones(&resets);
        Ok(())
    }

    /// How much of a key's total in a window's epoch was forgiven by a reset.
    pub fn forgiven(&self, limiter: RuleIdx, key: Key, epoch: u64) -> u64 {
        if self.registers.tombstones().is_empty() {
            return 0;
        }
        self.counter(limiter, key).forgiven(epoch)
    }

    /// The keys that were reset since the last call. The caller must rebuild their rows in the
    /// counter table.
    pub fn take_reset_keys(&mut self) -> BTreeSet<(RuleIdx, Key)> {
        self.cx.outbox.take_resets()
    }

    /// The keys for which a peer or a file had a higher count of this member's own hits than the
    /// node did, since the last call. Their rows may lack those hits. spec: pmp-12
    pub fn take_returned_keys(&mut self) -> Vec<(RuleIdx, Key)> {
        self.cx.outbox.take_returned()
    }

    /// The cluster time of a key's latest reset, in milliseconds.
    pub fn last_reset_ms(&self, limiter: RuleIdx, key: Key) -> Option<u64> {
        // A token bucket's resets are stored under the wire name of its intervals. `series` is a
        // sample interval, whose epoch selects that name. For a window, any epoch gives its name.
        let series = self.cx.limiters.series(limiter);
        let epoch = series.map_or(0, |series| series.epoch());
        let name = self.cx.limiters.wire_name(limiter, epoch)?;
        let resets = self.registers.tombstones().resets(key, name, 0);
        resets.map(|reset| reset.at_ms).max()
    }

    /// The cluster time in milliseconds of a key's latest reset under any limiter, among those that
    /// had arrived at a value of [`Node::control_head`]. The pump uses it to lift a ban that began
    /// after a reset of which this member had yet to learn. spec: ban-10
    pub fn reset_ms_at(&self, key: Key, position: u64) -> Option<u64> {
        let resets = self.registers.tombstones().resets_of(key);
        let arrived = resets.filter(|(_, pos)| *pos <= position);
        arrived.map(|(reset, _)| reset.at_ms).max()
    }

    /// The tombstones that arrived after a value of [`Node::control_head`]; all of them after 0.
    /// A saved copy needs them ahead of the counts that are exported afterwards.
    pub fn tombstones_since(&self, position: u64) -> Vec<Tombstone> {
        self.registers.tombstones_after(position).collect()
    }

    /// Merges tombstones as if a peer had sent them.
    pub fn merge_tombstones(&mut self, tombstones: &[Tombstone]) {
        let follow_ups = self.apply_tombstones(tombstones);
        self.apply_tombstones(&follow_ups);
    }

    /// Sets whether saved counts are still being restored. Meanwhile this member retires no origins
    /// itself, but still applies the retirements that it receives.
    ///
    /// Retiring an origin merges the counts that are known here, which are incomplete until then.
    pub fn set_restoring(&mut self, restoring: bool) {
        self.restoring = restoring;
        self.review_tombstones();
    }

    /// The value last passed to [`Node::set_restoring`].
    pub fn is_restoring(&self) -> bool {
        self.restoring
    }

    /// A view of one key's counts and resets.
    pub(super) fn counter(&self, limiter: RuleIdx, key: Key) -> Counter<'_> {
        Counter {
            limiter,
            key,
            now: self.cx.now.cluster,
            cells: &self.cx.cells,
            limiters: &self.cx.limiters,
            tombstones: self.registers.tombstones(),
        }
    }

    /// Applies tombstones.
    ///
    /// The debt in a token bucket's checkpoints includes hits that a reset forgives, so this
    /// returns further resets that void the checkpoints held here. spec: ord-14
    fn apply_tombstones(&mut self, tombstones: &[Tombstone]) -> Vec<Tombstone> {
        let mut retired = Vec::new();
        let mut follow_ups = Vec::new();
        for tombstone in tombstones {
            match *tombstone {
                // A reset with an expiry of 0 forgives nothing. It is the state file's encoding of
                // a *base*, the hits that an earlier reset took out of a row (see `saved`).
                Tombstone::Reset(KeyReset { until_ms: 0, .. }) => {} // a saved base
                Tombstone::Reset(reset) => {
                    follow_ups.extend(self.apply_reset(reset).into_iter().map(Tombstone::Reset))
                }
                Tombstone::Retirement(retirement) => match Subject::of(&retirement) {
                    Subject::Limiter(limiter) => self.retain(limiter),
                    _ => {
                        if self.store_tombstone(*tombstone) {
                            retired.push(retirement);
                        }
                    }
                },
            }
        }
        if !retired.is_empty() {
            // Retiring moves counts between origins, so the snapshots that are being sent to peers
            // must start over.
            self.cx.cells.retire(retired, self.cx.me);
            self.replication.rescan_snapshots();
        }
        follow_ups
    }

    /// Stores a key reset. If it empties a token bucket later than any earlier reset did, returns
    /// the resets for that bucket's checkpoints.
    fn apply_reset(&mut self, reset: KeyReset) -> Vec<KeyReset> {
        let limiter = self.cx.limiters.named(reset.limiter);
        let before_ms = limiter.and_then(|limiter| self.counter(limiter, reset.key).emptied_ms());
        if !self.store_tombstone(Tombstone::Reset(reset)) {
            return Vec::new();
        }
        // A reset of a limiter that this member lacks is only stored and passed on.
        let Some(limiter) = limiter else {
            return Vec::new();
        };
        self.cx.outbox.key_was_reset(limiter, reset.key);
        let counter = self.counter(limiter, reset.key);
        if counter.emptied_ms() > before_ms {
            counter.void_checkpoints(reset.at_ms)
        } else {
            Vec::new()
        }
    }

    /// Stores a tombstone, and returns whether it was new.
    pub(super) fn store_tombstone(&mut self, tombstone: Tombstone) -> bool {
        let merged = self.registers.merge_tombstone(tombstone);
        self.merged(merged);
        merged == Merged::Newer
    }

    /// Publishes an own count that a peer or a file has raised. If the key was reset, its row must
    /// be rebuilt as well. `id` is the count's cell.
    pub(super) fn own_count_returned(&mut self, group: u32, id: u32) {
        self.replication
            .queue(group, id, &mut self.forwarding, &mut self.cx);
        let key = self.cx.cells.cell(id).key();
        let Some((limiter, epoch)) = self.cx.cells.group(group).map(|s| (s.limiter, s.epoch))
        else {
            return;
        };
        self.cx.outbox.own_count_returned(limiter, key);
        if self.forgiven(limiter, key, epoch) > 0 {
            self.cx.outbox.key_was_reset(limiter, key);
        }
    }
}
