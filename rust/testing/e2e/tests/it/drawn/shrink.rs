//! Shortens a failing scenario, by leaving things out for as long as it fails in the same way.

use serde_json::Value;

use super::ideal::Ideal;
use super::policy::{Entry, Rule, compact};
use super::run::Finding;
use super::scenario::{Scenario, Setup};

/// What a rule cannot do without.
const ESSENTIAL: [&str; 10] = [
    "name",
    "domain",
    "limiter",
    "match",
    "descriptors",
    "rate",
    "concurrency",
    "window",
    "burst",
    "delay",
];

pub(super) struct Shrinker<R> {
    /// The shortest so far, and how it fails.
    pub(super) scenario: Scenario,
    pub(super) finding: Finding,
    pub(super) run: R,
}

/// `value` without the field at a JSON pointer.
fn without<T: serde::de::DeserializeOwned>(mut value: Value, pointer: &str) -> Option<T> {
    let (parent, field) = pointer.rsplit_once('/')?;
    value.pointer_mut(parent)?.as_object_mut()?.remove(field)?;
    serde_json::from_value(value).ok()
}

impl<R: FnMut(&Scenario) -> Result<(), Finding>> Shrinker<R> {
    /// Keeps a change if the scenario then still fails.
    fn attempt(&mut self, change: impl FnOnce(&mut Scenario)) -> bool {
        let mut changed = self.scenario.clone();
        change(&mut changed);
        let Ok(mut changed) = Ideal::sift(&changed) else {
            return false;
        };
        if changed == self.scenario {
            return false;
        }
        match (self.run)(&changed) {
            Err(finding) if finding.subject == self.finding.subject => {
                changed.steps.truncate(finding.steps_taken);
                self.scenario = changed;
                self.finding = finding;
                true
            }
            _ => false,
        }
    }

    /// Leaves out ever smaller runs of a list's items, from its end.
    fn thin<T>(&mut self, list: fn(&mut Scenario) -> &mut Vec<T>) {
        let mut size = list(&mut self.scenario).len().div_ceil(2);
        while size > 0 {
            let mut end = list(&mut self.scenario).len();
            while end > 0 {
                let start = end.saturating_sub(size);
                self.attempt(|scenario| drop(list(scenario).drain(start..end)));
                end = start.min(list(&mut self.scenario).len());
            }
            size /= 2;
        }
    }

    fn simplify_rule(&mut self, at: usize) {
        let json = self.scenario.setup.policy.rules[at].json();
        let keys = json.as_object().unwrap().keys();
        for key in keys.filter(|key| !ESSENTIAL.contains(&key.as_str())) {
            self.attempt(|scenario| {
                let rule = &mut scenario.setup.policy.rules[at];
                if let Some(simpler) = without::<Rule>(rule.json(), &format!("/{key}")) {
                    *rule = simpler;
                }
            });
        }
        self.attempt(|scenario| {
            scenario.setup.policy.rules[at].descriptors = vec![Entry::of("user")];
        });
    }

    fn simplify_setup(&mut self) {
        let pointers = [
            "/rolls_back",
            "/site/stock",
            "/site/limit_conn",
            "/site/admin_inherits",
            "/site/target",
            "/site/first",
            "/site/server",
            "/policy/flag_is_boolean",
            "/policy/omits_columns",
            "/policy/layout",
            "/policy/nests_queues",
            "/policy/source",
            "/policy/blocked",
            "/policy/omits_ipv6_prefix",
            "/policy/lowers_projects",
            "/policy/is_terse",
        ];
        for pointer in pointers {
            self.attempt(|scenario| {
                if let Some(simpler) = without::<Setup>(compact(&scenario.setup), pointer) {
                    scenario.setup = simpler;
                }
            });
        }
    }

    pub(super) fn shrink(&mut self) {
        self.scenario.steps.truncate(self.finding.steps_taken);
        self.thin(|scenario| &mut scenario.setup.members);
        self.thin(|scenario| &mut scenario.setup.policy.rules);
        self.thin(|scenario| &mut scenario.steps);

        for at in 0..self.scenario.setup.policy.rules.len() {
            self.simplify_rule(at);
        }
        self.simplify_setup();
    }
}
