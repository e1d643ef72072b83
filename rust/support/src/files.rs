//! Reads the files that a configuration names, such as policies, gossip keys and tokens.
//!
//! Only regular files of a bounded size are read, so that a wrong path cannot block a start or a
//! reload, or exhaust memory. Errors never quote contents, which may be secret.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use gabion_wire::KeyRing;

pub use crate::admin_token::AdminToken;

/// The largest key or token file.
pub(crate) const SECRET_BYTES: u64 = 64 << 10;

/// Why a file could not be read. The caller adds the path.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O error.
    #[error("it cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    /// The path is not a regular file.
    #[error("it is {0}; name a file")]
    NotAFile(&'static str),
    /// The file's size, and the limit that it exceeds.
    #[error("it has more than {1} bytes")]
    TooLarge(u64, u64),
}

/// The text of a file of at most `max_bytes`, as [`decode`] gives it.
///
/// # Errors
/// [`FileError`].
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, FileError> {
    Ok(decode(&read_bytes(path, max_bytes)?))
}

/// The bytes of a file of at most `max_bytes`, for a file that may be compressed.
///
/// # Errors
/// [`FileError`].
pub fn read_bytes(path: &Path, max_bytes: u64) -> Result<Vec<u8>, FileError> {
    let metadata = std::fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(FileError::NotAFile("a directory"));
    } else if !metadata.is_file() {
        return Err(FileError::NotAFile("a device, pipe or socket"));
    }
    let mut bytes = Vec::new();
    // One extra byte reveals a larger file, even one that is growing.
    let mut file = File::open(path)?.take(max_bytes.saturating_add(1));
    let length = file.read_to_end(&mut bytes)? as u64;
    if length > max_bytes {
        return Err(FileError::TooLarge(metadata.len().max(length), max_bytes));
    }
    Ok(bytes)
}

/// As [`read`], for UTF-8.
///
/// # Errors
/// The file cannot be read or is not text.
pub fn text(path: &str, max_bytes: u64) -> Result<String, String> {
    let bytes = read(Path::new(path), max_bytes).map_err(|error| error.to_string())?;
    String::from_utf8(bytes).map_err(|_| "it is not valid UTF-8".to_owned())
}

/// The keys that authenticate gossip.
///
/// # Errors
/// The file cannot be read or is malformed.
pub fn key_ring(path: &str) -> Result<KeyRing, String> {
    KeyRing::parse(&text(path, SECRET_BYTES)?).map_err(|error| error.to_string())
}

/// The secret that counter keys are hashed with.
///
/// # Errors
/// The file cannot be read or does not hold 32 hexadecimal digits.
pub fn key_secret(path: &str) -> Result<[u8; 16], String> {
    let text = text(path, SECRET_BYTES)?;
    let digits = text.trim();
    // `from_str_radix` alone would also accept fewer digits, and a leading `+`.
    let is_hex = digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    match u128::from_str_radix(digits, 16) {
        Ok(secret) if is_hex => Ok(secret.to_be_bytes()),
        _ => Err("32 hexadecimal digits are expected, as `openssl rand -hex 16`".to_owned()),
    }
}

/// The admin token: the file's first line.
///
/// # Errors
/// The file cannot be read, or its first line is too short for a token.
pub fn admin_token(path: &str) -> Result<AdminToken, String> {
    let bytes = read(Path::new(path), SECRET_BYTES).map_err(|error| error.to_string())?;
    AdminToken::parse(&bytes)
}

/// Calls `read` with the name of `path`, and puts that name before its error.
pub fn named<T>(path: &Path, read: impl FnOnce(&str) -> Result<T, String>) -> Result<T, String> {
    let name = path.display().to_string();
    read(&name).map_err(|why| format!("{name}: {why}"))
}

/// Reads a text as UTF-8 without a byte-order mark, even if Windows has saved it as UTF-16. Bytes
/// that are not valid UTF-8 pass unchanged, so that the parser can name their line. This is the
/// only place where bytes become text.
pub fn decoder(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(input)
}

/// As [`decoder`], for a whole file. The file may have been joined from several, as a bundle of
/// certificates is, so the byte-order marks of its later parts are removed too.
pub fn decode(bytes: &[u8]) -> Vec<u8> {
    const MARK: char = '\u{feff}';
    let mut text = Vec::with_capacity(bytes.len());
    // Reading from memory cannot fail.
    let _ = decoder(bytes).read_to_end(&mut text);
    match str::from_utf8(&text) {
        Ok(joined) if joined.contains(MARK) => joined.replace(MARK, "").into_bytes(),
        _ => text,
    }
}

/// A notice if a key file is world-readable.
pub fn permission_notice(path: &str) -> Option<String> {
    let mode = std::fs::metadata(path).ok()?.mode() & 0o777;
    if mode & 0o004 == 0 {
        return None;
    }
    Some(format!(
        "everybody on this machine can read the key file {path} (mode {mode:03o}), and anyone \
         with the key can forge gossip. Run chmod 640 on it"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_the_same_however_it_was_saved_and_joined() {
        let saved = "\u{feff}café 1\n\u{feff}ann 2\n";
        for bytes in [
            saved.into(),
            Vec::from_iter(saved.encode_utf16().flat_map(u16::to_le_bytes)),
            Vec::from_iter(saved.encode_utf16().flat_map(u16::to_be_bytes)),
        ] {
            assert_eq!(decode(&bytes), "café 1\nann 2\n".as_bytes());
        }
        assert_eq!(decode("\u{feff}".as_bytes()), b"");
    }

    #[test]
    fn bytes_without_a_mark_are_left_to_the_parser() {
        for bytes in [&b""[..], b"a", b"ab", b"caf\xe9 1\n"] {
            assert_eq!(decode(bytes), bytes);
        }
    }
}
