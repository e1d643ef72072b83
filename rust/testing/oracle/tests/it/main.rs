//! The oracle against worked examples.

mod counter;
mod histories;
