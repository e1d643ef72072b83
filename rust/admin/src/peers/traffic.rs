//! One member's part of the console's chart, which shows requests in equal intervals called
//! *steps*.
//!
//! The replies to a survey share a fixed number of bytes, so in a large cluster a member merges
//! neighbouring steps. The asker spreads them out again, which blurs the chart but keeps its
//! totals. spec: srv-9

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;

use gabion_observe::history::History;
use gabion_observe::timeline::{MEMBER, Range, Totals, add, id_of};
use serde::{Deserialize, Serialize};

use crate::peers::json_len;
use crate::peers::recall::{text, time_s};
use crate::service::Admin;

/// The part of the chart that is asked for.
#[derive(Serialize, Deserialize)]
pub(crate) struct Span {
    /// Five minutes, an hour or a day. It also sets the length of a step.
    pub(crate) range: Range,
    /// The start of the last step, so that pages which ask within one step share a survey.
    pub(crate) end_s: u64,
    /// A rule's id, or [`MEMBER`] for all requests.
    pub(crate) id: u64,
}

/// The numbers of bans and of reloads in one step, in that order.
pub(crate) type Marks = [u64; 2];

/// What a member has counted in a [`Span`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Traffic {
    /// The kind of member, such as `nginx`.
    pub(crate) program: String,
    pub(crate) version: String,
    /// When the member began to record, in Unix time.
    pub(crate) started_s: u64,
    /// Up to this time, the member read its counters late, and spread their growth evenly over the
    /// steps. `None` if that does not affect the span.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) estimated_until_s: Option<u64>,
    /// The `end_s` of the span that was asked for.
    pub(crate) end_s: u64,
    /// The allowed, delayed, denied and would-be denied requests, oldest first. Each element is the
    /// sum of `2^halvings` steps.
    steps: Vec<Totals>,
    /// How often `shorten` has merged neighbouring steps.
    halvings: u8,
    /// The bans and reloads, by the index of their step before any merging.
    pub(crate) marks: BTreeMap<usize, Marks>,
    /// Each rule's id and its sums over the span, ordered by denied and then by allowed requests,
    /// highest first. `shorten` cuts from the end.
    pub(crate) rules: Vec<(u64, Totals)>,
    /// Whether rules or marks are left out.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_cut: bool,
    /// Whether the rule that was asked for has no steps, because other rules have taken all of the
    /// memory for charts.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) lacks_room: bool,
}

/// Counts the bans and reloads among the member's events, by step. A rule's chart has the bans of
/// that rule and of networks, and all reloads. An event after the span counts for the last step.
fn marks(history: &History, span: &Span, private: &BTreeSet<String>) -> BTreeMap<usize, Marks> {
    let mut all = BTreeMap::<usize, Marks>::new();
    let start_s = span.range.start_s(span.end_s);
    for event in history.journal.events(span.end_s) {
        // Only the event of a reset has `limiter` in place of `rule`.
        let rule = text(&event, "rule").or(text(&event, "limiter"));
        let domain = text(&event, "domain").unwrap_or_default();
        // The ban of a network has no rule, and holds under all.
        let is_relevant = span.id == MEMBER
            || rule.is_none_or(|rule| id_of(domain, rule) == span.id && !private.contains(rule));
        let kind = match text(&event, "type") {
            Some("banned" | "banned_by_hand") if is_relevant => 0,
            Some("reloaded") => 1,
            _ => continue,
        };
        if let Some(since_s) = time_s(&event).checked_sub(start_s)
            && let Ok(step) = usize::try_from(since_s / span.range.step_s())
        {
            all.entry(step.min(span.range.steps() - 1)).or_default()[kind] += 1;
        }
    }
    all
}

impl Traffic {
    /// This member's part. `private` has the names of the rules that are left out.
    pub(crate) fn of(admin: &dyn Admin, span: &Span, private: &BTreeSet<String>) -> Self {
        let program = admin.program().to_owned();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let Some(history) = admin.events().map(|events| events.history()) else {
            return Self {
                program,
                version,
                end_s: span.end_s,
                ..Self::default()
            };
        };
        let all = admin.rules().rules().iter();
        let hidden = all.filter(|rule| private.contains(&rule.name));
        let hidden = BTreeSet::from_iter(hidden.map(|rule| id_of(&rule.domain, &rule.name)));
        let timeline = &history.timeline;
        // Read the counters now, so that the last step includes the latest requests.
        timeline.update();
        let mut rules = timeline.sums(span.range, span.end_s);
        rules.retain(|(id, sum)| *sum != Totals::default() && !hidden.contains(id));
        rules.sort_by_key(|(_, [allowed, _, denied, _])| Reverse((*denied, *allowed)));
        let mut steps = timeline.steps(span.id, span.range, span.end_s);
        if hidden.contains(&span.id) {
            steps.clear();
        }
        let estimated_until_s = timeline.estimated_until_s();
        let has_estimates = estimated_until_s > span.range.start_s(span.end_s);
        Self {
            program,
            version,
            estimated_until_s: has_estimates.then_some(estimated_until_s),
            started_s: history.started_ns() / 1_000_000_000,
            end_s: span.end_s,
            steps,
            halvings: 0,
            marks: marks(history, span, private),
            rules,
            is_cut: false,
            lacks_room: timeline.lacks_room_for(span.id),
        }
    }

    /// Shrinks its longest part until its JSON has at most `room` bytes, or nothing can shrink.
    ///
    /// Steps are merged in pairs, the list of rules loses its second half, and the marks lose their
    /// oldest step.
    pub(crate) fn shorten(&mut self, room: usize) {
        while json_len(self) > room {
            let of_steps = if self.steps.len() > 1 {
                json_len(&self.steps)
            } else {
                0
            };
            let of_rules = json_len(&self.rules);
            let of_marks = json_len(&self.marks);
            if of_steps >= of_rules.max(of_marks) {
                self.steps = self.steps.chunks(2).map(sum).collect();
                self.halvings += 1;
            } else if !self.rules.is_empty() && of_rules >= of_marks {
                self.rules.truncate(self.rules.len() / 2);
                self.is_cut = true;
            } else if self.marks.pop_first().is_some() {
                self.is_cut = true;
            } else {
                break;
            }
        }
    }

    /// Its totals over the whole span.
    pub(crate) fn sum(&self) -> Totals {
        sum(&self.steps)
    }

    /// Adds its steps to those of a chart, and spreads the merged ones evenly. The first steps take
    /// the remainder, so a total of 10 over 4 steps gives 3, 3, 2 and 2.
    pub(crate) fn add_to(&self, chart: &mut [Totals]) {
        // The cap keeps a peer's number from overflowing the shift. 128 steps exceed any chart.
        let width = 1 << self.halvings.min(7);
        for (steps, merged) in chart.chunks_mut(width).zip(&self.steps) {
            let count = steps.len() as u64;
            for (index, step) in (0..).zip(steps) {
                let share = |total| total / count + u64::from(index < total % count);
                add(step, merged.map(share));
            }
        }
    }
}

fn sum(steps: &[Totals]) -> Totals {
    let mut sum = Totals::default();
    for step in steps {
        add(&mut sum, *step);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_fits_any_room_and_keeps_its_totals() {
        let steps = Vec::from_iter((0..96).map(|n| [1_000_003 * n, n % 5, 70_001, 0]));
        for room in [200, 300, 1_000, 5_000, 30_000] {
            let mut traffic = Traffic {
                program: "gabiond".to_owned(),
                version: "0.10.0".to_owned(),
                started_s: 1_800_000_000,
                end_s: 1_800_000_000,
                steps: steps.clone(),
                marks: (0..96).map(|step| (step, [12, 1])).collect(),
                rules: (0..300).map(|n| (u64::MAX - n, [n, 0, n, 0])).collect(),
                ..Traffic::default()
            };
            traffic.shorten(room);
            assert!(json_len(&traffic) <= room, "{room}");
            assert_eq!(traffic.is_cut, room < 30_000);
            let mut chart = vec![Totals::default(); 96];
            traffic.add_to(&mut chart);
            assert_eq!(sum(&chart), sum(&steps));
            assert!(room < 30_000 || chart == steps);
        }
    }
}
