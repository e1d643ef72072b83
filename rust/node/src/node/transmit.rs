//! The send path: visits due links round-robin, and fills each frame from the components.
//!
//! Links send one frame at a time, or up to 32 while a link has published rows left, so that its
//! peer wakes once for them.
//!
//! A frame is filled in priority order: ack, status, channel messages, parcels, registers,
//! forwarded packets, limits, repair replies and requests, retransmitted or new rows, relayed rows,
//! repair rows, digests, snapshot rows, and denials. Content that needs an ack is added only while
//! the link's window has space.
// defines: link-10

use std::net::SocketAddr;

use gabion_wire::{LeaseRole, LookupDigest, RELEASE, Status};

use crate::api::Now;
use crate::frame::Plan;
use crate::limits::{FRAMES_IN_A_ROW, MS};
use crate::node::Node;

impl Node {
    /// Writes the next frame into `buf` (at least 1,200 bytes), and returns its destination and
    /// length. Call until `None` after each input. `rng` returns random 64-bit numbers. The call
    /// may also run due timers, which can queue effects.
    pub fn poll_transmit(
        &mut self,
        now: Now,
        buf: &mut [u8],
        rng: &mut dyn FnMut() -> u64,
    ) -> Option<(SocketAddr, usize)> {
        // Run all timers if a millisecond has passed, and otherwise only those that send.
        let turned = now.mono >= self.cx.now.mono + MS;
        self.advance_to(now);
        if turned {
            self.on_time();
        } else {
            self.replication
                .emit_due(&mut self.forwarding, &mut self.cx);
            self.run_repairs();
        }
        // Forwarding, and its periodic comparison of whole digests, queue content for random links.
        // The cached deadlines of those links must be updated (`touch`).
        let mut chosen = self
            .forwarding
            .spread_round(rng, &self.membership, &mut self.cx);
        chosen.extend(self.repair.entropy_round(
            rng,
            &mut self.forwarding,
            &self.membership,
            &self.cx,
        ));
        for link_id in chosen {
            self.touch(link_id);
        }
        // Keepalives take turns to carry the digests of members that have departed.
        self.repair
            .choose_departed_digest(&self.forwarding, &self.membership, &self.cx);
        self.refresh();
        // The scan starts at the link whose turn it is and wraps round, so that a busy link cannot
        // starve those after it.
        let n = self.membership.links().len();
        let turn = self.membership.links().turn();
        for (mut from, end) in [(turn, n), (0, turn)] {
            while let Some(link_id) = self.cx.due.next(from, end, now.mono) {
                from = link_id + 1;
                let sent = self.frame_for(link_id, buf, rng);
                self.touch(link_id);
                if let Some((addr, len)) = sent {
                    // If the direct path seems broken, a copy goes through a third member.
                    self.copy_through_relay(link_id, &buf[..len]);
                    self.cx.stats.frames_out += 1;
                    // A peer that gets its frames together wakes up once for them.
                    let goes_on = self.replication.backlog(link_id) > 0
                        && self.cx.stats.frames_out % FRAMES_IN_A_ROW != 0;
                    self.membership.pass_turn(link_id, goes_on);
                    self.cx.stats.bytes_out += len as u64;
                    return Some((addr, len));
                }
            }
        }
        None
    }

    /// Writes a link's hello if one is due, and otherwise its next sequenced frame, if it has
    /// content.
    fn frame_for(
        &mut self,
        link_id: usize,
        buf: &mut [u8],
        rng: &mut dyn FnMut() -> u64,
    ) -> Option<(SocketAddr, usize)> {
        let addr = self.membership.links().sender(link_id)?.addr();
        if let Some(len) = self.membership.write_hello(link_id, buf, rng, &mut self.cx) {
            return Some((addr, len));
        }
        let plan = self
            .plan(link_id, buf.len())
            .filter(|plan| !plan.is_empty())?;
        let mut w = self.membership.begin_frame(
            link_id,
            &plan,
            self.forwarding.spread_flags(),
            buf,
            &self.cx,
        )?;
        // `carried` records what must be sent again if the frame is lost.
        let carried = plan.write(
            &mut w,
            |w| self.forwarding.write_packets(w, &plan.spread),
            &self.cx,
        );
        let len = w.finish();
        self.membership
            .link_mut(link_id)?
            .sent(&plan, carried, self.cx.now.mono);
        plan.count(&mut self.cx.stats);
        Some((addr, len))
    }

    /// The content of a link's next frame, most urgent first; `None` when the link is down.
    ///
    /// `may_send` means that the window has space. Channel messages, parcels and whole digests
    /// request no ack of the frame, and so go out even if it has none.
    fn plan(&mut self, link_id: usize, buffer_bytes: usize) -> Option<Plan> {
        let link = self.membership.links().get(link_id)?;
        if !link.is_up() {
            return None;
        }
        let may_send = link.tx().may_send();
        let mut plan = Plan::new(buffer_bytes, self.membership.is_signed());
        if may_send {
            self.plan_status(link_id, &mut plan);
        }
        self.plan_segment(link_id, &mut plan);
        self.parcels.plan(link_id, &mut plan);
        if may_send {
            self.plan_rows(link_id, &mut plan)?;
        }
        plan.spread.wholes = self
            .repair
            .plan_wholes(link_id, &mut plan.free_bytes, &mut self.cx);
        let drained =
            self.replication.is_drained(link_id) && self.forwarding.queued_packets(link_id) == 0;
        let link = self.membership.links().get(link_id)?;
        // A digest list waits for the rows ahead of it, or the peer would start to repair them.
        if may_send
            && drained
            && self.repair.has_list(link_id)
            && self.replication.has_resumed(link)
        {
            self.repair.plan_list(
                link,
                &mut plan,
                &self.forwarding,
                &self.membership,
                &self.cx,
            );
        }
        let forwards = self.forwarding.is_active();
        self.membership
            .plan_keepalive(link_id, forwards, &mut plan, &self.cx);
        // A keepalive also carries digests, and names the peers that this member cannot reach. With
        // forwarding, whole digests replace the first, and updates route around broken links by
        // themselves. spec: dis-10
        if plan.keepalive && !forwards {
            self.repair
                .plan_digests(link_id, drained, &mut plan, &self.cx);
            self.membership.plan_reach(link_id, &mut plan);
        }
        if may_send && !self.cx.leaving {
            self.replication.plan_snapshot(
                link_id,
                &mut plan,
                &self.registers,
                &mut self.membership,
                &self.cx,
            );
            // Planning the snapshot may have changed the status.
            self.plan_status(link_id, &mut plan);
            self.replication
                .plan_denials(link_id, &mut plan, &self.denials);
        }
        let link = self.membership.links().get(link_id)?;
        // The leave message is a link's last, so it follows all rows unless the window is full. It
        // also waits while the link must relay frames for another peer.
        plan.leave = self.cx.leaving && (drained || !may_send) && !self.stays_as_relay(link);
        plan.ack = link.rx().adds_ack(&plan, self.cx.now.mono);
        Some(plan)
    }

    /// Adds the registers, counts and repair messages, all of which need an ack.
    fn plan_rows(&mut self, link_id: usize, plan: &mut Plan) -> Option<()> {
        let link = self.membership.links().get(link_id)?;
        self.replication
            .plan_registers(link_id, plan, &self.registers, &self.membership);
        self.repair
            .feed_whole_jobs(link, &mut self.forwarding, &mut self.cx);
        plan.spread = self
            .forwarding
            .plan_packets(link_id, &mut plan.free_bytes, &mut self.cx);
        self.repair.plan_answers(link, plan, &mut self.cx);
        // A link skips a log entry that a later one supersedes, but the reported bound must still
        // allow for that update's age.
        let overran = self.replication.plan_log(link_id, plan, &mut self.cx);
        self.replication
            .note_superseded(link, plan.range, &plan.superseded, &self.cx);
        self.replication.plan_relays(link_id, plan, &self.cx);
        self.repair.plan_jobs(link_id, plan, &self.cx);
        // The dirty log has overwritten rows that this link had not sent, so the peer must find
        // them by digest.
        if overran {
            self.membership.link_mut(link_id)?.fell_behind();
            self.repair.relist(link_id);
        }
        Some(())
    }

    /// Adds this member's status, if the link owes one and it fits. Each component supplies its own
    /// fields.
    fn plan_status(&mut self, link_id: usize, plan: &mut Plan) {
        let bytes = Status::MAX_BYTES + LookupDigest::section_bytes(self.lookups.len());
        if let Some(mut status) = self.membership.take_status(link_id, plan, bytes) {
            let (host_offset_ms, clock_age_ms) = self.clock.report(self.cx.now);
            status.host_offset_ms = host_offset_ms;
            status.clock_age_ms = clock_age_ms;
            self.replication.fill_status(link_id, &mut status, &self.cx);
            status.leaving = self.handing_over;
            status.has_stopped = self.has_announced_stop();
            status.exact = self.channels.is_enabled;
            status.lease_role = self.parcels.role.unwrap_or(LeaseRole::Without);
            status.revision = self.revision;
            status.release = RELEASE;
            plan.status = Some(status);
            plan.lookups.clone_from(&self.lookups);
        }
    }
}
