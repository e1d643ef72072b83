//! The Prometheus page of envoyproxy/ratelimit, built at each scrape from the dotted statistics.
//! Statistics that map to the same series are added up.
//!
//! It uses the classic text format: OpenMetrics would add `_total` to the names of its counters.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use super::env::{Env, error, resolve};
use super::mapper::{self, Labels, Mapping};
use super::stats::{RESPONSE_TIME, Stats, Totals};

/// Prometheus's default histogram buckets.
const BUCKETS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

#[derive(Debug)]
pub(super) struct Prometheus {
    pub(super) address: SocketAddr,
    pub(super) path: String,
    mappings: Vec<Mapping>,
}

#[allow(clippy::cast_precision_loss)] // Prometheus samples are floats
impl Prometheus {
    pub(super) fn read(env: &mut Env) -> Result<Option<Self>, String> {
        const MAPPER: &str = "PROMETHEUS_MAPPER_YAML";
        if !env.flag("USE_PROMETHEUS")? {
            return Ok(None);
        }
        let address = env.parse("PROMETHEUS_ADDR", "an address such as :9090", |text| {
            let (host, port) = text.rsplit_once(':')?;
            resolve(host, port.parse().ok()?)
        })?;
        let path = env.parse("PROMETHEUS_PATH", "a path such as /metrics", |path| {
            path.starts_with('/').then(|| path.to_owned())
        })?;
        let mappings = match env.get(MAPPER) {
            Some(file) => {
                let bytes =
                    std::fs::read(&file).map_err(|why| error(MAPPER, format!("{file}: {why}")))?;
                mapper::read(&file, &gabion_support::files::decode(&bytes))
                    .map_err(|errors| error(MAPPER, crate::config::lines(&errors)))?
            }
            None if env.flag("PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS")? => mapper::defaults(1.0),
            // Response times are recorded in milliseconds, and shown in seconds by default.
            None => mapper::defaults(0.001),
        };
        Ok(Some(Self {
            address: address.unwrap_or(([0, 0, 0, 0], 9090).into()),
            path: path.unwrap_or_else(|| "/metrics".to_owned()),
            mappings,
        }))
    }

    /// Renders all counters in `totals`, and then the histogram of response times.
    pub(super) fn page(&self, stats: &Stats, totals: Totals) -> String {
        let mut families = BTreeMap::<String, BTreeMap<String, f64>>::new();
        for (name, count) in totals {
            let (name, labels, mapping) = mapper::map(&self.mappings, &name, true);
            if !mapping.is_some_and(|mapping| mapping.drop) {
                let family = families.entry(identifier(&name)).or_default();
                *family.entry(braces(&labels)).or_default() +=
                    count as f64 * mapping.map_or(1.0, |mapping| mapping.scale);
            }
        }
        let mut page = String::new();
        for (name, samples) in families {
            let _ = writeln!(page, "# TYPE {name} counter");
            for (labels, value) in samples {
                let _ = writeln!(page, "{name}{labels} {value}");
            }
        }
        self.histogram(&stats.response_times(), &mut page);
        page
    }

    /// Appends the histogram of response times, from the number of calls for each millisecond.
    fn histogram(&self, times: &BTreeMap<u32, u64>, page: &mut String) {
        let (name, mut labels, mapping) = mapper::map(&self.mappings, RESPONSE_TIME, false);
        if mapping.is_some_and(|mapping| mapping.drop) {
            return;
        }
        let name = identifier(&name);
        let plain = braces(&labels);
        let scale = mapping.map_or(1.0, |mapping| mapping.scale);
        let samples = times
            .iter()
            .map(|(ms, count)| (f64::from(*ms) * scale, *count));
        let buckets = mapping
            .map(|mapping| &*mapping.buckets)
            .filter(|bounds| !bounds.is_empty());
        let _ = writeln!(page, "# TYPE {name} histogram");
        for bound in buckets.unwrap_or(BUCKETS).iter().chain(&[f64::INFINITY]) {
            labels.insert("le".to_owned(), bound.to_string().replace("inf", "+Inf"));
            let count: u64 = samples
                .clone()
                .filter(|(time, _)| time <= bound)
                .map(|(_, n)| n)
                .sum();
            let _ = writeln!(page, "{name}_bucket{} {count}", braces(&labels));
        }
        let sum = samples.fold(0.0, |sum, (time, count)| sum + time * count as f64);
        let count: u64 = times.values().sum();
        let _ = writeln!(page, "{name}_sum{plain} {sum}\n{name}_count{plain} {count}");
    }
}

/// A valid Prometheus name for any text.
fn identifier(name: &str) -> String {
    let needs_prefix = name.chars().next().is_none_or(|c| c.is_ascii_digit());
    let prefix = if needs_prefix { "_" } else { "" };
    prefix.to_owned() + &name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

/// Labels as `{name="value"}`, without those that are empty.
fn braces(labels: &Labels) -> String {
    let mut pairs = Vec::new();
    for (name, value) in labels.iter().filter(|(_, value)| !value.is_empty()) {
        let value = value
            .replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('\n', r"\n");
        pairs.push(format!("{}=\"{value}\"", identifier(name)));
    }
    if pairs.is_empty() {
        return String::new();
    }
    format!("{{{}}}", pairs.join(","))
}
