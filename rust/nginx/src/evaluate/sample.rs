//! Samples decisions for the latency histogram and the admin API's `keys`, and records denials.

use std::time::Instant;

use gabion::denied::Denial;
use gabion::driver::monotonic_ns;
use gabion::internal::masking;
use gabion::pipeline::bans::BanState;
use gabion::pipeline::{Finding, Rules as _, Summary};
use gabion::rule::RuleIdx;
use gabion::sampling::text::Text;
use gabion::sampling::{is_due, KeySample};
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
        if start.is_some() || summary.denied || summary.would_deny.is_some() {
            self.sample(start, *summary);
        }
    }

    #[cold]
    fn sample(&self, start: Option<Instant>, summary: Summary<'_>) {
        if let Some((samples, start)) = self.samples.zip(start) {
            samples.latency.record(start.elapsed());
        }
        for finding in summary.findings() {
            let (check, over) = (finding.check, finding.said() != Said::Allowed);
            over.then(|| self.record_denial(finding));
            let samples = self.samples.filter(|_| over || start.is_some());
            if let Some((keys, every)) = samples.and_then(|s| Some((s.keys.as_ref()?, s.every))) {
                let sample = KeySample {
                    identity: &self.bound(check.rule).identity,
                    key: check.key,
                    generation: self.generation(check.rule),
                    hits: check.hits,
                    limit: finding.charge.verdict.reading.limit,
                    over,
                    weight: if over { 1 } else { every },
                };
                let text = || self.key_text(check.rule).unwrap_or_default();
                keys.record(&sample, monotonic_ns(), text);
            }
        }
    }

    /// A key's text is kept only if something shows it, or a secret protects it on the wire.
    pub(super) fn record_denial(&self, finding: Finding<'_>) -> Option<()> {
        let (check, settings) = (finding.check, self.settings);
        let zone = self.zone(check.zone)?;
        let keys = zone.table.denied_keys()?;
        let has_text =
            settings.serves_admin || settings.key_secret.is_some() || check.ban != BanState::Off;
        let denial = Denial {
            finding,
            override_name: None,
            is_shared: self.host.is_shared(check.rule),
            now_ns: self.zone_time_ns(zone),
        };
        masking::record_denial(&denial, keys, self, &settings.formatter, &|| {
            has_text.then(|| self.key_text(check.rule))?
        });
        Some(())
    }

    fn key_text(&self, rule: RuleIdx) -> Option<Text> {
        let peer = std::str::from_utf8(self.host.peer()).ok();
        let peer = peer.and_then(|text| text.parse().ok());
        self.with_key(rule, |key| {
            key_text::encode_for(
                self.catalog,
                rule.into(),
                key,
                peer,
                &self.settings.formatter,
            )
        })
    }
}
