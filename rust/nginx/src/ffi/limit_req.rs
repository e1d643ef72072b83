//! Applies `gabion_limit_req` to a request, with the log lines of nginx's `limit_req`.

use std::slice;

use gabion::admit::Reading;
use gabion::rule::RuleIdx;
use ngx::ffi::ngx_int_t;

use super::ask::Asked;
use super::conf::Limits;
use super::subject::Subject as _;
use super::{code, log};
use crate::answer::Status;
use crate::evaluate::{Begun, Evaluation, Limited, Stage, State, Trial};
use crate::limit_req::Bucket;

impl<'r> Asked<'r> {
    #[inline(never)]
    pub(super) fn limit_req(&self, stage: Stage, limits: &'r Limits) -> ngx_int_t {
        let (Some(prepared), [bucket], true) =
            (&limits.prepared_bucket, &*limits.buckets, self.is_first)
        else {
            return self.select_buckets(stage, limits);
        };
        let Some(evaluator) = self.evaluator() else {
            return self.select_buckets(stage, limits);
        };
        let mut begun = evaluator.begin();
        let Some(reading) = evaluator.admit_prepared(&mut prepared.borrow_mut(), &mut begun) else {
            return self.decide_bucket(stage, limits, begun);
        };
        let limited = Limited::admitted(bucket, reading);
        if limited.delay.is_some() || self.loc.level.headers.is_some() {
            return self.enforce_admitted(stage, limits, reading);
        }
        let evaluation = Evaluation {
            counted: slice::from_ref(&bucket.rule),
            ..Evaluation::new(limited.answer, None)
        };
        self.remember(stage, evaluation);
        code::DECLINED
    }

    /// Delays an admitted request, or adds headers to its response.
    #[inline(never)]
    fn enforce_admitted(&self, stage: Stage, limits: &'r Limits, reading: Reading) -> ngx_int_t {
        let limited = Limited::admitted(&limits.buckets[0], reading);
        self.enforce_prepared(stage, limits, limited)
    }

    /// Enforces the result of a location's only bucket.
    #[inline(always)]
    fn enforce_prepared(
        &self,
        stage: Stage,
        limits: &'r Limits,
        limited: Limited<'_>,
    ) -> ngx_int_t {
        let counted = slice::from_ref(&limits.buckets[0].rule);
        self.enforce(stage, &limits.buckets, counted, limited, None)
    }

    /// Decides a prepared bucket for a key that is new or over its limit, or for a sample.
    #[inline(never)]
    fn decide_bucket(&self, stage: Stage, limits: &'r Limits, begun: Begun) -> ngx_int_t {
        let limited = limits.prepared_bucket.as_ref().and_then(|prepared| {
            let mut prepared = prepared.borrow_mut();
            let summary = self
                .evaluator()?
                .decide_prepared::<true>(&mut prepared, begun)?;
            Limited::new(&limits.buckets, false, &summary)
        });
        match limited {
            Some(limited) => self.enforce_prepared(stage, limits, limited),
            None => self.select_buckets(stage, limits),
        }
    }

    #[inline(never)]
    fn select_buckets(&self, stage: Stage, limits: &'r Limits) -> ngx_int_t {
        let (buckets, dry_run) = (&*limits.buckets, self.loc.limit_req.is_dry_run());
        let (state, exact) = (self.r.state(), limits.has_exact_buckets.then_some(stage));
        let Some(evaluator) = self.evaluator() else {
            self.report_internal_error();
            return code::DECLINED;
        };
        let previous = state.and_then(|state| state.trial.get());
        let earlier = state.map_or(&[][..], State::counted_zones);
        let mut scratch = self.ready.scratch.borrow_mut();
        let limited = match previous {
            Some(trial) if dry_run && trial.covers(stage) => None,
            Some(trial) if !dry_run => {
                evaluator.limit_req_after(trial, buckets, exact, earlier, &mut scratch)
            }
            _ => evaluator.limit_req(buckets, dry_run, exact, previous, earlier, &mut scratch),
        };
        if exact.is_some() && self.r.is_parked() {
            return code::AGAIN;
        }
        // Creating the state marks the request as seen.
        let Some(state) = state.or_else(|| self.r.state_or_default()) else {
            self.report_internal_error();
            return code::DECLINED;
        };
        let Some(limited) = limited else {
            return code::DECLINED;
        };
        if dry_run {
            let charged = self.r.pool().collect(scratch.charged(buckets));
            let trial = charged.map(|charged| Trial {
                stage,
                charged,
                previous,
            });
            state
                .trial
                .set(trial.and_then(|trial| Some(&*self.r.pool().store(trial)?)));
        }
        let counted = if limits.buckets_may_recur && !dry_run {
            self.r
                .pool()
                .collect(scratch.counted_zones(buckets, previous))
        } else {
            None
        };
        // Sending a response calls back into the module.
        drop(scratch);
        self.enforce(
            stage,
            buckets,
            counted.unwrap_or_default(),
            limited,
            Some(state),
        )
    }

    /// Only a request with a `state` can be in a dry run, or have been in one.
    #[inline(always)]
    fn enforce(
        &self,
        stage: Stage,
        buckets: &'r [Bucket],
        counted: &'r [RuleIdx],
        limited: Limited<'_>,
        state: Option<&State<'r>>,
    ) -> ngx_int_t {
        let level = &self.loc.limit_req;
        let dry_run = state.is_some() && level.is_dry_run();
        let Limited { delay, cause, .. } = limited;
        let mut evaluation = Evaluation::new(limited.answer, delay);
        evaluation.is_final &= !dry_run;
        if evaluation.is_final {
            evaluation.counted = counted;
        }
        evaluation.previous = state.and_then(|state| state.latest(stage));
        let Some(answer) = self.remember(stage, evaluation) else {
            return code::DECLINED;
        };
        if let (Some(families), Some((rule, shown)), false) =
            (self.loc.level.headers, &answer.shown, dry_run)
        {
            if let Some(bucket) = buckets.iter().find(|bucket| bucket.rule == *rule) {
                // Without memory for headers the decision still stands.
                let _ = self.add_limit_headers(families, (*rule, &bucket.text), shown);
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
        self.write(
            severity,
            format_args!("{action}{mode}, excess: {whole}.{milli:03}{comma} by zone \"{zone}\""),
        );
        match delay {
            Some(delay) => self.wait(delay),
            _ if answer.status == Status::Rejected => self.reject(answer, level.status()),
            _ => code::DECLINED,
        }
    }
}
