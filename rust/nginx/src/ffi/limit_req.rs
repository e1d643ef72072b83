//! Applies `gabion_limit_req` to a request, with the log lines of nginx's `limit_req`.

use std::slice;

use gabion::admit::Reading;
use gabion::rule::RuleIdx;
use ngx::ffi::ngx_int_t;

use super::conf::Limits;
use super::context::Context;
use super::subject::Subject as _;
use super::{code, log};
use crate::answer::{Answer, Status};
use crate::evaluate::{Begun, Evaluation, Limited, Scratch, Stage, State, Trial};
use crate::limit_req::Bucket;

impl<'r> Context<'r> {
    #[inline(never)]
    pub(super) fn limit_req(&self, stage: Stage, limits: &'r Limits) -> ngx_int_t {
        if !self.is_first {
            return self.select_buckets(stage, limits);
        }
        let (Some(prepared), [bucket]) = (&limits.prepared_bucket, &*limits.buckets) else {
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
        match self.decide_prepared_bucket(limits, begun) {
            Some(limited) => self.enforce_prepared(stage, limits, limited),
            None => self.select_buckets(stage, limits),
        }
    }

    /// `None` if the request needs the general path.
    #[inline(always)]
    fn decide_prepared_bucket(&self, limits: &'r Limits, begun: Begun) -> Option<Limited<'r>> {
        let mut prepared = limits.prepared_bucket.as_ref()?.borrow_mut();
        let summary = self
            .evaluator()?
            .decide_prepared::<true>(&mut prepared, begun)?;
        Limited::new(&limits.buckets, false, &summary)
    }

    #[inline(never)]
    fn select_buckets(&self, stage: Stage, limits: &'r Limits) -> ngx_int_t {
        let buckets = &*limits.buckets;
        let dry_run = self.loc.limit_req.is_dry_run();
        let state = self.r.state();
        let exact = limits.has_exact_buckets.then_some(stage);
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
            state
                .trial
                .set(self.store_trial(stage, buckets, &scratch, previous));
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

    /// Keeps what a dry run has just charged; `None` if nginx is out of memory.
    fn store_trial(
        &self,
        stage: Stage,
        buckets: &[Bucket],
        scratch: &Scratch,
        previous: Option<&'r Trial<'r>>,
    ) -> Option<&'r Trial<'r>> {
        let charged = self.r.pool().collect(scratch.charged(buckets))?;
        Some(self.r.pool().store(Trial {
            stage,
            charged,
            previous,
        })?)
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
        if dry_run {
            evaluation.is_final = false;
        } else if evaluation.is_final {
            evaluation.counted = counted;
        }
        evaluation.previous = state.and_then(|state| state.latest(stage));
        let Some(answer) = self.remember(stage, evaluation) else {
            return code::DECLINED;
        };
        if !dry_run {
            self.add_bucket_headers(buckets, answer);
        }
        let Some((Bucket { zone, .. }, excess)) = cause else {
            return code::DECLINED;
        };
        let (severity, action, comma) = match (log::of(level.severity()), delay) {
            (severity, None) => (severity, "limiting requests", ""),
            (severity, Some(_)) => (log::milder(severity), "delaying request", ","),
        };
        let mode = if dry_run { ", dry run" } else { "" };
        let whole = excess / 1_000;
        let milli = excess % 1_000;
        self.write(
            severity,
            format_args!("{action}{mode}, excess: {whole}.{milli:03}{comma} by zone \"{zone}\""),
        );
        match delay {
            Some(delay) => self.wait(delay),
            None if answer.status == Status::Rejected => self.reject(answer, level.status()),
            None => code::DECLINED,
        }
    }

    /// Zones have headers only under an explicit `gabion_headers`.
    #[inline(always)]
    fn add_bucket_headers(&self, buckets: &'r [Bucket], answer: &Answer) {
        let (Some(families), Some((rule, shown))) = (self.loc.level.headers, &answer.shown) else {
            return;
        };
        if let Some(bucket) = buckets.iter().find(|bucket| bucket.rule == *rule) {
            // Without memory for headers the decision still stands.
            let _ = self.add_limit_headers(families, *rule, &bucket.text, shown);
        }
    }
}
