//! The section of customers' names. spec: wire-103
//!
//! Counters are stored under hashes, and a customer can leave its lookup before its usage is
//! exported, so members replicate the name of each customer that they count. The names in a section
//! are encrypted together, so this crate passes the body through without parsing it.

use crate::error::WriteError;
use crate::section::SectionKind;
use crate::writer::FrameWriter;

/// Writes sealed names.
///
/// # Errors
/// As [`FrameWriter::ack`].
pub fn write_names(writer: &mut FrameWriter<'_>, sealed: &[u8]) -> Result<(), WriteError> {
    writer.section_of_bytes(SectionKind::Names as u8, sealed)
}
