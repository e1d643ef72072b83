//! Takes a scenario's steps in a real cluster, beside the ideal limiter.

mod history;
mod load;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gabion_testkit::raw::Response;
use gabion_testkit::wait::poll;

use super::call::{Call, Seen, probe};
use super::events::Expected;
use super::fleet::Fleet;
use super::fleet::files::PROBE_LIMIT;
use super::ideal::{Ideal, Outcome, Pacing, Verdict};
use super::policy::Term;
use super::policy::{FLAG, Rule};
use super::reports::{self, Reports, Scope};
use super::scenario::{DAY_S, Member, Port, Request, Scenario, Standing, Step, word};
use history::Denials;
use load::Load;

/// How much too early a delayed request may go on.
const TIMER_SLACK: Duration = Duration::from_millis(50);
/// No stalled machine holds a request for so long, so that a delay would show.
const LONG_INTERVAL: Duration = Duration::from_secs(15);
/// How long before midnight the members start on [`Step::NextDay`].
const BEFORE_MIDNIGHT_S: u64 = 5;

/// A difference between the cluster and the ideal limiter.
#[derive(Clone, Debug, Default)]
pub(super) struct Finding {
    /// What is wrong, such as `verdict` or `usage`. A shrunk scenario has the same subject.
    pub(super) subject: &'static str,
    pub(super) text: String,
    /// Including the step that failed.
    pub(super) steps_taken: usize,
    pub(super) logs: String,
}

/// Makes a finding of a text.
pub(super) fn about(subject: &'static str) -> impl Fn(String) -> Finding {
    move |text| Finding {
        subject,
        text,
        ..Finding::default()
    }
}

struct Run {
    calls: BTreeMap<u64, Call>,
    sent: BTreeMap<u64, Instant>,
    fleet: Fleet,
    ideal: Ideal,
    /// How long members get to agree with the ideal limiter.
    patience: Duration,
    steps_taken: usize,
}

pub(super) fn run(scenario: &Scenario, patience: Duration) -> Result<(), Finding> {
    let ideal = Ideal::new(&scenario.setup).unwrap();
    let mut run = Run {
        calls: BTreeMap::new(),
        sent: BTreeMap::new(),
        fleet: Fleet::start(scenario, &ideal),
        ideal,
        patience,
        steps_taken: 0,
    };
    run.play(&scenario.steps).map_err(|mut finding| {
        finding.steps_taken = run.steps_taken;
        for (member, node) in &run.fleet.nodes {
            finding.logs += &format!("--- {}\n{}", word(member), node.log());
        }
        finding
    })
}

/// A denial by one rule has that rule's body and headers.
fn check_denial(request: &Request, by: &[Rule], response: &Response) -> Result<(), String> {
    let ([rule], false) = (by, request.port == Some(Port::Json)) else {
        return Ok(());
    };
    let mut headers = Vec::from_iter(rule.raw_headers.clone().into_iter().flatten());
    headers.extend(
        rule.raw_body_type
            .clone()
            .map(|own| ("content-type".into(), own)),
    );
    let has_headers = headers.iter().all(|own| response.headers.contains(own));
    let has_body = rule.raw_body.iter().all(|body| *body == response.body);
    match has_headers && has_body {
        true => Ok(()),
        false => Err(format!("{} denies with {response:?}", rule.name)),
    }
}

impl Run {
    fn play(&mut self, steps: &[Step]) -> Result<(), Finding> {
        self.await_members()?;
        self.await_agreement(&Scope::Everything)?;
        let mut events = Expected::default();
        let mut denials = Denials::default();
        for step in steps {
            self.steps_taken += 1;
            let was_waiting = Vec::from_iter(self.ideal.waiters.iter().map(|own| own.id));
            let outcome = self.ideal.apply(step);
            let outcome = outcome.unwrap_or_else(|why| panic!("{step} is {why:?}"));
            let mut scope = Scope::Everything;
            match step {
                Step::Send { id, request } => {
                    self.send(*id, request, &outcome)?;
                    scope = Scope::of(request, &outcome, self.steps_taken);
                }
                &Step::End {
                    id,
                    status,
                    cost,
                    at,
                } => {
                    let call = self.calls.remove(&id).unwrap();
                    scope = Scope::of(&call.request, &outcome, self.steps_taken);
                    let ended = match was_waiting.contains(&id) {
                        true => call.hang_up(),
                        false => call.end(status, cost, at, &self.fleet),
                    };
                    ended.map_err(about("response"))?;
                }
                _ => {
                    self.operate(step)?;
                    self.await_members()?;
                }
            }
            self.await_woken(&outcome.woken)?;
            self.await_agreement(&scope)?;
            events.follow(&self.ideal, step, &outcome);
            self.await_that(|reports| events.check(&reports.fleet.webhook))?;
            denials.follow(step, &outcome);
            self.await_that(|reports| denials.check(reports))?;
        }
        Ok(())
    }

    fn await_verdict(&mut self, id: u64) -> Result<Seen, Finding> {
        let call = self.calls.get_mut(&id).unwrap();
        let seen = poll(self.patience, || call.poll(&self.fleet));
        seen.ok_or_else(|| about("wait")(format!("request {id} is not decided")))
    }

    fn judge(&mut self, id: u64, verdict: &Verdict, seen: &Seen) -> Result<(), Finding> {
        match (verdict, seen) {
            (Verdict::Admitted, Seen::Admitted) => Ok(()),
            (Verdict::Denied { by }, Seen::Refused(response)) if response.status == 429 => {
                let call = self.calls.remove(&id).unwrap();
                check_denial(&call.request, by, response).map_err(about("denial"))
            }
            _ => {
                let ideal = match verdict {
                    Verdict::Denied { by } => format!("denied by {}", by[0].name),
                    other => format!("{other:?}"),
                };
                Err(about("verdict")(format!(
                    "request {id} is {seen:?}, not {ideal}"
                )))
            }
        }
    }

    fn send(&mut self, id: u64, request: &Request, outcome: &Outcome) -> Result<(), Finding> {
        let call = Call::send(id, request, &self.fleet).map_err(about("response"))?;
        self.sent.insert(id, call.sent);
        self.calls.insert(id, call);
        let verdict = outcome.verdict.as_ref().unwrap();
        if *verdict == Verdict::Waits {
            return Ok(()); // the reports must show it as waiting
        }
        let seen = self.await_verdict(id)?;
        self.judge(id, verdict, &seen)?;
        let intervals = outcome.checks.iter().filter_map(|own| own.rule.interval());
        let interval = intervals.max().unwrap_or_default();
        let (since, is_right) = match outcome.pacing {
            Some(Pacing::After(earlier)) => {
                let gap = self.sent[&earlier].elapsed();
                (gap, gap + TIMER_SLACK >= interval)
            }
            Some(Pacing::Ignored) => {
                let wait = self.sent[&id].elapsed();
                (wait, interval < LONG_INTERVAL || wait < interval / 2)
            }
            None => return Ok(()),
        };
        match is_right {
            true => Ok(()),
            false => Err(about("delay")(format!(
                "request {id} follows after {since:?}"
            ))),
        }
    }

    /// Equal waiters that are decided at once may swap their verdicts.
    fn await_woken(&mut self, woken: &[(u64, Verdict)]) -> Result<(), Finding> {
        let mut requests = Vec::new();
        let mut decided = Vec::new();
        for (id, _) in woken {
            let seen = self.await_verdict(*id)?;
            let call = self.calls.remove(id).unwrap();
            requests.push(call.request.clone());
            decided.push((seen, call));
        }
        for ((id, verdict), request) in woken.iter().zip(requests) {
            let is_admitted = *verdict == Verdict::Admitted;
            let equal = (0..decided.len()).filter(|at| decided[*at].1.request == request);
            let at = equal.min_by_key(|at| matches!(decided[*at].0, Seen::Admitted) != is_admitted);
            let (seen, call) = decided.remove(at.unwrap());
            self.calls.insert(*id, call);
            self.judge(*id, verdict, &seen)?;
        }
        for id in self.ideal.waiters.iter().map(|own| &own.id) {
            if let Some(seen) = self.calls.get_mut(id).unwrap().poll(&self.fleet) {
                return Err(about("verdict")(format!("waiter {id} is {seen:?}")));
            }
        }
        Ok(())
    }

    /// Waits until `check` finds nothing. A member that has died is a finding at once.
    fn await_that(
        &mut self,
        check: impl Fn(&Reports) -> Result<(), Finding>,
    ) -> Result<(), Finding> {
        let start = Instant::now();
        let mut pause = Duration::from_millis(10);
        loop {
            let reports = Reports {
                fleet: &self.fleet,
                ideal: &self.ideal,
            };
            let result = check(&reports);
            if result.is_ok() || start.elapsed() > self.patience {
                return result;
            }
            for node in self.fleet.nodes.values_mut() {
                node.check_running().map_err(about("exit"))?;
            }
            std::thread::sleep(pause);
            pause = (pause * 3 / 2).min(Duration::from_secs(1));
        }
    }

    fn await_members(&mut self) -> Result<(), Finding> {
        self.await_that(|reports| reports.check_members())
    }

    fn await_agreement(&mut self, scope: &Scope) -> Result<(), Finding> {
        self.await_that(|reports| reports.check_counts(scope))?;
        self.await_that(|reports| reports.check_pages(scope))
    }

    /// The route of a command, with its query.
    fn command(&self, step: &Step) -> Option<(Member, String)> {
        Some(match step {
            Step::Reset { at, rule, client } => {
                let query = match client {
                    Some(client) => reports::query(&self.ideal.target(*at, rule, client).ok()?),
                    None => format!(
                        "limiter={}",
                        self.ideal.policy_at(*at).rule(rule)?.limiter()
                    ),
                };
                (*at, format!("/reset?{query}"))
            }
            Step::Give {
                at,
                standing,
                rule,
                client,
                term,
            } => {
                let query = reports::query(&self.ideal.target(*at, rule, client).ok()?);
                (*at, give(*standing, &query, *term))
            }
            Step::GiveNetwork {
                at,
                standing,
                network,
                term,
            } => {
                // Whether a member asks first depends on the requests that it has sampled.
                let subject = format!("client={network}&confirm=true");
                (*at, give(*standing, &subject, *term))
            }
            Step::Flag { at, value } => {
                let value = value.as_deref().unwrap_or("default");
                (*at, format!("/flags/{FLAG}?value={value}"))
            }
            _ => return None,
        })
    }

    fn operate(&mut self, step: &Step) -> Result<(), Finding> {
        if let Some((at, target)) = self.command(step) {
            let answer = self.fleet.nodes[&at].admin("POST", &target);
            return answer.map(drop).map_err(about("command"));
        }
        match *step {
            Step::List { .. } | Step::BreakList => self.change_list(step)?,
            Step::Export { at, ref rule } => self.await_that(|own| own.check_export(at, rule))?,
            Step::Reload { canary, .. } => self.reload(canary)?,
            Step::Cut { between } => self.fleet.relay.cut(between),
            Step::Heal => self.fleet.relay.heal(),
            Step::Isolate { member } => self.isolate(member)?,
            Step::Restart { member } | Step::Rollback { member } | Step::Upgrade { member } => {
                self.restart(member)?;
            }
            Step::Replace { member } => {
                self.stop(member)?;
                self.fleet.node(member).wipe();
                self.fleet.launch(member, &self.ideal);
            }
            Step::Crash {
                member,
                then_restart,
            } => {
                self.fleet.node(member).kill();
                then_restart.map_or(Ok(()), |other| self.restart(other))?;
                self.fleet.launch(member, &self.ideal);
            }
            Step::NextDay => self.pass_night()?,
            _ => unreachable!(),
        }
        Ok(())
    }

    fn stop(&mut self, member: Member) -> Result<(), Finding> {
        self.fleet.node(member).stop().map_err(about("exit"))
    }

    fn restart(&mut self, member: Member) -> Result<(), Finding> {
        self.stop(member)?;
        self.fleet.launch(member, &self.ideal);
        Ok(())
    }

    fn reload(&mut self, canary: Option<Member>) -> Result<(), Finding> {
        let mut load = None;
        for member in canary.map_or(self.ideal.members.clone(), |canary| vec![canary]) {
            let reload = || {
                self.fleet
                    .reload(member, &self.ideal)
                    .map_err(about("reload"))
            };
            if member == Member::Nginx {
                let user = format!("load{}", self.steps_taken);
                load = Some(Load::during(self.fleet.nodes[&member].load, user, reload)?);
            } else {
                reload()?;
            }
        }
        match load {
            Some(load) => self.await_that(|reports| load.check(reports)),
            None => Ok(()),
        }
    }

    fn change_list(&mut self, step: &Step) -> Result<(), Finding> {
        let reports = Reports {
            fleet: &self.fleet,
            ideal: &self.ideal,
        };
        let before = reports.list_digests(self.ideal.members[0])?;
        self.fleet.write_list(&self.ideal);
        match step {
            Step::BreakList => self.await_that(|reports| reports.check_list_is_refused()),
            _ => self.await_that(|reports| reports.check_list_is_not(&before)),
        }
    }

    /// Both sides admit the whole limit. The isolated member must have said that it can.
    fn isolate(&mut self, member: Member) -> Result<(), Finding> {
        let members = self.ideal.members.clone();
        let others = Vec::from_iter(members.into_iter().filter(|own| *own != member));
        for other in &others {
            self.fleet.relay.cut([member, *other]);
        }
        self.await_members()?;
        let user = format!("probe{}", self.steps_taken);
        let mut admitted = 0;
        for side in [others[0], member] {
            for _ in 0..=PROBE_LIMIT {
                let verdict = probe(self.fleet.nodes[&side].json, &user);
                admitted += u64::from(verdict.map_err(about("response"))?);
            }
        }
        self.await_that(|reports| reports.check_bound(member, admitted))?;
        self.await_that(|reports| reports.check_probe(member, &user, admitted))?;
        self.fleet.relay.heal();
        self.await_members()?;
        self.await_that(|reports| reports.check_probe(member, &user, admitted))
    }

    fn pass_night(&mut self) -> Result<(), Finding> {
        let members = self.ideal.members.clone();
        for member in &members {
            self.stop(*member)?;
        }
        let midnight = self.ideal.today * DAY_S;
        self.fleet.set_clock(midnight - BEFORE_MIDNIGHT_S);
        for member in members {
            self.fleet.launch(member, &self.ideal);
        }
        self.fleet.sleep_until(midnight + 1);
        Ok(())
    }
}

/// The route and the query that ban or exempt a subject, or lift that.
fn give(standing: Standing, subject: &str, term: Option<Term>) -> String {
    let term = term.as_ref().map_or("0".into(), word);
    let route = match standing {
        Standing::Ban => "ban",
        Standing::Exempt => "exempt",
    };
    format!("/{route}?{subject}&for={term}")
}
