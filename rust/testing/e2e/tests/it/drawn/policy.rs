//! A policy as data, with the few spellings that the generator writes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The domain of the rules with `match: request`.
pub(super) const EDGE: &str = "edge";
/// The domain of the rules that match a descriptor, and that nginx's locations name.
pub(super) const SITE: &str = "site";
/// The only trusted proxy, from which every request comes.
pub(super) const PROXY: &str = "127.0.0.1";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Rule {
    pub(super) name: String,
    pub(super) domain: String,
    pub(super) limiter: Option<String>,
    #[serde(rename = "match")]
    pub(super) matching: String,
    pub(super) descriptors: Vec<Entry>,
    /// Such as `5r/d`.
    pub(super) rate: Option<String>,
    /// `2d` or `calendar_month`.
    pub(super) window: Option<String>,
    /// `1d`.
    pub(super) bucket: Option<String>,
    pub(super) sliding: Option<String>,
    pub(super) burst: Option<u64>,
    pub(super) delay: Option<u64>,
    pub(super) concurrency: Option<u64>,
    pub(super) queue: Option<usize>,
    pub(super) queue_timeout: Option<String>,
    pub(super) queue_fair_by: Option<String>,
    pub(super) reserve: bool,
    pub(super) estimate: Option<Price>,
    pub(super) cost: Option<Price>,
    pub(super) expiry: Option<String>,
    pub(super) ban: Option<Term>,
    pub(super) ban_after: Option<u64>,
    pub(super) notify: Vec<String>,
    pub(super) cardinality: Option<u64>,
    pub(super) mode: Option<Mode>,
    pub(super) if_flag: Option<String>,
    pub(super) unless_flag: Option<String>,
    pub(super) pace: Option<String>,
    pub(super) last: bool,
    pub(super) error_budget: Option<String>,
    pub(super) overdraft: bool,
    pub(super) replaces: Vec<String>,
    pub(super) metric_values: Vec<String>,
    pub(super) only_if: Vec<Alternative>,
    pub(super) except_if: Vec<Alternative>,
    pub(super) tiers: Option<Tiers>,
    pub(super) limit_from: Option<String>,
    pub(super) charge: Option<Charge>,
    pub(super) log: Option<Value>,
    pub(super) raw_body: Option<String>,
    pub(super) raw_body_type: Option<String>,
    pub(super) raw_headers: Option<BTreeMap<String, String>>,
}

/// A number, or attributes with their weights. `size` follows from the user, `weight` from the
/// method, and `used` is what the backend reports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Price {
    Fixed(u64),
    Sum(BTreeMap<String, String>),
}

/// A pattern for each attribute. All must match.
pub(super) type Alternative = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: Option<String>,
    pub(super) shared: bool,
    pub(super) fallback: Option<String>,
    pub(super) known: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Tiers {
    pub(super) by: String,
    /// A number that takes the place of the rule's, or `unlimited`.
    pub(super) rates: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Charge {
    pub(super) after: String,
    pub(super) status: Vec<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Mode {
    Enforce,
    DryRun,
    Quota,
    Deny,
    Disabled,
    Unlimited,
}

/// The length of a ban or an exemption. Only [`Term::Hour`] can end during a run: overnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Term {
    #[serde(rename = "1h")]
    Hour,
    #[serde(rename = "30d")]
    Month,
}

impl Entry {
    pub(super) fn of(key: &str) -> Self {
        Entry {
            key: key.into(),
            ..Entry::default()
        }
    }
}

impl Rule {
    pub(super) fn limiter(&self) -> &str {
        self.limiter.as_ref().unwrap_or(&self.name)
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode.unwrap_or(Mode::Enforce)
    }

    pub(super) fn is_dry_run(&self) -> bool {
        matches!(self.mode(), Mode::DryRun | Mode::Quota)
    }

    pub(super) fn counts(&self) -> bool {
        self.mode() == Mode::Enforce || self.is_dry_run()
    }

    /// Whether its requests can wait.
    pub(super) fn has_queue(&self) -> bool {
        self.queue.is_some() && self.mode() == Mode::Enforce
    }

    /// Whether it is exact without saying so. spec: pace-11
    pub(super) fn is_exact_by_default(&self) -> bool {
        let is_small = match self.concurrency {
            Some(slots) => slots <= 10,
            // Only the rates with `delay` can be above 20 a minute, and their burst is 1,000.
            None if self.window.as_deref() == Some("2d") => 2 * self.number() <= 100,
            None => self.burst.unwrap_or(self.number()) <= 100,
        };
        self.pace.is_none() && self.mode() == Mode::Enforce && !self.has_own_limits() && is_small
    }

    pub(super) fn states_exact_pace(&self) -> bool {
        self.pace.as_deref() == Some("exact")
    }

    /// Whether its requests can wait for the statuses of parallel attempts, without a `queue`.
    pub(super) fn has_implied_queue(&self) -> bool {
        self.is_exact_by_default() && self.charge.is_some() && self.queue.is_none()
    }

    /// The places in its queue, whether that is stated or implied.
    pub(super) fn queue_size(&self) -> Option<usize> {
        self.queue.or(self.has_implied_queue().then_some(10_000))
    }

    pub(super) fn asks_owner(&self) -> bool {
        self.states_exact_pace() || self.is_exact_by_default() || self.queue.is_some()
    }

    /// Whether it charges by the response's status, and reserves nothing meanwhile.
    pub(super) fn is_charged_later(&self) -> bool {
        self.charge.is_some() && !self.reserve
    }

    pub(super) fn has_own_limits(&self) -> bool {
        self.tiers.is_some() || self.limit_from.is_some()
    }

    pub(super) fn is_per_user(&self) -> bool {
        self.descriptors == [Entry::of("user")]
    }

    /// The length of its window if it has no `window`.
    pub(super) fn period_days(&self) -> u64 {
        match self.rate.as_deref().and_then(|rate| rate.split_once('/')) {
            Some((_, "w")) => 7,
            Some((_, "10d")) => 10,
            _ => 1,
        }
    }

    /// The number in its `rate`, or its `concurrency`.
    pub(super) fn number(&self) -> u64 {
        match &self.rate {
            Some(rate) => rate.split_once('r').unwrap().0.parse().unwrap(),
            None => self.concurrency.unwrap(),
        }
    }

    /// The time between two requests under a rule with `delay`.
    pub(super) fn interval(&self) -> Option<Duration> {
        self.delay?;
        let period_ms = match self.rate.as_ref()?.ends_with("/m") {
            true => 60_000,
            false => 1_000,
        };
        Some(Duration::from_millis(period_ms / self.number()))
    }

    /// Changes [`Rule::number`]. A bucket's burst stays equal to it.
    pub(super) fn set_number(&mut self, number: u64) {
        match &mut self.rate {
            Some(rate) => *rate = format!("{number}r{}", rate.split_once('r').unwrap().1),
            None => self.concurrency = Some(number),
        }
        if self.burst.is_some() {
            self.burst = Some(number);
        }
    }

    /// The attributes that it reads.
    pub(super) fn attributes(&self) -> Vec<&str> {
        let mut names = Vec::from_iter(self.descriptors.iter().map(|entry| &*entry.key));
        for alternative in self.only_if.iter().chain(&self.except_if) {
            names.extend(alternative.keys().map(String::as_str));
        }
        names.extend(self.tiers.as_ref().map(|tiers| &*tiers.by));
        names.extend(self.limit_from.as_deref());
        names.extend(self.queue_fair_by.as_deref());
        names
    }

    /// As it stands in a policy file.
    pub(super) fn json(&self) -> Value {
        compact(self)
    }
}

/// Where the lookups `plan` and `quota` get their entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Source {
    #[default]
    Values,
    File,
    Url,
}

/// A row of the list of customers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Customer {
    pub(super) plan: String,
    pub(super) quota: u64,
}

/// How the list of customers is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Layout {
    /// Commas, and the keys first.
    #[default]
    Plain,
    /// As a spreadsheet saves it, with the keys in a column that `key_column` names.
    Export,
    /// Read through `entries`.
    JsonLines,
}

/// By user.
pub(super) type Customers = BTreeMap<String, Customer>;

/// The only flag.
pub(super) const FLAG: &str = "beta";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Policy {
    pub(super) rules: Vec<Rule>,
    pub(super) flag_is_on: bool,
    /// Whether the flag's default is a boolean, as Kubernetes rewrites `on` and `off`.
    pub(super) flag_is_boolean: bool,
    pub(super) source: Source,
    pub(super) layout: Layout,
    /// Whether the lookups leave it to their names to select a column.
    pub(super) omits_columns: bool,
    /// Whether the source's name has a typing mistake.
    pub(super) is_source_mistyped: bool,
    /// Whether a queue is spelled `queue: {size: N, timeout: T, fair_by: A}`.
    pub(super) nests_queues: bool,
    /// The addresses and networks of the lookup `blocked`.
    pub(super) blocked: Vec<String>,
    /// Whether `client` has `ipv4_prefix: 24`.
    pub(super) groups_ipv4: bool,
    /// Whether `client` lacks `ipv6_prefix: 64`, so that only keys cut its address.
    pub(super) omits_ipv6_prefix: bool,
    /// Whether `project` goes through `normalize`.
    pub(super) lowers_projects: bool,
    /// Whether rules have `by`, or no `match`, wherever that means the same.
    pub(super) is_terse: bool,
}

impl Policy {
    pub(super) fn rule(&self, name: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.name == name)
    }

    pub(super) fn rule_mut(&mut self, name: &str) -> Option<&mut Rule> {
        self.rules.iter_mut().find(|rule| rule.name == name)
    }

    pub(super) fn limiter(&self, name: &str) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.limiter() == name)
    }

    /// Whether every `replaces` names a limiter.
    pub(super) fn is_valid(&self) -> bool {
        let mut replaced = self.rules.iter().flat_map(|rule| &rule.replaces);
        replaced.all(|name| self.limiter(name).is_some())
    }
}

/// JSON without the fields that are null, false or empty lists.
pub(super) fn compact(value: &impl Serialize) -> Value {
    let mut value = serde_json::to_value(value).unwrap();
    prune(&mut value);
    value
}

fn prune(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(prune),
        Value::Object(fields) => {
            fields.retain(|_, field| match field {
                Value::Null | Value::Bool(false) => false,
                Value::Array(items) => !items.is_empty(),
                _ => true,
            });
            fields.values_mut().for_each(prune);
        }
        _ => {}
    }
}
