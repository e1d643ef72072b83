//! The worked examples, each on both adapters: real nginx with the module, real Envoy with gabiond.

mod addresses;
pub(crate) mod common;
mod embedding;
mod exact;
mod ideal;
mod packages;
mod parity;
mod plain;
mod registry;
mod replay;
mod replay_advice;
mod runs;
pub(crate) mod sharing;
mod token_budget;
mod vocabulary;
