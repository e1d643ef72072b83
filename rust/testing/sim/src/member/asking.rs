//! A member as the host of life cycles: which of its rules are exact, and what they hold.

use std::collections::BTreeSet;
use std::sync::Arc;

use gabion_admit::exact::Timeout;
use gabion_pipeline::lifecycle::{Catalog, Ended, Host};
use gabion_pipeline::{Check, Store};
use gabion_pump::{Command, Grants, InFlight};
use gabion_rule::in_flight::Part;
use gabion_rule::queue::{Queue, Tenant};
use gabion_rule::{Holds, Key, Meter, RuleIdx};
use gabion_table::RawMem;
use gabion_table::in_flight::{SlotTable, Slots};

use super::{Member, SimTable, identity_of, rules_of};
use crate::adapter::check;
use crate::config::WorldConfig;
use crate::mem::SimMem;

const SLOT_BYTES: usize = 64 << 10;
/// The one status that simulated rules charge.
pub(crate) const CHARGED: u16 = 401;

#[derive(Debug)]
struct Rule {
    name: u64,
    limit: u32,
    is_exact: bool,
    holds: Holds,
    queue: Option<Queue>,
}

/// A member's rules and slots.
#[derive(Debug, Default)]
pub(crate) struct Asking {
    rules: Vec<Rule>,
    pub(crate) slots: Option<Arc<SlotTable>>,
    /// That of the request which is being decided.
    pub(crate) tenant: Tenant,
}

/// The parts of a member that decide requests.
#[derive(Clone, Copy)]
pub(crate) struct Adapter<'m>(pub(crate) &'m SimTable, pub(crate) &'m Asking);

impl Member {
    /// Makes a new member ask owners for the exact rules of `config`.
    pub(super) fn asking(mut self, config: &WorldConfig) -> Member {
        let rule = |rule: usize| Rule {
            name: identity_of(rule).short(),
            limit: config.rules[rule].plan().limit(),
            is_exact: config.rules[rule].is_exact(),
            holds: Holds::Nothing,
            queue: None,
        };
        self.asking.rules = rules_of(config, self.index).into_iter().map(rule).collect();
        let exact = self.asking.rules.iter().filter(|rule| rule.is_exact);
        let names = BTreeSet::from_iter(exact.map(|rule| rule.name));
        if !names.is_empty() {
            (self.grants).submit(Command::Configure(names, Timeout::default()));
            self.hold(&[]);
        }
        self
    }

    /// Gives it slots, and makes its first rules hold these. They are windows, whose limit then
    /// applies to what they hold.
    pub(crate) fn hold(&mut self, holds: &[Holds]) {
        for (rule, holds) in self.asking.rules.iter_mut().zip(holds) {
            rule.holds = *holds;
        }
        if self.asking.slots.is_none() {
            let table = RawMem::private(SLOT_BYTES).ok().and_then(SlotTable::open);
            self.asking.slots = table.map(Arc::new);
            let slots = self.asking.slots.clone();
            (self.grants).submit(Command::Share(
                slots.map(|table| InFlight::new(table, None)),
            ));
        }
    }

    /// Gives its first rules these queues, and so their keys owners.
    pub(crate) fn queue(&mut self, queues: &[Option<Queue>]) {
        let rules = &mut self.asking.rules;
        if !rules
            .iter()
            .zip(queues)
            .all(|(rule, own)| rule.queue == *own)
        {
            (rules.iter_mut().zip(queues)).for_each(|(rule, own)| rule.queue = *own);
            let asked = rules
                .iter()
                .filter(|own| own.is_exact || own.queue.is_some());
            let names = asked.map(|rule| rule.name).collect();
            (self.grants).submit(Command::Configure(names, Timeout::default()));
        }
    }

    /// Makes a new member decide all rules locally, as an earlier release does.
    pub(crate) fn abstain(&mut self) {
        self.grants = Grants::default();
        (self.asking.rules.iter_mut()).for_each(|rule| rule.is_exact = false);
    }

    pub(crate) fn adapter(&self) -> Adapter<'_> {
        Adapter(&self.table, &self.asking)
    }
}

/// What the driver is told about a claim that has ended.
pub(crate) fn command(ticket: u64, ended: Ended) -> Command {
    match ended.attempt {
        Some(attempt) => Command::Run((ticket, ended.index), ended.claim, attempt),
        None => Command::End(ticket, ended.index, ended.how),
    }
}

impl Asking {
    pub(crate) fn has_queues(&self) -> bool {
        self.rules.iter().any(|rule| rule.queue.is_some())
    }

    /// An enforced check of the rule with this index in the member's table.
    pub(crate) fn check(&self, index: RuleIdx, key: Key, hits: u64) -> Check {
        let rule = &self.rules[usize::from(index)];
        let mut check = check(index, key, 0, None);
        check.hits = hits;
        match rule.holds {
            Holds::Nothing => check,
            holds => check.metered(Meter::new(rule.name, 1, holds), rule.limit.into()),
        }
    }
}

impl Catalog for Asking {
    fn counter_name(&self, rule: RuleIdx) -> Option<u64> {
        Some(self.rules.get(usize::from(rule))?.name)
    }

    fn exact_name(&self, rule: RuleIdx) -> Option<u64> {
        let rule = self.rules.get(usize::from(rule))?;
        rule.is_exact.then_some(rule.name)
    }

    fn check_of(&self, part: &Part, _likely: RuleIdx) -> Option<Check> {
        let index = self.rules.iter().position(|rule| rule.name == part.name)?;
        Some(self.check(index.try_into().ok()?, part.key, part.hits))
    }

    fn charges(&self, _rule: RuleIdx, status: &[u8]) -> bool {
        status == CHARGED.to_string().as_bytes()
    }

    fn queue(&self, rule: RuleIdx) -> Option<Queue> {
        self.rules.get(usize::from(rule))?.queue
    }

    fn any_queues(&self) -> bool {
        self.has_queues()
    }

    fn queue_rank(&self, rule: RuleIdx) -> u64 {
        self.rules
            .get(usize::from(rule))
            .map_or(0, |own| own.limit.into())
    }
}

impl Store for Adapter<'_> {
    type Mem = SimMem;

    fn counters(&self, _zone: u16) -> Option<&SimTable> {
        Some(self.0)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        Some(self.1.slots.as_deref()?)
    }
}

impl Host for Adapter<'_> {
    fn catalog(&self) -> &impl Catalog {
        self.1
    }

    fn tenant(&self, _check: &Check) -> Tenant {
        self.1.tenant
    }
}
