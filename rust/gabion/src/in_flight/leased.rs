//! What a lease keeps of its request. A member can have a million, so the common case is compact.

use gabion_pipeline::lifecycle::{Lifecycle, Single};
use gabion_rule::in_flight::Part;

use super::flight::Flight;

/// A [`Flight`] between its decision and its report.
pub(crate) enum Leased {
    Single(Single),
    Whole(Box<Flight>),
}

impl From<Flight> for Leased {
    fn from(flight: Flight) -> Self {
        match Single::of(&flight.life) {
            Some(single) if flight.permit.is_none() => Leased::Single(single),
            _ => Leased::Whole(flight.into()),
        }
    }
}

impl Leased {
    pub(crate) fn into_flight(self) -> Flight {
        match self {
            Leased::Single(single) => Flight::of(single.into()),
            Leased::Whole(flight) => *flight,
        }
    }

    /// See [`Lifecycle::parts`].
    pub(crate) fn parts(&self) -> Vec<Part> {
        match self {
            Leased::Single(single) => Lifecycle::from(*single).parts(),
            Leased::Whole(flight) => flight.life.parts(),
        }
    }
}
