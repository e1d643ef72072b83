//! Applies `gabion_limit_conn` in `http` and `stream`, with the log lines of nginx's `limit_conn`.

use ngx::ffi::ngx_int_t;

use super::conf::Limits;
use super::context::Context;
use super::subject::Subject;
use super::{code, log};
use crate::request::answer::{Answer, Status};
use crate::request::evaluate::{Evaluation, Stage};

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// Takes the slots. Returns `Ok(None)` if the request may go on, and `Ok(Some(_))` if the
    /// caller must reject it. An error is the code that the handler must return at once, as for a
    /// parked request.
    #[inline(never)]
    pub(super) fn limit_conn(&self, limits: &Limits) -> Result<Option<Answer>, ngx_int_t> {
        let level = &self.loc.limit_conn;
        let mut scratch = self.ready.scratch.borrow_mut();
        let evaluator = self.evaluator().ok_or(code::DECLINED)?;
        let answer = evaluator.limit_conn(
            &limits.caps,
            level.is_dry_run(),
            limits.has_waiting_caps,
            &mut scratch,
        );
        if answer.is_none() && self.r.is_parked() {
            return Err(code::AGAIN);
        }
        self.hold_slots(&mut scratch.batch);
        let Some(state) = self.r.pool().state_or_default() else {
            return Err(code::INTERNAL_SERVER_ERROR);
        };
        state.connection.set(answer.map(|answer| answer.status));
        let Some(answer) = answer else {
            return Ok(None);
        };
        // `shown` is set only if a zone is full. Otherwise there is nothing to store or log.
        let Some((rule, _)) = answer.shown else {
            return Ok(None);
        };
        let evaluation = Evaluation {
            is_final: false,
            ..Evaluation::new(answer, None)
        };
        self.remember(Stage::LimitConn, evaluation);
        let cap = limits.caps.iter().find(|cap| cap.rule == rule);
        let zone = cap.map_or("", |cap| &cap.zone);
        let mode = if level.is_dry_run() { ", dry run," } else { "" };
        let text = format_args!("limiting connections{mode} by zone \"{zone}\"");
        self.write(log::of(level.severity()), text);
        Ok((answer.status == Status::Rejected).then_some(answer))
    }
}
