//! Chooses the per-origin digests to announce, and compares those that arrive.
//!
//! A member sends its own digests only after all published rows, so without loss they match even
//! for hot keys. spec: rep-6
//!
//! - A *digest list* covers every epoch group at once, when a link comes up or has lost rows.
//!   spec: rep-8
//! - Each keepalive carries one of this member's own digests, in rotation.
//! - Each keepalive also carries one digest of a *departed* origin, which has no live session to
//!   announce its own. A member skips a digest that a peer with a lower node id has announced
//!   lately, so the lowest holder does the work, and holders that disagree still find out.
//!   spec: rep-10
//!
//! A member that uses forwarding sends none of these, because its whole digests (see `entropy`)
//! cover every origin. Nor does it announce unreachable peers, because forwarded updates route
//! around broken links.
// defines: dis-10

use gabion_rule::Monotonic;
use gabion_wire::{Digest, Origin, Scope};

use crate::context::Context;
use crate::forwarding::Forwarding;
use crate::limits::SECOND;
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::repair::state::Session;
use crate::repair::{Repairer, Subject, Summary};
use crate::store::origins::OriginIdx;
use crate::store::{Backoff, OriginSum, low_half};

/// How long to skip a digest after a peer with a lower node id has announced the same one.
const SERVED_FOR_NS: u64 = 90 * SECOND;
/// Most steps per keepalive in the search for a digest to announce.
const FOREIGN_STEPS: usize = 64;
/// The most times that a digest's repair backoff doubles.
const MAX_DOUBLINGS: u8 = 6;

impl Repairer {
    /// This member's digest of one epoch group; `None` when it holds nothing of that origin. An
    /// `origin` of `None` is this member itself.
    pub(super) fn digest_of(group: u32, origin: Option<OriginIdx>, cx: &Context) -> Option<Digest> {
        let s = cx.cells.group(group)?;
        let (rows, hash, name) = match origin {
            None => (s.own_rows, s.own_sum, None),
            Some(o) => {
                let sum = s.origin(o)?;
                (sum.rows, sum.sum, Some(cx.cells.origins().name(o)?))
            }
        };
        let limiter = cx.limiters.wire_name(s.limiter, s.epoch)?;
        (rows > 0).then_some(Digest {
            scope: Scope {
                limiter,
                epoch: s.epoch,
                origin: name,
            },
            rows,
            hash,
        })
    }

    /// Whether the origin has no live session to serve its own counts.
    fn has_departed(origin: Origin, membership: &Membership, cx: &Context) -> bool {
        origin != cx.me
            && !membership
                .links()
                .iter()
                .any(|l| l.is_up() && l.origin() == Some(origin))
    }

    /// Continues a link's digest list until `out` has `most` entries, and clears the list once it
    /// is complete.
    ///
    /// In each epoch group this member's own digest comes first, so `list.origins` is one more than
    /// the index of the next remote origin. An epoch that is about to end is left out.
    pub(super) fn list_digests(
        session: &mut Session,
        link: &Link,
        most: usize,
        out: &mut Vec<Digest>,
        membership: &Membership,
        cx: &Context,
    ) {
        let Some(mut list) = session.list else { return };
        while out.len() < most {
            let Some((group_id, group)) = cx.cells.group_after(list.after) else {
                session.list = None;
                return;
            };
            let name = (group.limiter, group.epoch);
            if cx.is_lasting(group.limiter, group.epoch) {
                if list.origins == 0 {
                    out.extend(Self::digest_of(group_id, None, cx));
                    list.origins = 1;
                }
                while out.len() < most {
                    let Some(sum) = group.origins.get(list.origins - 1) else {
                        break;
                    };
                    list.origins += 1;
                    // The list includes the peer's own counts, which the peer may have lost, the
                    // origins whose rows this member passes on because they cannot reach the peer,
                    // and on request (`foreign`) the departed origins.
                    if cx.cells.origins().name(sum.origin).is_some_and(|o| {
                        link.origin() == Some(o)
                            || link.relays(o)
                            || (list.foreign && Self::has_departed(o, membership, cx))
                    }) {
                        out.extend(Self::digest_of(group_id, Some(sum.origin), cx));
                    }
                }
                // The frame is full, and the next one continues in this epoch group.
                if group.origins.len() >= list.origins {
                    break;
                }
            }
            list.after = Some(name);
            list.origins = 0;
        }
        session.list = Some(list);
    }

    /// The next own digest in a link's keepalive rotation. After the last epoch group it returns
    /// `None` once, and then starts again.
    pub(super) fn rotate_digest(session: &mut Session, cx: &Context) -> Option<Digest> {
        for _ in 0..FOREIGN_STEPS {
            let Some((group_id, group)) = cx.cells.group_after(session.rotate) else {
                session.rotate = None;
                return None;
            };
            session.rotate = Some((group.limiter, group.epoch));
            if cx.is_lasting(group.limiter, group.epoch)
                && let Some(digest) = Self::digest_of(group_id, None, cx)
            {
                return Some(digest);
            }
        }
        None
    }

    /// The next digest of a departed origin that no peer with a lower node id is serving. The
    /// announcer keeps the place in the walk over all epoch groups and their origins. spec: rep-10
    fn next_departed_digest(&mut self, membership: &Membership, cx: &Context) -> Option<Digest> {
        let now = cx.now.mono;
        for _ in 0..FOREIGN_STEPS {
            let index = std::mem::take(&mut self.announcer.next_origin);
            let Some((group_id, group)) = cx.cells.group_after(self.announcer.after) else {
                self.announcer.after = None;
                return None;
            };
            let Some(sum) = group.origins.get(index).copied() else {
                self.announcer.after = Some((group.limiter, group.epoch));
                continue;
            };
            let lasting = cx.is_lasting(group.limiter, group.epoch);
            self.announcer.next_origin = index + 1;
            let served =
                now < sum.served_at + SERVED_FOR_NS && Self::still_serves(&sum, membership);
            let gone = cx
                .cells
                .origins()
                .name(sum.origin)
                .is_some_and(|o| Self::has_departed(o, membership, cx));
            if lasting
                && gone
                && !served
                && let Some(digest) = Self::digest_of(group_id, Some(sum.origin), cx)
            {
                return Some(digest);
            }
        }
        None
    }

    /// Once per keepalive interval, picks the departed origin's digest that all links carry.
    pub(crate) fn choose_departed_digest(
        &mut self,
        forwarding: &Forwarding,
        membership: &Membership,
        cx: &Context,
    ) {
        let now = cx.now.mono;
        if now >= self.announcer.until {
            // With forwarding, whole digests cover the departed origins.
            self.announcer.digest = if forwarding.is_active() {
                None
            } else {
                self.next_departed_digest(membership, cx)
            };
            self.announcer.until = now + cx.t.idle_heartbeat_ns;
        }
    }

    /// Whether the process that announced the same digest has been up ever since. A peer that has
    /// reconnected may have restarted without those counts.
    fn still_serves(sum: &OriginSum, membership: &Membership) -> bool {
        membership.links().iter().filter(|l| l.is_up()).any(|l| {
            l.origin().is_some_and(|o| o.node == sum.served_by)
                && l.up_since() <= Some(sum.served_at)
        })
    }

    /// Compares a peer's digest with the local counts, and queues a repair if they differ.
    pub(crate) fn on_digest(
        &mut self,
        link_id: usize,
        digest: &Digest,
        membership: &Membership,
        cx: &mut Context,
    ) {
        cx.stats.digests_in += 1;
        let Digest { scope, rows, hash } = *digest;
        let Some(limiter) = cx.accept_scope(scope.limiter, scope.epoch, 0) else {
            return;
        };
        let Some(sender) = membership.links().get(link_id).and_then(Link::origin) else {
            return;
        };
        // A digest that names no origin is about the sender's own counts.
        let direct = scope.origin.is_none();
        if !cx.is_lasting(limiter, scope.epoch) {
            return;
        }
        let origin = scope.origin.unwrap_or(sender);
        // The epoch group is created if need be, since this member may have missed the entire
        // epoch.
        let Ok(group) = cx.cells.group_or_new(limiter, scope.epoch) else {
            return;
        };
        // The archive of another set of origins could count hits twice, and must not be merged.
        if !cx.cells.accepts(group, origin) {
            return;
        }
        let now = cx.now.mono;
        if Self::held_digest(group, origin, cx) == Some(Summary { rows, hash }) {
            cx.stats.digests_matched += 1;
            if let Some(backoff) = Self::backoff(group, origin, cx) {
                *backoff = Backoff::default();
            }
            // The digests match, so a pending repair is unnecessary.
            let subject = Subject {
                limiter,
                epoch: scope.epoch,
                origin,
            };
            self.repairs.cancel(link_id, subject);
            // That peer announces this third origin, so this member can stop doing so.
            if !direct && sender.node < cx.me.node {
                Self::mark_served(group, origin, sender.node, now, cx);
            }
            return;
        }
        cx.stats.digests_mismatched += 1;
        if !direct {
            // The holders disagree, so this member announces its own digest again.
            Self::mark_served(group, origin, 0, now, cx);
        }
        // A peer without rows has nothing to send.
        if rows > 0 {
            self.want_repair(link_id, group, origin, rows, hash, cx);
        }
    }

    /// The row count and hash of the counts of `origin` in an epoch group; `None` if the epoch
    /// group is gone.
    pub(super) fn held_digest(group: u32, origin: Origin, cx: &Context) -> Option<Summary> {
        let s = cx.cells.group(group)?;
        if origin == cx.me {
            return Some(Summary {
                rows: s.own_rows,
                hash: s.own_sum,
            });
        }
        let held = cx.cells.origins().find(origin).and_then(|o| s.origin(o));
        Some(held.map_or_else(Summary::default, |held| Summary {
            rows: held.rows,
            hash: held.sum,
        }))
    }

    /// Resets the backoff for a member that has reconnected, since earlier replies may have been
    /// lost. spec: rep-9
    pub(super) fn forget_backoff(origin: Origin, cx: &mut Context) {
        let Some(idx) = cx.cells.origins().find(origin) else {
            return;
        };
        cx.cells
            .each_sum(idx, &mut |sum| sum.backoff = Backoff::default());
    }

    /// Records the node id of the peer that announces a departed origin's digest; 0 for none.
    fn mark_served(group: u32, origin: Origin, by: u64, now: Monotonic, cx: &mut Context) {
        let Some(idx) = cx.cells.origins().find(origin) else {
            return;
        };
        if let Some(sum) = cx.cells.held_sum(group, idx) {
            sum.served_by = by;
            sum.served_at = now;
        }
    }

    /// The repair backoff of an origin in an epoch group, which is created if necessary.
    pub(super) fn backoff(group: u32, origin: Origin, cx: &mut Context) -> Option<&mut Backoff> {
        if origin == cx.me {
            return cx.cells.own_backoff(group);
        }
        let idx = cx.cells.intern(origin)?;
        Some(&mut cx.cells.sum_of(group, idx)?.backoff)
    }

    /// Queues a repair unless the same digest is backed off or its rows would not fit. spec: rep-9
    fn want_repair(
        &mut self,
        link_id: usize,
        group: u32,
        origin: Origin,
        rows: u32,
        hash: u64,
        cx: &mut Context,
    ) {
        let now = cx.now.mono;
        let base = cx.t.repair_backoff_ns;
        let held = Self::held_digest(group, origin, cx).map_or(0, |held| held.rows);
        // A saturated epoch group has lost counts to a full store, and would lose them again.
        let full = self.repairs.is_full() || cx.cells.is_saturated(group);
        let Some(s) = cx.cells.group(group) else {
            return;
        };
        let subject = Subject {
            limiter: s.limiter,
            epoch: s.epoch,
            origin,
        };
        let queued = self.repairs.contains(subject);
        let Some(backoff) = Self::backoff(group, origin, cx) else {
            return;
        };
        // A peer that evicted rows never matches, and has nothing new until its digest changes.
        let futile =
            rows < held && backoff.doublings == MAX_DOUBLINGS && backoff.hash == low_half(hash);
        if now < backoff.next_at || full || queued || futile {
            cx.stats.repairs_backed_off += 1;
            return;
        }
        // The wait is set as if the repair will change nothing. `repair_ended` shortens it if the
        // repair raises counts or gets no reply.
        backoff.hash = low_half(hash);
        backoff.next_at = now + (base << backoff.doublings);
        backoff.doublings = (backoff.doublings + 1).min(MAX_DOUBLINGS);
        self.repairs
            .push(link_id, subject, Summary { rows, hash }, held);
    }
}
