//! Reads what a request costs, from the settings of a filter or a route. A value that is missing or
//! not a number does not fail the request: the caller uses a default.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use gabion_driver::monotonic_now;
use gabion_observe::masking::masked_message;
use gabion_rule::cost;
use gabion_rule::policy::yaml::Node;
use gabion_rule::policy::{MapReader, Problems};
use gabion_rule::{Rule, amounts};
use gabion_support::throttle::Throttle;

use crate::ffi::HostStream;
use crate::source::{Purpose, Source};

/// The sources in the keys `hits`, `estimate` and `cost`.
#[derive(Default)]
pub(crate) struct Prices {
    pub(crate) hits: Option<Source>,
    pub(crate) estimate: Option<Source>,
    pub(crate) cost: Option<Arc<Source>>,
}

/// The prices of single rules, by their names.
pub(crate) struct Costs(BTreeMap<String, Prices>);

impl Prices {
    pub(crate) fn read(map: &mut MapReader<'_, '_>, problems: &Problems) -> Self {
        Prices {
            hits: read_source(map, "hits", Purpose::Hits, problems),
            estimate: read_source(map, "estimate", Purpose::Hits, problems),
            cost: read_source(map, "cost", Purpose::FinalCost, problems).map(Arc::new),
        }
    }

    /// The key and the source of the amount that must fit in a rule's limit when a request arrives.
    /// That is `estimate` if it is set and the rule has `reserve: true`, and otherwise `hits`.
    fn on_arrival(&self, reserves: bool) -> Option<(&'static str, &Source)> {
        match &self.estimate {
            Some(estimate) if reserves => Some(("estimate", estimate)),
            _ => Some(("hits", self.hits.as_ref()?)),
        }
    }
}

fn read_source(
    map: &mut MapReader<'_, '_>,
    key: &'static str,
    purpose: Purpose,
    problems: &Problems,
) -> Option<Source> {
    let path = map.path_of(key);
    Source::parse(map.node(key)?, &path, purpose, problems)
}

impl Costs {
    /// Reads the key `costs`; `None` if it is absent or not a map.
    pub(crate) fn read(map: &mut MapReader<'_, '_>, problems: &Problems) -> Option<Self> {
        // This reports a value that is not a map. The entries are then read from the node itself.
        map.map("costs")?;
        let mut costs = BTreeMap::new();
        for entry in map.node("costs").and_then(Node::as_map)? {
            let path = format!("costs.{}", entry.key);
            if let Some(mut rule_map) = MapReader::new(&entry.value, &path, problems) {
                costs.insert(entry.key.clone(), Prices::read(&mut rule_map, problems));
                rule_map.finish();
            }
        }
        Some(Costs(costs))
    }

    /// A rule's hits, or its estimate if it `reserves`.
    pub(crate) fn on_arrival(
        &self,
        rule: &str,
        reserves: bool,
        host: &HostStream<'_>,
    ) -> Option<u64> {
        let (key, source) = self.0.get(rule)?.on_arrival(reserves)?;
        number(source, host, key)
    }

    /// Where a rule's real cost is found.
    pub(crate) fn cost(&self, rule: &str) -> Option<&Source> {
        self.0.get(rule)?.cost.as_deref()
    }

    /// Reports the entries that no rule can use. Each rule comes with whether it reserves.
    pub(crate) fn check(&self, rules: &[(&Rule, bool)], map: &MapReader<'_, '_>) {
        let names = Vec::from_iter(rules.iter().map(|(rule, _)| &*rule.name));
        for (name, prices) in &self.0 {
            // Rules of different domains can share a name, and one that can use the entry is
            // enough.
            let named: Vec<_> = rules
                .iter()
                .filter(|(rule, _)| rule.name == *name)
                .collect();
            let needs_reserve = prices.estimate.is_some() || prices.cost.is_some();
            if named.is_empty() {
                map.problem("costs", gabion::config::not_one_of(name, &names));
            } else if named.iter().all(|(rule, _)| rule.is_concurrency()) {
                let why = "a request takes one of its slots, whatever it costs; remove it here";
                map.problem("costs", format!("rule {name} has concurrency: {why}"));
            } else if needs_reserve && named.iter().all(|(_, reserves)| !reserves) {
                let why = "add reserve: true to it, or write hits";
                map.problem(
                    "costs",
                    format!("rule {name} has an estimate or a cost; {why}"),
                );
            }
        }
    }
}

/// A warning if a request's constant cost exceeds every limit of a rule, so that it can never fit.
/// The rule's entry in `costs` overrides the general `prices`.
pub(crate) fn warning(
    rule: &Rule,
    reserves: bool,
    costs: Option<&Costs>,
    prices: &Prices,
) -> Option<String> {
    let of_rule = costs.and_then(|costs| costs.0.get(&rule.name)?.on_arrival(reserves));
    match of_rule.or(prices.on_arrival(reserves))? {
        (key, Source::Value(text)) => amounts::warning(rule, key, text.parse().ok()?),
        _ => None,
    }
}

/// Parses a cost. A plain integer is tried first. `cost::parse` also rounds up a fraction, and sums
/// a list.
pub(crate) fn parse(text: &[u8]) -> Option<u64> {
    let plain = std::str::from_utf8(text.trim_ascii()).ok()?.parse().ok();
    plain.or_else(|| cost::parse(text))
}

/// Reads the setting called `key`, and warns if that gives no number.
#[inline(never)]
pub(crate) fn number(source: &Source, host: &HostStream<'_>, key: &str) -> Option<u64> {
    static THROTTLE: Throttle = Throttle::new();
    let text = source.read(host).unwrap_or(Cow::Borrowed(b""));
    let number = parse(&text);
    if number.is_none() && THROTTLE.pass(monotonic_now()) {
        // Masked before it is cut, since the start of a credential may not look like one.
        let masked = masked_message(&String::from_utf8_lossy(&text));
        let value = &*String::from_iter(masked.chars().take(64));
        let text = "a cost is missing or not a number, so the estimate or 1 was used";
        tracing::warn!(event = "cost_invalid", key, value, "{text}");
    }
    number
}
