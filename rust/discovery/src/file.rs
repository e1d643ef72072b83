//! Peers from a polled file with one `host:port` per line; `#` starts a comment.
//!
//! A change by rename, symlink swap or truncate-and-write is applied once, after the content has
//! settled. While the file is missing, unreadable or invalid, the last peers are kept. Reads run on
//! the runtime's blocking threads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use gabion_support::files::{self, FileError};
use tokio::time::Instant;

use crate::error::{DiscoveryError, Report, ThrottledReporter};
use crate::limits::{FILE_POLL_MS, FILE_SETTLE_MS, FILE_UNFINISHED_MS, MAX_FILE_BYTES};
use crate::listed::{PeerList, Source};
use crate::{Health, PeerAddress, PeerDiscovery, PeerStream, Resolver, canonical, usable};

/// A watched file that lists the peers by address or host name.
///
/// The content is compared every second, so neither the way the file is replaced nor its timestamps
/// matter. A change is accepted once a second read, 250 ms later, confirms it. A file that looks
/// incomplete must stay unchanged for three seconds.
pub struct FilePeers {
    path: PathBuf,
    /// Resolves the host names in each list, and has the statistics and the callback for errors.
    source: Source,
}

impl FilePeers {
    /// Watches the file at `path`. It need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        FilePeers {
            path: path.into(),
            source: Source::new(Health::new(
                "file",
                &["file", "line", "not_text", "too_many"],
            )),
        }
    }

    /// Resolves names with `resolver` instead of the system's configuration.
    pub fn with_resolver(mut self, resolver: Resolver) -> Self {
        self.source.resolver = Arc::new(resolver);
        self
    }

    /// Reports problems to `report` instead of the log.
    pub fn reporting(mut self, report: Report) -> Self {
        self.source.report = report;
        self
    }
}

impl PeerDiscovery for FilePeers {
    fn peers(self: Box<Self>) -> PeerStream {
        let watch = Watch {
            path: self.path,
            reporter: self.source.reporter(),
            health: self.source.health.clone(),
            valid: false,
            parsed_content: None,
            unsettled: None,
            last: None,
            pause: Duration::ZERO,
        };
        let lists = stream::unfold(watch, |mut watch| async move {
            Some((watch.next().await, watch))
        });
        self.source.resolve(lists.boxed())
    }

    fn health(&self) -> Vec<Health> {
        vec![self.source.health.clone()]
    }
}

/// New content that has yet to settle.
struct Unsettled {
    content: Vec<u8>,
    /// When it was first seen.
    since: Instant,
}

/// Polls the file, and yields its list whenever that has changed and settled.
struct Watch {
    path: PathBuf,
    reporter: ThrottledReporter,
    health: Health,
    /// Whether `parsed_content` was valid.
    valid: bool,
    /// The content that was last parsed, valid or not.
    parsed_content: Option<Vec<u8>>,
    unsettled: Option<Unsettled>,
    /// The list that was last yielded.
    last: Option<PeerList>,
    /// The time to sleep before the next read.
    pause: Duration,
}

impl Watch {
    async fn next(&mut self) -> PeerList {
        loop {
            tokio::time::sleep(self.pause).await;
            self.pause = Duration::from_millis(FILE_POLL_MS);
            match read(self.path.clone()).await {
                Ok(content) => {
                    if let Some(set) = self.on_read(content) {
                        return set;
                    }
                }
                Err(error) => {
                    self.unsettled = None;
                    // If no list was ever accepted, the file is parsed again when it returns, so
                    // that its error is reported again.
                    if self.last.is_none() {
                        self.parsed_content = None;
                    }
                    self.reporter.report(error);
                }
            }
        }
    }

    /// Handles one read of the file; returns the list if it has settled and changed.
    fn on_read(&mut self, content: Vec<u8>) -> Option<PeerList> {
        if self.parsed_content.as_ref() == Some(&content) {
            self.unsettled = None;
            // Unchanged valid content confirms the peer set, which resets its reported age.
            if self.valid {
                self.health.fresh();
            }
            return None;
        }
        let now = Instant::now();
        let first_seen = match self.unsettled.take() {
            Some(seen) if seen.content == content => Some(seen.since),
            _ => None,
        };
        let needed = if !looks_finished(&content) {
            Duration::from_millis(FILE_UNFINISHED_MS)
        } else if self.parsed_content.is_some() {
            Duration::from_millis(FILE_SETTLE_MS)
        } else {
            // On the first read, a complete file is accepted at once.
            Duration::ZERO
        };
        let since = first_seen.unwrap_or(now);
        if now.duration_since(since) < needed {
            self.unsettled = Some(Unsettled { content, since });
            self.pause = Duration::from_millis(FILE_SETTLE_MS);
            return None;
        }
        let parsed = parse(&self.path, &content);
        self.parsed_content = Some(content);
        self.valid = parsed.is_ok();
        match parsed {
            Ok(set) => {
                self.reporter.clear();
                self.health.fresh();
                let changed = self.last.as_ref() != Some(&set);
                self.last = Some(set.clone());
                changed.then_some(set)
            }
            Err(error) => {
                self.reporter.report(error);
                None
            }
        }
    }
}

/// A file that another program is still writing often has no address yet, or half a last line.
fn looks_finished(content: &[u8]) -> bool {
    let mut lines = content.split(|b| *b == b'\n').map(<[u8]>::trim_ascii_start);
    content.ends_with(b"\n") && lines.any(|line| !line.is_empty() && !line.starts_with(b"#"))
}

async fn read(path: PathBuf) -> Result<Vec<u8>, DiscoveryError> {
    let error_path = path.clone();
    let result = tokio::task::spawn_blocking(move || read_bounded(path)).await;
    result.unwrap_or_else(|_| {
        Err(DiscoveryError::File {
            path: error_path,
            why: "the read was interrupted".to_owned(),
        })
    })
}

fn read_bounded(path: PathBuf) -> Result<Vec<u8>, DiscoveryError> {
    files::read(&path, MAX_FILE_BYTES).map_err(|error| match error {
        FileError::TooLarge(..) => DiscoveryError::NotText { path },
        other => DiscoveryError::File {
            path,
            why: other.to_string(),
        },
    })
}

/// Parses the whole file. One bad line rejects it, as does an address that nothing can be sent to,
/// such as `0.0.0.0`. A lone carriage return also ends a line.
fn parse(path: &Path, content: &[u8]) -> Result<PeerList, DiscoveryError> {
    let Ok(text) = std::str::from_utf8(content) else {
        return Err(DiscoveryError::NotText {
            path: path.to_owned(),
        });
    };
    let mut set = PeerList::new();
    let mut bad: Option<(usize, &str)> = None;
    let mut others = 0;
    for (line, written) in (1usize..).zip(text.lines().flat_map(|line| line.split('\r'))) {
        let entry = written.split('#').next().unwrap_or_default().trim();
        if entry.is_empty() {
            continue;
        }
        match entry.parse::<PeerAddress>() {
            Ok(peer)
                if peer
                    .socket_addr()
                    .is_none_or(|addr| usable(&canonical(addr))) =>
            {
                set.insert(peer);
            }
            _ if bad.is_some() => others += 1,
            _ => bad = Some((line, entry)),
        }
    }
    match bad {
        None => Ok(set),
        Some((line, entry)) => Err(DiscoveryError::Line {
            path: path.to_owned(),
            line,
            text: entry.chars().take(64).collect(),
            others,
        }),
    }
}

#[cfg(test)]
mod tests;
