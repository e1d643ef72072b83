//! The header of a frame. In its layout, a number is a size in bytes and `v` is a varint:
//!
//! ```text
//! version 1, flags 1, cluster 4, node 8, incarnation 8, session v, seq v, sent_at_us v
//! ```
//!
//! The version and the flags each have two halves, so that releases can be mixed. An unknown value
//! in the high nibble makes a reader drop the frame, and one in the low nibble is accepted.

use crate::error::{WireError, WriteError};
use crate::limits::{
    HEADER_FIXED_BYTES, MAX_FRAME_BYTES, MAX_SENT_AT_US, MAX_SEQ, MIN_FRAME_BYTES, TRAILER_BYTES,
};
use crate::varint::{Cursor, Sink};

/// Layout 1 (high nibble), revision 1 (low nibble). A reader accepts any revision of its own
/// layout. spec: wire-10
pub const VERSION: u8 = 0x11;

/// Flag: a trailer (key id and MAC) ends the frame.
pub(crate) const FLAG_SIGNED: u8 = 0x01;

/// Flag: the sender does not know the receiver yet, and the frame may hold only a `Hello`, the
/// handshake message. Its MAC is not bound to a receiver, so it proves only that the sender has the
/// key. spec: wire-53
pub const FLAG_INTRODUCTION: u8 = 0x02;

/// Flag: the sender requests an ack. May be ignored. spec: wire-33
pub const FLAG_WANT_ACK: u8 = 0x04;

/// Flag: the sender relies on members forwarding each other's counts, and so sends keepalives to
/// each peer less often. May be ignored. spec: dis-9
pub const FLAG_SPARSE: u8 = 0x08;

/// The flags that a caller may set in [`Header::flags`]; the writer controls the rest.
pub(crate) const FLAGS_OF_CALLER: u8 = FLAG_INTRODUCTION | FLAG_WANT_ACK | FLAG_SPARSE;

/// A reader drops the frame if any of these is set. Unknown flags in the low nibble are ignored.
/// spec: wire-11
const FLAGS_CRITICAL: u8 = 0xf0;

/// The start of every frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Layout and revision. This release sends [`VERSION`].
    pub version: u8,
    /// The caller sets [`FLAG_WANT_ACK`] and [`FLAG_SPARSE`], and the writer sets `FLAG_SIGNED`.
    /// [`FLAG_INTRODUCTION`] follows from the receiver in a signed frame, and is otherwise the
    /// caller's.
    pub flags: u8,
    /// A 32-bit hash of the cluster id.
    pub cluster: u32,
    /// Sender's node id; never 0.
    pub node: u64,
    /// Sender's [incarnation](crate::Origin::incarnation).
    pub incarnation: u64,
    /// Increases whenever the sender's gossip restarts within one incarnation, as after a reload.
    pub session: u32,
    /// Sequence number of the frame among those to this receiver in this session; starts at 1; at
    /// most [`crate::limits::MAX_SEQ`].
    pub seq: u64,
    /// Sender's cluster time when it wrote the frame, microseconds of Unix time; at most
    /// [`crate::limits::MAX_SENT_AT_US`].
    pub sent_at_us: u64,
}

impl Header {
    /// A header for the first frame of a session, with no flags.
    pub fn new(cluster: u32, node: u64, incarnation: u64, session: u32) -> Self {
        Header {
            version: VERSION,
            flags: 0,
            cluster,
            node,
            incarnation,
            session,
            seq: 1,
            sent_at_us: 0,
        }
    }

    /// Whether the frame is signed.
    pub fn is_signed(&self) -> bool {
        self.flags & FLAG_SIGNED != 0
    }

    /// Whether the sender requests an ack.
    pub fn wants_ack(&self) -> bool {
        self.flags & FLAG_WANT_ACK != 0
    }

    /// Whether the sender's keepalives are infrequent; see [`FLAG_SPARSE`].
    pub fn is_sparse(&self) -> bool {
        self.flags & FLAG_SPARSE != 0
    }

    /// Whether the frame is an introduction, which is not bound to a receiver.
    pub fn is_introduction(&self) -> bool {
        self.flags & FLAG_INTRODUCTION != 0
    }

    /// Checks that the frame belongs to `cluster`.
    ///
    /// # Errors
    /// [`WireError::WrongCluster`].
    pub fn check_cluster(&self, cluster: u32) -> Result<(), WireError> {
        if self.cluster == cluster {
            Ok(())
        } else {
            Err(WireError::WrongCluster)
        }
    }

    pub(crate) fn write(&self, out: &mut Sink<'_>) -> Result<(), WriteError> {
        if self.node == 0 {
            return Err(WriteError::OutOfBounds("node"));
        }
        if self.seq == 0 || self.seq > MAX_SEQ {
            return Err(WriteError::OutOfBounds("seq"));
        }
        if self.sent_at_us > MAX_SENT_AT_US {
            return Err(WriteError::OutOfBounds("sent_at_us"));
        }
        out.u8(self.version);
        out.u8(self.flags);
        out.u32(self.cluster);
        out.u64(self.node);
        out.u64(self.incarnation);
        out.varint(u64::from(self.session));
        out.varint(self.seq);
        out.varint(self.sent_at_us);
        Ok(())
    }
}

/// Parses and validates the header alone: length, version, flags and field ranges. A receiver does
/// this first, so that it can drop noise and other clusters' frames before it checks the signature.
/// spec: wire-60
///
/// # Errors
/// [`WireError::TooShort`], [`WireError::TooLong`], [`WireError::BadVersion`],
/// [`WireError::UnknownFlag`], [`WireError::BadVarint`], [`WireError::BadHeader`].
pub fn peek_header(bytes: &[u8]) -> Result<Header, WireError> {
    let (header, _) = split_header(bytes)?;
    Ok(header)
}

/// The header and what follows it (sections, and the trailer of a signed frame).
pub(crate) fn split_header(bytes: &[u8]) -> Result<(Header, &[u8]), WireError> {
    if bytes.len() < MIN_FRAME_BYTES {
        return Err(WireError::TooShort);
    }
    if bytes.len() > MAX_FRAME_BYTES {
        return Err(WireError::TooLong);
    }
    let mut c = Cursor::new(bytes);
    let version = c.u8(WireError::TooShort)?;
    // Only the layout must be the same: 0x12 is accepted, and 0x20 is not.
    if version >> 4 != VERSION >> 4 {
        return Err(WireError::BadVersion);
    }
    let flags = c.u8(WireError::TooShort)?;
    if flags & FLAGS_CRITICAL != 0 {
        return Err(WireError::UnknownFlag);
    }
    if flags & FLAG_SIGNED != 0 && bytes.len() < MIN_FRAME_BYTES + TRAILER_BYTES {
        return Err(WireError::TooShort);
    }
    let header = Header {
        version,
        flags,
        cluster: c.u32(WireError::TooShort)?,
        node: c.u64(WireError::TooShort)?,
        incarnation: c.u64(WireError::TooShort)?,
        session: c.varint_u32(WireError::BadHeader)?,
        seq: c.varint()?,
        sent_at_us: c.varint()?,
    };
    debug_assert!(bytes.len() - c.rest().len() >= HEADER_FIXED_BYTES);
    let in_bounds = header.node != 0
        && (1..=MAX_SEQ).contains(&header.seq)
        && header.sent_at_us <= MAX_SENT_AT_US;
    if in_bounds {
        Ok((header, c.rest()))
    } else {
        Err(WireError::BadHeader)
    }
}
