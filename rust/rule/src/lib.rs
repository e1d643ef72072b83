//! Rate-limiting rules: rates, windows, matching, counter identity, keys and the policy file.
//!
//! The same configuration gives the same identities and digests on every member and in every
//! version. Matching a descriptor and computing its key do not allocate. The crate counts nothing
//! and does no I/O. It uses the terms of the glossary in `docs/concepts.md`.
//!
//! A rule passes through these forms:
//!
//! 1. [`policy`] reads a file, or nginx reads a directive, into a [`RuleConfig`].
//! 2. [`RuleConfig::build`] checks how its options combine, and gives a [`Rule`].
//! 3. [`RuleTable`] checks the rules against each other, indexes them, and compiles each into a
//!    step and each domain into a program. Requests read only that table.

#![forbid(unsafe_code)]

pub mod address_keys;
pub mod adjustment;
mod algorithm;
pub mod amounts;
pub mod attributes;
pub mod billed;
mod bindings;
pub mod block_lists;
pub mod calendar;
mod canonical;
mod clock;
mod condition;
pub mod config;
mod conflicts;
mod control;
pub mod cost;
mod denial;
pub mod denied;
pub mod dependencies;
mod duration;
mod error;
mod evaluate;
mod explain;
mod identity;
pub mod in_flight;
mod index;
mod key;
mod key_states;
pub mod limits;
pub mod lists;
mod log_line;
mod lookalikes;
pub mod manual;
mod matches;
mod meter;
pub mod network;
pub mod normal_form;
pub mod notify;
pub mod on_off;
mod overdraft;
mod override_period;
mod override_unit;
pub mod overrides;
pub mod own_limits;
mod pace;
pub mod policy;
mod precedence;
pub mod price;
pub mod program;
pub mod queue;
mod rate;
pub mod receiver;
pub mod reference;
pub mod registry;
mod request;
mod request_index;
mod rule;
mod scalar;
pub mod secret;
pub mod shared_ban;
mod step;
mod table;
mod tier;

pub use clock::{ClusterTime, Monotonic};
pub use condition::{Alternative, Clause, Test};
pub use config::{DescriptorConfig, RuleConfig};
pub use control::{
    ControlCommand, ControlState, Flag, Share, ShareError, Switch, applied, concerns, flag_name,
    limiter_name,
};
pub use denial::Denial;
pub use duration::{DurationText, parse_duration_ns};
pub use error::{Notice, NoticeKind, Place, RuleError};
pub use explain::{Behind, Miss};
pub use identity::{CounterIdentity, LimitDigest};
pub use key::{Key, KeyHasher};
pub use limits::MAX_MATCHED_RULES;
pub use log_line::{LogLine, LogValues};
pub use matches::{MatchReport, Matches};
pub use meter::{Holds, Meter};
pub use overdraft::Overdraft;
pub use override_period::OverridePeriod;
pub use override_unit::OverrideUnit;
pub use pace::Pace;
pub use rate::Rate;
pub use request::{
    Applies, Aside, Context, Counted, Dropped, Entries, FlagIdx, FlagStates, KeyEntries, Values,
    without_query,
};
pub use request_index::Scan;
pub use rule::{
    Algorithm, DescriptorPattern, Fallback, Matching, Mode, Rule, Sliding, ValuePattern,
};
pub use scalar::parse_size_bytes;
pub use table::{RuleIdx, RuleTable};
pub use tier::{ChargeAfter, Tier, Tiers};
