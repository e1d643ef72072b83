//! Finds out why a command about a key may not hold at a peer.
//!
//! A manual ban belongs to the counters of one rule. If a peer has that rule with another window or
//! key, its counters have another name and the ban misses them. The member that takes the command
//! sends a [`Subject`], and each peer compares it with its own rules. spec: ban-22

use gabion_driver::GossipStatus;
use gabion_observe::sampling::text::{FNV_START, fnv1a};
use gabion_rule::manual::Kind;
use gabion_rule::{Mode, OverrideUnit, Rule};
use serde::{Deserialize, Serialize};

use crate::instance::Limit;
use crate::service::Admin;

/// Describes the rule of a command to the peers. Names are hashed, so that it fits one datagram.
#[derive(Serialize, Deserialize)]
pub(crate) struct Subject {
    /// Identifies the rule's counters. The command holds at the peers that have the same value.
    counter_name: u64,
    /// A hash of the rule's domain and name.
    name: u64,
    /// A hash of the rule's domain and of what it counts by.
    descriptors: u64,
    is_ban: bool,
    /// Whether the rule only reports denials at the member that took the command.
    is_dry_run: bool,
}

fn hash_of_name(rule: &Rule) -> u64 {
    let domain = fnv1a(fnv1a(FNV_START, rule.domain.as_bytes()), b"/");
    fnv1a(domain, rule.name.as_bytes())
}

fn hash_of_descriptors(rule: &Rule) -> u64 {
    let mut hash = fnv1a(FNV_START, rule.domain.as_bytes());
    for part in &rule.descriptors {
        hash = fnv1a(fnv1a(hash, b","), &part.key);
        hash = fnv1a(fnv1a(hash, b"="), &part.value.text());
    }
    hash
}

/// Whether any peer is known to have other rules, so that it is worth asking.
pub(crate) fn may_differ(gossip: &GossipStatus) -> bool {
    !gossip.differences.is_empty() || !peers_with_other_rules(gossip).is_empty()
}

/// The peers that have a rule which this member lacks, apart from limit overrides.
pub(crate) fn peers_with_other_rules(gossip: &GossipStatus) -> Vec<&str> {
    // Limits that callers send with their requests have counters too, but are not rules.
    let overrides = OverrideUnit::ALL.map(|unit| format!("{:016x}", unit.identity().short()));
    let peers = gossip.peers.iter().filter(|peer| {
        let mut others = peer.rules_not_here.iter();
        peer.up && others.any(|rule| !overrides.contains(&rule.short))
    });
    peers.map(|peer| peer.address.as_str()).collect()
}

impl Subject {
    pub(crate) fn of(limit: &Limit<'_>, kind: Kind) -> Option<Self> {
        let rule = limit.rule?;
        Some(Subject {
            counter_name: limit.counter_name,
            name: hash_of_name(rule),
            descriptors: hash_of_descriptors(rule),
            is_ban: kind == Kind::Ban,
            is_dry_run: limit.is_dry_run(),
        })
    }

    /// Runs at a peer, and says how the command's effect here differs from what the operator was
    /// told. It looks for the same counters, then for the same name, then for the same key.
    pub(crate) fn caveat(&self, admin: &dyn Admin) -> Option<&'static str> {
        let rules =
            || Limit::all(admin).filter_map(|limit| Some((limit.counter_name, limit.rule?)));
        if let Some((_, rule)) = rules().find(|(name, _)| *name == self.counter_name) {
            return match rule.mode {
                // An exempt key is not denied in any mode.
                _ if !self.is_ban => None,
                Mode::Disabled => Some("the rule is disabled there"),
                Mode::DryRun if !self.is_dry_run => Some("the rule is a dry run there"),
                Mode::Enforce if self.is_dry_run => Some("the rule is enforced there, ban and all"),
                _ => None,
            };
        }
        if rules().any(|(_, rule)| hash_of_name(rule) == self.name) {
            Some("the rule has another window or key there; repeat the command at that member")
        } else if rules().any(|(_, rule)| hash_of_descriptors(rule) == self.descriptors) {
            Some("only another rule counts that key there; repeat the command for that one")
        } else {
            None
        }
    }
}
