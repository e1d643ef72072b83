//! Announces the ordinals of `pace: strict`, and warns about duplicates.
//!
//! Each member admits its own share of such a limit without asking the others. That must never
//! over-admit, even in a partition, so the operator assigns the ordinals. Members cannot enforce
//! that they are unique.

use std::collections::BTreeMap;

use gabion_wire::Origin;

use crate::api::Note;
use crate::context::Context;
use crate::membership::Membership;

impl Membership {
    /// Sets this member's ordinal. One that is too large for the wire format is not announced.
    pub(crate) fn set_ordinal(&mut self, ordinal: Option<u32>) {
        self.ordinal = ordinal.filter(|ordinal| *ordinal <= gabion_wire::limits::MAX_ORDINAL);
    }

    /// Records the ordinal that a peer has announced.
    pub(crate) fn on_ordinal(&mut self, link_id: usize, ordinal: u32) {
        if let Some(link) = self.links.get_mut(link_id) {
            link.ordinal = Some(ordinal);
        }
    }

    /// Warns about live members that share an ordinal, since both would use the same share of a
    /// limit.
    ///
    /// A member with strict rules sends its ordinal in every keepalive. Any member that hears the
    /// same ordinal from two members within 2 s reports [`Note::DuplicateOrdinal`], if both
    /// sessions are at least 2 s old. The wait keeps a restart from looking like a duplicate.
    // defines: pace-10
    pub(crate) fn find_duplicate_ordinals(&mut self, cx: &mut Context) {
        let mut seen: BTreeMap<u32, Origin> = BTreeMap::new();
        seen.extend(self.ordinal.map(|ordinal| (ordinal, cx.me)));
        for link in self.links.iter() {
            if Self::is_settled(link, cx)
                && let Some(ordinal) = link.ordinal
                && let Some(origin) = link.origin()
                && *seen.entry(ordinal).or_insert(origin) != origin
            {
                cx.note(Note::DuplicateOrdinal {
                    ordinal,
                    node: origin.node,
                    addr: link.addr,
                });
            }
        }
    }
}
