//! The envelope, which carries a frame through a third member when the direct link has failed.
//!
//! The sender wraps the finished, signed frame and sends it to a *relay*. The relay replaces the
//! receiver's name with the sender's, and passes the envelope on. The receiver then verifies the
//! inner frame as if it had come directly. An envelope travels as a parcel, a message in the
//! parcels section of an ordinary frame. spec: wire-100

use crate::error::WireError;
use crate::varint::{Cursor, Sink};

pub(crate) const ENVELOPE_TAG: u8 = 13;
const BAD: WireError = WireError::BadSection;

/// The bits of an envelope's flags byte.
const IS_FORWARDED: u8 = 1;
const FIRST_HALF: u8 = 1 << 1;
const SECOND_HALF: u8 = 1 << 2;

/// How much of a frame an envelope holds. A full frame does not fit into another, so it is sent in
/// two halves, which the receiver matches by the frame's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece {
    /// All of it.
    Whole,
    /// The first half of the frame with this sequence number.
    First(u64),
    /// Its second half.
    Second(u64),
}

/// A frame, or half of one, on its way to or from a relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The node id of the frame's receiver, or of its sender once it is forwarded; 0 if unknown.
    pub node: u64,
    /// A hash of that member's address, which identifies the member when its node id is unknown.
    pub address_hash: u64,
    /// Whether it comes from the relay.
    pub is_forwarded: bool,
    /// For how long the frame's receiver should also send copies of its own frames through a relay.
    /// The sender asks for that when it suspects that the direct link has failed in that direction.
    pub copies_for_ms: u16,
    /// What `bytes` is.
    pub piece: Piece,
    /// The frame as it would be sent directly, with its signature.
    pub bytes: Vec<u8>,
}

impl Envelope {
    /// The most bytes of a frame that one envelope holds.
    pub const MAX_BYTES: usize = 1_024;

    pub(crate) fn write(&self, out: &mut Sink<'_>) {
        let (mut flags, seq) = match self.piece {
            Piece::Whole => (0, None),
            Piece::First(seq) => (FIRST_HALF, Some(seq)),
            Piece::Second(seq) => (SECOND_HALF, Some(seq)),
        };
        if self.is_forwarded {
            flags |= IS_FORWARDED;
        }
        out.u8(ENVELOPE_TAG);
        out.u64(self.node);
        out.u64(self.address_hash);
        out.varint(self.copies_for_ms.into());
        out.u8(flags);
        if let Some(seq) = seq {
            out.varint(seq);
        }
        out.varint(self.bytes.len() as u64);
        out.bytes(&self.bytes);
    }

    /// Reads what follows the tag and `node`, which the caller has read as it does for every
    /// parcel.
    pub(crate) fn read(node: u64, input: &mut Cursor<'_>) -> Result<Envelope, WireError> {
        let address_hash = input.u64(BAD)?;
        let copies_for_ms = u16::try_from(input.varint()?).map_err(|_| BAD)?;
        let flags = input.u8(BAD)?;
        let piece = match flags & !IS_FORWARDED {
            0 => Piece::Whole,
            FIRST_HALF => Piece::First(input.varint()?),
            SECOND_HALF => Piece::Second(input.varint()?),
            _ => return Err(BAD),
        };
        let length = usize::try_from(input.varint()?).map_err(|_| BAD)?;
        if length > Envelope::MAX_BYTES {
            return Err(BAD);
        }
        Ok(Envelope {
            node,
            address_hash,
            is_forwarded: flags & IS_FORWARDED != 0,
            copies_for_ms,
            piece,
            bytes: input.bytes(length, BAD)?.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parcels::Parcel;

    fn envelope(piece: Piece, length: usize) -> Parcel {
        Parcel::Envelope(Envelope {
            node: 1,
            address_hash: u64::MAX,
            is_forwarded: piece != Piece::Whole,
            copies_for_ms: u16::MAX,
            piece,
            bytes: vec![7; length],
        })
    }

    #[test]
    fn envelopes_round_trip_and_truncated_or_overlong_ones_are_refused() {
        for piece in [Piece::Whole, Piece::First(u64::MAX), Piece::Second(1)] {
            let parcel = envelope(piece, Envelope::MAX_BYTES);
            let body = parcel.encode();
            assert_eq!(Parcel::decode_all(&body), Ok(vec![parcel]));
            assert!((1..body.len()).all(|end| Parcel::decode_all(&body[..end]).is_err()));
            let overlong = envelope(piece, Envelope::MAX_BYTES + 1).encode();
            assert_eq!(Parcel::decode_all(&overlong), Err(BAD));
        }
    }
}
