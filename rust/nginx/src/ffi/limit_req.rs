//! Applies `gabion_limit_req` to a request, with the log lines of nginx's `limit_req`.

use ngx::ffi::ngx_int_t;

use super::ask::Asked;
use super::conf::Limits;
use super::{code, log};
use crate::answer::Status;
use crate::evaluate::{Limited, Stage};
use crate::limit_req::Bucket;

impl Asked<'_> {
    #[inline(never)]
    pub(super) fn limit_req(&self, stage: Stage, limits: &Limits) -> ngx_int_t {
        let prepared = limits.prepared_bucket.as_ref().filter(|_| self.is_first);
        let limited = prepared.and_then(|prepared| {
            let mut prepared = prepared.borrow_mut();
            let summary = self.evaluator()?.decide_prepared::<true>(&mut prepared)?;
            Limited::new(&limits.buckets, false, &summary)
        });
        match limited {
            Some(limited) => self.enforce(stage, &limits.buckets, limited),
            None => self.select_buckets(stage, &limits.buckets),
        }
    }

    #[inline(never)]
    fn select_buckets(&self, stage: Stage, buckets: &[Bucket]) -> ngx_int_t {
        let dry_run = self.loc.limit_req.is_dry_run();
        let limited = self.evaluator().and_then(|evaluator| {
            evaluator.limit_req(buckets, dry_run, &mut self.ready.scratch.borrow_mut())
        });
        self.r.state_or_default(); // marks the request as seen
        limited.map_or(code::DECLINED, |limited| {
            self.enforce(stage, buckets, limited)
        })
    }

    #[inline(always)]
    fn enforce(&self, stage: Stage, buckets: &[Bucket], limited: Limited<'_>) -> ngx_int_t {
        let (level, dry_run) = (&self.loc.limit_req, self.loc.limit_req.is_dry_run());
        let Limited { delay, cause, .. } = limited;
        let Some(answer) = self.remember(stage, limited.answer, delay) else {
            return code::DECLINED;
        };
        if let (Some(families), Some((rule, shown)), false) =
            (self.loc.level.headers, &answer.shown, dry_run)
        {
            if let Some(bucket) = buckets.iter().find(|bucket| bucket.rule == *rule) {
                // Without memory for headers the decision still stands.
                let _ = self.add_limit_headers(families, &bucket.text, shown, false);
            }
        }
        let Some((Bucket { zone, .. }, excess)) = cause else {
            return code::DECLINED;
        };
        let (severity, action, comma) = match (log::of(level.severity()), delay) {
            (severity, None) => (severity, "limiting requests", ""),
            (severity, Some(_)) => (log::milder(severity), "delaying request", ","),
        };
        let mode = if dry_run { ", dry run" } else { "" };
        let (whole, milli) = (excess / 1_000, excess % 1_000);
        self.r.log().write(
            severity,
            format_args!("{action}{mode}, excess: {whole}.{milli:03}{comma} by zone \"{zone}\""),
        );
        match delay {
            Some(delay) if delay.is_enforced => self.r.delay(delay.ms),
            _ if answer.status == Status::Rejected => self.reject(answer, level.status()),
            _ => code::DECLINED,
        }
    }
}
