//! Acts on a decision: adds headers, logs it, and delays or rejects the request.
//!
//! A request can be evaluated several times, in different stages and after redirects. Its headers
//! describe the limit that denies it, or else the limit with the least quota left.

use gabion_admit::headers::{Families, RuleText, Shown};
use ngx::ffi::{ngx_int_t, ngx_uint_t};

use super::context::Context;
use super::log::LineThrottle;
use super::subject::Subject;
use super::{code, log};
use crate::request::answer::{Answer, InHeaders, Status};
use crate::request::evaluate::{Delay, Sent};
use crate::request::lines::shown_fields;
use gabion_rule::LogLine;

/// Added to the log line of a rejection if the cluster's limit had room, but this member had used
/// the share of it that pacing allows.
const ON_SHARE: &str = ", on this member's share";

impl<'r> Context<'r> {
    /// Adds the headers, logs the decision, and rejects the request if it is denied.
    pub(super) fn respond(&self, answer: &Answer, in_headers: &InHeaders) -> ngx_int_t {
        let families = self.loc.level.families();
        let mut sent = Ok(());
        if families != Families::NONE
            && let Some((rule, shown)) = in_headers
        {
            sent = self.add_limit_headers(families, *rule, &self.bound(*rule).text, shown);
        }
        let denial_headers = self.denial_headers(answer);
        for (name, value) in denial_headers {
            if sent.is_ok() {
                sent = self.r.add_header(name, value.as_bytes());
            }
        }
        // A rule's own header replaces a rate-limit header of the same name.
        if !denial_headers.is_empty() {
            self.r.deduplicate_headers();
        }
        if sent.is_err() {
            self.line(
                log::WARN,
                "there is no memory for response headers; they are left out",
                "headers_omitted",
            );
        }
        self.log_decision(answer);
        match answer.status {
            Status::Rejected => self.reject(answer, self.loc.level.status()),
            _ => code::DECLINED,
        }
    }

    /// The headers that the rejecting rule adds, if there is one.
    #[inline]
    fn denial_headers(&self, answer: &Answer) -> &'r [(String, String)] {
        let (Status::Rejected, Some((rule, _))) = (answer.status, answer.shown) else {
            return &[];
        };
        let bound = self.ready.catalog.rules.get(usize::from(rule));
        let denial = bound.and_then(|bound| bound.rule.denial.as_ref());
        denial.map_or(&[], |denial| &denial.headers)
    }

    /// Adds rate-limit headers. Those of a tighter limit in an earlier evaluation stay, unless this
    /// limit denies the request.
    pub(super) fn add_limit_headers(
        &self,
        families: Families,
        index: u16,
        rule: &'r RuleText,
        shown: &Shown,
    ) -> Result<(), ()> {
        // Nobody sees the headers of a subrequest.
        if !self.r.is_main() {
            return Ok(());
        }
        let Some(state) = self.r.state() else {
            return Ok(());
        };
        let earlier = state.in_headers.get();
        let is_looser = earlier.is_some_and(|sent| sent.shown.remaining() < shown.remaining());
        if is_looser && shown.denied_for_ns.is_none() {
            return Ok(());
        }
        let sent = Sent {
            families,
            rule,
            shown: *shown,
            limit: state.full_limit(index, shown),
        };
        self.r.add_limit_headers(&sent)?;
        state.in_headers.set(Some(sent));
        if earlier.is_some() {
            self.r.deduplicate_headers();
        }
        Ok(())
    }

    /// Logs a rule's delay and, unless it is a dry run, waits.
    pub(super) fn delay(&self, delay: Delay) -> ngx_int_t {
        let Delay {
            is_enforced,
            ms,
            rule,
        } = delay;
        let (mode, event) = if is_enforced {
            ("", "request_delayed")
        } else {
            (", dry run", "request_delayed_dry_run")
        };
        let name = &self.bound(rule).rule.name;
        self.write(
            log::milder(log::of(self.loc.level.severity())),
            format_args!(
                "gabion: delaying request{mode}, rule \"{name}\", by {ms} ms event={event}"
            ),
        );
        self.wait(delay)
    }

    /// Counts a delay and, unless it is a dry run, waits.
    #[cold]
    pub(super) fn wait(&self, delay: Delay) -> ngx_int_t {
        if let Some(evaluator) = self.evaluator() {
            evaluator.count_delay(delay);
        }
        if delay.is_enforced {
            self.r.delay(delay.ms)
        } else {
            code::DECLINED
        }
    }

    /// Rejects the request. The status and the body are the rule's own, or else the location's.
    /// Without a body, returning the status triggers nginx's error page.
    pub(super) fn reject(&self, answer: &Answer, status: u16) -> ngx_int_t {
        // If a redirect has led here, the request still pays for the upstreams that it has used.
        self.charge_before_redirect();
        let rule = answer.shown.map(|(rule, _)| rule);
        // A rule with `charge`, which counts only certain statuses, may limit failed logins. Its
        // error page inherits `auth_basic`, and would otherwise still tell a right guess from a
        // wrong one.
        if rule.is_some_and(|rule| self.bound(rule).rule.charge.is_some()) {
            self.r.discard_credentials();
        }
        let denial = rule.and_then(|rule| self.bound(rule).rule.denial.as_ref());
        let status = denial.and_then(|denial| denial.status).unwrap_or(status);
        let of_rule = rule.and_then(|at| self.compiled(at)?.body.as_ref());
        if let Some(body) = of_rule.or(self.loc.body.as_deref())
            && let Some(text) = body.render(self.r)
        {
            return self.r.finish(status, &body.content_type, text);
        }
        ngx_int_t::try_from(status).unwrap_or(429)
    }
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// Logs a rejection, and at debug level any decision.
    #[inline(always)]
    pub(super) fn log_decision(&self, answer: &Answer) {
        if self.logs(log::DEBUG) {
            self.log_debug_line(answer);
        }
        match answer.status {
            Status::Rejected => {
                let level = log::of(self.loc.level.severity());
                self.log_rejection(answer, level, "", "request_rejected");
            }
            Status::RejectedDryRun => {
                let level = log::milder(log::of(self.loc.level.severity()));
                self.log_rejection(answer, level, ", dry run", "request_rejected_dry_run");
            }
            _ => {}
        }
    }

    /// Logs the rule that denies. `how` is added to the message, to mark a dry run.
    #[inline(always)]
    fn log_rejection(&self, answer: &Answer, level: ngx_uint_t, how: &str, event: &str) {
        let Some((rule, shown)) = &answer.shown else {
            return;
        };
        if !self.logs(level) {
            return;
        }
        let bound = self.bound(*rule);
        let wait_s = gabion_admit::retry_after_seconds(shown.denied_for_ns.unwrap_or(0));
        let name = &bound.rule.name;
        let limit = self.full_limit(*rule, shown);
        let on = if shown.is_on_share() { ON_SHARE } else { "" };
        let why = format_args!("{how}, rule \"{name}\", limit {limit}{on}, retry in {wait_s} s");
        match &bound.rule.log {
            Some(line) => self.line(
                level,
                &format!("{}{why}", self.describe(*rule, line)),
                event,
            ),
            // This line has no text of the client's, and so needs no escaping.
            None => self.write(
                level,
                format_args!("gabion: {}{why} event={event}", R::LIMITING),
            ),
        }
    }

    /// The rule's limit in 64 bits. `shown` has only 32, so the state keeps a larger one.
    fn full_limit(&self, rule: u16, shown: &Shown) -> u64 {
        match self.r.pool().state() {
            Some(state) => state.full_limit(rule, shown),
            None => shown.reading.limit.into(),
        }
    }

    /// The start of a rejection's log line: the message and the attributes in the rule's `log`.
    // spec: pol-21
    fn describe(&self, rule: u16, line: &LogLine) -> String {
        let message = line.message.as_deref().unwrap_or(R::LIMITING);
        let mut text = message.to_owned();
        if let Some(evaluator) = self.evaluator() {
            let formatter = &self.ready.settings.formatter;
            text += &evaluator.with_log_values(rule, |values| shown_fields(values, formatter));
        }
        text
    }

    #[cold]
    fn log_debug_line(&self, answer: &Answer) {
        let mut text = format!("decided: {}", answer.status.word());
        if let Some((rule, shown)) = answer.shown
            && let Some(bound) = self.ready.catalog.rules.get(usize::from(rule))
        {
            let name = &bound.rule.name;
            let left = shown.remaining();
            let limit = shown.reading.limit;
            text += &format!(", rule \"{name}\", {left} of {limit} left");
        }
        self.line(log::DEBUG, &text, "decision");
    }

    pub(super) fn logs(&self, level: ngx_uint_t) -> bool {
        self.r.log().enabled(level)
    }

    pub(super) fn line(&self, level: ngx_uint_t, text: &str, event: &str) {
        self.r.with_masked_log(|log| log.line(level, text, event));
    }

    /// Logs `text` as it is, without allocating.
    pub(super) fn write(&self, level: ngx_uint_t, text: std::fmt::Arguments<'_>) {
        if self.logs(level) {
            self.r.with_masked_log(|log| log.write(level, text));
        }
    }

    /// Logs a line unless one of its kind was logged recently.
    #[cold]
    pub(super) fn throttled(
        &self,
        kind: &LineThrottle,
        level: ngx_uint_t,
        event: &str,
        text: &dyn Fn() -> String,
    ) {
        if !self.logs(level) {
            return;
        }
        if let Some(held_back) = kind.pass() {
            let text = format!("{} ({held_back} more were not logged)", text());
            self.line(level, &text, event);
        }
    }
}
