//! Frame authentication: parses key files, and signs and verifies frames with HMAC-SHA256.
//!
//! A signature keeps anyone without the key file from forging counts. Frames are not encrypted. A
//! signed frame ends in a *trailer*: the id of the key (1 byte) and the first 16 bytes of the HMAC.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use thiserror::Error;

use crate::error::WireError;
use crate::header::{FLAG_INTRODUCTION, peek_header};
use crate::limits::{MAC_BYTES, MAX_KEY_BYTES, MAX_KEYS, MIN_KEY_BYTES, TRAILER_BYTES};

type HmacSha256 = Hmac<Sha256>;

/// A frame's intended recipient. It is covered by the MAC but not sent, so a frame replayed to
/// another member, or to a later session of the same member, does not verify. spec: wire-52
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receiver {
    /// Node id.
    pub node: u64,
    /// The receiver's session, a number that rises whenever its gossip restarts.
    pub session: u32,
}

impl Receiver {
    /// An address that has not replied yet. Frames signed for it are introductions. spec: wire-53
    pub const UNKNOWN: Receiver = Receiver {
        node: 0,
        session: 0,
    };

    /// Whether this is [`Receiver::UNKNOWN`].
    pub fn is_unknown(&self) -> bool {
        self.node == 0
    }
}

/// What a writer needs to sign.
#[derive(Clone, Copy, Debug)]
pub struct Auth<'k> {
    /// The keys; the first signs.
    pub ring: &'k KeyRing,
    /// The frame's recipient.
    pub receiver: Receiver,
}

/// A cluster's signing keys. The first key signs and all of them verify. Keys are never printed.
/// spec: wire-54
///
/// To rotate, append the new key, move it first, then remove the old one, completing each step on
/// all members.
#[derive(Clone)]
pub struct KeyRing {
    /// Never empty.
    keys: Vec<SigningKey>,
}

#[derive(Clone)]
struct SigningKey {
    id: u8,
    /// The HMAC state after the key, which each frame starts from.
    initial: HmacSha256,
}

impl SigningKey {
    /// The HMAC state after a frame's receiver and its bytes.
    fn hmac(&self, receiver: &Receiver, bytes: &[u8]) -> HmacSha256 {
        let mut mac = self.initial.clone();
        mac.update(&receiver.node.to_le_bytes());
        mac.update(&receiver.session.to_le_bytes());
        mac.update(bytes);
        mac
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<u8> = self.ids().collect();
        f.debug_struct("KeyRing")
            .field("ids", &ids)
            .finish_non_exhaustive()
    }
}

/// Why a key file was rejected. Never contains key material.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum KeyFileError {
    /// A line is not `id:hex`.
    #[error("key file line {line}: write `id:hex`, for example `1:` and 64 hex digits")]
    NotIdHex {
        /// Line, from 1.
        line: usize,
    },
    /// The id is not a number from 0 to 255.
    #[error("key file line {line}: the key id must be a number from 0 to 255")]
    BadId {
        /// Line, from 1.
        line: usize,
    },
    /// The key has a character that is not a hex digit, or an odd number of digits.
    #[error("key file line {line}: the key must be an even number of hex digits")]
    BadHex {
        /// Line, from 1.
        line: usize,
    },
    /// Fewer than 16 or more than 64 bytes.
    #[error("key file line {line}: the key must be 16 to 64 bytes (32 to 128 hex digits)")]
    BadLength {
        /// Line, from 1.
        line: usize,
    },
    /// Two keys with one id.
    #[error("key file line {line}: key id {id} is already used above; give each key its own")]
    DuplicateId {
        /// Line, from 1.
        line: usize,
        /// The id.
        id: u8,
    },
    /// More than 8 keys.
    #[error("key file line {line}: at most 8 keys; remove those no member signs with")]
    TooMany {
        /// Line, from 1.
        line: usize,
    },
    /// The file has no key.
    #[error("key file holds no key; add a line `id:hex`")]
    NoKey,
}

impl KeyRing {
    /// Parses a key file: lines `id:hex`, the first signs, all are accepted; blank lines and lines
    /// that start with `#` are skipped. spec: wire-54
    ///
    /// # Errors
    /// [`KeyFileError`] with the line; it never quotes the line.
    pub fn parse(text: &str) -> Result<KeyRing, KeyFileError> {
        let mut keys: Vec<SigningKey> = Vec::new();
        // `lines` does not split at a lone carriage return, which also ends a line here.
        for (i, raw) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
            let line = i + 1;
            let text = raw.trim();
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let (id, hex) = text
                .split_once(':')
                .ok_or(KeyFileError::NotIdHex { line })?;
            let id: u8 = id
                .trim()
                .parse()
                .map_err(|_| KeyFileError::BadId { line })?;
            let key = parse_hex(hex.trim()).ok_or(KeyFileError::BadHex { line })?;
            if !(MIN_KEY_BYTES..=MAX_KEY_BYTES).contains(&key.len()) {
                return Err(KeyFileError::BadLength { line });
            }
            if keys.iter().any(|other| other.id == id) {
                return Err(KeyFileError::DuplicateId { line, id });
            }
            if keys.len() == MAX_KEYS {
                return Err(KeyFileError::TooMany { line });
            }
            let initial =
                HmacSha256::new_from_slice(&key).map_err(|_| KeyFileError::BadLength { line })?;
            keys.push(SigningKey { id, initial });
        }
        if keys.is_empty() {
            return Err(KeyFileError::NoKey);
        }
        Ok(KeyRing { keys })
    }

    /// Id of the key that signs.
    pub fn signing_id(&self) -> u8 {
        self.keys[0].id
    }

    /// Ids of all accepted keys, the signing one first.
    pub fn ids(&self) -> impl Iterator<Item = u8> + '_ {
        self.keys.iter().map(|key| key.id)
    }

    /// The MAC of everything up to and including the key id. spec: wire-51
    pub(crate) fn mac(&self, receiver: &Receiver, signed: &[u8]) -> [u8; MAC_BYTES] {
        let full = self.keys[0].hmac(receiver, signed).finalize().into_bytes();
        let mut out = [0u8; MAC_BYTES];
        out.copy_from_slice(&full[..MAC_BYTES]);
        out
    }

    /// Verifies the MAC in constant time and returns the id of the signing key. `me` is the
    /// receiving member; it is ignored for an introduction ([`crate::Header::is_introduction`]).
    ///
    /// # Errors
    /// [`WireError::NotSigned`], [`WireError::UnknownKey`], [`WireError::BadMac`], and those of
    /// [`peek_header`].
    pub fn verify(&self, bytes: &[u8], me: &Receiver) -> Result<u8, WireError> {
        let header = peek_header(bytes)?;
        if !header.is_signed() {
            return Err(WireError::NotSigned);
        }
        let trailer = bytes
            .len()
            .checked_sub(TRAILER_BYTES)
            .ok_or(WireError::TooShort)?;
        // The key id is the first byte of the trailer, and is signed too.
        let (signed, mac) = bytes.split_at(trailer + 1);
        let id = signed[trailer];
        let key = self
            .keys
            .iter()
            .find(|key| key.id == id)
            .ok_or(WireError::UnknownKey)?;
        // The flag is signed too, so setting it on an ordinary frame makes the check fail.
        let intro = header.flags & FLAG_INTRODUCTION != 0;
        let receiver = if intro { &Receiver::UNKNOWN } else { me };
        key.hmac(receiver, signed)
            .verify_truncated_left(mac)
            .map_err(|_| WireError::BadMac)?;
        Ok(id)
    }
}

fn parse_hex(hex: &str) -> Option<Vec<u8>> {
    let (pairs, []) = hex.as_bytes().as_chunks() else {
        return None;
    };
    pairs
        .iter()
        .map(|&[high, low]| Some(hex_digit(high)? * 16 + hex_digit(low)?))
        .collect()
}

fn hex_digit(byte: u8) -> Option<u8> {
    u8::try_from(char::from(byte).to_digit(16)?).ok()
}
