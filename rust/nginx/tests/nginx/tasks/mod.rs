//! The features that the manual's section Tasks describes.

mod bans;
mod budgets;
pub(crate) mod clients;
mod console;
mod login_guide;
mod queues;
mod slots;
