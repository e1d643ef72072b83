//! The features that the manual's section Tasks describes.

mod address_keys;
mod bans;
mod budgets;
pub(crate) mod clients;
mod console;
mod login_guide;
mod queues;
mod slots;
