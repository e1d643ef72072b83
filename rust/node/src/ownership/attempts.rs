//! What the driver needs to know about requests in flight beyond their rulings: how long they may
//! wait, when a reported one has ended, and what a silent peer held.

use gabion_admit::exact::Claim;

use super::{Books, Ownership, Times};

/// The requests in flight of an [`Ownership`].
pub trait Attempts {
    /// As [`Ownership::ask`], for a request that must be ruled on within `patience_ns`.
    fn ask_within(
        &mut self,
        request: (u64, Vec<Claim>),
        patience_ns: u64,
        books: &mut dyn Books,
        times: Times,
    );
    /// Holds the claim of an admitted request until its response is reported, even if the owner
    /// has not granted it. [`Attempts::take_reported`] has it from then on. spec: exa-16
    fn run(&mut self, at: (u64, usize), claim: Claim, books: &mut dyn Books, times: Times);
    /// The claims of [`Attempts::run`] that have ended.
    fn take_reported(&mut self) -> Vec<(u64, usize)>;
    /// The peers whose slots were dropped for their silence, each with the weight of those.
    fn take_forgotten(&mut self) -> Vec<(u64, u64)>;
}

impl Attempts for Ownership {
    fn ask_within(
        &mut self,
        (ticket, claims): (u64, Vec<Claim>),
        patience_ns: u64,
        books: &mut dyn Books,
        times: Times,
    ) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.ask(ticket, claims, Vec::new(), patience_ns, &mut step);
    }

    fn run(&mut self, at: (u64, usize), claim: Claim, books: &mut dyn Books, times: Times) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.run(at, claim, &mut step);
    }

    fn take_reported(&mut self) -> Vec<(u64, usize)> {
        std::mem::take(&mut self.asker.reported)
    }

    fn take_forgotten(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.gauges.forgotten)
    }
}
