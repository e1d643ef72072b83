//! The format against a file of version 1 that must stay readable, and atomic replacement.

use std::io::{self, Cursor, Write as _};

use gabion_node::Count;
use gabion_rule::{ClusterTime, Key, KeyHasher};
use gabion_wire::{FlagEntry, GenerationEntry, Origin};

use super::format::{Batch, Encoder, Header, Rejection, verify};
use super::{KeySecret, store};
use crate::commands::Registers;

const GOLDEN: &[u8] = include_bytes!("v1.golden");
const SECRET: [u8; 16] = *b"0123456789abcdef";

fn count(node: u64, key: u64, value: u32) -> Count {
    Count {
        limiter: 0x1122_3344_5566_7788,
        epoch: 20_000,
        origin: Origin {
            node,
            incarnation: 9,
        },
        key: Key::new(key, key + 1),
        value,
    }
}

fn golden() -> (Header, Batch) {
    let mut header = Header::new(&KeySecret::Generated(SECRET), 7, 9);
    header.written_at = ClusterTime::from_nanos(1_728_000_000_000_000_000);
    let flag = |flag, percent| FlagEntry {
        flag,
        version: 6,
        node: 1,
        percent,
    };
    let batch = Batch {
        tombstones: Vec::new(),
        counts: vec![count(1, 10, 3), count(1, 20, u32::MAX), count(2, 10, 1)],
        resets: vec![GenerationEntry {
            limiter: 4,
            generation: 5,
        }],
        flags: vec![flag(1, Some(25)), flag(2, None)],
        is_last: true,
    };
    (header, batch)
}

fn encode(header: &Header, batch: &Batch) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut encoder = Encoder::new(&mut bytes, header);
    encoder.counts(&mut batch.counts.clone()).unwrap();
    encoder
        .finish(&Registers::new(batch.resets.clone(), batch.flags.clone()))
        .unwrap();
    bytes
}

fn decode(bytes: &[u8]) -> Result<(Header, Batch), Rejection> {
    let mut input = Cursor::new(bytes);
    let header = verify(&mut input, bytes.len() as u64)?;
    Ok((header, Batch::read(&mut input, usize::MAX)?))
}

#[test]
fn version_1_is_read_and_written_byte_for_byte() {
    let (header, batch) = golden();
    let (read_header, read_batch) = decode(GOLDEN).unwrap();
    assert!(read_header == header);
    assert_eq!(read_header.secret(), Some(SECRET));
    assert_eq!(read_batch, batch);
    assert_eq!(encode(&header, &batch), GOLDEN);
}

#[test]
fn a_scope_with_many_rows_spans_records() {
    let (header, mut batch) = golden();
    batch.counts = (1..=511).map(|key| count(1, key, 2)).collect();
    assert_eq!(decode(&encode(&header, &batch)).unwrap().1, batch);
}

#[test]
fn every_truncation_and_every_flipped_bit_is_rejected() {
    for length in 0..GOLDEN.len() {
        assert!(
            matches!(decode(&GOLDEN[..length]), Err(Rejection::Corrupt)),
            "{length}"
        );
    }
    for bit in 0..GOLDEN.len() * 8 {
        let mut bytes = GOLDEN.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&bytes).is_err(), "{bit}");
    }
    assert!(decode(&[GOLDEN, b"\n"].concat()).is_err());
}

#[test]
fn a_shared_secret_identifies_the_file_and_is_not_stored() {
    let header =
        |secret, cluster| Header::new(&KeySecret::Shared(KeyHasher::new(secret)), cluster, 1);
    let ours = header(SECRET, 7);
    assert!(
        !encode(&ours, &golden().1)
            .windows(16)
            .any(|bytes| bytes == SECRET)
    );
    assert_eq!(ours.secret(), None);
    assert!(
        header(SECRET, 0).check_owner(&ours).is_ok(),
        "was standalone"
    );
    assert!(header(SECRET, 8).check_owner(&ours).is_ok());
    assert!(header([1; 16], 7).check_owner(&ours).is_err());
}

#[test]
fn a_full_disk_leaves_the_previous_file_and_no_temporary_one() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().join("new");
    let path = directory.join("state");
    let _lock = store::lock(&path).unwrap();
    std::fs::write(directory.join("state.tmp"), "left by a crash").unwrap();
    store::replace(&path, |mut file| file.write_all(GOLDEN)).unwrap();
    let failed = store::replace(&path, |mut file| {
        file.write_all(b"half")?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert_eq!(failed.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(std::fs::read(&path).unwrap(), GOLDEN);
    assert!(!directory.join("state.tmp").exists());
}

#[test]
fn tombstones_keep_their_place_between_counts() {
    let before = count(1, 10, 3);
    let after = count(2, 10, 1);
    let retirement = gabion_wire::Retirement {
        origin: before.origin,
        at_ms: 1,
        until_ms: 2,
    };
    let tombstones = vec![gabion_wire::Tombstone::Retirement(retirement)];
    let mut bytes = Vec::new();
    let mut encoder = Encoder::new(&mut bytes, &golden().0);
    encoder.counts(&mut [before]).unwrap();
    encoder.tombstones(&tombstones);
    encoder.counts(&mut [after]).unwrap();
    encoder.finish(&Registers::default()).unwrap();
    let mut input = Cursor::new(&bytes);
    verify(&mut input, bytes.len() as u64).unwrap();
    let [first, second] = [(); 2].map(|()| Batch::read(&mut input, usize::MAX).unwrap());
    assert_eq!((first.counts, first.tombstones), (vec![before], tombstones));
    assert_eq!((second.counts, second.is_last), (vec![after], true));
}
