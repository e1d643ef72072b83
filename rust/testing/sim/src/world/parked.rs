//! The simulated adapter's part in `pace: exact`: parks a request until its owners have ruled,
//! decides it, and holds its grants until the response.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use gabion_admit::Outcome;
use gabion_admit::exact::{Claim, Hold, Lapse, Ruling, Timeout};
use gabion_pipeline::exact::Waited;
use gabion_pipeline::lifecycle::{Charging, Decided, End, Lifecycle, Terms, reports};
use gabion_pipeline::{Batch, Company};
use gabion_pump::Command;
use gabion_rule::{ClusterTime, Counted, RuleIdx};

use super::{Answer, BATCH_NS, Event, World};
use crate::adapter::check;
use crate::clock::WORLD_UNIX_NS;
use crate::config::SECOND;
use crate::exact::Bug;
use crate::member::asking::CHARGED;
use crate::member::{self, Member};
use crate::truth::Life;

/// A request.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// The rule, key and hits of each check.
    pub(crate) charges: Vec<(RuleIdx, u32, u32)>,
    /// Set if the first check is charged after the response.
    pub(crate) response: Option<Response>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Response {
    pub(crate) after_ns: u64,
    /// Whether its status is one that the rule charges.
    pub(crate) is_charged: bool,
    pub(crate) hold: Hold,
    /// The member that learns of it, if any does.
    pub(crate) member: Option<usize>,
}

/// A request and what has become of it. Times are true times.
#[derive(Clone, Debug)]
pub(crate) struct Passage {
    pub(crate) call: Call,
    pub(crate) member: usize,
    life: Life,
    pub(crate) sent_ns: u64,
    /// Empty unless it was parked.
    pub(crate) rulings: Vec<(Claim, Ruling)>,
    /// Whether the adapter gave up on its driver, and not just because the round trip has grown.
    pub(crate) is_overdue: bool,
    /// Whether it was denied for requests in flight, by an owner or its member. spec: exa-9, exa-16
    pub(crate) is_crowded_out: bool,
    /// The adapter's patience at the longest round trip that the driver has seen since it was sent.
    peak_patience_ns: u64,
    /// When it was answered, and whether it was admitted.
    pub(crate) answer: Option<(u64, bool)>,
    pub(crate) responded_ns: Option<u64>,
    /// The cluster times of the answer and the response, by the clocks that dated their hits.
    pub(crate) dated: [ClusterTime; 2],
    /// The largest error of any member's clock at its arrival or its answer.
    pub(crate) clock_error_ns: u64,
}

/// The next thing to happen to a request.
pub(crate) enum Next {
    Ruled(Vec<Ruling>),
    GiveUp,
    Respond,
}

/// The requests of all members.
#[derive(Debug, Default)]
pub(crate) struct Parked {
    pub(crate) open: BTreeMap<u64, Passage>,
    /// Their life cycles.
    lives: BTreeMap<u64, Lifecycle>,
    /// The finished ones, if they are kept.
    pub(crate) done: Option<Vec<Passage>>,
    /// Members that have the exact rules but do not ask, like those of an earlier release.
    pub(crate) abstaining: BTreeSet<usize>,
    /// When channels timed out, if requests are kept.
    pub(crate) timeouts_ns: Vec<u64>,
    pub(crate) bug: Option<Bug>,
    /// If set, it receives all rulings, for an adapter outside the world.
    pub(crate) diverted: Option<Vec<(u64, Vec<Ruling>)>>,
    tickets: u64,
    lapses_ns: Option<RangeInclusive<u64>>,
}

/// How long the adapter waits for its driver. spec: exa-9
fn patience_ns(member: &Member, claims: usize) -> u64 {
    2 * Timeout::default().for_claims(claims, member.node.channel_round_trip_ns())
}

impl Passage {
    pub(crate) fn has_lapsed(&self) -> bool {
        matches!(Waited::of(&self.rulings), Waited::Local(_))
    }

    fn terms(&self, company: Company) -> Terms {
        let end = match self.call.response.map(|response| response.hold) {
            Some(Hold::Report) => End::Reported,
            _ => End::Seen,
        };
        Terms {
            end,
            company,
            ..Terms::default()
        }
    }

    fn batch(&self, member: &Member) -> Batch {
        let mut batch = Batch::default();
        for &(rule, n, hits) in &self.call.charges {
            let local = member.local(rule);
            let check = |local| check(local, member::key(rule, n), hits, None);
            batch.checks.extend(local.map(check));
        }
        if self.call.response.is_some() {
            batch.checks[0].counted = Counted::Read;
        }
        batch
    }
}

impl World {
    /// The arrival times of the first and the last request that was decided without its owner.
    pub fn lapses_ns(&self) -> Option<RangeInclusive<u64>> {
        self.parked.lapses_ns.clone()
    }

    /// Receives a request at a member that is up. Returns its first check's answer, unless it has
    /// to wait.
    pub(crate) fn call(&mut self, index: usize, call: Call) -> Option<Answer> {
        self.parked.tickets += 1;
        let (member, ticket) = (&self.members[index], self.parked.tickets);
        let mut passage = Passage {
            call,
            member: index,
            life: member.life,
            sent_ns: self.now_ns,
            rulings: Vec::new(),
            is_overdue: false,
            is_crowded_out: false,
            peak_patience_ns: 0,
            answer: None,
            responded_ns: None,
            dated: [ClusterTime::ZERO; 2],
            clock_error_ns: self.clock_error_ns(),
        };
        let mut batch = passage.batch(member);
        let now = member.clock.cluster(self.now_ns);
        let mut life = Lifecycle::default();
        let Some(claims) = life.begin(
            &mut batch,
            &member.adapter(),
            passage.terms(Company::Others),
            now,
        ) else {
            return self.answer(ticket, passage, life);
        };
        self.parked.lives.insert(ticket, life);
        let wait_ns = patience_ns(member, claims.len());
        self.push(self.now_ns + wait_ns, Event::Parked(ticket, Next::GiveUp));
        let lapsed = |claim: &Claim| (*claim, Ruling::Local(Lapse::Timeout));
        passage.rulings = claims.iter().map(lapsed).collect();
        self.parked.open.insert(ticket, passage);
        self.submit(index, Command::Ask(ticket, claims));
        None
    }

    fn clock_error_ns(&self) -> u64 {
        let members = self.members.iter().filter(|member| !member.gone);
        let clocks = members.map(|member| member.clock.cluster(self.now_ns));
        let errors = clocks.map(|now| now.as_nanos().abs_diff(WORLD_UNIX_NS + self.now_ns));
        errors.max().unwrap_or(0)
    }

    pub(crate) fn submit(&mut self, index: usize, command: Command) {
        self.members[index].grants.submit(command);
        self.note_request(index);
        self.wake(index, self.now_ns + BATCH_NS);
    }

    /// Passes on the rulings of a driver's turn.
    pub(super) fn take_rulings(&mut self, index: usize) {
        if let Some(diverted) = &mut self.parked.diverted {
            diverted.append(&mut self.members[index].rulings);
        }
        for (ticket, rulings) in std::mem::take(&mut self.members[index].rulings) {
            let event = Event::Parked(ticket, Next::Ruled(rulings));
            self.push(self.now_ns + BATCH_NS, event);
        }
        if self.parked.done.is_none() {
            return;
        }
        let member = &self.members[index];
        // Only a timeout leaves an event after the turn.
        if member.node.has_channel_events() {
            self.parked.timeouts_ns.push(self.now_ns);
        }
        for passage in self.parked.open.values_mut().filter(|p| p.member == index) {
            let wait_ns = patience_ns(member, passage.rulings.len());
            passage.peak_patience_ns = passage.peak_patience_ns.max(wait_ns);
        }
    }

    pub(super) fn on_parked(&mut self, ticket: u64, next: Next) {
        let is_due = |open: &Passage| open.answer.is_some() == matches!(next, Next::Respond);
        if !self.parked.open.get(&ticket).is_some_and(is_due) {
            return;
        }
        let Some(mut passage) = self.parked.open.remove(&ticket) else {
            return;
        };
        let report = passage.call.response.filter(|_| passage.answer.is_some());
        let report = report.filter(|response| response.hold == Hold::Report);
        let member = &self.members[report.and_then(|r| r.member).unwrap_or(passage.member)];
        let is_lost = match report {
            Some(report) => report.member.is_none() || !member.here(self.now_ns),
            None => member.gone || member.life != passage.life,
        };
        if is_lost {
            self.parked.lives.remove(&ticket);
            return self.close(passage);
        }
        if !member.here(self.now_ns) {
            self.parked.open.insert(ticket, passage);
            return self.push(member.away_until_ns, Event::Parked(ticket, next));
        }
        let mut life = self.parked.lives.remove(&ticket).unwrap_or_default();
        match next {
            Next::Respond => return self.respond(ticket, passage, life, member.index),
            Next::GiveUp => {
                let wait_ns = patience_ns(member, passage.rulings.len());
                let wait_ns = wait_ns.max(passage.peak_patience_ns);
                passage.is_overdue = self.now_ns - passage.sent_ns > wait_ns / 8 * 7;
            }
            Next::Ruled(rulings) => {
                for ((_, slot), ruling) in passage.rulings.iter_mut().zip(rulings) {
                    *slot = self.parked.bug.map_or(ruling, |bug| bug.ruling(ruling));
                }
            }
        }
        life.resume(passage.rulings.iter().map(|(_, ruling)| *ruling));
        self.answer(ticket, passage, life);
    }

    fn close(&mut self, passage: Passage) {
        if let Some(done) = &mut self.parked.done {
            done.push(passage);
        }
    }

    fn answer(&mut self, ticket: u64, mut passage: Passage, mut life: Lifecycle) -> Option<Answer> {
        let (index, member) = (passage.member, &self.members[passage.member]);
        let adapter = &member.adapter();
        let mut batch = passage.batch(member);
        let now = member.clock.cluster(self.now_ns);
        let (mut wakes, mut answers) = (false, Vec::new());
        let _ = life.begin(&mut batch, adapter, passage.terms(Company::Nobody), now);
        let summary = batch.decide(adapter, now, |finding, denied| {
            let (verdict, fail_open) = (finding.charge.verdict, finding.charge.fail_open);
            wakes |= member.note(finding, denied, self.now_ns);
            answers.push(Answer { verdict, fail_open });
        });
        let is_admitted = !summary.denied;
        let waits =
            |Answer { verdict, .. }: &Answer| (verdict.retry_after_ns, verdict.reading.reset_ns);
        passage.is_crowded_out = answers
            .iter()
            .any(|answer| waits(answer) == (SECOND, SECOND));
        let decided = Decided::of(&summary, now);
        life.conclude(&mut batch, adapter, decided);
        self.tell(index, ticket, &mut life);
        if wakes {
            self.wake_for_hits(index);
        }
        passage.answer = Some((self.now_ns, is_admitted));
        passage.dated[0] = now;
        passage.clock_error_ns = passage.clock_error_ns.max(self.clock_error_ns());
        if passage.has_lapsed() {
            let known = self
                .lapses_ns()
                .unwrap_or(passage.sent_ns..=passage.sent_ns);
            let (first_ns, last_ns) = known.into_inner();
            self.parked.lapses_ns =
                Some(first_ns.min(passage.sent_ns)..=last_ns.max(passage.sent_ns));
        }
        let (mut answer, charge) = (*answers.first()?, passage.call.charges[0]);
        if !is_admitted {
            answer.verdict.outcome = Outcome::Denied;
        }
        if self.parked.done.is_none() {
            self.note_answer(index, charge, &answer, now);
        }
        match passage.call.response.filter(|_| is_admitted) {
            Some(response) => {
                let event = Event::Parked(ticket, Next::Respond);
                self.push(self.now_ns + response.after_ns, event);
                self.parked.open.insert(ticket, passage);
                self.parked.lives.insert(ticket, life);
            }
            None => self.close(passage),
        }
        Some(answer)
    }

    /// Charges the response at the member that learns of it, and ends the hold.
    fn respond(&mut self, ticket: u64, mut passage: Passage, mut life: Lifecycle, index: usize) {
        let member = &self.members[index];
        let adapter = &member.adapter();
        let now = member.clock.cluster(self.now_ns);
        let is_charged = passage.call.response.is_some_and(|late| late.is_charged);
        if passage.terms(Company::Nobody).end == End::Reported {
            let admitted = passage.batch(member);
            let mut charged = Batch::default();
            (charged.checks).extend(is_charged.then(|| admitted.checks[0].settled(None)));
            let decided = Decided::of(&charged.decide(adapter, now, |_, _| {}), now);
            for (counter, how) in reports(&admitted, &charged, adapter, decided) {
                self.submit(index, Command::Report(counter, how));
            }
        } else {
            let status = if is_charged { CHARGED } else { 200 }.to_string();
            let hits = passage.call.charges[0].2.into();
            let charging = &mut Charging {
                now,
                record: &mut |_| {},
            };
            life.respond(adapter, status.as_bytes(), |_| Some(hits), charging);
            self.tell(index, ticket, &mut life);
        }
        passage.responded_ns = Some(self.now_ns);
        passage.dated[1] = now;
        self.close(passage);
    }
}
