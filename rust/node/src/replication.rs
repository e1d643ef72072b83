//! Replication: publishes this member's counts, and streams them to each peer.
//!
//! Rows carry absolute counts, so a repeated or late row does no harm. Whatever gets lost is found
//! by the digests of `repair`.

pub(crate) mod catch_up;
pub(crate) mod deferred;
pub(crate) mod emit;
mod log;
mod send;
mod snapshot;
mod stream;
mod superseded;
mod timestamps;
pub(crate) mod transfer;

use gabion_rule::Monotonic;

use crate::limits::Tunables;
use crate::membership::{LinkEvent, Membership, set_for_link};
use crate::replication::catch_up::CatchUp;
use crate::replication::deferred::Deferred;
use crate::replication::emit::Emitter;
use crate::replication::log::DirtyLog;
use crate::replication::stream::Stream;

pub(crate) struct Replication {
    log: DirtyLog,
    emit: Emitter,
    pub(crate) deferred: Deferred,
    catch_up: CatchUp,
    /// Indexed by link.
    streams: Vec<Stream>,
}

impl Replication {
    pub(crate) fn new(t: &Tunables) -> Self {
        Replication {
            log: DirtyLog::new(t.dirty_log_entries),
            emit: Emitter::default(),
            deferred: Deferred::default(),
            catch_up: CatchUp::default(),
            streams: Vec::new(),
        }
    }

    /// Keeps a link's stream in step with the link.
    ///
    /// A link that reconnects to the same process resumes at its oldest unacknowledged log entry,
    /// so healing a partition costs only the rows that changed. A new process is sent the entire
    /// log if that has at most 4,096 entries, and otherwise catches up by snapshot or by digests.
    /// The list of digests follows once everything published before the link came up is
    /// acknowledged. However far a link is behind, building one frame scans at most 16,384 entries.
    // defines: rep-12
    pub(crate) fn on_link_event(
        &mut self,
        link_id: usize,
        event: &LinkEvent,
        membership: &Membership,
    ) {
        if let LinkEvent::Added | LinkEvent::Removed = event {
            set_for_link(&mut self.streams, link_id, Stream::default());
        }
        let stream = &mut self.streams[link_id];
        match event {
            // The peer has completed a new handshake. It may be a new process, which has none of
            // what was acknowledged so far. `relay` holds other members' rows that were to be
            // passed on to it.
            LinkEvent::Proven { .. } | LinkEvent::Restarted => {
                stream.resume = None;
                stream.relay.clear();
            }
            LinkEvent::Up(_) => {
                stream.cursor = stream.resume.take().unwrap_or(self.log.start());
                // The list of digests waits until the log is acknowledged up to here.
                stream.up_at = self.log.head();
                // Registers and the list of denied keys are sent again from the start.
                stream.register_cursor = 0;
                stream.denial_cursor = 0;
                // The peer's latest status message may already ask for a snapshot; 0 means none.
                let status = membership
                    .links()
                    .get(link_id)
                    .and_then(|link| link.status().peer());
                stream
                    .snapshot
                    .request(status.map_or(0, |peer| peer.snapshot_wanted));
                stream.forget_lost();
            }
            LinkEvent::Down { in_flight, .. } => {
                // `in_flight` is the oldest log position that was sent and not acknowledged.
                stream.resume = Some(stream.oldest_unacked(*in_flight));
                // Resuming there covers the ranges that were waiting to be resent.
                stream.forget_lost();
                stream.snapshot = Default::default();
                stream.relay.clear();
            }
            _ => {}
        }
    }

    pub(crate) fn is_catching_up(&self) -> bool {
        self.catch_up.is_running()
    }

    /// Records that counts were loaded from saved state. They may be stale, so the member still
    /// takes a snapshot.
    pub(crate) fn note_restore(&mut self) {
        self.catch_up.note_restore();
    }

    /// Whether any row has too many unpublished hits to wait for the periodic flush.
    pub(crate) fn has_urgent_rows(&self) -> bool {
        !self.emit.urgent.is_empty()
    }

    /// Whether a row's only unpublished hit, which a quiet member sends at once, has had to wait
    /// for the periodic flush at `since` or later, which the reported bound must allow for.
    pub(crate) fn held_since(&self, since: Monotonic) -> bool {
        self.emit.held_since(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_wire::MAX_FRAME_BYTES;

    use crate::forwarding::Forwarding;
    use crate::frame::{Carried, Plan};
    use crate::membership::acks::Sent;
    use crate::testing::{connected, own_count};

    #[test]
    fn a_lost_row_is_sent_again_on_its_link_only() {
        let (mut membership, mut cx) = connected(2);
        let mut replication = Replication::new(&cx.t);
        let mut forwarding = Forwarding::default();
        while let Some((link_id, event)) = membership.poll_event() {
            replication.on_link_event(link_id, &event, &membership);
        }
        let (group, id) = own_count(5, &mut cx);
        replication.queue(group, id, &mut forwarding, &mut cx);
        replication.publish_all(&mut forwarding, &mut cx);
        let mut send = |replication: &mut Replication| {
            [0, 1].map(|link_id| {
                let mut plan = Plan::new(MAX_FRAME_BYTES, false);
                replication.plan_log(link_id, &mut plan, &mut cx);
                plan.range
            })
        };
        let range = Some((0, 1));
        assert_eq!(send(&mut replication), [range; 2]);
        let carried = Carried {
            range,
            ..Carried::default()
        };
        assert!(!replication.settle_frames(
            1,
            &[Sent {
                seq: 1,
                sent_at: Monotonic::ZERO,
                carried
            }],
            &mut membership
        ));
        assert_eq!(send(&mut replication), [None, range]);
    }
}
