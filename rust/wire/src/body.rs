//! The bodies of the sections that replicate counts: their types, encoding and validation.
//!
//! Lists are iterators over the frame's bytes, so decoding does not allocate. A reader validates a
//! whole list first, so the iterators cannot fail. A writer checks the same bounds as its reader,
//! so that a member never sends what its peers would reject.

use gabion_rule::Key;

use crate::error::{WireError, WriteError};
use crate::limits::{MAX_EPOCH, MAX_ORDINAL, MAX_PARTITIONS_LOG2, MAX_SEQ};
use crate::register::{FlagEntry, GenerationEntry};
use crate::varint::{Cursor, Sink};

/// One run of a member, to which counts are attributed. Relaying preserves it. Its sort order does
/// not imply that one run supersedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// Node id; never 0.
    pub node: u64,
    /// Tells the runs of that node apart. It lasts as long as the memory that holds the counters.
    pub incarnation: u64,
}

/// Selects the rows of one limiter, epoch and origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope {
    /// `CounterIdentity::short()` of the limiter.
    pub limiter: u64,
    /// Full epoch number, at most [`MAX_EPOCH`].
    pub epoch: u64,
    /// The origin of the counts. `None` means the frame's sender, except in [`DigestRequest`] and
    /// [`NotKept`], where it means the receiver. In *whole* digests and requests, which are
    /// separate kinds of section, it means all origins.
    pub origin: Option<Origin>,
}

/// One row: a key and the absolute count of one origin in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// The counter's key.
    pub key: Key,
    /// The origin's total so far, not an increment; 1 to `u32::MAX`. Receivers keep the maximum.
    pub count: u32,
}

/// Acknowledges the receiver's frames, and provides a clock sample. spec: wire-32
///
/// With t1 = when the receiver wrote frame `largest`, t3 = the header's `sent_at_us`, t2 = t3 -
/// `delay_us` and t4 = arrival: offset = ((t2 - t1) + (t3 - t4)) / 2, round trip = (t4 - t1) -
/// `delay_us`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Largest sequence number received, at least 1.
    pub largest: u64,
    /// Bit i: `largest - 1 - i` was received, or lies below 1 and was never sent. If `largest` is 9
    /// and only frame 7 is missing, it is `!0b10`.
    pub before: u64,
    /// Microseconds between the arrival of `largest` and this frame.
    pub delay_us: u32,
}

/// Counts of one scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rows<'a> {
    /// The limiter, epoch and origin of the counts.
    pub scope: Scope,
    /// At least one row.
    pub rows: RowsIter<'a>,
}

/// A handshake message. A *session*, one run of a member's gossip, is verified once it has echoed
/// the other side's nonce, which a recorded frame cannot do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// A random number for the receiver to echo.
    pub nonce: u64,
    /// The receiver's nonce, if the sender has seen it.
    pub echo: Option<u64>,
    /// The sender requests the digests of all epochs that still count, for example after a start.
    pub wants_digests: bool,
}

/// A hash over the rows of a scope that the sender has published for replication: the wrapping sum
/// of [`crate::row_digest`]. A receiver whose own hash differs can send a [`DigestRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The rows that are hashed.
    pub scope: Scope,
    /// How many rows are in it (0: the sender has none).
    pub rows: u32,
    /// The sum.
    pub hash: u64,
}

/// A repair request. It carries the sender's digest of a scope, as one sum for each *partition*
/// (range) of the keys, by [`crate::partition_of`], and the receiver replies with its rows in the
/// partitions whose sums differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestRequest<'a> {
    /// The rows requested; `origin: None` means the receiver's own counts.
    pub scope: Scope,
    /// Log2 of the number of partitions, from 0 to [`MAX_PARTITIONS_LOG2`].
    pub parts_log2: u8,
    /// Partition of the first sum. A request need not cover all partitions.
    pub first: u32,
    /// Low 32 bits of one digest per partition, from `first` on; at least one.
    pub sums: SumIter<'a>,
}

/// The reply to a [`DigestRequest`] for rows that the sender does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotKept {
    /// The scope of the request.
    pub scope: Scope,
    /// How long the requester should wait before it requests them again, milliseconds.
    pub backoff_ms: u32,
}

/// The peers that the sender can, or cannot, reach. Other members use it to relay around a broken
/// link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard<'a> {
    /// True if the listed peers are unreachable; false if they are reachable.
    pub silent: bool,
    /// Their ids, none of them 0. May be empty.
    pub ids: IdIter<'a>,
}

/// One limiter as the sender enforces it. Receivers use it only to report differences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitEntry {
    /// `CounterIdentity::short()`.
    pub limiter: u64,
    /// A hash of the limiter's settings. It differs when count, burst, budget, pace or mode differ.
    pub digest: u64,
}

/// The bits of the flags byte that starts a scope or a hello. A reader rejects any other bit.
const SCOPE_HAS_ORIGIN: u8 = 0x01;
const HELLO_HAS_ECHO: u8 = 0x01;
const HELLO_WANTS_DIGESTS: u8 = 0x02;

/// The error for a body that ends too early.
const SHORT: WireError = WireError::BadSection;

impl Scope {
    pub(crate) fn check(&self) -> Result<(), WriteError> {
        if self.epoch > MAX_EPOCH {
            return Err(WriteError::OutOfBounds("epoch"));
        }
        match self.origin {
            Some(o) if o.node == 0 => Err(WriteError::OutOfBounds("origin")),
            _ => Ok(()),
        }
    }

    pub(crate) fn write(&self, out: &mut Sink<'_>) {
        out.u8(if self.origin.is_some() {
            SCOPE_HAS_ORIGIN
        } else {
            0
        });
        out.u64(self.limiter);
        out.varint(self.epoch);
        if let Some(o) = self.origin {
            out.u64(o.node);
            out.u64(o.incarnation);
        }
    }

    fn read(c: &mut Cursor<'_>) -> Result<Scope, WireError> {
        let flags = c.u8(SHORT)?;
        if flags & !SCOPE_HAS_ORIGIN != 0 {
            return Err(WireError::BadSection);
        }
        let limiter = c.u64(SHORT)?;
        let epoch = c.varint()?;
        if epoch > MAX_EPOCH {
            return Err(WireError::BadEpoch);
        }
        let mut origin = None;
        if flags & SCOPE_HAS_ORIGIN != 0 {
            let o = Origin {
                node: c.u64(SHORT)?,
                incarnation: c.u64(SHORT)?,
            };
            if o.node == 0 {
                return Err(WireError::BadOrigin);
            }
            origin = Some(o);
        }
        Ok(Scope {
            limiter,
            epoch,
            origin,
        })
    }
}

impl Ack {
    pub(crate) fn write(&self, out: &mut Sink<'_>) -> Result<(), WriteError> {
        if !(1..=MAX_SEQ).contains(&self.largest) {
            return Err(WriteError::OutOfBounds("largest"));
        }
        out.varint(self.largest);
        // Inverted to list missing frames, which takes one byte on a healthy link. spec: wire-31
        out.varint(!self.before);
        out.varint(u64::from(self.delay_us));
        Ok(())
    }

    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<Ack, WireError> {
        let largest = c.varint()?;
        if !(1..=MAX_SEQ).contains(&largest) {
            return Err(WireError::BadSection);
        }
        Ok(Ack {
            largest,
            before: !c.varint()?,
            delay_us: c.varint_u32(WireError::BadSection)?,
        })
    }
}

impl Hello {
    pub(crate) fn write(&self, out: &mut Sink<'_>) {
        let echo = if self.echo.is_some() {
            HELLO_HAS_ECHO
        } else {
            0
        };
        let wants = if self.wants_digests {
            HELLO_WANTS_DIGESTS
        } else {
            0
        };
        out.u8(echo | wants);
        out.u64(self.nonce);
        if let Some(echo) = self.echo {
            out.u64(echo);
        }
    }

    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<Hello, WireError> {
        let flags = c.u8(SHORT)?;
        if flags & !(HELLO_HAS_ECHO | HELLO_WANTS_DIGESTS) != 0 {
            return Err(WireError::BadSection);
        }
        let nonce = c.u64(SHORT)?;
        let echo = if flags & HELLO_HAS_ECHO != 0 {
            Some(c.u64(SHORT)?)
        } else {
            None
        };
        Ok(Hello {
            nonce,
            echo,
            wants_digests: flags & HELLO_WANTS_DIGESTS != 0,
        })
    }
}

impl Digest {
    pub(crate) fn write(&self, out: &mut Sink<'_>) -> Result<(), WriteError> {
        self.scope.check()?;
        self.scope.write(out);
        out.varint(u64::from(self.rows));
        out.u64(self.hash);
        Ok(())
    }

    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<Digest, WireError> {
        let scope = Scope::read(c)?;
        let rows = c.varint_u32(WireError::BadCount)?;
        Ok(Digest {
            scope,
            rows,
            hash: c.u64(SHORT)?,
        })
    }
}

/// Whether partitions `first..first + n` exist in a split into 2^`parts_log2`.
pub(crate) fn parts_fit(parts_log2: u8, first: u32, n: usize) -> bool {
    parts_log2 <= MAX_PARTITIONS_LOG2 && first as usize + n <= 1 << parts_log2
}

pub(crate) fn read_request<'a>(c: &mut Cursor<'a>) -> Result<DigestRequest<'a>, WireError> {
    let scope = Scope::read(c)?;
    let parts_log2 = c.u8(SHORT)?;
    let first = c.varint_u32(WireError::BadSection)?;
    let sums = SumIter::read(c)?;
    if sums.len() == 0 {
        return Err(WireError::EmptySection);
    }
    if !parts_fit(parts_log2, first, sums.len()) {
        return Err(WireError::BadSection);
    }
    Ok(DigestRequest {
        scope,
        parts_log2,
        first,
        sums,
    })
}

impl NotKept {
    pub(crate) fn write(&self, out: &mut Sink<'_>) -> Result<(), WriteError> {
        self.scope.check()?;
        self.scope.write(out);
        out.varint(u64::from(self.backoff_ms));
        Ok(())
    }

    pub(crate) fn read(c: &mut Cursor<'_>) -> Result<NotKept, WireError> {
        let scope = Scope::read(c)?;
        Ok(NotKept {
            scope,
            backoff_ms: c.varint_u32(WireError::BadSection)?,
        })
    }
}

/// An iterator over rows that were validated when the frame was decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowsIter<'a> {
    rest: &'a [u8],
}

fn read_row(c: &mut Cursor<'_>) -> Result<Row, WireError> {
    let key = c.key()?;
    match c.varint_u32(WireError::BadCount)? {
        0 => Err(WireError::BadCount),
        count => Ok(Row { key, count }),
    }
}

pub(crate) fn read_rows<'a>(c: &mut Cursor<'a>) -> Result<Rows<'a>, WireError> {
    let scope = Scope::read(c)?;
    let rows = RowsIter { rest: c.rest() };
    if c.is_empty() {
        return Err(WireError::EmptySection);
    }
    while !c.is_empty() {
        read_row(c)?;
    }
    Ok(Rows { scope, rows })
}

impl Iterator for RowsIter<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        let mut c = Cursor::new(self.rest);
        let row = read_row(&mut c).ok();
        self.rest = if row.is_some() { c.rest() } else { &[] };
        row
    }
}

/// Defines an iterator over a list whose items all have `$size` bytes.
macro_rules! fixed_iter {
    ($(#[$doc:meta])* $name:ident, $item:ty, $size:expr, $read:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $name<'a> {
            rest: &'a [u8],
        }

        impl<'a> $name<'a> {
            /// Consumes the rest of a section, which must be a whole number of items.
            pub(crate) fn read(c: &mut Cursor<'a>) -> Result<Self, WireError> {
                let rest = c.bytes(c.rest().len(), SHORT)?;
                if rest.len() % $size == 0 {
                    Ok($name { rest })
                } else {
                    Err(WireError::BadSection)
                }
            }
        }

        impl Iterator for $name<'_> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                let mut c = Cursor::new(self.rest);
                let item: Option<$item> = $read(&mut c).ok();
                self.rest = if item.is_some() { c.rest() } else { &[] };
                item
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                let n = self.rest.len() / $size;
                (n, Some(n))
            }
        }

        impl ExactSizeIterator for $name<'_> {}
    };
}

fixed_iter!(
    /// An iterator over partition sums.
    SumIter,
    u32,
    4,
    |c: &mut Cursor<'_>| c.u32(SHORT)
);
fixed_iter!(
    /// An iterator over node ids.
    IdIter,
    u64,
    8,
    |c: &mut Cursor<'_>| c.u64(SHORT)
);
fixed_iter!(
    /// An iterator over limit entries.
    LimitsIter,
    LimitEntry,
    16,
    |c: &mut Cursor<'_>| -> Result<LimitEntry, WireError> {
        Ok(LimitEntry {
            limiter: c.u64(SHORT)?,
            digest: c.u64(SHORT)?,
        })
    }
);
fixed_iter!(
    /// An iterator over reset generations.
    GenerationIter,
    GenerationEntry,
    GenerationEntry::BYTES,
    GenerationEntry::read
);
fixed_iter!(
    /// An iterator over the settings of flags.
    FlagIter,
    FlagEntry,
    FlagEntry::BYTES,
    FlagEntry::read
);

/// Reads a list of peers, and rejects the invalid node id 0.
pub(crate) fn read_heard<'a>(c: &mut Cursor<'a>) -> Result<Heard<'a>, WireError> {
    let silent = c.bool()?;
    let ids = IdIter::read(c)?;
    let mut all = ids;
    if all.any(|id| id == 0) {
        return Err(WireError::BadOrigin);
    }
    Ok(Heard { silent, ids })
}

/// Reads the body of an ordinal section.
pub(crate) fn read_ordinal(c: &mut Cursor<'_>) -> Result<u32, WireError> {
    match c.varint_u32(WireError::BadSection)? {
        ordinal @ 0..=MAX_ORDINAL => Ok(ordinal),
        _ => Err(WireError::BadSection),
    }
}

/// Reads the whole body of a section of reset generations. `GenerationIter::read` checks only the
/// length, so each entry is validated here.
pub(crate) fn read_generations<'a>(c: &mut Cursor<'a>) -> Result<GenerationIter<'a>, WireError> {
    let generations = GenerationIter::read(c)?;
    let mut all = Cursor::new(generations.rest);
    while !all.is_empty() {
        GenerationEntry::read(&mut all)?;
    }
    match generations.len() {
        0 => Err(WireError::EmptySection),
        _ => Ok(generations),
    }
}

/// Reads the whole body of a flags section, and likewise validates each entry.
pub(crate) fn read_flags<'a>(c: &mut Cursor<'a>) -> Result<FlagIter<'a>, WireError> {
    let flags = FlagIter::read(c)?;
    let mut all = Cursor::new(flags.rest);
    while !all.is_empty() {
        FlagEntry::read(&mut all)?;
    }
    match flags.len() {
        0 => Err(WireError::EmptySection),
        _ => Ok(flags),
    }
}
