//! Who waits, in which line, and who is served next. Follows the `que` clauses.
//!
//! The specification leaves some orders open. All of those are tried, and must end alike.

mod turns;

use std::collections::BTreeSet;

use super::counter::Span;
use super::requests::Ruling;
use super::select::{Check, limit_of};
use super::{Ideal, Lease, Open, Outcome, Skip, Verdict, require};
use crate::drawn::policy::{Mode, Policy, Rule};
use crate::drawn::scenario::{Member, Port, Request};
pub(super) use turns::Balances;

/// Bounds the orders that are tried.
const WAITERS_MAX: usize = 5;

#[derive(Clone, Debug)]
pub(in crate::drawn) struct Waiter {
    pub(in crate::drawn) id: u64,
    pub(in crate::drawn) request: Request,
    /// The queue that it waits in.
    pub(in crate::drawn) line: Check,
    /// The queues in which it keeps a turn.
    pub(in crate::drawn) turns: Vec<Check>,
    /// How far the owner's clock has advanced since it became the front of its lane.
    credit: Span,
    /// The limiters with `delay` that it has paid on arrival.
    prepaid: BTreeSet<String>,
    /// The rules of its nginx worker, if a reload has replaced that.
    old_policy: Option<Policy>,
}

/// In which order the lanes of a line are served.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    InTurn,
    /// After a recall, an owner with room grants asks as they come.
    Any,
}

/// One way in which the lines can have moved.
#[derive(Clone)]
struct Branch {
    ideal: Ideal,
    outcome: Outcome,
}

impl Waiter {
    fn cost(&self, check: &Check) -> u64 {
        check.need(&self.request)
    }

    fn keeps(&self, queue: &Check) -> bool {
        self.turns.iter().any(|own| own.has_counter_of(queue))
    }

    fn is_in_line_of(&self, other: &Waiter) -> bool {
        self.line.has_counter_of(&other.line)
    }

    /// What must be the same, whichever order the lines have moved in.
    fn place(&self) -> (u64, &str, Vec<&str>) {
        let turns = self.turns.iter().map(|own| own.rule.limiter());
        (self.id, self.line.rule.limiter(), turns.collect())
    }
}

/// Rates come before slots. Last among those are rules whose tenants are the keys of another queue,
/// and otherwise the least rate of any key decides. Of rates that share a key among the same
/// tenants, the largest is first. spec: que-5
fn rank(rule: &Rule, policy: &Policy) -> (bool, bool, u64, usize) {
    let queued = policy
        .rules
        .iter()
        .filter(|other| other.queue.is_some() && other.domain == rule.domain);
    let mut keys = queued.flat_map(|other| &other.descriptors);
    let is_shared = keys.any(|entry| rule.queue_fair_by.as_ref() == Some(&entry.key));
    let is_slot = rule.concurrency.is_some();
    if is_slot || rule.queue_fair_by.is_none() {
        return (is_slot, is_shared, least_yearly(rule), 0);
    }
    let siblings = policy.rules.iter().filter(|other| {
        other.concurrency.is_none()
            && other.queue_fair_by == rule.queue_fair_by
            && (&other.domain, &other.descriptors) == (&rule.domain, &rule.descriptors)
    });
    let limit = |rule: &Rule| limit_of(rule, &Default::default());
    let larger = siblings.clone().filter(|other| limit(other) > limit(rule));
    let least = siblings
        .map(least_yearly)
        .fold(least_yearly(rule), u64::min);
    (false, is_shared, least, larger.count())
}

fn least_yearly(rule: &Rule) -> u64 {
    let tiers = rule.tiers.iter().flat_map(|tiers| tiers.rates.values());
    let numbers = tiers
        .filter_map(|text| text.parse().ok())
        .filter(|number| *number > 0);
    let least = numbers.fold(rule.number(), u64::min);
    let periods = match rule.rate.as_deref().and_then(|rate| rate.split_once('/')) {
        _ if rule.limit_from.is_some() => 0,
        Some((_, "d")) => 365,
        Some((_, "w")) => 52,
        Some((_, "10d")) => 36,
        Some((_, "mo")) => 12,
        _ => 1,
    };
    least * periods
}

/// What a worker that a reload replaces learns of the new rules. spec: que-8
fn follow_reload(old: &mut Policy, new: &Policy) -> Result<(), Skip> {
    for rule in &mut old.rules {
        let now = new.limiter(rule.limiter());
        match now {
            // Its hits are relayed to a bucket that counts in other units.
            Some(now) if !rule.has_queue() && now.burst != rule.burst => return Err(Skip::InDoubt),
            _ if !rule.has_queue() => {}
            Some(now) if now.has_queue() => *rule = now.clone(),
            // Whether a dry run counts it, and whether a rule that went still sets others aside.
            Some(_) => return Err(Skip::InDoubt),
            None if rule.last || !rule.replaces.is_empty() => return Err(Skip::InDoubt),
            None => rule.mode = Some(Mode::Disabled),
        }
    }
    Ok(())
}

impl Ideal {
    pub(in crate::drawn) fn has_queue_for(&self, request: &Request) -> bool {
        let checks = self.first_checks(request);
        checks.iter().any(|check| check.rule.has_queue())
    }

    /// The queues among `checks` that a request must go through, in order.
    pub(super) fn queues(&self, request: &Request, checks: &[Check]) -> Result<Vec<Check>, Skip> {
        let mut queues = Vec::new();
        for check in checks {
            let is_limited = self.can_wait(request, &check.rule) && check.limit.is_some();
            if is_limited && self.ruling(request, check)? != Ruling::Exempt {
                queues.push(check.clone());
            }
        }
        queues.sort_by_key(|check| rank(&check.rule, &self.policy));
        Ok(queues)
    }

    /// Leaves a step out unless a request has one way through its queues, however long it takes.
    fn require_one_order(&self, queues: &[Check]) -> Result<(), Skip> {
        let ranks = BTreeSet::from_iter(queues.iter().map(|own| rank(&own.rule, &self.policy)));
        // An implied queue can time out during the wait in another, and the last release ranks the
        // others without it.
        let is_implied = |rule: &Rule| rule.has_implied_queue();
        let meets_implied = queues.iter().any(|own| is_implied(&own.rule))
            || !self.rolled_back.is_empty() && self.policy.rules.iter().any(is_implied);
        match ranks.len() < queues.len() || meets_implied && queues.len() > 1 {
            true => Err(Skip::InDoubt),
            false => Ok(()),
        }
    }

    /// Whether a request gets its turn without meeting anyone.
    pub(super) fn is_clear(&self, request: &Request, queue: &Check) -> Result<bool, Skip> {
        let mut waiters = self.waiters.iter();
        let is_contended = waiters.any(|own| own.line.has_counter_of(queue) || own.keeps(queue));
        Ok(!is_contended && self.ruling(request, queue)?.admits())
    }

    /// Whether `hits` accrue within a queue's timeout. Only midnight brings any. spec: que-11
    fn accrues(&self, queue: &Check, hits: Span) -> Result<bool, Skip> {
        let rule = &queue.rule;
        let counter = self.counter(queue).cloned().unwrap_or_default();
        let day = self.today + u64::from(self.is_late);
        let charged = counter.charged(rule, day);
        let is_over = (charged + hits).exceeds(queue.limit.unwrap_or(u64::MAX));
        let is_fading = rule.sliding.as_deref() == Some("weighted")
            && counter.days.iter().any(|(own, _)| own + 2 == day);
        match is_over {
            Some(false) => Ok(true),
            Some(true) if !is_fading => Ok(false),
            _ => Err(Skip::InDoubt),
        }
    }

    /// Whether a request is denied before it takes a place in any queue. spec: que-14
    pub(super) fn refuses(&self, request: &Request, checks: &[Check]) -> Result<bool, Skip> {
        let mut is_unconfirmed = false;
        for check in checks.iter().filter(|own| !own.rule.is_dry_run()) {
            let rule = &check.rule;
            let is_final = match self.ruling(request, check)? {
                Ruling::Exempt | Ruling::Fits => false,
                Ruling::Banned | Ruling::Closed => true,
                Ruling::Overflows if rule.concurrency.is_none() => {
                    !rule.has_queue() || !self.accrues(check, Span::exactly(check.need(request)))?
                }
                // No release can make room for more slots than the limit.
                Ruling::Overflows if Some(check.need(request)) > check.limit => true,
                _ if self.can_wait(request, rule) => false,
                _ if self.is_full_at(request.at, check) => true,
                _ => {
                    // A waiter confirms the peers' slots and reservations only at its turn.
                    is_unconfirmed = true;
                    false
                }
            };
            if is_final {
                return Ok(true);
            }
        }
        match is_unconfirmed {
            true => Err(Skip::InDoubt),
            false => Ok(false),
        }
    }

    /// Whether a member's own slots deny at once, which gabiond's never do. spec: slt-6
    fn is_full_at(&self, member: Member, check: &Check) -> bool {
        let mut slots = 0;
        for open in self.open.values().filter(|own| own.request.at == member) {
            let holds = open.holds.iter().filter(|hold| !hold.is_stale);
            slots += holds.filter(|own| own.check.has_counter_of(check)).count() as u64;
        }
        !member.is_gabiond() && check.rule.concurrency.is_some() && Some(slots) >= check.limit
    }

    fn tenant(&self, waiter: &Waiter) -> Option<String> {
        let name = waiter.line.rule.queue_fair_by.as_deref()?;
        let value = self.attributes(&waiter.request.client).remove(name)?;
        Some(super::select::counted(&value))
    }

    /// The waiters of a lane, the first in front. spec: que-2
    fn lane(&self, waiter: &Waiter) -> Vec<&Waiter> {
        let mut lane = self.line_at_member(waiter);
        if waiter.line.rule.queue_fair_by.is_some() {
            let tenant = self.tenant(waiter);
            lane.retain(|own| self.tenant(own) == tenant);
        }
        lane
    }

    fn line_at_member(&self, waiter: &Waiter) -> Vec<&Waiter> {
        let line = self.waiters.iter().filter(|own| own.is_in_line_of(waiter));
        Vec::from_iter(line.filter(|own| own.request.at == waiter.request.at))
    }

    /// The first of each lane, at all members, that waits for the same counter as `waiter`.
    fn fronts(&self, waiter: &Waiter) -> Vec<&Waiter> {
        let line = self.waiters.iter().filter(|own| own.is_in_line_of(waiter));
        Vec::from_iter(line.filter(|own| self.lane(own)[0].id == own.id))
    }

    /// Whether its line has room for a waiter, beside the turns that others keep.
    fn fits(&self, waiter: &Waiter) -> Result<bool, Skip> {
        let line = &waiter.line;
        let keepers = self.waiters.iter().filter(|own| own.keeps(line));
        let kept: u64 = keepers.map(|own| own.cost(line)).sum();
        let ruling = self.ruling_beside(&waiter.request, line, kept)?;
        Ok(ruling.admits())
    }

    /// The rules that decide a waiter now.
    fn checks_of(&mut self, waiter: &Waiter) -> Vec<Check> {
        self.old_worker.clone_from(&waiter.old_policy);
        let checks = self.first_checks(&waiter.request);
        self.old_worker = None;
        checks
    }

    /// Takes a waiter out of its line.
    pub(super) fn leave(&mut self, id: u64) -> Option<Waiter> {
        let at = self.waiters.iter().position(|own| own.id == id)?;
        let lane = self.lane(&self.waiters[at]);
        let heir = match lane[..] {
            [front, second, ..] if front.id == id => Some(second.id),
            _ => None,
        };
        let waiter = self.waiters.remove(at);
        self.credit_wait(&waiter);
        if let Some(heir) = self.waiters.iter_mut().find(|own| Some(own.id) == heir) {
            heir.credit = Span::up_to(waiter.credit.most);
        }
        Some(waiter)
    }

    /// Decides a waiter that has left its line, with all its turns or else `lost`.
    fn conclude(&mut self, waiter: &Waiter, lost: bool, out: &mut Outcome) -> Result<(), Skip> {
        let mut open = Open::new(&waiter.request);
        open.prepaid.clone_from(&waiter.prepaid);
        if lost {
            open.lost_in = Some(waiter.line.rule.limiter().to_owned());
        }
        if waiter.old_policy.is_some() {
            open.lease = Lease::AtOldWorker;
        }
        self.old_worker.clone_from(&waiter.old_policy);
        let verdict = self.admit(waiter.id, open, out);
        self.old_worker = None;
        out.woken.push((waiter.id, verdict?));
        Ok(())
    }

    /// Gives a front its turn. It goes on to its next queue, or is decided. spec: que-5
    fn serve(&mut self, front: &Waiter, order: Order, out: &mut Outcome) -> Result<(), Skip> {
        self.credit_others(front, order);
        let at = self.waiters.iter().position(|own| own.id == front.id);
        let at = at.unwrap();
        let mut waiter = self.waiters.remove(at);
        waiter.turns.push(waiter.line.clone());
        let checks = self.checks_of(&waiter);
        let queues = self.queues(&waiter.request, &checks)?;
        let Some(next) = queues.into_iter().find(|own| !waiter.keeps(own)) else {
            return self.conclude(&waiter, false, out);
        };
        waiter.line = next;
        waiter.credit = Span::default();
        self.waiters.insert(at, waiter.clone());
        if self.lane(&waiter).last().unwrap().id != waiter.id {
            return Err(Skip::InDoubt); // whether it passes a later arrival that is there first
        }
        Ok(())
    }

    /// A waiter that has to wait gives back the turns that it may not keep. spec: que-5
    fn give_back_turns(&mut self) -> Result<bool, Skip> {
        let mut has_given = false;
        for at in 0..self.waiters.len() {
            let waiter = &self.waiters[at];
            let own_rank = rank(&waiter.line.rule, &self.policy);
            let is_first = self.lane(waiter)[0].id == waiter.id;
            if waiter.turns.is_empty() || (is_first && self.fits(waiter)?) {
                continue;
            }
            let waits_for_slot = waiter.line.rule.concurrency.is_some();
            let turns = &mut self.waiters[at].turns;
            let before = turns.len();
            turns.retain(|turn| {
                let is_slot = turn.rule.concurrency.is_some();
                let is_earlier = rank(&turn.rule, &self.policy) < own_rank;
                match waits_for_slot {
                    true => is_slot && is_earlier,
                    false => is_first && (is_slot || is_earlier),
                }
            });
            has_given |= turns.len() < before;
        }
        Ok(has_given)
    }

    /// Moves the lines until they stand still, in every order that is allowed.
    fn explore(mut branch: Branch, order: Order, ends: &mut Vec<Branch>) -> Result<(), Skip> {
        while branch.ideal.give_back_turns()? {}
        let ideal = &branch.ideal;
        let mut can_stand_still = true;
        for waiter in &ideal.waiters {
            let fronts = ideal.fronts(waiter);
            if fronts[0].id != waiter.id {
                continue;
            }
            if fronts.iter().any(|own| own.line.limit != waiter.line.limit) {
                return Err(Skip::InDoubt); // each limit has turns of its own
            }
            let mut is_held_up = false;
            for front in ideal.next_up(fronts, order) {
                if ideal.fits(front)? {
                    let mut next = branch.clone();
                    next.ideal.serve(front, order, &mut next.outcome)?;
                    Self::explore(next, order, ends)?;
                } else {
                    is_held_up = true;
                }
            }
            can_stand_still &= is_held_up;
        }
        if can_stand_still {
            branch.outcome.woken.sort_by_key(|(id, _)| *id);
            ends.push(branch);
        }
        Ok(())
    }

    /// Decides the waiters whose turns have come.
    pub(super) fn wake(&mut self, order: Order, outcome: &mut Outcome) -> Result<(), Skip> {
        // An implied queue waits only for attempts, and not for charged hits. spec: pace-11
        for waiter in self.waiters.clone() {
            let line = &waiter.line;
            if line.rule.has_implied_queue()
                && self.ruling(&waiter.request, line)? == Ruling::Overflows
            {
                self.leave(waiter.id);
                self.conclude(&waiter, false, outcome)?;
            }
        }
        self.forget_idle_balances();
        if self.waiters.is_empty() {
            return Ok(());
        }
        let start = Branch {
            ideal: self.clone(),
            outcome: outcome.clone(),
        };
        let mut ends = Vec::new();
        Self::explore(start, order, &mut ends)?;
        let mut first = ends.pop().ok_or(Skip::InDoubt)?;
        for other in ends {
            let places = other.ideal.waiters.iter().map(Waiter::place);
            let has_same_places = places.eq(first.ideal.waiters.iter().map(Waiter::place));
            if !has_same_places || other.outcome.woken != first.outcome.woken {
                return Err(Skip::InDoubt);
            }
            for (own, other) in first.ideal.waiters.iter_mut().zip(&other.ideal.waiters) {
                own.credit.least = own.credit.least.min(other.credit.least);
                own.credit.most = own.credit.most.max(other.credit.most);
            }
            first.ideal.allow_balances(&other.ideal.balances);
        }
        // Waiters that get their turns together race for their other rules.
        let woken = &first.outcome.woken[..];
        let mut decided = self.waiters.clone();
        decided.retain(|own| woken.iter().any(|(id, _)| *id == own.id));
        let is_admitted = |(_, verdict): &(u64, Verdict)| *verdict == Verdict::Admitted;
        let is_mixed = woken.iter().any(is_admitted) && !woken.iter().all(is_admitted);
        if is_mixed && decided.iter().any(|own| own.request != decided[0].request) {
            return Err(Skip::InDoubt);
        }
        *self = first.ideal;
        self.forget_idle_balances();
        *outcome = first.outcome;
        Ok(())
    }

    /// Whether the owner's estimate for a waiter is within its timeout. spec: que-11
    fn is_in_time(&self, waiter: &Waiter) -> Result<bool, Skip> {
        let line = &waiter.line;
        let rule = &line.rule;
        if rule.concurrency.is_some() {
            return Ok(true);
        }
        let mut hits = Span::exactly(waiter.cost(line));
        let is_charged_at_end = rule.reserve || rule.charge.is_some();
        if is_charged_at_end && waiter.request.port != Some(Port::ForwardAuth) {
            return self.accrues(line, hits);
        }
        let lane = self.lane(waiter);
        let place = lane.iter().position(|own| own.id == waiter.id);
        for other in &self.waiters {
            let cost = other.cost(line);
            match lane.iter().position(|own| own.id == other.id) {
                Some(at) if Some(at) >= place => {}
                Some(_) if !is_charged_at_end => hits += Span::exactly(cost),
                _ if other.is_in_line_of(waiter) || other.keeps(line) => hits += Span::up_to(cost),
                _ => {}
            }
        }
        self.accrues(line, hits)
    }

    /// Who loses its place if a newcomer's line is too long. spec: que-4
    fn displaced_by(&self, newcomer: &Waiter) -> Result<Option<u64>, Skip> {
        let line = self.line_at_member(newcomer);
        if Some(line.len()) <= newcomer.line.rule.queue_size() {
            return Ok(None);
        }
        let lanes = Vec::from_iter(line.iter().map(|own| self.lane(own)));
        let most = lanes.iter().map(Vec::len).max().unwrap();
        let longest = lanes.iter().filter(|lane| lane.len() == most);
        let mut newest = BTreeSet::from_iter(longest.map(|lane| lane[most - 1].id));
        match newest.len() {
            _ if newest.contains(&newcomer.id) => Ok(Some(newcomer.id)),
            1 => Ok(newest.pop_first()),
            _ => Err(Skip::InDoubt),
        }
    }

    /// Puts a request that nothing refuses into its first line. It may be decided at once.
    pub(super) fn join(
        &mut self,
        id: u64,
        open: Open,
        queues: &[Check],
        outcome: &mut Outcome,
    ) -> Result<Verdict, Skip> {
        require(self.waiters.len() < WAITERS_MAX)?;
        self.require_one_order(queues)?;
        self.waiters.push(Waiter {
            id,
            request: open.request,
            line: queues[0].clone(),
            turns: Vec::new(),
            credit: Span::default(),
            prepaid: open.prepaid,
            old_policy: None,
        });
        self.wake(Order::InTurn, outcome)?;
        if let Some(newcomer) = self.waiters.iter().find(|own| own.id == id) {
            let loser = match self.is_in_time(newcomer)? {
                true => self.displaced_by(newcomer)?,
                false => Some(id),
            };
            if let Some(loser) = loser.and_then(|loser| self.leave(loser)) {
                self.conclude(&loser, true, outcome)?;
            }
        }
        let at = outcome.woken.iter().position(|(own, _)| *own == id);
        Ok(at.map_or(Verdict::Waits, |at| outcome.woken.remove(at).1))
    }

    /// Leaves nginx's waiters with the workers that a reload replaces.
    pub(super) fn replace_workers(&mut self, before: &Policy) -> Result<(), Skip> {
        let now = self.policy_at(Member::Nginx).clone();
        for waiter in &mut self.waiters {
            if waiter.request.at == Member::Nginx {
                let old = waiter.old_policy.get_or_insert_with(|| before.clone());
                follow_reload(old, &now)?;
            }
        }
        Ok(())
    }

    /// Selects the waiters again. Each rejoins its first line, or is decided. spec: que-8
    pub(super) fn recall(&mut self, outcome: &mut Outcome) -> Result<(), Skip> {
        let before = self.clone();
        for mut waiter in std::mem::take(&mut self.waiters) {
            let checks = self.checks_of(&waiter);
            let queues = self.queues(&waiter.request, &checks)?;
            self.require_one_order(&queues)?;
            waiter.turns.clear();
            self.credit_wait(&waiter);
            waiter.credit.least = 0;
            match queues.first() {
                Some(first) if !self.refuses(&waiter.request, &checks)? => {
                    waiter.line = first.clone();
                    self.waiters.push(waiter);
                }
                _ => self.conclude(&waiter, false, outcome)?,
            }
        }
        // Those that no queue holds any more race for their other rules.
        let mut decided = before.waiters.clone();
        decided.retain(|own| outcome.woken.iter().any(|(id, _)| *id == own.id));
        let mut verdicts = outcome.woken.iter().map(|(_, verdict)| verdict);
        let is_mixed = verdicts.any(|own| *own != outcome.woken[0].1);
        if is_mixed && decided.iter().any(|own| own.request != decided[0].request) {
            return Err(Skip::InDoubt);
        }
        self.wake(Order::Any, outcome)?;
        for waiter in &self.waiters {
            if !self.is_in_time(waiter)? {
                return Err(Skip::InDoubt); // whose estimate comes first
            }
        }
        Ok(())
    }

    /// Leaves a step out if a waiter could then be denied at once as well as at its turn.
    pub(super) fn require_patience(&mut self) -> Result<(), Skip> {
        for waiter in self.waiters.clone() {
            let mut checks = self.checks_of(&waiter);
            checks.extend(self.cap_checks(&waiter.request));
            let rule = &waiter.line.rule;
            require(!self.shuns_implied_queues || !rule.has_implied_queue())?;
            let is_too_long = Some(self.line_at_member(&waiter).len()) > rule.queue_size();
            if is_too_long || self.refuses(&waiter.request, &checks)? {
                return Err(Skip::InDoubt);
            }
        }
        Ok(())
    }
}
