//! Draws a product with billing dates, and what its customers and its support do.

use super::{Dice, FIRST_DAY};
use crate::drawn::billing::books::{Books, Customer};
use crate::drawn::billing::calendar::{Unit, Zone};
use crate::drawn::billing::{Command, Kind, Step, Story};
use crate::drawn::ideal::counter::day_of_month;
use crate::drawn::scenario::{DAY_S, Member};
use crate::operations::plan::Random;

const NAMES: [&str; 3] = ["acme", "globex", "hooli"];
const UNITS: [Option<Unit>; 5] = [
    Some(Unit::Month),
    Some(Unit::Day),
    Some(Unit::Week),
    Some(Unit::Year),
    None,
];
/// 29 February 2024.
const LEAP_DAY: u64 = 19_782;
/// Days shortly before the clocks change in New York and Berlin, and before two Februaries end.
const STARTS: [u64; 6] = [71, 85, 302, 309, 40, 405];
const ROUNDS: u64 = 3;

fn customer(dice: &mut Dice, has_calendar: bool) -> Customer {
    let mut days = LEAP_DAY + dice.below(600)..;
    let since = match dice.below(5) {
        0 => None,
        1 => Some(LEAP_DAY),
        2 | 3 => days.find(|day| day_of_month(*day) == 31),
        _ => days.next(),
    };
    let zones = [Zone::Berlin, Zone::NewYork, Zone::Kolkata, Zone::Utc];
    let zone = dice.pick(&zones);
    Customer {
        since: if has_calendar { since } else { None },
        zone: if has_calendar { zone } else { Zone::Utc },
        bills: Vec::new(),
    }
}

struct Author {
    dice: Dice,
    members: Vec<Member>,
    commands: Vec<Command>,
    steps: Vec<Step>,
}

impl Author {
    fn member(&mut self) -> Member {
        self.dice.pick(&self.members)
    }

    fn calls(&mut self, customer: &'static str, count: u64) {
        for _ in 0..count {
            let at = self.member();
            self.steps.push(Step::Call { at, customer });
        }
    }

    fn command(&mut self, kind: Kind) -> Command {
        let hits = match kind {
            Kind::Grant => self.dice.pick(&[1, 2]),
            _ => self.dice.pick(&[-2, -1, 1, 2]),
        };
        let command = Command {
            kind,
            customer: self.dice.pick(&NAMES),
            hits,
            id: format!("T-{}", self.commands.len()),
        };
        self.commands.push(command.clone());
        command
    }

    /// What happens between two renewals.
    fn round(&mut self) {
        for kind in [Kind::Grant, Kind::Correction, Kind::LateCorrection] {
            let command = self.command(kind);
            let before = self.dice.below(4);
            let after = self.dice.below(4);
            self.calls(command.customer, before);
            let at = self.member();
            let customer = command.customer;
            self.steps.push(Step::Adjust { at, command });
            self.calls(customer, after);
        }
        let recent = &self.commands[self.commands.len() - 3..];
        let command = self.dice.pick(recent);
        let at = self.member();
        self.steps.push(Step::Adjust { at, command });
    }
}

pub(in crate::drawn) fn story(seed: u64) -> Story {
    let mut dice = Dice(Random(seed));
    let unit = UNITS[usize::try_from(seed).unwrap() % UNITS.len()];
    let books = Books {
        unit,
        pace: dice.pick(&["fast", "exact"]),
        customers: NAMES
            .map(|name| (name, customer(&mut dice, unit.is_some())))
            .into(),
        now_s: (FIRST_DAY + dice.pick(&STARTS)) * DAY_S + 12 * 3_600,
    };
    let proxy = [Member::Nginx, Member::Module, Member::Layer][usize::try_from(seed % 3).unwrap()];
    let mut author = Author {
        dice,
        members: vec![Member::Gabiond1, Member::Gabiond2, proxy],
        commands: Vec::new(),
        steps: Vec::new(),
    };
    for round in 0..ROUNDS {
        author.round();
        let customer = author.dice.pick(&NAMES);
        match round {
            0 => {
                let [both, one, other] = [(); 3].map(|()| author.command(Kind::Grant));
                author.steps.push(Step::Partition([both, one, other]));
            }
            1 if unit.is_some() => {
                // No other date has a day from the 2nd to the 27th as its own in a short month.
                let mut days = LEAP_DAY + author.dice.below(600)..;
                let since = days
                    .find(|day| (2..28).contains(&day_of_month(*day)))
                    .unwrap();
                author.calls(customer, 1);
                author.steps.push(Step::ChangeDate { customer, since });
                author.calls(customer, 2);
            }
            _ => {}
        }
        let member = author.member();
        author
            .steps
            .extend([Step::Restart(member), Step::Renew(customer)]);
    }
    author.round();
    Story {
        books,
        members: author.members,
        steps: author.steps,
    }
}
