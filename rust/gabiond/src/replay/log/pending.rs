//! Requests that wait to be put in time order, grouped by second: in memory, or in one temporary
//! file.
//!
//! The file is an external merge sort. Whenever memory fills up, its seconds are appended in order
//! as one sorted run, with a block for each second. A heap of the runs' next blocks then yields the
//! seconds in order. Requests within a second are sorted later, by the caller. The file never
//! outlives the process, so its numbers are in native byte order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use crate::replay::limits::SECOND_NS;
use crate::replay::spool::failed;

/// The requests of one second.
#[derive(Default)]
pub(super) struct Second {
    /// The records of all its requests, end to end.
    pub(super) records: Vec<u8>,
    pub(super) requests: Vec<Request>,
}

pub(super) struct Request {
    pub(super) time_ns: u64,
    /// The index of its log.
    pub(super) log: usize,
    /// Where its record is in [`Second::records`].
    pub(super) record: Range<usize>,
}

impl Second {
    fn bytes(&self) -> usize {
        self.records.len() + size_of_val(&self.requests[..])
    }

    fn push(&mut self, time_ns: u64, log: usize, record: &[u8]) {
        let start = self.records.len();
        self.records.extend_from_slice(record);
        let record = start..self.records.len();
        self.requests.push(Request {
            time_ns,
            log,
            record,
        });
    }

    /// Each request's time, log, length and record.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes());
        for request in &self.requests {
            bytes.extend(request.time_ns.to_ne_bytes());
            bytes.extend(request.log.to_ne_bytes());
            bytes.extend(request.record.len().to_ne_bytes());
            bytes.extend_from_slice(&self.records[request.record.clone()]);
        }
        bytes
    }

    /// Appends what [`Second::encode`] gave. `None` if the bytes end within a request.
    fn decode(&mut self, mut bytes: &[u8]) -> Option<()> {
        while !bytes.is_empty() {
            let (time_ns, rest) = bytes.split_first_chunk()?;
            let (log, rest) = rest.split_first_chunk()?;
            let (length, rest) = rest.split_first_chunk()?;
            let (record, rest) = rest.split_at_checked(usize::from_ne_bytes(*length))?;
            let time_ns = u64::from_ne_bytes(*time_ns);
            self.push(time_ns, usize::from_ne_bytes(*log), record);
            bytes = rest;
        }
        Some(())
    }
}

/// The seconds that are in memory.
#[derive(Default)]
pub(super) struct Pending {
    /// By seconds since 1970.
    seconds: BTreeMap<u64, Second>,
    /// The memory that their requests take, by which the caller decides when to write a run.
    bytes: usize,
}

impl Pending {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, time_ns: u64, log: usize, record: &[u8]) {
        let second = self.seconds.entry(time_ns / SECOND_NS).or_default();
        let before = second.bytes();
        second.push(time_ns, log, record);
        self.bytes += second.bytes() - before;
    }

    pub(super) fn oldest_s(&self) -> Option<u64> {
        self.seconds.keys().next().copied()
    }

    pub(super) fn pop_oldest(&mut self) -> Option<(u64, Second)> {
        let (at_s, second) = self.seconds.pop_first()?;
        self.bytes -= second.bytes();
        Some((at_s, second))
    }
}

/// A block starts with its second and its length. A length of zero ends a run.
const HEADER_BYTES: u64 = 16;

/// The requests that one run has for one second. Within a second, an earlier run comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Block {
    at_s: u64,
    /// Where its requests start in the file, after the header. Runs are appended, so this field
    /// also orders the blocks of one second by run.
    offset: u64,
    length: u64,
}

/// Runs of seconds, each in time order. Only the position in each run is in memory.
pub(super) struct Runs {
    file: File,
    file_bytes: u64,
    /// The next block of each run.
    heads: BinaryHeap<Reverse<Block>>,
}

impl Runs {
    pub(super) fn new() -> Result<Self, String> {
        Ok(Self {
            file: tempfile::tempfile().map_err(failed)?,
            file_bytes: 0,
            heads: BinaryHeap::new(),
        })
    }

    /// Moves all that is pending into a new run.
    pub(super) fn push(&mut self, pending: &mut Pending) -> Result<(), String> {
        let start = self.file_bytes;
        self.write_run(pending).map_err(failed)?;
        self.queue_block(start).map_err(failed)
    }

    /// Removes the oldest second from all runs.
    pub(super) fn pop_oldest(&mut self) -> Result<Option<Second>, String> {
        let Some(at_s) = self.oldest_s() else {
            return Ok(None);
        };
        let mut second = Second::default();
        while self.oldest_s() == Some(at_s) {
            self.read_block(&mut second).map_err(failed)?;
        }
        Ok(Some(second))
    }

    fn oldest_s(&self) -> Option<u64> {
        self.heads.peek().map(|Reverse(block)| block.at_s)
    }

    fn write_run(&mut self, pending: &mut Pending) -> io::Result<()> {
        let mut writer = BufWriter::new(&self.file);
        while let Some((at_s, second)) = pending.pop_oldest() {
            let bytes = second.encode();
            let length = bytes.len() as u64;
            writer.write_all([at_s, length].map(u64::to_ne_bytes).as_flattened())?;
            writer.write_all(&bytes)?;
            self.file_bytes += HEADER_BYTES + length;
        }
        writer.write_all([0, 0].map(u64::to_ne_bytes).as_flattened())?;
        self.file_bytes += HEADER_BYTES;
        writer.flush()
    }

    /// Makes the block whose header is at `offset` the head of its run.
    fn queue_block(&mut self, offset: u64) -> io::Result<()> {
        let mut header = [[0; 8]; 2];
        self.file.read_exact_at(header.as_flattened_mut(), offset)?;
        let [at_s, length] = header.map(u64::from_ne_bytes);
        if length > 0 {
            self.heads.push(Reverse(Block {
                at_s,
                offset: offset + HEADER_BYTES,
                length,
            }));
        }
        Ok(())
    }

    /// Appends the oldest block to `second`, and advances its run.
    fn read_block(&mut self, second: &mut Second) -> io::Result<()> {
        let Some(Reverse(block)) = self.heads.pop() else {
            return Ok(());
        };
        let mut bytes = vec![0; usize::try_from(block.length).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, block.offset)?;
        second.decode(&bytes).ok_or(io::ErrorKind::InvalidData)?;
        self.queue_block(block.offset + block.length)
    }
}
