//! Compiles each domain into a [`Program`] when the table is built.
//!
//! A program lists the rules that a request of its domain has to evaluate, so that the request path
//! searches as little as possible.
//!
//! A program has the `match: request` rules, which read any attribute of a request. It also has a
//! shortcut for the common descriptor with a single entry, such as `user=alice`: if every rule for
//! that key accepts any value, the matching rules are known in advance.

use std::collections::BTreeMap;
use std::sync::Arc;

pub use crate::evaluate::{Environment, FormerKey, Workspace};
use crate::index::Shape;
pub use crate::key_states::KeyStates;
use crate::matches::RuleIdx;
pub use crate::request::KnownFlags;
use crate::request_index::DomainIndex;
use crate::rule::{Matching, Mode, Rule};
pub use crate::step::Demand;
use crate::step::Steps;
use crate::table::RuleTable;

/// The steps that the requests of one domain run, by the index of their rule.
///
/// An adapter that knows a domain in advance keeps its program, so that a request does not look the
/// domain up by name.
#[derive(Debug)]
pub struct Program {
    /// The enabled rules with `match: request`.
    pub(crate) requests: DomainIndex,
    /// Sorted by key.
    by_key: Box<[KeyRules]>,
}

/// The rules that match every descriptor whose only entry has `key`, whatever its value.
#[derive(Debug)]
struct KeyRules {
    key: Box<[u8]>,
    rules: Box<[RuleIdx]>,
}

impl Program {
    /// `indices` are the enabled rules of the domain.
    fn new(indices: &[RuleIdx], rules: &[Rule], steps: &Steps) -> Program {
        // A `Matching::Path` rule (`match: path`) needs its entries in order, and only the first
        // such rule that matches applies. Every `Matching::All` rule that matches applies.
        let mut requests = Vec::new();
        let mut by_key = BTreeMap::<&[u8], Vec<RuleIdx>>::new();
        let mut has_paths = false;
        for &index in indices {
            let rule = &rules[usize::from(index)];
            match (rule.matching, &*rule.descriptors) {
                (Matching::Request, _) => requests.push(index),
                (Matching::Path, _) => has_paths = true,
                (Matching::All, [part]) => by_key.entry(&part.key).or_default().push(index),
                // A rule with several entries cannot match a descriptor that has one.
                (Matching::All, _) => {}
            }
        }
        // Path rules, value patterns and unlimited rules can make the matches depend on the value,
        // so such keys get no shortcut.
        by_key.retain(|_, group| {
            let mut group = group.iter().map(|index| &rules[usize::from(*index)]);
            !has_paths && group.all(matches_every_value)
        });
        let by_key = by_key.into_iter().map(|(key, rules)| KeyRules {
            key: key.into(),
            rules: rules.into(),
        });
        Program {
            requests: DomainIndex::new(&requests, rules, &steps.all),
            by_key: by_key.collect(),
        }
    }

    /// The enabled rules with `match: request`, in configuration order.
    pub fn request_rules(&self) -> &[RuleIdx] {
        &self.requests.rules
    }

    /// Whether any rule has `match: request`.
    #[inline(always)]
    pub fn has_request_rules(&self) -> bool {
        !self.requests.rules.is_empty()
    }

    /// The rules that match a descriptor whose only entry has this key. `None` if the key has no
    /// shortcut, because the matches depend on the value or no rule has the key alone.
    /// [`RuleTable::for_each_match`] then has to find them.
    #[inline(always)]
    pub fn rules_of_key(&self, key: &[u8]) -> Option<&[RuleIdx]> {
        let found = match &*self.by_key {
            // Keys are short, so a loop is faster than a call of `memcmp`.
            [only] if only.key.len() == key.len() && only.key.iter().eq(key) => only,
            all => &all[all.binary_search_by(|group| (*group.key).cmp(key)).ok()?],
        };
        Some(&found.rules)
    }
}

/// Whether a rule accepts any value and can be part of a shortcut. An unlimited rule cannot,
/// because it exempts the descriptor from other rules.
fn matches_every_value(rule: &Rule) -> bool {
    let mut shapes = rule.descriptors.iter().map(|part| Shape::of(&part.value));
    rule.mode != Mode::Unlimited && shapes.all(|(shape, _)| shape == Shape::Any)
}

/// The programs of all domains that have an enabled rule.
#[derive(Debug)]
pub(crate) struct Programs {
    by_domain: BTreeMap<Box<[u8]>, Arc<Program>>,
    /// Whether any enabled rule has `match: request`.
    pub(crate) any_requests: bool,
    /// Whether the configuration has no other kind of rule.
    pub(crate) has_only_requests: bool,
}

impl Programs {
    pub(crate) fn new(rules: &[Rule], steps: &Steps) -> Programs {
        let mut domains = BTreeMap::<&str, Vec<RuleIdx>>::new();
        for (rule, index) in rules.iter().zip(0..=RuleIdx::MAX) {
            if rule.mode != Mode::Disabled {
                domains.entry(&rule.domain).or_default().push(index);
            }
        }
        let mut by_domain = BTreeMap::new();
        for (domain, indices) in domains {
            let program = Program::new(&indices, rules, steps);
            by_domain.insert(domain.as_bytes().into(), Arc::new(program));
        }
        Programs {
            any_requests: by_domain
                .values()
                .any(|program| program.has_request_rules()),
            has_only_requests: rules.iter().all(|rule| rule.matching == Matching::Request),
            by_domain,
        }
    }
}

impl RuleTable {
    /// The program of a domain; `None` if the domain has no enabled rule.
    #[inline]
    pub fn program(&self, domain: &[u8]) -> Option<&Arc<Program>> {
        self.programs.by_domain.get(domain)
    }

    /// The program of only some rules of a domain, given in configuration order.
    pub fn program_of(&self, indices: &[RuleIdx]) -> Program {
        let mut program = Program::new(indices, self.rules(), &self.steps);
        // Only a whole domain's tallies are ever taken.
        program.requests.forgo_tallies();
        program
    }

    /// What a rule needs of a request. An index beyond the rules stands for a limit that the caller
    /// sent with its request, and gives the most.
    #[inline(always)]
    pub fn demand(&self, rule: RuleIdx) -> Demand {
        self.step(rule)
            .map_or(Demand::LifeCycle, |step| step.demand)
    }

    /// Whether any domain leaves skipped rules to [`RuleTable::take_exclusions`].
    pub fn tallies_exclusions(&self) -> bool {
        let mut programs = self.programs.by_domain.values();
        programs.any(|program| program.requests.exclusions.is_some())
    }

    /// The requests that [`Scan::Tallied`](crate::Scan::Tallied) has kept from a rule since the
    /// last call. Each would have failed the rule's `only_if`.
    pub fn take_exclusions(&self, rule: RuleIdx) -> u64 {
        let domain = self.rule(rule).map(|rule| rule.domain.as_bytes());
        let program = domain.and_then(|domain| self.program(domain));
        let exclusions = program.and_then(|program| program.requests.exclusions.as_ref());
        exclusions.map_or(0, |exclusions| exclusions.take(rule))
    }
}
