//! The life of a request: its verdict, and what it pays at its end.

use super::attempts::stays_local;
use super::counter::Span;
use super::prices;
use super::select::{Check, select};
use super::{Hold, Ideal, Lease, Open, Outcome, Pacing, Skip, Verdict, require};
use crate::drawn::policy::{EDGE, Entry, Mode, Rule, SITE};
use crate::drawn::scenario::{DENIED_LATER, Location, Member, Port, Request, Standing, Step};

/// The statuses for which nginx's location `error_page` redirects.
pub(in crate::drawn) const INTERCEPTED: [u16; 2] = [401, 500];

/// What one rule says to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ruling {
    /// The key is not denied. Only a window counts it.
    Exempt,
    Fits,
    /// The charged hits, or the slots, leave no room.
    Overflows,
    /// Reservations, attempts or waiters leave no room, but they may go.
    Reserved,
    /// The rule has banned the key.
    Banned,
    /// The key is banned by hand, or its limit is 0.
    Closed,
}

impl Ruling {
    pub(super) fn admits(self) -> bool {
        matches!(self, Ruling::Exempt | Ruling::Fits)
    }
}

/// How a request ends.
#[derive(Clone, Copy)]
enum Ending {
    /// A later limit has denied it, so no upstream has seen it.
    Refused,
    HungUp,
    Answered {
        status: u16,
        cost: Option<u64>,
    },
}

impl Ideal {
    /// nginx's `gabion_limit_conn`, as the rule that it amounts to.
    pub(in crate::drawn) fn limit_conn(&self) -> Option<Rule> {
        Some(Rule {
            name: "conn".into(),
            domain: "limit_conn".into(),
            descriptors: vec![Entry::of("user")],
            concurrency: Some(self.site.limit_conn?),
            pace: Some("fast".into()),
            ..Rule::default()
        })
    }

    /// The rules of a domain that decide a request, of all or of those that a location names.
    pub(in crate::drawn) fn select(
        &self,
        request: &Request,
        domain: &str,
        named: Option<&[String]>,
    ) -> Vec<Check> {
        let candidates = self.rules_at(request.at).filter(|rule| {
            rule.domain == domain
                && named.is_none_or(|names| names.iter().any(|name| name == rule.limiter()))
        });
        let attributes = self.attributes(&request.client);
        select(candidates, &attributes, self.flag_is_on())
    }

    /// Those of `limiters` that nginx has.
    pub(in crate::drawn) fn present_in_nginx(&self, limiters: &[String]) -> Vec<String> {
        let policy = self.policy_at(Member::Nginx);
        let present = limiters.iter().filter(|own| policy.limiter(own).is_some());
        present.cloned().collect()
    }

    fn named_in_first_location(&self) -> Vec<String> {
        let named = self.present_in_nginx(&self.site.first);
        match named.is_empty() {
            true => self.site.server.clone(),
            false => named,
        }
    }

    pub(super) fn first_checks(&self, request: &Request) -> Vec<Check> {
        if request.is_for_site {
            return self.select(request, SITE, None);
        }
        let mut checks = self.select(request, EDGE, None);
        if request.at == Member::Nginx {
            let named = self.named_in_first_location();
            checks.extend(self.select(request, SITE, Some(&named)));
        }
        if request.port == Some(Port::ForwardAuth) {
            checks.retain(|check| check.rule.concurrency.is_none());
        }
        checks
    }

    /// The target of a redirect adds only the rules that it names itself.
    fn target_checks(&self, open: &Open) -> Result<Vec<Check>, Skip> {
        let mut checks = self.select(&open.request, SITE, Some(&self.site.target));
        checks.retain(|check| !open.seen.contains(check.rule.limiter()));
        let is_replaced = self.site.first.iter().any(|own| open.charged.contains(own));
        let inherited = self.select(&open.request, SITE, Some(&self.site.server));
        let is_seen = |check: &Check| open.seen.contains(check.rule.limiter());
        if !is_replaced && !inherited.iter().all(is_seen) {
            return Err(Skip::InDoubt); // a location that has charged nothing replaces nothing
        }
        let mut rules = self.rules_at(Member::Nginx);
        let has_precedence =
            rules.any(|rule| rule.domain == SITE && (rule.last || !rule.replaces.is_empty()));
        if has_precedence && !(self.site.target.is_empty() && self.site.first.is_empty()) {
            return Err(Skip::InDoubt); // whether precedence reaches across locations
        }
        Ok(checks)
    }

    /// The check of `gabion_limit_conn`.
    pub(super) fn cap_checks(&self, request: &Request) -> Vec<Check> {
        match request.at {
            Member::Nginx => select(&self.limit_conn(), &self.attributes(&request.client), false),
            _ => Vec::new(),
        }
    }

    pub(super) fn ruling(&self, request: &Request, check: &Check) -> Result<Ruling, Skip> {
        self.ruling_beside(request, check, 0)
    }

    /// The ruling if `kept` is granted to others.
    pub(super) fn ruling_beside(
        &self,
        request: &Request,
        check: &Check,
        kept: u64,
    ) -> Result<Ruling, Skip> {
        let rule = &check.rule;
        let counter = self.counter(check).cloned().unwrap_or_default();
        let limit = match (self.by_hand(request, check), check.limit) {
            (Some(Standing::Exempt), _) => return Ok(Ruling::Exempt),
            (Some(Standing::Ban), _) | (_, Some(0)) => return Ok(Ruling::Closed),
            _ if rule.mode() == Mode::Unlimited => return Ok(Ruling::Exempt),
            (_, None) if rule.burst.is_some() => return Ok(Ruling::Exempt),
            (_, None) if counter.ban.is_some() => return Err(Skip::InDoubt),
            (_, None) => return Ok(Ruling::Fits),
            _ if counter.ban.is_some() => return Ok(Ruling::Banned),
            (_, Some(limit)) => limit,
        };
        // No member shows whether a refund is still behind its hits.
        let need = Span::exactly(check.need(request)) + Span::up_to(counter.refunded);
        let mut charged = counter.charged(rule, self.today);
        let mut used = match rule.is_charged_later() {
            true => charged + self.attempts(request, check),
            false => self.used(request.at, check),
        };
        let is_unasked = rule.is_exact_by_default() && rule.queue.is_none() && self.may_lack_grants;
        if rule.reserve && is_unasked {
            used.least = charged.least; // an owner counts only the reservations that it has granted
        }
        let wanted = used + Span::exactly(kept) + need;
        if !wanted.exceeds(limit).ok_or(Skip::InDoubt)? {
            return Ok(Ruling::Fits);
        }
        charged += need;
        if rule.ban.is_some() {
            charged.least = charged.least.saturating_sub(counter.unseen);
        }
        let may_come_back = rule.reserve || rule.has_implied_queue();
        match may_come_back && !charged.exceeds(limit).ok_or(Skip::InDoubt)? {
            true => Ok(Ruling::Reserved),
            false => Ok(Ruling::Overflows),
        }
    }

    /// Whether `explain` must deny a request for the domain `edge`; `None` if that is in doubt.
    pub(in crate::drawn) fn would_deny(&self, request: &Request) -> Option<bool> {
        let mut is_denied = false;
        for check in self.select(request, EDGE, None) {
            let ruling = self.ruling(request, &check).ok()?;
            if ruling == Ruling::Reserved && check.rule.is_charged_later() {
                return None; // only the owner knows of the attempts
            }
            is_denied |= !ruling.admits() && !check.rule.is_dry_run();
        }
        Some(is_denied)
    }

    fn charge(&mut self, request: &Request, check: &Check, hits: Span) {
        let today = self.today;
        let counter = self.counter_mut(check, &request.client);
        counter.charge(hits, today);
        counter.charged_under = check.limit;
    }

    fn strike(&mut self, request: &Request, check: &Check, strikes: Span) -> Result<(), Skip> {
        let Some(term) = check.rule.ban else {
            return Ok(());
        };
        let is_cut = self.cut.is_some();
        let counter = self.counter_mut(check, &request.client);
        if is_cut {
            counter.strikes.least = 0; // nobody forwards them
        }
        counter.strikes += strikes;
        let allowed = check.rule.ban_after.unwrap_or(1) - 1;
        if counter.strikes.exceeds(allowed).ok_or(Skip::InDoubt)? {
            counter.ban = Some(term);
            counter.strikes = Span::default();
        }
        Ok(())
    }

    fn take(&mut self, open: &mut Open, check: &Check, ruling: Ruling) {
        let rule = &check.rule;
        let request = &open.request;
        self.counter_mut(check, &request.client);
        let is_held = match request.port {
            // gabiond never sees the end of such a request.
            Some(Port::ForwardAuth) if rule.is_charged_later() => return,
            Some(Port::ForwardAuth) => false,
            _ => rule.concurrency.is_some() || rule.reserve || rule.charge.is_some(),
        };
        if open.prepaid.contains(rule.limiter()) {
            return;
        }
        if is_held {
            let check = check.clone();
            let is_stale = false;
            open.holds.push(Hold { check, is_stale });
        } else if rule.burst.is_some() && ruling != Ruling::Fits {
            // The bucket of a dry run is no more than empty.
            self.charge(request, check, Span::up_to(prices::hits(rule, request)));
        } else {
            self.charge(request, check, Span::exactly(prices::hits(rule, request)));
        }
    }

    /// Decides under rules that admit a request together, or not at all.
    fn decide(&mut self, open: &mut Open, checks: &[Check]) -> Result<Verdict, Skip> {
        let request = open.request.clone();
        let mut rulings = Vec::new();
        for check in checks {
            let ruling = self.ruling(&request, check)?;
            let has_lost = open.lost_in.as_deref() == Some(check.rule.limiter());
            match has_lost && ruling.admits() {
                true => rulings.push((check, Ruling::Reserved)),
                false => rulings.push((check, ruling)),
            }
        }
        let mut denying = rulings.clone();
        denying.retain(|(check, ruling)| !ruling.admits() && !check.rule.is_dry_run());
        for (check, ruling) in rulings {
            let rule = &check.rule;
            let is_counted = match ruling {
                Ruling::Exempt => rule.counts() && rule.burst.or(rule.concurrency).is_none(),
                // A dry run only reports a ban by hand or a limit of 0.
                Ruling::Closed => rule.is_dry_run(),
                _ => true,
            };
            // A ban by hand charges no overdraft, also in a dry run. spec: ban-12
            let is_limited =
                check.limit.is_some() && !matches!(ruling, Ruling::Exempt | Ruling::Closed);
            if is_counted && denying.is_empty() {
                open.seen.insert(rule.limiter().to_owned());
                let charges_now =
                    rule.concurrency.is_none() && rule.charge.is_none() && !rule.reserve;
                if charges_now && !rule.is_dry_run() {
                    open.charged.insert(rule.limiter().to_owned());
                }
                self.take(open, check, ruling);
            } else if is_counted && is_limited && self.overdraws(&request, check) {
                self.take(open, check, Ruling::Fits);
            }
            if ruling == Ruling::Overflows && !rule.is_dry_run() {
                // Slots are confirmed, and queues joined, only if nothing else denies.
                let is_later = rule.concurrency.is_some() || self.can_wait(&request, rule);
                let mut strikes = Span::up_to(request.items());
                if !is_later || denying.len() == 1 {
                    strikes.least = 1;
                }
                self.strike(&request, check, strikes)?;
            }
        }
        let by = Vec::from_iter(denying.iter().map(|(check, _)| check.rule.clone()));
        Ok(match by.is_empty() {
            true => Verdict::Admitted,
            false => Verdict::Denied { by },
        })
    }

    /// As [`Ideal::decide`], where the ideal limiter follows no wait.
    fn decide_at_once(&mut self, open: &mut Open, checks: &[Check]) -> Result<Verdict, Skip> {
        for queue in self.queues(&open.request, checks)? {
            if !self.is_clear(&open.request, &queue)? && !self.refuses(&open.request, checks)? {
                return Err(Skip::InDoubt);
            }
        }
        self.decide(open, checks)
    }

    /// A request that `gabion_limit_conn` rejects uses no quota. Only the rules with `delay` have a
    /// period of less than an hour. spec: que-20
    fn refund(&mut self, open: &Open, checks: &[Check]) {
        let request = &open.request;
        for check in checks {
            let rule = &check.rule;
            if open.charged.contains(rule.limiter()) && rule.delay.is_none() && !rule.overdraft {
                let counter = self.counter_mut(check, &request.client);
                counter.refund(prices::hits(rule, request));
            }
        }
    }

    /// After its `first` checks, nginx goes on to `gabion_limit_conn`, and then to the target of a
    /// redirect.
    fn decide_rest(
        &mut self,
        open: &mut Open,
        first: &[Check],
        outcome: &mut Outcome,
    ) -> Result<Verdict, Skip> {
        let mut stages = vec![(self.cap_checks(&open.request), first)];
        if matches!(open.request.location, Location::TryFiles | Location::Named) {
            stages.push((self.target_checks(open)?, &[]));
        }
        for (checks, refundable) in stages {
            let verdict = self.decide_at_once(open, &checks)?;
            outcome.checks.extend(checks);
            if verdict != Verdict::Admitted {
                self.refund(open, refundable);
                self.settle(open, Ending::Refused);
                return Ok(verdict);
            }
        }
        Ok(Verdict::Admitted)
    }

    /// `gabion_limit_conn`, if it refuses a request before its other rules are charged. Without a
    /// queue in the location it comes after them, as `limit_conn` does after `limit_req`.
    fn refusing_cap(&self, request: &Request) -> Result<Option<Check>, Skip> {
        let Some(cap) = self.cap_checks(request).pop() else {
            return Ok(None);
        };
        let named = self.named_in_first_location();
        let has_queue = self.rules_at(Member::Nginx).any(|rule| {
            let is_named = named.iter().any(|own| own == rule.limiter());
            rule.queue_size().is_some() && (rule.domain == EDGE || is_named)
        });
        let is_refused = has_queue && !self.ruling(request, &cap)?.admits();
        Ok(is_refused.then_some(cap))
    }

    /// Decides a request that waits no more.
    pub(super) fn admit(
        &mut self,
        id: u64,
        mut open: Open,
        outcome: &mut Outcome,
    ) -> Result<Verdict, Skip> {
        let request = open.request.clone();
        let mut checks = self.first_checks(&request);
        checks.extend(self.refusing_cap(&request)?);
        let mut verdict = self.decide(&mut open, &checks)?;
        outcome.checks.extend_from_slice(&checks);
        if verdict == Verdict::Admitted && request.at == Member::Nginx {
            verdict = self.decide_rest(&mut open, &checks, outcome)?;
        }
        if verdict == Verdict::Admitted && request.port != Some(Port::ForwardAuth) {
            self.open.insert(id, open);
        }
        Ok(verdict)
    }

    /// Charges the rules with `delay` ahead of the others, for a request with a queue or a slot.
    fn delay(&mut self, open: &mut Open, checks: &[Check]) -> Result<(), Skip> {
        let mut rules = checks.iter().map(|check| &check.rule);
        let is_staged = rules.any(|rule| rule.queue_size().is_some() || rule.concurrency.is_some());
        if self.rolled_back.contains(&open.request.at) || !is_staged {
            return Ok(());
        }
        for check in checks.iter().filter(|own| own.rule.delay.is_some()) {
            if self.ruling(&open.request, check)? == Ruling::Fits {
                self.take(open, check, Ruling::Fits);
                open.prepaid.insert(check.rule.limiter().to_owned());
            }
        }
        Ok(())
    }

    /// Refuses, delays, queues and takes, in that order. spec: que-14
    fn arrive(&mut self, id: u64, request: &Request, out: &mut Outcome) -> Result<Verdict, Skip> {
        let mut open = Open::new(request);
        let checks = self.first_checks(request);
        let queues = self.queues(request, &checks)?;
        let mut is_clear = true;
        for queue in &queues {
            is_clear &= self.is_clear(request, queue)?;
        }
        let all = [checks.clone(), self.cap_checks(request)].concat();
        // What only the peers' slots deny may be delayed first.
        let refusal = self.refuses(request, &all);
        if refusal != Ok(true) {
            self.delay(&mut open, &checks)?;
        }
        if is_clear || refusal? {
            return self.admit(id, open, out);
        }
        out.checks.extend(checks);
        self.join(id, open, &queues, out)
    }

    pub(super) fn send(
        &mut self,
        id: u64,
        request: &Request,
        outcome: &mut Outcome,
    ) -> Result<(), Skip> {
        self.require_member(request.at)?;
        require(!self.open_ids().contains(&id))?;
        self.note_if_budget(request)?;
        let verdict = self.arrive(id, request, outcome)?;
        self.note_if_stale(request, verdict == Verdict::Admitted);
        let is_paced = self.first_checks(request).iter().any(|check| {
            let is_given = self.by_hand(request, check).is_some();
            check.rule.delay.is_some() && check.rule.mode() == Mode::Enforce && !is_given
        });
        if is_paced && verdict == Verdict::Admitted {
            match self.last_paced.replace((id, request.clone())) {
                Some((earlier, own)) if own == *request => {
                    outcome.pacing = Some(match self.rolled_back.contains(&request.at) {
                        true => Pacing::Ignored,
                        false => Pacing::After(earlier),
                    });
                }
                _ => {}
            }
        }
        outcome.verdict = Some(verdict);
        Ok(())
    }

    /// What a request pays under a rule that it was admitted by.
    fn price(open: &Open, rule: &Rule, ending: Ending) -> Span {
        let request = &open.request;
        let is_listed = |status| {
            let charge = rule.charge.as_ref();
            charge.is_none_or(|charge| charge.status.contains(&status))
        };
        let hits = prices::hits(rule, request);
        let price = match ending {
            _ if rule.concurrency.is_some() => 0,
            Ending::HungUp if rule.reserve => hits,
            Ending::Answered { status, cost } if is_listed(status) => match cost {
                used if rule.reserve && request.at != Member::Layer => {
                    prices::settled(rule, request, used)
                }
                _ => hits,
            },
            _ => 0,
        };
        match open.lease {
            Lease::Lost if rule.reserve => Span::default(),
            Lease::MayHaveEnded if rule.reserve => Span::up_to(price.max(hits)),
            _ => Span::exactly(price),
        }
    }

    fn settle(&mut self, open: &Open, ending: Ending) {
        let request = &open.request;
        // gabiond selects the rules anew for the call that has the status.
        let mut anew = Vec::new();
        if request.at.is_gabiond() && !request.is_for_site {
            let rules = self.rules_at(request.at).filter(|rule| rule.domain == EDGE);
            anew = select(rules, &self.attributes(&request.client), self.flag_is_on());
            anew.retain(|check| check.rule.is_charged_later());
        }
        for Hold { check, is_stale } in &open.holds {
            let rule = &check.rule;
            let mut price = Self::price(open, rule, ending);
            let same = anew.iter().position(|own| own.rule == *rule);
            let is_selected = same.map(|at| anew.remove(at)).is_some();
            let is_given = self.by_hand(request, check).is_some();
            let is_changed = self.policy_at(request.at).limiter(rule.limiter());
            let is_changed = is_changed.is_none_or(|now| now.mode != rule.mode);
            let is_other_call = request.at.is_gabiond() && rule.is_charged_later();
            if *is_stale || is_changed || (is_other_call && (is_given || !is_selected)) {
                price.least = 0;
            }
            let is_unreported = matches!(ending, Ending::HungUp) || !is_selected;
            if is_other_call && is_unreported && !stays_local(request, rule) {
                self.counter_mut(check, &request.client).lingering += request.all_hits();
            }
            let estimate = prices::hits(rule, request);
            if rule.reserve && price.contains(estimate) {
                self.counter_mut(check, &request.client).unseen += estimate;
            }
            if rule.reserve {
                self.correct_turn(request, check, price);
            }
            if price.most > 0 {
                self.charge(request, check, price);
            }
        }
        for check in anew {
            let price = Self::price(open, &check.rule, ending);
            self.charge(request, &check, Span::up_to(price.most));
        }
    }

    pub(super) fn end(&mut self, step: &Step, outcome: &mut Outcome) -> Result<(), Skip> {
        let &Step::End {
            id,
            status,
            cost,
            at,
        } = step
        else {
            unreachable!()
        };
        if self.leave(id).is_some() {
            return require(status.is_none() && at.is_none());
        }
        let mut open = self.open.remove(&id).ok_or(Skip::Impossible)?;
        if let Some(at) = at {
            self.require_member(at)?;
            require(open.request.port == Some(Port::Json))?;
            let has_same_rules = self.policy_at(at) == self.policy_at(open.request.at);
            require(at.is_gabiond() && has_same_rules)?;
        }
        let is_redirected = open.request.at == Member::Nginx
            && open.request.location == Location::ErrorPage
            && status.is_some_and(|status| INTERCEPTED.contains(&status));
        if is_redirected {
            // The request's own worker may still have the rules of an earlier configuration.
            let checks = self.target_checks(&open)?;
            let is_simple = open.lease == Lease::AtItsMember || self.site.target.is_empty();
            // A flag, a command or a list may have changed what applies to the request.
            let now = self.first_checks(&open.request);
            let is_unchanged = now.iter().all(|own| open.seen.contains(own.rule.limiter()));
            let verdict = self.decide_at_once(&mut open, &checks)?;
            if !is_simple || !is_unchanged || verdict != Verdict::Admitted {
                return Err(Skip::InDoubt);
            }
        }
        let held = open.holds.iter().map(|hold| hold.check.clone());
        outcome.checks.extend(held);
        // A limit that denies later does not hide the upstream's status. spec: slt-16
        let status = match (open.request.location, status) {
            (Location::Accel, Some(DENIED_LATER)) => {
                // No rule denies an exempt client.
                let standing = self.standing_of_address(&open.request.client.address);
                require(standing != Some(Standing::Exempt))?;
                Some(200)
            }
            _ => status,
        };
        let ending = status.map_or(Ending::HungUp, |status| Ending::Answered { status, cost });
        self.settle(&open, ending);
        Ok(())
    }
}
