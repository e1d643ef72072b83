//! The kinds of section that a frame can carry, and the dispatch from a kind to its body's parser.
//!
//! A section is a kind byte, a length and a body. A reader skips the kinds that it does not know,
//! which lets later releases add sections. Kinds 1 to 15 must parse exactly, or the frame is
//! dropped. A [control section](Section::is_control) that does not parse is skipped.

use gabion_rule::denied::Denials;

use crate::body::{
    Ack, Digest, DigestRequest, FlagIter, GenerationIter, Heard, Hello, LimitsIter, NotKept, Rows,
    read_flags, read_generations, read_heard, read_ordinal, read_request, read_rows,
};
use crate::error::WireError;
use crate::spread::{Spread, WholeDigest};
use crate::varint::Cursor;
use crate::{
    FormerKey, LookupDigest, ManualEntry, Parcel, Segment, Status, Tombstone, denials, lookups,
};

/// The kind byte of each [`Section`]. Numbers are never reused. spec: wire-14
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum SectionKind {
    /// [`Ack`]
    Ack = 1,
    /// [`Rows`]
    Rows = 2,
    /// [`Hello`]
    Hello = 3,
    /// [`Digest`]
    Digest = 4,
    /// [`DigestRequest`]
    DigestRequest = 5,
    /// [`NotKept`]
    NotKept = 6,
    /// [`Heard`]
    Heard = 7,
    /// [`crate::LimitEntry`] list
    Limits = 8,
    /// The sender is leaving.
    Leave = 9,
    /// [`crate::GenerationEntry`] list
    Generations = 10,
    /// [`crate::FlagEntry`] list
    Flags = 11,
    /// The sender's ordinal for strict pacing.
    Ordinal = 15,
    /// [`Spread`]
    Spread = 12,
    /// [`WholeDigest`]
    WholeDigest = 13,
    /// [`DigestRequest`] of all origins
    WholeRequest = 14,
    /// [`Section::Status`]
    Status = 16,
    /// [`Section::Tombstones`]
    Tombstones = 17,
    /// [`Section::Grants`]
    Grants = 18,
    /// [`Section::Denials`]
    Denials = 19,
    /// [`Section::Parcels`]
    Parcels = 20,
    /// [`Section::Manual`] for keys
    Manual = 21,
    /// [`Section::Lookups`]
    Lookups = 22,
    /// [`Section::FormerKeys`]
    FormerKeys = 23,
    /// [`Section::Manual`] for networks and reasons
    ClientsAndReasons = 24,
    /// [`Section::Names`]
    Names = 25,
}

impl SectionKind {
    pub(crate) fn from_u8(kind: u8) -> Option<SectionKind> {
        Some(match kind {
            1 => SectionKind::Ack,
            2 => SectionKind::Rows,
            3 => SectionKind::Hello,
            4 => SectionKind::Digest,
            5 => SectionKind::DigestRequest,
            6 => SectionKind::NotKept,
            7 => SectionKind::Heard,
            8 => SectionKind::Limits,
            9 => SectionKind::Leave,
            10 => SectionKind::Generations,
            11 => SectionKind::Flags,
            15 => SectionKind::Ordinal,
            12 => SectionKind::Spread,
            13 => SectionKind::WholeDigest,
            14 => SectionKind::WholeRequest,
            16 => SectionKind::Status,
            17 => SectionKind::Tombstones,
            18 => SectionKind::Grants,
            19 => SectionKind::Denials,
            20 => SectionKind::Parcels,
            21 => SectionKind::Manual,
            22 => SectionKind::Lookups,
            23 => SectionKind::FormerKeys,
            24 => SectionKind::ClientsAndReasons,
            25 => SectionKind::Names,

            _ => return None,
        })
    }
}

/// The first kind of the [control sections](Section::is_control).
pub(crate) const FIRST_CONTROL_KIND: u8 = SectionKind::Status as u8;

/// One validated section of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Section<'a> {
    /// What the sender has received of the receiver's frames.
    Ack(Ack),
    /// Counts of one limiter, epoch and origin.
    Rows(Rows<'a>),
    /// A step of the handshake.
    Hello(Hello),
    /// One hash over the rows of a scope, by which the receiver finds out that it has missed some.
    Digest(Digest),
    /// A repair request: the sender's sums per key partition. The reply is the rows of the
    /// partitions that differ.
    DigestRequest(DigestRequest<'a>),
    /// The reply to a repair request, if the sender does not keep those rows.
    NotKept(NotKept),
    /// The peers that the sender can, or cannot, reach, so that others can relay around a broken
    /// link.
    Heard(Heard<'a>),
    /// Digests of the sender's limits, so that the receiver can report differences.
    Limits(LimitsIter<'a>),
    /// The sender is about to stop; its counts stay valid.
    Leave,
    /// Reset generations of limiters.
    Generations(GenerationIter<'a>),
    /// Settings of flags.
    Flags(FlagIter<'a>),
    /// The sender's *ordinal*, the configured number that gives it a fixed share of each limit with
    /// `pace: strict`. Peers report two members with the same one. It is at most
    /// [`crate::limits::MAX_ORDINAL`]. spec: pace-6
    Ordinal(u32),
    /// Counts of many origins, to be forwarded.
    Spread(Spread<'a>),
    /// One hash over all origins of a limiter and epoch.
    WholeDigest(WholeDigest),
    /// [`Section::DigestRequest`] over all origins.
    WholeRequest(DigestRequest<'a>),
    /// The sender's clock, release and progress in catching up. spec: wire-90
    Status(Status),
    /// Counts that no longer apply, after a key's reset or a member's departure. spec: wire-91
    Tombstones(Vec<Tombstone>),
    /// The messages of exact and concurrency limits. spec: wire-93
    Grants(Segment),
    /// The keys that the sender has denied. spec: wire-95
    Denials(Vec<Denials>),
    /// Single messages, which links do not resend. spec: wire-96
    Parcels(Vec<Parcel>),
    /// Manual bans and exemptions, and their reasons. spec: wire-97, wire-102
    Manual(Vec<ManualEntry>),
    /// The digests of the sender's lookups, which follow its status. spec: wire-98
    Lookups(Vec<LookupDigest>),
    /// Records for usage exports. spec: wire-101
    FormerKeys(Vec<FormerKey>),
    /// Customers' names, encrypted together. spec: wire-103
    Names(&'a [u8]),
    /// A kind from a later release, or a control section that does not parse. A receiver skips and
    /// counts it.
    Unknown {
        /// Its kind.
        kind: u8,
        /// Bytes of its body.
        len: usize,
    },
}

impl Section<'_> {
    /// Whether it is a *control section*, which is any of kind 16 or above. A receiver applies
    /// these first, because a status or a tombstone changes the meaning of the frame's counts.
    pub fn is_control(&self) -> bool {
        matches!(
            self,
            Section::Status(_)
                | Section::Tombstones(_)
                | Section::Grants(_)
                | Section::Denials(_)
                | Section::Parcels(_)
                | Section::Manual(_)
                | Section::Lookups(_)
                | Section::FormerKeys(_)
                | Section::Names(_)
                | Section::Unknown { .. }
        )
    }
}

/// Parses one section. spec: wire-15
pub(crate) fn read_section(kind: u8, body: &[u8]) -> Result<Section<'_>, WireError> {
    let parsed = SectionKind::from_u8(kind)
        .ok_or(WireError::BadSection)
        .and_then(|known| read_body(known, body));
    match parsed {
        Err(_) if kind >= FIRST_CONTROL_KIND => Ok(Section::Unknown {
            kind,
            len: body.len(),
        }),
        parsed => parsed,
    }
}

fn read_body(known: SectionKind, body: &[u8]) -> Result<Section<'_>, WireError> {
    let mut c = Cursor::new(body);
    let section = match known {
        SectionKind::Ack => Section::Ack(Ack::read(&mut c)?),
        SectionKind::Rows => Section::Rows(read_rows(&mut c)?),
        SectionKind::Hello => Section::Hello(Hello::read(&mut c)?),
        SectionKind::Digest => Section::Digest(Digest::read(&mut c)?),
        SectionKind::DigestRequest => Section::DigestRequest(read_request(&mut c)?),
        SectionKind::NotKept => Section::NotKept(NotKept::read(&mut c)?),
        SectionKind::Heard => Section::Heard(read_heard(&mut c)?),
        SectionKind::Limits => {
            let limits = LimitsIter::read(&mut c)?;
            if limits.len() == 0 {
                return Err(WireError::EmptySection);
            }
            Section::Limits(limits)
        }
        SectionKind::Leave => Section::Leave,
        SectionKind::Generations => Section::Generations(read_generations(&mut c)?),
        SectionKind::Flags => Section::Flags(read_flags(&mut c)?),
        SectionKind::Ordinal => Section::Ordinal(read_ordinal(&mut c)?),
        SectionKind::Spread => Section::Spread(Spread::read(&mut c)?),
        SectionKind::WholeDigest => Section::WholeDigest(WholeDigest::read(&mut c)?),
        SectionKind::WholeRequest => {
            let request = read_request(&mut c)?;
            // A whole request covers all origins, so it cannot name one.
            if request.scope.origin.is_some() {
                return Err(WireError::BadSection);
            }
            Section::WholeRequest(request)
        }
        // Each of these parsers takes the whole body.
        SectionKind::Status => return Status::read(body).map(Section::Status),
        SectionKind::Tombstones => return Tombstone::decode_all(body).map(Section::Tombstones),
        SectionKind::Grants => return Segment::decode(body).map(Section::Grants),
        SectionKind::Denials => return denials::decode(body).map(Section::Denials),
        SectionKind::Parcels => return Parcel::decode_all(body).map(Section::Parcels),
        SectionKind::Manual | SectionKind::ClientsAndReasons => {
            return ManualEntry::decode_all(body).map(Section::Manual);
        }
        SectionKind::Lookups => return lookups::decode(body).map(Section::Lookups),
        SectionKind::FormerKeys => return FormerKey::decode_all(body).map(Section::FormerKeys),
        SectionKind::Names => return Ok(Section::Names(body)),
    };
    if c.is_empty() {
        Ok(section)
    } else {
        Err(WireError::BadSection)
    }
}
