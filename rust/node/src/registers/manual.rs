//! The registers of bans and exemptions that were given by hand. spec: ban-13

use gabion_rule::internal::manual::Kind;
use gabion_rule::Key;
use gabion_wire::internal::ManualEntry;

use super::{Merged, Name, Registers};
use crate::limits::MAX_MANUAL;

impl Registers {
    /// Keeps the greater term, and the later expiry.
    pub(crate) fn merge_manual(&mut self, mut new: ManualEntry, now_ms: u64) -> Merged {
        if new.until_ms <= now_ms {
            return Merged::Older;
        }
        let name = (new.manual.kind, new.manual.key);
        let pos = match self.manual.get(&name) {
            Some((old, pos)) => {
                let is_later = new.manual.term > old.manual.term;
                if !is_later && new.until_ms <= old.until_ms {
                    return Merged::Older;
                } else if !is_later {
                    new.manual = old.manual.clone();
                }
                new.until_ms = new.until_ms.max(old.until_ms);
                Some(*pos)
            }
            None if self.manual.len() >= MAX_MANUAL => return Merged::Refused,
            None => None,
        };
        let pos = self.move_to_head(pos, Name::Manual(name));
        self.manual.insert(name, (new, pos));
        Merged::Newer
    }

    pub(super) fn manual(&self, name: &(Kind, Key)) -> Option<&ManualEntry> {
        self.manual.get(name).map(|(entry, _)| entry)
    }

    pub(crate) fn manual_after(&self, cursor: u64) -> impl Iterator<Item = &ManualEntry> {
        let log = self.log.range(cursor + 1..);
        log.filter_map(|(_, name)| match name {
            Name::Manual(name) => self.manual(name),
            _ => None,
        })
    }

    pub(crate) fn expire_manual(&mut self, now_ms: u64) {
        let expired = self
            .manual
            .extract_if(.., |_, (entry, _)| entry.until_ms <= now_ms);
        for (_, (_, pos)) in expired {
            self.log.remove(&pos);
        }
    }
}
