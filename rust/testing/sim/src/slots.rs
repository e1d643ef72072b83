//! A simulated cluster whose first rule limits concurrency. Its requests take and release slots
//! through the real pipeline and driver.

use std::collections::BTreeMap;

use gabion_pipeline::Store as _;
use gabion_pipeline::lifecycle::{End, Lifecycle};
use gabion_rule::Holds;
use gabion_rule::queue::{Queue, Tenant};

use crate::World;
use crate::config::WorldConfig;
use crate::member;
use crate::world::holding::Holding;

/// How soon a parked request sees its ruling.
const STEP_NS: u64 = 50_000;

/// The cluster, and its requests by ticket.
pub struct Holders {
    /// Faults are applied here.
    pub world: World,
    /// Each with whether it was admitted, once it is decided.
    pub(crate) requests: BTreeMap<u64, (Holding, Option<bool>)>,
    tickets: u64,
    /// One for each rule that requests meet.
    pub(crate) queues: Vec<Option<Queue>>,
    /// What each of them holds.
    pub(crate) holds: Vec<Holds>,
}

impl Holders {
    /// The first rule of `config` is a window, whose limit becomes the number of slots. `None` if
    /// there is no memory.
    pub fn new(config: WorldConfig) -> Option<Holders> {
        config.rules.first()?;
        let mut world = World::new(config);
        world.parked.diverted = Some(Vec::new());
        for member in &mut world.members {
            member.hold(&[Holds::Slot]);
            member.asking.slots.as_ref()?;
        }
        Some(Holders {
            world,
            requests: BTreeMap::new(),
            tickets: 0,
            queues: vec![None],
            holds: vec![Holds::Slot],
        })
    }

    /// Sends a request, and returns its ticket.
    pub fn enter(&mut self, index: usize, key: u32) -> u64 {
        self.enter_with(index, &[key], Tenant::NONE, 1)
    }

    /// The same, with a key for each rule.
    pub(crate) fn enter_with(
        &mut self,
        index: usize,
        keys: &[u32],
        tenant: Tenant,
        hits: u64,
    ) -> u64 {
        self.tickets += 1;
        let check = |(rule, key): (u16, &u32)| (rule, member::key(rule, *key), hits);
        let mut request = Holding {
            member: index,
            ticket: self.tickets,
            end: End::Seen,
            checks: (0..).zip(keys).map(check).collect(),
            tenant,
            life: Lifecycle::default(),
        };
        self.configure(index); // a member that has restarted begins without slots
        let answer = self.world.attempt(&mut request);
        self.requests.insert(self.tickets, (request, answer));
        self.tickets
    }

    pub(crate) fn configure(&mut self, index: usize) {
        let member = &mut self.world.members[index];
        member.hold(&self.holds);
        member.queue(&self.queues);
    }

    /// Whether a request was admitted; `None` while it waits, and after it has left.
    pub fn is_admitted(&self, ticket: u64) -> Option<bool> {
        self.requests.get(&ticket)?.1
    }

    /// Runs until a request is decided, and returns whether it was admitted.
    pub fn wait(&mut self, ticket: u64) -> bool {
        while self
            .requests
            .get(&ticket)
            .is_some_and(|own| own.1.is_none())
        {
            self.run_for(STEP_NS);
        }
        self.is_admitted(ticket) == Some(true)
    }

    /// Ends a request.
    pub fn leave(&mut self, ticket: u64) {
        if let Some((mut request, _)) = self.requests.remove(&ticket) {
            (request.life).abandon(self.world.member(request.member).adapter().slots());
            self.world.tell(request.member, ticket, &mut request.life);
        }
    }

    /// Lets time pass.
    pub fn run_for(&mut self, for_ns: u64) {
        for _ in 0..for_ns.div_ceil(STEP_NS) {
            self.world.run_for(STEP_NS);
            let rulings = self.world.parked.diverted.replace(Vec::new());
            for (ticket, rulings) in rulings.into_iter().flatten() {
                if let Some((request, answer)) = self.requests.get_mut(&ticket) {
                    *answer = self.world.resume(request, rulings);
                }
            }
        }
    }
}
