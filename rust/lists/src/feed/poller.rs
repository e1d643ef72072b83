//! Decides when to poll a list's server, and saves its last body for all processes. spec: lkp-3
//!
//! The process that gets the lock polls the server and saves the result, and the other processes of
//! its user adopt that result. So the server sees one request for each interval, however many
//! workers nginx has. If the directory is unusable, each process polls by itself.

use std::io;
use std::time::Duration;

use gabion_rule::lists::{Remote, Source};
use serde::{Deserialize, Serialize};

use super::body::{Download, Failure};
use crate::directory::{Directory, Lock, SharedFile, absolute, hash};
use crate::unix_ms;

/// The first pause after a failure, unless `every` is shorter.
const RETRY_MS: u64 = 30_000;
/// The first and the longest pause while a lookup has no entries.
const RETRY_MISSING_MS: u64 = 2_000;
const RETRY_MISSING_MAX_MS: u64 = 300_000;
/// The longest wait that a server can ask for.
const RETRY_AFTER_MAX_MS: u64 = 86_400_000;
/// A body is removed once nobody has polled it for longer than the longest `every`.
const UNUSED_AGE: Duration = Duration::from_secs(8 * 86_400);
const STEM_PREFIX: &str = "url-";

/// What the lookups of a source lack, in order of urgency. The most urgent need sets the schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    #[default]
    Nothing,
    /// A lookup has refused the present body, and is using earlier or partial entries.
    GoodVersion,
    /// A lookup has no entries at all.
    Entries,
}

/// The HTTP client.
#[cfg(feature = "client")]
pub(super) use super::download::get;

/// Stands in for the HTTP client in a build without one.
#[cfg(not(feature = "client"))]
pub(super) fn get(_: &Remote, _: Option<&str>, _: u64) -> Result<Option<Download>, Failure> {
    Err(crate::NO_CLIENT.to_owned().into())
}

/// How polling has gone, for all processes. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// A hash of the last body.
    version: Option<String>,
    /// The entity tag of that body, for the next conditional request.
    etag: Option<String>,
    /// When the server last gave or confirmed that.
    confirmed_ms: u64,
    /// When the last poll ended.
    attempted_ms: u64,
    /// Why that poll failed, if it did.
    failure: Option<String>,
    /// The failures in a row.
    failures: u32,
    /// How long the server has asked to be left alone.
    retry_after_ms: u64,
}

fn version_of(body: &[u8]) -> String {
    format!("{:016x}", hash([body]))
}

/// The pause after this many attempts that did not help. It doubles each time.
///
/// With `every: 1h` the pauses are 30 s, 60 s, 120 s and so on, up to an hour. A lookup without
/// entries cannot limit as it should, so its pauses run from 2 s to 5 minutes.
fn backoff_ms(attempts: u32, every_ms: u64, need: Need) -> u64 {
    // Even with a short `every`, a failing server gets pauses of up to 30 s.
    let longest = every_ms.max(RETRY_MS);
    let (first, longest) = match need {
        Need::Entries => (RETRY_MISSING_MS, longest.min(RETRY_MISSING_MAX_MS)),
        Need::GoodVersion | Need::Nothing => (RETRY_MS, longest),
    };
    let factor = 2u64.saturating_pow(attempts.saturating_sub(1));
    first.min(every_ms).saturating_mul(factor).min(longest)
}

/// One process's view of a URL.
pub(super) struct Poller {
    remote: Remote,
    max_bytes: u64,
    directory: Directory,
    /// The name of the shared files, without their extension.
    stem: String,
    saved_body: SharedFile,
    saved_record: SharedFile,
    record: Record,
    /// The body that this process has just downloaded, until the lookups have read it.
    fresh: Option<Vec<u8>>,
    started_ms: u64,
    /// Whether any process has polled the server since this poller started.
    has_polled: bool,
    /// Whether such a poll has succeeded.
    has_answered: bool,
    /// Whether this process has polled since the last [`Poller::release`].
    has_just_polled: bool,
    /// This process's polls since the need was last `Need::Nothing`. It sets the backoff while the
    /// server answers with a body that cannot be used.
    retries: u32,
}

impl Poller {
    pub(super) fn new(source: &Source, remote: &Remote) -> Poller {
        let directory = Directory::new(source.copy_dir.as_deref());
        // Each of these settings can make a download fail, so only pollers that agree on all of
        // them share their result.
        let identity = hash([
            remote.url.as_bytes(),
            &absolute(remote.token_file.as_deref()),
            &absolute(remote.ca_file.as_deref()),
            &remote.timeout_ns.to_le_bytes(),
            &source.max_bytes.to_le_bytes(),
        ]);
        let stem = format!("{STEM_PREFIX}{identity:016x}");
        Poller {
            remote: remote.clone(),
            max_bytes: source.max_bytes,
            saved_body: directory.file(&stem, "body"),
            saved_record: directory.file(&stem, "json"),
            directory,
            stem,
            record: Record::default(),
            fresh: None,
            started_ms: unix_ms(),
            has_polled: false,
            has_answered: false,
            has_just_polled: false,
            retries: 0,
        }
    }

    pub(super) fn version(&self) -> Option<&str> {
        self.record.version.as_deref()
    }

    pub(super) fn confirmed_ms(&self) -> u64 {
        self.record.confirmed_ms
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.record.failure.as_deref()
    }

    /// Whether the server has been polled, or has asked not to be polled yet.
    pub(super) fn is_tried(&self) -> bool {
        self.has_polled || self.must_wait()
    }

    pub(super) fn has_answered(&self) -> bool {
        self.has_answered
    }

    pub(super) fn has_just_polled(&self) -> bool {
        self.has_just_polled
    }

    /// Takes what another process has recorded.
    pub(super) fn adopt(&mut self) {
        if !self.saved_record.has_changed() || self.directory.check_owner().is_err() {
            return;
        }
        if let Some(record) = self.saved_record.record_if_new::<Record>() {
            self.has_polled |= record.attempted_ms >= self.started_ms;
            self.has_answered |= record.confirmed_ms >= self.started_ms;
            self.record = record;
        }
    }

    /// The time since the last poll. After the clock was set back, that poll can lie in the future.
    /// The distance then counts as its age, so that polling does not stop until the clock catches
    /// up.
    fn since_attempt_ms(&self) -> u64 {
        unix_ms().abs_diff(self.record.attempted_ms)
    }

    /// Whether the server's `Retry-After` still applies. It is in the record, so it outlasts
    /// reloads and restarts.
    fn must_wait(&self) -> bool {
        self.since_attempt_ms() < self.record.retry_after_ms
    }

    /// Whether to poll now. Unless `Retry-After` forbids it, a poll is due:
    ///
    /// - at once after a start or a reload;
    /// - after a backoff, if the last poll has failed;
    /// - after the same backoff but within `every`, if a lookup has refused the body or has no
    ///   entries;
    /// - otherwise `every` after the last poll.
    pub(super) fn is_due(&self, need: Need) -> bool {
        let every_ms = self.remote.every_ns / 1_000_000;
        let pause_ms = if !self.has_polled {
            0
        } else if self.record.failure.is_some() {
            backoff_ms(self.record.failures, every_ms, need)
        } else if need == Need::Nothing {
            every_ms
        } else {
            backoff_ms(self.retries, every_ms, need).min(every_ms)
        };
        !self.must_wait() && self.since_attempt_ms() >= pause_ms
    }

    /// Polls the server if that is due, unless another process is doing so. Returns whether it has
    /// polled.
    pub(super) fn poll(&mut self, need: Need) -> bool {
        if need == Need::Nothing {
            self.retries = 0;
        }
        if !self.is_due(need) {
            return false;
        }
        let lock = self.directory.lock(&self.stem);
        if matches!(lock, Lock::Busy) {
            return false;
        }
        // Another process may have polled before this one got the lock.
        self.adopt();
        if !self.is_due(need) {
            return false;
        }
        self.download();
        if let Lock::Acquired(_held) = lock {
            // The lookups report a directory that cannot be written.
            let _ = self.save();
        }
        true
    }

    /// Sends the request, and notes its outcome in the record.
    fn download(&mut self) {
        let result = get(&self.remote, self.record.etag.as_deref(), self.max_bytes);
        let record = &mut self.record;
        record.attempted_ms = unix_ms();
        record.retry_after_ms = 0;
        self.has_polled = true;
        self.has_just_polled = true;
        self.retries = self.retries.saturating_add(1);
        match result {
            Ok(download) => {
                record.confirmed_ms = record.attempted_ms;
                record.failure = None;
                record.failures = 0;
                self.has_answered = true;
                // `None` is the answer 304, which confirms the present body.
                if let Some(Download { body, etag }) = download {
                    record.version = Some(version_of(&body));
                    record.etag = etag;
                    self.fresh = Some(body);
                }
            }
            Err(Failure { why, retry_after }) => {
                let wait_ms = retry_after.unwrap_or_default().as_millis();
                let wait_ms = u64::try_from(wait_ms).unwrap_or(u64::MAX);
                record.retry_after_ms = wait_ms.min(RETRY_AFTER_MAX_MS);
                record.failure = Some(why);
                record.failures = record.failures.saturating_add(1);
            }
        }
    }

    /// Saves a new body and then the record, so that a process which sees the record finds its
    /// body. The caller holds the lock.
    fn save(&mut self) -> io::Result<()> {
        if let Some(body) = &self.fresh {
            // A server without entity tags sends the same body at every poll.
            if !std::fs::read(self.saved_body.path()).is_ok_and(|saved| saved == *body) {
                self.saved_body.save(body)?;
                let is_url = |stem: &str| stem.starts_with(STEM_PREFIX) && stem != self.stem;
                self.directory.sweep(UNUSED_AGE, is_url);
            }
        }
        self.saved_record.save_record(&self.record)?;
        // Reading the record back marks this version of the file as seen.
        self.adopt();
        Ok(())
    }

    /// The body of the present version. If the saved body is gone, the version is forgotten, so
    /// that the next poll is due at once and is not conditional.
    pub(super) fn body(&mut self) -> Option<Vec<u8>> {
        let body = self.fresh.take().or_else(|| self.read_saved());
        if body.is_none() {
            self.record.version = None;
            self.record.etag = None;
            self.has_polled = false;
        }
        body
    }

    /// The saved body, if it is the one that the record describes.
    fn read_saved(&self) -> Option<Vec<u8>> {
        self.directory.check_owner().ok()?;
        let body = std::fs::read(self.saved_body.path()).ok()?;
        (self.version()? == version_of(&body)).then_some(body)
    }

    /// Frees the downloaded body, once every lookup has read it.
    pub(super) fn release(&mut self) {
        self.fresh = None;
        self.has_just_polled = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_interval() {
        let seconds = |every_s: u64, need| {
            [1, 2, 3, 6, 100].map(|attempts| backoff_ms(attempts, every_s * 1_000, need) / 1_000)
        };
        assert_eq!(seconds(3_600, Need::Nothing), [30, 60, 120, 960, 3_600]);
        assert_eq!(seconds(3_600, Need::Entries), [2, 4, 8, 64, 300]);
        assert_eq!(seconds(1, Need::Nothing), [1, 2, 4, 30, 30]);
    }
}
