//! Registers: the replicated values that are not counts, such as reset generations, flags and bans.
//!
//! Merging keeps the higher value, so the result does not depend on arrival order and needs no
//! coordinator. The number of registers of each kind is bounded.
//!
//! # Replication
//!
//! A changed register moves to the end of a log that has one entry per register. Each link sends
//! the entries after its cursor, ahead of any counts and at most 24 per frame. These frames require
//! an ack, and a loss rewinds the cursor to the frame's first entry. A link that comes up, or whose
//! peer has restarted, sends the entire log.
//!
//! A newer value from a peer is a change too, and is sent on every other link until it is
//! acknowledged. A control command therefore survives if its writer dies after reaching one peer.
//! The value is not echoed to its sender if that link was up to date, so one command costs between
//! n - 1 and n (n - 1) frames in a cluster of n.
// spec: ord-11
// defines: ord-10

use std::collections::BTreeMap;

use gabion_rule::manual::Name as ManualName;
use gabion_rule::{ControlCommand, Key, Share};
use gabion_wire::limits::MAX_FLAG_VERSION;
use gabion_wire::{
    FlagEntry, FormerKey, FrameWriter, GenerationEntry, ManualBytes, ManualEntry, Tombstone,
    write_former, write_names,
};
use thiserror::Error;

mod former;
mod manual;
mod names;
mod tombstones;

use crate::Now;
use crate::denials::ban_of;
use crate::limits::{MAX_FLAGS, REGISTERS_PER_FRAME};
use former::FormerKeys;
use manual::ManualEntries;
use names::NameLog;
pub use names::NameSource;
use tombstones::Expiry;
pub(crate) use tombstones::Tombstones;

/// The space that a frame reserves for one generation, for one flag, and for a section's head.
const GENERATION_BYTES: usize = 12;
const FLAG_BYTES: usize = 25;
const SECTION_HEAD_BYTES: usize = 3;

/// The registers that travel in one frame.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    generations: Vec<GenerationEntry>,
    flags: Vec<FlagEntry>,
    /// Already encoded, as are `manual` (bans and exemptions) and `former` (keys that left a
    /// lookup).
    tombstones: Vec<u8>,
    manual: ManualBytes,
    former: Vec<u8>,
    /// Customers' names, already encrypted.
    names: Vec<u8>,
}

impl Changes {
    /// The most space that registers take in a frame, which leaves about half of it for counts.
    pub(crate) const MAX_BYTES: usize = 3 * SECTION_HEAD_BYTES + FLAG_BYTES * REGISTERS_PER_FRAME;

    /// The most space that these registers take. The heads of the sections for generations, flags
    /// and tombstones are always counted, and the others only if they are used.
    pub(crate) fn bytes(&self) -> usize {
        let optional = [
            &self.manual.keys,
            &self.manual.later,
            &self.former,
            &self.names,
        ]
        .into_iter();
        let optional = optional.filter(|section| !section.is_empty());
        let optional_bytes: usize = optional.map(|bytes| SECTION_HEAD_BYTES + bytes.len()).sum();
        3 * SECTION_HEAD_BYTES
            + GENERATION_BYTES * self.generations.len()
            + FLAG_BYTES * self.flags.len()
            + self.tombstones.len()
            + optional_bytes
    }

    pub(crate) fn generations_and_flags(&self) -> usize {
        self.generations.len() + self.flags.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.generations_and_flags() == 0
            && self.tombstones.is_empty()
            && self.manual.is_empty()
            && self.former.is_empty()
            && self.names.is_empty()
    }

    /// Writes the sections, and returns whether all of them fitted.
    pub(crate) fn write(&self, w: &mut FrameWriter<'_>) -> bool {
        (self.generations.is_empty() || w.generations(&self.generations).is_ok())
            && (self.flags.is_empty() || w.flags(&self.flags).is_ok())
            && (self.tombstones.is_empty() || w.tombstones(&self.tombstones).is_ok())
            && self.manual.write(w).is_ok()
            && (self.former.is_empty() || write_former(w, &self.former).is_ok())
            && (self.names.is_empty() || write_names(w, &self.names).is_ok())
    }
}

/// Why a control command was rejected. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The limit on reset generations or flags has been reached.
    #[error(
        "this member cannot store more limiter resets or flags, so nothing was changed. Restart \
         all members to drop those that are no longer used"
    )]
    Full,
    /// The register already has its highest possible value.
    #[error(
        "the reset generation or flag version is at its maximum, so nothing was changed. To reset \
         a limiter, rename it (limiter=); for a flag, declare a new one"
    )]
    Exhausted,
    /// The limit on key resets has been reached.
    #[error(
        "too many keys were reset in their current windows, and nothing was changed. Reset the \
         whole limiter, or wait for those windows to end"
    )]
    TooManyResets,
}

/// Which members a control command applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Every member.
    Cluster,
    /// This member only, because it has no gossip.
    Local,
}

/// The outcome of merging a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merged {
    /// It replaced an older value, or had none before.
    Newer,
    /// The same value was already known.
    Same,
    /// A newer value is already known.
    Older,
    /// There is no capacity for another register.
    Refused,
}

/// Identifies a register in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Generation(u64),
    Flag(u64),
    Tombstone(Tombstone),
    Manual(ManualName),
    Former(Key),
}

/// All registers of a member.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registers {
    max_generations: usize,
    /// Each register's value and log position.
    generations: BTreeMap<u64, (u32, u64)>,
    flags: BTreeMap<u64, (FlagEntry, u64)>,
    tombstones: Tombstones,
    manual: ManualEntries,
    former: FormerKeys,
    /// Customers' names take positions in the same sequence, but are listed here and not in `log`.
    pub(crate) names: NameLog,
    /// The register whose latest change is at each position.
    log: BTreeMap<u64, Name>,
    /// The position of the latest change. Positions count from 1.
    head: u64,
    /// The position of the latest change that a peer must have before it is sent a snapshot, the
    /// bulk copy of counts for a member that is catching up.
    head_before_bans: u64,
    /// The position of the latest change that can alter a request's verdict.
    head_of_commands: u64,
}

impl Registers {
    /// With space for `max` reset generations, as many key resets and as many retirements.
    pub(crate) fn new(max: usize) -> Self {
        Registers {
            max_generations: max,
            tombstones: Tombstones::new(max),
            ..Registers::default()
        }
    }

    pub(crate) fn set_capacity(&mut self, max: usize) {
        self.max_generations = max;
        self.tombstones.max = max;
    }

    /// The log position of the latest change; 0 before the first.
    pub(crate) fn head(&self) -> u64 {
        self.head
    }

    /// The position of the latest change that is not a ban, an exemption, a name or a former key.
    /// Those do not affect counts, so a snapshot need not wait for them.
    pub(crate) fn head_before_bans(&self) -> u64 {
        self.head_before_bans
    }

    /// The position of the latest reset, flag change, ban or exemption.
    pub(crate) fn head_of_commands(&self) -> u64 {
        self.head_of_commands
    }

    /// The number of generations and flags. Other registers are not counted.
    pub(crate) fn len(&self) -> usize {
        self.generations.len() + self.flags.len()
    }

    pub(crate) fn generation(&self, limiter: u64) -> u32 {
        self.generations
            .get(&limiter)
            .map_or(0, |(generation, _)| *generation)
    }

    pub(crate) fn flag(&self, flag: u64) -> Option<FlagEntry> {
        self.flags.get(&flag).map(|(entry, _)| *entry)
    }

    pub(crate) fn generations(&self) -> impl Iterator<Item = GenerationEntry> + '_ {
        self.generations
            .iter()
            .map(|(&limiter, &(generation, _))| GenerationEntry {
                limiter,
                generation,
            })
    }

    pub(crate) fn flags(&self) -> impl Iterator<Item = FlagEntry> + '_ {
        self.flags.values().map(|(entry, _)| *entry)
    }

    /// The next generation of a limiter: above the known one, and at least the clock, so that a
    /// member that has not learnt the current generation does not reuse an old one. spec: ord-3
    pub(crate) fn next_generation(&self, limiter: u64, now_s: u32) -> Result<u32, ControlError> {
        let known = self.generation(limiter);
        let next = known.checked_add(1).ok_or(ControlError::Exhausted)?;
        // Cap the clock, so that a wildly wrong one cannot exhaust the range. This is in 2097.
        Ok(next.max(now_s.min(u32::MAX - u32::MAX / 16)))
    }

    /// The next version of a flag, in the same way. spec: ord-5
    pub(crate) fn next_version(&self, flag: u64, now_ms: u64) -> Result<u64, ControlError> {
        let known = self.flag(flag).map_or(0, |entry| entry.version);
        if known >= MAX_FLAG_VERSION {
            return Err(ControlError::Exhausted);
        }
        Ok((known + 1).max(now_ms.min(MAX_FLAG_VERSION / 2)))
    }

    /// Keeps the higher generation. Every limiter starts at 0, which is not stored. spec: ord-4
    pub(crate) fn merge_generation(&mut self, entry: GenerationEntry) -> Merged {
        let GenerationEntry {
            limiter,
            generation,
        } = entry;
        let pos = match self.generations.get(&limiter) {
            Some((known, _)) if *known == generation => return Merged::Same,
            Some((known, _)) if *known > generation => return Merged::Older,
            Some((_, pos)) => Some(*pos),
            None if generation == 0 => return Merged::Same,
            None if self.generations.len() >= self.max_generations => return Merged::Refused,
            None => None,
        };
        let pos = self.move_to_head(pos, Name::Generation(limiter));
        self.generations.insert(limiter, (generation, pos));
        Merged::Newer
    }

    /// Keeps the flag with the higher (version, node, percent). The version follows the clock, so
    /// the last write wins, and the other two resolve ties in the same way everywhere. spec: ord-5
    pub(crate) fn merge_flag(&mut self, entry: FlagEntry) -> Merged {
        let pos = match self.flags.get(&entry.flag) {
            Some((known, _)) if *known == entry => return Merged::Same,
            Some((known, _)) if flag_rank(known) > flag_rank(&entry) => return Merged::Older,
            Some((_, pos)) => Some(*pos),
            None if self.flags.len() >= MAX_FLAGS => return Merged::Refused,
            None => None,
        };
        let pos = self.move_to_head(pos, Name::Flag(entry.flag));
        self.flags.insert(entry.flag, (entry, pos));
        Merged::Newer
    }

    pub(crate) fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// Stores a tombstone if it is new, and removes those that it supersedes from the log.
    pub(crate) fn merge_tombstone(&mut self, tombstone: Tombstone) -> Merged {
        match self.tombstones.insert(tombstone, self.head + 1) {
            Ok((stored, superseded)) => {
                for pos in superseded {
                    self.log.remove(&pos);
                }
                self.move_to_head(None, Name::Tombstone(stored));
                Merged::Newer
            }
            Err(unchanged) => unchanged,
        }
    }

    /// Drops the tombstones that have been expired for a minute, and returns them.
    ///
    /// During that minute a tombstone is out of the log, so it is neither sent nor saved. Otherwise
    /// a member that got it from a peer or a file would start the minute again, and the tombstone
    /// would last for as long as members are replaced. spec: ord-15
    pub(crate) fn expire_tombstones(&mut self, now: Now) -> Vec<Tombstone> {
        let mut dropped = Vec::new();
        let mut revived = BTreeMap::new();
        self.tombstones
            .expire(now, |tombstone, expiry, pos| match expiry {
                // The tombstone's last minute begins.
                Expiry::Lingers => {
                    self.log.remove(&pos);
                }
                Expiry::Revived => {
                    // The clock was wrong, and the tombstone has not expired after all. It returns
                    // to the log, in its old order among the revived.
                    revived.insert(pos, *tombstone);
                }
                Expiry::Dropped => dropped.push(*tombstone),
            });
        for tombstone in revived.into_values() {
            let pos = self.move_to_head(None, Name::Tombstone(tombstone));
            self.tombstones.set_position(&tombstone, pos);
        }
        dropped
    }

    pub(crate) fn tombstones_after(&self, cursor: u64) -> impl Iterator<Item = Tombstone> + '_ {
        self.log
            .range(cursor + 1..)
            .filter_map(|(_, name)| match name {
                Name::Tombstone(tombstone) => Some(*tombstone),
                _ => None,
            })
    }

    /// Moves a changed register to the end of the log, and returns its new position.
    fn move_to_head(&mut self, old: Option<u64>, name: Name) -> u64 {
        if let Some(old) = old {
            self.log.remove(&old);
        }
        self.head += 1;
        self.log.insert(self.head, name);
        // Only a change that affects counts holds up a snapshot.
        match &name {
            Name::Tombstone(tombstone) if ban_of(tombstone).is_some() => {}
            Name::Manual(_) | Name::Former(_) => {}
            _ => self.head_before_bans = self.head,
        }
        match &name {
            Name::Generation(_)
            | Name::Flag(_)
            | Name::Manual(_)
            | Name::Tombstone(Tombstone::Reset(_)) => self.head_of_commands = self.head,
            Name::Former(_) | Name::Tombstone(Tombstone::Retirement(_)) => {}
        }
        self.head
    }

    pub(crate) fn has_changes_after(&self, cursor: u64) -> bool {
        cursor < self.head
    }

    /// Whether a register lifts a ban, and a reset of its key at or before `cursor` may not have
    /// arrived. The peer would find the counter full, and ban the key again. spec: ban-5
    fn awaits_reset(&self, name: &Name, cursor: u64, is_lacked: &dyn Fn(u64) -> bool) -> bool {
        let Name::Tombstone(tombstone) = name else {
            return false;
        };
        // A ban of length 0 lifts the ban.
        let lift = ban_of(tombstone).filter(|(_, ban)| ban.value() == 0);
        lift.is_some_and(|((_, key), _)| {
            let mut resets = self.tombstones.resets_of(key);
            resets.any(|(_, pos)| pos <= cursor && is_lacked(pos))
        })
    }

    /// Whether the next register after `cursor` may be sent. `is_lacked` says whether the peer may
    /// lack the register at a log position.
    pub(crate) fn has_next(&self, cursor: u64, is_lacked: &dyn Fn(u64) -> bool) -> bool {
        if !self.has_changes_after(cursor) {
            return false;
        }
        let next = self.log.range(cursor + 1..).next();
        next.is_none_or(|(_, name)| !self.awaits_reset(name, cursor, is_lacked))
    }

    /// One frame's worth of the registers that changed after `cursor`, and the next cursor.
    ///
    /// The run ends early at a lifting that must wait for a reset (see `awaits_reset`).
    pub(crate) fn changes_after(
        &self,
        cursor: u64,
        is_lacked: &dyn Fn(u64) -> bool,
    ) -> (Changes, u64) {
        let mut changes = Changes::default();
        // Names have a log of their own. A frame carries either a run of names or a run of other
        // registers, so that one cursor covers both logs.
        let next = self.log.range(cursor + 1..).next();
        let next_pos = next.map_or(u64::MAX, |(pos, _)| *pos);
        let room = Changes::MAX_BYTES - changes.bytes() - SECTION_HEAD_BYTES;
        if let Some((sealed, end)) = self.names.section(cursor, next_pos, room) {
            changes.names = sealed;
            return (changes, end);
        }
        let next_name = self.names.next_position(cursor).unwrap_or(u64::MAX);
        // If no register is left before the next name, the cursor moves over the empty positions.
        let mut end = self.head.min(next_name - 1);
        for (pos, name) in self
            .log
            .range(cursor + 1..next_name)
            .take(REGISTERS_PER_FRAME)
        {
            let most_bytes = match name {
                Name::Manual(_) => SECTION_HEAD_BYTES + ManualEntry::MAX_BYTES,
                Name::Former(_) => SECTION_HEAD_BYTES + FormerKey::MAX_BYTES,
                _ => Tombstone::MAX_BYTES,
            };
            let is_full = changes.bytes() + most_bytes > Changes::MAX_BYTES;
            if is_full || self.awaits_reset(name, cursor, is_lacked) {
                break;
            }
            end = *pos;
            match name {
                Name::Generation(limiter) => changes.generations.push(GenerationEntry {
                    limiter: *limiter,
                    generation: self.generation(*limiter),
                }),
                Name::Flag(flag) => changes.flags.extend(self.flag(*flag)),
                Name::Tombstone(tombstone) => tombstone.encode(&mut changes.tombstones),
                Name::Manual(name) => {
                    if let Some(entry) = self.manual(name) {
                        changes.manual.push(entry);
                    }
                }
                Name::Former(id) => {
                    if let Some(entry) = self.former().get(*id) {
                        entry.encode(&mut changes.former);
                    }
                }
            }
        }
        (changes, end)
    }

    /// The current values of all generations and flags that changed after `cursor`.
    pub(crate) fn commands_after(&self, cursor: u64) -> impl Iterator<Item = ControlCommand> + '_ {
        self.log.range(cursor + 1..).filter_map(|(_, name)| {
            Some(match *name {
                Name::Tombstone(_) | Name::Manual(_) | Name::Former(_) => return None,
                Name::Generation(limiter) => ControlCommand::Reset {
                    limiter,
                    generation: self.generation(limiter),
                },
                Name::Flag(flag) => ControlCommand::Flag {
                    flag,
                    share: self.flag(flag)?.percent.and_then(Share::percent),
                },
            })
        })
    }
}

/// Orders the values of one flag. The default (no percentage) sorts below every percentage.
fn flag_rank(entry: &FlagEntry) -> impl Ord + use<> {
    (entry.version, entry.node, entry.percent)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::limits::MAX_GENERATIONS;

    fn generation(limiter: u64, generation: u32) -> GenerationEntry {
        GenerationEntry {
            limiter,
            generation,
        }
    }

    fn flag(flag: u64, version: u64, node: u64, percent: Option<u8>) -> FlagEntry {
        FlagEntry {
            flag,
            version,
            node,
            percent,
        }
    }

    #[test]
    fn merging_is_the_same_in_every_order() {
        let flags = [
            flag(1, 5, 1, Some(10)),
            flag(1, 5, 2, None),
            flag(1, 4, 9, Some(100)),
            flag(1, 5, 2, Some(0)),
        ];
        let generations = [
            generation(7, 3),
            generation(7, 9),
            generation(7, 1),
            generation(8, 2),
        ];
        let mut ends = BTreeSet::new();
        for turn in 0..24usize {
            // Enumerate all permutations of four by factorial digits.
            let mut left: Vec<usize> = (0..4).collect();
            let mut r = Registers::new(MAX_GENERATIONS);
            for (i, base) in [(turn / 6, 4), (turn / 2 % 3, 3), (turn % 2, 2), (0, 1)] {
                assert_eq!(left.len(), base);
                let at = left.remove(i);
                r.merge_flag(flags[at]);
                r.merge_generation(generations[at]);
            }
            let value = |f: FlagEntry| (f.version, f.node, f.percent);
            ends.insert((r.generation(7), r.generation(8), r.flag(1).map(value)));
        }
        assert_eq!(ends.len(), 1, "{ends:?}");
        assert_eq!(ends.first(), Some(&(9, 2, Some((5, 2, Some(0))))));
    }

    #[test]
    fn the_log_has_one_entry_per_register_and_a_cursor_sees_every_change() {
        let mut r = Registers::new(MAX_GENERATIONS);
        assert_eq!(r.merge_generation(generation(1, 1)), Merged::Newer);
        assert_eq!(r.merge_flag(flag(1, 1, 1, None)), Merged::Newer);
        let cursor = r.head();
        for n in 2..500 {
            assert_eq!(r.merge_generation(generation(1, n)), Merged::Newer);
        }
        assert_eq!(r.merge_generation(generation(1, 4)), Merged::Older);
        assert_eq!(r.merge_generation(generation(1, 499)), Merged::Same);
        assert_eq!(r.len(), 2);
        let (
            Changes {
                generations, flags, ..
            },
            end,
        ) = r.changes_after(cursor, &|_| false);
        assert_eq!(
            (generations.as_slice(), flags.len()),
            (&[generation(1, 499)][..], 0)
        );
        assert!(!r.has_changes_after(end));
        assert_eq!(r.commands_after(0).count(), 2);
    }

    #[test]
    fn a_full_set_rejects_new_names_and_updates_known_ones() {
        let names = MAX_GENERATIONS as u64;
        let mut r = Registers::new(MAX_GENERATIONS);
        for n in 0..names {
            assert_eq!(r.merge_generation(generation(n, 1)), Merged::Newer);
            assert_eq!(r.merge_flag(flag(n, 1, 1, None)), Merged::Newer);
        }
        assert_eq!(r.merge_generation(generation(names, 1)), Merged::Refused);
        assert_eq!(r.merge_flag(flag(names, 1, 1, None)), Merged::Refused);
        assert_eq!(r.merge_generation(generation(3, 2)), Merged::Newer);
        assert_eq!(r.merge_flag(flag(3, 2, 1, None)), Merged::Newer);
        assert_eq!(
            (r.generations().count(), r.flags().count()),
            (MAX_GENERATIONS, MAX_FLAGS)
        );
        assert_eq!(r.len(), MAX_GENERATIONS + MAX_FLAGS);
        let mut seen = 0;
        let mut cursor = 0;
        while r.has_changes_after(cursor) {
            let (
                Changes {
                    generations, flags, ..
                },
                end,
            ) = r.changes_after(cursor, &|_| false);
            assert!(end > cursor && generations.len() + flags.len() <= REGISTERS_PER_FRAME);
            seen += generations.len() + flags.len();
            cursor = end;
        }
        assert_eq!(seen, r.len());
    }

    #[test]
    fn a_new_member_picks_a_generation_above_the_existing_one() {
        let mut old = Registers::new(MAX_GENERATIONS);
        for now in [100, 101, 101, 101] {
            let next = old.next_generation(1, now).unwrap();
            assert_eq!(old.merge_generation(generation(1, next)), Merged::Newer);
        }
        assert_eq!(old.generation(1), 103);
        let fresh = Registers::new(MAX_GENERATIONS);
        assert!(fresh.next_generation(1, 200).unwrap() > old.generation(1));
        old.merge_generation(generation(1, u32::MAX));
        assert_eq!(old.next_generation(1, 300), Err(ControlError::Exhausted));
        assert!(fresh.next_generation(1, u32::MAX).unwrap() < u32::MAX);
        old.merge_flag(flag(1, MAX_FLAG_VERSION, 1, None));
        assert_eq!(old.next_version(1, 5), Err(ControlError::Exhausted));
        assert_eq!(fresh.next_version(1, 5), Ok(5));
    }
}
