//! The sections used by forwarding: rows of many origins (spread), and digests over all origins
//! (whole digests). spec: wire-80, wire-81, wire-82, wire-83
//!
//! With forwarding, members pass on each other's counts instead of each sending to every peer. A
//! spread section lists its origins once and refers to them by index. With two-byte counts, a burst
//! from one member costs 16 bytes per row, and a key that is hot everywhere 19 bytes per member.

use gabion_rule::Key;

use crate::body::{Digest, Origin};
use crate::error::WireError;
use crate::limits::{KEY_BYTES, MAX_EPOCH};
use crate::varint::Cursor;

/// Bytes of one origin.
const ORIGIN_BYTES: usize = 16;
const SHORT: WireError = WireError::BadSection;

/// Counts of one limiter and epoch from many origins. A receiver forwards those that are new to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spread<'a> {
    /// `CounterIdentity::short()` of the limiter.
    pub limiter: u64,
    /// Full epoch number.
    pub epoch: u64,
    origins: &'a [u8],
    keys: &'a [u8],
}

/// One count in a [`Spread`]. Consecutive rows with the same key are encoded as one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpreadRow {
    /// The counter's key.
    pub key: Key,
    /// 0: the sender of the frame; i: the i-th origin of the section, from 1.
    pub origin: u16,
    /// Absolute count, at least 1.
    pub count: u32,
}

/// The digest of all origins for one limiter and epoch. Its scope has no origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WholeDigest {
    /// Whether this is a reply to a whole digest. Replies are not answered.
    pub answer: bool,
    /// The digest. Its row count is the number of (key, origin) pairs.
    pub digest: Digest,
}

impl<'a> Spread<'a> {
    /// The origins, in index order. The first has index 1.
    pub fn origins(&self) -> impl ExactSizeIterator<Item = Origin> + 'a + use<'a> {
        self.origins.chunks_exact(ORIGIN_BYTES).map(|bytes| {
            let mut c = Cursor::new(bytes);
            // Neither read can fail, because the chunk has both words.
            Origin {
                node: c.u64(SHORT).unwrap_or(1),
                incarnation: c.u64(SHORT).unwrap_or(1),
            }
        })
    }

    /// The keys with their counts.
    pub fn keys(&self) -> SpreadKeys<'a> {
        SpreadKeys { rest: self.keys }
    }

    /// All counts.
    pub fn rows(&self) -> impl Iterator<Item = SpreadRow> + 'a + use<'a> {
        self.keys().flat_map(|(key, counts)| {
            counts.map(move |(origin, count)| SpreadRow { key, origin, count })
        })
    }

    pub(crate) fn read(c: &mut Cursor<'a>) -> Result<Self, WireError> {
        let limiter = c.u64(SHORT)?;
        let epoch = c.varint()?;
        if epoch > MAX_EPOCH {
            return Err(WireError::BadEpoch);
        }
        let n = c.varint_u32(WireError::BadSection)? as usize;
        let bytes = n.checked_mul(ORIGIN_BYTES).ok_or(WireError::BadSection)?;
        let origins = c.bytes(bytes, SHORT)?;
        let keys = c.rest();
        let spread = Spread {
            limiter,
            epoch,
            origins,
            keys,
        };
        if spread.origins().any(|o| o.node == 0) {
            return Err(WireError::BadOrigin);
        }
        if keys.is_empty() {
            return Err(WireError::EmptySection);
        }
        let mut last = None;
        while !c.is_empty() {
            let key = c.array::<KEY_BYTES>(SHORT)?;
            // Adjacent entries must differ in key, to keep the encoding canonical. spec: wire-2
            if last == Some(key) {
                return Err(WireError::BadSection);
            }
            last = Some(key);
            let counts = c.varint()?;
            if counts == 0 {
                return Err(WireError::EmptySection);
            }
            for _ in 0..counts {
                if c.varint()? > n as u64 {
                    return Err(WireError::BadOrigin);
                }
                if c.varint_u32(WireError::BadCount)? == 0 {
                    return Err(WireError::BadCount);
                }
            }
        }
        Ok(spread)
    }
}

/// An iterator over the keys of a [`Spread`], which were validated when the frame was decoded.
#[derive(Clone, Copy, Debug)]
pub struct SpreadKeys<'a> {
    rest: &'a [u8],
}

/// An iterator over the counts of one key, as (origin index, count).
#[derive(Clone, Copy, Debug)]
pub struct SpreadCounts<'a> {
    rest: &'a [u8],
    left: u64,
}

impl<'a> Iterator for SpreadKeys<'a> {
    type Item = (Key, SpreadCounts<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let mut c = Cursor::new(self.rest);
        let key = c.key().ok()?;
        let left = c.varint().ok()?;
        let counts = SpreadCounts {
            rest: c.rest(),
            left,
        };
        for _ in 0..left {
            c.varint().ok()?;
            c.varint().ok()?;
        }
        self.rest = c.rest();
        Some((key, counts))
    }
}

impl Iterator for SpreadCounts<'_> {
    type Item = (u16, u32);

    fn next(&mut self) -> Option<(u16, u32)> {
        self.left = self.left.checked_sub(1)?;
        let mut c = Cursor::new(self.rest);
        let origin = u16::try_from(c.varint().ok()?).ok()?;
        let count = c.varint_u32(WireError::BadCount).ok()?;
        self.rest = c.rest();
        Some((origin, count))
    }
}

impl WholeDigest {
    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<Self, WireError> {
        let answer = c.bool()?;
        let digest = Digest::read(c)?;
        if digest.scope.origin.is_some() {
            return Err(WireError::BadSection);
        }
        Ok(WholeDigest { answer, digest })
    }
}
