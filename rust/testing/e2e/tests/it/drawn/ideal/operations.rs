//! What commands, reloads, failures and restarts may do to the counts: nearly nothing.

use super::counter::{Counter, Span};
use super::periods::first_day;
use super::select::{Attributes, Check, applies, check_of, counted};
use super::{Ideal, Lease, Skip, require};
use crate::drawn::policy::{Mode, Policy, Rule, Source, Term};
use crate::drawn::scenario::{Change, Client, Member, Standing, Step};

/// More nights would refill a hit of the generator's buckets.
const NIGHTS_MAX: u64 = 2;

impl Ideal {
    /// Gives up what is certain only until an operation.
    fn note_operation(&mut self, step: &Step) -> Result<(), Skip> {
        if !self.budgets.is_empty() {
            return Err(Skip::InDoubt); // whether a member still knows of its checks of no hits
        }
        self.last_paced = None;
        self.has_operated = true;
        self.may_lack_grants |= match step {
            Step::Reload { change, .. } => matches!(change, Change::Mode { .. }),
            _ => matches!(step, Step::Rollback { .. } | Step::Cut { .. }),
        };
        Ok(())
    }

    pub(super) fn operate(&mut self, step: &Step) -> Result<(), Skip> {
        self.note_operation(step)?;
        match step {
            Step::Send { .. } | Step::End { .. } => unreachable!(),
            Step::Reset { at, rule, client } => self.reset(*at, rule, client.as_ref()),
            Step::Give {
                at,
                standing,
                rule,
                client,
                term,
            } => self.give_key(*at, rule, client, *standing, *term),
            Step::GiveNetwork {
                at,
                standing,
                network,
                term,
            } => {
                self.give_network(network, *standing, *term);
                self.require_member(*at)
            }
            Step::Flag { at, value } => {
                self.flag = value.as_ref().map(|value| value == "on");
                self.require_member(*at)
            }
            Step::List { user, row } => {
                require(self.customers.get(user) != row.as_ref())?;
                let before = self.clone();
                match row {
                    Some(row) => _ = self.customers.insert(user.clone(), row.clone()),
                    None => {
                        self.customers.remove(user);
                        self.note_departure(user);
                    }
                }
                self.billed.extend(self.customers.keys().cloned());
                self.end_staleness(&before);
                self.is_list_broken = false;
                require(self.follows_list() && !self.customers.is_empty())
            }
            Step::BreakList => {
                require(self.follows_list() && !self.is_list_broken)?;
                self.is_list_broken = true;
                Ok(())
            }
            Step::Export { at, rule } => {
                self.require_member(*at)?;
                let rule = self.rules_at(*at).find(|own| own.name == *rule);
                let is_billed = rule.is_some_and(|rule| rule.is_per_user() && rule.counts());
                // A member that has started since has only the good rows, and refuses.
                require(is_billed && self.follows_list() && !self.is_list_broken)
            }
            Step::Reload { change, canary } => self.reload(change, *canary),
            Step::Cut { between } => {
                require(between[0] != between[1] && self.members.len() > 2)?;
                between
                    .iter()
                    .try_for_each(|own| self.require_member(*own))?;
                require(self.is_whole() && self.canary.is_none() && self.waiters.is_empty())?;
                self.cut = Some(*between);
                Ok(())
            }
            Step::Heal => require(self.cut.take().is_some()),
            _ => self.disturb(step),
        }
    }

    fn give_key(
        &mut self,
        at: Member,
        rule: &str,
        client: &Client,
        standing: Standing,
        term: Option<Term>,
    ) -> Result<(), Skip> {
        let check = self.target(at, rule, client)?;
        // Members refuse a command that would reach other clients too.
        let attributes = self.attributes(client);
        let mut entries = check.rule.descriptors.iter().zip(&check.key);
        require(entries.all(|(entry, (name, value))| {
            let own = attributes.get(name.as_str());
            !entry.shared && own.is_some_and(|own| counted(own) == *value)
        }))?;
        if standing == Standing::Ban && term.is_some() {
            require(can_be_stopped(&check.rule, &attributes))?;
        }
        give(self.counter_mut(&check, client), standing, term);
        Ok(())
    }

    pub(in crate::drawn) fn follows_list(&self) -> bool {
        self.policy.source != Source::Values && !self.policy.is_source_mistyped
    }

    /// Whether every link works, and every member runs this release.
    pub(in crate::drawn) fn is_whole(&self) -> bool {
        self.cut.is_none() && self.rolled_back.is_empty()
    }

    /// The counter that a command names.
    pub(in crate::drawn) fn target(
        &self,
        at: Member,
        rule: &str,
        client: &Client,
    ) -> Result<Check, Skip> {
        self.require_member(at)?;
        let rule = self.rules_at(at).find(|own| own.name == rule);
        let rule = rule.ok_or(Skip::Impossible)?;
        require(rule.mode() != Mode::Disabled)?;
        check_of(rule, &self.attributes(client)).ok_or(Skip::Impossible)
    }

    fn reset(&mut self, at: Member, rule: &str, client: Option<&Client>) -> Result<(), Skip> {
        self.require_member(at)?;
        let rule = self.rules_at(at).find(|own| own.name == rule);
        let rule = rule.ok_or(Skip::Impossible)?.clone();
        require(rule.counts())?;
        if let Some(client) = client {
            let check = self.target(at, &rule.name, client)?;
            let today = self.today;
            let counter = self.counter_mut(&check, client);
            give(counter, Standing::Ban, None);
            // A member forgives only the hits that it knows of.
            let unconfirmed = counter.unconfirmed();
            // A period that has ended stays as it was. spec: use-3
            let start = first_day(&rule, today);
            counter.days.retain(|(day, _)| Some(*day) < start);
            counter.unseen = 0;
            if unconfirmed > 0 {
                counter.charge(Span::up_to(unconfirmed), today);
            }
            counter.strikes = Span::default();
            return Ok(());
        }
        self.has_reset_a_rule = true;
        for ((limiter, _), counter) in &mut self.counters {
            if limiter == rule.limiter() {
                *counter = Counter {
                    client: counter.client.clone(),
                    ..Counter::default()
                };
            }
        }
        for open in self.open.values_mut() {
            for hold in &mut open.holds {
                hold.is_stale |= hold.check.rule.limiter() == rule.limiter();
            }
        }
        Ok(())
    }

    fn reload(&mut self, change: &Change, canary: Option<Member>) -> Result<(), Skip> {
        let in_nginx = self.policy_at(Member::Nginx).clone();
        let mut policy = self.policy.clone();
        policy.is_source_mistyped = false;
        self.change(&mut policy, change)?;
        let earlier = self.canary.take();
        let before = Vec::from_iter(earlier.iter().flat_map(|(_, own)| own.rules.clone()));
        let before = [before, self.policy.rules.clone()].concat();
        match canary {
            Some(member) => {
                self.require_member(member)?;
                let changes_rules = policy.rules != self.policy.rules;
                require(changes_rules && earlier.is_none() && self.cut.is_none())?;
                require(!self.policy.is_source_mistyped)?;
                self.canary = Some((member, policy.clone()));
            }
            None => self.policy = policy.clone(),
        }
        for rule in before {
            match policy.limiter(rule.limiter()) {
                // A bucket keeps its spent tokens only up to a lower burst.
                Some(now) if now.burst != rule.burst => {
                    let smallest = now.burst.min(rule.burst).unwrap_or(0);
                    self.counters_of(rule.limiter(), |own| own.may_forget(smallest));
                }
                None if canary.is_none() && !self.removed.contains(&rule) => {
                    self.removed.push(rule);
                }
                _ => {}
            }
        }
        self.removed
            .retain(|rule| policy.limiter(rule.limiter()).is_none());
        self.review_departures();
        for open in self.open.values_mut() {
            if open.request.at == Member::Nginx {
                open.lease = Lease::AtOldWorker;
            }
        }
        match canary {
            None | Some(Member::Nginx) => self.replace_workers(&in_nginx),
            Some(_) => Ok(()),
        }
    }

    fn change(&mut self, policy: &mut Policy, change: &Change) -> Result<(), Skip> {
        match change {
            Change::Nothing => {}
            Change::Add(rule) => {
                require(policy.limiter(rule.limiter()).is_none())?;
                policy.rules.push((**rule).clone());
            }
            Change::Remove(name) => {
                require(policy.rule(name).is_some())?;
                policy.rules.retain(|rule| rule.name != *name);
            }
            Change::Limit { rule, number } => {
                let rule = policy.rule_mut(rule).ok_or(Skip::Impossible)?;
                require(rule.counts() && rule.delay.is_none() && rule.number() != *number)?;
                // A tier's burst follows the ratio of its rate to the rule's, and so stays.
                rule.set_number(*number);
            }
            Change::Mode { rule, mode } => {
                let rule = policy.rule_mut(rule).ok_or(Skip::Impossible)?;
                // A dry run has bans of its own.
                require(rule.counts() && rule.ban.is_none() && rule.mode() != *mode)?;
                rule.mode = Some(*mode);
            }
            Change::Rename(name) => {
                let rule = policy.rule_mut(name).ok_or(Skip::Impossible)?;
                require(rule.limiter.is_some())?;
                rule.name.push('x');
            }
            Change::MoreZones => {
                self.require_member(Member::Nginx)?;
                *self.site.other_zones.get_or_insert(0) += 2;
            }
            Change::ResizeZone => {
                self.require_member(Member::Nginx)?;
                *self.site.resizes.get_or_insert(0) += 1;
            }
            Change::MistypeSource => {
                require(self.follows_list())?;
                policy.is_source_mistyped = true;
            }
        }
        require(policy.is_valid())
    }

    fn counters_of(&mut self, limiter: &str, mut change: impl FnMut(&mut Counter)) {
        for ((own, _), counter) in &mut self.counters {
            if own == limiter {
                change(counter);
            }
        }
    }

    /// Steps in which a member is away for a while.
    fn disturb(&mut self, step: &Step) -> Result<(), Skip> {
        require(self.cut.is_none() && self.waiters.is_empty())?;
        require(!self.policy.is_source_mistyped)?;
        for counter in self.counters.values_mut() {
            counter.strikes.least = 0; // each member keeps its own, in memory
        }
        match *step {
            Step::Isolate { member, .. } => {
                self.require_member(member)?;
                let gabionds = self.members.iter().filter(|own| own.is_gabiond());
                require(member.is_gabiond() && gabionds.count() > 1 && self.is_whole())
            }
            Step::Restart { member } => self.stop(member),
            Step::Replace { member } => {
                self.staleness.may_have_missed |= self.is_list_broken;
                self.lose_own_counts(member);
                self.stop(member)
            }
            Step::Crash {
                member,
                then_restart,
            } => self.crash(member, then_restart),
            Step::Rollback { member } => {
                require(self.rolls_back && member.is_gabiond())?;
                require(self.rolled_back.insert(member))?;
                self.stop(member)
            }
            Step::Upgrade { member } => {
                self.stop(member)?;
                require(self.rolled_back.remove(&member))
            }
            _ => self.pass_night(),
        }
    }

    /// gabiond's requests outlive it. The other members stop only when they have none.
    fn stop(&mut self, member: Member) -> Result<(), Skip> {
        self.require_member(member)?;
        // The peer that takes a lease may lack its rules.
        let is_doubtful = self.canary.is_some() || !self.removed.is_empty();
        for open in self.open.values_mut() {
            let is_own = open.request.at == member;
            require(!is_own || member.is_gabiond())?;
            open.lease = match open.lease {
                Lease::AtItsMember if !is_own => continue,
                Lease::AtItsMember | Lease::HandedOver if is_doubtful => Lease::MayHaveEnded,
                Lease::AtItsMember => Lease::HandedOver,
                lease => lease,
            };
        }
        Ok(())
    }

    /// A member without its state file has only the counts of rules that its peers have too.
    fn lose_own_counts(&mut self, member: Member) {
        self.staleness.doubt(member);
        let mut shared = Vec::new();
        for peer in self.members.iter().filter(|own| **own != member) {
            shared.extend(self.rules_at(*peer).map(|rule| rule.limiter().to_owned()));
        }
        for ((limiter, _), counter) in &mut self.counters {
            if !shared.contains(limiter) {
                counter.may_forget(0);
            }
        }
    }

    fn crash(&mut self, member: Member, then_restart: Option<Member>) -> Result<(), Skip> {
        self.require_member(member)?;
        let left = (self.members.len() - 1).saturating_sub(usize::from(then_restart.is_some()));
        require(self.is_whole() && left > 0 && then_restart != Some(member))?;
        self.has_crashed = true;
        self.lose_own_counts(member);
        for counter in self.counters.values_mut() {
            let least: u64 = counter.days.iter().map(|(_, hits)| hits.least).sum();
            counter.may_forget(least.saturating_sub(counter.unconfirmed()));
        }
        self.open
            .retain(|_, open| open.request.at != member || member.is_gabiond());
        for open in self.open.values_mut() {
            open.lease = match open.lease {
                Lease::AtItsMember if open.request.at == member => Lease::Lost,
                Lease::HandedOver => Lease::MayHaveEnded,
                lease => lease,
            };
        }
        match then_restart {
            Some(other) if other.is_gabiond() => self.stop(other),
            other => require(other.is_none()),
        }
    }

    fn pass_night(&mut self) -> Result<(), Skip> {
        require(self.open.is_empty() && self.nights < NIGHTS_MAX && self.is_whole())?;
        self.nights += 1;
        self.today += 1;
        for counter in self.counters.values_mut() {
            counter.pass_night(self.is_late);
        }
        if !self.is_late {
            self.networks.retain(|own| own.term != Term::Hour);
        }
        self.is_late = false;
        // They are retained for 24 hours.
        for rule in self.removed.clone() {
            self.counters_of(rule.limiter(), |counter| counter.may_forget(0));
        }
        Ok(())
    }
}

/// Members refuse a ban that would change nothing.
fn can_be_stopped(rule: &Rule, attributes: &Attributes) -> bool {
    let applies = applies(rule, attributes, true) || applies(rule, attributes, false);
    rule.is_dry_run() || (applies && rule.mode() != Mode::Deny)
}

/// Lifting a ban also lifts the one that the rule gave.
fn give(counter: &mut Counter, standing: Standing, term: Option<Term>) {
    counter.by_hand.retain(|(own, _)| *own != standing);
    match term {
        Some(term) => counter.by_hand.push((standing, term)),
        None if standing == Standing::Ban => {
            counter.ban = None;
            counter.strikes.least = 0;
        }
        None => {}
    }
}
