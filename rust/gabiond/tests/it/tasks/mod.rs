//! The features that the manual's section Tasks describes.

mod bans;
mod budgets;
mod clients;
mod console;
mod denied;
mod history;
pub(crate) mod manual_bans;
mod plans;
mod queues;
mod quotas;
mod slots;
