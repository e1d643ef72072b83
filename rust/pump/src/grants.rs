//! Runs the protocol of `pace: exact` over a member's table and node.

use std::collections::BTreeSet;

use gabion_admit::exact::{Claim, Counter, Ending, Ruling, Timeout};
use gabion_node::ownership::{ExactStatus, Ownership, Times};
use gabion_node::{Node, Now};

use crate::buckets::Member;
use crate::counters::Counters;
use crate::pump::books::{Recent, TableBooks};
use crate::Pump;

/// How often peers are prompted to acknowledge the counts that a message waits for.
const PROMPT_NS: u64 = 2_000_000;

/// How often the next member is pinged. The table is polled more often, so this needs no timer.
const PING_NS: u64 = 200_000_000;

/// After a pause this long, peers may have given up on this member. Turns are at most 10 ms apart.
const STALL_NS: u64 = 250_000_000;

/// What an adapter wants from the owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sets the exact limiters, by their names on the wire, and how long requests wait.
    Configure(BTreeSet<u64>, Timeout),
    /// Parks a request under a new ticket. Its claims are sorted.
    Ask(u64, Vec<Claim>),
    /// Takes over the grants of a request that an earlier driver admitted, under a new ticket.
    Hold(u64, Vec<Claim>),
    /// Ends the claim with this ticket and index. Needed for each claim, whatever its ruling.
    End(u64, usize, Ending),
    /// Reports the response to a request that any member admitted under `Hold::Report`.
    Report(Counter, Ending),
}

/// A member's parked requests and grants. It outlives nodes and pumps.
#[derive(Debug, Default)]
pub struct Grants {
    ownership: Ownership,
    recent: Recent,
    rules: BTreeSet<u64>,
    timeout: Timeout,
    commands: Vec<Command>,
    is_started: bool,
    is_ready: bool,
    is_leaving: bool,
    /// When to prompt peers next; `None` unless a message waits for counts.
    prompt_ns: Option<u64>,
    ping_ns: u64,
    turned_ns: u64,
}

impl Grants {
    /// Queues a command for the next turn.
    pub fn submit(&mut self, command: Command) {
        self.commands.push(command);
    }

    /// Call it when the node and the pump have been replaced.
    pub fn restart(&mut self) {
        (self.is_started, self.is_ready) = (false, false);
    }

    /// Gives this member's keys to others. It keeps asking.
    pub fn leave(&mut self) {
        self.is_leaving = true;
    }

    /// Call it after each of the pump's turns and before frames are sent. `has_peer_set` is whether
    /// the node knows its peers. Returns the requests that no longer wait, by ticket.
    pub fn turn<T: Counters + ?Sized>(
        &mut self,
        (table, pump, node): (&T, &mut Pump, &mut Node),
        has_peer_set: bool,
        now: Now,
    ) -> Vec<(u64, Vec<Ruling>)> {
        if self.rules.is_empty() && self.commands.is_empty() {
            return Vec::new();
        }
        // Others may have taken over its keys, so it must hear from all of them again. spec: exa-3
        let paused_ns = now.mono_ns.saturating_sub(self.turned_ns);
        self.turned_ns = now.mono_ns;
        self.is_started &= !node.was_given_up() && (paused_ns < STALL_NS || node.peers_up() == 0);
        self.configure(node);
        self.is_ready = self.is_ready || has_peer_set && pump.has_counts() && node.is_warm(now);
        let times = Times {
            mono_ns: now.mono_ns,
            cluster_ns: now.cluster_ns,
            round_trip_ns: node.channel_round_trip_ns(),
            timeout: self.timeout,
        };
        let (ownership, recent) = (&mut self.ownership, &mut self.recent);
        let m = Member { table, node, now };
        let books = &mut TableBooks { pump, recent, m };
        while let Some(event) = books.m.node.poll_channels() {
            ownership.handle(event, books, times);
        }
        let is_ready = self.is_ready && !self.is_leaving;
        ownership.set_ready(is_ready, books.m.node.is_opening_channels());
        for command in self.commands.drain(..) {
            match command {
                Command::Configure(..) => {}
                Command::Ask(ticket, claims) => ownership.ask(ticket, claims, books, times),
                Command::Hold(ticket, claims) => ownership.hold(ticket, &claims, books, times),
                Command::End(ticket, at, how) => ownership.end((ticket, at), how, books, times),
                Command::Report(counter, how) => ownership.report(counter, how, books, times),
            }
        }
        let messages = ownership.advance(books, times);
        books.expire();
        if messages.iter().any(|out| out.after_counts) {
            books.checkpoint_all();
            books.m.node.publish_all();
            self.prompt_ns = Some(now.mono_ns);
        }
        let node = &mut *books.m.node;
        node.send_messages(messages.into_iter());
        if now.mono_ns >= self.ping_ns {
            self.ping_ns = now.mono_ns + PING_NS;
            node.ping_successor();
        }
        if let Some(prompt_ns) = self.prompt_ns {
            let is_due = now.mono_ns >= prompt_ns;
            let next_ns = match is_due {
                true => now.mono_ns + PROMPT_NS,
                false => prompt_ns,
            };
            self.prompt_ns = node.release_deferred(is_due).then_some(next_ns);
        }
        ownership.take_rulings()
    }

    fn configure(&mut self, node: &mut Node) {
        for command in &self.commands {
            if let Command::Configure(rules, timeout) = command {
                self.is_started &= *rules == self.rules;
                (self.rules, self.timeout) = (rules.clone(), *timeout);
            }
        }
        if !self.is_started || self.ownership.me() != node.member_id() {
            self.ownership.restart(node.member_id(), self.rules.clone());
            node.reset_channels(!self.rules.is_empty());
            (self.recent, self.is_started) = (Recent::default(), true);
        }
    }

    /// The monotonic time at which a turn is due even if nothing else happens.
    pub fn deadline_ns(&self, node: &Node) -> Option<u64> {
        let now = node.has_channel_events().then_some(0);
        let deadlines = [now, self.ownership.deadline_ns(), self.prompt_ns];
        let soonest_ns = deadlines.into_iter().flatten().min();
        soonest_ns.filter(|_| !self.rules.is_empty())
    }

    /// Whether every request has ended, every grant has returned and no message is deferred.
    pub fn is_idle(&self) -> bool {
        self.ownership.is_idle() && self.prompt_ns.is_none()
    }

    /// Whether no peer can still be asking this member, after [`Grants::leave`], and no grant
    /// awaits a report. It would return early if this member stopped.
    pub fn has_left(&self) -> bool {
        self.rules.is_empty() || !self.ownership.is_named() && !self.ownership.awaits_reports()
    }

    /// Which rules are exact at present, and who owns their keys.
    pub fn status(&self, node: &Node, now: Now) -> ExactStatus {
        match self.rules.is_empty() {
            true => ExactStatus::default(),
            false => node.exact_status(&self.ownership, now),
        }
    }
}
