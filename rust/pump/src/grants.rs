//! Runs the node's [`Ownership`] protocol for exact limits, queues and slots over a member's table.
//!
//! When a key moves to another owner, that owner must know all earlier hits before it grants any.
//! Some messages are therefore deferred until the peer has acknowledged this member's counts.
//! spec: exa-6

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_admit::exact::{Claim, Counter, Ending, Lapse, Ruling, Timeout};
use gabion_node::ownership::{Books, ClaimId, Event, ExactStatus, Ownership, Times};
use gabion_node::{Node, Now, Renumbering, Waiter};
use gabion_rule::{Monotonic, RuleIdx};
use gabion_table::in_flight::{Slot, Slots as _};
use gabion_wire::{Message, Release};

use crate::Pump;
use crate::buckets::Member;
use crate::counters::Counters;
use crate::courier::{Courier, Lessor};
use crate::phase::Phase;
use crate::pump::books::{Recent, TableBooks};
use crate::slots::InFlight;

/// How often peers are prompted to acknowledge the counts that a message waits for.
const PROMPT_NS: u64 = 2_000_000;

/// How often the member with the next id (the *successor*) is pinged, so that a dead owner is
/// noticed even without traffic. spec: exa-12
const PING_NS: u64 = 200_000_000;

/// After a pause this long, peers may have given up on this member.
const STALL_NS: u64 = 250_000_000;

/// The longest that the driver of a member with channels sleeps between requests. A stall may have
/// begun at the start of that sleep, so the sleep counts towards [`STALL_NS`].
const REST_MAX_NS: u64 = 50_000_000;

/// What an adapter wants from its driver.
#[derive(Clone, Debug)]
pub enum Command {
    /// Sets the exact limiters, by their names on the wire, and how long requests wait.
    Configure(BTreeSet<u64>, Timeout),
    /// Parks a request under a new ticket, until its claims have rulings. The claims are sorted.
    Ask(u64, Vec<Claim>),
    /// Takes over the grants of a request that an earlier driver admitted, under a new ticket.
    Hold(u64, Vec<Claim>),
    /// Ends the claim with this ticket and index. Needed for each claim, whatever its ruling.
    End(u64, usize, Ending),
    /// Reports the response to a request that any member admitted under `Hold::Report`, which keeps
    /// the grant open until the response is known.
    Report(Counter, Ending),
    /// Sets the slots that are shared with peers.
    Share(Option<InFlight>),
    /// As [`Command::Ask`], with the nanoseconds within which the request must be ruled on.
    AskWithin(u64, Vec<Claim>, u64),
    /// The same, for a request that may wait in a queue.
    Enqueue(Box<Waiter>),
    /// Returns every request that waits in a queue to its adapter, which selects the request's
    /// rules again, since the rules or their limits may have changed.
    Recall,
    /// Ends every wait in a queue within this many nanoseconds.
    CloseQueues(u64),
    /// Holds the claim with this ticket and index until its response is reported, and then frees
    /// the slot that counts the attempt.
    Run(ClaimId, Claim, Slot),
    /// Under a new ticket, delivers a release. The ruling is [`Ruling::Unasked`] if some member had
    /// the lease.
    Release(u64, Release),
}

/// A member's parked requests and grants. It outlives nodes and pumps.
#[derive(Debug, Default)]
pub struct Grants {
    /// The state of the protocol, both as an owner and as a member that asks owners.
    ownership: Ownership,
    /// The hits that members have reported on returning a grant, until gossip brings them too.
    recent: Recent,
    /// The exact limiters, by their names on the wire.
    rules: BTreeSet<u64>,
    /// The concurrency slots that are shared with peers, if any are.
    slots: Option<InFlight>,
    /// How long a request waits for an owner's answer.
    timeout: Timeout,
    /// The commands that wait for the next turn.
    commands: Vec<Command>,
    courier: Courier,
    /// The slot that counts each *attempt*, by ticket and index. An attempt is an admitted request
    /// that will be charged by its response, which has yet to be reported.
    attempts: BTreeMap<ClaimId, Slot>,
    /// See [`Grants::take_lost_weight`].
    lost_weight: u64,
    /// Whether the channels are open under the present rules. Clearing it restarts the protocol.
    is_started: bool,
    /// Whether the member has its peers' counts, and so may own keys.
    is_ready: bool,
    /// Whether the member is stopping, and so must own no keys.
    is_leaving: bool,
    /// When to prompt peers next; `None` unless a message waits for counts.
    prompt_at: Option<Monotonic>,
    /// When the successor is next pinged.
    ping_at: Monotonic,
    /// The time of the last turn.
    turned_at: Monotonic,
}

impl Grants {
    /// Queues a command for the next turn.
    pub fn submit(&mut self, command: Command) {
        match command {
            // The courier runs in `deliver`, and needs no turn of the protocol.
            Command::Release(ticket, release) => {
                self.courier.releases.add(release, Some(ticket));
            }
            command => self.commands.push(command),
        }
    }

    /// Queues [`Command::Recall`], unless no request can be waiting.
    pub fn recall(&mut self) {
        if self.is_enabled() {
            self.commands.push(Command::Recall);
        }
    }

    /// Delivers releases and leases. Call it before each [`Grants::turn`]. Returns the results of
    /// [`Command::Release`], by ticket.
    pub fn deliver(
        &mut self,
        node: &mut Node,
        lessor: Option<&mut dyn Lessor>,
        now: Monotonic,
    ) -> Vec<(u64, Vec<Ruling>)> {
        match lessor {
            Some(lessor) => self.courier.turn(node, lessor, now),
            None if self.is_enabled() => self.courier.listen(node),
            None => {}
        }
        let results = self.courier.releases.results.drain(..);
        Vec::from_iter(results.map(|(ticket, was_known)| settled(ticket, was_known)))
    }

    /// Starts to hand the leases over. What is left at `until` is given up.
    pub fn hand_over_leases(&mut self, until: Monotonic) {
        self.courier.leave(until);
    }

    /// Whether the hand-over of leases has ended.
    pub fn has_handed_over_leases(&self, now: Monotonic) -> bool {
        self.courier.is_done(now)
    }

    /// The weight of the slots that peers held when they fell silent, since the last call. Those
    /// slots no longer count here, although their requests may still run.
    pub fn take_lost_weight(&mut self) -> u64 {
        std::mem::take(&mut self.lost_weight)
    }

    /// Frees the slots of the attempts whose response has now been reported. Also adds up the
    /// weight that peers held when they fell silent, unless they had said that they leave.
    pub(super) fn follow_attempts(&mut self) {
        for grant in self.ownership.take_reported() {
            if let (Some(attempt), Some(slots)) = (self.attempts.remove(&grant), &self.slots) {
                slots.table.release(attempt);
            }
        }
        for (member, weight) in self.ownership.take_forgotten() {
            if !self.courier.has_left(member) {
                self.lost_weight += weight;
            }
        }
    }

    /// Call it when the node and the pump have been replaced.
    pub fn restart(&mut self) {
        self.is_started = false;
        self.is_ready = false;
    }

    /// Follows a reload, which can give each rule a new index, and has `changed` some rules.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering, changed: &[RuleIdx]) {
        self.recent.renumber(renumbering, changed);
    }

    /// Stops this member from being an owner, so that its keys move to others. Its own requests
    /// still ask their owners.
    pub fn leave(&mut self) {
        self.is_leaving = true;
    }

    /// Call it after each of the pump's turns and before frames are sent. `has_peer_set` is whether
    /// the node knows its peers. Returns the requests that no longer wait, by ticket.
    ///
    /// A member may own keys only once it knows its peers and has their counts, which is the pump's
    /// phase `Warm`. Events and commands go to the protocol first, and `advance` then returns the
    /// messages to send. If one of them must follow this member's counts (`after_counts`), the
    /// debts of recently granted token buckets are written to the node as checkpoints, and the node
    /// sends its pending counts at once. `recent` is moved out of `self` meanwhile, so that `books`
    /// can borrow it.
    pub fn turn<T: Counters + ?Sized>(
        &mut self,
        table: &T,
        pump: &mut Pump,
        node: &mut Node,
        has_peer_set: bool,
        now: Now,
    ) -> Vec<(u64, Vec<Ruling>)> {
        if !self.is_enabled() && self.commands.is_empty() {
            return Vec::new();
        }
        self.detect_stall(node, now);
        self.configure(node);
        self.is_ready = self.is_ready || has_peer_set && pump.phase() >= Phase::Warm;
        let times = Times {
            mono: now.mono,
            cluster: now.cluster,
            round_trip_ns: node.channel_round_trip_ns(),
            timeout: self.timeout,
        };
        let slots = self.slots.as_ref().map(|slots| Arc::clone(&slots.table));
        let mut recent = std::mem::take(&mut self.recent);
        let books = &mut TableBooks {
            pump,
            recent: &mut recent,
            slots: slots.as_deref(),
            m: Member { table, node, now },
            has_watched: false,
        };
        while let Some(event) = books.m.node.poll_channels() {
            self.note_gauge(event, now);
            self.ownership.handle(event, books, times);
        }
        self.report_readiness(books.m.node, books.pump.phase());
        for command in std::mem::take(&mut self.commands) {
            self.execute(command, books, times);
        }
        let ownership = &mut self.ownership;
        if let Some(slots) = &mut self.slots {
            let ids = slots.poll(books.m.node.peers_up() + 1, now.mono);
            ownership.publish(&ids, books);
        }
        let messages = ownership.advance(books, times);
        books.expire();
        // A request waits for a slot, so a release must be noticed soon.
        if books.has_watched
            && let Some(slots) = &mut self.slots
        {
            slots.note_activity(now.mono);
        }
        // A key may be moving. Its next owner needs the debts and counts first.
        if messages.iter().any(|out| out.after_counts) {
            books.checkpoint_all();
            books.m.node.publish_undeferred();
            self.prompt_at = Some(now.mono);
        }
        let node = &mut *books.m.node;
        node.send_messages(messages.into_iter());
        if now.mono >= self.ping_at {
            self.ping_at = now.mono + PING_NS;
            node.ping_successor();
        }
        let rulings = ownership.take_rulings();
        self.release_deferred(node, now);
        self.recent = recent;
        self.follow_attempts();
        rulings
    }

    /// Tells the protocol what decides whether this member becomes an owner. spec: exa-3
    fn report_readiness(&mut self, node: &Node, phase: Phase) {
        let is_ready = self.is_ready && !self.is_leaving;
        self.ownership
            .set_ready(is_ready, node.is_opening_channels());
        // The phase `Warm` has a time limit, so a peer that is down is not awaited for ever.
        let awaits_peer = phase == Phase::Warm && node.awaited_peers().next().is_some();
        self.ownership.set_awaits_peer(awaits_peer);
    }

    /// Makes the protocol restart after a stall, or if a peer has given up on this member. Others
    /// may have taken over its keys, so it must hear from all of them again. spec: exa-3
    fn detect_stall(&mut self, node: &mut Node, now: Now) {
        let paused_ns = now.mono.nanos_since(self.turned_at);
        self.turned_at = now.mono;
        // A stall does not matter to a member without live peers.
        self.is_started &= !node.was_given_up() && (paused_ns < STALL_NS || node.peers_up() == 0);
    }

    /// Sends the messages whose counts have arrived, and prompts the other peers when that is due.
    fn release_deferred(&mut self, node: &mut Node, now: Now) {
        if let Some(prompt_at) = self.prompt_at {
            let is_due = now.mono >= prompt_at;
            let next = if is_due {
                now.mono + PROMPT_NS
            } else {
                prompt_at
            };
            self.prompt_at = node.release_deferred(is_due).then_some(next);
        }
    }

    /// Whether the member has exact rules or slots. Otherwise it opens no channels.
    pub fn is_enabled(&self) -> bool {
        !self.rules.is_empty() || self.slots.is_some()
    }

    /// Polls the slots more often after a peer's gauge, since more changes are likely to follow.
    fn note_gauge(&mut self, event: Event, now: Now) {
        if let Event::Message(_, Message::Gauge { .. }) = event
            && let Some(slots) = &mut self.slots
        {
            slots.note_activity(now.mono);
        }
    }

    /// Passes a command to the protocol.
    fn execute(&mut self, command: Command, books: &mut dyn Books, times: Times) {
        let ownership = &mut self.ownership;
        match command {
            // `configure` has applied the first two, and the courier has taken every release.
            Command::Configure(..) | Command::Share(_) | Command::Release(..) => {}
            Command::Ask(ticket, claims) => ownership.ask(ticket, claims, books, times),
            Command::AskWithin(ticket, claims, patience_ns) => {
                ownership.ask_within(ticket, claims, patience_ns, books, times);
            }
            Command::Hold(ticket, claims) => ownership.hold(ticket, &claims, books, times),
            Command::End(ticket, index, how) => ownership.end((ticket, index), how, books, times),
            Command::Report(counter, how) => ownership.report(counter, how, books, times),
            Command::Enqueue(waiter) => ownership.enqueue(&waiter, books, times),
            Command::Recall => ownership.recall(books, times),
            Command::CloseQueues(after_ns) => {
                ownership.close_queues(times.mono.saturating_add(after_ns));
            }
            Command::Run(grant, claim, attempt) => {
                self.attempts.insert(grant, attempt);
                ownership.run(grant, claim, books, times);
            }
        }
    }

    /// Applies the queued changes of rules and slots, and restarts the protocol and its channels if
    /// that is needed.
    fn configure(&mut self, node: &mut Node) {
        let was_enabled = self.is_enabled();
        let had_slots = self.slots.is_some();
        let mut has_other_rules = false;
        for command in &self.commands {
            if let Command::Configure(rules, timeout) = command {
                has_other_rules |= *rules != self.rules;
                self.rules.clone_from(rules);
                self.timeout = *timeout;
            } else if let Command::Share(slots) = command {
                self.slots.clone_from(slots);
            }
        }
        if has_other_rules || had_slots != self.slots.is_some() {
            // Channels that are open stay open. spec: exa-18
            self.is_started &= was_enabled && self.is_enabled();
            if self.is_started {
                self.ownership.set_rules(self.rules.clone());
            }
        }
        if !self.is_started || self.ownership.me() != node.member_id() {
            self.ownership.restart(node.member_id(), self.rules.clone());
            node.reset_channels(self.is_enabled());
            self.recent = Recent::default();
            self.is_started = true;
        }
    }

    /// When a turn is due even if nothing else happens.
    pub fn deadline(&self, node: &Node) -> Option<Monotonic> {
        let of_courier = self.courier.deadline();
        if !self.is_enabled() {
            return of_courier;
        }
        let at_once = node.has_channel_events().then_some(Monotonic::ZERO);
        let poll_at = self
            .slots
            .as_ref()
            .and_then(|slots| slots.deadline(self.turned_at));
        let ping_at = (node.peers_up() > 0).then_some(self.ping_at);
        let of_owners = self.ownership.deadline();
        let deadlines = [
            at_once,
            of_owners,
            self.prompt_at,
            poll_at,
            ping_at,
            of_courier,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// How long the driver may sleep without a turn if no request comes.
    pub(crate) fn longest_rest_ns(&self) -> u64 {
        if !self.is_enabled() {
            u64::MAX
        } else if self.may_rest() {
            REST_MAX_NS
        } else {
            0
        }
    }

    /// How long hits that need no haste may wait for a poll. The end of a request wakes no dozing
    /// driver, so slots rule that out.
    pub fn longest_doze_ns(&self, node: &Node) -> u64 {
        match self.slots {
            Some(_) => 0,
            None => node.doze_ns(),
        }
    }

    fn may_rest(&self) -> bool {
        self.ownership.may_rest() && self.prompt_at.is_none() && self.commands.is_empty()
    }

    /// Whether every request has ended, every grant has returned and no message is deferred.
    pub fn is_idle(&self) -> bool {
        self.ownership.is_idle() && self.prompt_at.is_none()
    }

    /// Whether this member can stop, after [`Grants::leave`]: no peer still takes it for an owner,
    /// and no grant awaits the report of a response. Stopping would free such a grant too early.
    pub fn has_left(&self) -> bool {
        !self.is_enabled() || !self.ownership.is_named() && !self.ownership.awaits_reports()
    }

    /// Which rules are exact at present, and who owns their keys.
    pub fn status(&self, node: &Node, now: Now) -> ExactStatus {
        if self.is_enabled() {
            node.exact_status(&self.ownership, now)
        } else {
            ExactStatus::default()
        }
    }
}

/// The answer to a release of a lease, in the form of a ruling, which is all that a ticket can
/// return. The two rulings are only codes here: `Unasked` for a known lease, and `NoOwner` for an
/// unknown one.
fn settled(ticket: u64, was_known: bool) -> (u64, Vec<Ruling>) {
    let ruling = if was_known {
        Ruling::Unasked
    } else {
        Ruling::Local(Lapse::NoOwner)
    };
    (ticket, vec![ruling])
}
