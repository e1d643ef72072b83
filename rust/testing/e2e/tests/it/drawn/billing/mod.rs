//! The oracle for quotas with billing dates. A seed draws a calendar, customers with dates and
//! zones, and calls, grants and corrections between renewals, restarts, a change of date and a
//! partition. After each step, every member must agree with the books of a billing system.

pub(super) mod books;
pub(super) mod calendar;

use std::collections::BTreeSet;

use gabion_testkit::wait::{PATIENCE, poll};
use serde_json::{Value, json};

use super::call::{Call, Seen};
use super::fleet::Fleet;
use super::ideal::Ideal;
use super::policy::{Customer, Source};
use super::reports::{Reports, items};
use super::scenario::{Client, Member, Port, Request, Scenario, Setup};
use super::{draw, fleet};
use books::{Books, RULE, STATUS};

/// How long before a renewal the members start, so that they run through it.
const BEFORE_RENEWAL_S: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Grant,
    Correction,
    /// A correction of the previous period.
    LateCorrection,
}

#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) kind: Kind,
    pub(super) customer: &'static str,
    pub(super) hits: i64,
    pub(super) id: String,
}

#[derive(Debug)]
pub(super) enum Step {
    Call {
        at: Member,
        customer: &'static str,
    },
    /// The command may have been given before.
    Adjust {
        at: Member,
        command: Command,
    },
    /// A gabiond is cut off. Both sides get the first command, and each gets one of the others.
    Partition([Command; 3]),
    ChangeDate {
        customer: &'static str,
        since: u64,
    },
    Restart(Member),
    /// All members stop, start just before this customer's renewal, and run through it.
    Renew(&'static str),
}

#[derive(Debug)]
pub(super) struct Story {
    pub(super) books: Books,
    pub(super) members: Vec<Member>,
    pub(super) steps: Vec<Step>,
}

struct Run {
    fleet: Fleet,
    ideal: Ideal,
    known_ids: BTreeSet<String>,
    calls: u64,
}

/// The figures of a page's rows that the books have too.
fn rows(page: &Value) -> Vec<Value> {
    Vec::from_iter(items(&page["usage"]).map(|row| {
        let mut ids = Vec::from_iter(items(&row["adjustments"]).map(|own| own["id"].as_str()));
        ids.sort();
        json!({
            "key": row["key"], "used": row["used"], "limit": row["limit"], "ids": ids,
            "period_start": row["period_start"], "period_end": row["period_end"],
        })
    }))
}

impl Run {
    fn books(&mut self) -> &mut Books {
        self.ideal.books.as_mut().unwrap()
    }

    fn await_that(&self, check: impl Fn(&Reports<'_>) -> Result<(), String>) -> Result<(), String> {
        let reports = Reports {
            fleet: &self.fleet,
            ideal: &self.ideal,
        };
        poll(PATIENCE, || check(&reports).ok()).map_or_else(|| check(&reports), Ok)
    }

    fn await_members(&self) -> Result<(), String> {
        self.await_that(|reports| reports.check_members().map_err(|finding| finding.text))
    }

    /// Each customer's usage, and the export, for the running and the previous period.
    fn await_agreement(&self) -> Result<(), String> {
        let books = self.ideal.books.as_ref().unwrap();
        let mut pages = Vec::new();
        for period in ["current", "previous"] {
            let mut all = Vec::new();
            for name in books.customers.keys() {
                let bills = match period {
                    "current" => vec![books.running(name)],
                    _ => books.finished(name),
                };
                let own = Vec::from_iter(bills.iter().map(|bill| books.row(name, bill)));
                all.extend(own.clone());
                pages.push((format!("entry={name}&period={period}"), own));
            }
            pages.push((format!("lookup=zone&period={period}"), all));
        }
        for (member, node) in &self.fleet.nodes {
            for (query, expected) in &pages {
                self.await_that(|_| {
                    let page = node.admin("GET", &format!("/usage?rule={RULE}&{query}"))?;
                    match rows(&page) == *expected {
                        true => Ok(()),
                        false => Err(format!("{member:?} has {page}, not {}", json!(expected))),
                    }
                })?;
            }
        }
        Ok(())
    }

    fn call(&mut self, at: Member, customer: &str) -> Result<(), String> {
        let client = Client {
            user: Some(customer.into()),
            address: "192.0.2.1".into(),
            folder: "/api/p1".into(),
            ..Client::default()
        };
        let mut request = Request::plain(at, client);
        request.port = at.is_gabiond().then_some(Port::ForwardAuth);
        self.calls += 1;
        let renewal_s = self.books().renewal_s(customer);
        let rest_s = |fleet: &Fleet| renewal_s - fleet.clock.now_ns() / 1_000_000_000;
        let longest_s = rest_s(&self.fleet) + 1;
        let mut call = Call::send(self.calls, &request, &self.fleet)?;
        let seen = poll(PATIENCE, || call.poll(&self.fleet)).ok_or("it is not decided")?;
        let waits_s = rest_s(&self.fleet) - 1..=longest_s;
        match (self.books().call(customer), seen) {
            (true, Seen::Admitted) if at.is_gabiond() => Ok(()),
            (true, Seen::Admitted) => call.end(Some(200), None, None, &self.fleet),
            (false, Seen::Refused(denial))
                if denial.status == STATUS && waits_s.contains(&denial.number("retry-after")) =>
            {
                Ok(())
            }
            (fits, seen) => Err(format!("{seen:?}, but it fits: {fits}, wait: {waits_s:?}")),
        }
    }

    fn send(&self, at: Member, command: &Command) -> Result<Value, String> {
        let route = match command.kind {
            Kind::Grant => "grant?",
            Kind::Correction => "correct?",
            Kind::LateCorrection => "correct?period=previous&",
        };
        let Command {
            customer, hits, id, ..
        } = command;
        let target = format!("/{route}rule={RULE}&entry={customer}&hits={hits}&id={id}&reason=a");
        self.fleet.nodes[&at].admin("POST", &target)
    }

    fn adjust(&mut self, at: Member, command: &Command) -> Result<(), String> {
        let answer = self.send(at, command);
        let mut bill = match command.kind {
            Kind::LateCorrection => self.books().finished(command.customer).pop().unwrap(),
            _ => self.books().running(command.customer),
        };
        let is_known = self.known_ids.contains(&command.id);
        let used = bill.used.checked_add_signed(command.hits);
        match (&answer, used) {
            (Ok(reply), _) if is_known && reply["repeated"] == true => return Ok(()),
            (Err(refusal), None) if !is_known && refusal.contains("409") => return Ok(()),
            (Ok(reply), Some(used)) if !is_known && reply["repeated"] == false => {
                match command.kind {
                    Kind::Grant => bill.granted += command.hits.unsigned_abs(),
                    _ => bill.used = used,
                }
            }
            _ => return Err(format!("it gets {answer:?}")),
        }
        bill.ids.push(command.id.clone());
        self.known_ids.insert(command.id.clone());
        self.books().save(command.customer, bill);
        Ok(())
    }

    fn partition(&mut self, [both, one, other]: &[Command; 3]) -> Result<(), String> {
        let alone = Member::Gabiond2;
        for member in self.ideal.members.iter().filter(|own| **own != alone) {
            self.fleet.relay.cut([alone, *member]);
        }
        self.send(alone, both)?;
        self.adjust(alone, one)?;
        self.adjust(Member::Gabiond1, both)?;
        self.adjust(Member::Gabiond1, other)?;
        self.await_members()?;
        self.fleet.relay.heal();
        self.await_members()
    }

    fn change_date(&mut self, customer: &str, since: u64) -> Result<(), String> {
        let reports = Reports {
            fleet: &self.fleet,
            ideal: &self.ideal,
        };
        let before = reports.list_digests(Member::Gabiond1);
        let before = before.map_err(|finding| finding.text)?;
        self.books().change_date(customer, since);
        self.fleet.write_list(&self.ideal);
        self.await_that(|reports| reports.check_list_is_not(&before).map_err(|own| own.text))
    }

    fn restart(&mut self, members: &[Member], clock_s: Option<u64>) -> Result<(), String> {
        for member in members {
            self.fleet.node(*member).stop()?;
        }
        if let Some(clock_s) = clock_s {
            self.fleet.set_clock(clock_s);
        }
        for member in members {
            self.fleet.launch(*member, &self.ideal);
        }
        self.await_members()
    }

    fn take(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Call { at, customer } => self.call(*at, customer)?,
            Step::Adjust { at, command } => self.adjust(*at, command)?,
            Step::Partition(commands) => self.partition(commands)?,
            Step::ChangeDate { customer, since } => self.change_date(customer, *since)?,
            Step::Restart(member) => self.restart(&[*member], None)?,
            Step::Renew(customer) => {
                let renewal_s = self.books().renewal_s(customer);
                let members = self.ideal.members.clone();
                self.restart(&members, Some(renewal_s - BEFORE_RENEWAL_S))?;
                self.fleet.sleep_until(renewal_s + 1);
                self.books().now_s = renewal_s;
            }
        }
        self.await_agreement()
    }
}

/// Returns the first difference between the cluster and the books.
pub(super) fn check(seed: u64) -> Result<(), String> {
    let story = draw::billing::story(seed);
    let mut setup = Setup {
        start: story.books.now_s,
        members: story.members,
        ..Setup::default()
    };
    // Every fleet has the lookups of drawn policies, which must not be empty.
    setup.policy.source = Source::Values;
    let row = Customer {
        plan: "pro".into(),
        quota: 1,
    };
    setup.customers.insert("ann".into(), row);
    let mut ideal = Ideal::new(&setup).unwrap();
    ideal.books = Some(story.books);
    let steps = Vec::new();
    let mut run = Run {
        fleet: Fleet::start(&Scenario { setup, steps }, &ideal),
        ideal,
        known_ids: BTreeSet::new(),
        calls: 0,
    };
    let mut taken = 0;
    let result = run.await_members().and_then(|()| {
        story.steps.iter().try_for_each(|step| {
            taken += 1;
            run.take(step)
        })
    });
    result.map_err(|difference| {
        let logs = String::from_iter(run.fleet.nodes.values().map(fleet::Node::log));
        let steps = &story.steps[..taken];
        let books = &run.ideal.books;
        format!("{logs}\n{steps:?}\n{books:?}\n# billing seed {seed}: {difference}")
    })
}

/// In this seed, a customer who signed up on a leap day changes its date.
#[test]
fn a_drawn_product_agrees_with_its_books() {
    check(13).unwrap_or_else(|difference| panic!("{difference}"));
}
