//! Samples decisions for the latency histogram and the admin API's `keys`.

use std::time::Instant;

use gabion::driver::monotonic_ns;
use gabion::pipeline::{Rules as _, Summary};
use gabion::sampling::{is_due, KeySample, Samples};
use gabion::stats::Said;

use super::{Evaluator, Host};
use crate::key_text;

impl<H: Host> Evaluator<'_, H> {
    /// The time at which this decision starts, if it is sampled.
    #[inline(always)]
    pub(super) fn start_sample(&self) -> Option<Instant> {
        is_due(self.samples?.every).then(Instant::now)
    }

    /// Records a sampled decision, and every key that is over its limit.
    #[inline(always)]
    pub(super) fn finish_sample(&self, start: Option<Instant>, summary: &Summary<'_>) {
        let Some(samples) = self.samples else { return };
        if start.is_some() || summary.denied || summary.would_deny.is_some() {
            self.sample(samples, start, *summary);
        }
    }

    #[cold]
    fn sample(&self, samples: &Samples, start: Option<Instant>, summary: Summary<'_>) {
        start.inspect(|start| samples.latency.record(start.elapsed()));
        let Some(keys) = &samples.keys else { return };
        for finding in summary.findings() {
            let (check, over) = (finding.check, finding.said() != Said::Allowed);
            let sample = KeySample {
                identity: &self.bound(check.rule).identity,
                key: check.key,
                generation: self.generation(check.rule),
                hits: check.hits,
                limit: finding.charge.verdict.reading.limit,
                over,
                weight: if over { 1 } else { samples.every },
            };
            if over || start.is_some() {
                keys.record(&sample, monotonic_ns(), || {
                    let rule = check.rule;
                    self.with_key(rule, |key| key_text::encode(self.catalog, rule.into(), key))
                        .unwrap_or_default()
                });
            }
        }
    }
}
