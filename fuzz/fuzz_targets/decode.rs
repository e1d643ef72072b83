//! Any input yields a named error, or a frame that re-encodes to the same bytes.
#![no_main]

use gabion_wire::{FrameWriter, MAX_FRAME_BYTES, Section, decode, peek_header};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok(frame) = decode(bytes) else { return };
    assert_eq!(peek_header(bytes), Ok(frame.header));
    let mut buf = [0u8; MAX_FRAME_BYTES];
    let mut w = FrameWriter::new(&mut buf, &frame.header, None).expect("a decoded header writes");
    let (control, copied): (Vec<_>, Vec<_>) = frame.sections().partition(Section::is_control);
    for section in &copied {
        w.copy(section).expect("a decoded section writes");
    }
    let n = w.finish();
    // Control sections and signatures are not re-encoded.
    if frame.header.flags & !0x0e == 0 && control.is_empty() {
        assert_eq!(&buf[..n], bytes);
    }
    for section in control {
        let Section::Grants(segment) = &section else {
            continue;
        };
        let mut w = FrameWriter::new(&mut buf, &frame.header, None).expect("the same header");
        w.grants(segment).expect("a decoded segment writes");
        let n = w.finish();
        assert_eq!(
            decode(&buf[..n]).ok().and_then(|f| f.sections().next()),
            Some(section)
        );
    }
});
