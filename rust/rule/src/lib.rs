//! Rate-limiting rules: rates, windows, matching, counter identity, keys and the policy file.
//!
//! The crate parses and validates rules, finds those that match a descriptor, and hashes
//! descriptors into counter keys. The same configuration gives the same identities and digests on
//! every member and in every version. Matching a descriptor and computing its key do not allocate.
//! Counting happens elsewhere, and the crate does no I/O.
//!
//! A *descriptor* is a list of key-value *entries* that describes a request, such as `user=alice`.
//! A *domain* is a namespace of rules, and a *limiter* is the name of a rule's counters. A *member*
//! is one instance in the cluster, and an *adapter* is the code that passes it requests, such as
//! the nginx module. The *reference service* is envoyproxy/ratelimit.
//!
//! The clauses cited as `spec: rule-N` are in `docs/spec/rules.md`.

#![forbid(unsafe_code)]

mod algorithm;
pub mod attributes;
mod ban;
mod bindings;
mod canonical;
mod condition;
mod conflicts;
mod control;
mod denial;
#[doc(hidden)]
pub mod denied;
mod duration;
mod error;
mod evaluate;
mod explain;
mod extensions;
mod identity;
mod index;
pub mod internal;
mod key;
mod key_states;
pub mod limits;
mod log_line;
mod lookalikes;
mod matches;
mod meter;
mod notice;
pub mod options;
mod overdraft;
mod override_unit;
mod pace;
pub mod policy;
mod precedence;
mod program;
mod rate;
pub mod reference;
pub mod registry;
mod request;
mod request_index;
mod rule;
mod scalar;
mod spec;
mod step;
mod table;
mod tier;

pub use condition::{Alternative, Clause, Test};
pub use control::{
    applied, concerns, flag_name, limiter_name, Flag, Order, Orders, Share, ShareError, Switch,
};
pub use denial::Denial;
pub use duration::{parse_duration_ns, DurationText};
pub use error::{Notice, NoticeKind, Place, RuleError};
pub use explain::{Behind, Miss};
pub use extensions::Extensions;
pub use identity::{CounterIdentity, LimitDigest};
pub use key::{Key, KeyHasher, ValueHasher};
pub use limits::MAX_MATCHED_RULES;
pub use log_line::{LogLine, LogValues};
pub use matches::{MatchReport, Matches};
#[doc(hidden)]
pub use meter::{Holds, Meter};
pub use overdraft::Overdraft;
pub use override_unit::OverrideUnit;
pub use pace::Pace;
pub use rate::Rate;
pub use request::{
    without_query, Applies, Aside, Context, Counted, Dropped, Entries, FlagIdx, FlagStates,
    KeyEntries, Values,
};
pub use request_index::Scan;
pub use rule::{
    Algorithm, DescriptorPattern, Fallback, Matching, Mode, Rule, Sliding, ValuePattern,
};
pub use scalar::{parse_bool, parse_size_bytes, strip_bom};
pub use spec::{DescriptorSpec, RuleSpec, TiersSpec};
pub use table::{RuleIdx, RuleTable};
pub use tier::{ChargeAfter, Tier, Tiers};
