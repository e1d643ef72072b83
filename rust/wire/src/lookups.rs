//! The section with the digests of a member's lookups. It travels with the status. spec: wire-98
//!
//! Each member loads its lists by itself, and the digests show whether peers have the same entries.

use crate::error::{WireError, WriteError};
use crate::section::SectionKind;
use crate::varint::Cursor;
use crate::writer::FrameWriter;

/// What a member has of one lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookupDigest {
    /// A hash of the lookup's name.
    pub name: u32,
    /// The digest of its entries.
    pub digest: u64,
}

impl LookupDigest {
    /// The most bytes that a section of `count` digests takes: 3 for its kind and length, and 12
    /// for each digest. Without digests, no section is sent.
    pub fn section_bytes(count: usize) -> usize {
        if count == 0 {
            return 0;
        }
        3 + 12 * count
    }
}

/// Decodes a section's body.
pub(crate) fn decode(body: &[u8]) -> Result<Vec<LookupDigest>, WireError> {
    let mut input = Cursor::new(body);
    let mut all = Vec::new();
    while !input.is_empty() {
        all.push(LookupDigest {
            name: input.u32(WireError::BadSection)?,
            digest: input.u64(WireError::BadSection)?,
        });
    }
    Ok(all)
}

/// Writes the sender's digests.
///
/// # Errors
/// As [`FrameWriter::ack`].
pub fn write_lookups(writer: &mut FrameWriter<'_>, all: &[LookupDigest]) -> Result<(), WriteError> {
    writer.section(SectionKind::Lookups as u8, |out| {
        for lookup in all {
            out.u32(lookup.name);
            out.u64(lookup.digest);
        }
        Ok(())
    })
}
