//! The section of customers' names. Older members skip it. spec: wire-103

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
    writer.section(NAMES_KIND, |out| {
        out.bytes(sealed);
        Ok(())
    })
}
