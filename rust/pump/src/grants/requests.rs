//! What a life cycle needs of the driver beyond [`Command`]: deadlines, attempts and leases.

use gabion_admit::exact::{Claim, Ruling};
use gabion_node::Node;
use gabion_node::internal::Waiter;
use gabion_table::in_flight::{Slot, Slots as _};
use gabion_wire::Message;
use gabion_wire::internal::Release;

use super::{Command, Grants, settled};
use crate::courier::Lessor;

/// What an adapter wants from its driver.
#[derive(Clone, Debug)]
pub enum Instruction {
    /// A command.
    Command(Command),
    /// As [`Command::Ask`], for a request that must be ruled on within this many nanoseconds.
    AskWithin(u64, Vec<Claim>, u64),
    /// The same, for a request that may wait in a queue.
    Enqueue(Box<Waiter>),
    /// Returns all waiters to be selected again, since their rules or limits may have changed.
    Recall,
    /// Ends every wait in a queue within this many nanoseconds.
    CloseQueues(u64),
    /// Holds the claim with this ticket and index until its response is reported, and then frees
    /// the slot that counts the attempt.
    Run((u64, usize), Claim, Slot),
    /// Under a new ticket, delivers a release. The ruling is [`Ruling::Unasked`] if some member had
    /// the lease.
    Release(u64, Release),
}

impl Grants {
    /// Queues an instruction for the next turn.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn instruct(&mut self, instruction: Instruction) {
        match instruction {
            Instruction::Release(ticket, release) => {
                self.courier.releases.add(release, Some(ticket));
            }
            instruction => self.commands.push(instruction),
        }
    }

    /// Queues [`Instruction::Recall`], unless no request can be waiting.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn recall(&mut self) {
        if self.is_enabled() {
            self.commands.push(Instruction::Recall);
        }
    }

    /// Delivers releases and leases. Call it before each [`Grants::turn`]. Returns the results of
    /// [`Instruction::Release`], by ticket.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn deliver(
        &mut self,
        node: &mut Node,
        lessor: Option<&mut dyn Lessor>,
        mono_ns: u64,
    ) -> Vec<(u64, Vec<Ruling>)> {
        match lessor {
            Some(lessor) => self.courier.turn(node, lessor, mono_ns),
            None if self.is_enabled() => self.courier.listen(node),
            None => {}
        }
        if !self.is_enabled() {
            self.courier.releases.for_channels.clear();
        }
        let releases = &mut self.courier.releases;
        for release in releases.for_channels.drain(..) {
            let message = Message::Settle {
                id: release.lease,
                lease: release.lease,
                cost: release
                    .report
                    .cost
                    .or(release.report.is_unserved.then_some(0)),
            };
            self.ownership.send(release.issuer, message);
        }
        let results = releases.results.drain(..);
        Vec::from_iter(results.map(|(ticket, was_known)| settled(ticket, was_known)))
    }

    /// Starts to hand the leases over. What is left at `until_ns` is given up.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn hand_over_leases(&mut self, until_ns: u64) {
        self.courier.leave(until_ns);
    }

    /// Whether that has ended.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn has_handed_over_leases(&self, mono_ns: u64) -> bool {
        self.courier.is_done(mono_ns)
    }

    /// The weight of the slots that peers held when they fell silent, since the last call.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn take_lost_weight(&mut self) -> u64 {
        std::mem::take(&mut self.lost_weight)
    }
}

impl Grants {
    /// Frees the slots of the attempts that were reported, and notes what silent peers held.
    pub(super) fn follow_attempts(&mut self) {
        for at in self.ownership.take_reported() {
            if let (Some(attempt), Some(slots)) = (self.attempts.remove(&at), &self.slots) {
                slots.table.release(attempt);
            }
        }
        for (member, weight) in self.ownership.take_forgotten() {
            if !self.courier.has_left(member) {
                self.lost_weight += weight;
            }
        }
    }
}
