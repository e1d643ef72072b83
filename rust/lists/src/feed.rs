//! The bytes of a file or a URL, and their version. Nothing here judges them. spec: lkp-3

use std::io::Read as _;
use std::time::Instant;

use flate2::read::MultiGzDecoder;
use gabion_rule::lists::{Location, Source};
use gabion_support::files;

use super::file::ListFile;
use super::poller::{Need, Poller};
use super::unix_ms;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

pub(super) fn too_large(max_bytes: u64) -> String {
    format!("it has more than {max_bytes} bytes; raise max_size if that is right")
}

pub(super) fn is_gzip(bytes: &[u8]) -> bool {
    bytes.starts_with(&GZIP_MAGIC)
}

/// The text in a source's bytes. A server may compress a file that is compressed already.
pub(super) fn unpack(mut bytes: Vec<u8>, max_bytes: u64) -> Result<Vec<u8>, String> {
    for _ in 0..2 {
        if !is_gzip(&bytes) {
            break;
        }
        let mut text = Vec::new();
        let mut decoder = MultiGzDecoder::new(&bytes[..]).take(max_bytes + 1);
        if let Err(error) = decoder.read_to_end(&mut text) {
            return Err(format!("its gzip data is damaged or truncated: {error}"));
        }
        if text.len() as u64 > max_bytes {
            return Err(format!("unpacked, {}", too_large(max_bytes)));
        }
        bytes = text;
    }
    Ok(files::without_bom(bytes))
}

enum Origin {
    File(Box<ListFile>),
    Url(Box<Poller>),
}

/// One source, for all lookups of a policy that read it.
pub(super) struct Feed {
    source: Source,
    origin: Origin,
    /// The text of the present version, while the lookups take their turns.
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

    /// Whether it has the bytes that a lookup with this source reads.
    pub(super) fn serves(&self, source: &Source) -> bool {
        let own = &self.source;
        own.location == source.location
            && own.max_bytes == source.max_bytes
            && own.copy_dir == source.copy_dir
    }

    fn poller(&self) -> Option<&Poller> {
        match &self.origin {
            Origin::File(_) => None,
            Origin::Url(poller) => Some(poller),
        }
    }

    /// Notices a changed file, or another process's download.
    pub(super) fn look(&mut self) {
        match &mut self.origin {
            Origin::File(file) => file.look(Instant::now()),
            Origin::Url(poller) => poller.adopt(),
        }
    }

    /// Whether this or another process is about to ask the server, or waits for it.
    pub(super) fn is_poll_due(&self, need: Need) -> bool {
        self.poller().is_some_and(|poller| poller.is_due(need))
    }

    /// Asks the server if that is due, and returns whether it was.
    pub(super) fn poll(&mut self, need: Need) -> bool {
        match &mut self.origin {
            Origin::File(_) => false,
            Origin::Url(poller) => poller.poll(need),
        }
    }

    /// The version that can be read now.
    pub(super) fn version(&self) -> Option<&str> {
        match &self.origin {
            Origin::File(file) => file.version(),
            Origin::Url(poller) => poller.version(),
        }
    }

    /// When that version was last known to be current.
    pub(super) fn confirmed_ms(&self) -> u64 {
        self.poller().map_or_else(unix_ms, Poller::confirmed_ms)
    }

    /// Whether a start has nothing more to expect of it for now.
    pub(super) fn is_tried(&self) -> bool {
        match &self.origin {
            Origin::File(file) => file.version().is_some() || file.failure().is_some(),
            Origin::Url(poller) => poller.is_tried(),
        }
    }

    /// Whether its version is only what an earlier process has downloaded.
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

    /// Whether this process has just found that out.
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

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::write::GzEncoder;

    use super::*;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn a_compressed_text_is_held_to_its_size_and_must_be_whole() {
        let text = b"ann pro\n".repeat(100);
        let packed = gzip(&text);
        assert_eq!(unpack(packed.clone(), 800).unwrap(), text);
        assert_eq!(unpack(gzip(&packed), 800).unwrap(), text);
        assert!(
            unpack(packed.clone(), 799)
                .unwrap_err()
                .contains("max_size")
        );
        let cut = packed[..packed.len() - 4].to_vec();
        assert!(unpack(cut, 800).unwrap_err().contains("truncated"));
    }
}
