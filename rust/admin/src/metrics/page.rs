//! Writes metric families with prometheus-client.
//!
//! Gabion keeps its own counters, and reads them at each scrape. So it registers no long-lived
//! metrics with that library, and uses only its encoders for the two text formats.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, NoLabelSet,
    prometheus_text, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Format;

const NO_LABELS: [(&str, &str); 0] = [];

/// A page of metrics being written. Counter names are given without `_total`.
pub struct Page<'p, 'e> {
    pub(super) encoder: &'p mut DescriptorEncoder<'e>,
}

#[allow(clippy::missing_errors_doc)] // every error is the underlying writer's
impl Page<'_, '_> {
    /// Writes a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, count: u64) -> fmt::Result {
        self.counters(name, help, [(NO_LABELS, count)])
    }

    /// Writes a gauge without labels.
    pub fn gauge<V: EncodeGaugeValue>(&mut self, name: &str, help: &str, value: V) -> fmt::Result {
        self.gauges(name, help, [(NO_LABELS, value)])
    }

    /// Writes a family of counters, each with its labels.
    pub fn counters<L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (L, u64)>,
    ) -> fmt::Result {
        self.counters_of(name, help, all)
    }

    /// As [`Page::counters`], for any type of number.
    pub(crate) fn counters_of<L: EncodeLabelSet, V: EncodeCounterValue>(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        let mut family = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, count) in all {
            let mut series = family.encode_family(&labels)?;
            series.encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    /// Writes `process_cpu_seconds_total`.
    pub fn cpu_seconds(&mut self, seconds: f64) -> fmt::Result {
        let help = "User and system time of the process";
        self.encoder
            .encode_descriptor("process_cpu_seconds", help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, _, f64>(&seconds, None)
    }

    /// Writes a family of gauges, each with its labels.
    pub fn gauges<L: EncodeLabelSet, V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        let mut family = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in all {
            family.encode_family(&labels)?.encode_gauge(&value)?;
        }
        Ok(())
    }

    /// Writes a histogram from upper bounds and non-cumulative counts. The last bound is infinite.
    pub fn histogram(
        &mut self,
        name: &str,
        help: &str,
        sum: f64,
        buckets: &[(f64, u64)],
    ) -> fmt::Result {
        let count = buckets.iter().map(|(_, count)| count).sum();
        self.encoder
            .encode_descriptor(name, help, None, MetricType::Histogram)?
            .encode_histogram::<NoLabelSet>(sum, count, buckets, None)
    }
}

/// Renders one scrape. The library encodes only registries, so a temporary one holds `metrics`.
pub(super) fn encode(metrics: impl Collector, format: Format, out: &mut String) -> fmt::Result {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(metrics));
    match format {
        Format::Prometheus => prometheus_text::encode(out, &registry),
        Format::OpenMetrics => text::encode(out, &registry),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_type_matches_prometheus_client() {
        let expected = prometheus_text::CONTENT_TYPE;
        assert_eq!(Format::Prometheus.content_type(), expected);
    }
}
