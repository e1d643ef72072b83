//! A simulated cluster whose first rule limits concurrency. Its requests take and release slots
//! through the real pipeline and driver.

use std::collections::BTreeMap;
use std::sync::Arc;

use gabion_admit::exact::{Claim, Ending, Hold, Ruling};
use gabion_pipeline::{Batch, Check, Store};
use gabion_pump::{Command, InFlight};
use gabion_rule::{Holds, Key, Meter};
use gabion_table::in_flight::{Slot, SlotTable, Slots};
use gabion_table::{RawMem, Table};

use crate::adapter::check;
use crate::config::WorldConfig;
use crate::mem::SimMem;
use crate::member::{self, identity_of, Member};
use crate::World;

/// How soon a parked request sees its ruling.
const STEP_NS: u64 = 50_000;
const TABLE_BYTES: usize = 64 << 10;

/// The cluster, and its requests by ticket.
pub struct Holders {
    /// Faults are applied here.
    pub world: World,
    tables: Vec<Arc<SlotTable>>,
    limit: u64,
    requests: BTreeMap<u64, Request>,
    tickets: u64,
}

struct Request {
    member: usize,
    key: u32,
    claims: Vec<Claim>,
    /// Its slot, if any, once it is decided.
    answer: Option<Option<Slot>>,
}

struct WithSlots<'m>(&'m Member, &'m SlotTable);

impl Store for WithSlots<'_> {
    type Mem = SimMem;

    fn counters(&self, zone: u16) -> Option<&Table<SimMem>> {
        self.0.counters(zone)
    }

    fn legacy_key(&self, _: &Check) -> Option<Key> {
        None
    }

    fn slots(&self) -> Option<&dyn Slots> {
        Some(self.1)
    }
}

impl Holders {
    /// The first rule of `config` is a window, whose limit becomes the number of slots. `None` if
    /// there is no memory.
    pub fn new(config: WorldConfig) -> Option<Holders> {
        let limit = config.rules.first()?.plan().limit().into();
        let (mut world, mut tables) = (World::new(config), Vec::new());
        world.parked.diverted = Some(Vec::new());
        for index in 0..world.members() {
            let table = Arc::new(SlotTable::open(RawMem::private(TABLE_BYTES).ok()?)?);
            let slots = InFlight::new(Arc::clone(&table), None);
            world.submit(index, Command::Share(Some(slots)));
            tables.push(table);
        }
        let (requests, tickets) = Default::default();
        Some(Holders {
            world,
            tables,
            limit,
            requests,
            tickets,
        })
    }

    fn batch(&self, key: u32) -> Batch {
        let (mut batch, meter) = (
            Batch::default(),
            Meter::new(identity_of(0).short(), 1, Holds::Slot),
        );
        let check = check(0, member::key(0, key), 1, None);
        batch.checks.push(check.metered(meter, self.limit));
        batch.takes_slots = true;
        batch
    }

    /// Sends a request, and returns its ticket.
    pub fn enter(&mut self, index: usize, key: u32) -> u64 {
        let (member, table) = (self.world.member(index), &*self.tables[index]);
        let (names, now_ns) = (
            &|check: &Check| member.exact_name(check),
            member.clock.cluster_ns(self.world.now_ns()),
        );
        let claims =
            (self.batch(key)).claims(names, Hold::Response, &WithSlots(member, table), now_ns);
        self.tickets += 1;
        let request = Request {
            member: index,
            key,
            claims: claims.clone(),
            answer: None,
        };
        self.requests.insert(self.tickets, request);
        match claims.is_empty() {
            true => self.decide(self.tickets, Vec::new()),
            false => self.world.submit(index, Command::Ask(self.tickets, claims)),
        }
        self.tickets
    }

    fn decide(&mut self, ticket: u64, rulings: Vec<Ruling>) {
        let Some(mut request) = self.requests.remove(&ticket) else {
            return;
        };
        let (member, mut batch) = (self.world.member(request.member), self.batch(request.key));
        let rulings = Vec::from_iter(request.claims.iter().copied().zip(rulings));
        batch.apply(&|check| member.exact_name(check), &rulings);
        let (store, now_ns) = (
            WithSlots(member, &self.tables[request.member]),
            member.clock.cluster_ns(self.world.now_ns()),
        );
        batch.decide(&store, now_ns, |_, _| {});
        for at in 0..rulings.len() {
            (self.world).submit(request.member, Command::End(ticket, at, Ending::Unused));
        }
        request.answer = Some(batch.slots.pop());
        self.requests.insert(ticket, request);
    }

    /// Whether a request was admitted; `None` while it waits, and after it has left.
    pub fn is_admitted(&self, ticket: u64) -> Option<bool> {
        Some(self.requests.get(&ticket)?.answer?.is_some())
    }

    /// Runs until a request is decided, and returns whether it was admitted.
    pub fn wait(&mut self, ticket: u64) -> bool {
        while self
            .requests
            .get(&ticket)
            .is_some_and(|own| own.answer.is_none())
        {
            self.run_for(STEP_NS);
        }
        self.is_admitted(ticket) == Some(true)
    }

    /// Ends a request that has been decided.
    pub fn leave(&mut self, ticket: u64) {
        if let Some(Request {
            member,
            answer: Some(Some(slot)),
            ..
        }) = self.requests.remove(&ticket)
        {
            self.tables[member].release(slot);
        }
    }

    /// Lets time pass.
    pub fn run_for(&mut self, for_ns: u64) {
        for _ in 0..for_ns.div_ceil(STEP_NS) {
            self.world.run_for(STEP_NS);
            let rulings = self.world.parked.diverted.replace(Vec::new());
            for (ticket, rulings) in rulings.into_iter().flatten() {
                self.decide(ticket, rulings);
            }
        }
    }
}
