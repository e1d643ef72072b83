//! Decompresses a zstd stream of any number of frames, and verifies their checksums.
//!
//! `gabiond replay` reads compressed access logs through this adapter. ruzstd's decoder handles one
//! frame at a time, but a file can have several, as after `cat` or from pzstd. If the data is
//! damaged or cut off, the text before the damage is still returned, and only then the error.

use std::io::{self, BufRead, ErrorKind, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// An empty block that is marked as a frame's last, and room for a checksum.
const END_OF_FRAME: [u8; 7] = [1, 0, 0, 0, 0, 0, 0];
const DAMAGED: &str = "the zstd data is truncated or damaged";

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.into())
}

pub(super) struct Zstd<R> {
    input: R,
    frame: FrameDecoder,
    /// Reported once the text before it has been read.
    is_damaged: bool,
}

impl<R: BufRead> Zstd<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input,
            frame: FrameDecoder::new(),
            is_damaged: false,
        }
    }

    fn decode_block(&mut self) {
        let one_block = BlockDecodingStrategy::UptoBlocks(1);
        if self
            .frame
            .decode_blocks(&mut self.input, one_block)
            .is_err()
        {
            self.is_damaged = true;
            // The decoder holds back megabytes of text until its frame ends. Feeding it an
            // artificial end makes it release that text.
            let _ = self
                .frame
                .decode_blocks(&END_OF_FRAME[..], BlockDecodingStrategy::UptoBlocks(1));
        }
    }

    /// Verifies the checksum of the frame that has ended, and starts the next frame or skips a
    /// skippable one. Returns false at the end of the input.
    fn start_frame(&mut self) -> io::Result<bool> {
        let written = self.frame.get_checksum_from_data();
        if written.is_some() && written != self.frame.get_calculated_checksum() {
            return Err(invalid("the zstd data has a wrong checksum"));
        }
        if self.input.fill_buf()?.is_empty() {
            return Ok(false);
        }
        match self.frame.init(&mut self.input) {
            Ok(()) => {}
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let mut skipped = self.input.by_ref().take(length.into());
                io::copy(&mut skipped, &mut io::sink())?;
            }
            Err(FrameDecoderError::ReadFrameHeaderError(_)) => return Err(invalid(DAMAGED)),
            Err(error) => return Err(invalid(format!("{error}; decompress it into a pipe"))),
        }
        Ok(true)
    }
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if self.is_damaged {
                return Err(invalid(DAMAGED));
            }
            if !self.frame.is_finished() {
                self.decode_block();
            } else if !self.start_frame()? {
                return Ok(0);
            }
        }
        self.frame.read(buffer)
    }
}
