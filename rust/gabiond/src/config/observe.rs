//! The sections `log`, `observe` and `traces`, which say what gabiond reveals about its decisions.

use gabion::config::values::number;
use gabion_observe::masking::Disclosure;
use gabion_rule::policy::MapReader;
use gabion_rule::policy::values::parsed;
use serde::{Deserialize, Deserializer};

use crate::limits::{self, DENIALS_MAX, RULE_SERIES_MAX, SAMPLE_MAX, VALUE_SERIES_MAX};

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    #[value(help = None)]
    Text,
    /// One JSON object per line.
    #[value(help = None)]
    Json,
    /// `key=value` pairs.
    #[value(help = None)]
    Logfmt,
}

/// The section `log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct Log {
    /// The format of log lines.
    pub format: LogFormat,
    /// Becomes [`Observe::denials_per_second`].
    #[serde(deserialize_with = "number::<0, { DENIALS_MAX as u64 }, _, _>")]
    pub(super) denials: Option<u16>,
}

/// The section `traces`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Traces {
    /// The OTLP/gRPC collector, as `http://HOST:PORT`.
    pub endpoint: String,
    /// One in this many calls without a parent trace is sampled.
    pub sample_every: u32,
}

/// Sampling, denial logging and metric cardinality.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Observe {
    /// Whether keys are sampled for `/keys`.
    pub keys: bool,
    /// One in this many decisions is sampled.
    #[serde(deserialize_with = "number::<1, { SAMPLE_MAX as u64 }, _, _>")]
    pub sample: u32,
    /// Whether descriptor values are masked if they look like credentials, shown or hashed.
    pub values: Disclosure,
    /// The most denials logged per rule per second; 0 logs none. It is written as `log.denials`.
    #[serde(skip)]
    pub denials_per_second: u16,
    /// How many rules get their own metric series.
    #[serde(deserialize_with = "number::<0, { RULE_SERIES_MAX as u64 }, _, _>")]
    pub rule_series: usize,
    /// How many descriptor values get their own metric series.
    #[serde(deserialize_with = "number::<0, { VALUE_SERIES_MAX as u64 }, _, _>")]
    pub value_series: usize,
}

impl Default for Observe {
    fn default() -> Self {
        Self {
            keys: true,
            sample: limits::SAMPLE_DEFAULT,
            values: Disclosure::default(),
            denials_per_second: limits::DENIALS_DEFAULT,
            rule_series: limits::RULE_SERIES_DEFAULT,
            value_series: limits::VALUE_SERIES_DEFAULT,
        }
    }
}

/// The section `traces`, as it is written.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TracesConfig {
    #[serde(deserialize_with = "collector")]
    endpoint: Option<String>,
    #[serde(deserialize_with = "number::<1, { u32::MAX as u64 }, _, _>")]
    sample_every: Option<u32>,
}

impl TracesConfig {
    /// `None` if the section names no endpoint.
    pub(super) fn check(self, document: &MapReader<'_, '_>) -> Option<Traces> {
        if self.endpoint.is_none() && self.sample_every.is_some() {
            document.problem("traces.sample_every", "it requires endpoint");
        }
        Some(Traces {
            endpoint: self.endpoint?,
            sample_every: self.sample_every.unwrap_or(limits::TRACE_SAMPLE_DEFAULT),
        })
    }
}

fn collector<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    const ADVICE: &str = "an OTLP collector that speaks gRPC is expected; write http://HOST:PORT, \
                          or for TLS set OTEL_EXPORTER_OTLP_ENDPOINT instead";
    parsed(deserializer, |url| {
        if is_plain_http(url) {
            Ok(Some(url.to_owned()))
        } else {
            Err(ADVICE)
        }
    })
}

/// Whether a URL is `http://HOST:PORT`, without credentials or a path.
fn is_plain_http(url: &str) -> bool {
    let authority = url.strip_prefix("http://").unwrap_or_default();
    let (host, port) = authority.rsplit_once(':').unwrap_or_default();
    let port = port.trim_end_matches('/').parse::<u16>();
    !host.is_empty() && !host.contains(['/', '@', ' ']) && port.is_ok_and(|port| port > 0)
}
