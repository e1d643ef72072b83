//! Starts cluster members for Envoy's filters, and keeps them running while filters come and go.
//!
//! Envoy makes a filter for each listener, and makes it again at each configuration update. All
//! filters with one `filter_name` share a member, so counts survive updates. Old and new filters
//! run side by side, and Envoy does not say which replaces which. So a filter has three stages:
//!
//! - It is *new* during its update, which can still fail. It is only checked for conflicts.
//! - It is *accepted* once it has outlived that update.
//! - It is *active* from its first request, and its configuration then overrides older ones.
//!
//! Envoy may destroy a filter inside any call to it, so no lock is held during such a call.

mod gate;
mod reconciler;
mod versions;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use gabion::proxy::Member;
use gabion_pipeline::stats::Cause;
use gabion_support::sync::lock;
use gabion_support::watch::Watch;

use crate::admin::Admin;
use crate::background::Task;
use crate::command_line::is_hot_restart;
use crate::config::{Config, Route};
use crate::ffi::{self, HostFilter, Scheduler};
use crate::stats::{Reported, Stats};
pub(crate) use gate::Gate;
use versions::{Arrival, Selection, Transition, Version};

/// How long a hot restart, in which a new Envoy process replaces a running one, is held back for
/// the counts. The old process serves meanwhile, and must not exit before it has handed them over.
const HAND_OVER: Duration = Duration::from_secs(5);

/// By `filter_name`. Requests never take this lock.
static HOSTED: Mutex<BTreeMap<String, Hosted>> = Mutex::new(BTreeMap::new());

/// A filter of one listener.
pub(crate) struct Filter {
    name: String,
    /// Its key in `Hosted::filters`.
    id: u64,
    /// `None` while Envoy only validates its configuration.
    pub(crate) member: Option<Member>,
    pub(crate) gate: Arc<Gate>,
    /// The filter's defaults for the settings that a route can override, such as the domain.
    pub(crate) route: Arc<Route>,
    stats: Stats,
}

/// A member, and the filters that share it.
#[derive(Default)]
struct Hosted {
    /// `None` until a filter has started it.
    member: Option<Member>,
    /// By id. Ids rise, so the oldest filter comes first.
    filters: BTreeMap<u64, Entry>,
    /// The latest version of each text, so that an update parses only what has changed.
    known: BTreeMap<Arc<[u8]>, Weak<Version>>,
    last_id: u64,
    /// How many updates Envoy has accepted.
    updates: u64,
    /// The combinations of versions that the reconciler chose from in its last pass, so that it can
    /// skip a pass in which nothing has changed.
    transition: Transition,
    /// The versions whose rules the member was last given.
    applied: Selection,
    /// The settings of the admin API, and the task that serves it.
    admin: Option<(Admin, Task)>,
    /// The totals that Envoy's statistics have been given so far.
    reported: Reported,
    /// When a filter last came or went. The reconciler stops a member some time after its last
    /// filter has gone, but not while this is `None`, which means that a filter is joining.
    changed_at: Option<Instant>,
}

impl Hosted {
    /// The filters that a new filter must be checked against, newest first. `is_change` says that
    /// the member does not run the new filter's version yet, and then all filters are returned.
    ///
    /// An update makes all filters of a listener again, most of them unchanged. An unchanged filter
    /// already fits the running ones, so it is checked only against the changes in the same update.
    fn filters_to_check(&self, is_change: bool) -> Vec<Entry> {
        let all = self.filters.values().rev();
        if is_change {
            return all.cloned().collect();
        }
        let recent = all.take_while(|entry| !entry.is_accepted);
        recent.filter(|entry| entry.is_change).cloned().collect()
    }

    /// Whether a filter has had a request. Until then Envoy may be starting, even if its listeners
    /// come in several updates.
    fn has_served(&self) -> bool {
        self.filters.values().any(|entry| entry.gate.is_active())
    }

    /// Lets later filters with the same text reuse this version instead of parsing it.
    fn remember(&mut self, version: &Arc<Version>) {
        self.known
            .insert(Arc::clone(&version.text), Arc::downgrade(version));
    }

    /// What the check of a new filter needs to know. Envoy is starting if no filter is accepted
    /// yet.
    fn arrival(&self, is_change: bool) -> Arrival {
        let oldest = self.filters.values().next();
        Arrival {
            others: self.filters_to_check(is_change),
            is_starting: oldest.is_none_or(|entry| !entry.is_accepted),
        }
    }
}

/// A filter, as its member knows it.
#[derive(Clone)]
struct Entry {
    version: Arc<Version>,
    gate: Arc<Gate>,
    /// Makes Envoy call `Filter::on_main_thread`; `None` while Envoy only validates.
    scheduler: Option<Arc<Scheduler>>,
    /// Whether the filter outlived the update that made it.
    is_accepted: bool,
    /// Equal for the filters of one update, and higher for later ones.
    update: u64,
    /// Whether the member lacked its version when it came.
    is_change: bool,
}

/// Runs `change` under the lock, on the entry for `name`, which is created if it is missing.
fn with_hosted<T>(name: &str, change: impl FnOnce(&mut Hosted) -> T) -> T {
    change(lock(&HOSTED).entry(name.to_owned()).or_default())
}

impl Filter {
    /// Parses a filter's text, checks it against the other filters of its name, and registers it.
    ///
    /// The first filter starts the member. A running member takes the new configuration only after
    /// Envoy has finished the update, since the update can still fail.
    pub(crate) fn new(host: &HostFilter<'_>, name: &str, text: &[u8]) -> Result<Self, String> {
        let name = if name.is_empty() { "gabion" } else { name };
        let version = version_of(name, text)?;
        let is_change = with_hosted(name, |hosted| !hosted.applied.has(&version));
        let (arrival, mut member) = with_hosted(name, |hosted| {
            // Keeps the reconciler from stopping the member while this filter joins it.
            hosted.changed_at = None;
            (hosted.arrival(is_change), hosted.member.clone())
        });
        // Validation checks a filter like any other, but starts no member and schedules no event.
        let is_running = !ffi::is_validating();
        let is_new = is_running && member.is_none();
        let mut started = versions::check(&version, &arrival);
        if started.is_ok() && is_new {
            match start(name, &version) {
                Ok(new) => member = Some(new),
                Err(error) => started = Err(error),
            }
        } else if started.is_ok() && !is_running {
            started = validate(&version);
        } else if started.is_ok() && is_change && with_hosted(name, |hosted| hosted.has_served()) {
            started = check_lists(&version);
        }
        // This comes before the error is returned, or a rejected filter would keep an unused member
        // running for ever.
        with_hosted(name, |hosted| hosted.changed_at = Some(Instant::now()));
        started?;
        let entry = Entry {
            version,
            gate: Arc::default(),
            scheduler: is_running.then(|| host.scheduler().into()),
            is_accepted: false,
            update: with_hosted(name, |hosted| hosted.updates),
            is_change,
        };
        let id = with_hosted(name, |hosted| {
            if is_new {
                hosted.applied = Selection::of([&entry.version]);
                hosted.member.clone_from(&member);
            }
            hosted.last_id += 1;
            hosted.filters.insert(hosted.last_id, entry.clone());
            hosted.last_id
        });
        if let Some(scheduler) = entry.scheduler {
            // Envoy runs the event after the update, and only if the filter still exists.
            scheduler.schedule();
        }
        Ok(Filter {
            name: name.to_owned(),
            id,
            member,
            gate: entry.gate,
            route: Arc::clone(&entry.version.config.route),
            stats: Stats::define(host, name),
        })
    }

    /// Runs when Envoy calls the filter's `scheduled` hook.
    ///
    /// The first call comes after the update that made the filter, and so marks that update as
    /// accepted. After that, the reconciler schedules the newest filter each second, to copy the
    /// member's statistics.
    pub(crate) fn on_main_thread(&self, host: &HostFilter<'_>) {
        let (was_accepted, reported) = with_hosted(&self.name, |hosted| {
            let is_newest = hosted.filters.keys().next_back() == Some(&self.id);
            let registered = hosted.filters.get(&self.id);
            let was_accepted = registered.is_none_or(|entry| entry.is_accepted);
            if !was_accepted {
                // All at once, so that the reconciler never applies half of an update.
                for entry in hosted.filters.values_mut() {
                    entry.is_accepted = true;
                }
                hosted.updates += 1;
                hosted.known.retain(|_, version| version.strong_count() > 0);
            }
            // The totals are taken out, because reporting calls Envoy and so must not hold the
            // lock.
            let reported = if is_newest {
                Some(std::mem::take(&mut hosted.reported))
            } else {
                None
            };
            (was_accepted, reported)
        });
        // The member may have to reload for the filters that are now accepted.
        if !was_accepted {
            reconciler::wake();
        }
        if let (Some(mut reported), Some(member)) = (reported, &self.member) {
            self.stats.report(host, member, &mut reported);
            with_hosted(&self.name, |hosted| hosted.reported = reported);
        }
    }

    /// Counts a panic in one of the filter's hooks as a request that failed open.
    pub(crate) fn report_panic(&self) {
        if let Some(member) = &self.member {
            member.warnings().fail_open(Cause::Internal, 1);
        }
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        // Dropping the entry can delete its scheduler, which calls Envoy. So the entry is returned,
        // and dropped after the lock is released.
        let _entry = with_hosted(&self.name, |hosted| {
            // `None` must stay, because it protects a filter that is joining.
            if hosted.changed_at.is_some() {
                hosted.changed_at = Some(Instant::now());
            }
            hosted.filters.remove(&self.id)
        });
    }
}

/// Parses a filter's text, unless a live version has the same text and the same rule files.
fn version_of(name: &str, text: &[u8]) -> Result<Arc<Version>, String> {
    let version = match with_hosted(name, |hosted| hosted.known.get(text)?.upgrade()) {
        Some(known) => known.with_present_files()?,
        None => Version::new(name, text.into(), Config::parse(name, text)?),
    };
    with_hosted(name, |hosted| hosted.remember(&version));
    Ok(version)
}

/// Checks a configuration while Envoy only validates, and logs the warnings that a member would log
/// at its start. It refuses to lose quotas or to run without a local list, which a start cannot do,
/// since Envoy must then serve.
fn validate(version: &Arc<Version>) -> Result<(), String> {
    let config = Selection::of([version]).join()?;
    config.check_counter_secret()?;
    for notice in config.notices.iter().chain(&config.check_lookups()?) {
        tracing::warn!(event = "config_warning", "{notice}");
    }
    Ok(())
}

/// Refuses a change to a running member that would leave a lookup without its local list.
fn check_lists(version: &Version) -> Result<(), String> {
    match with_hosted(&version.name, |hosted| hosted.member.clone()) {
        Some(member) => member.check_lists(&version.config.member),
        None => Ok(()),
    }
}

/// Starts a member with one filter's configuration. In a hot restart, this blocks for up to
/// `HAND_OVER`, until the member has the counts of the old process.
fn start(name: &str, version: &Arc<Version>) -> Result<Member, String> {
    let selection = Selection::of([version]);
    let config = selection.join()?;
    // The files' state is noted before the member starts, so that an edit during the start still
    // causes a reload.
    let watch = Watch::new(config.watched.clone());
    reconciler::start().map_err(no_thread)?;
    let has_predecessor = is_hot_restart();
    if has_predecessor && !config.keeps_counts() {
        let text = "counts start from zero; to keep them over a hot restart, set gossip.bind, or \
                    remove storage.state_file: off";
        tracing::warn!(event = "counts_not_handed_over", "{text}");
    }
    // `source` builds the configuration at each reload. `false` says that the member runs this
    // selection already.
    let source = versions::source(name, selection, false);
    let member = Member::start(config, source, has_predecessor).map_err(|why| why.to_string())?;
    member.follow(watch).map_err(no_thread)?;
    let since = Instant::now();
    while has_predecessor && !member.is_ready() && since.elapsed() < HAND_OVER {
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(member)
}

fn no_thread(error: std::io::Error) -> String {
    format!("no thread could be started: {error}")
}
