//! Errors from decoding and writing frames.

use thiserror::Error;

/// Why a received frame was dropped. None of its sections is applied, and the drop is counted under
/// [`WireError::name`]. The causes include checks that the caller makes, such as that of the source
/// address, so that one array of counters covers every drop.
// defines: wire-61
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Error)]
#[repr(u8)]
pub enum WireError {
    /// Shorter than the smallest frame: noise, or another protocol on this port.
    #[error("frame is shorter than the smallest frame; is another protocol sent to this port?")]
    TooShort,
    /// Longer than [`crate::MAX_FRAME_BYTES`].
    #[error("frame is longer than 1,200 bytes; is another protocol sent to this port?")]
    TooLong,
    /// The header layout belongs to an incompatible release.
    #[error("frame has an incompatible layout version; run the same or adjacent releases")]
    BadVersion,
    /// The frame sets a mandatory flag that this release does not know.
    #[error("frame needs a feature this release does not have; upgrade this member")]
    UnknownFlag,
    /// Another cluster's frame, for instance after an address was reused.
    #[error("frame belongs to another cluster; check cluster ids and address reuse")]
    WrongCluster,
    /// The source address is not a known peer.
    #[error("frame comes from an address that is not a peer; check discovery")]
    UnknownSource,
    /// The frame carries this member's own node id and incarnation.
    #[error("frame was sent by this member itself; remove its own address from the peer list")]
    OwnNode,
    /// This member requires signatures and the frame has none.
    #[error("frame is not signed and this member requires it; give every member the key file")]
    NotSigned,
    /// The frame is signed and this member has no keys.
    #[error("frame is signed and this member has no keys; give every member the key file")]
    UnexpectedSignature,
    /// Signed with a key id that is not in the key ring.
    #[error("frame is signed with an unknown key id; finish the key rotation")]
    UnknownKey,
    /// The MAC is wrong: the frame was altered, forged, or meant for another receiver.
    #[error("frame signature does not match; keys differ, or the frame was forged or replayed")]
    BadMac,
    /// A handshake frame carries a known section other than a hello.
    #[error("handshake frame contains sections other than a hello")]
    NotIntroduced,
    /// The frame is of another session than the [`crate::ReplayWindow`]. In practice `gabion-node`
    /// tests the session before it consults the window, and counts such frames under its own
    /// counter `drop_unproven` instead.
    #[error("frame belongs to an unverified session; the next handshake resolves this")]
    OtherSession,
    /// This sequence number was already accepted.
    #[error("frame was seen before; duplicated or replayed")]
    Replayed,
    /// Older than the replay window.
    #[error("frame is older than the replay window; delayed or replayed")]
    TooOld,
    /// A varint is truncated, too long, or not in its shortest form.
    #[error("frame has a number that is truncated or not in its shortest form")]
    BadVarint,
    /// A header field is outside its bounds.
    #[error("frame header has an out-of-range value")]
    BadHeader,
    /// A section extends past the end of the frame.
    #[error("frame has a section that extends past its end")]
    SectionOverrun,
    /// More than [`crate::limits::MAX_SECTIONS_PER_FRAME`] sections.
    #[error("frame holds more sections than allowed")]
    TooManySections,
    /// A section has kind 0, or has a known kind and a body that does not parse.
    #[error("frame holds a section whose body does not parse")]
    BadSection,
    /// A section that needs at least one entry is empty.
    #[error("frame has an empty section")]
    EmptySection,
    /// A count or reset generation of 0, or a count or a digest's number of rows above 2^32 - 1.
    #[error("frame holds a count outside 1 to 4,294,967,295")]
    BadCount,
    /// Epoch above [`crate::limits::MAX_EPOCH`].
    #[error("frame has an out-of-range epoch")]
    BadEpoch,
    /// A section has node id 0, or refers to an origin that it does not list.
    #[error("frame holds an origin with node id 0")]
    BadOrigin,
}

impl WireError {
    /// Every cause, in declaration order; `ALL[e.index()] == e`.
    pub const ALL: [WireError; 24] = [
        WireError::TooShort,
        WireError::TooLong,
        WireError::BadVersion,
        WireError::UnknownFlag,
        WireError::WrongCluster,
        WireError::UnknownSource,
        WireError::OwnNode,
        WireError::NotSigned,
        WireError::UnexpectedSignature,
        WireError::UnknownKey,
        WireError::BadMac,
        WireError::NotIntroduced,
        WireError::OtherSession,
        WireError::Replayed,
        WireError::TooOld,
        WireError::BadVarint,
        WireError::BadHeader,
        WireError::SectionOverrun,
        WireError::TooManySections,
        WireError::BadSection,
        WireError::EmptySection,
        WireError::BadCount,
        WireError::BadEpoch,
        WireError::BadOrigin,
    ];

    /// How many causes there are: the length of an array of drop counters.
    pub const COUNT: usize = Self::ALL.len();

    /// The position in [`WireError::ALL`], for indexing arrays of counters.
    pub fn index(self) -> usize {
        self as usize
    }

    /// Stable snake_case name: the label of the drop counter in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            WireError::TooShort => "too_short",
            WireError::TooLong => "too_long",
            WireError::BadVersion => "bad_version",
            WireError::UnknownFlag => "unknown_flag",
            WireError::WrongCluster => "wrong_cluster",
            WireError::UnknownSource => "unknown_source",
            WireError::OwnNode => "own_node",
            WireError::NotSigned => "not_signed",
            WireError::UnexpectedSignature => "unexpected_signature",
            WireError::UnknownKey => "unknown_key",
            WireError::BadMac => "bad_mac",
            WireError::NotIntroduced => "not_introduced",
            WireError::OtherSession => "other_session",
            WireError::Replayed => "replayed",
            WireError::TooOld => "too_old",
            WireError::BadVarint => "bad_varint",
            WireError::BadHeader => "bad_header",
            WireError::SectionOverrun => "section_overrun",
            WireError::TooManySections => "too_many_sections",
            WireError::BadSection => "bad_section",
            WireError::EmptySection => "empty_section",
            WireError::BadCount => "bad_count",
            WireError::BadEpoch => "bad_epoch",
            WireError::BadOrigin => "bad_origin",
        }
    }
}

/// Why a frame or section was not written. The writer is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum WriteError {
    /// The section does not fit in the remaining space; finish this frame and start another.
    #[error("section does not fit the frame: finish it and start another")]
    Full,
    /// The frame holds [`crate::limits::MAX_SECTIONS_PER_FRAME`] sections.
    #[error("frame holds the most sections allowed: finish it and start another")]
    TooManySections,
    /// The section would have no entries.
    #[error("section would be empty: leave it out")]
    Empty,
    /// The named field is outside the range that readers accept.
    #[error("{0} is out of range and readers would reject it; this is a bug in the caller")]
    OutOfBounds(&'static str),
}
