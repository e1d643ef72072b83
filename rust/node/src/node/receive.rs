//! The receive path: checks a datagram, and routes its sections to the components.
//!
//! Any section can change a link, so link events are dispatched after each.

use std::net::SocketAddr;

use gabion_rule::ClusterTime;
use gabion_wire::{
    Ack, Frame, Header, Origin, Parcel, Section, Status, WireError, origin_weight, peek_header,
};

use crate::api::Note;
use crate::membership::acks::Sent;
use crate::node::Node;
use crate::node::parcels::Arrival;

/// How a frame has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Direct,
    /// In an envelope, through a third member. spec: link-21
    Relayed,
}

impl Node {
    /// Handles [`crate::Input::Datagram`], counting dropped frames by cause.
    pub(super) fn on_datagram(&mut self, from: SocketAddr, bytes: &[u8]) {
        self.cx.stats.frames_in += 1;
        self.cx.stats.bytes_in += bytes.len() as u64;
        if let Err(cause) = self.take_frame(from, bytes, Path::Direct) {
            self.cx.stats.drop_frame(cause);
            let is_hello = peek_header(bytes).is_ok_and(|header| header.is_introduction());
            if is_hello {
                // A member that returns with a wrong key serves requests all the same, so its
                // address must no longer count as stopped.
                self.membership.on_refused_hello(from, &self.cx);
            }
            match cause {
                WireError::WrongCluster => self.cx.note(Note::ForeignCluster { addr: from }),
                // This needs no warning. After a reload, peers still sign for the earlier session,
                // whereas a peer with the wrong key never gets beyond introductions.
                WireError::BadMac if !is_hello => {}
                WireError::BadMac | WireError::UnknownKey | WireError::NotSigned => {
                    self.cx.note(Note::BadSignature { addr: from });
                }
                _ => {}
            }
        }
    }

    /// Handles a frame, and then its envelopes.
    pub(super) fn take_frame(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        path: Path,
    ) -> Result<(), WireError> {
        let Some((link_id, frame)) = self.membership.open(from, bytes, &mut self.cx)? else {
            return Ok(());
        };
        let header = frame.header;
        let taken = if header.is_introduction() {
            self.take_introduction(link_id, &frame, bytes.len());
            Ok(())
        } else {
            let taken = self.take_sequenced(link_id, &header, &frame, bytes.len());
            self.touch(link_id);
            taken
        };
        // Tracks whether the direct path works. Any direct frame shows that it does, even a
        // duplicate. A relayed frame suggests the opposite only if it is no duplicate.
        if let Some(link) = self.membership.link_mut(link_id) {
            match path {
                Path::Direct => link.detour.on_direct_frame(),
                Path::Relayed if taken.is_ok() => link.detour.on_relayed_frame(self.cx.now.mono),
                Path::Relayed => {}
            }
        }
        // Envelopes do not nest, which bounds the recursion.
        let envelopes = std::mem::take(&mut self.parcels.envelopes);
        if path == Path::Direct {
            for envelope in envelopes {
                self.on_envelope(link_id, envelope);
            }
        }
        taken
    }

    fn take_introduction(&mut self, link_id: usize, frame: &Frame<'_>, len: usize) {
        for section in frame.sections() {
            if let Section::Hello(hello) = section {
                self.membership
                    .on_hello(link_id, &frame.header, &hello, len, &mut self.cx);
            }
        }
        self.dispatch_events();
    }

    /// Accepts a frame of the link's verified session, and applies each of its sections.
    ///
    /// A sparse header says that the peer sends keepalives less often, so the link's timeouts must
    /// change.
    fn take_sequenced(
        &mut self,
        link_id: usize,
        header: &Header,
        frame: &Frame<'_>,
        len: usize,
    ) -> Result<(), WireError> {
        let now = self.cx.now.mono;
        let accepted = self.membership.accept(link_id, header, len, &mut self.cx);
        self.dispatch_events();
        if !accepted? {
            return Ok(());
        }
        if self.membership.heard_sparse(link_id, header.is_sparse()) {
            self.forwarding
                .choose_dissemination(&mut self.membership, &mut self.cx);
        }
        let sender = origin_weight(Origin {
            node: header.node,
            incarnation: header.incarnation,
        });
        for section in frame.sections_to_apply() {
            let membership = &mut self.membership;
            let repair = &mut self.repair;
            let cx = &mut self.cx;
            match section {
                Section::Ack(ack) => self.on_ack(link_id, header, &ack),
                Section::Rows(rows) => self.on_rows(link_id, &rows),
                Section::Hello(hello) => membership.on_hello(link_id, header, &hello, len, cx),
                Section::Digest(digest) => repair.on_digest(link_id, &digest, membership, cx),
                Section::DigestRequest(request) => {
                    repair.on_request(link_id, &request, membership, cx)
                }
                Section::NotKept(scope) => repair.on_not_kept(link_id, &scope, membership, cx),
                Section::Heard(heard) => membership.on_heard(link_id, &heard, cx),
                Section::Limits(limits) => membership.on_limits(link_id, limits, cx),
                Section::Leave => {
                    self.compactor.note_exit(header.incarnation, now);
                    self.parcels.receive(Arrival::Left(sender));
                    membership.on_leave(link_id, cx);
                }
                Section::Generations(generations) => self.on_generations(link_id, generations),
                Section::Flags(flags) => self.on_flags(link_id, flags),
                Section::Ordinal(ordinal) => membership.on_ordinal(link_id, ordinal),
                Section::Spread(spread) => self.on_spread(link_id, &spread),
                Section::WholeDigest(whole) => repair.on_whole_digest(link_id, &whole, cx),
                Section::WholeRequest(request) => repair.on_whole_request(link_id, &request, cx),
                Section::Status(status) => self.on_status(link_id, header, status),
                Section::Lookups(digests) => membership.keep_lookups(link_id, header.seq, digests),
                Section::Tombstones(tombstones) => self.on_tombstones(link_id, &tombstones),
                Section::Grants(segment) => self.on_segment(link_id, segment),
                Section::Denials(denials) => self.on_denials(link_id, denials),
                Section::Parcels(parcels) => self.on_parcels(sender, parcels),
                Section::Manual(entries) => self.on_manual(link_id, entries),
                Section::FormerKeys(entries) => self.on_former(link_id, entries),
                Section::Names(sealed) => self.registers.names.receive(sealed.to_vec()),
                Section::Unknown { .. } => cx.stats.sections_unknown += 1,
            }
            self.dispatch_events();
        }
        Ok(())
    }

    fn on_parcels(&mut self, sender: u64, parcels: Vec<Parcel>) {
        for parcel in parcels {
            match parcel {
                Parcel::Envelope(envelope) => self.parcels.envelopes.push(envelope),
                parcel => self.parcels.receive(Arrival::Parcel(sender, parcel)),
            }
        }
    }

    /// Applies an ack to the link, takes a clock sample from it, and requeues what it shows as
    /// lost.
    fn on_ack(&mut self, link_id: usize, header: &Header, ack: &Ack) {
        let now = self.cx.now;
        let Some(link) = self.membership.link_mut(link_id) else {
            return;
        };
        let acked = link.on_ack(ack, now.mono);
        if let (Some(rtt), Some(node)) = (acked.rtt_ns, link.node()) {
            // A clock sample: the peer's send time plus half the round trip, minus the local time.
            // spec: time-1
            let theirs = i128::from(header.sent_at_us) * 1_000 + i128::from(rtt / 2);
            let offset = theirs - i128::from(now.cluster.as_nanos());
            let offset =
                i64::try_from(offset).unwrap_or(if offset < 0 { i64::MIN } else { i64::MAX });
            self.clock.sample(node, offset, rtt, now.mono);
        }
        self.on_lost(link_id, &acked.lost);
    }

    /// Queues the content of lost frames again. Rows are resent with their current counts. What
    /// cannot be resent is left to repair, by sending the peer a list of digests (`relist`).
    /// spec: link-9
    pub(super) fn on_lost(&mut self, link_id: usize, lost: &[Sent]) {
        self.cx.stats.frames_lost += lost.len() as u64;
        if self
            .replication
            .settle_frames(link_id, lost, &mut self.membership)
        {
            self.repair.relist(link_id);
        }
        if self.revision > 0 && lost.iter().any(|sent| sent.carried.status) {
            // A `revision` above 0 means that a reload has changed the limiters. The resent status
            // may be the first to tell the peer of a reload, and then makes it forget this member's
            // limiters. They must therefore be listed again.
            self.repair.list_again(link_id);
        }
        for (from, to) in lost.iter().rev().filter_map(|sent| sent.carried.packets) {
            self.forwarding
                .packets_lost(link_id, from..to, &self.membership, &mut self.cx);
        }
    }

    /// Applies a peer's status to its channel, the clock, catching up and any hand-over.
    fn on_status(&mut self, link_id: usize, header: &Header, status: Status) {
        let Some(change) = self
            .membership
            .keep_status(link_id, header.seq, status, &self.cx)
        else {
            return;
        };
        self.review_channel(link_id);
        if change.has_reloaded {
            // The peer may have gained limiters, whose counts it has been dropping. Digests of all
            // origins let it fetch them.
            self.repair.list_all(link_id, self.forwarding.is_active());
        }
        self.clock.on_report(
            header.node,
            status.host_offset_ms,
            status.clock_age_ms,
            ClusterTime::from_nanos(header.sent_at_us * 1_000),
            self.cx.now.mono,
        );
        // True if the status completes the snapshot that this member was receiving.
        if self.replication.follow_status(
            link_id,
            &status,
            change.is_first,
            &mut self.membership,
            &self.cx,
        ) {
            self.repair.drop_matching_repairs(&mut self.cx);
        }
        self.replication
            .choose_snapshot_source(&mut self.membership, &mut self.cx);
        if status.leaving && self.handing_over {
            // Both members are leaving, and the peer may have been the last other member with some
            // limiter. The remaining members must then be made to keep that limiter's counts, so
            // all counts are handed over.
            let has_orphans = self.retain_orphans();
            if has_orphans {
                self.begin_hand_over(true);
            }
        }
    }
}
