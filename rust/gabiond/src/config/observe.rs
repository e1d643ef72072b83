//! Reads the sections `log`, `observe` and `traces`, which say what gabiond reveals about its
//! decisions.
//!
//! `log` has the line format and the rate of denial lines. `observe` has the sampling rate, the
//! bounds on metric series, and the `Disclosure`: whether the values of keys are shown, masked if
//! they look like credentials, or hashed. `traces` names an OpenTelemetry collector. An invalid
//! value is reported to the `MapReader`, and reading continues, so that all errors appear at once.

use gabion_observe::masking::Disclosure;
use gabion_rule::policy::MapReader;

use super::{Log, LogFormat, Observe, Traces};
use crate::limits;

pub(super) fn read(map: &mut MapReader<'_, '_>) -> (Log, Observe, Option<Traces>) {
    let mut observe = observe(map);
    let log = log(map, &mut observe);
    (log, observe, traces(map))
}

/// Reads the section `log`. `log.denials` is stored in `observe`.
fn log(map: &mut MapReader<'_, '_>, observe: &mut Observe) -> Log {
    let mut log = Log::default();
    let Some(mut map) = map.map("log") else {
        return log;
    };
    let format = map.word("format", &LogFormat::WORDS);
    log.format = format.and_then(LogFormat::of).unwrap_or_default();
    if let Some(lines) = map.u64_in("denials", 0..=u64::from(limits::DENIALS_MAX)) {
        observe.denials_per_second = u16::try_from(lines).unwrap_or(limits::DENIALS_MAX);
    }
    map.finish();
    log
}

/// The section `observe`.
fn observe(map: &mut MapReader<'_, '_>) -> Observe {
    let mut observe = Observe::default();
    let Some(mut map) = map.map("observe") else {
        return observe;
    };
    observe.keys = map.bool("keys").unwrap_or(observe.keys);
    if let Some(every) = map.u64_in("sample", 1..=u64::from(limits::SAMPLE_MAX)) {
        observe.sample = u32::try_from(every).unwrap_or(limits::SAMPLE_MAX);
    }
    let word = map.word("values", &Disclosure::WORDS);
    observe.values = word.and_then(Disclosure::from_word).unwrap_or_default();
    if let Some(rules) = map.u64_in("rule_series", 0..=limits::RULE_SERIES_MAX as u64) {
        observe.rule_series = usize::try_from(rules).unwrap_or(limits::RULE_SERIES_MAX);
    }
    if let Some(values) = map.u64_in("value_series", 0..=limits::VALUE_SERIES_MAX as u64) {
        observe.value_series = usize::try_from(values).unwrap_or(limits::VALUE_SERIES_MAX);
    }
    map.finish();
    observe
}

/// The section `traces`; `None` when it names no endpoint.
fn traces(map: &mut MapReader<'_, '_>) -> Option<Traces> {
    let mut map = map.map("traces")?;
    let every = map.u64_in("sample_every", 1..=u64::from(u32::MAX));
    let endpoint = map.text("endpoint").map(str::to_owned);
    match &endpoint {
        Some(url) if is_plain_http(url) => {}
        Some(_) => map.problem(
            "endpoint",
            "an OTLP collector that speaks gRPC is expected; write http://HOST:PORT, or for TLS \
             set OTEL_EXPORTER_OTLP_ENDPOINT instead",
        ),
        None if every.is_some() => map.problem("sample_every", "it requires endpoint"),
        None => {}
    }
    map.finish();
    Some(Traces {
        endpoint: endpoint?,
        sample_every: every
            .and_then(|every| u32::try_from(every).ok())
            .unwrap_or(limits::TRACE_SAMPLE_DEFAULT),
    })
}

/// Whether a URL is `http://HOST:PORT`, without credentials or a path.
fn is_plain_http(url: &str) -> bool {
    let authority = url.strip_prefix("http://").unwrap_or_default();
    let (host, port) = authority.rsplit_once(':').unwrap_or_default();
    let port = port.trim_end_matches('/').parse::<u16>();
    !host.is_empty() && !host.contains(['/', '@', ' ']) && port.is_ok_and(|port| port > 0)
}
