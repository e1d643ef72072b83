//! The metrics of an nginx instance: the library's, plus delays and one family of release 0.1.

use gabion::metrics::{label, Format, Scrape, OTHERS};
use gabion::table::Mem;

use crate::limits::{PEER_SERIES_MAX, RULE_SERIES_MAX};
use crate::report::{Member, View};
use crate::zone::STATS;

const DELAYS: [(&str, &str); 2] = [
    (
        "gabion_rule_delayed",
        "Allowed requests that the rule delayed",
    ),
    (
        "gabion_rule_dry_run_delayed",
        "Requests the rule would have delayed if enforced",
    ),
];

/// Renders the metrics in the Prometheus text format.
pub fn page<M: Mem>(view: &View<'_, M>) -> String {
    scrape(&Member::new(view, None, None)).render(Format::Prometheus)
}

impl<M: Mem> View<'_, M> {
    /// Renders the metrics in the Prometheus text format.
    pub fn prometheus(&self) -> String {
        page(self)
    }
}

pub(crate) fn scrape<M: Mem>(member: &Member<'_, M>) -> Scrape {
    let mut rows: Vec<([String; 2], [u64; STATS.len()], [u64; 2])> = Vec::new();
    for (at, bound) in member.view.catalog.rules.iter().enumerate() {
        let names = || [bound.rule.domain.clone(), bound.rule.name.clone()];
        if at <= RULE_SERIES_MAX {
            // The rules beyond the limit share a series with empty labels.
            let names = (at < RULE_SERIES_MAX).then(names).unwrap_or_default();
            rows.push((names, [0; STATS.len()], [0; 2]));
        }
        let (_, results, delays) = &mut rows[at.min(RULE_SERIES_MAX)];
        let counts = member.view.results(bound).map(|(_, count)| count);
        let counts = counts.into_iter().chain(member.view.delays(bound));
        let sums = results.iter_mut().chain(delays);
        sums.zip(counts).for_each(|(sum, count)| *sum += count);
    }
    Scrape::of(member, RULE_SERIES_MAX, PEER_SERIES_MAX).with(move |page| {
        for (at, (name, help)) in DELAYS.into_iter().enumerate() {
            let series = rows.iter().map(|([domain, rule], _, delays)| {
                let label = |name: &str| {
                    if name.is_empty() {
                        OTHERS.to_owned()
                    } else {
                        label(name)
                    }
                };
                (
                    [("domain", label(domain)), ("rule", label(rule))],
                    delays[at],
                )
            });
            page.counters(name, help, series)?;
        }
        let series = rows.iter().flat_map(|([domain, rule], counts, _)| {
            let labels =
                |(_, result)| [("domain", &**domain), ("rule", &**rule), ("result", result)];
            STATS.map(labels).into_iter().zip(*counts)
        });
        page.counters("gabion_rule_requests", "Requests by result", series)
    })
}
