//! The metrics of an nginx instance: the library's, plus one family of release 0.1.

use gabion::metrics::{Format, Scrape};
use gabion::table::Mem;

use crate::limits::{PEER_SERIES_MAX, RULE_SERIES_MAX};
use crate::report::{Member, View};
use crate::zone::STATS;

/// The page of a configuration.
pub fn page<M: Mem>(view: &View<'_, M>) -> String {
    scrape(&Member::new(view, None, None)).render(Format::Prometheus)
}

impl<M: Mem> View<'_, M> {
    /// As the Prometheus text format.
    pub fn prometheus(&self) -> String {
        page(self)
    }
}

pub(crate) fn scrape<M: Mem>(member: &Member<'_, M>) -> Scrape {
    let mut rows: Vec<([String; 2], [u64; STATS.len()])> = Vec::new();
    for (at, bound) in member.view.catalog.rules.iter().enumerate() {
        let names = || [bound.rule.domain.clone(), bound.rule.name.clone()];
        if at <= RULE_SERIES_MAX {
            // The rules beyond the limit share a series with empty labels.
            let names = (at < RULE_SERIES_MAX).then(names).unwrap_or_default();
            rows.push((names, [0; STATS.len()]));
        }
        let sums = rows[at.min(RULE_SERIES_MAX)].1.iter_mut();
        sums.zip(member.view.results(bound))
            .for_each(|(sum, (_, count))| *sum += count);
    }
    Scrape::of(member, RULE_SERIES_MAX, PEER_SERIES_MAX).with(move |page| {
        let series = rows.iter().flat_map(|([domain, rule], counts)| {
            let labels =
                |(_, result)| [("domain", &**domain), ("rule", &**rule), ("result", result)];
            STATS.map(labels).into_iter().zip(*counts)
        });
        page.counters("gabion_rule_requests", "Requests by result", series)
    })
}
