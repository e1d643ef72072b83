//! Compares the cluster's history with the requests that the ideal limiter has denied.

use std::collections::BTreeMap;

use crate::drawn::ideal::{Outcome, Verdict};
use crate::drawn::reports::Reports;
use crate::drawn::run::{Finding, about};
use crate::drawn::scenario::{Member, Step};

/// The denials since the last step that may have restarted a member.
#[derive(Default)]
pub(super) struct Denials {
    /// By the one rule that has denied them.
    counts: BTreeMap<String, u64>,
    /// Where the last step's request was denied, and by which rule.
    latest: Option<(Member, String)>,
}

impl Denials {
    pub(super) fn follow(&mut self, step: &Step, outcome: &Outcome) {
        self.latest = None;
        match (step, &outcome.verdict) {
            (Step::Send { request, .. }, Some(Verdict::Denied { by })) if by.len() == 1 => {
                let rule = by[0].name.clone();
                *self.counts.entry(rule.clone()).or_default() += 1;
                self.latest = Some((request.at, rule));
            }
            (Step::Send { .. } | Step::End { .. }, _) => {}
            _ => self.counts.clear(),
        }
    }

    /// Another member than the one that has denied knows of them all.
    pub(super) fn check(&self, reports: &Reports) -> Result<(), Finding> {
        let ideal = reports.ideal;
        let Some((at, rule)) = &self.latest else {
            return Ok(());
        };
        if ideal.cut.is_some() {
            return Ok(());
        }
        let asked = ideal.members.iter().find(|own| *own != at).unwrap_or(at);
        let page = reports.fleet.nodes[asked].admin("GET", &format!("/history?rule={rule}"));
        let page = page.map_err(about("admin"))?;
        let spells = page["keys"].as_array().into_iter().flatten();
        let denied = spells.filter(|own| own["what"] == "denied" || own["what"] == "banned");
        let listed: u64 = denied.filter_map(|own| own["count"].as_u64()).sum();
        let least = self.counts[rule];
        if listed < least {
            let text = format!("{asked:?} has {page}, not {least} denials of {rule}");
            return Err(about("history")(text));
        }
        Ok(())
    }
}
