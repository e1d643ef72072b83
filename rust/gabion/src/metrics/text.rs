//! Writes the same text as prometheus-client, for builds without that feature.

use std::fmt::{self, Display, Write};

use super::value::{float, go_float, GaugeValue, Labels};
use super::Format::{self, OpenMetrics, Prometheus};
use super::{CPU_SECONDS, NO_LABELS};

/// A page of metrics being written. Counter names are given without `_total`.
pub struct Page<'p, 'e> {
    out: &'p mut (dyn Write + 'e),
    format: Format,
}

#[allow(clippy::missing_errors_doc)] // every error is the underlying writer's
impl Page<'_, '_> {
    /// Writes a family of counters, each with its labels.
    pub fn counters<L: Labels>(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (L, u64)>,
    ) -> fmt::Result {
        self.header(name, help, "counter")?;
        let sample = |(labels, count)| self.sample(name, "_total", labels, count);
        all.into_iter().try_for_each(sample)
    }

    /// Writes `process_cpu_seconds_total`, the only fractional counter.
    pub fn cpu_seconds(&mut self, seconds: f64) -> fmt::Result {
        let (name, help) = CPU_SECONDS;
        self.header(name, help, "counter")?;
        self.sample(name, "_total", NO_LABELS, float(seconds, self.format))
    }

    /// Writes a family of gauges, each with its labels.
    pub fn gauges<L: Labels, V: GaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        self.header(name, help, "gauge")?;
        let sample = |(labels, v): (L, V)| self.sample(name, "", labels, v.text(self.format));
        all.into_iter().try_for_each(sample)
    }

    /// Writes a histogram from upper bounds and non-cumulative counts. The last bound is infinite.
    pub fn histogram(
        &mut self,
        name: &str,
        help: &str,
        sum: f64,
        buckets: &[(f64, u64)],
    ) -> fmt::Result {
        self.header(name, help, "histogram")?;
        let totals = |page: &mut Self| {
            let count: u64 = buckets.iter().map(|(_, count)| count).sum();
            page.sample(name, "_sum", NO_LABELS, float(sum, page.format))?;
            page.sample(name, "_count", NO_LABELS, count)
        };
        if self.format == OpenMetrics {
            totals(self)?;
        }
        let mut cumulative = 0;
        for &(bound, count) in buckets {
            cumulative += count;
            let le = match self.format {
                Prometheus => go_float(bound),
                OpenMetrics => float(bound, Prometheus),
            };
            self.sample(name, "_bucket", [("le", le)], cumulative)?;
        }
        if self.format == Prometheus {
            totals(self)?;
        }
        Ok(())
    }

    fn header(&mut self, name: &str, help: &str, kind: &str) -> fmt::Result {
        let (mut name, mut help) = (name.to_owned(), help.to_owned());
        if self.format == Prometheus {
            name += if kind == "counter" { "_total" } else { "" };
            help = help.replace('\\', r"\\").replace('\n', r"\n");
        }
        writeln!(self.out, "# HELP {name} {help}\n# TYPE {name} {kind}")
    }

    fn sample(&mut self, name: &str, end: &str, set: impl Labels, v: impl Display) -> fmt::Result {
        writeln!(self.out, "{name}{end}{} {v}", set.text())
    }
}

pub(super) fn encode(
    write: impl FnOnce(&mut Page<'_, '_>) -> fmt::Result,
    format: Format,
    out: &mut String,
) -> fmt::Result {
    write(&mut Page { out, format })?;
    out.write_str(if format == OpenMetrics { "# EOF\n" } else { "" })
}
