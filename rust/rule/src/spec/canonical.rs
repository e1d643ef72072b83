//! Converts a validated rule back into its settings.

use super::{DescriptorSpec, RuleSpec, TiersSpec};
use crate::duration::DurationText;
use crate::rule::{Rule, ValuePattern};

impl Rule {
    /// The tiers as they are written, without `limit_from`.
    pub(crate) fn listed_tiers(&self) -> Option<TiersSpec> {
        let mut spec = self.tiers_spec()?;
        spec.rates.retain(|(value, _)| !value.is_empty());
        if spec.rates.is_empty() {
            return None;
        }
        Some(spec)
    }

    fn tiers_spec(&self) -> Option<TiersSpec> {
        Some(TiersSpec::written(
            self.tiers.as_ref()?,
            self.is_concurrency(),
        ))
    }

    /// The settings that build this rule again, in canonical form.
    pub fn to_spec(&self) -> RuleSpec {
        RuleSpec {
            name: self.name.clone(),
            domain: Some(self.domain.clone()),
            limiter: Some(self.limiter.clone()),
            descriptors: self
                .descriptors
                .iter()
                .map(|d| DescriptorSpec {
                    key: d.key.clone(),
                    value: match &d.value {
                        ValuePattern::Any => None,
                        value => Some(value.text()),
                    },
                    shared: d.shared,
                    fallback: d.fallback.clone(),
                })
                .collect(),
            matching: Some(self.matching.word().to_owned()),
            replaces: self.replaces.clone(),
            rate: Some(self.rate_text()),
            window: self
                .algorithm
                .window_ns()
                .map(|ns| DurationText(ns).to_string()),
            bucket: self
                .algorithm
                .bucket_ns()
                .map(|ns| DurationText(ns).to_string()),
            sliding: self.algorithm.sliding().map(|s| s.word().to_owned()),
            burst: self.algorithm.burst().map(|burst| burst.to_string()),
            cardinality: self.cardinality.map(|c| c.to_string()),
            mode: Some(self.mode_word().to_owned()),
            metric_values: self.metric_values.clone(),
            pace: Some(self.pace.word().to_owned()),
            members: self.pace.members().map(|members| members.to_string()),
            error_budget: Some(format!("{}ppm", self.error_budget_ppm)),
            switch: self.switch.clone(),
            only_if: self.only_if.clone(),
            except_if: self.except_if.clone(),
            tiers: self.tiers_spec(),
            last: self.last,
            charge: self.charge.clone(),
            denial: self.denial.clone(),
            log: self.log.clone(),
            place: self.place.clone(),
        }
    }
}
