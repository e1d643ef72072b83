//! Supplies the text of a list from its file or URL, without parsing it.

mod body;
#[cfg(feature = "client")]
mod download;
mod file;
mod poller;

use std::time::Instant;

use gabion_rule::lists::{Location, Source};

use crate::unix_ms;
use body::unpack;
use file::{ListFile, read_file};
pub(super) use poller::Need;
use poller::Poller;

/// Reads the text of a source once, without watching it. Unless `may_download` is set, a URL gives
/// the body that a member has saved, or `None` if there is no such body.
pub(super) fn read_once(source: &Source, may_download: bool) -> Result<Option<Vec<u8>>, String> {
    let max_bytes = source.max_bytes;
    let bytes = match &source.location {
        Location::File(path) => Some(read_file(path, max_bytes)?),
        Location::Url(remote) if may_download => {
            let download = poller::get(remote, None, max_bytes).map_err(|failure| failure.why)?;
            download.map(|download| download.body)
        }
        Location::Url(remote) => {
            let mut poller = Poller::new(source, remote);
            // Reads the shared record of the last poll, which says what body is saved.
            poller.adopt();
            poller.body()
        }
    };
    bytes.map(|bytes| unpack(bytes, max_bytes)).transpose()
}

enum Origin {
    File(Box<ListFile>),
    Url(Box<Poller>),
}

/// One file or URL, for all lookups of a policy that read it.
///
/// Its thread calls [`Feed::check`] and [`Feed::poll`], lets each lookup take [`Feed::text`], and
/// then calls [`Feed::release`].
pub(super) struct Feed {
    source: Source,
    origin: Origin,
    /// The text of the present version, cached until every lookup has read it.
    text: Option<Result<Vec<u8>, String>>,
}

impl Feed {
    pub(super) fn new(source: &Source) -> Feed {
        let origin = match &source.location {
            Location::File(path) => Origin::File(Box::new(ListFile::new(path))),
            Location::Url(remote) => Origin::Url(Box::new(Poller::new(source, remote))),
        };
        Feed {
            source: source.clone(),
            origin,
            text: None,
        }
    }

    /// Whether a lookup with this source can share the feed. Settings that only affect parsing may
    /// differ.
    pub(super) fn serves(&self, source: &Source) -> bool {
        self.source.location == source.location
            && self.source.max_bytes == source.max_bytes
            && self.source.copy_dir == source.copy_dir
    }

    fn poller(&self) -> Option<&Poller> {
        match &self.origin {
            Origin::File(_) => None,
            Origin::Url(poller) => Some(poller),
        }
    }

    /// Notices a changed file, or another process's download.
    pub(super) fn check(&mut self) {
        match &mut self.origin {
            Origin::File(file) => file.check(Instant::now()),
            Origin::Url(poller) => poller.adopt(),
        }
    }

    /// Whether this or another process is about to poll the server, or is waiting for its response.
    ///
    /// `need` is what the source's lookups lack. A server is polled sooner while they lack entries
    /// or have refused its last body.
    pub(super) fn is_poll_due(&self, need: Need) -> bool {
        self.poller().is_some_and(|poller| poller.is_due(need))
    }

    /// Polls the server if that is due, and returns whether it has done so.
    pub(super) fn poll(&mut self, need: Need) -> bool {
        match &mut self.origin {
            Origin::File(_) => false,
            Origin::Url(poller) => poller.poll(need),
        }
    }

    /// The version that can be read now: an opaque string that changes with the content. A lookup
    /// asks for the text only if it has last read another version.
    pub(super) fn version(&self) -> Option<&str> {
        match &self.origin {
            Origin::File(file) => file.version(),
            Origin::Url(poller) => poller.version(),
        }
    }

    /// When that version was last known to be current, in milliseconds since 1970. A file is
    /// checked all the time, so its version is current now.
    pub(super) fn confirmed_ms(&self) -> u64 {
        self.poller().map_or_else(unix_ms, Poller::confirmed_ms)
    }

    /// Whether the first attempt to get the source is over, so that a start need not wait for it.
    pub(super) fn is_tried(&self) -> bool {
        match &self.origin {
            Origin::File(file) => file.version().is_some() || file.failure().is_some(),
            Origin::Url(poller) => poller.is_tried(),
        }
    }

    /// Whether the version is a body that an earlier process has saved, and that the server has not
    /// confirmed since.
    pub(super) fn is_leftover(&self) -> bool {
        self.poller().is_some_and(|poller| !poller.has_answered())
    }

    /// Why the last poll failed, or a file cannot be read yet.
    pub(super) fn failure(&self) -> Option<&str> {
        match &self.origin {
            Origin::File(file) => file.failure(),
            Origin::Url(poller) => poller.failure(),
        }
    }

    /// Whether this process should log the current [`Feed::failure`], or the recovery from one.
    /// Processes share the result of a poll, and only the process that made the request logs it.
    ///
    /// Each process watches a file by itself, so it always logs that file's failure.
    pub(super) fn has_just_polled(&self) -> bool {
        match &self.origin {
            Origin::File(file) => file.failure().is_some(),
            Origin::Url(poller) => poller.has_just_polled(),
        }
    }

    /// The text of the present version. `None` if it must be downloaded again.
    pub(super) fn text(&mut self) -> Option<Result<&[u8], &str>> {
        if self.text.is_none() {
            let max_bytes = self.source.max_bytes;
            let bytes = match &mut self.origin {
                Origin::File(file) => file.read(max_bytes),
                Origin::Url(poller) => Ok(poller.body()?),
            };
            self.text = Some(bytes.and_then(|bytes| unpack(bytes, max_bytes)));
        }
        match self.text.as_ref()? {
            Ok(text) => Some(Ok(text)),
            Err(why) => Some(Err(why)),
        }
    }

    /// Frees the bytes, once every lookup has had its turn.
    pub(super) fn release(&mut self) {
        self.text = None;
        if let Origin::Url(poller) = &mut self.origin {
            poller.release();
        }
    }
}
