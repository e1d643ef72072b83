//! Any input yields a named error, or a frame that re-encodes to the same bytes.
#![no_main]

use gabion_wire::{FrameWriter, MAX_FRAME_BYTES, Section, VERSION, decode, peek_header};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok(frame) = decode(bytes) else { return };
    assert_eq!(peek_header(bytes), Ok(frame.header));
    let mut buf = [0u8; MAX_FRAME_BYTES];
    let mut w = FrameWriter::new(&mut buf, &frame.header, None).expect("a decoded header writes");
    let mut unknown = 0;
    for section in frame.sections() {
        match section {
            Section::Unknown { .. } => unknown += 1,
            known => w.copy(&known).expect("a decoded section writes"),
        }
    }
    assert_eq!(unknown, frame.unknown_sections());
    let n = w.finish();
    // Unknown sections, other revisions and signatures are not re-encoded.
    if frame.header.version == VERSION && frame.header.flags & !0x0e == 0 && unknown == 0 {
        assert_eq!(&buf[..n], bytes);
    }
    // These sections are parsed on demand.
    drop((frame.status(), frame.tombstones()));
    if let Some(segment) = frame.grants() {
        let mut w = FrameWriter::new(&mut buf, &frame.header, None).expect("the same header");
        w.grants(&segment).expect("a decoded segment writes");
        let n = w.finish();
        assert_eq!(
            decode(&buf[..n]).ok().and_then(|f| f.grants()),
            Some(segment)
        );
    }
});
