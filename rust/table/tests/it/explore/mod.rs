//! Explicit-state exploration of real code under sequential consistency.
//!
//! It consists of a memory whose operations can be stopped and replayed ([`mem`]), a search over
//! every interleaving of several workers ([`search`]), readable counter-examples ([`trace`]), and
//! the glue that runs the production counter table on it ([`table`]).
//!
//! Every reachable state within the stated bounds is visited; [`search`] explains the one
//! reduction. Reaching a bound fails the test rather than shortening the search.
//!
//! A worker that is killed is a worker that is not scheduled any more. Since every state is
//! checked, and since a survivor that cannot finish exceeds [`search::Limits::steps_per_op`], a
//! kill at every point is part of every search.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

pub mod hash;
pub mod histories;
pub mod mem;
pub mod search;
pub mod table;
pub mod trace;

pub use mem::ExploreMem;
pub use search::{Program, Report, Search, View, Violation};
