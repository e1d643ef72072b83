//! Reads what release 0.4 has stored about former customers, which it recorded without names.

mod departures;
mod versions;

pub use departures::Departure;
pub(super) use departures::import_departures;
pub(super) use versions::Versions;
