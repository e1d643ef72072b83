//! Finds the directives of nginx's own modules that bear on how requests wait.
//!
//! nginx does not show a module the settings of others, so they are read from the configuration's
//! text. The result covers the whole configuration, and does not say which location has a
//! directive.

use super::outline::Directive;
use super::{flatten, named};

/// What any level of a configuration has.
#[derive(Clone, Copy, Default)]
pub(crate) struct Neighbours {
    pub(crate) has_limit_req: bool,
    /// A `limit_conn` in `http`.
    pub(crate) has_limit_conn: bool,
    /// A `limit_req` that can delay a request.
    pub(crate) has_delay: bool,
    /// `limit_req` or `limit_conn`, in `http` or `stream`.
    pub(crate) has_any_limiter: bool,
    /// `proxy_half_close on`.
    pub(crate) has_half_close: bool,
}

impl Neighbours {
    pub(crate) fn of(outline: &[Directive]) -> Self {
        let all = flatten(outline);
        let limits = named(&all, "limit_req");
        let http = named(&all, "http");
        let of_http = Vec::from_iter(http.iter().flat_map(|http| flatten(&http.block)));
        let half_closes = named(&all, "proxy_half_close");
        Neighbours {
            has_limit_req: !limits.is_empty(),
            has_limit_conn: !named(&of_http, "limit_conn").is_empty(),
            has_any_limiter: !limits.is_empty() || !named(&all, "limit_conn").is_empty(),
            has_delay: limits.iter().any(|limit| delays(limit)),
            has_half_close: half_closes
                .iter()
                .any(|directive| has_word(directive, "on")),
        }
    }
}

/// A `limit_req` delays only the requests within its burst, and none with `nodelay`.
fn delays(limit: &Directive) -> bool {
    let has_burst = limit.words.iter().any(|word| word.starts_with("burst="));
    has_burst && !has_word(limit, "nodelay")
}

fn has_word(directive: &Directive, word: &str) -> bool {
    let mut words = directive.words.iter();
    words.any(|written| written.eq_ignore_ascii_case(word))
}
