//! Encodes the counts of many origins into packets, for forwarding. spec: dis-3
//!
//! A round sends the same updates to several peers, so they are encoded once and copied into each
//! peer's frame. A packet holds the counts as they were when it was built.

use gabion_rule::{Key, Monotonic};
use gabion_wire::{MAX_FRAME_BYTES, Origin, SpreadRow, encode_spread};

use crate::context::Context;
use crate::forwarding::{Forwarding, Packet, Update};
use crate::frame::varint_len;
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// Bytes of sections in a packet: what is left of a frame after the header (42), an ack (23) and
/// the trailer.
const PACKET_BYTES: usize = MAX_FRAME_BYTES - 42 - 23 - gabion_wire::limits::TRAILER_BYTES;
/// Maximum sizes of a section head, an origin, a key entry and an origin index.
const SECTION_BYTES: usize = 3 + 8 + 7 + 2;
const ORIGIN_BYTES: usize = 16;
const KEY_BYTES: usize = 12 + 2;
const NUMBER_BYTES: usize = 1;
/// Most origins in one section, so that an index takes one byte.
const ORIGINS_MAX: usize = 64;
/// Most sections in one packet.
const SECTIONS_MAX: usize = 32;

impl Forwarding {
    /// Encodes the rows of a repair reply, and returns the packet numbers. Each cell's rows must be
    /// adjacent.
    pub(crate) fn packets_of(&mut self, rows: &[Update], cx: &mut Context) -> std::ops::Range<u64> {
        self.forget_old(cx.now.mono);
        let from = self.end();
        self.encode(rows, usize::MAX, cx);
        from..self.end()
    }

    /// Encodes `rows`, stopping after about `most` packets, and returns how many rows it consumed.
    /// It stops only between cells, so it can exceed `most`.
    pub(super) fn encode(&mut self, rows: &[Update], most: usize, cx: &mut Context) -> usize {
        let mut builder = Builder {
            now: cx.now.mono,
            ..Builder::default()
        };
        let mut counts = Vec::new();
        let mut done = 0;
        for run in rows.chunk_by(|a, b| a.group == b.group && a.cell == b.cell) {
            if builder.packets.len() >= most {
                break;
            }
            done += run.len();
            Self::build_cell(&mut builder, run, &mut counts, cx);
        }
        builder.close_packet();
        cx.stats.rows_forwarded += builder.foreign;
        cx.stats.rows_out += builder.rows_all;
        self.packets.extend(builder.packets);
        done
    }

    /// Adds the current counts for `run`, the updates of one cell. `counts` is scratch space.
    fn build_cell(
        builder: &mut Builder,
        run: &[Update],
        counts: &mut Vec<(OriginIdx, u32)>,
        cx: &Context,
    ) {
        let Update {
            group, cell: id, ..
        } = run[0];
        // The cell's id may have been reused in another epoch group since the update was queued.
        if cx.cells.group_of(id) != Some(group) {
            return;
        }
        let Some(group) = cx.cells.group(group) else {
            return;
        };
        let Some(limiter) = cx.limiters.wire_name(group.limiter, group.epoch) else {
            return;
        };
        let cell = cx.cells.cell(id);
        // `NO_ORIGIN` is this member. The other origins' counts are read only if needed, and come
        // sorted by origin.
        if run.iter().any(|update| update.origin != NO_ORIGIN) {
            cx.cells.counts_of(id, counts);
        }
        for Update { origin, .. } in run {
            // This member's own count is sent as last published (`emitted`), with no name.
            let (name, count) = if *origin == NO_ORIGIN {
                (None, cell.emitted)
            } else {
                let Ok(i) = counts.binary_search_by_key(origin, |(held, _)| *held) else {
                    continue;
                };
                let Some(name) = cx.cells.origins().name(*origin) else {
                    continue;
                };
                let (_, count) = counts[i];
                (Some(name), count)
            };
            if count > 0 {
                builder.push(limiter, group.epoch, cell.key(), name, count);
            }
        }
    }
}

/// Fills packets with rows, section by section. spec: dis-3
#[derive(Default)]
struct Builder {
    /// The packets that are complete.
    packets: Vec<Packet>,
    now: Monotonic,
    /// The encoded sections of the open packet, and their number.
    bytes: Vec<u8>,
    sections: usize,
    /// The open section: (limiter, epoch), origins, rows, and an upper bound on its size.
    scope: (u64, u64),
    origins: Vec<Origin>,
    rows: Vec<SpreadRow>,
    section_bytes: usize,
    /// For the statistics: all rows added, and those of other origins.
    rows_all: u64,
    foreign: u64,
}

impl Builder {
    /// Adds a row. `name` is its origin, or `None` for this member.
    fn push(&mut self, limiter: u64, epoch: u64, key: Key, name: Option<Origin>, count: u32) {
        let scope = (limiter, epoch);
        if self.rows.is_empty() || self.scope != scope || self.origins.len() >= ORIGINS_MAX {
            self.close_section();
            self.scope = scope;
        }
        // A row that does not fit closes the packet, and starts the next one.
        let cost = self.cost(key, name, count);
        if self.bytes.len() + self.section_bytes + cost > PACKET_BYTES
            || self.sections >= SECTIONS_MAX
        {
            self.close_packet();
            self.scope = scope;
        }
        // The cost is computed again, since a new packet repeats the section head, key and origin.
        self.section_bytes += self.cost(key, name, count);
        let origin = match name {
            Some(name) => self.intern(name),
            None => 0,
        };
        self.rows.push(SpreadRow {
            key,
            origin: u16::try_from(origin).unwrap_or(0),
            count,
        });
        self.rows_all += 1;
        self.foreign += u64::from(name.is_some());
    }

    /// The number of an origin in the open section, which gains it if necessary.
    fn intern(&mut self, name: Origin) -> usize {
        if let Some(number) = self.number(name) {
            return number;
        }
        self.origins.push(name);
        self.origins.len()
    }

    /// An origin's number in the open section. Numbers start at 1, since 0 is the sender.
    fn number(&self, name: Origin) -> Option<usize> {
        self.origins.iter().position(|o| *o == name).map(|i| i + 1)
    }

    /// The most bytes a row adds.
    fn cost(&self, key: Key, name: Option<Origin>, count: u32) -> usize {
        let mut bytes = NUMBER_BYTES + varint_len(count);
        if self.rows.is_empty() {
            bytes += SECTION_BYTES;
        }
        if self.rows.last().is_none_or(|row| row.key != key) {
            bytes += KEY_BYTES;
        }
        if name.is_some_and(|name| self.number(name).is_none()) {
            bytes += ORIGIN_BYTES;
        }
        bytes
    }

    fn close_section(&mut self) {
        if !self.rows.is_empty() {
            let (limiter, epoch) = self.scope;
            let written = encode_spread(&mut self.bytes, limiter, epoch, &self.origins, &self.rows);
            debug_assert_eq!(written, Ok(()), "the size estimate is an upper bound");
            self.sections += usize::from(written.is_ok());
        }
        self.rows.clear();
        self.origins.clear();
        self.section_bytes = 0;
    }

    fn close_packet(&mut self) {
        self.close_section();
        if self.sections > 0 {
            self.packets.push(Packet {
                bytes: std::mem::take(&mut self.bytes).into_boxed_slice(),
                sections: self.sections,
                built_at: self.now,
            });
        }
        self.bytes.clear();
        self.sections = 0;
    }
}

#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
mod tests {
    use super::*;
    use gabion_wire::{FrameWriter, Header, Section, decode};

    #[test]
    fn every_packet_fits_a_signed_frame_with_an_ack_and_nothing_is_lost() {
        let mut x = 9u64;
        let mut draw = |n: u64| {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (x >> 33) % n
        };
        for round in 0..200 {
            let mut builder = Builder::default();
            let mut rows = Vec::new();
            for i in 0..draw(2_000) {
                let node = draw(1 + round) + 1;
                let name = Origin {
                    node,
                    incarnation: u64::MAX,
                };
                let origin = (node > 1).then_some(name);
                let limiter = (i / (1 + round * 10)) << 60;
                let epoch = (1 << 48) - 1;
                let key = Key::new(draw(1 + round * 5), i / 7);
                let count = (u64::from(u32::MAX) >> draw(32)) as u32;
                builder.push(limiter, epoch, key, origin, count);
                rows.push(((limiter, epoch), key, origin, count));
            }
            builder.close_packet();
            let mut read = Vec::new();
            for packet in &builder.packets {
                assert!(packet.bytes.len() <= PACKET_BYTES, "{}", packet.bytes.len());
                let mut buf = [0u8; MAX_FRAME_BYTES];
                let mut w = FrameWriter::new(&mut buf, &Header::new(1, 2, 3, 4), None).unwrap();
                w.encoded(packet.sections, &packet.bytes).unwrap();
                let n = w.finish();
                for section in decode(&buf[..n]).unwrap().sections() {
                    let Section::Spread(s) = section else {
                        panic!("{section:?}")
                    };
                    let names: Vec<Origin> = s.origins().collect();
                    read.extend(s.rows().map(|row| {
                        let name = usize::from(row.origin).checked_sub(1).map(|i| names[i]);
                        ((s.limiter, s.epoch), row.key, name, row.count)
                    }));
                }
            }
            assert_eq!(read, rows);
        }
    }
}
