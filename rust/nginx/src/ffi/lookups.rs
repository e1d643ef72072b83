//! Has each worker follow the lookups of its configuration.

use std::sync::{Mutex, PoisonError};

use gabion::internal::lookups::{load_once, Followers, Occasion, Sources, PATIENCE};
use gabion::rule::RuleTable;

use super::conf::Ready;
use super::cycle::Process;

static FOLLOWERS: Mutex<Option<Followers>> = Mutex::new(None);

/// Starts the threads, and ends those of an earlier configuration. Call it with signals blocked.
/// Connections wait in the listen queue meanwhile.
pub(super) fn follow(ready: &Ready) {
    let occasion = if ready.is_reload {
        Occasion::Reload(None)
    } else {
        Occasion::Start
    };
    let followers = Followers::start(&ready.catalog.table, occasion, PATIENCE);
    *FOLLOWERS.lock().unwrap_or_else(PoisonError::into_inner) = Some(followers);
}

/// Whether this process follows a configuration's lookups.
pub(super) fn is_following() -> bool {
    let followers = FOLLOWERS.lock().unwrap_or_else(PoisonError::into_inner);
    followers.is_some()
}

/// Under `nginx -t`, the warnings about the files of lookups.
pub(super) fn test(rules: &RuleTable) -> Vec<String> {
    if !Process::now().is_testing {
        return Vec::new();
    }
    let results = load_once(rules, Sources::Files);
    results.into_iter().filter_map(Result::err).collect()
}
