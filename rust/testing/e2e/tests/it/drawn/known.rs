//! Faults that the oracle finds, and that are not fixed yet.
//!
//! Drawn scenarios stay clear of them, so that they can find others. Each has a shrunk scenario in
//! `cases/known`, which must go on failing. To take one off the list, delete its variant and move
//! its scenario to `cases/fixed`.

use std::collections::BTreeSet;

use serde::Serialize;

use super::ideal::{Ideal, Outcome};
use super::policy::Source;
use super::scenario::{Member, Step};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Known {
    /// The Envoy module charges a rule with `charge` one hit, whatever the request's `hits`.
    ModuleIgnoresHits,
    /// nginx does not keep the value of a flag that none of its rules names.
    NginxDropsUnusedFlag,
    /// Two lookups of one file get the same column, unless they name theirs.
    ColumnsAreMixed,
    /// An IPv6 address in a list misses a client that is counted by its network.
    ListMissesAddress,
    /// A reload with a mistyped source drops a lookup's entries.
    ReloadDropsList,
    /// A new member that refuses the list limits nobody.
    NewMemberLacksList,
    /// One quota beyond 2^32 makes members refuse the whole list.
    LargeQuotaFreezesList,
    /// A bucket keeps the share that a key has spent, and not its hits, when its limit changes.
    BucketRescalesUsage,
    /// An export lacks the customers who have left the list.
    ExportOmitsCustomers,
    /// An export does not say that it lacks a member's hits.
    ExportHidesGap,
}

impl Known {
    pub(super) fn all() -> BTreeSet<Known> {
        BTreeSet::from([
            Known::ModuleIgnoresHits,
            Known::NginxDropsUnusedFlag,
            Known::ColumnsAreMixed,
            Known::ListMissesAddress,
            Known::ReloadDropsList,
            Known::NewMemberLacksList,
            Known::LargeQuotaFreezesList,
            Known::BucketRescalesUsage,
            Known::ExportOmitsCustomers,
            Known::ExportHidesGap,
        ])
    }

    /// Those that can show in this state, whatever has led to it.
    pub(super) fn in_state(ideal: &Ideal) -> Vec<Known> {
        let policy = &ideal.policy;
        let mut met = Vec::new();
        if policy.omits_columns && policy.source != Source::Values {
            met.push(Known::ColumnsAreMixed);
        }
        if policy.blocked.iter().any(|own| own.ends_with("::5")) {
            met.push(Known::ListMissesAddress);
        }
        let mut rules = ideal.rules_at(Member::Nginx);
        let names_flag = rules.any(|rule| rule.if_flag.is_some() || rule.unless_flag.is_some());
        if ideal.members.contains(&Member::Nginx) && ideal.flag.is_some() && !names_flag {
            met.push(Known::NginxDropsUnusedFlag);
        }
        if policy.is_source_mistyped {
            met.push(Known::ReloadDropsList);
        }
        if ideal.customers.values().any(|row| row.quota >> 32 > 0) {
            met.push(Known::LargeQuotaFreezesList);
        }
        if ideal.resized_buckets().iter().any(|r| r.has_own_limits()) {
            met.push(Known::BucketRescalesUsage);
        }
        met
    }

    /// Those that a step can show.
    pub(super) fn in_step(before: &Ideal, step: &Step, outcome: &Outcome) -> Vec<Known> {
        let known = match step {
            Step::Send { request, .. } if request.at == Member::Module && request.hits > 1 => {
                let mut rules = outcome.checks.iter().map(|check| &check.rule);
                match rules.any(|rule| rule.charge.is_some() && !rule.reserve) {
                    true => Known::ModuleIgnoresHits,
                    false => return Vec::new(),
                }
            }
            Step::Replace { .. } if before.is_list_broken => Known::NewMemberLacksList,
            Step::Export { .. } if before.billed.len() > before.customers.len() => {
                Known::ExportOmitsCustomers
            }
            Step::Isolate { exports: true, .. } => Known::ExportHidesGap,
            _ => return Vec::new(),
        };
        vec![known]
    }
}
