//! Charges an admitted request once its status and its cost are known.
//! spec: pol-16, pol-22, slt-8, slt-13
//!
//! A request that failed before any upstream or other content received it is *unserved*. It has
//! used nothing, so it does not pay its estimate.

use gabion::http_request::{CLIENT_CLOSED, outcome, outcome_in_trailers};
use gabion_rule::cost;
use ngx::ffi::ngx_int_t;

use super::code;
use super::context::Context;
use super::flight::Flight;
use super::phase::guarded;
use super::request::Request;
use super::subject::Subject;
use crate::request::evaluate::{RequestContext as _, State, Upstreams, Variable};
use crate::request::reported::{Answer, Reception, Upstream};

/// A status as the three digits that rules match. nginx has none above 999.
fn text(status: u16) -> [u8; 3] {
    [status / 100, status / 10, status].map(|part| b"0123456789"[usize::from(part % 10)])
}

/// Whether `$upstream_bytes_sent`, which has a number for each attempt, shows any byte sent.
fn is_any(bytes: &[u8]) -> bool {
    !bytes.is_empty() && cost::parse(bytes) != Some(0)
}

/// Runs `body` if the request has life cycles. A rejected request has paid what it owes.
fn if_admitted<'r, R: Subject<'r>>(r: R, body: impl FnOnce(&Context<'r, R>)) -> ngx_int_t {
    let has_flights = r.pool().flights().next().is_some();
    if has_flights && !r.pool().state().is_some_and(|state| state.is_rejected()) {
        guarded(r, false, |context| {
            body(context);
            code::OK
        });
    }
    code::OK
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// `$upstream_bytes_sent`.
    fn sent_upstream(&self) -> Option<&[u8]> {
        let variable = self.ready.sent_upstream.of(self.loc.is_stream);
        self.r.evaluate(variable.as_ref()?)
    }

    /// Whether an upstream has received anything. If that is unknown, the answer is yes.
    fn has_sent_upstream(&self) -> bool {
        self.sent_upstream().is_none_or(is_any)
    }

    /// Whether the latest upstream has answered, has only received the request, or was never
    /// reached. If the bytes sent are unknown, it counts as having received the request.
    fn reception(&self) -> Reception {
        // A colon separates the upstreams of a request.
        let latest = |all: &[u8]| all.rsplit(|byte| *byte == b':').next().is_some_and(is_any);
        if self.r.has_answer() {
            Reception::Answered
        } else if self.sent_upstream().is_none_or(latest) {
            Reception::Unanswered
        } else {
            Reception::Unreached
        }
    }

    /// Whether the request has failed before any upstream or other content has received it.
    fn is_unserved(&self) -> bool {
        self.r.has_failed_early() && !self.has_sent_upstream()
    }

    /// Tells a life cycle how far the last upstream came, which decides whether the earlier
    /// upstreams' reports are the whole cost.
    fn close_answers(&self, flight: &Flight<'_>) {
        let mut reported = flight.reported.borrow_mut();
        if reported.has_answers() {
            reported.close(self.r.upstream(), self.reception());
        }
    }

    /// Charges by `status` what is still open, settles the reservations, and frees the slots.
    fn finish(&self, status: &[u8]) {
        if self.r.pool().flights().all(Flight::is_over) {
            return;
        }
        let has_no_upstream = self.is_unserved();
        let has_only_page = self.r.has_got_only_error_page();
        for (flight, evaluator) in self.r.pool().flights().zip(self.evaluators()) {
            // An error page's upstream did not serve the original request. Only the rules that
            // first applied in the page's location pay for it.
            let is_unserved = has_no_upstream || (has_only_page && !flight.is_of_error_page);
            self.close_answers(flight);
            let upstreams = Upstreams {
                earlier: &flight.reported.borrow(),
                current: self.r.upstream(),
            };
            flight.step(|life| {
                evaluator.respond(life, status, upstreams);
                evaluator.finish(life, is_unserved, upstreams);
            });
        }
    }
}

impl Context<'_> {
    /// The status that the response's head shows. `None` for a gRPC response whose status comes in
    /// the trailers.
    fn status_in_head(&self) -> Option<u16> {
        outcome(self.r.status(), |name| self.r.response_header(name))
    }

    /// The status of a gRPC response. Without its trailers it was cut short, and counts as closed
    /// by the client.
    fn status_in_trailers(&self) -> u16 {
        match self.r.response_trailer("grpc-status") {
            Some(code) => outcome_in_trailers(Some(code)),
            None => CLIENT_CLOSED,
        }
    }

    /// Charges what happened before the redirect that has led to a rejection: the request pays for
    /// the upstreams that it has used, by the status that it had then. Otherwise a client that has
    /// used up the target's limit could fail to log in, or use an upstream, for free. spec: slt-16
    pub(super) fn charge_before_redirect(&self) {
        if !self.r.is_main() {
            return;
        }
        let status = self.r.earlier_status();
        let upstream = self.r.upstream();
        for (flight, evaluator) in self.r.pool().flights().zip(self.evaluators()) {
            // An upstream that the request had before this flight began is not the flight's to pay.
            let is_served = flight.reported.borrow().is_own(upstream) && self.has_sent_upstream();
            self.close_answers(flight);
            let upstreams = Upstreams {
                earlier: &flight.reported.borrow(),
                current: upstream,
            };
            flight.step(|life| {
                if let Some(status) = status {
                    evaluator.respond(life, &text(status), upstreams);
                }
                if is_served {
                    evaluator.finish(life, false, upstreams);
                }
            });
        }
    }

    /// Saves the costs in an upstream's headers, which nginx forgets when it contacts the next one.
    fn keep_reported_costs(&self, upstream: Upstream) {
        let has_failed = self.r.earlier_status().is_some_and(|status| status >= 400);
        let mut answer = Answer {
            upstream,
            reception: self.reception(),
            // After a failure, `error_page` with `=` leads to a fallback, which owes its own
            // report.
            has_successor: has_failed && !self.r.is_error_page(),
            costs: Vec::new(),
            headers: Vec::new(),
        };
        for (rule, compiled) in (0..).zip(&self.ready.compiled) {
            // These are the headers that a price (a cost from the rules file) reads.
            for header in &compiled.cost_inputs.headers {
                let value = self.value(Variable::Attribute(header.index));
                answer
                    .headers
                    .push((*header, value.unwrap_or_default().to_vec()));
            }
            if compiled.has_reported_cost {
                let cost = self.value(Variable::Cost(rule)).and_then(cost::parse);
                answer.costs.extend(cost.map(|cost| (rule, cost)));
            }
        }
        for flight in self.r.pool().flights() {
            flight.reported.borrow_mut().keep(&answer);
        }
    }
}

/// A redirect has led the request from its upstream to a location that may have another.
#[cold]
pub(super) fn on_leaving_upstream(r: Request<'_>) {
    if let Some(upstream) = r.upstream() {
        if_admitted(r, |context| context.keep_reported_costs(upstream));
    }
}

/// The location that serves the request has run its `set` directives.
///
/// A price may choose its weights by a variable of `set`. Each flight saves those values for the
/// coming upstream, since a later location may assign others.
pub(super) fn on_content(r: Request<'_>) {
    let reads_assigned = |flight: &Flight<'_>| flight.reported.borrow().reads_assigned();
    if !r.pool().flights().any(reads_assigned) {
        return;
    }
    if_admitted(r, |context| {
        let read = |index| {
            context
                .value(Variable::Attribute(index))
                .unwrap_or_default()
        };
        for flight in r.pool().flights() {
            flight.reported.borrow_mut().reassign(read);
        }
    });
}

/// The request is about to get an error page, whose upstream is not its own.
///
/// If no upstream has received the request so far, that is noted now, because
/// `$upstream_bytes_sent` will soon include the page's upstream.
#[cold]
pub(super) fn on_error_page(r: Request<'_>, state: &State<'_>) {
    if_admitted(r, |context| {
        if context.is_unserved() {
            state.has_failed_unserved.set(true);
        }
    });
}

/// The head of the response has passed every filter.
pub(super) fn on_head(r: Request<'_>) {
    if_admitted(r, |context| {
        // A status from `gabion_bind` is read only when the request ends.
        if context.ready.rebinds_status {
            return;
        }
        let Some(status) = context.status_in_head() else {
            return;
        };
        // A flight whose cost may need the whole response waits for `on_end`.
        let flights = r.pool().flights().filter(|flight| !flight.has_late_cost);
        for (flight, evaluator) in flights.zip(context.evaluators()) {
            let upstreams = Upstreams {
                earlier: &flight.reported.borrow(),
                current: r.upstream(),
            };
            flight.step(|life| evaluator.respond(life, &text(status), upstreams));
        }
    });
}

/// The response has ended, or there will be none.
pub(super) fn on_end(r: Request<'_>) -> ngx_int_t {
    if_admitted(r, |context| {
        if context.ready.rebinds_status {
            return context.finish(context.value(Variable::Status).unwrap_or_default());
        }
        let status = context
            .status_in_head()
            .unwrap_or_else(|| context.status_in_trailers());
        context.finish(&text(status));
    })
}

/// A stream session has ended. Its rules have no `charge`.
#[cfg(ngx_stream)]
pub(super) fn on_close<'s>(session: impl Subject<'s>) -> ngx_int_t {
    if_admitted(session, |context| context.finish(b""))
}
