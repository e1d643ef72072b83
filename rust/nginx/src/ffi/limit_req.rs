//! Applies `gabion_limit_req` to a request, with the log lines of nginx's `limit_req`.
//!
//! The usual location has a single token bucket that admits the request at once, and takes a short
//! path without rule selection. Everything else goes through [`Context::select_buckets`].

use std::hint::cold_path;
use std::slice;

use gabion_rule::RuleIdx;
use ngx::ffi::ngx_int_t;

use super::conf::Limits;
use super::context::Context;
use super::subject::Subject as _;
use super::{code, log};
use crate::config::limit_req::Bucket;
use crate::request::answer::{Answer, Status};
use crate::request::evaluate::{
    Delay, Evaluation, Limited, Pass, Scratch, Stage, State, Trial, Unfinished,
};

impl<'r> Context<'r> {
    /// Decides the request under the level's buckets, and returns the phase handler's result.
    ///
    /// The short path needs a request that the module has not seen before (`is_first`), since
    /// another may have been counted already. Unlike a rule, a zone has no bound on its key's
    /// length, hence `u64::MAX`.
    #[inline(never)]
    pub(super) fn limit_req(&self, stage: Stage, limits: &'r Limits) -> ngx_int_t {
        let (Some(sole), [bucket], true) = (limits.sole_bucket, &*limits.buckets, self.is_first)
        else {
            cold_path();
            return self.select_buckets(stage, limits);
        };
        let mut scratch = self.ready.scratch.borrow_mut();
        let evaluator = self.evaluator();
        let result =
            evaluator.and_then(|evaluator| evaluator.run_sole(sole, u64::MAX, &mut scratch.batch));
        drop(scratch);
        let shown = match result {
            Some(Ok(shown)) => shown,
            Some(Err(unfinished)) => return self.finish_sole_bucket(stage, limits, unfinished),
            // The short path does not apply after all, as when the key is empty.
            None => {
                cold_path();
                return self.select_buckets(stage, limits);
            }
        };
        let limited = Limited::admitted(bucket, shown);
        if limited.delay.is_some() || self.loc.level.headers.is_some() {
            cold_path();
            return self.act_on_sole_bucket(stage, limits, Limited::admitted(bucket, shown));
        }
        let evaluation = Evaluation {
            counted: slice::from_ref(&bucket.rule),
            ..Evaluation::new(limited.answer, None)
        };
        self.remember(stage, evaluation);
        code::DECLINED
    }

    /// Continues with a location's only bucket, which has not admitted the request at once.
    #[cold]
    #[inline(never)]
    fn finish_sole_bucket(
        &self,
        stage: Stage,
        limits: &'r Limits,
        unfinished: Unfinished,
    ) -> ngx_int_t {
        let limited = self.evaluator().and_then(|evaluator| {
            // A sole bucket is neither a dry run nor exact, which is what the pair says.
            let batch = &mut self.ready.scratch.borrow_mut().batch;
            evaluator.finish_buckets(&limits.buckets, false, None, unfinished, batch)
        });
        match limited {
            Some(limited) => self.act_on_sole_bucket(stage, limits, limited),
            None => code::DECLINED,
        }
    }

    #[inline(never)]
    fn act_on_sole_bucket(
        &self,
        stage: Stage,
        limits: &'r Limits,
        limited: Limited<'_>,
    ) -> ngx_int_t {
        let counted = slice::from_ref(&limits.buckets[0].rule);
        self.act_on(stage, &limits.buckets, counted, limited, None)
    }

    /// The general path: several buckets, dry runs, exact zones, and requests that were redirected.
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
        // These zones have counted the request before the access checks, and are left out.
        let earlier = state.map_or(&[][..], State::counted_zones);
        let mut scratch = self.ready.scratch.borrow_mut();
        // `previous` is a dry run before a redirect, which has already charged its zones. Another
        // dry run is skipped as in nginx, and an enforcing location judges that charge instead of
        // repeating it.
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
        // No zone applies: every key is empty or counted already, or the dry run was skipped.
        let Some(limited) = limited else {
            return code::DECLINED;
        };
        if dry_run {
            state
                .trial
                .set(self.store_trial(stage, buckets, &scratch, previous));
        }
        // The stage after access checks must know these zones, so as not to count them again.
        let counted = if limits.buckets_may_recur && !dry_run {
            self.r
                .pool()
                .collect(scratch.counted_zones(buckets, previous))
        } else {
            None
        };
        // Sending a response calls back into the module, which may borrow the scratch buffers
        // again.
        drop(scratch);
        let counted = counted.unwrap_or_default();
        self.act_on(stage, buckets, counted, limited, Some(state))
    }

    /// Stores the result, adds headers, and delays or rejects the request. Only a request with a
    /// `state` can be in a dry run, or have been in one. `counted` has the rules of the zones that
    /// have counted the request.
    #[inline(always)]
    fn act_on(
        &self,
        stage: Stage,
        buckets: &'r [Bucket],
        counted: &'r [RuleIdx],
        limited: Limited<'_>,
        state: Option<&State<'r>>,
    ) -> ngx_int_t {
        let dry_run = state.is_some() && self.loc.limit_req.is_dry_run();
        let mut evaluation = Evaluation::new(limited.answer, limited.delay);
        // A dry run leaves the stage open, so that the target of a redirect can still enforce.
        if dry_run {
            evaluation.is_final = false;
        } else if evaluation.is_final {
            evaluation.counted = counted;
        }
        evaluation.previous = state.and_then(|state| state.latest(stage));
        let Some(answer) = self.remember(stage, evaluation) else {
            return code::DECLINED;
        };
        if !dry_run && self.loc.level.headers.is_some() {
            self.add_bucket_headers(stage, buckets, answer);
        }
        // The cause is the bucket that rejects or delays the request, with its excess.
        match limited.cause {
            Some((bucket, excess)) => self.enforce(answer, bucket, excess, limited.delay, dry_run),
            None => code::DECLINED,
        }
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

    /// Logs why a zone rejects or delays the request, and does that.
    #[inline(never)]
    fn enforce(
        &self,
        answer: &Answer,
        bucket: &Bucket,
        excess: u64,
        delay: Option<Delay>,
        dry_run: bool,
    ) -> ngx_int_t {
        let level = &self.loc.limit_req;
        let (severity, action, comma) = match (log::of(level.severity()), delay) {
            (severity, None) => (severity, "limiting requests", ""),
            (severity, Some(_)) => (log::milder(severity), "delaying request", ","),
        };
        let mode = if dry_run { ", dry run" } else { "" };
        let zone = &bucket.zone;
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

    /// Adds the rate-limit headers of a zone. nginx's `limit_req` sends none, so a zone has them
    /// only under an explicit `gabion_headers`.
    #[inline(never)]
    fn add_bucket_headers(&self, stage: Stage, buckets: &'r [Bucket], answer: &Answer) {
        let (Some(families), Some((rule, mut shown))) = (self.loc.level.headers, answer.shown)
        else {
            return;
        };
        if answer.status == Status::Rejected {
            // A retry must pass the location's rules too, so `Retry-After` is the longer of the two
            // waits.
            shown.denied_for_ns = shown.denied_for_ns.max(self.rules_wait_ns(stage));
        }
        if let Some(bucket) = buckets.iter().find(|bucket| bucket.rule == rule) {
            // Without memory for headers the decision still stands.
            let _ = self.add_limit_headers(families, rule, &bucket.text, &shown);
        }
    }

    /// For how long the level's rules would deny the request, if at all.
    #[cold]
    fn rules_wait_ns(&self, stage: Stage) -> Option<u64> {
        let limits = self.loc.limits_of(stage);
        if limits.rules.is_empty() && limits.domain.is_none() {
            return None;
        }
        // Nothing is charged here, so the pass only affects logging. Unlike `Pass::Whole`, this one
        // does not report forwarded headers from an untrusted peer.
        let scope = limits.scope(stage, Pass::Overdrafts);
        let mut scratch = self.ready.scratch.borrow_mut();
        self.evaluator()?.rules_wait_ns(&scope, &mut scratch)
    }
}
