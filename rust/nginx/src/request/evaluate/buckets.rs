//! Token buckets that delay requests: `gabion_limit_req` zones, and rules with `delay`.
//!
//! A dry run of `gabion_limit_req`, called a [`Trial`], charges its zones. If the target of a
//! redirect enforces one of those zones, it judges that charge by its own burst and delay. So the
//! request is limited, and still counts once.

use std::iter;
use std::time::Instant;

use gabion_admit::Verdict;
use gabion_admit::headers::Shown;
use gabion_pipeline::bans::BanState;
use gabion_pipeline::lifecycle::Decided;
use gabion_pipeline::stats::{Counter, Said};
use gabion_pipeline::{Batch, Check, Cost, Finding, Location, Rules, Selector, Summary};
use gabion_rule::program::Demand;
use gabion_rule::{Applies, Counted, Dropped, Mode, RuleIdx};

use super::{Evaluator, RequestContext, Scratch, Stage, State, Unfinished, Variable};
use crate::config::limit_req::Bucket;
use crate::request::answer::{Answer, Status};

/// How long an admitted request waits. An enforced delay is greater than any dry run's.
///
/// The derived order compares the fields from the first to the last, so their order matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Delay {
    /// False in a dry run, which only reports the delay.
    pub(crate) is_enforced: bool,
    pub(crate) ms: u64,
    pub(crate) rule: RuleIdx,
}

impl Delay {
    /// An enforced delay, or `None` if `ms` is 0.
    #[inline(always)]
    pub(super) fn enforced(ms: u64, rule: RuleIdx) -> Option<Delay> {
        if ms == 0 {
            return None;
        }
        Some(Delay {
            is_enforced: true,
            ms,
            rule,
        })
    }
}

/// The result of a location's `gabion_limit_req` directives.
pub(crate) struct Limited<'b> {
    pub(crate) answer: Answer,
    pub(crate) delay: Option<Delay>,
    /// The zone that rejects or delays the request, and its excess in thousandths of a request.
    pub(crate) cause: Option<(&'b Bucket, u64)>,
}

impl<'b> Limited<'b> {
    /// The result of one enforced bucket that has admitted the request.
    #[inline(always)]
    pub(crate) fn admitted(bucket: &'b Bucket, shown: Shown) -> Self {
        let excess = bucket.excess(&Verdict::allowed(shown.reading));
        let ms = bucket.delay_ms(excess);
        Limited {
            answer: Answer::admitted(bucket.rule, shown),
            delay: Delay::enforced(ms, bucket.rule),
            cause: (ms > 0).then_some((bucket, excess)),
        }
    }

    /// Finds the zone that rejects the request, or else the longest delay.
    #[inline(always)]
    pub(crate) fn new(buckets: &'b [Bucket], dry_run: bool, summary: &Summary<'_>) -> Option<Self> {
        let (mut answer, _) = Answer::new(Status::Passed, summary);
        if summary.denied && dry_run {
            answer.status = Status::RejectedDryRun;
        }
        // nginx logs the first zone that rejects, or else the last one with the longest delay.
        let mut delay: Option<Delay> = None;
        let mut cause = None;
        // The findings are in the order of the buckets, less those that were skipped.
        let mut rest = buckets.iter();
        for finding in summary.findings() {
            let bucket = rest.find(|bucket| bucket.rule == finding.check.rule)?;
            let excess = bucket.excess(&finding.charge.verdict);
            if finding.said() == Said::Denied {
                cause = Some((bucket, excess));
                break;
            }
            let ms = bucket.delay_ms(excess);
            if !summary.denied && ms >= delay.map_or(1, |longest| longest.ms) {
                delay = Some(Delay {
                    is_enforced: !dry_run,
                    ms,
                    rule: bucket.rule,
                });
                cause = Some((bucket, excess));
            }
        }
        Some(Limited {
            answer,
            delay,
            cause,
        })
    }
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// Decides as `limit_req` does; `None` if every key is empty or the request is parked. A
    /// `dry_run` is charged like an enforced request. Zones that `trial` has charged are left out.
    /// So are the zones of the `counted` rules, which counted the request before the access checks.
    ///
    /// `exact` is the current stage if any zone is `exact`. The request is then *parked*
    /// (suspended) until the member that owns its key has answered.
    #[inline(always)]
    pub(crate) fn limit_req<'b>(
        &self,
        buckets: &'b [Bucket],
        dry_run: bool,
        exact: Option<Stage>,
        trial: Option<&Trial<'_>>,
        counted: &[RuleIdx],
        scratch: &mut Scratch,
    ) -> Option<Limited<'b>> {
        let batch = &mut scratch.batch;
        let is_first = self.request.is_first_evaluation();
        let start = self.start_sample();
        let progress = self.run(
            batch,
            |_, _, _| {},
            #[inline(always)]
            |selector| {
                // These need more than a plain charge. The mark stops the pipeline after the
                // selection, so that `finish_buckets` charges.
                if dry_run || exact.is_some() {
                    selector.mark_rare();
                }
                for bucket in buckets {
                    let is_in_trial = trial.is_some_and(|trial| trial.charge_of(bucket).is_some());
                    if is_in_trial || counted.contains(&bucket.rule) {
                        continue;
                    }
                    // An empty key exempts the request. That is counted once, and not again after a
                    // wait or a redirect.
                    match self.request.value(Variable::Binding(bucket.rule, 0)) {
                        Some(value @ [_, ..]) => self.add_bucket(bucket, value, dry_run, selector),
                        _ if exact.is_some() && self.request.is_resumed() => {}
                        Some(_) if is_first => self.count_outcome(bucket.rule, Counter::Absent),
                        Some(_) => {}
                        None => self.count_outcome(bucket.rule, Counter::Unreadable),
                    }
                }
            },
        );
        match Unfinished::unless(progress, start) {
            // Admitted at once, which a dry run never is.
            Ok(summary) => self.limited(buckets, false, start, &summary),
            Err(unfinished) => self.finish_buckets(buckets, dry_run, exact, unfinished, batch),
        }
    }

    /// Continues with buckets that have denied the request, or that are not charged yet.
    ///
    /// For an exact zone, `begin` asks the key's owner, and returns false if the request is parked.
    /// `conclude` then ends the owner's grant, once the request is decided.
    #[inline(never)]
    pub(crate) fn finish_buckets<'b>(
        &self,
        buckets: &'b [Bucket],
        dry_run: bool,
        exact: Option<Stage>,
        Unfinished { start, charged }: Unfinished,
        batch: &mut Batch,
    ) -> Option<Limited<'b>> {
        let charged = match charged {
            Some(charged) => charged,
            None => {
                let now = self.now(batch);
                if exact.is_some_and(|stage| !self.request.begin(stage, batch, self, now)) {
                    return None;
                }
                self.charge(batch, now)
            }
        };
        let denial = if dry_run {
            Counter::WouldDeny
        } else {
            Counter::Denied
        };
        let summary = batch.report(charged, |finding, denied| {
            self.record(finding, denied, denial)
        });
        let limited = self.limited(buckets, dry_run, start, &summary);
        if let Some(stage) = exact {
            let decided = Decided::of(&summary, charged.now());
            self.request.conclude(stage, batch, self, decided);
        }
        limited
    }

    /// Counts and samples the request as a whole. It counts once in the totals, unless a later
    /// location rejects it. `None` if no bucket had a key.
    #[inline(always)]
    fn limited<'b>(
        &self,
        buckets: &'b [Bucket],
        dry_run: bool,
        start: Option<Instant>,
        summary: &Summary<'_>,
    ) -> Option<Limited<'b>> {
        self.finish_sample(start, summary);
        let matched = !summary.checks().is_empty();
        let rejected = summary.denied && !dry_run;
        if self.request.is_first_evaluation() || rejected {
            self.note_request(rejected, matched);
        }
        if !matched {
            return None;
        }
        Limited::new(buckets, dry_run, summary)
    }

    /// For how long [`Evaluator::limit_req`] would reject the request, if at all. Charges nothing.
    #[cold]
    pub(crate) fn buckets_wait_ns(&self, buckets: &[Bucket], scratch: &mut Scratch) -> Option<u64> {
        let batch = &mut scratch.batch;
        batch.select(
            self,
            |_, _, _| {},
            |selector| {
                for bucket in buckets {
                    let value = self.request.value(Variable::Binding(bucket.rule, 0));
                    if let Some(value @ [_, ..]) = value {
                        self.add_bucket(bucket, value, false, selector);
                    }
                }
            },
        );
        let now = self.now(batch);
        batch.preview(self, now).enforced?.shown().denied_for_ns
    }

    /// Adds the check of one bucket, with this location's burst as its limit.
    #[inline(always)]
    fn add_bucket(
        &self,
        bucket: &Bucket,
        value: &[u8],
        dry_run: bool,
        selector: &mut Selector<'_, Self, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        let rule = bucket.rule;
        let Some(key) = selector.key_of_value(rule, value) else {
            return;
        };
        let applies = Applies {
            rule,
            key,
            limit: bucket.depth,
            counted: Counted::Now,
        };
        let mut check = Check::new(applies, self.locate(rule), Mode::Enforce, Cost::ONE);
        check.is_trial = dry_run;
        let table = self.table();
        // Any state but `Off` makes the pipeline apply the rule's `ban`. The demand is a quick
        // test.
        if table.demand(rule) != Demand::Count && table.ban_seconds(rule).is_some() {
            check.ban = BanState::Clear;
        }
        selector.add_check(check);
    }

    /// The longest delay among the rules that [`Evaluator::finish_rules`] has just decided.
    pub(crate) fn delay(&self, scratch: &Scratch) -> Option<Delay> {
        let findings = scratch.batch.findings();
        findings.filter_map(|finding| self.delay_of(finding)).max()
    }

    /// The delay that a rule with `delay` imposes.
    fn delay_of(&self, finding: Finding<'_>) -> Option<Delay> {
        let check = finding.check;
        // `delay` is how much of the burst passes without a wait.
        let undelayed = self.table().delay(check.rule)?;
        let sub = &self.catalog.zones[usize::from(check.zone)].subs[usize::from(check.index)];
        let ms = finding.delay_ns(&sub.plan, undelayed) / 1_000_000;
        if ms == 0 {
            return None;
        }
        Some(Delay {
            is_enforced: check.mode == Mode::Enforce,
            ms,
            rule: check.rule,
        })
    }

    /// As [`Evaluator::limit_req`], without charging again what `trial` has charged.
    #[cold]
    pub(crate) fn limit_req_after<'b>(
        &self,
        trial: &Trial<'_>,
        buckets: &'b [Bucket],
        exact: Option<Stage>,
        counted: &[RuleIdx],
        scratch: &mut Scratch,
    ) -> Option<Limited<'b>> {
        let judged = buckets
            .iter()
            .filter(|bucket| !counted.contains(&bucket.rule))
            .filter_map(|bucket| Some(judge(bucket, trial.charge_of(bucket)?)));
        if let Some(rejected) = judged.clone().find(is_rejected) {
            // The pipeline has not seen this rejection, so it is counted here.
            let (bucket, _) = rejected.cause?;
            let Location { zone, index } = self.locate(bucket.rule);
            let add = self.zone(zone)?.counters(self.worker, index.into())?;
            add(Counter::Denied, 1);
            self.first_zone()?.note_request(true, true);
            return Some(rejected);
        }
        let fresh = self.limit_req(buckets, false, exact, Some(trial), counted, scratch);
        // A rejection wins over any delay, and otherwise the longest delay wins.
        let all = judged.chain(fresh);
        all.max_by_key(|limited| (is_rejected(limited), limited.delay.map(|delay| delay.ms)))
    }
}

/// The charge of a dry run to one zone.
#[derive(Clone, Copy)]
pub(crate) struct Charged {
    rule: RuleIdx,
    /// See [`Bucket::excess`].
    excess: u64,
    shown: Shown,
}

/// One location's dry run. It lives in the request's pool.
pub(crate) struct Trial<'r> {
    pub(crate) stage: Stage,
    /// Its charge to each zone.
    pub(crate) charged: &'r [Charged],
    /// The dry run before it, in an earlier stage or location.
    pub(crate) previous: Option<&'r Trial<'r>>,
}

impl Trial<'_> {
    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |trial| trial.previous)
    }

    /// Whether a further dry run in `stage` is skipped, since one has been made. nginx also
    /// evaluates `limit_req` only once for a request.
    pub(crate) fn covers(&self, stage: Stage) -> bool {
        self.history().any(|trial| trial.stage.covers(stage))
    }

    pub(super) fn charge_of(&self, bucket: &Bucket) -> Option<&Charged> {
        let mut all = self.history().flat_map(|trial| trial.charged);
        all.find(|charged| charged.rule == bucket.rule)
    }
}

impl<'r> State<'r> {
    /// The rules of the zones that have limited the request before access checks.
    pub(crate) fn counted_zones(&self) -> &'r [RuleIdx] {
        self.latest(Stage::LimitReq)
            .map_or(&[], |evaluation| evaluation.counted)
    }
}

impl Scratch {
    /// The rules of the zones that the latest decision has counted, or judged by a `trial`.
    pub(crate) fn counted_zones<'s>(
        &'s self,
        buckets: &'s [Bucket],
        trial: Option<&'s Trial<'s>>,
    ) -> impl Iterator<Item = RuleIdx> + 's {
        let counted = buckets.iter().filter(move |bucket| {
            let mut checks = self.batch.checks.iter();
            checks.any(|check| check.rule == bucket.rule)
                || trial.is_some_and(|trial| trial.charge_of(bucket).is_some())
        });
        counted.map(|bucket| bucket.rule)
    }

    /// What the dry run that was just decided has charged. That is nothing if any zone would have
    /// rejected the request, and leaves out the zones that failed open.
    pub(crate) fn charged<'s>(
        &'s self,
        buckets: &'s [Bucket],
    ) -> impl Iterator<Item = Charged> + 's {
        let passed = self.batch.findings().all(|f| f.said() == Said::Allowed);
        let findings = self.batch.findings();
        let counted = findings.filter(move |f| passed && f.charge.fail_open.is_none());
        counted.filter_map(|finding| {
            let bucket = buckets.iter().find(|b| b.rule == finding.check.rule)?;
            Some(Charged {
                rule: bucket.rule,
                excess: bucket.excess(&finding.charge.verdict),
                shown: finding.shown(),
            })
        })
    }
}

fn is_rejected(limited: &Limited<'_>) -> bool {
    limited.answer.status == Status::Rejected
}

/// Applies a bucket's own burst and delay to the charge of a dry run.
fn judge<'b>(bucket: &'b Bucket, charged: &Charged) -> Limited<'b> {
    let Charged {
        rule,
        excess,
        mut shown,
    } = *charged;
    shown.denied_for_ns = bucket.wait_ns(excess);
    let (status, ms) = match shown.denied_for_ns {
        Some(_) => (Status::Rejected, 0),
        None => (Status::Passed, bucket.delay_ms(excess)),
    };
    Limited {
        answer: Answer {
            status,
            shown: Some((rule, shown)),
            in_headers: true,
        },
        delay: Delay::enforced(ms, rule),
        cause: (ms > 0 || status == Status::Rejected).then_some((bucket, excess)),
    }
}
