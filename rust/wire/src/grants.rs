//! The grants section, which carries the messages of `pace: exact` and of slots. spec: wire-93
//!
//! It is sent only to members whose status announces it. [`crate::Frame::sections`] yields it as an
//! unknown section, and [`crate::Frame::grants`] reads it.

use gabion_rule::Key;

use crate::error::{WireError, WriteError};
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

pub(crate) const GRANTS_KIND: u8 = 18;

/// A part of the ordered stream of messages from one member to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Segment {
    /// Rises each time that the sender starts the stream again.
    pub generation: u64,
    /// The receiver's generation as the sender knows it; 0 if it does not.
    pub echo: u64,
    /// How many of the receiver's messages have arrived without a gap.
    pub received: u64,
    /// The position of the first message in the stream.
    pub first: u64,
    /// The messages.
    pub messages: Vec<Message>,
}

/// A message about ownership or a grant. Ask ids are chosen by the asking member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)] // the fields are specified in wire-94
pub enum Message {
    /// Only needs an acknowledgement.
    Ping,
    /// The sender treats this limiter as exact.
    Rule(u64),
    /// The sender has named its limiters, and itself if it is an owner.
    Greeted,
    /// The sender now counts this member among the owners.
    Added(u64),
    /// It no longer does.
    Removed(u64),
    /// The sender has named all owners that it knows, and may start to ask.
    Synced,
    /// Asks for hits, or with `held` registers hits that were granted earlier. `until` is 0 for a
    /// grant that ends with the decision, 1 with any member's report, 2 with the response, and 3
    /// once the request has a slot.
    Ask {
        id: u64,
        counter: (u64, Key),
        hits: u32,
        limit: u32,
        held: bool,
        until: u8,
    },
    /// Grants an ask, or denies it if `wait_ns` is not 0.
    Answer {
        id: u64,
        used: u64,
        reset_ns: u64,
        wait_ns: u64,
    },
    /// Grants to others exhaust the limit, so the ask waits.
    Full(u64),
    /// Ends an ask, or with id 0 the oldest shared grant. `counts` are the sender's in the epoch of
    /// `at_ns` and the next. `cost` replaces the granted hits, unless it is 0.
    Release {
        id: u64,
        counter: (u64, Key),
        charged: bool,
        at_ns: u64,
        counts: [u32; 2],
        cost: u32,
    },
    /// Another member has ended this shared grant.
    Ended(u64),
    /// The weight of the sender's slots for a key.
    Gauge { id: u64, weight: u32 },
    /// Asks for a key's gauge if it has changed, and then for the same message as a reply.
    Confirm {
        counter: (u64, Key),
        token: u64,
        is_reply: bool,
    },
    /// Asks the receiver to end one of its leases.
    Settle {
        id: u64,
        lease: u64,
        cost: Option<u64>,
    },
    /// The reply to that.
    Settled { id: u64, was_known: bool },
}

impl Segment {
    /// The longest encoding without messages, section header included.
    pub const HEAD_BYTES: usize = 3 + 4 * 10;

    /// Decodes a section's body.
    ///
    /// # Errors
    /// It is truncated, or has an unknown tag or a value out of range.
    pub fn decode(body: &[u8]) -> Result<Segment, WireError> {
        let mut input = Cursor::new(body);
        let mut segment = Segment {
            generation: input.varint()?,
            echo: input.varint()?,
            received: input.varint()?,
            first: input.varint()?,
            messages: Vec::new(),
        };
        while !input.is_empty() {
            segment.messages.push(Message::read(&mut input)?);
        }
        Ok(segment)
    }
}

impl Message {
    /// The length of the encoding.
    pub fn bytes(&self) -> usize {
        let mut buf = [0; 64];
        let mut out = Sink::new(&mut buf);
        self.write(&mut out);
        out.finish().unwrap_or(usize::MAX)
    }

    fn write(&self, out: &mut Sink<'_>) {
        let mut put = |tag, name: Option<u64>, key: Option<Key>, varints: &[u64]| {
            out.u8(tag);
            name.into_iter().for_each(|name| out.u64(name));
            key.into_iter().for_each(|key| out.bytes(&key.to_bytes()));
            varints.iter().for_each(|value| out.varint(*value));
        };
        match *self {
            Message::Ping => put(1, None, None, &[]),
            Message::Greeted => put(2, None, None, &[]),
            Message::Synced => put(3, None, None, &[]),
            Message::Rule(name) => put(4, Some(name), None, &[]),
            Message::Added(member) => put(5, Some(member), None, &[]),
            Message::Removed(member) => put(6, Some(member), None, &[]),
            Message::Full(id) => put(7, None, None, &[id]),
            Message::Ended(id) => put(8, None, None, &[id]),
            Message::Answer {
                id,
                used,
                reset_ns,
                wait_ns,
            } => put(9, None, None, &[id, used, reset_ns, wait_ns]),
            Message::Release {
                id,
                counter: (name, key),
                charged,
                at_ns,
                counts: [count, next],
                cost,
            } => {
                let varints = [id, at_ns, count.into(), next.into(), cost.into()];
                put(10 | u8::from(charged), Some(name), Some(key), &varints);
            }
            Message::Ask {
                id,
                counter: (name, key),
                hits,
                limit,
                held,
                until,
            } => {
                let tag = 12 + 2 * until.min(3) + u8::from(held);
                put(tag, Some(name), Some(key), &[id, hits.into(), limit.into()]);
            }
            Message::Gauge { id, weight } => put(20, Some(id), None, &[weight.into()]),
            Message::Confirm {
                counter: (name, key),
                token,
                is_reply,
            } => put(22 | u8::from(is_reply), Some(name), Some(key), &[token]),
            Message::Settle { id, lease, cost } => match cost {
                None => put(24, Some(lease), None, &[id]),
                Some(cost) => put(25, Some(lease), None, &[id, cost]),
            },
            Message::Settled { id, was_known } => put(26 | u8::from(was_known), None, None, &[id]),
        }
    }

    fn read(input: &mut Cursor<'_>) -> Result<Message, WireError> {
        let bad = WireError::BadSection;
        Ok(match input.u8(bad)? {
            1 => Message::Ping,
            2 => Message::Greeted,
            3 => Message::Synced,
            4 => Message::Rule(input.u64(bad)?),
            5 => Message::Added(input.u64(bad)?),
            6 => Message::Removed(input.u64(bad)?),
            7 => Message::Full(input.varint()?),
            8 => Message::Ended(input.varint()?),
            9 => Message::Answer {
                id: input.varint()?,
                used: input.varint()?,
                reset_ns: input.varint()?,
                wait_ns: input.varint()?,
            },
            tag @ 10..=11 => Message::Release {
                counter: (input.u64(bad)?, Key::from_bytes(input.array(bad)?)),
                id: input.varint()?,
                at_ns: input.varint()?,
                counts: [input.varint_u32(bad)?, input.varint_u32(bad)?],
                cost: input.varint_u32(bad)?,
                charged: tag & 1 != 0,
            },
            tag @ 12..=19 => Message::Ask {
                counter: (input.u64(bad)?, Key::from_bytes(input.array(bad)?)),
                id: input.varint()?,
                hits: input.varint_u32(bad)?,
                limit: input.varint_u32(bad)?,
                held: tag & 1 != 0,
                until: (tag - 12) / 2,
            },
            20 => Message::Gauge {
                id: input.u64(bad)?,
                weight: input.varint_u32(bad)?,
            },
            tag @ 22..=23 => Message::Confirm {
                counter: (input.u64(bad)?, Key::from_bytes(input.array(bad)?)),
                token: input.varint()?,
                is_reply: tag & 1 != 0,
            },
            tag @ 24..=25 => Message::Settle {
                lease: input.u64(bad)?,
                id: input.varint()?,
                cost: (tag == 25).then(|| input.varint()).transpose()?,
            },
            tag @ 26..=27 => Message::Settled {
                id: input.varint()?,
                was_known: tag & 1 != 0,
            },
            _ => return Err(bad),
        })
    }
}

impl FrameWriter<'_> {
    /// Writes a grants section.
    ///
    /// # Errors
    /// As [`FrameWriter::ack`].
    pub fn grants(&mut self, segment: &Segment) -> Result<(), WriteError> {
        self.section(GRANTS_KIND, |out| {
            let s = segment;
            let head = [s.generation, s.echo, s.received, s.first];
            head.into_iter().for_each(|value| out.varint(value));
            s.messages.iter().for_each(|message| message.write(out));
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decode, Header, MAX_FRAME_BYTES};

    #[test]
    fn every_message_round_trips_at_its_largest_and_truncated_ones_are_refused() {
        let key = Key::from_bytes([0xa5; 12]);
        let body = |tag: u8| {
            let (name, big, word) = ([7; 8], [[0xff; 9].as_slice(), &[1]].concat(), [0xff; 4]);
            let small = [word.as_slice(), &[0x0f]].concat();
            let fields: &[&[u8]] = match tag {
                1..=3 => &[],
                4..=6 => &[&name],
                7 | 8 | 26 | 27 => &[&big],
                9 => &[&big, &big, &big, &big],
                10 | 11 => &[&name, &key.to_bytes(), &big, &big, &small, &small, &small],
                20 => &[&name, &small],
                22 | 23 => &[&name, &key.to_bytes(), &big],
                24 => &[&name, &big],
                25 => &[&name, &big, &big],
                _ => &[&name, &key.to_bytes(), &big, &small, &small],
            };
            [[1, 2, 3, 4, tag].as_slice(), &fields.concat()].concat()
        };
        let mut kinds = std::collections::BTreeSet::new();
        for body in (1..=20).chain(22..=27).map(body) {
            let segment = Segment::decode(&body).unwrap();
            assert_eq!(segment.messages[0].bytes(), body.len() - 4);
            let mut buf = [0; MAX_FRAME_BYTES];
            let mut writer = FrameWriter::new(&mut buf, &Header::new(1, 2, 3, 4), None).unwrap();
            writer.grants(&segment).unwrap();
            let len = writer.finish();
            assert!(buf[..len].ends_with(&body));
            assert_eq!(
                decode(&buf[..len]).unwrap().grants().as_ref(),
                Some(&segment)
            );
            assert!((5..body.len()).all(|len| Segment::decode(&body[..len]).is_err()));
            assert!(kinds.insert(segment.messages[0]));
        }
        assert!([0, 21, 28]
            .iter()
            .all(|tag| Segment::decode(&body(*tag)).is_err()));
    }
}
