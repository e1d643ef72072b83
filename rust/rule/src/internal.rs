//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub mod amounts;
pub mod attributes;
pub mod billed;
pub mod blocked_proxies;
pub mod cost;
pub mod dependencies;
pub mod in_flight;
pub mod lists;
pub mod manual;
pub mod network;
pub mod normal_form;
pub mod notify;
pub mod on_off;
pub mod overrides;
pub mod own_limits;
pub mod price;
pub mod program;
pub mod queue;
pub mod receiver;
pub mod secret;
pub mod shared_ban;
