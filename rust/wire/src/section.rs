//! The kinds of section that a frame can carry, and the dispatch from a kind to its body's parser.
//!
//! A section is a kind byte, a length and a body. A reader skips the kinds that it does not know,
//! which lets later releases add sections. The kinds here must parse exactly, or the frame is
//! dropped. Later kinds have modules of their own, and appear here as [`Section::Unknown`].
//!
//! `decode` calls `read_section` for each section of a received gossip frame. Most sections
//! replicate counts. A count belongs to a *limiter* (a rule's set of counters), an *epoch* (a time
//! bucket) and an *origin* (the run of a member that counted it), which together are its *scope*.

use crate::body::{
    Ack, Digest, DigestRequest, EraIter, FlagIter, Heard, Hello, LimitsIter, NotKept, Rows,
    read_eras, read_flags, read_heard, read_place, read_request, read_rows,
};
use crate::error::WireError;
use crate::spread::{Spread, WholeDigest};
use crate::varint::Cursor;

/// The section kinds that [`Section`] has a variant for. Numbers are never reused. spec: wire-14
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
    /// [`crate::EraEntry`] list
    Eras = 10,
    /// [`crate::FlagEntry`] list
    Flags = 11,
    /// The sender's ordinal for strict pacing.
    Place = 15,
    /// [`Spread`]
    Spread = 12,
    /// [`WholeDigest`]
    WholeDigest = 13,
    /// [`DigestRequest`] of all origins
    WholeRequest = 14,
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
            10 => SectionKind::Eras,
            11 => SectionKind::Flags,
            15 => SectionKind::Place,
            12 => SectionKind::Spread,
            13 => SectionKind::WholeDigest,
            14 => SectionKind::WholeRequest,
            _ => return None,
        })
    }
}

/// One validated section of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section<'a> {
    /// What the sender has received of the receiver's frames.
    Ack(Ack),
    /// Counts of one limiter, epoch and origin.
    Rows(Rows<'a>),
    /// A step of the handshake.
    Hello(Hello),
    /// One hash over the *rows* (keys with their counts) of a scope, by which the receiver finds
    /// out that it has missed some.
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
    /// Reset generations of limiters, which rise each time that an operator resets one.
    Eras(EraIter<'a>),
    /// Settings of the flags that operators use to switch rules on and off.
    Flags(FlagIter<'a>),
    /// The sender's *ordinal*, the configured number that gives it a fixed share of each limit with
    /// `pace: strict`. Peers report two members with the same one. It is at most
    /// [`crate::limits::MAX_PLACE`]. spec: pace-6
    Place(u32),
    /// Counts of many origins, to be forwarded.
    Spread(Spread<'a>),
    /// One hash over all origins of a limiter and epoch.
    WholeDigest(WholeDigest),
    /// [`Section::DigestRequest`] over all origins.
    WholeRequest(DigestRequest<'a>),
    /// A kind without a variant here. This release reads several such kinds separately, such as the
    /// status through [`crate::Frame`]. The rest come from a later release, and are skipped and
    /// counted.
    Unknown {
        /// Its kind.
        kind: u8,
        /// Bytes of its body.
        len: usize,
    },
}

/// Parses one section body, rejecting trailing bytes. spec: wire-15
pub(crate) fn read_section(kind: u8, body: &[u8]) -> Result<Section<'_>, WireError> {
    let Some(known) = SectionKind::from_u8(kind) else {
        // Kind 0 is invalid in every release, so it is an error rather than a later kind.
        if kind == 0 {
            return Err(WireError::BadSection);
        }
        return Ok(Section::Unknown {
            kind,
            len: body.len(),
        });
    };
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
        SectionKind::Eras => Section::Eras(read_eras(&mut c)?),
        SectionKind::Flags => Section::Flags(read_flags(&mut c)?),
        SectionKind::Place => Section::Place(read_place(&mut c)?),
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
    };
    if c.is_empty() {
        Ok(section)
    } else {
        Err(WireError::BadSection)
    }
}
