//! Why a command about a key may not hold at a peer: its rule differs there. spec: ban-22

use gabion_observe::sampling::text::{FNV_START, fnv1a};
use gabion_rule::manual::Kind;
use gabion_rule::{Mode, Rule};
use gabion_table::Mem;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Admin;
use super::console::health::peers_with_other_rules;
use crate::instance::Limit;

/// The rule of a command. Hashes keep it within a frame.
#[derive(Serialize, Deserialize)]
pub(super) struct Subject {
    counter_name: u64,
    name: u64,
    descriptors: u64,
    is_ban: bool,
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
pub(super) fn may_differ(gossip: &Value) -> bool {
    let differences = gossip["differences"].as_array();
    differences.is_some_and(|all| !all.is_empty()) || !peers_with_other_rules(gossip).is_empty()
}

impl Subject {
    pub(super) fn of(limit: &Limit<'_, impl Mem>, kind: Kind) -> Option<Self> {
        let rule = limit.rule?;
        Some(Subject {
            counter_name: limit.counter_name,
            name: hash_of_name(rule),
            descriptors: hash_of_descriptors(rule),
            is_ban: kind == Kind::Ban,
            is_dry_run: limit.is_dry_run(),
        })
    }

    /// What this member, as a peer, does otherwise than the command's answer says.
    pub(super) fn caveat(&self, admin: &impl Admin) -> Option<&'static str> {
        let rules = || Limit::all(admin).filter_map(|own| Some((own.counter_name, own.rule?)));
        if let Some((_, rule)) = rules().find(|(name, _)| *name == self.counter_name) {
            return match rule.mode {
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
