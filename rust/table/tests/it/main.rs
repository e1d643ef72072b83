//! The integration tests, in one binary so that the table is compiled once for each kind of memory.
//! Those that measure or re-execute their process have their own.

#[path = "../common/mod.rs"]
mod common;
mod explore;

mod budgets;
mod denied_keys;
mod explored_bucket;
mod explored_claims;
mod explored_driver;
mod explored_pool;
mod explored_reserve;
mod explored_reuse;
mod explored_rules;
mod explored_slots;
mod explorer;
mod in_flight;
mod mixed_charges;
mod oracle;
mod oracle_rules;
mod own_limits;
mod pool;
mod rejection_writes_nothing;
mod replayed_buckets;
mod resident_memory;
mod unused_memory;
mod weak_memory;
