//! Prometheus metrics, collected on each scrape. The number of series is bounded.
//!
//! `Scrape::of` reads a limiter's state, and keeps it in closures called *sections*. Rendering runs
//! each section on a `Page`, which writes metric families in the requested format. An adapter
//! appends its own section with `Scrape::with`. Rules and peers beyond a maximum get no series of
//! their own, and names in labels are cut to a fixed length.

mod events;
mod gossip;
mod label;
mod lookups;
mod page;
mod queues;
mod rules;
mod values;

use std::fmt;

use gabion_observe::sampling::{BOUNDS_NS, Samples};
use gabion_pipeline::stats::Cause;
use gabion_table::TableStats;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use crate::exact::ExactReport;
use crate::instance::{Instance, Limit, State, Summary};
pub use label::label;
pub use page::Page;

/// The label value of the series shared by all rules that lack their own.
pub const OTHERS: &str = "(others)";

/// An exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The Prometheus text format 0.0.4.
    Prometheus,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

impl Format {
    /// The format that an `Accept` header asks for.
    pub(crate) fn accepted_by(header: &str) -> Self {
        if header.contains("application/openmetrics-text") {
            Format::OpenMetrics
        } else {
            Format::Prometheus
        }
    }

    /// Its media type.
    pub fn content_type(self) -> &'static str {
        match self {
            Format::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Writes some metric families from values that were read earlier.
type Section = Box<dyn Fn(&mut Page<'_, '_>) -> fmt::Result + Send + Sync>;

/// A snapshot of the metrics, ready to render.
pub struct Scrape(Vec<Section>);

impl Scrape {
    /// Reads a limiter, giving up to `rules_max` rules and `peers_max` peers their own series.
    /// Scans table rows, which can take some milliseconds.
    pub fn of(instance: &dyn Instance, rules_max: usize, peers_max: usize) -> Self {
        if let Some(events) = instance.events() {
            // The thread that fills the console's chart sleeps while the member is idle, and
            // requests do not wake it. This does, if the counters have grown again.
            events.history().timeline.tick();
        }
        let summary = instance.summary();
        let rows = summary.tables.iter().map(|(_, stats)| stats.rows).sum();
        let slots = instance.slots();
        let status = summary.gossip.clone();
        let exact = ExactReport::of(instance);
        let series = rules::gather(
            instance,
            slots.as_ref(),
            &status,
            exact.as_ref(),
            rules_max,
            rows,
        );
        // All rules share one table of denied and banned keys, so any rule leads to it.
        let keys = Limit::all(instance).find_map(|limit| limit.denied_keys());
        let dropped = keys.map_or(0, |keys| keys.bans_dropped());
        let count = instance.rules().rules().len();

        let lookups = gabion_lists::statuses(instance.rules(), &status);
        let by_value = values::gather(instance, rules_max);
        let totals = instance.events().map(events::Totals::of);
        let totals = totals.unwrap_or_default();
        Self(vec![samples(instance.samples())]).with(move |page| {
            lifecycle(&summary, page)?;
            requests(&summary, rules_max, page)?;
            rules::write(&series, count, page)?;
            values::write(&by_value, page)?;
            if let Some(slots) = &slots {
                rules::write_slots(&series, slots, page)?;
            }
            rules::write_settlements(&series, page)?;
            queues::write(&rules::queues(&series), page)?;
            rules::write_bans(&series, dropped, page)?;
            rules::write_exact(&series, exact.as_ref(), page)?;
            lookups::write(&lookups, page)?;
            totals.write(page)?;
            tables(&summary.tables, page)?;
            state_file(&summary, page)?;
            gossip::write(&status, peers_max, page)?;
            gossip::events(&status, page)
        })
    }

    /// Adds an adapter's own families.
    pub fn with(
        mut self,
        write: impl Fn(&mut Page<'_, '_>) -> fmt::Result + Send + Sync + 'static,
    ) -> Self {
        self.0.push(Box::new(write));
        self
    }

    /// Renders the metrics as text.
    pub fn render(self, format: Format) -> String {
        let mut out = String::with_capacity(64 << 10);
        // Writing into a string cannot fail.
        let _ = page::encode(self, format, &mut out);
        out
    }
}

impl fmt::Debug for Scrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scrape")
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        let mut page = Page { encoder };
        self.0.iter().try_for_each(|section| section(&mut page))
    }
}

fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

fn lifecycle(summary: &Summary, page: &mut Page<'_, '_>) -> fmt::Result {
    let profile = if cfg!(debug_assertions) {
        "debug"
    } else {
        "release"
    };
    let build = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("profile", profile),
        ("arch", std::env::consts::ARCH),
    ];
    page.gauges(
        "gabion_build_info",
        "Always 1; the labels identify the build",
        [(build, 1u64)],
    )?;
    let state = summary.state;
    let states = [State::Starting, State::Ready, State::Draining]
        .map(|each| ([("state", each.word())], u64::from(each == state)));
    page.gauges(
        "gabion_state",
        "1 for the member's current state, otherwise 0",
        states,
    )?;
    let reloads = &summary.reloads;
    page.counters(
        "gabion_config_reloads",
        "Reloads of the configuration",
        [
            ([("result", "done")], reloads.done),
            ([("result", "refused")], reloads.refused),
        ],
    )?;
    page.gauge(
        "gabion_config_last_reload_successful",
        "1 if the last configuration reload succeeded",
        u64::from(reloads.last_refusal.is_none()),
    )
}

/// Writes the state file's metrics. A name that ends in `_total` is a counter, and loses that
/// suffix here because the encoder adds it. A metric with several series has the label `cause`.
fn state_file(summary: &Summary, page: &mut Page<'_, '_>) -> fmt::Result {
    for metric in summary.state_file.metrics() {
        match (metric.name.strip_suffix("_total"), &metric.series[..]) {
            (None, [(None, value)]) => page.gauge(metric.name, metric.help, *value)?,
            (Some(name), [(None, value)]) => page.counter(name, metric.help, *value)?,
            (name, series) => {
                let series = series
                    .iter()
                    .filter_map(|&(cause, n)| Some(([("cause", cause?)], n)));
                page.counters(name.unwrap_or(metric.name), metric.help, series)?;
            }
        }
    }
    Ok(())
}

/// Writes the totals of decisions, and the first `flags_max` flags. A *flag* is a switch that an
/// operator can turn on for a percentage of keys.
fn requests(summary: &Summary, flags_max: usize, page: &mut Page<'_, '_>) -> fmt::Result {
    let tally = &summary.tally;
    let decisions = [("allowed", &tally.allowed), ("denied", &tally.denied)];
    let decisions = decisions.map(|(name, count)| ([("decision", name)], count.get()));
    page.counters(
        "gabion_requests",
        "Requests that the member decided",
        decisions,
    )?;
    page.counters(
        "gabion_fail_open",
        "Requests admitted uncounted, or answered without a decision, by cause",
        Cause::ALL.map(|cause| ([("cause", cause.name())], tally.of_cause(cause))),
    )?;
    page.counter(
        "gabion_untrusted_forwarded_requests",
        "Requests whose forwarded address was ignored because the proxy is not trusted",
        tally.of_cause(Cause::UntrustedForwarded),
    )?;
    let flags = summary.flags.iter().take(flags_max);
    let flags =
        Vec::from_iter(flags.map(|flag| (label(&flag.name), u32::from(flag.share().get()))));
    let percent = flags.iter().map(|(name, n)| ([("flag", &**name)], *n));
    let ratio = percent.clone().map(|(l, n)| (l, f64::from(n) / 100.0));
    page.gauges(
        "gabion_flag_ratio",
        "Fraction of keys for which the flag is on",
        ratio,
    )?;
    page.gauges(
        "gabion_flag_percent",
        "Percentage of keys for which the flag is on",
        percent,
    )
}

/// The metrics of sampled decisions. Without samples, the families are written with zeros.
fn samples(samples: Option<&Samples>) -> Section {
    let (counts, sum_ns) = samples.map(|s| s.latency.read()).unwrap_or_default();
    let bounds = BOUNDS_NS.into_iter().map(seconds).chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
    let every = samples.map_or(0, |samples| samples.every);
    let keys = samples.and_then(|samples| samples.keys.as_ref());
    let mono = gabion_driver::monotonic_now();
    let (dropped, held) = keys.map_or((0, 0), |keys| (keys.dropped(), keys.held(mono) as u64));
    Box::new(move |page| {
        page.histogram(
            "gabion_decision_duration_seconds",
            "Time to decide a request, measured on a sample",
            seconds(sum_ns),
            &buckets,
        )?;
        let help = "One decision in this many is sampled";
        page.gauge("gabion_decision_sample_every", help, every)?;
        page.counter(
            "gabion_key_samples_dropped",
            "Samples dropped from the busiest-keys list",
            dropped,
        )?;
        page.gauge(
            "gabion_keys_held",
            "Keys tracked for the busiest-keys list",
            held,
        )
    })
}

/// Writes the statistics of each counter table. Only nginx has several, which the label `zone`
/// tells apart. A member without a table reports zeros.
fn tables(tables: &[(Option<String>, TableStats)], page: &mut Page<'_, '_>) -> fmt::Result {
    let none = [(None, TableStats::default())];
    let tables = if tables.is_empty() { &none } else { tables };
    let all = tables.iter().map(|(zone, stats)| {
        (
            Vec::from_iter(zone.as_deref().map(|zone| ("zone", zone))),
            stats,
        )
    });
    let rows = all.clone().map(|(zone, stats)| (zone, stats.rows));
    page.gauges(
        "gabion_table_rows",
        "Rows that the counter table can hold",
        rows,
    )?;
    let live = all.clone().map(|(zone, stats)| (zone, stats.live));
    page.gauges(
        "gabion_table_live_rows",
        "Rows in use, including expired rows not yet freed",
        live,
    )?;
    for (at, (name, help, _)) in table_counters(&TableStats::default())
        .into_iter()
        .enumerate()
    {
        let series = all.clone().map(|(zone, stats)| {
            let (_, _, count) = table_counters(stats)[at];
            (zone, count)
        });
        page.counters(&format!("gabion_table_{name}"), help, series)?;
    }
    Ok(())
}

/// Name, help and value of each counter of a table.
///
/// A *claim* takes a row for a key. The *doorkeeper* lets a new key evict a row only on its second
/// request. The *scrub* is the periodic scan of the table, and a *dirty mark* records that a row
/// has changed. Under `pace: strict`, each member may spend only its *share* of the limit.
#[rustfmt::skip]
pub(crate) fn table_counters(stats: &TableStats) -> [(&'static str, &'static str, u64); 15] {
    [
        ("claims", "Rows allocated to a key", stats.claims),
        ("full_admits", "Hits admitted uncounted because no row was available", stats.full_admits),
        ("doorkeeper_hits", "First hits of new keys that a full table admitted uncounted",
            stats.doorkeeper_hits),
        ("evicted_rows", "Rows evicted while their hits still counted", stats.evicted_rows),
        ("evicted_hits", "This member's hits that were lost with evicted rows", stats.evicted_hits),
        ("evicted_exhausted", "Evicted rows whose key was at its limit", stats.evicted_exhausted),
        ("phantom_hits", "Hits that stayed counted because a denied request lost a race",
            stats.phantom_hits),
        ("takeovers", "Unfinished row allocations that were repaired", stats.takeovers),
        ("withdrawals", "Duplicate row allocations that were undone", stats.withdrawals),
        ("void_epochs", "Counts ignored because their time is in the future", stats.void_epochs),
        ("unknown_rules", "Charges for an unknown rule, which indicate a bug", stats.unknown_rules),
        ("bad_clock", "Charges with an implausible timestamp", stats.bad_clock),
        ("scrubbed", "Expired rows that were freed", stats.scrubbed),
        ("remarked", "Changed rows that the periodic scan had to mark for gossip", stats.remarked),
        ("share_denials", "Denials because this member had used its share of a strict limit",
            stats.share_denials),
    ]
}
