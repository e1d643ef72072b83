//! Writes the log messages and events of a lookup.
//!
//! A follower finds the same failure several times a second, so a lasting failure is repeated only
//! once a minute. The start of a failure and the recovery from it are also emitted as events.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_observe::events::{self, Event, Events, Kind};
use gabion_observe::masking::masked_message;
use gabion_rule::lists::{Followed, List};

use super::Occasion;
use super::text::Account;

const REPEAT: Duration = Duration::from_secs(60);
/// The words with which messages say what happens to the rules of a lookup without entries.
pub const WITHOUT_COPY: &str = "its rules apply their highest tier, or limit nobody";

/// The last failure that was logged.
struct LoggedFailure {
    why: String,
    at: Instant,
}

/// The log of one lookup, with the state that throttles it.
pub(super) struct Log {
    name: String,
    source: String,
    is_url: bool,
    failure: Option<LoggedFailure>,
    /// When it was last logged that the lookup has no entries.
    missing: Option<Instant>,
    /// Whether the last attempt to save a copy has failed.
    is_unsaved: bool,
    events: Option<Arc<Events>>,
}

impl Log {
    pub(super) fn new(lookup: Followed<'_>, events: Option<Arc<Events>>) -> Log {
        Log {
            name: lookup.name.to_owned(),
            source: masked_message(&lookup.source.shown()),
            is_url: lookup.source.every_ns().is_some(),
            failure: None,
            missing: None,
            is_unsaved: false,
            events,
        }
    }

    fn emit(&self, kind: Kind, message: String) {
        let mut event = Event::now(kind, message, self.name.as_bytes());
        event.lookup = Some(self.name.clone());
        events::emit(self.events.as_deref(), event);
    }

    /// Says that a URL has no copy yet, and what follows from that. A file gets no message, since
    /// it is about to be read.
    pub(super) fn awaited(&self, occasion: Occasion) {
        let Log { name, source, .. } = self;
        match occasion {
            _ if !self.is_url => {}
            Occasion::Start => tracing::info!(
                event = "lookup_awaited",
                "lookup {name} has no copy yet; this member is not ready while it \
                 downloads {source}",
            ),
            Occasion::Reload => tracing::warn!(
                event = "lookup_awaited",
                "lookup {name} has no copy yet; until {source} is downloaded, {WITHOUT_COPY}",
            ),
        }
    }

    /// Reports a good version, as a recovery if it ends a failure, and the parser's warnings about
    /// it.
    pub(super) fn loaded(&mut self, keys: u64, account: &Account, started: Instant) {
        let has_failed = self.failure.take().is_some();
        let Log { name, source, .. } = &*self;
        let ms = started.elapsed().as_millis();
        let notes = String::from_iter(account.notes.iter().map(|note| format!("; {note}")));
        let message = format!("lookup {name}: loaded {keys} keys from {source} in {ms} ms{notes}");
        if has_failed {
            self.emit(Kind::LookupRecovered, message);
        } else {
            tracing::info!(event = "lookup_loaded", "{message}");
        }
        for warning in &account.warnings {
            tracing::warn!(
                event = "lookup_doubtful",
                "lookup {name}: {source}: {warning}"
            );
        }
    }

    /// Reports that a failing server answers again, with the entries that are active already.
    pub(super) fn recovered(&mut self) {
        if self.failure.take().is_some() {
            let Log { name, source, .. } = self;
            let message = format!("lookup {name}: {source} answers again");
            self.emit(Kind::LookupRecovered, message);
        }
    }

    /// Reports a failure, and which entries are used meanwhile.
    pub(super) fn failed(&mut self, why: &str, list: &List) {
        if let Some(last) = &self.failure
            && last.why == why
            && last.at.elapsed() < REPEAT
        {
            return;
        }
        let earlier = self.failure.replace(LoggedFailure {
            why: why.to_owned(),
            at: Instant::now(),
        });
        let effect = match list.snapshot() {
            None => "there is no copy yet",
            Some(entries) if entries.is_partial() => {
                "there is no good copy, so its good rows are used"
            }
            Some(_) => "the last good copy stays active",
        };
        let message = format!("lookup {}: {why} ({effect})", self.name);
        // Only the first failure of a run is an event. Later ones are just logged.
        match earlier {
            None => self.emit(Kind::LookupFailed, message),
            Some(_) => tracing::error!(event = "lookup_failed", "{message}"),
        }
    }

    /// Reports that the lookup still has no entries, although the member has stopped waiting for
    /// them.
    pub(super) fn missing(&mut self, why: Option<&str>) {
        if self.missing.is_some_and(|logged| logged.elapsed() < REPEAT) {
            return;
        }
        self.missing = Some(Instant::now());
        tracing::error!(
            event = "lookup_missing",
            "lookup {} has never been loaded, so {WITHOUT_COPY}: {}",
            self.name,
            why.unwrap_or("its copy cannot be read")
        );
    }

    /// Warns that the list has lost at least half of its size. Like the next two methods, it
    /// returns the text for the status.
    pub(super) fn shrank(&self, had: u64, has: u64) -> String {
        let text =
            format!("it has shrunk from {had} to {has} keys; set min_keys to refuse such a list");
        tracing::warn!(event = "lookup_shrank", "lookup {}: {text}", self.name);
        text
    }

    /// Warns that most keys have been exchanged for others.
    ///
    /// The log line has the same event name as that of a list that has shrunk.
    pub(super) fn replaced(&self) -> String {
        let text =
            "it has lost most of its keys, and has others; check that they are the right ones";
        tracing::warn!(event = "lookup_shrank", "lookup {}: {text}", self.name);
        text.to_owned()
    }

    /// Warns that the list equals an earlier version.
    pub(super) fn reverted(&self) -> String {
        let text = "it has returned to an earlier version; check for a stale cache or replica";
        tracing::warn!(event = "lookup_reverted", "lookup {}: {text}", self.name);
        text.to_owned()
    }

    /// Takes the result of saving a copy, and warns at the first of a run of failures.
    pub(super) fn saved(&mut self, result: io::Result<()>, directory: &Path) {
        let was_unsaved = std::mem::replace(&mut self.is_unsaved, result.is_err());
        if !was_unsaved && let Err(error) = result {
            tracing::warn!(
                event = "lookup_copy_failed",
                "lookup {}: no copy can be kept in {}: {error}. Each process loads its own, and a \
                 restart needs the source; set copy_dir to a directory that this user can write",
                self.name,
                directory.display()
            );
        }
    }
}
