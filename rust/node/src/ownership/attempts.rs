//! What the driver needs to know about requests in flight beyond their rulings: how long they may
//! wait, when a reported one has ended, and what a silent peer held.

use gabion_admit::exact::Claim;

use super::{Books, Ownership, Times};

impl Ownership {
    /// As [`Ownership::ask`], for a request that must be ruled on within `patience_ns`.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn ask_within(
        &mut self,
        request: (u64, Vec<Claim>),
        patience_ns: u64,
        books: &mut dyn Books,
        times: Times,
    ) {
        let (ticket, claims) = request;
        let (asker, _, mut step) = self.parts(books, times);
        asker.ask(ticket, claims, Vec::new(), patience_ns, &mut step);
    }

    /// Holds the claim of an admitted request until its response is reported, even if the owner has
    /// not granted it. [`Self::take_reported`] returns the claim once it has ended.
    ///
    /// A rule that is charged after the response has no hits yet for the requests in flight. So a
    /// member counts the requests that it has admitted under such a rule in its slot table, until
    /// their response. While any of them has lapsed, it denies a request that would make them
    /// exceed the remaining hits, with a wait of 1 s. In gabiond any member may learn of the
    /// response, so a lapsed request is registered here as a grant, which a report can end.
    ///
    /// Unstable.
    // defines: exa-16
    #[doc(hidden)]
    pub fn run(&mut self, at: (u64, usize), claim: Claim, books: &mut dyn Books, times: Times) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.run(at, claim, &mut step);
    }

    /// The claims of [`Self::run`] that have ended.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn take_reported(&mut self) -> Vec<(u64, usize)> {
        std::mem::take(&mut self.asker.reported)
    }

    /// The peers whose slots were dropped for their silence, each with the weight of those.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn take_forgotten(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.gauges.forgotten)
    }
}
