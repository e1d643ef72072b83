//! Encodes and decodes version 1 of the state file, whose exact bytes are in
//! `docs/spec/storage.md`. spec: state-2
//!
//! A file has these parts, with little-endian integers:
//!
//! 1. A `Header`.
//! 2. Records that each start with a tag byte: counts, tombstones, reset generations and flags.
//!    They are read and written in batches, so that a large file is never in memory as a whole.
//! 3. An end tag, at which release 0.2 stops reading.
//! 4. The `Trailer`, whose records later releases have added. Each release stops at the first tag
//!    that it does not know, so the file stays readable after a rollback.
//! 5. An 8-byte checksum of all that. It detects corruption, not tampering.

use std::hash::Hasher as _;
use std::io::{self, BufRead, Read, Seek, SeekFrom, Write};

use gabion_node::Count;
use gabion_rule::{ClusterTime, CounterIdentity, Key};
use gabion_wire::limits::MAX_FLAG_VERSION;
use gabion_wire::{
    FlagEntry, FormerKey, GenerationEntry, ManualBytes, ManualEntry, Origin, Tombstone,
};
use siphasher::sip::SipHasher13;
use thiserror::Error;

use super::KeySecret;
use crate::commands::Registers;

const MAGIC: [u8; 8] = *b"gabionst";
const VERSION: u32 = 1;
// The tag bytes of the records.
const END: u8 = 0;
const COUNTS: u8 = 1;
const RESET: u8 = 2;
const FLAG: u8 = 3;
const TOMBSTONES: u8 = 4;
/// The bans and exemptions of keys that an operator has set.
const MANUAL: u8 = 5;
/// What usage exports must know about the past, such as the former keys of a lookup.
const FORMER: u8 = 6;
/// The bans and exemptions of whole clients, and the reasons that operators gave. Release 0.3 does
/// not read these, so they are apart from `MANUAL`.
const LATER_MANUAL: u8 = 7;
/// Encrypted names of customers, for usage exports. There can be several such records.
const NAMES: u8 = 8;
/// The second after which the file has no effect. It is the last record, so that it can be read
/// without the others.
const EXPIRY: u8 = 9;
/// Stored in place of the percentage of a flag that has its declared default.
const DEFAULT_SHARE: u8 = 255;

/// Why a file is not used.
#[derive(Debug, Error)]
pub(super) enum Rejection {
    #[error("it is truncated or corrupt")]
    Corrupt,
    #[error("it is foreign: not a Gabion state file")]
    Foreign,
    #[error(
        "it is foreign: written under another key secret, which changes when gossip is turned on \
         or off, or with the cluster id or the key secret file"
    )]
    OtherSecret,
    #[error("it is foreign: it has quotas under another counter secret")]
    QuotasUnderOtherSecret,
    #[error("it is from a newer release: format version {0}, and this release reads {VERSION}")]
    Newer(u32),
    #[error("it is dated {0} s in the future; check this host's clock")]
    Future(u64),
    #[error("it is unreadable: {0}")]
    Unreadable(io::Error),
}

impl From<io::Error> for Rejection {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Rejection::Corrupt,
            _ => Rejection::Unreadable(error),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// The cluster tag, for diagnosis; 0 for a standalone member.
    cluster: u32,
    /// Identifies the secret with which the counter keys were hashed.
    fingerprint: [u8; 12],
    /// That secret if the member generated it itself, and otherwise zeros.
    secret: [u8; 16],
    /// The writer's incarnation.
    pub(super) writer: u64,
    /// The time of the save.
    pub(super) written_at: ClusterTime,
}

/// Identifies a secret without revealing it: the counter key of a fixed identity.
fn fingerprint(secret: &KeySecret) -> [u8; 12] {
    let identity = CounterIdentity(*b"state file check");
    secret.hasher().key(&identity, &[], 0).to_bytes()
}

fn array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn read_u32(input: &mut impl Read) -> io::Result<u32> {
    array(input).map(u32::from_le_bytes)
}

fn read_u64(input: &mut impl Read) -> io::Result<u64> {
    array(input).map(u64::from_le_bytes)
}

impl Header {
    pub(super) fn new(secret: &KeySecret, cluster: u32, writer: u64) -> Self {
        Self {
            cluster,
            fingerprint: fingerprint(secret),
            secret: match secret {
                KeySecret::Generated(secret) => *secret,
                KeySecret::Shared(_) => [0; 16],
            },
            writer,
            written_at: ClusterTime::ZERO,
        }
    }

    pub(super) fn read(input: &mut impl Read) -> Result<Self, Rejection> {
        // Byte by byte, so that a short file of another kind is foreign rather than truncated.
        for expected in MAGIC {
            if array(input)? != [expected] {
                return Err(Rejection::Foreign);
            }
        }
        match read_u32(input)? {
            0 => Err(Rejection::Corrupt),
            VERSION => Ok(Self {
                cluster: read_u32(input)?,
                fingerprint: array(input)?,
                secret: array(input)?,
                writer: read_u64(input)?,
                written_at: ClusterTime::from_nanos(read_u64(input)?),
            }),
            newer => Err(Rejection::Newer(newer)),
        }
    }

    /// The stored secret, if there is one and it is intact. The zeros that stand for no secret do
    /// not match the fingerprint.
    pub(super) fn secret(&self) -> Option<[u8; 16]> {
        (fingerprint(&KeySecret::Generated(self.secret)) == self.fingerprint).then_some(self.secret)
    }

    /// Rejects a file that was written under another secret, since its keys would match no client.
    pub(super) fn check_owner(&self, ours: &Header) -> Result<(), Rejection> {
        if self.fingerprint != ours.fingerprint {
            return Err(Rejection::OtherSecret);
        }
        Ok(())
    }
}

/// Checks the header and checksum of a file of `length` bytes; leaves `input` at its first record.
pub(super) fn verify(input: &mut (impl BufRead + Seek), length: u64) -> Result<Header, Rejection> {
    // The header comes first, so that a foreign or newer file is not reported as corrupt.
    Header::read(input)?;
    input.rewind()?;
    let mut checksum = SipHasher13::new();
    let mut body = input.by_ref().take(length.saturating_sub(8));
    while let bytes @ [_, ..] = body.fill_buf()? {
        checksum.write(bytes);
        let read = bytes.len();
        body.consume(read);
    }
    if read_u64(input)? != checksum.finish() {
        return Err(Rejection::Corrupt);
    }
    input.rewind()?;
    Header::read(input)
}

/// The time in a file's `EXPIRY` record, which is not verified. Release 0.5 writes no such record.
pub(super) fn read_expiry(input: &mut (impl Read + Seek)) -> Option<u64> {
    Header::read(input).ok()?;
    // The tag, the length, the time and the checksum.
    input.seek(SeekFrom::End(-(1 + 8 + 8 + 8))).ok()?;
    if array(input).ok()? != [EXPIRY] || read_u64(input).ok()? != 8 {
        return None;
    }
    read_u64(input).ok()
}

/// Consecutive records of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Batch {
    pub(super) counts: Vec<Count>,
    /// The reset generations of whole rules.
    pub(super) resets: Vec<GenerationEntry>,
    pub(super) flags: Vec<FlagEntry>,
    /// Tombstones end a batch. They apply after its counts, and before the counts of the next
    /// batch.
    pub(super) tombstones: Vec<Tombstone>,
    /// Whether the end tag has been read, so that the trailer follows.
    pub(super) is_last: bool,
}

impl Batch {
    /// Reads records until it has at least `entries` entries, has read tombstones or the file ends.
    pub(super) fn read(input: &mut impl Read, entries: usize) -> Result<Self, Rejection> {
        let mut batch = Batch::default();
        while !batch.is_last
            && batch.tombstones.is_empty()
            && batch.counts.len() + batch.resets.len() + batch.flags.len() < entries
        {
            match array(input)? {
                [END] => batch.is_last = true,
                [COUNTS] => batch.read_counts(input)?,
                [RESET] => batch.resets.push(GenerationEntry {
                    limiter: read_u64(input)?,
                    generation: read_u32(input)?,
                }),
                [TOMBSTONES] => {
                    let length = read_u64(input)?;
                    let mut bytes = Vec::new();
                    input.by_ref().take(length).read_to_end(&mut bytes)?;
                    batch.tombstones =
                        Tombstone::decode_all(&bytes).map_err(|_| Rejection::Corrupt)?;
                }
                [FLAG] => batch.flags.push(read_flag(input)?),
                _ => return Err(Rejection::Corrupt),
            }
        }
        Ok(batch)
    }

    /// Reads one record of counts: the fields that its rows share, and then up to 255 rows of a key
    /// and its count.
    fn read_counts(&mut self, input: &mut impl Read) -> Result<(), Rejection> {
        let limiter = read_u64(input)?;
        let epoch = read_u64(input)?;
        let origin = Origin {
            node: read_u64(input)?,
            incarnation: read_u64(input)?,
        };
        // No member has the node id 0.
        if origin.node == 0 {
            return Err(Rejection::Corrupt);
        }
        let [rows] = array(input)?;
        for _ in 0..rows {
            self.counts.push(Count {
                limiter,
                epoch,
                origin,
                key: Key::from_bytes(array(input)?),
                value: read_u32(input)?,
            });
        }
        Ok(())
    }
}

/// The optional records that follow the end tag.
#[derive(Default)]
pub(super) struct Trailer {
    /// The bans and exemptions of both `MANUAL` and `LATER_MANUAL`.
    pub(super) manual: Vec<ManualEntry>,
    pub(super) former: Vec<FormerKey>,
    /// The content of each `NAMES` record, still encrypted.
    pub(super) names: Vec<Vec<u8>>,
}

impl Trailer {
    /// Stops at a record of a later release.
    pub(super) fn read(input: &mut impl Read) -> Result<Trailer, Rejection> {
        let mut all = Vec::new();
        input.read_to_end(&mut all)?;
        let mut trailer = Trailer::default();
        // The last 8 bytes are the checksum. Each record is a tag, a 64-bit length and its bytes.
        let mut records = all
            .split_last_chunk::<8>()
            .map_or(&[][..], |(records, _)| records);
        while let [tag @ (MANUAL | FORMER | LATER_MANUAL | NAMES), rest @ ..] = records {
            let mut rest = rest;
            let length = usize::try_from(read_u64(&mut rest)?).ok();
            let parts = length.and_then(|length| rest.split_at_checked(length));
            let (bytes, later) = parts.ok_or(Rejection::Corrupt)?;
            if *tag == FORMER {
                trailer.former = FormerKey::decode_all(bytes).map_err(|_| Rejection::Corrupt)?;
            } else if *tag == NAMES {
                trailer.names.push(bytes.to_vec());
            } else {
                let entries = ManualEntry::decode_all(bytes).map_err(|_| Rejection::Corrupt)?;
                trailer.manual.extend(entries);
            }
            records = later;
        }
        Ok(trailer)
    }
}

/// Reads a flag: the hash of its name, the version and the writer's node id, by which the latest
/// change wins, and its percentage.
fn read_flag(input: &mut impl Read) -> Result<FlagEntry, Rejection> {
    let flag = FlagEntry {
        flag: read_u64(input)?,
        version: read_u64(input)?,
        node: read_u64(input)?,
        percent: match array(input)? {
            [DEFAULT_SHARE] => None,
            [percent @ 0..=100] => Some(percent),
            _ => return Err(Rejection::Corrupt),
        },
    };
    if flag.node == 0 || !(1..=MAX_FLAG_VERSION).contains(&flag.version) {
        return Err(Rejection::Corrupt);
    }
    Ok(flag)
}

/// The fields that all rows of a record of counts share: the rule's counters, the time bucket, and
/// the run of the member that counted the hits.
fn scope(count: &Count) -> [u64; 4] {
    [
        count.limiter,
        count.epoch,
        count.origin.node,
        count.origin.incarnation,
    ]
}

/// Writes a file batch by batch.
pub(super) struct Encoder<W> {
    output: W,
    /// The bytes that have yet to be added to the checksum and written.
    pending: Vec<u8>,
    /// This and the next three fields belong in the trailer, so they are held until `finish`.
    manual: ManualBytes,
    former: Vec<u8>,
    pub(super) names: Vec<Vec<u8>>,
    pub(super) needed_until_s: Option<u64>,
    checksum: SipHasher13,
}

impl<W: Write> Encoder<W> {
    pub(super) fn new(output: W, header: &Header) -> Self {
        let fields: [&[u8]; 7] = [
            &MAGIC,
            &VERSION.to_le_bytes(),
            &header.cluster.to_le_bytes(),
            &header.fingerprint,
            &header.secret,
            &header.writer.to_le_bytes(),
            &header.written_at.as_nanos().to_le_bytes(),
        ];
        Self {
            output,
            pending: fields.concat(),
            manual: ManualBytes::default(),
            former: Vec::new(),
            names: Vec::new(),
            needed_until_s: None,
            checksum: SipHasher13::new(),
        }
    }

    /// Appends a tag, 64-bit fields and further bytes to `pending`.
    fn record(&mut self, tag: u8, words: &[u64], rest: &[u8]) {
        self.pending.push(tag);
        self.pending
            .extend(words.iter().flat_map(|word| word.to_le_bytes()));
        self.pending.extend(rest);
    }

    fn flush(&mut self) -> io::Result<()> {
        self.checksum.write(&self.pending);
        self.output.write_all(self.pending.drain(..).as_slice())
    }

    pub(super) fn tombstones(&mut self, tombstones: &[Tombstone]) {
        let mut bytes = Vec::new();
        for tombstone in tombstones {
            tombstone.encode(&mut bytes);
        }
        if !bytes.is_empty() {
            self.record(TOMBSTONES, &[bytes.len() as u64], &bytes);
        }
    }

    pub(super) fn manual(&mut self, entries: &[ManualEntry]) {
        for entry in entries {
            self.manual.push(entry);
        }
    }

    pub(super) fn former(&mut self, entries: &[FormerKey]) {
        for entry in entries {
            entry.encode(&mut self.former);
        }
    }

    /// Writes counts, grouped by `scope`. A record's number of rows is one byte, so a larger group
    /// takes several records.
    pub(super) fn counts(&mut self, counts: &mut [Count]) -> io::Result<()> {
        counts.sort_by_key(scope);
        let groups = counts.chunk_by(|a, b| scope(a) == scope(b));
        for rows in groups.flat_map(|group| group.chunks(u8::MAX.into())) {
            let length = u8::try_from(rows.len()).unwrap_or(u8::MAX);
            self.record(COUNTS, &scope(&rows[0]), &[length]);
            for row in rows {
                self.pending.extend_from_slice(&row.key.to_bytes());
                self.pending.extend_from_slice(&row.value.to_le_bytes());
            }
        }
        self.flush()
    }

    /// Writes the reset generations and flags, the end tag, the trailer and the checksum.
    pub(super) fn finish(mut self, registers: &Registers) -> io::Result<()> {
        for reset in registers.generations() {
            self.record(RESET, &[reset.limiter], &reset.generation.to_le_bytes());
        }
        for flag in registers.flags() {
            let share = flag.percent.unwrap_or(DEFAULT_SHARE);
            self.record(FLAG, &[flag.flag, flag.version, flag.node], &[share]);
        }
        self.record(END, &[], &[]);
        let ManualBytes { keys, later } = std::mem::take(&mut self.manual);
        let former = std::mem::take(&mut self.former);
        let names = std::mem::take(&mut self.names).into_iter();
        // Release 0.3 reads only the first, and release 0.4 stops at the names. The records are in
        // this order so that each release gets all that it knows.
        let earlier = [(MANUAL, keys), (FORMER, former), (LATER_MANUAL, later)].into_iter();
        for (tag, bytes) in earlier.chain(names.map(|sealed| (NAMES, sealed))) {
            if !bytes.is_empty() {
                self.record(tag, &[bytes.len() as u64], &bytes);
            }
        }
        if let Some(until_s) = self.needed_until_s {
            self.record(EXPIRY, &[8, until_s], &[]);
        }
        self.flush()?;
        self.output.write_all(&self.checksum.finish().to_le_bytes())
    }
}
