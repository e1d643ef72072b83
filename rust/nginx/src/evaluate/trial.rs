//! Enforces `gabion_limit_req` on a request that has been through a dry run of it.
//!
//! A dry run charges its zones. If the target of a redirect enforces one of them, it judges that
//! charge by its own burst and delay, so the request is limited and still counts once.

use std::iter;

use gabion::admit::headers::Shown;
use gabion::pipeline::Rules as _;
use gabion::rule::RuleIdx;
use gabion::stats::{Counter, Said};

use super::{Delay, Evaluator, Limited, RequestContext, Scratch, Stage, State};
use crate::answer::{Answer, Status};
use crate::limit_req::Bucket;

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
    pub(crate) charged: &'r [Charged],
    pub(crate) previous: Option<&'r Trial<'r>>,
}

impl Trial<'_> {
    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |trial| trial.previous)
    }

    /// Whether a further dry run in `stage` is skipped, as in nginx.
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

    /// What the dry run that was just decided has charged, unless it found the request excessive.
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

impl<R: RequestContext> Evaluator<'_, R> {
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
            let (bucket, _) = rejected.cause?;
            let (zone, index) = self.locate(bucket.rule);
            let add = self.zone(zone)?.counters(self.worker, index.into())?;
            add(Counter::Denied, 1);
            self.first_zone()?.note_request(true, true);
            return Some(rejected);
        }
        let fresh = self.limit_req(buckets, false, exact, Some(trial), counted, scratch);
        let all = judged.chain(fresh);
        all.max_by_key(|limited| (is_rejected(limited), limited.delay.map(|delay| delay.ms)))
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
