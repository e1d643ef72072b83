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
    let occasion = match ready.is_reload {
        true => Occasion::Reload(None),
        false => Occasion::Start,
    };
    let followers = Followers::start(&ready.catalog.table, occasion, PATIENCE);
    *FOLLOWERS.lock().unwrap_or_else(PoisonError::into_inner) = Some(followers);
}

/// Whether this process follows a configuration's lookups.
pub(super) fn is_following() -> bool {
    (FOLLOWERS.lock().unwrap_or_else(PoisonError::into_inner)).is_some()
}

/// Under `nginx -t`, the warnings about the files of lookups.
pub(super) fn test(rules: &RuleTable) -> Vec<String> {
    let results = Process::now()
        .is_testing
        .then(|| load_once(rules, Sources::Files));
    results
        .into_iter()
        .flatten()
        .filter_map(Result::err)
        .collect()
}
