//! Decodes a received gossip frame (one UDP datagram) in place, after its signature was verified.
//!
//! A frame is a header, a list of *sections*, and a trailer if it is signed. A section is a kind
//! byte, a varint length and a body. `decode` validates the whole frame before it returns any of
//! it, so a malformed frame is never half applied, and iterating over its sections cannot fail.
//!
//! [`Section`] is a released enum and cannot gain variants. Sections of later kinds therefore
//! appear in it as unknown, and are read through accessors such as [`Frame::status`]. Their bodies
//! are parsed only then, and one that does not parse is skipped without dropping the frame.

use gabion_rule::denied::Denials;

use crate::denials::{self, DENIALS_KIND};
use crate::error::WireError;
use crate::grants::{GRANTS_KIND, Segment};
use crate::header::{Header, split_header};
use crate::limits::{MAX_SECTIONS_PER_FRAME, TRAILER_BYTES};
use crate::section::{Section, read_section};
use crate::status::{STATUS_KIND, Status};
use crate::tombstone::{TOMBSTONES_KIND, Tombstone};
use crate::varint::Cursor;

/// A well-formed frame. Authentication and replay checks are separate; see the crate documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The header.
    pub header: Header,
    /// The validated bytes between the header and the trailer.
    sections: &'a [u8],
    /// How many of those sections have no variant in `Section`.
    unknown: usize,
}

impl<'a> Frame<'a> {
    /// The sections, in frame order.
    pub fn sections(&self) -> Sections<'a> {
        Sections {
            cursor: Cursor::new(self.sections),
        }
    }

    /// The sender's status (its clock, features and progress in catching up), if the frame holds a
    /// readable one. spec: wire-90
    pub fn status(&self) -> Option<Status> {
        Status::read(self.extension(STATUS_KIND)?).ok()
    }

    /// The frame's tombstones, which say that counts no longer apply after a key's reset or a
    /// member's departure, if it holds a readable section of them. spec: wire-91
    pub fn tombstones(&self) -> Option<Vec<Tombstone>> {
        Tombstone::decode_all(self.extension(TOMBSTONES_KIND)?).ok()
    }

    /// The frame's grants section, with the messages of exact and concurrency limits, if it holds a
    /// readable one. spec: wire-93
    pub fn grants(&self) -> Option<Segment> {
        Segment::decode(self.extension(GRANTS_KIND)?).ok()
    }

    /// The keys that the sender has denied, if the frame holds a readable list. spec: wire-95
    pub fn denials(&self) -> Option<Vec<Denials>> {
        denials::decode(self.extension(DENIALS_KIND)?).ok()
    }

    /// The body of the first section of a kind that [`Section`] has no variant for.
    pub(crate) fn extension(&self, wanted: u8) -> Option<&'a [u8]> {
        let mut cursor = Cursor::new(self.sections);
        // Any such section was counted as unknown, so most frames need no scan.
        if self.unknown == 0 {
            return None;
        }
        while !cursor.is_empty() {
            let (kind, body) = next_body(&mut cursor).ok()?;
            if kind == wanted {
                return Some(body);
            }
        }
        None
    }

    /// How many sections are [`Section::Unknown`], including those with an accessor. spec: wire-14
    pub fn unknown_sections(&self) -> usize {
        self.unknown
    }
}

/// An iterator over the sections of a [`Frame`].
#[derive(Clone, Copy, Debug)]
pub struct Sections<'a> {
    cursor: Cursor<'a>,
}

impl<'a> Iterator for Sections<'a> {
    type Item = Section<'a>;

    fn next(&mut self) -> Option<Section<'a>> {
        if self.cursor.is_empty() {
            return None;
        }
        let next = next_section(&mut self.cursor);
        debug_assert!(next.is_ok(), "sections were checked by decode");
        next.ok()
    }
}

fn next_section<'a>(c: &mut Cursor<'a>) -> Result<Section<'a>, WireError> {
    let (kind, body) = next_body(c)?;
    read_section(kind, body)
}

/// Splits off the next section's kind and body, without parsing the body.
fn next_body<'a>(c: &mut Cursor<'a>) -> Result<(u8, &'a [u8]), WireError> {
    let kind = c.u8(WireError::SectionOverrun)?;
    let len = usize::try_from(c.varint()?).map_err(|_| WireError::SectionOverrun)?;
    let body = c.bytes(len, WireError::SectionOverrun)?;
    Ok((kind, body))
}

/// Decodes a frame, without panicking on any input. Does not check the MAC, so call
/// [`crate::KeyRing::verify`] first.
///
/// # Errors
/// The [`WireError`] that names what is malformed.
pub fn decode(bytes: &[u8]) -> Result<Frame<'_>, WireError> {
    let (header, mut rest) = split_header(bytes)?;
    if header.is_signed() {
        let Some(len) = rest.len().checked_sub(TRAILER_BYTES) else {
            return Err(WireError::TooShort);
        };
        rest = &rest[..len];
    }
    let mut unknown = 0;
    let mut c = Cursor::new(rest);
    let mut sections = 0;
    while !c.is_empty() {
        sections += 1;
        if sections > MAX_SECTIONS_PER_FRAME {
            return Err(WireError::TooManySections);
        }
        match next_section(&mut c)? {
            Section::Unknown { .. } => unknown += 1,
            Section::Hello(_) => {}
            // An introduction is a first handshake frame. Its signature is not bound to a receiver,
            // so it could be replayed, and may hold only a hello. Sections of unknown kinds are
            // tolerated, as in any frame. spec: wire-53
            _ if header.is_introduction() => {
                return Err(WireError::NotIntroduced);
            }
            _ => {}
        }
    }
    Ok(Frame {
        header,
        sections: rest,
        unknown,
    })
}
