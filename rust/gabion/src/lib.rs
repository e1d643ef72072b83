//! A distributed rate limiter: the library under the nginx module and gabiond.

#![forbid(unsafe_code)]

pub mod admin;
pub mod cluster;
pub mod control;
pub mod explain;
pub mod files;
pub mod instance;
pub mod metrics;
pub mod pipeline;
pub mod sampling;
pub mod settings;
pub mod specs;
pub mod stats;
pub mod status;

pub use gabion_admit as admit;
pub use gabion_discovery as discovery;
pub use gabion_driver as driver;
pub use gabion_node as node;
pub use gabion_pump as pump;
pub use gabion_rule as rule;
pub use gabion_table as table;
pub use gabion_wire as wire;
