//! gabiond's two HTTP/2 scanners give the same result however the bytes are split. The first byte
//! of an input is the size of the pieces.
#![no_main]

#[path = "../../rust/gabiond/src/net/authority.rs"]
mod authority;
#[allow(dead_code)] // only the scanner is used
#[path = "../../rust/gabiond/src/net/resets.rs"]
mod resets;

use libfuzzer_sys::fuzz_target;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// What `resets` imports from its parent.
enum Failure {
    ProtocolError,
    Refused,
}

/// The frames with their authorities masked, the cancelled streams, and the codes of the resets.
fn scan(frames: &[u8], piece: usize) -> (Vec<u8>, Vec<u32>, Vec<u32>) {
    let (mut mask, mut masked) = (
        authority::AuthorityMask::default(),
        [PREFACE, frames].concat(),
    );
    masked.chunks_mut(piece).for_each(|piece| mask.apply(piece));
    assert!(masked.starts_with(PREFACE));
    let (mut scanner, mut codes) = (resets::FrameScanner::default(), Vec::new());
    for piece in frames.chunks(piece) {
        scanner.scan(piece, |code| codes.push(code));
    }
    (masked, mask.cancelled, codes)
}

fuzz_target!(|bytes: &[u8]| {
    if let [piece, frames @ ..] = bytes {
        let piece = usize::from(*piece) + 1;
        assert_eq!(scan(frames, piece), scan(frames, usize::MAX));
    }
});
