//! Decides a location's rules with [`Batch::run`], and continues with a request that needs more.
//!
//! The `run_` methods are the request path, and are inlined into their callers. They admit a
//! request that needs no life cycle. Any other request comes back as [`Unfinished`], either before
//! or after its charge. [`Evaluator::finish_rules`] then handles redirects, costs, waits and
//! denials out of line, which keeps that code out of the CPU's caches. A selection that is marked
//! as *rare* always stops before the charge.

use std::cell::Cell;
use std::hint::cold_path;
use std::sync::OnceLock;
use std::time::Instant;

use gabion_admit::headers::Shown;
use gabion_pipeline::lifecycle::{self, First};
use gabion_pipeline::run::{Charged, Progress, Sole};
use gabion_pipeline::stats::Counter;
use gabion_pipeline::{Batch, Company, Finding, Location, Means, Selector, Summary};
use gabion_rule::{ClusterTime, Counted, Dropped, RuleIdx, Scan};
use gabion_table::RawMem;

use super::{Decided, Evaluator, Pass, RequestContext, Scope, Scratch, State, Undecided, Variable};
use crate::memory::zone::Zone;
use crate::request::answer::{Answer, Status};

/// A decision that [`Batch::run`] has left to its caller.
#[derive(Clone, Copy)]
pub(crate) struct Unfinished {
    /// When it started, if it is sampled.
    pub(super) start: Option<Instant>,
    /// `None` if nothing is charged yet.
    pub(super) charged: Option<Charged>,
}

impl Unfinished {
    /// `Ok` if the request was admitted, or else an error that says how far the decision has come.
    #[inline(always)]
    pub(super) fn unless<T>(progress: Progress<T>, start: Option<Instant>) -> Result<T, Self> {
        let charged = match progress {
            Progress::Admitted(admitted) => return Ok(admitted),
            Progress::Charged(charged) => Some(charged),
            Progress::Selected => None,
        };
        Err(Unfinished { start, charged })
    }
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// [`Batch::run`] with the clocks and the statistics of the zones.
    #[inline(always)]
    pub(super) fn run<'b, F: FnMut(usize, RuleIdx, Dropped)>(
        &self,
        batch: &'b mut Batch,
        skipped: F,
        select: impl FnOnce(&mut Selector<'_, Self, F>),
    ) -> Progress<Summary<'b>> {
        // The pipeline admits a request at once only if all its checks are in one zone, and it asks
        // for that zone's time. The zone is kept here for counting the findings.
        let of_checks = Cell::new(None);
        let progress = batch.run(
            self,
            self,
            skipped,
            select,
            #[inline(always)]
            |zone| {
                of_checks.set(self.zone(zone));
                of_checks
                    .get()
                    .map_or(ClusterTime::ZERO, |zone| self.zone_time(zone))
            },
            #[inline(always)]
            |finding, now| {
                if let Some(zone) = of_checks.get() {
                    self.count_admitted(zone, finding);
                }
                if finding.check.is_observed() {
                    self.recorder().rule_options(finding, false, now);
                }
            },
        );
        if let (Progress::Admitted(summary), Some(zone)) = (&progress, of_checks.get())
            && (zone.has_unreported_evictions() || zone.is_retired())
        {
            self.report_losses(zone, summary.findings());
        }
        progress
    }

    #[inline(always)]
    fn count_admitted(&self, zone: &Zone<RawMem>, finding: Finding<'_>) {
        zone.count_admitted(self.worker, finding, self.request.unix_s());
        crate::leader::gossip::note(finding, false);
    }

    /// After an admission, warns if the zone has evicted live keys, and passes the hits on to the
    /// new zone if a reload has replaced this one.
    #[cold]
    fn report_losses<'f>(&self, zone: &Zone<RawMem>, findings: impl Iterator<Item = Finding<'f>>) {
        for finding in findings {
            self.warn_if_lossy(zone, finding.check.rule);
            if zone.is_retired() {
                self.relay(finding, false);
            }
        }
    }

    /// [`Batch::run_sole`] for a request that no location has seen yet. `None` if the rule needs
    /// selection after all, because its value is missing or longer than `bytes_max`.
    #[inline(always)]
    pub(crate) fn run_sole(
        &self,
        sole: Sole,
        bytes_max: u64,
        batch: &mut Batch,
    ) -> Option<Result<Shown, Unfinished>> {
        let Location { zone: at, index } = sole.location;
        let zone = self.zone(at)?;
        let value = self.request.value(Variable::Binding(sole.rule, 0))?;
        if value.is_empty() || value.len() as u64 > bytes_max {
            cold_path();
            return None;
        }
        // The generation is the number of the rule's resets, which is hashed into its keys.
        let check = batch.sole_check(self, sole, zone.reset_generation(index.into()), value)?;
        let start = self.start_sample();
        // A sampled request, or one in a zone that a reload has replaced, is marked as rare.
        let progress = batch.run_sole(
            self,
            &zone.table,
            check,
            start.is_some() || zone.is_retired(),
            #[inline(always)]
            || self.zone_time(zone),
            #[inline(always)]
            |finding, _| self.count_admitted(zone, finding),
        );
        if let Progress::Admitted(_) = progress {
            self.warn_if_lossy(zone, sole.rule);
            // Requests are counted in the first zone, which needs no search if it is this one.
            match at {
                0 => zone.note_request(false, true),
                _ => self.note_request(false, true),
            }
        }
        Some(Unfinished::unless(progress, start))
    }

    /// [`Evaluator::run_sole`] for a rule of `gabion_limit`, which unlike a zone of
    /// `gabion_limit_req` also has conditions and bounds on sizes.
    #[inline(always)]
    pub(crate) fn run_sole_rule(
        &self,
        sole: Sole,
        scratch: &mut Scratch,
    ) -> Option<Result<Shown, Unfinished>> {
        self.check_conditions(sole.rule).ok()?;
        let settings = self.settings;
        let bytes_max = settings.descriptor_bytes_max.min(settings.key_bytes_max);
        let result = self.run_sole(sole, bytes_max, &mut scratch.batch)?;
        // `finish_rules` reads the outcomes, which would still be those of an earlier request.
        if result.is_err() {
            scratch.outcomes.clear();
        }
        Some(result)
    }

    /// Selects a location's rules, and admits the request if it needs no life cycle. `is_continued`
    /// is set after a redirect or a delay, when some rules may have counted the request already.
    /// The caller must hold any slots that are left in the batch.
    #[inline(always)]
    pub(crate) fn run_rules(
        &self,
        scope: &Scope<'_>,
        is_continued: bool,
        scratch: &mut Scratch,
    ) -> Result<Answer, Unfinished> {
        let start = self.start_sample();
        let outcomes = &mut scratch.outcomes;
        outcomes.clear();
        let progress = self.run(
            &mut scratch.batch,
            #[inline(always)]
            |_, rule, why| {
                let counter = match why {
                    // The selector sees a value that is too long as unreadable.
                    Dropped::Unreadable if self.too_long.get() => Some(Counter::KeyTooLong),
                    why => Counter::of_skipped(why),
                };
                if let Some(counter) = counter {
                    outcomes.push((rule, counter));
                }
            },
            #[inline(always)]
            |selector| {
                let is_resumed = scope.flight.is_some() && self.request.is_resumed();
                let is_partial = is_resumed || scope.pass != Pass::Whole;
                selector.scan = if is_partial || scope.has_met_domain {
                    Scan::Candidates
                } else {
                    Scan::Tallied
                };
                if scope.flight.is_some() {
                    selector.means = Means {
                        takes_slots: scope.takes_slots,
                        company: self.company(),
                    };
                } else {
                    selector.means.company = Company::Nobody;
                }
                self.select(scope, start.is_some(), selector);
                if is_partial || is_continued || scope.has_costs || self.is_too_large() {
                    selector.mark_rare();
                }
            },
        );
        let summary = Unfinished::unless(progress, start)?;
        let status = self.count_outcomes(&scratch.outcomes);
        for check in summary.checks() {
            scratch.outcomes.push((check.rule, Counter::Allowed));
        }
        let shown = summary.reported();
        let shown = shown.map(|finding| (finding.check.rule, finding.shown_admitted()));
        // Once a rule has counted the request it has passed, even if another was skipped.
        let status = shown.map_or(status, |_| Status::Passed);
        self.note_request(false, status != Status::Exempted);
        self.finish_sample(start, &summary);
        Ok(Answer {
            status,
            shown,
            in_headers: summary.enforced.is_some(),
        })
    }

    #[inline(always)]
    pub(crate) fn company(&self) -> Company {
        if self.settings.exact.names.is_empty() {
            return Company::Nobody;
        }
        let mut zones = self.zones.iter().filter_map(OnceLock::get);
        if self.settings.gossip_bind().is_some()
            || self.request.is_replaced()
            || zones.any(|zone| zone.is_retired())
        {
            return Company::Others;
        }
        Company::Driver
    }

    #[inline(always)]
    fn is_too_large(&self) -> bool {
        self.bytes.get() > self.settings.descriptor_bytes_max
    }

    /// Counts the rules that were skipped. Returns the status of a request that no rule has
    /// counted: `Bypassed` if any rule was skipped by a failure (which has a `cause`), and else
    /// `Exempted`.
    #[inline(always)]
    fn count_outcomes(&self, outcomes: &[(RuleIdx, Counter)]) -> Status {
        let mut status = Status::Exempted;
        for &(rule, counter) in outcomes {
            self.count_outcome(rule, counter);
            if counter.cause().is_some() {
                cold_path();
                status = Status::Bypassed;
            }
        }
        status
    }

    /// Continues with a request that is denied or uncounted, or that needs more than a charge of
    /// its counters. `earlier` has the evaluations before a redirect or a delay.
    #[inline(never)]
    pub(crate) fn finish_rules(
        &self,
        scope: &Scope<'_>,
        earlier: Option<&State<'_>>,
        Unfinished { start, charged }: Unfinished,
        scratch: &mut Scratch,
    ) -> Result<Decided, Undecided> {
        if let Some(charged) = charged {
            // The fast path charges only requests that need none of the steps below.
            return Ok(self.report(charged, start, scratch).0);
        }
        if self.is_too_large() {
            return Err(Undecided::TooLarge);
        }
        if let Some(earlier) = earlier {
            // Leaves out the rules that have decided this request before.
            earlier.remove_settled(&self.catalog.table, scratch);
        }
        let batch = &mut scratch.batch;
        if scope.has_costs {
            self.read_costs(batch);
        }
        let now = self.now(batch);
        self.narrow_to(scope.pass, batch, &mut scratch.outcomes, now)?;
        // `begin` returns false if the request is suspended. It is then evaluated again later.
        if let Some(stage) = scope.flight
            && !self.request.begin(stage, batch, self, now)
        {
            return Err(Undecided::Parked);
        }
        let charged = self.charge(batch, now);
        let (decided, of_flight) = self.report(charged, start, scratch);
        if let Some(stage) = scope.flight {
            let batch = &mut scratch.batch;
            self.request.conclude(stage, batch, self, of_flight);
        }
        Ok(decided)
    }

    /// For how long the rules would deny the request, if at all. Charges nothing.
    #[cold]
    pub(crate) fn rules_wait_ns(&self, scope: &Scope<'_>, scratch: &mut Scratch) -> Option<u64> {
        let batch = &mut scratch.batch;
        batch.select(
            self,
            |_, _, _| {},
            |selector| {
                selector.scan = Scan::Candidates;
                self.select(scope, false, selector);
            },
        );
        if scope.has_costs {
            self.read_costs(batch);
        }
        let now = self.now(batch);
        batch.preview(self, now).enforced?.shown().denied_for_ns
    }

    /// Charges the batch. It is out of line, so that all directives share one copy of the code.
    #[inline(never)]
    pub(super) fn charge(&self, batch: &mut Batch, now: ClusterTime) -> Charged {
        batch.charge(self, now)
    }

    /// Counts, samples and reports the findings of a batch that is charged. Returns the decision
    /// twice: for nginx's variables and headers, and for the life cycle.
    #[inline(never)]
    fn report(
        &self,
        charged: Charged,
        start: Option<Instant>,
        scratch: &mut Scratch,
    ) -> (Decided, lifecycle::Decided) {
        let now = charged.now();
        let mut status = self.count_outcomes(&scratch.outcomes);
        scratch.wide.clear();
        let summary = scratch.batch.report(charged, |finding, denied| {
            let outcome = (finding.check.rule, finding.counter());
            scratch.outcomes.push(outcome);
            self.record(finding, denied, Counter::Denied);
            if finding.check.is_observed() {
                self.recorder().rule_options(finding, denied, now);
            }
            status = status.after(finding);
            // A finding's figures have 32 bits. Keep the check if its limit may be larger, as when
            // it counts in units of several hits.
            if finding.check.meter().unit > 1 || finding.limit() > u32::MAX.into() {
                scratch.wide.push(*finding.check);
            }
        });
        // A request counts once in the totals, unless a later location denies it.
        if self.request.is_first_evaluation() || summary.denied {
            self.note_request(summary.denied, status != Status::Exempted);
        }
        self.finish_sample(start, &summary);
        let (answer, in_headers) = Answer::new(status, &summary);
        let decided = Decided { answer, in_headers };
        (decided, lifecycle::Decided::of(&summary, now))
    }

    /// Removes the checks that this pass does not decide. The error means that none is left for it.
    ///
    /// Before delays, `delay_first` previews the batch. It keeps only the rules with `delay` if
    /// those must come first (`Delay`), and all rules if the request is denied anyway (`Refusal`).
    /// Otherwise the later, whole pass decides everything (`Rest`). The pass for *overdrafts* runs
    /// when another directive is about to reject the request, and keeps the rules that count denied
    /// requests too.
    #[inline(always)]
    fn narrow_to(
        &self,
        pass: Pass,
        batch: &mut Batch,
        outcomes: &mut Vec<(RuleIdx, Counter)>,
        now: ClusterTime,
    ) -> Result<(), Undecided> {
        if let Pass::BeforeDelays { has_queued_caps } = pass {
            match lifecycle::delay_first(batch, self, has_queued_caps, now) {
                First::Rest => return Err(Undecided::Postponed),
                // A rule that is skipped now may apply after the wait. spec: que-8
                First::Delay => outcomes.clear(),
                First::Refusal => {}
            }
        }
        if pass == Pass::Overdrafts {
            batch.checks.retain(|check| check.overdraft.is_some());
            if batch.checks.is_empty() {
                return Err(Undecided::Postponed);
            }
        }
        Ok(())
    }

    /// Gives each check its cost, or its estimate. A cost that is read later stays 1 meanwhile.
    #[cold]
    fn read_costs(&self, batch: &mut Batch) {
        for check in &mut batch.checks {
            let variable = if check.reserves() {
                Variable::Estimate(check.rule)
            } else if check.counted == Counted::Now {
                Variable::Cost(check.rule)
            } else {
                continue;
            };
            check.hits = self.cost(check.rule, variable).unwrap_or(check.hits);
        }
    }
}
