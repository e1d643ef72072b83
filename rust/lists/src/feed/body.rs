//! The bytes of a list, before they are parsed.
//!
//! `max_size` bounds the unpacked text too, so that a small archive cannot exhaust memory.

use std::io::Read as _;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use gabion_support::files;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The body of a successful response, and its entity tag for the next conditional request.
pub(super) struct Download {
    pub(super) body: Vec<u8>,
    pub(super) etag: Option<String>,
}

/// Why a download has failed. The text has neither the token nor a URL's query, so it can be
/// logged.
pub(super) struct Failure {
    pub(super) why: String,
    /// The pause that the server has asked for.
    pub(super) retry_after: Option<Duration>,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Failure {
            why,
            retry_after: None,
        }
    }
}

/// The message for a source that exceeds `max_size`.
pub(super) fn too_large(max_bytes: u64) -> String {
    format!("it has more than {max_bytes} bytes; raise max_size if that is right")
}

/// Recognises gzip by its first bytes, since a file has no `Content-Encoding` and a server's may be
/// wrong.
pub(super) fn is_gzip(bytes: &[u8]) -> bool {
    bytes.starts_with(&GZIP_MAGIC)
}

/// Returns the text in a source's bytes. It unpacks gzip up to twice, since a server may
/// compress a file that is compressed already.
pub(super) fn unpack(mut bytes: Vec<u8>, max_bytes: u64) -> Result<Vec<u8>, String> {
    for _ in 0..2 {
        if !is_gzip(&bytes) {
            break;
        }
        let mut text = Vec::new();
        // One byte beyond the limit shows that the text is too large, without unpacking all of it.
        let mut decoder = MultiGzDecoder::new(&bytes[..]).take(max_bytes + 1);
        if let Err(error) = decoder.read_to_end(&mut text) {
            return Err(format!("its gzip data is damaged or truncated: {error}"));
        }
        if text.len() as u64 > max_bytes {
            return Err(format!("unpacked, {}", too_large(max_bytes)));
        }
        bytes = text;
    }
    Ok(files::decode(&bytes))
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
