//! Draws requests, and operations between them. The ideal limiter sifts them as they are drawn.

use super::defaults::Defaults;
use super::{CREDENTIAL, Dice, USERS, customer, rules};
use crate::drawn::ideal::Ideal;
use crate::drawn::policy::{Mode, Term};
use crate::drawn::scenario::{
    Change, Client, DENIED_LATER, Location, Member, Port, Request, Standing, Step, UNANSWERED,
};

const ROUNDS: usize = 14;
/// The most requests that crowd into a queue in one round.
const CROWD: usize = 7;
/// How often an operation is drawn again when it cannot be done.
const ATTEMPTS: usize = 12;

struct Draw<'a> {
    dice: &'a mut Dice,
    defaults: Defaults,
    ideal: Ideal,
    steps: Vec<Step>,
    sent: Vec<Request>,
    rules_added: u64,
}

/// Something that an operator or the network does, under the name by which it is reported.
pub(in crate::drawn) struct Operation {
    pub(in crate::drawn) name: &'static str,
    draw: fn(&mut Draw<'_>) -> Option<Step>,
}

const fn operation(name: &'static str, draw: fn(&mut Draw<'_>) -> Option<Step>) -> Operation {
    Operation { name, draw }
}

#[rustfmt::skip]
pub(in crate::drawn) static OPERATIONS: &[Operation] = &[
    operation("reset a key", |d| d.reset(true)),
    operation("reset a limiter", |d| d.reset(false)),
    operation("ban by hand", |d| d.give(Standing::Ban)),
    operation("exempt", |d| d.give(Standing::Exempt)),
    operation("ban a network", |d| d.give_network(Standing::Ban)),
    operation("exempt a network", |d| d.give_network(Standing::Exempt)),
    operation("set a flag", |d| d.flag()),
    operation("change a list", |d| d.list()),
    operation("break a list", |_| Some(Step::BreakList)),
    operation("export", |d| Some(Step::Export { at: d.member(), rule: d.rule()? })),
    operation("reload", |d| reload(d.harmless_change())),
    operation("add a rule", |d| reload(d.addition())),
    operation("remove a rule", |d| reload(Change::Remove(d.rule()?))),
    operation("change a rule", |d| reload(d.alteration()?)),
    operation("canary", |d| d.canary()),
    operation("cut a link", |d| Some(Step::Cut { between: [d.busy_member(), d.member()] })),
    operation("isolate", |d| Some(Step::Isolate { member: d.member() })),
    operation("restart", |d| Some(Step::Restart { member: d.busy_member() })),
    operation("replace", |d| Some(Step::Replace { member: d.busy_member() })),
    operation("crash", |d| Some(Step::Crash { member: d.busy_member(), then_restart: None })),
    operation("stop after a crash",
        |d| Some(Step::Crash { member: d.member(), then_restart: Some(d.busy_member()) })),
    operation("roll back", |d| Some(Step::Rollback { member: d.busy_member() })),
    operation("next day", |_| Some(Step::NextDay)),
];

/// The name in [`OPERATIONS`] of a step.
pub(in crate::drawn) fn operation_of(step: &Step) -> Option<&'static str> {
    Some(match step {
        Step::Send { .. } | Step::End { .. } | Step::Heal | Step::Upgrade { .. } => return None,
        Step::Reset { client: None, .. } => "reset a limiter",
        Step::Reset { .. } => "reset a key",
        Step::Give { standing, .. } if *standing == Standing::Ban => "ban by hand",
        Step::Give { .. } => "exempt",
        Step::GiveNetwork { standing, .. } if *standing == Standing::Ban => "ban a network",
        Step::GiveNetwork { .. } => "exempt a network",
        Step::Flag { .. } => "set a flag",
        Step::List { .. } => "change a list",
        Step::BreakList => "break a list",
        Step::Export { .. } => "export",
        Step::Reload { canary, .. } if canary.is_some() => "canary",
        Step::Reload { change, .. } => match change {
            Change::Nothing | Change::MoreZones | Change::ResizeZone | Change::MistypeSource => {
                "reload"
            }
            Change::Add(_) => "add a rule",
            Change::Remove(_) => "remove a rule",
            Change::Limit { .. } | Change::Mode { .. } | Change::Rename(_) => "change a rule",
        },
        Step::Cut { .. } => "cut a link",
        Step::Isolate { .. } => "isolate",
        Step::Restart { .. } => "restart",
        Step::Replace { .. } => "replace",
        Step::Crash { then_restart, .. } if then_restart.is_some() => "stop after a crash",
        Step::Crash { .. } => "crash",
        Step::Rollback { .. } => "roll back",
        Step::NextDay => "next day",
    })
}

fn reload(change: Change) -> Option<Step> {
    let canary = None;
    Some(Step::Reload { change, canary })
}

impl Draw<'_> {
    fn take(&mut self, step: Step) -> bool {
        let is_taken = self.ideal.apply(&step).is_ok();
        if is_taken {
            self.steps.push(step);
        }
        is_taken
    }

    fn member(&mut self) -> Member {
        self.dice.pick(&self.ideal.members)
    }

    /// Mostly a member that has something to lose.
    fn busy_member(&mut self) -> Member {
        match self.dice.any(&self.ideal.holders()) {
            Some((_, request)) if !self.dice.one_in(4) => request.at,
            _ => self.member(),
        }
    }

    /// Often one that a request waits for.
    fn rule(&mut self) -> Option<String> {
        match self.dice.any(&self.ideal.waiters) {
            Some(waiter) if self.dice.one_in(2) => {
                let rule = self.ideal.policy.limiter(waiter.line.rule.limiter());
                Some(rule?.name.clone())
            }
            _ => Some(self.dice.any(&self.ideal.policy.rules)?.name),
        }
    }

    /// Mostly one that waits.
    fn known_client(&mut self) -> Option<Client> {
        match self.dice.any(&self.ideal.waiters) {
            Some(waiter) if !self.dice.one_in(4) => Some(waiter.request.client),
            _ => Some(self.dice.any(&self.sent)?.client),
        }
    }

    fn reset(&mut self, is_key: bool) -> Option<Step> {
        Some(Step::Reset {
            at: self.member(),
            rule: self.rule()?,
            client: if is_key { self.known_client() } else { None },
        })
    }

    fn give(&mut self, standing: Standing) -> Option<Step> {
        Some(Step::Give {
            at: self.member(),
            standing,
            rule: self.rule()?,
            client: self.known_client()?,
            term: Some(self.dice.pick(&[Term::Hour, Term::Month])),
        })
    }

    fn give_network(&mut self, standing: Standing) -> Option<Step> {
        let address = self.known_client()?.address;
        let length = match address.contains(':') {
            true => self.dice.pick(&[48, 64, 128]),
            false => self.dice.pick(&[16, 24, 32]),
        };
        Some(Step::GiveNetwork {
            at: self.member(),
            standing,
            network: format!("{address}/{length}"),
            term: Some(self.dice.pick(&[Term::Hour, Term::Month])),
        })
    }

    fn flag(&mut self) -> Option<Step> {
        let opposite = if self.ideal.flag_is_on() { "off" } else { "on" };
        let value = self.dice.pick(&[Some(opposite), Some(opposite), None]);
        Some(Step::Flag {
            at: self.member(),
            value: value.map(String::from),
        })
    }

    fn list(&mut self) -> Option<Step> {
        let row = Some(customer(self.dice));
        Some(Step::List {
            user: self.dice.pick(&USERS).into(),
            row: if self.dice.one_in(4) { None } else { row },
        })
    }

    fn harmless_change(&mut self) -> Change {
        let changes = [
            Change::Nothing,
            Change::MoreZones,
            Change::ResizeZone,
            Change::MistypeSource,
        ];
        self.dice.pick(&changes)
    }

    /// A rule that was removed, or else a new one.
    fn addition(&mut self) -> Change {
        self.rules_added += 1;
        let name = format!("new{}", self.rules_added);
        let mut new = rules::draw(self.dice, &name, &self.ideal.policy);
        self.defaults.vary_rule(&mut new);
        Change::Add(Box::new(self.dice.any(&self.ideal.removed).unwrap_or(new)))
    }

    fn alteration(&mut self) -> Option<Change> {
        let rule = self.rule()?;
        let number = self.ideal.policy.rule(&rule)?.number();
        Some(match self.dice.below(4) {
            0 => Change::Rename(rule),
            1 => Change::Mode {
                rule,
                mode: self.dice.pick(&[Mode::Enforce, Mode::DryRun]),
            },
            _ => Change::Limit {
                rule,
                number: self.dice.pick(&[number.div_ceil(2), number + 3]),
            },
        })
    }

    fn canary(&mut self) -> Option<Step> {
        let change = match self.dice.below(3) {
            0 => self.addition(),
            1 => Change::Remove(self.rule()?),
            _ => self.alteration()?,
        };
        let canary = Some(self.member());
        Some(Step::Reload { change, canary })
    }

    fn client(&mut self) -> Client {
        let user = match self.dice.below(20) {
            0 => None,
            1 => Some(CREDENTIAL),
            2..10 => Some(USERS[0]),
            _ => Some(self.dice.pick(&USERS)),
        };
        let addresses = [
            "192.0.2.1",
            "192.0.2.1",
            "192.0.2.2",
            "198.51.100.7",
            "2001:db8:1::5",
        ];
        let folders = ["/api/p1", "/api/p1", "/api/p2", "/api/q1", "/login"];
        let mut client = Client {
            user: user.map(String::from),
            address: self.dice.pick(&addresses).into(),
            is_post: self.dice.one_in(2),
            folder: self.dice.pick(&folders).into(),
            spelling: None,
        };
        self.defaults.vary_client(&mut client);
        client
    }

    fn request(&mut self) -> Request {
        let mut at = self.member();
        if self.ideal.members.contains(&Member::Nginx) && self.dice.one_in(4) {
            at = Member::Nginx;
        }
        let ports = [Port::Json, Port::Json, Port::Grpc, Port::ForwardAuth];
        let port = at.is_gabiond().then(|| self.dice.pick(&ports));
        let location = match at {
            Member::Nginx => self.dice.pick(&[
                Location::Plain,
                Location::TryFiles,
                Location::Named,
                Location::Rewrite,
                Location::Accel,
                Location::ErrorPage,
                Location::ErrorPage,
            ]),
            _ => Location::Plain,
        };
        let client = self.client();
        let has_no_cost = at == Member::Layer || port == Some(Port::ForwardAuth);
        let is_json = port == Some(Port::Json);
        let has_number = is_json && client.user.as_deref() == Some(USERS[2]);
        let mut request = Request {
            at,
            port,
            location,
            hits: match has_no_cost {
                true => 1,
                false => self.dice.pick(&[1, 1, 2, 3]),
            },
            is_for_site: (is_json || at == Member::Module) && self.dice.one_in(4),
            has_numeric_user: has_number && self.dice.one_in(2),
            repeats: match is_json {
                true => self.dice.pick(&[None, None, Some(1), Some(2)]),
                false => None,
            },
            promises_status: false,
            client,
        };
        self.defaults.vary_request(&mut request);
        request
    }

    fn end(&mut self, id: u64) {
        let mut status = self.dice.any(&[200, 200, 401, 500, UNANSWERED]);
        let mut redirected = self.ideal.holders();
        redirected.retain(|(own, request)| *own == id && request.location == Location::Accel);
        if !redirected.is_empty() && self.dice.one_in(2) {
            status = Some(DENIED_LATER);
        } else if self.dice.one_in(5) {
            status = None;
        }
        let is_answered = status.is_some_and(|status| status != UNANSWERED);
        let cost = Some(self.dice.below(8)).filter(|cost| *cost < 7 && is_answered);
        let elsewhere = Some(match self.ideal.cut {
            Some([_, far_end]) => far_end,
            None => self.member(),
        });
        // Only a JSON caller can report elsewhere, and a waiter can only hang up.
        for (status, at) in [(status, elsewhere), (status, None), (None, None)] {
            let cost = status.and(cost);
            if self.take(Step::End {
                id,
                status,
                cost,
                at,
            }) {
                break;
            }
        }
    }

    /// The id of a request, unless it is left out.
    fn send(&mut self, request: Request) -> Option<u64> {
        self.sent.push(request.clone());
        let id = self.sent.len() as u64;
        self.take(Step::Send { id, request }).then_some(id)
    }

    /// Repeats a request under a queue, at times as another tenant or at another member.
    fn crowd(&mut self) {
        let mut queued = self.sent.clone();
        queued.retain(|request| self.ideal.has_queue_for(request));
        let waiting = self.dice.any(&self.ideal.waiters).map(|own| own.request);
        let Some(model) = waiting.or(self.dice.any(&queued)) else {
            return;
        };
        for _ in 0..CROWD {
            let mut other = self.request();
            other.has_numeric_user = false;
            let mut request = model.clone();
            match self.dice.below(6) {
                0 => {
                    other.client = request.client;
                    request = other;
                }
                1 | 2 => {
                    other.client.user = request.client.user;
                    request.client = other.client;
                }
                _ => {}
            }
            let id = self.send(request);
            if id.is_some_and(|id| !self.ideal.open_ids().contains(&id)) {
                break;
            }
        }
        // Another tenant may find the queue full.
        let mut last = model;
        last.client = Client {
            user: last.client.user,
            ..self.client()
        };
        self.send(last);
    }

    fn traffic(&mut self) {
        for id in self.dice.some(self.ideal.open_ids(), 2) {
            self.end(id);
        }
        for _ in 0..3 {
            let request = match self.sent.last() {
                Some(last) if self.dice.one_in(3) => last.clone(),
                _ => self.request(),
            };
            match self.send(request) {
                Some(id) if self.dice.one_in(3) => self.end(id),
                _ => {}
            }
        }
        if self.dice.one_in(3) {
            self.crowd();
        }
    }

    /// Ends, sooner or later, what would keep many operations from being drawn.
    fn recover(&mut self) {
        let mut steps = vec![Step::Heal];
        for member in self.ideal.rolled_back.clone() {
            steps.push(Step::Upgrade { member });
        }
        if self.ideal.canary.is_some() || self.ideal.policy.is_source_mistyped {
            steps.extend(reload(Change::Nothing));
        }
        for mut step in self.steps.iter().rev().take(12).cloned() {
            if let Step::Give { term, .. } | Step::GiveNetwork { term, .. } = &mut step
                && term.take().is_some()
                && self.dice.one_in(2)
            {
                steps.push(step);
            }
        }
        for step in self.dice.some(steps, 2) {
            self.take(step);
        }
    }

    fn operate(&mut self) {
        let mut operations = Vec::from_iter(OPERATIONS);
        if self.ideal.rolls_back && self.dice.one_in(3) {
            operations.retain(|own| ["roll back", "restart"].contains(&own.name));
        }
        for _ in 0..ATTEMPTS {
            let operation = self.dice.pick(&operations);
            if operation.name == "next day" {
                for id in self.ideal.open_ids().into_iter().rev() {
                    self.end(id);
                }
            }
            for _ in 0..3 {
                if (operation.draw)(self).is_some_and(|step| self.take(step)) {
                    return;
                }
            }
        }
    }
}

pub(super) fn draw(dice: &mut Dice, defaults: Defaults, mut ideal: Ideal) -> Vec<Step> {
    // The next step could come too late, and an implied queue's timeout cannot be raised.
    ideal.shuns_implied_queues = true;
    let mut draw = Draw {
        dice,
        defaults,
        ideal,
        steps: Vec::new(),
        sent: Vec::new(),
        rules_added: 0,
    };
    draw.traffic();
    for _ in 0..ROUNDS {
        draw.operate();
        draw.traffic();
        draw.recover();
    }
    for id in draw.ideal.open_ids().into_iter().rev() {
        draw.end(id);
    }
    draw.steps
}
