//! The checkers for counts and denials. They hold under any fault.
//!
//! - `truth`: no member counts more than was admitted.
//! - `early-denial`: no request is denied while the true count is under the limit.
//! - `starve`: without faults, every hit reaches every peer in time.
//! - `converge`: once faults end, all members have the same counts.
//! - `bounds`: cells, bases and rows stay within their caps.
//! - `strict`: a strict rule never exceeds its limit.
//!
//! The crate's module comment lists the checkers in other modules.

use std::fmt;

use gabion_admit::{Plan, Verdict};
use gabion_oracle::Rule;
use gabion_rule::{Key, Pace, RuleIdx};

use crate::config::SECOND;
use crate::differential::policy;
use crate::member::Member;
use crate::truth::EpochTruth;
use crate::world::{Event, World, head_ahead, ms};

/// One admission in this many is sampled for `starve`.
const SAMPLE_ONE_IN: u64 = 4;
/// How long after a fault the `starve` deadline applies again. Links must reconnect and repair.
pub(crate) const RECOVERY_NS: u64 = 10 * SECOND;

/// The checkers that still apply once a corrupt datagram was accepted.
const CHECKED_AFTER_CORRUPTION: [&str; 2] = ["bounds", "budget"];

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which checker found it.
    pub checker: &'static str,
    /// True time, nanoseconds.
    pub at_ns: u64,
    /// At which member.
    pub member: usize,
    /// What was seen.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation {
            checker,
            at_ns,
            member,
            detail,
        } = self;
        write!(
            f,
            "{checker}: member {member} at {} ms: {detail}",
            ms(*at_ns)
        )
    }
}

/// The true count when a hit was admitted, which every peer must later know.
pub(crate) struct Sample {
    rule: RuleIdx,
    key: Key,
    epoch: u64,
    at_ns: u64,
    truth: EpochTruth,
}

impl World {
    pub(crate) fn violate(&mut self, checker: &'static str, member: usize, detail: String) {
        let forged = !self.config.authenticated && self.network.stats.damaged > 0;
        if forged && !CHECKED_AFTER_CORRUPTION.contains(&checker) {
            return;
        }
        let violation = Violation {
            checker,
            at_ns: self.now_ns,
            member,
            detail,
        };
        match &mut self.recorder {
            Some(recorder) => recorder.objected(violation),
            None => {
                self.violation.get_or_insert(violation);
            }
        }
    }

    pub(crate) fn plan(&self, rule: RuleIdx) -> Plan {
        self.config.rules[usize::from(rule)].plan()
    }

    /// Epochs that may count at `member` now: the live ones by its clock, and up to the epoch it
    /// charged last when its clock went back.
    pub(crate) fn counting(
        &self,
        member: usize,
        rule: RuleIdx,
        key: Key,
    ) -> std::ops::RangeInclusive<u64> {
        let plan = self.plan(rule);
        let state = &self.members[member];
        let now = plan.epoch_of(state.clock.cluster(self.now_ns));
        let last = now + head_ahead(&plan);
        let mut later = self.truth.later(rule, key, now, state.life);
        later.push(plan.epoch_of(state.peak_cluster).min(last));
        let head = later
            .into_iter()
            .filter(|&epoch| epoch <= last)
            .max()
            .unwrap_or(now);
        now.saturating_sub(u64::from(plan.live_epochs()) - 1)..=now.max(head)
    }

    /// `early-denial`: a denial requires the true count to be at the limit.
    pub(crate) fn check_denial(
        &mut self,
        member: usize,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        verdict: &Verdict,
    ) {
        self.report.checks += 1;
        let plan = self.plan(rule);
        let pace = self.config.rules[usize::from(rule)].pace;
        if hits > plan.limit() || pace != Pace::Fast && verdict.is_on_share() {
            return; // the request exceeds the whole limit, or this member's share
        }
        match plan {
            Plan::Window(_) => {
                let epochs = self.counting(member, rule, key);
                let used = self.truth.window(rule, key, epochs.clone());
                if used + u64::from(hits) <= u64::from(plan.limit()) {
                    let limit = plan.limit();
                    let detail = format!(
                        "rule {rule} {key:?}: denied {hits} at {used} of {limit} truly used in \
                         epochs {epochs:?}: {verdict:?}"
                    );
                    self.violate("early-denial", member, detail);
                }
            }
            Plan::Gcra(_) => self.check_bucket_denial(member, rule, key, hits, verdict),
        }
    }

    /// A token bucket denies only what one bucket charged with all admitted hits would, and asks
    /// for no longer a wait.
    fn check_bucket_denial(
        &mut self,
        member: usize,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        verdict: &Verdict,
    ) {
        let ideal = Rule::new(policy(&self.config.rules[usize::from(rule)].algorithm));
        let now = self.members[member].clock.cluster(self.now_ns);
        let Plan::Gcra(plan) = self.plan(rule) else {
            return;
        };
        // The wait is rounded up to a tick of the rule's clock, and counted from the last one.
        let wait_ns = verdict.retry_after_ns.saturating_sub(plan.ticks_to_ns(2));
        if ideal.admits(self.truth.log(rule, key), hits, now.as_nanos() + wait_ns) {
            let detail =
                format!("rule {rule} {key:?}: one bucket admits {hits} sooner: {verdict:?}");
            self.violate("early-denial", member, detail);
        }
    }

    /// `strict`: the cluster's total in a window is within the limit.
    pub(crate) fn check_strict(&mut self, member: usize, rule: RuleIdx, key: Key, epoch: u64) {
        let (Plan::Window(plan), Pace::Strict { .. }) = (
            self.plan(rule),
            self.config.rules[usize::from(rule)].local_pace(),
        ) else {
            return;
        };
        if plan.sliding == gabion_rule::Sliding::Weighted
            || self.config.has_wrong_clocks()
            || !self.config.roomy
        {
            return; // weighting, wrong clocks and evictions each allow some excess
        }
        self.report.checks += 1;
        let first = epoch.saturating_sub(u64::from(plan.closed));
        let ambiguous = self
            .truth
            .epochs(rule, key, first..=epoch)
            .any(|(_, truth)| truth.ambiguous);
        let admitted = self.truth.window(rule, key, first..=epoch);
        if admitted > u64::from(plan.limit) && !ambiguous {
            let detail = format!(
                "rule {rule} {key:?} epochs {first}..={epoch}: {admitted} admitted, limit {}",
                plan.limit
            );
            self.violate("strict", member, detail);
        }
    }

    /// `truth` for one counter at one member, in the node and in the table.
    pub(crate) fn check_counter(&mut self, member: usize, rule: RuleIdx, key: Key) {
        let epochs = self.counting(member, rule, key);
        let state = &self.members[member];
        let last = epochs.end().saturating_add(1);
        for epoch in *epochs.start()..=last {
            self.report.checks += 1;
            let remote = state.remote(rule, key, epoch);
            if remote == 0 {
                continue;
            }
            let others = self.truth.epoch(rule, key, epoch).others(state.life);
            if remote > others {
                let detail = format!(
                    "rule {rule} {key:?} epoch {epoch}: node shows {remote} of others, who \
                     admitted {others}"
                );
                return self.violate("truth", member, detail);
            }
        }
        if !matches!(self.plan(rule), Plan::Window(_)) {
            return;
        }
        let used = state
            .read(rule, key, self.now_ns)
            .map_or(0, |reading| reading.used);
        let truth = self.truth.window(rule, key, epochs.clone());
        if used > truth {
            let detail = format!(
                "rule {rule} {key:?} epochs {epochs:?}: table shows {used} used, {truth} admitted"
            );
            self.violate("truth", member, detail);
        }
    }

    /// Runs the periodic checks on all members.
    pub(crate) fn sweep(&mut self) {
        let counters: Vec<(RuleIdx, Key)> = self.truth.counters().collect();
        // With very many keys, each sweep checks a different subset.
        let stride = (counters.len() * self.members.len() / 4_000).max(1);
        let phase = usize::try_from(self.now_ns / SECOND).unwrap_or(0) % stride;
        for member in 0..self.members.len() {
            if !self.members[member].here(self.now_ns) {
                continue;
            }
            for &(rule, key) in counters.iter().skip(phase).step_by(stride) {
                self.check_counter(member, rule, key);
                if self.violation.is_some() {
                    return;
                }
            }
            self.check_bounds(member);
        }
        self.check_budgets();
    }

    /// `bounds`: a member's storage is within its caps.
    fn check_bounds(&mut self, member: usize) {
        self.report.checks += 3;
        let state = &self.members[member];
        let cells = state.node.stats().cells;
        let (bases, table) = (state.pump.bases(), state.table.stats());
        let cells_max = u64::from(self.config.node.max_cells);
        if cells > cells_max {
            self.violate(
                "bounds",
                member,
                format!("{cells} cells, bound {cells_max}"),
            );
        } else if bases > self.config.pump.bases_max {
            self.violate("bounds", member, format!("{bases} bases"));
        } else if table.live > table.rows {
            self.violate("bounds", member, format!("{table:?}"));
        }
    }

    /// Samples an admission, to check it after `starve_ns`.
    pub(crate) fn sample(&mut self, rule: RuleIdx, key: Key, epoch: u64) {
        if self.config.starve_ns == 0 || self.rng.below(SAMPLE_ONE_IN) != 0 {
            return;
        }
        let truth = self.truth.epoch(rule, key, epoch);
        let sample = Sample {
            rule,
            key,
            epoch,
            at_ns: self.now_ns,
            truth,
        };
        let due_ns = self.now_ns + self.config.starve_ns;
        self.push(due_ns, Event::Sample(Box::new(sample)));
    }

    /// `starve`: every member with the rule knows the sampled hits.
    pub(crate) fn check_sample(&mut self, sample: &Sample) {
        self.note_active_fault();
        let calm_since = self.last_fault_ns.saturating_add(RECOVERY_NS);
        if (self.last_fault_ns > 0 && sample.at_ns < calm_since) || !self.config.roomy {
            return;
        }
        let plan = self.plan(sample.rule);
        let skew_ns = gabion_node::Tunables::default().max_skew_ns;
        let there = self.members.iter().filter(|member| !member.gone);
        let alive: Vec<u32> = there.map(|member| member.life).collect();
        for member in 0..self.members.len() {
            let state = &self.members[member];
            if state.gone {
                continue;
            }
            let now = plan.epoch_of(state.clock.cluster(self.now_ns));
            let oldest = now.saturating_sub(u64::from(plan.live_epochs()) - 1);
            let known = state.local(sample.rule).is_some();
            // A clock that is still behind, as in a tie, drops the hits as future. spec: time-5
            let age_ns = self.now_ns - sample.at_ns;
            let then = state.clock.cluster(self.now_ns).saturating_sub(age_ns);
            let accepted = plan.epoch_of(then + skew_ns).min(now);
            if !known || sample.epoch < oldest || sample.epoch > accepted {
                continue;
            }
            let expected: u64 = alive
                .iter()
                .filter(|&&life| life != state.life)
                .map(|&life| sample.truth.of(life))
                .sum();
            let remote = state.remote(sample.rule, sample.key, sample.epoch);
            self.report.news_followed += 1;
            if remote < expected && !sample.truth.ambiguous {
                let detail = format!(
                    "rule {} {:?} epoch {}: shows {remote} of {expected} that others had admitted \
                     at {} ms",
                    sample.rule,
                    sample.key,
                    sample.epoch,
                    ms(sample.at_ns)
                );
                return self.violate("starve", member, detail);
            }
        }
    }

    /// `converge`: all members have the same count for every live epoch.
    pub(crate) fn compare_views(&mut self) {
        let counters: Vec<(RuleIdx, Key)> = self.truth.counters().collect();
        for (rule, key) in counters {
            let plan = self.plan(rule);
            let now_of = |member: &Member| plan.epoch_of(member.clock.cluster(self.now_ns));
            let there = || self.members.iter().filter(|member| !member.gone);
            let newest = there().map(now_of).max().unwrap_or(0);
            let first = newest.saturating_sub(u64::from(plan.live_epochs()) - 1);
            let oldest_now = there().map(now_of).min().unwrap_or(0);
            let epochs: Vec<(u64, EpochTruth)> = self
                .truth
                .epochs(rule, key, first..=oldest_now)
                .map(|(epoch, truth)| (epoch, truth.clone()))
                .collect();
            for (epoch, truth) in &epochs {
                self.compare_epoch(rule, key, *epoch, truth);
            }
            if self.violation.is_none() && !epochs.is_empty() {
                self.compare_tables(rule, key);
            }
            if self.violation.is_some() {
                return;
            }
        }
    }

    fn compare_epoch(&mut self, rule: RuleIdx, key: Key, epoch: u64, truth: &EpochTruth) {
        if !self.config.roomy {
            return;
        }
        let there = |member: &&Member| !member.gone && member.local(rule).is_some();
        let view = |member: &Member| {
            let all = member.own(rule, key, epoch) + member.remote(rule, key, epoch);
            (member.index, all)
        };
        let views: Vec<(usize, u64)> = self.members.iter().filter(there).map(view).collect();
        self.report.views_compared += u64::try_from(views.len()).unwrap_or(0);
        let alive = self.members.iter().filter(|member| !member.gone);
        let alive: u64 = alive.map(|member| truth.of(member.life)).sum();
        let first = views.first().map_or(0, |view| view.1);
        let short = |all: u64| all < alive && !truth.ambiguous;
        let wrong = views.iter().find(|(_, all)| *all != first || short(*all));
        if let Some(&(member, _)) = wrong {
            let views: Vec<u64> = views.iter().map(|view| view.1).collect();
            let detail = format!(
                "rule {rule} {key:?} epoch {epoch}: views {views:?}, members that still live \
                 admitted {alive}, all {}",
                truth.total()
            );
            self.violate("converge", member, detail);
        }
    }

    /// Tables match their nodes, for keys that must have a row.
    fn compare_tables(&mut self, rule: RuleIdx, key: Key) {
        let plan = self.plan(rule);
        let Plan::Window(window) = plan else { return };
        let weighted = window.sliding == gabion_rule::Sliding::Weighted;
        if !self.config.roomy || (weighted && window.closed > 0) {
            return;
        }
        for index in 0..self.members.len() {
            let state = &self.members[index];
            if state.gone || state.local(rule).is_none() {
                continue;
            }
            let epochs = self.counting(index, rule, key);
            let now = plan.epoch_of(state.clock.cluster(self.now_ns));
            if *epochs.end() > now {
                continue; // its clock went back, so the row is in a later epoch
            }
            let mut known = 0;
            let mut own_hits = 0;
            let mut ambiguous = false;
            for epoch in epochs {
                known += state.remote(rule, key, epoch) + state.own(rule, key, epoch);
                let truth = self.truth.epoch(rule, key, epoch);
                own_hits += truth.of(state.life);
                ambiguous |= truth.ambiguous;
            }
            let used = state
                .read(rule, key, self.now_ns)
                .map_or(0, |reading| reading.used);
            let members = u64::try_from(self.members.len()).unwrap_or(1);
            let due = own_hits > 0 || known > u64::from(plan.limit()) / (2 * members);
            // After a leader change, the table may keep counts of members that have since left.
            let kept = state.identity.session > 1 && used > known;
            if !ambiguous && !kept && used != known && (due || used != 0) {
                let detail = format!(
                    "rule {rule} {key:?}: table shows {used}, node knows {known} (own hits: \
                     {own_hits})"
                );
                return self.violate("converge", index, detail);
            }
        }
    }
}
