//! The codec for gossip frames, specified in `docs/spec/wire.md`. It does no I/O.
//!
//! A *frame*, one UDP datagram, is a header, sections and an optional signature, at most
//! [`MAX_FRAME_BYTES`] in all. [`FrameWriter`] writes one into a caller's buffer. [`decode`] reads
//! one in place, and returns a valid frame or a named [`WireError`] for any input, without
//! panicking or allocating. Only the parsing of a [control section](Section::is_control) allocates.
//! A frame without such sections re-encodes to the same bytes.
//!
//! The only per-peer state here is the [`ReplayWindow`]; the caller decides which peers to trust. A
//! receiver runs the checks in this order (`[wire-60]`): [`peek_header`] (length, version),
//! [`Header::check_cluster`], its own source check ([`WireError::UnknownSource`]),
//! [`KeyRing::verify`], [`decode`], [`ReplayWindow::accept`]. Sections are thus parsed only after
//! the MAC check, and applied only after the replay check. Introductions skip the replay check.
//!
//! A count belongs to a *limiter* (a rule's set of counters), an *epoch* (a time bucket), a key and
//! an [`Origin`]. A *row* is a key with such a count.
// defines: wire-4, wire-60
#![forbid(unsafe_code)]

mod auth;
mod body;
mod decode;
mod denials;
mod digest;
mod envelope;
mod error;
mod former;
mod grants;
mod header;
pub mod limits;
mod lookups;
mod manual;
mod names;
mod parcels;
mod register;
mod replay;
mod section;
mod spread;
mod status;
mod survey;
mod tombstone;
mod varint;
mod writer;

pub use auth::{Auth, KeyFileError, KeyRing, Receiver};
pub use body::{
    Ack, Digest, DigestRequest, FlagIter, GenerationIter, Heard, Hello, IdIter, LimitEntry,
    LimitsIter, NotKept, Origin, Row, Rows, RowsIter, Scope, SumIter,
};
pub use decode::{Frame, decode};
pub use denials::denials_bytes;
pub use digest::{origin_weight, partition_of, row_digest};
pub use envelope::{Envelope, Piece};
pub use error::{WireError, WriteError};
pub use former::{FormerKey, write_former};
pub use grants::{Message, Segment};
pub use header::{FLAG_INTRODUCTION, FLAG_SPARSE, FLAG_WANT_ACK, Header, VERSION, peek_header};
pub use limits::MAX_FRAME_BYTES;
pub use lookups::{LookupDigest, write_lookups};
pub use manual::{ManualBytes, ManualEntry};
pub use names::write_names;
pub use parcels::{Answer, Parcel, Release, write_parcels};
pub use register::{FlagEntry, GenerationEntry};
pub use replay::ReplayWindow;
pub use section::{Section, SectionKind};
pub use spread::{Spread, SpreadCounts, SpreadKeys, SpreadRow, WholeDigest, encode_spread};
pub use status::{LeaseRole, OLDEST_RELEASE, RELEASE, RELEASE_WITH_ALLOWLIST, Status};
pub use survey::{BusyKey, Question, Surveying};
pub use tombstone::{KeyReset, Retirement, Tombstone};
pub use writer::{FrameWriter, RowsWriter};
