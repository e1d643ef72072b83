//! Records the seconds whose hits a crash may have lost, so that usage exports report them.
//! spec: use-16
//!
//! The peers see a member vanish without a leave message, and the member's next start finds that
//! its state file was not closed. Either writes a replicated note under the incarnation that ended.
//! A peer cannot tell a crash from a partition, so whoever learns that the incarnation has kept its
//! hits withdraws the note.

use std::ops::RangeInclusive;

use gabion_rule::{Key, flag_name};
use gabion_wire::FormerKey;

use crate::node::Node;

/// Stands in place of a lookup's name in every note about a time whose hits may be missing.
pub const LAPSES: u64 = u64::from_be_bytes(*b"a lapse ");
/// A member may keep back hits for a batch, so those of the time before its last frame are in
/// doubt too.
const UNSENT_S: u64 = 2;
/// The first second of a note that is withdrawn. As the greatest number, it wins a merge against
/// the note itself, but not against a later crash.
const WITHDRAWN: u64 = u64::MAX;

#[derive(Clone, Copy)]
struct Crash {
    id: Key,
    from_s: u64,
    until_s: u64,
}

impl Crash {
    fn decode(note: &FormerKey) -> Option<Crash> {
        if note.lookup != LAPSES || note.id.a != id_of(0).a {
            return None;
        }
        let (until_s, rest) = note.sealed.split_first_chunk()?;
        Some(Crash {
            id: note.id,
            from_s: u64::from_be_bytes(*rest.first_chunk()?),
            until_s: u64::from_be_bytes(*until_s),
        })
    }
}

/// A key has room for 48 bits of the incarnation, so its upper bits are folded in.
fn id_of(incarnation: u64) -> Key {
    Key::new(flag_name("crashed"), incarnation ^ (incarnation >> 48))
}

impl Node {
    /// Notes that a run has ended without saving or handing over its hits since `from_s`.
    pub fn note_crash(&mut self, incarnation: u64, from_s: u64) {
        let id = id_of(incarnation);
        let known = self.former_key(id).and_then(Crash::decode);
        // The later end wins a merge, and this note must replace one that was withdrawn.
        let after_known_s = known.map_or(0, |known| known.until_s + 1);
        let until_s = after_known_s.max(self.cx.now.cluster.as_secs());
        self.store_crash(Crash {
            id,
            from_s: from_s.min(until_s),
            until_s,
        });
    }

    /// Says that this run has stopped in good order, and that its state file is loaded.
    pub fn note_saved_run(&mut self, incarnation: u64) {
        self.saved_run = Some(incarnation);
    }

    /// Notes the peers that have vanished, and withdraws the notes of runs that have lost nothing.
    /// Call it regularly.
    pub fn review_crashes(&mut self) {
        let now = self.cx.now;
        for (incarnation, heard_at) in self.membership.take_vanished() {
            let silent_ns = now.mono.nanos_since(heard_at);
            let heard_s = now.cluster.saturating_sub(silent_ns).as_secs();
            self.note_crash(incarnation, heard_s.saturating_sub(UNSENT_S));
        }
        let mut intact = Vec::new();
        for incarnation in self.saved_run.into_iter().chain([self.cx.me.incarnation]) {
            intact.extend(self.open_crash(incarnation));
        }
        for link in self.membership.links().live() {
            let crash = link
                .origin()
                .and_then(|origin| self.open_crash(origin.incarnation));
            // This link may only be slower to time out than that of the member which wrote the
            // note.
            let silent_ns = now.mono.nanos_since(link.last_heard_at());
            let heard_s = now.cluster.saturating_sub(silent_ns).as_secs();
            intact.extend(crash.filter(|crash| heard_s > crash.until_s));
        }
        for crash in intact {
            self.store_crash(Crash {
                from_s: WITHDRAWN,
                ..crash
            });
        }
    }

    /// The seconds since 1970 whose hits a crash may have lost.
    pub fn crashes(&self) -> impl Iterator<Item = RangeInclusive<u64>> + '_ {
        self.former_keys()
            .filter_map(Crash::decode)
            .filter(|crash| crash.from_s != WITHDRAWN)
            .map(|crash| crash.from_s..=crash.until_s)
    }

    fn open_crash(&self, incarnation: u64) -> Option<Crash> {
        let crash = Crash::decode(self.former_key(id_of(incarnation))?)?;
        (crash.from_s != WITHDRAWN).then_some(crash)
    }

    fn store_crash(&mut self, crash: Crash) {
        let now_s = self.cx.now.cluster.as_secs();
        // A note that expired before the note which it replaces would let that come back.
        let replaced_s = self.former_key(crash.id).map_or(0, |note| note.until_s);
        self.merge_former_keys(vec![FormerKey {
            lookup: LAPSES,
            id: crash.id,
            left_s: 0,
            until_s: replaced_s.max(now_s + self.export_horizon_s()),
            sealed: [crash.until_s.to_be_bytes(), crash.from_s.to_be_bytes()].concat(),
        }]);
    }
}
