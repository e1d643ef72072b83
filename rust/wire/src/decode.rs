//! Decodes a received frame in place.
//!
//! The whole frame is validated before any of it is returned, so a malformed frame is never half
//! applied, and iterating over its sections cannot fail.

use crate::error::WireError;
use crate::header::{Header, split_header};
use crate::limits::{MAX_SECTIONS_PER_FRAME, TRAILER_BYTES};
use crate::section::{FIRST_CONTROL_KIND, Section, read_section};
use crate::varint::Cursor;

/// A well-formed frame. Authentication and replay checks are separate; see the crate documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The header.
    pub header: Header,
    /// The validated bytes between the header and the trailer.
    sections: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The sections, in frame order.
    pub fn sections(&self) -> impl Iterator<Item = Section<'a>> + use<'a> {
        self.sections_of(|_| true)
    }

    /// The sections in the order in which a receiver applies them: first the
    /// [control sections](Section::is_control), and then the rest. Each is parsed once.
    pub fn sections_to_apply(&self) -> impl Iterator<Item = Section<'a>> + use<'a> {
        let control = self.sections_of(|kind| kind >= FIRST_CONTROL_KIND);
        control.chain(self.sections_of(|kind| kind < FIRST_CONTROL_KIND))
    }

    /// Parses the sections whose kind `is_wanted`. None fails, because `decode` has checked them.
    fn sections_of(
        &self,
        is_wanted: fn(u8) -> bool,
    ) -> impl Iterator<Item = Section<'a>> + use<'a> {
        let mut cursor = Cursor::new(self.sections);
        std::iter::from_fn(move || next_body(&mut cursor).ok())
            .filter(move |(kind, _)| is_wanted(*kind))
            .filter_map(|(kind, body)| read_section(kind, body).ok())
    }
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
    let mut c = Cursor::new(rest);
    let mut sections = 0;
    while !c.is_empty() {
        sections += 1;
        if sections > MAX_SECTIONS_PER_FRAME {
            return Err(WireError::TooManySections);
        }
        let (kind, body) = next_body(&mut c)?;
        // A control section cannot fail a frame, so it is parsed only when it is applied.
        if kind >= FIRST_CONTROL_KIND {
            continue;
        }
        let is_hello = matches!(read_section(kind, body)?, Section::Hello(_));
        // An introduction's signature is not bound to a receiver, so it could be replayed, and may
        // hold only a hello. spec: wire-53
        if header.is_introduction() && !is_hello {
            return Err(WireError::NotIntroduced);
        }
    }
    Ok(Frame {
        header,
        sections: rest,
    })
}
