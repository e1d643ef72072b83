//! What a request is told: headers, a line in the log, a response.

use gabion::admit::headers::{full_headers, Families, RuleText, Shown};
use ngx::ffi::{ngx_int_t, ngx_uint_t};

use super::ask::Asked;
use super::log::LineThrottle;
use super::subject::Subject;
use super::{code, log};
use crate::answer::{Answer, InHeaders, Status};
use crate::catalog::Bound;
use crate::evaluate::{Delay, Sent};
use crate::lines::shown_fields;

/// What is said where the limit itself had room.
const ON_SHARE: &str = ", on this member's share";

impl<'r> Asked<'r> {
    /// Headers, log line, response.
    pub(super) fn tell(&self, answer: &Answer, in_headers: InHeaders) -> ngx_int_t {
        let shown = answer.shown.and_then(|(rule, shown)| {
            Some((self.ready.catalog.rules.get(usize::from(rule))?, shown))
        });
        let families = self.loc.level.families();
        let (mut sent, mut may_repeat) = (Ok(()), false);
        if let Some((rule, shown)) = in_headers.filter(|_| families != Families::NONE) {
            sent = self.add_limit_headers(families, (rule, &self.bound(rule).text), &shown);
        }
        if let (Status::Rejected, Some((bound, _))) = (answer.status, &shown) {
            let own = bound.rule.denial.iter().flat_map(|denial| &denial.headers);
            for (name, value) in own {
                sent = sent.and_then(|()| self.r.add_header(name, value.as_bytes()));
                may_repeat = true;
            }
        }
        if may_repeat {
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

    /// Adds rate-limit headers. Those of a tighter limit in an earlier evaluation stay.
    pub(super) fn add_limit_headers(
        &self,
        families: Families,
        (index, rule): (u16, &'r RuleText),
        shown: &Shown,
    ) -> Result<(), ()> {
        // Nobody sees the headers of a subrequest.
        let Some(state) = self.r.state().filter(|_| self.r.is_main()) else {
            return Ok(());
        };
        let earlier = state.in_headers.get();
        let is_looser = earlier.is_some_and(|sent| sent.shown.remaining() < shown.remaining());
        if is_looser && shown.denied_for_ns.is_none() {
            return Ok(());
        }
        let limit = state.full_limit(index, shown);
        full_headers(families, rule, (shown, limit), &mut |name, value| {
            self.r.add_header(name, value)
        })?;
        state.in_headers.set(Some(Sent {
            families,
            rule,
            shown: *shown,
            limit,
        }));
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
        let (mode, event) = match is_enforced {
            true => ("", "request_delayed"),
            false => (", dry run", "request_delayed_dry_run"),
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
        self.evaluator()
            .inspect(|evaluator| evaluator.count_delay(delay));
        match delay.is_enforced {
            true => self.r.delay(delay.ms),
            false => code::DECLINED,
        }
    }

    /// The rule's own body goes before the location's, and that before nginx's page.
    pub(super) fn reject(&self, answer: &Answer, status: u16) -> ngx_int_t {
        self.charge_earlier_status();
        // An error page inherits `auth_basic`, and would tell a right guess from a wrong one.
        if (answer.shown).is_some_and(|(rule, _)| self.bound(rule).rule.charge.is_some()) {
            self.r.discard_credentials();
        }
        let rule = answer.shown.map(|(rule, _)| usize::from(rule));
        let of_rule = rule.and_then(|at| self.ready.compiled.get(at)?.body.as_ref());
        let body = of_rule.or(self.loc.body.as_deref());
        match body.and_then(|body| Some((body, body.render(self.r)?))) {
            Some((body, text)) => self.r.finish(status, &body.content_type, text),
            None => ngx_int_t::try_from(status).unwrap_or(429),
        }
    }
}

impl<'r, R: Subject<'r>> Asked<'r, R> {
    /// Logs a rejection, and at debug level any decision.
    #[inline(always)]
    pub(super) fn log_decision(&self, answer: &Answer) {
        if self.logs(log::DEBUG) {
            self.line_of_decision(answer);
        }
        let said = match answer.status {
            Status::Rejected => Some(("", "request_rejected", log::of(self.loc.level.severity()))),
            Status::RejectedDryRun => Some((
                ", dry run",
                "request_rejected_dry_run",
                log::milder(log::of(self.loc.level.severity())),
            )),
            _ => None,
        };
        if let (Some((how, event, level)), Some((rule, shown))) = (said, &answer.shown) {
            let bound = self.bound(*rule);
            if self.logs(level) {
                let wait_s = gabion::admit::retry_after_seconds(shown.denied_for_ns.unwrap_or(0));
                let (name, limit) = (&bound.rule.name, self.full_limit(*rule, shown));
                let what = self.of_request(answer, bound);
                let on = if shown.is_on_share() { ON_SHARE } else { "" };
                let text =
                    format!("{what}{how}, rule \"{name}\", limit {limit}{on}, retry in {wait_s} s");
                self.line(level, &text, event);
            }
        }
    }

    fn full_limit(&self, rule: u16, shown: &Shown) -> u64 {
        let state = self.r.pool().state();
        state.map_or(shown.reading.limit.into(), |state| {
            state.full_limit(rule, shown)
        })
    }

    /// What the rule's own line says of the request.
    // spec: pol-21
    fn of_request(&self, answer: &Answer, bound: &Bound) -> String {
        let (Some(line), Some((rule, _))) = (&bound.rule.log, answer.shown) else {
            return R::LIMITING.to_owned();
        };
        let message = line.message.as_deref().unwrap_or(R::LIMITING);
        let mut text = message.to_owned();
        if let Some(evaluator) = self.evaluator() {
            let formatter = &self.ready.settings.formatter;
            text += &evaluator.with_log_values(rule, |values| shown_fields(values, formatter));
        }
        text
    }

    #[cold]
    fn line_of_decision(&self, answer: &Answer) {
        let rules = &self.ready.catalog.rules;
        let shown = answer
            .shown
            .and_then(|(rule, shown)| Some((rules.get(usize::from(rule))?, shown)));
        let rule = shown.map_or(String::new(), |(bound, shown)| {
            let (name, left, limit) = (&bound.rule.name, shown.remaining(), shown.reading.limit);
            format!(", rule \"{name}\", {left} of {limit} left")
        });
        let text = format!("decided: {}{rule}", answer.status.word());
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
        if let Some(held_back) = self.logs(level).then(|| kind.pass()).flatten() {
            self.line(
                level,
                &format!("{} ({held_back} more were not logged)", text()),
                event,
            );
        }
    }
}
