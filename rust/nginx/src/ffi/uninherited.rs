//! Keeps the locations of `gabion_admin` and `gabion_status` free of inherited limits, so that they
//! answer during a flood.
//!
//! Such a location still applies the limits that it names itself, and nested locations still get
//! the inherited directives. A level that checks a password keeps all its limits, since the site's
//! passwords could otherwise be guessed there without end.

use super::conf::{Limits, LocConf};
use super::parser::Conf;
use super::status;
use crate::request::evaluate::Block;

/// The directives that a level passes on to nested locations, but does not apply itself. The fields
/// stand for `gabion_limit`, `gabion_domain`, `gabion_limit_req` and `gabion_limit_conn`.
#[derive(Clone, Copy, Default)]
pub(super) struct Uninherited {
    limit: bool,
    domain: bool,
    limit_req: bool,
    limit_conn: bool,
}

impl Uninherited {
    const ALL: Self = Self {
        limit: true,
        domain: true,
        limit_req: true,
        limit_conn: true,
    };

    /// Finds the directives that `loc` only inherits and must not apply. Call it before merging,
    /// while the level's own directives can still be told from inherited ones.
    pub(super) fn of(cf: &Conf<'_>, loc: &LocConf, above: &LocConf) -> Self {
        // A content handler, such as `proxy_pass`, overrides `gabion_status`. The level then serves
        // ordinary traffic, and keeps its limits. `gabion_admin` answers before any content
        // handler, also in the `if` blocks of its location, for which `above` has it. `report` is
        // set by `gabion_status`.
        let is_admin = loc.admin.is_some() || above.admin.is_some() && loc.report.is_none();
        if !is_admin && !cf.is_stream() && status::has_other_handler(cf) {
            return Self::default();
        }
        if !cf.is_stream() && cf.checks_password() {
            return Self::default();
        }
        let outer = match cf.block() {
            // An `if` or `limit_except` is a part of its location.
            Block::Branch => above.uninherited,
            Block::Location if loc.admin.is_some() || loc.report.is_some() => Self::ALL,
            Block::Location | Block::Server => Self::default(),
        };
        // A directive that the level has itself (`names` for `gabion_limit`) does apply.
        Self {
            limit: outer.limit && loc.level.names.is_none(),
            domain: outer.domain && loc.level.domain.is_none(),
            limit_req: outer.limit_req && loc.limit_req.limits.is_empty(),
            limit_conn: outer.limit_conn && loc.limit_conn.limits.is_empty(),
        }
    }

    pub(super) fn remove_from(self, limits: &mut Limits) {
        if self.limit {
            limits.rules.clear();
        }
        if self.domain {
            limits.domain = None;
            limits.program = None;
        }
        if self.limit_req {
            limits.buckets.clear();
        }
        if self.limit_conn {
            limits.caps.clear();
        }
    }
}
