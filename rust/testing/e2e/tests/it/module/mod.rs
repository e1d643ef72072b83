//! The Envoy module in a real Envoy.

mod bindings;
mod clients;
mod cluster;
mod configuration;
mod costs;
mod declarations;
mod edits;
mod events;
mod in_flight;
mod listeners;
pub(crate) mod proxy;
mod queues;
mod recipes;
mod requests;
mod restarts;
mod teams;
mod updates;
pub(crate) mod uploads;
