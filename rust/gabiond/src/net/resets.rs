//! Finds the HTTP/2 streams that the server resets.
//!
//! h2 resets a malformed request before any service sees it, and has no callback for that. Envoy
//! then admits the request by default, so the limit would fail unnoticed. Each gRPC connection
//! therefore passes the bytes that it writes through a `FrameScanner`, and counts and logs the
//! resets that mean a `Failure`.
//!
//! A frame has a header of 9 bytes, which starts with a 24-bit payload length and the type. The
//! scanner skips every payload except that of a reset, which is a 32-bit error code.

use super::Failure;

// Frame layout and error codes: RFC 9113, sections 4.1, 6.4 and 7.
const HEADER_BYTES: usize = 9;
const RST_STREAM_BYTES: usize = HEADER_BYTES + 4;
const RST_STREAM: u8 = 3;
const PROTOCOL_ERROR: u32 = 1;
const FLOW_CONTROL_ERROR: u32 = 3;
const FRAME_SIZE_ERROR: u32 = 6;
const REFUSED_STREAM: u32 = 7;

/// What a reset with this error code means; other codes close streams that need no answer.
pub(super) fn failure(code: u32) -> Option<Failure> {
    match code {
        PROTOCOL_ERROR | FLOW_CONTROL_ERROR | FRAME_SIZE_ERROR => Some(Failure::ProtocolError),
        REFUSED_STREAM => Some(Failure::Refused),
        _ => None,
    }
}

/// Finds RST_STREAM frames in the output of one connection, however the writes split it.
#[derive(Debug, Default)]
pub(super) struct FrameScanner {
    /// The start of the current frame, of which `filled` bytes have been seen.
    frame: [u8; RST_STREAM_BYTES],
    filled: usize,
    /// The bytes to skip before the next frame starts.
    payload_left: usize,
}

impl FrameScanner {
    /// Consumes the next bytes and calls `on_reset` with the error code of each reset.
    pub(super) fn scan(&mut self, mut bytes: &[u8], mut on_reset: impl FnMut(u32)) {
        loop {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            bytes = &bytes[skipped..];
            // Collects a frame's header, and then a reset's error code byte by byte.
            let wanted = HEADER_BYTES.saturating_sub(self.filled).max(1);
            let (part, rest) = bytes.split_at(wanted.min(bytes.len()));
            if part.is_empty() {
                return;
            }
            bytes = rest;
            self.frame[self.filled..][..part.len()].copy_from_slice(part);
            self.filled += part.len();
            match (self.filled, self.frame) {
                (HEADER_BYTES, [a, b, c, kind, ..]) if kind != RST_STREAM => {
                    self.payload_left = u32::from_be_bytes([0, a, b, c]) as usize;
                    self.filled = 0;
                }
                (RST_STREAM_BYTES, [.., a, b, c, d]) => {
                    on_reset(u32::from_be_bytes([a, b, c, d]));
                    self.filled = 0;
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resets_are_found_at_any_write_size_and_never_inside_a_payload() {
        let reset = |code: u8| vec![0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, code];
        let empty_settings = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
        let data = [vec![0, 1, 4, 0, 0, 0, 0, 0, 1], reset(2).repeat(20)].concat();
        let output = [empty_settings, reset(1), data, reset(7), reset(1)].concat();
        for size in 1..=output.len() {
            let mut scanner = FrameScanner::default();
            let mut codes = Vec::new();
            for chunk in output.chunks(size) {
                scanner.scan(chunk, |code| codes.push(code));
            }
            assert_eq!(codes, [1, 7, 1], "writes of {size} bytes");
        }
    }
}
