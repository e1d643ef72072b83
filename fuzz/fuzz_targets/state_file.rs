//! Any state file is rejected or read, and what is read survives another write. The records are
//! read whatever their checksum, which a fuzzer would never get right.
#![no_main]
#![allow(dead_code)] // secrets are not used

#[path = "../../rust/driver/src/state/format.rs"]
mod format;

use std::io::Cursor;

use format::{Batch, Encoder, Header, verify};
use gabion_driver::Registers;
use gabion_rule::KeyHasher;
use libfuzzer_sys::fuzz_target;

/// What `format` imports from its crate.
mod commands {
    pub(crate) use gabion_driver::Registers;
}

/// A copy of the driver's, which only the driver can match exhaustively.
enum KeySecret {
    Shared(KeyHasher),
    Generated([u8; 16]),
}

impl KeySecret {
    fn hasher(&self) -> KeyHasher {
        match self {
            KeySecret::Shared(hasher) => hasher.clone(),
            KeySecret::Generated(secret) => KeyHasher::new(*secret),
        }
    }
}

fuzz_target!(|bytes: &[u8]| {
    drop(verify(&mut Cursor::new(bytes), bytes.len() as u64));
    let mut input = bytes;
    let Ok(header) = Header::read(&mut input) else {
        return;
    };
    while let Ok(mut batch) = Batch::read(&mut input, 16) {
        let mut file = Vec::new();
        let mut encoder = Encoder::new(&mut file, &header);
        encoder.counts(&mut batch.counts).expect("a vector");
        encoder.tombstones(&batch.tombstones);
        let registers = Registers::new(batch.resets, batch.flags);
        encoder.finish(&registers).expect("a vector");

        let mut file = Cursor::new(&file);
        let length = file.get_ref().len() as u64;
        assert!(verify(&mut file, length).is_ok_and(|read| read == header));
        let mut last = Batch::read(&mut file, usize::MAX).expect("it was just written");
        assert_eq!(last.counts, batch.counts);
        assert_eq!(last.tombstones, batch.tombstones);
        if !last.is_last {
            last = Batch::read(&mut file, usize::MAX).expect("it was just written");
        }
        assert_eq!(Registers::new(last.resets, last.flags), registers);
    }
});
