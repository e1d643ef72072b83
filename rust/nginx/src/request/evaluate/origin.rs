//! Records where a location's rule directives were written, and which inherited ones they override.
//!
//! A location's `gabion_limit` replaces that of its server. If the location then redirects a
//! request to a location that merely inherits the server's rules, those rules must not come back.
//!
//! For example, a server has `gabion_limit site`, and its `location /api` has `gabion_limit api`.
//! When `/api` redirects to a location without a `gabion_limit`, `replaces` is true, and `site` is
//! skipped.

use gabion_rule::RuleIdx;

/// A directive that selects rules. A level inherits each of them separately.
#[derive(Clone, Copy)]
pub(crate) enum Directive {
    /// `gabion_limit`.
    Limit,
    /// `gabion_domain`.
    Domain,
}

/// What kind of block a level is.
#[derive(Clone, Copy)]
pub(crate) enum Block {
    /// A `server` of `http`, whose rules are a default for its locations.
    Server,
    /// A `location`, or a `server` of `stream`.
    Location,
    /// An `if` or a `limit_except`, which is a part of its location.
    Branch,
}

/// Where one directive of a level was written.
#[derive(Default)]
struct Origin {
    /// The id of the level in which the directive was written; `None` if no level has it.
    level: Option<usize>,
    /// Whether the location has the directive itself, rather than by inheritance.
    is_own: bool,
    /// The ids of the enclosing levels whose directive it replaces.
    replaced: Vec<usize>,
}

/// The origins of a level's two directives, and the rules and the domain that they select.
#[derive(Default)]
pub(crate) struct Origins {
    /// Indexed by `Directive`.
    directives: [Origin; 2],
    pub(crate) rules: Vec<RuleIdx>,
    pub(crate) domain: Option<Box<str>>,
}

impl Origins {
    fn of(&self, directive: Directive) -> &Origin {
        &self.directives[directive as usize]
    }

    /// Notes that the level with this id has the directive.
    pub(crate) fn declare(&mut self, directive: Directive, level: usize) {
        self.directives[directive as usize].level = Some(level);
    }

    /// Merges with the enclosing level. `block` is the kind of this level.
    ///
    /// A server's directive is never its own, since it is only a default for its locations. A
    /// branch takes its location's answer. The level's own directive, if any, replaces the
    /// enclosing one.
    pub(crate) fn inherit(&mut self, above: &Origins, block: Block) {
        for (origin, above) in self.directives.iter_mut().zip(&above.directives) {
            origin.replaced.clone_from(&above.replaced);
            origin.is_own = match block {
                Block::Server => false,
                Block::Location => origin.level.is_some(),
                Block::Branch => above.is_own,
            };
            if origin.level.is_some() {
                origin.replaced.extend(above.level);
            } else {
                origin.level = above.level;
            }
        }
    }

    /// Whether it overrides a directive of an enclosing level.
    #[inline]
    pub(crate) fn replaces_any(&self) -> bool {
        self.directives
            .iter()
            .any(|origin| !origin.replaced.is_empty())
    }

    /// The directive through which this level applies a rule.
    pub(super) fn directive_of(&self, rule: RuleIdx) -> Directive {
        if self.rules.contains(&rule) {
            Directive::Limit
        } else {
            Directive::Domain
        }
    }

    /// Whether `target` only inherits the directive, from a level that this one overrides.
    pub(super) fn replaces(&self, target: &Origins, directive: Directive) -> bool {
        let replaced = &self.of(directive).replaced;
        let theirs = target.of(directive);
        !theirs.is_own && theirs.level.is_some_and(|level| replaced.contains(&level))
    }

    /// Whether this level and `other` both have the directive from the same level.
    pub(super) fn shares(&self, other: &Origins, directive: Directive) -> bool {
        let level = self.of(directive).level;
        level.is_some() && level == other.of(directive).level
    }
}
