//! Two numberings of the members: this member's rank among the live members, which is computed, and
//! the ordinals for strict pacing, which are configured. Released names call both a *place*.
//!
//! Both serve *pacing*, in which each member admits its own share of a limit without asking the
//! others. The rank follows the members that are up, so the two sides of a partition number
//! themselves independently. Strict pacing must never over-admit, so it uses an *ordinal* that the
//! operator assigns. Members cannot enforce that ordinals are unique, but warn if they are not.

use std::collections::BTreeMap;

use gabion_wire::Origin;

use crate::api::Note;
use crate::context::Context;
use crate::membership::Membership;

/// A member's rank among the live members, and the replication delay to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Live members, this one included.
    pub members: usize,
    /// Its rank by node id and incarnation, from 0. Members that see the same peers agree on it.
    pub place: usize,
    /// The time for an update to reach the furthest live member, in nanoseconds: one send interval
    /// plus half a round trip.
    pub news_ns: u64,
}

impl Membership {
    /// Sets this member's ordinal. One that is too large for the wire format is not announced.
    pub(crate) fn set_place(&mut self, place: Option<u32>) {
        self.ordinal = place.filter(|place| *place <= gabion_wire::limits::MAX_PLACE);
    }

    /// Records the ordinal that a peer has announced.
    pub(crate) fn on_ordinal(&mut self, link_id: usize, place: u32) {
        if let Some(link) = self.links.get_mut(link_id) {
            link.ordinal = Some(place);
        }
    }

    /// Warns about live members that share an ordinal, since both would use the same share of a
    /// limit.
    ///
    /// A member with strict rules sends its ordinal in every keepalive. Any member that hears the
    /// same ordinal from two members within 2 s reports [`Note::DuplicatePlace`], if both sessions
    /// are at least 2 s old. The wait keeps a restart from looking like a duplicate.
    // defines: pace-10
    pub(crate) fn find_duplicate_ordinals(&mut self, cx: &mut Context) {
        let mut seen: BTreeMap<u32, Origin> = BTreeMap::new();
        seen.extend(self.ordinal.map(|place| (place, cx.me)));
        for link in self.links.iter() {
            if Self::is_settled(link, cx)
                && let Some(place) = link.ordinal
                && let Some(origin) = link.origin()
                && *seen.entry(place).or_insert(origin) != origin
            {
                cx.note(Note::DuplicatePlace {
                    place,
                    node: origin.node,
                    addr: link.addr,
                });
            }
        }
    }

    /// This member's rank. `floor_ns` is the minimum interval between the rounds in which it sends
    /// its counts, and so how long an urgent update may wait.
    pub(crate) fn standing(&self, floor_ns: u64, cx: &Context) -> Standing {
        let me = (cx.me.node, cx.me.incarnation);
        let mut standing = Standing {
            members: 1,
            ..Standing::default()
        };
        let mut trip_ns = 0;
        for link in self.links.live() {
            standing.members += 1;
            if link
                .origin()
                .is_some_and(|origin| (origin.node, origin.incarnation) < me)
            {
                standing.place += 1;
            }
            trip_ns = trip_ns.max(link.tx.srtt_ns);
        }
        standing.news_ns = floor_ns.saturating_add(trip_ns / 2);
        standing
    }
}
