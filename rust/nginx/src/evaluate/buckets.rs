//! Token buckets that delay requests: `gabion_limit_req` zones, and rules with `delay`.

use gabion::admit::headers::Shown;
use gabion::admit::{Reading, Verdict};
use gabion::pipeline::bans::BanState;
use gabion::pipeline::internal::lifecycle::Decided;
use gabion::pipeline::{Check, Cost, Finding, Rules, Summary};
use gabion::rule::{Applies, Counted, Mode, RuleIdx};
use gabion::stats::{Counter, Said};

use super::{Evaluator, RequestContext, Scratch, Stage, Trial, Variable};
use crate::answer::{Answer, Status};
use crate::limit_req::Bucket;

/// How long an admitted request waits. An enforced delay is greater than any dry run's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Delay {
    pub(crate) is_enforced: bool,
    pub(crate) ms: u64,
    pub(crate) rule: RuleIdx,
}

impl Delay {
    /// `None` for no time at all.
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
    /// The zone that rejects or delays the request, and its excess.
    pub(crate) cause: Option<(&'b Bucket, u64)>,
}

impl<'b> Limited<'b> {
    /// The result of one enforced bucket that has admitted the request.
    #[inline(always)]
    pub(crate) fn admitted(bucket: &'b Bucket, reading: Reading) -> Self {
        let excess = bucket.excess(&Verdict::allowed(reading));
        let ms = bucket.delay_ms(excess);
        let shown = Shown {
            reading,
            denied_for_ns: None,
        };
        Limited {
            answer: Answer {
                status: Status::Passed,
                shown: Some((bucket.rule, shown)),
                in_headers: true,
            },
            delay: Delay::enforced(ms, bucket.rule),
            cause: (ms > 0).then_some((bucket, excess)),
        }
    }

    #[inline(always)]
    pub(crate) fn new(buckets: &'b [Bucket], dry_run: bool, summary: &Summary<'_>) -> Option<Self> {
        let (mut answer, _) = Answer::new(Status::Passed, summary);
        if summary.denied && dry_run {
            answer.status = Status::RejectedDryRun;
        }
        // nginx logs the first zone that rejects, or else the last one with the longest delay.
        let mut delay: Option<Delay> = None;
        let mut cause = None;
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
    /// `dry_run` is charged like an enforced request. Zones that `trial` has charged are left out,
    /// as are those of the `counted` rules. `exact` is the stage, if any zone asks owners.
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
        batch.checks.clear();
        for bucket in buckets {
            let is_in_trial = trial.is_some_and(|trial| trial.charge_of(bucket).is_some());
            if is_in_trial || counted.contains(&bucket.rule) {
                continue;
            }
            match self.request.value(Variable::Binding(bucket.rule, 0)) {
                Some([]) | None if exact.is_some() && self.request.is_resumed() => {}
                Some([]) if is_first => self.count_outcome(bucket.rule, Counter::Absent),
                Some([]) => {}
                Some(value) => batch
                    .checks
                    .extend(self.bucket_check(bucket, value, dry_run)),
                None => self.count_outcome(bucket.rule, Counter::Unreadable),
            }
        }
        let denial = if dry_run {
            Counter::WouldDeny
        } else {
            Counter::Denied
        };
        let matched = !batch.checks.is_empty();
        let now_ns = self.now_ns(batch);
        if let Some(stage) = exact {
            if !self.request.begin(stage, batch, self, now_ns) {
                return None;
            }
        }
        let summary = batch.decide(self, now_ns, |finding, denied| {
            self.record(finding, denied, denial)
        });
        self.finish_sample(start, &summary);
        let rejected = summary.denied && !dry_run;
        if is_first || rejected {
            self.note_request(rejected, matched);
        }
        let limited = if matched {
            Limited::new(buckets, dry_run, &summary)
        } else {
            None
        };
        if let Some(stage) = exact {
            let decided = Decided::of(&summary, now_ns);
            self.request.conclude(stage, batch, self, decided);
        }
        limited
    }

    /// Whether [`Evaluator::limit_req`] would reject the request.
    #[cold]
    pub(crate) fn buckets_refuse(&self, buckets: &[Bucket], scratch: &mut Scratch) -> bool {
        let batch = &mut scratch.batch;
        batch.checks.clear();
        for bucket in buckets {
            let value = self.request.value(Variable::Binding(bucket.rule, 0));
            if let Some(value @ [_, ..]) = value {
                batch.checks.extend(self.bucket_check(bucket, value, false));
            }
        }
        let now_ns = self.now_ns(batch);
        batch.preview(self, now_ns).denied
    }

    #[inline(always)]
    fn bucket_check(&self, bucket: &Bucket, value: &[u8], dry_run: bool) -> Option<Check> {
        let rule = bucket.rule;
        let applies = Applies {
            rule,
            key: self
                .table()
                .key(self.hasher, rule, &[(b"key", value)], self.generation(rule))?,
            limit: bucket.depth,
            counted: Counted::Now,
        };
        let mut check = Check::new(applies, self.locate(rule), Mode::Enforce, Cost::ONE);
        check.is_trial = dry_run;
        if self.table().extensions(rule).ban_seconds.is_some() {
            check.ban = BanState::Clear;
        }
        Some(check)
    }

    /// The longest delay among the rules that [`Evaluator::evaluate`] has just decided.
    pub(crate) fn delay(&self, scratch: &Scratch) -> Option<Delay> {
        let findings = scratch.batch.findings();
        findings.filter_map(|finding| self.delay_of(finding)).max()
    }

    fn delay_of(&self, finding: Finding<'_>) -> Option<Delay> {
        let check = finding.check;
        let undelayed = self.table().extensions(check.rule).delay?;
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
}
