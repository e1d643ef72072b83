//! Decides which requests a fault excuses, and runs the campaign's checkers on the record.

use std::ops::Range;

use gabion_admit::exact::{Hold, Timeout};
use gabion_oracle::exact::{Attempt, Demand, ExactHistory, Reply};
use gabion_oracle::{Charge, Finding, History, Kind as Wrong, Request, Rule};
use gabion_rule::Algorithm;

use super::{Incident, Kind, NOTICED_NS, REPORT_NS, Run, Tally};
use crate::Violation;
use crate::clock::WORLD_UNIX_NS;
use crate::config::{MS, SECOND};
use crate::differential::policy;
use crate::world::parked::Passage;

/// The time within which hits are replicated: the heartbeat, two turns and a link.
const REPLICATED_NS: u64 = 600 * MS;
/// The time within which a dead owner is replaced, and a dead holder's grants return.
const REPLACED_NS: u64 = SECOND;
/// The time within which members have all their channels and counts again after a fault.
const RECOVERED_NS: u64 = 1_500 * MS;
/// A crashed member's link stays up for this long. Its keys lapse when they are first asked for.
const DOWN_NS: u64 = 5 * SECOND;

fn overlaps(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start <= other.end && other.start <= one.end
}

impl Incident {
    /// When it can hide hits or grants from an owner.
    fn hides(&self) -> Range<u64> {
        match self.kind {
            Kind::Join | Kind::Leave | Kind::Crash => self.during.end..self.during.end,
            _ => self.during.start..self.during.end + RECOVERED_NS,
        }
    }

    /// When it can make requests lapse.
    fn disturbs(&self) -> Option<Range<u64>> {
        let after_ns = match self.kind {
            Kind::Join | Kind::Leave => return None,
            Kind::Crash => DOWN_NS,
            _ => RECOVERED_NS,
        };
        Some(self.during.start..self.during.end + after_ns)
    }
}

impl Passage {
    fn wait(&self) -> Range<u64> {
        let lost_ns = self.sent_ns + Timeout::default().max_ns;
        self.sent_ns..self.answer.map_or(lost_ns, |(at_ns, _)| at_ns)
    }

    fn is_admitted(&self) -> bool {
        self.answer.is_some_and(|(_, is_admitted)| is_admitted)
    }

    fn is_reported(&self) -> bool {
        self.is_admitted() && (self.call.response).is_some_and(|r| r.hold == Hold::Report)
    }

    /// From its arrival until it is answered or its response is due.
    fn life(&self) -> Range<u64> {
        let response = self.call.response.filter(|_| self.is_admitted());
        let due_ns = self.wait().end + response.map_or(0, |response| response.after_ns);
        self.sent_ns..self.responded_ns.unwrap_or(due_ns)
    }

    /// A bit for the member that admitted it, and for the one that learned of its response.
    fn members(&self) -> u64 {
        let reporter = self.call.response.and_then(|response| response.member);
        1 << self.member | reporter.map_or(0, |member| 1 << member)
    }

    fn violation(&self, checker: &'static str) -> Violation {
        Violation {
            checker,
            at_ns: self.sent_ns,
            member: self.member,
            detail: format!("{self:?}"),
        }
    }
}

fn violation(checker: &'static str, finding: &Finding) -> Violation {
    Violation {
        checker,
        at_ns: finding.at_ns - WORLD_UNIX_NS,
        member: finding.member,
        detail: finding.detail.clone(),
    }
}

impl Run {
    pub(super) fn judge(mut self) -> Result<Tally, Violation> {
        let passages = self.world.parked.done.take().unwrap_or_default();
        self.note_silences();
        let crash_lapses_ns = self.check_waits(&passages)?;
        let rules = self.world.config.rules.iter();
        let moves = self.incidents.iter().map(|incident| {
            let after_ns = incident.disturbs().map_or(incident.during.end, |d| d.end);
            WORLD_UNIX_NS + incident.during.start..WORLD_UNIX_NS + after_ns + REPLACED_NS
        });
        let history = ExactHistory {
            rules: rules.map(|r| Rule::new(policy(&r.algorithm))).collect(),
            attempts: passages.iter().map(|p| self.attempt(p)).collect(),
            moves: moves.collect(),
        };
        let judgement = history.check();
        if let Some(finding) = judgement.findings.first() {
            let checker = match finding.kind {
                Wrong::Excess => "excess",
                other => other.name(),
            };
            return Err(violation(checker, finding));
        }
        if !judgement.excused.is_empty() {
            self.check_bound(history, &passages)?;
        }
        let count = |is: fn(&Passage) -> bool| passages.iter().filter(|p| is(p)).count() as u64;
        Ok(Tally {
            strict: judgement.strict,
            strict_runs: judgement.excused.is_empty().into(),
            excused: judgement.excused,
            admitted: count(Passage::is_admitted),
            parked: count(|passage| !passage.rulings.is_empty()),
            lapsed: count(Passage::has_lapsed),
            crash_lapses_ns,
        })
    }

    /// Adds the timeouts of channels that only loss explains.
    fn note_silences(&mut self) {
        for at_ns in std::mem::take(&mut self.world.parked.timeouts_ns) {
            let mut periods = self.incidents.iter().filter_map(Incident::disturbs);
            if self.world.config.calm.loss_ppm > 0 && !periods.any(|p| p.contains(&at_ns)) {
                self.note(Kind::Silence, u64::MAX, at_ns..at_ns);
            }
        }
    }

    /// `deadline`: a driver that runs answers in time. `lapse`: only loss and faults cause lapses,
    /// and a crash for at most a second. Returns for how long it did.
    fn check_waits(&self, passages: &[Passage]) -> Result<u64, Violation> {
        let is_lossy = self.world.config.calm.loss_ppm > 0;
        let faults = Vec::from_iter(self.incidents.iter().filter(|i| i.disturbs().is_some()));
        for passage in passages {
            let wait = passage.wait();
            let suffers = |kind| {
                let mut own = faults
                    .iter()
                    .filter(|f| f.members >> passage.member & 1 == 1);
                own.any(|fault| fault.kind == kind && overlaps(&fault.during, &wait))
            };
            let is_late = wait.end - wait.start > Timeout::default().max_ns + 2 * MS;
            let is_unanswered = passage.answer.is_none() && !suffers(Kind::Crash);
            if (is_late || passage.is_overdue || is_unanswered) && !suffers(Kind::Stall) {
                return Err(passage.violation("deadline"));
            }
            let mut periods = faults.iter().filter_map(|fault| fault.disturbs());
            // On slow links, the timeout's ceiling can leave too little time for a key to move.
            let is_cut_short = wait.end - wait.start >= Timeout::default().max_ns
                && self.incidents.iter().any(|i| overlaps(&i.during, &wait));
            if passage.has_lapsed()
                && !is_lossy
                && !is_cut_short
                && !periods.any(|p| overlaps(&p, &wait))
            {
                return Err(passage.violation("lapse"));
            }
        }
        let has_leave = self.incidents.iter().any(|i| i.kind == Kind::Leave);
        let is_one_crash =
            !is_lossy && !has_leave && matches!(faults[..], [fault] if fault.kind == Kind::Crash);
        let lapses = self.world.lapses_ns().filter(|_| is_one_crash);
        let (first_ns, last_ns) = lapses.map_or((0, 0), |lapses| lapses.into_inner());
        let last = passages.iter().find(|passage| passage.sent_ns == last_ns);
        match last.filter(|_| last_ns - first_ns > REPLACED_NS) {
            Some(passage) => Err(passage.violation("lapse")),
            None => Ok(last_ns - first_ns),
        }
    }

    /// The fault that may have hidden a request's hits or grants from their owner.
    fn excuse(&self, passage: &Passage) -> Option<&'static str> {
        let (life, members) = (passage.life(), passage.members());
        let mut abstaining = self.world.parked.abstaining.iter();
        if abstaining.any(|member| members >> member & 1 == 1) {
            return Some("member does not ask");
        }
        let unreplicated = life.start..life.end + REPLICATED_NS;
        let own = self.incidents.iter().filter(|i| i.members & members != 0);
        let fault = |incident: &Incident| {
            let excuse = match incident.kind {
                Kind::Join | Kind::Leave => return None,
                Kind::Crash => "member crashed",
                Kind::LeaderChange => "member changed its leader",
                Kind::Stall => "member stalled",
                Kind::Partition => "member was cut off",
                Kind::Silence => "loss closed a channel",
            };
            overlaps(&incident.hides(), &unreplicated).then_some(excuse)
        };
        let lapse = passage.has_lapsed().then_some("lapse");
        lapse.or(own.filter_map(fault).next())
    }

    /// Whether a slower clock dated the response in a window that had ended before the answer.
    fn is_backdated(&self, passage: &Passage) -> bool {
        let (rule, ..) = passage.call.charges[0];
        let rule = &self.world.config.rules[usize::from(rule)];
        let Algorithm::Window { bucket_ns, .. } = rule.algorithm else {
            return false;
        };
        let [answered, responded] = passage.dated.map(|at| at.as_nanos() / bucket_ns);
        passage.responded_ns.is_some() && responded < answered
    }

    fn attempt(&self, passage: &Passage) -> Attempt {
        let (wait, response) = (passage.wait(), passage.call.response);
        let demand = |(at, &(rule, key, hits)): (usize, &(u16, u32, u32))| {
            let charged_ns = match response.filter(|_| at == 0) {
                Some(response) => (passage.responded_ns.is_some() && response.is_charged)
                    .then_some(passage.dated[1].as_nanos()),
                None => passage.is_admitted().then_some(passage.dated[0].as_nanos()),
            };
            Demand {
                rule: rule.into(),
                key,
                hits,
                charged_ns,
                is_held: at == 0 && response.is_some(),
                is_reported: at == 0 && passage.is_reported(),
            }
        };
        let reply = match passage.answer {
            None => Reply::Lost,
            Some((_, true)) => Reply::Admitted,
            Some(_) if passage.is_crowded_out => Reply::CrowdedOut,
            Some(_) => Reply::Denied,
        };
        let (calm, excuse) = (self.world.config.calm, self.excuse(passage));
        let is_calm = calm.loss_ppm == 0
            && !self.incidents.iter().any(|incident| {
                let period = incident.disturbs().unwrap_or(incident.during.clone());
                let near = period.start - REPLACED_NS..period.end + REPLACED_NS;
                overlaps(&near, &passage.life())
            });
        // A report can also be lost with the owner that it was sent to.
        let is_unreported = passage.responded_ns.is_none() || excuse.is_some() || {
            let mut periods = self.incidents.iter().filter_map(Incident::disturbs);
            periods.any(|period| overlaps(&period, &passage.life()))
        };
        // The release and then the answer. A report may first be passed on by another holder.
        let trips = if passage.is_reported() { 4 } else { 2 };
        let return_ns = match () {
            () if passage.is_reported() && is_unreported => REPORT_NS + REPLACED_NS,
            () if is_calm => trips * (calm.delay_max_ns + calm.late_max_ns + MS),
            () => REPLACED_NS,
        };
        // Synchronization moves correct clocks by up to a link's delay. More earns no allowance.
        let error_ns = (passage.clock_error_ns).min(calm.delay_max_ns + calm.late_max_ns);
        Attempt {
            member: passage.member,
            wait: WORLD_UNIX_NS + wait.start - error_ns..WORLD_UNIX_NS + wait.end + error_ns,
            reply,
            held_until_ns: WORLD_UNIX_NS + passage.life().end + return_ns,
            demands: passage
                .call
                .charges
                .iter()
                .enumerate()
                .map(demand)
                .collect(),
            excuse: excuse.or(self.is_backdated(passage).then_some("clocks differ")),
        }
    }

    /// `bound`: excess that a fault excuses stays within the reported bound. That covers neither
    /// hits that are charged after the response, nor those that a crash loses. spec: bnd-8
    fn check_bound(&mut self, exact: ExactHistory, passages: &[Passage]) -> Result<(), Violation> {
        self.run_until(self.world.now_ns + NOTICED_NS);
        let mut requests = Vec::new();
        for (attempt, passage) in exact.attempts.iter().zip(passages) {
            let unreplicated = passage.sent_ns..passage.wait().end + REPLICATED_NS;
            let is_lost = self.incidents.iter().any(|crash| {
                (crash.kind, crash.members) == (Kind::Crash, 1 << passage.member)
                    && overlaps(&crash.during, &unreplicated)
            });
            let demands = attempt.demands.iter();
            let demands = demands.skip(passage.call.response.is_some().into());
            let charges = demands.map(|demand| Charge {
                rule: demand.rule,
                key: demand.key,
                hits: demand.hits,
                remaining: None,
                replicated_ns: u64::MAX,
            });
            requests.extend((passage.is_admitted() && !is_lost).then(|| Request {
                member: attempt.member,
                sent_ns: passage.dated[0].as_nanos(),
                answered_ns: passage.dated[0].as_nanos(),
                clock_error_ns: passage.clock_error_ns,
                admitted: true,
                charges: charges.collect(),
            }));
        }
        let history = History {
            rules: exact.rules,
            requests,
            bounds: std::mem::take(&mut self.bounds),
            report_delay_ns: NOTICED_NS,
        };
        let findings = history.check().findings;
        findings
            .first()
            .map_or(Ok(()), |f| Err(violation("bound", f)))
    }
}
