//! The send path: visits due links round-robin, and fills each frame from the components in
//! priority order. spec: link-7, link-10

use std::net::SocketAddr;

use gabion_wire::Status;
use gabion_wire::internal::{LeaseRole, LookupDigest, RELEASE};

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
        let turned = now.mono_ns >= self.cx.now.mono_ns + MS;
        self.advance_to(now);
        if turned {
            self.on_time();
        } else {
            self.replication
                .emit_due(&mut self.forwarding, &mut self.cx);
            self.run_repairs();
        }
        let mut chosen = self
            .forwarding
            .spread_round(rng, &self.membership, &mut self.cx);
        chosen.extend(self.repair.entropy_round(
            rng,
            &mut self.forwarding,
            &self.membership,
            &self.cx,
        ));
        for at in chosen {
            self.touch(at);
        }
        self.repair
            .choose_departed_digest(&self.forwarding, &self.membership, &self.cx);
        self.refresh();
        let n = self.membership.links().len();
        let turn = self.membership.links().turn();
        for (mut from, end) in [(turn, n), (0, turn)] {
            while let Some(at) = self.cx.due.next(from, end, now.mono_ns) {
                from = at + 1;
                let sent = self.frame_for(at, buf, rng);
                self.touch(at);
                if let Some((addr, len)) = sent {
                    self.copy_through_relay(at, &buf[..len]);
                    self.cx.stats.frames_out += 1;
                    // A peer that gets its frames together wakes up once for them.
                    let goes_on = self.replication.backlog(at) > 0
                        && self.cx.stats.frames_out % FRAMES_IN_A_ROW != 0;
                    self.membership.pass_turn(at, goes_on);
                    self.cx.stats.bytes_out += len as u64;
                    return Some((addr, len));
                }
            }
        }
        None
    }

    fn frame_for(
        &mut self,
        at: usize,
        buf: &mut [u8],
        rng: &mut dyn FnMut() -> u64,
    ) -> Option<(SocketAddr, usize)> {
        let link = self
            .membership
            .links()
            .get(at)
            .filter(|l| !l.is_alias() && !l.has_left())?;
        let addr = link.addr();
        if let Some(len) = self.membership.write_hello(at, buf, rng, &mut self.cx) {
            return Some((addr, len));
        }
        let plan = self.plan(at, buf.len()).filter(|plan| !plan.is_empty())?;
        let mut w = self.membership.begin_frame(
            at,
            &plan,
            self.forwarding.spread_flags(),
            buf,
            &self.cx,
        )?;
        let carried = plan.write(
            &mut w,
            |w| self.forwarding.write_packets(w, &plan.spread),
            &self.cx,
        );
        let len = w.finish();
        self.membership
            .link_mut(at)?
            .sent(&plan, carried, self.cx.now.mono_ns);
        plan.count(&mut self.cx.stats);
        Some((addr, len))
    }

    /// The content of a link's next frame, most urgent first; `None` when the link is down.
    fn plan(&mut self, at: usize, buffer_bytes: usize) -> Option<Plan> {
        let may_send = self
            .membership
            .links()
            .get(at)
            .filter(|l| l.is_up())?
            .tx()
            .may_send();
        let mut plan = Plan::new(buffer_bytes, self.membership.is_signed());
        if may_send {
            self.plan_status(at, &mut plan);
        }
        self.plan_segment(at, &mut plan);
        self.parcels.plan(at, &mut plan);
        if may_send {
            self.plan_rows(at, &mut plan)?;
        }
        plan.spread.wholes = self
            .repair
            .plan_wholes(at, &mut plan.free_bytes, &mut self.cx);
        let drained = self.replication.is_drained(at) && self.forwarding.queued_packets(at) == 0;
        let link = self.membership.links().get(at)?;
        if may_send && drained && self.repair.has_list(at) && self.replication.has_resumed(link) {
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
            .plan_keepalive(at, forwards, &mut plan, &self.cx);
        // spec: dis-10
        if plan.keepalive && !forwards {
            self.repair.plan_digests(at, drained, &mut plan, &self.cx);
            self.membership.plan_reach(at, &mut plan);
        }
        if may_send && !self.cx.leaving {
            self.replication.plan_snapshot(
                at,
                &mut plan,
                &self.registers,
                &mut self.membership,
                &self.cx,
            );
            self.plan_status(at, &mut plan);
            self.replication.plan_denials(at, &mut plan, &self.denials);
        }
        let link = self.membership.links().get(at)?;
        plan.leave = self.cx.leaving && (drained || !may_send) && !self.stays_as_relay(link);
        // Frames that requested no ack get one in the next keepalive, as a round-trip sample.
        let rx = link.rx();
        let rides = if plan.keepalive {
            rx.fresh
        } else {
            rx.is_owed()
        };
        plan.ack = rx.is_due(self.cx.now.mono_ns) || (rides && !plan.is_empty());
        Some(plan)
    }

    fn plan_rows(&mut self, at: usize, plan: &mut Plan) -> Option<()> {
        let link = self.membership.links().get(at)?;
        self.replication
            .plan_registers(at, plan, &self.registers, &self.membership);
        self.repair
            .feed_whole_jobs(link, &mut self.forwarding, &mut self.cx);
        plan.spread = self
            .forwarding
            .plan_packets(at, &mut plan.free_bytes, &mut self.cx);
        self.repair.plan_answers(link, plan, &mut self.cx);
        let overran = self.replication.plan_log(at, plan, &mut self.cx);
        self.replication
            .note_superseded(link, plan.range, &plan.superseded, &self.cx);
        self.replication.plan_relays(at, plan, &self.cx);
        self.repair.plan_jobs(at, plan, &self.cx);
        if overran {
            self.membership.link_mut(at)?.fell_behind();
            self.repair.relist(at);
        }
        Some(())
    }

    fn plan_status(&mut self, at: usize, plan: &mut Plan) {
        let bytes = Status::MAX_BYTES + LookupDigest::section_bytes(self.lookups.len());
        if let Some(mut status) = self.membership.take_status(at, plan, bytes, &self.cx) {
            let (host_offset_ms, clock_age_ms) = self.clock.report(self.cx.now);
            status.host_offset_ms = host_offset_ms;
            status.clock_age_ms = clock_age_ms;
            self.replication.fill_status(at, &mut status, &self.cx);
            status.leaving = self.handing_over;
            status.set_stopped(self.has_announced_stop());
            status.exact = self.channels.is_enabled;
            status.set_lease_role(self.parcels.role.unwrap_or(LeaseRole::Without));
            status.set_revision(self.revision);
            status.set_release(RELEASE);
            plan.status = Some(status);
            plan.lookups.clone_from(&self.lookups);
        }
    }
}
