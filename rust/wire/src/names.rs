//! The section of customers' names. Older members skip it. spec: wire-103
//!
//! Counters are stored under hashes, and a customer can leave the lookup that lists it before its
//! usage is exported. Members therefore replicate a *name* (the lookup, the key, its value and a
//! time) for each customer that they count. The names in a section are *sealed*, that is encrypted
//! together, so this crate passes the body through without parsing it.

use crate::decode::Frame;
use crate::error::WriteError;
use crate::writer::FrameWriter;

const NAMES_KIND: u8 = 25;

/// The frame's sealed names, if it has any.
pub fn read_names(frame: &Frame<'_>) -> Option<Vec<u8>> {
    frame.extension(NAMES_KIND).map(<[u8]>::to_vec)
}

/// Writes sealed names.
///
/// # Errors
/// As [`FrameWriter::ack`].
pub fn write_names(writer: &mut FrameWriter<'_>, sealed: &[u8]) -> Result<(), WriteError> {
    writer.section_of_bytes(NAMES_KIND, sealed)
}
