//! The grants section, which carries the messages of `pace: exact` and of slots. spec: wire-93
//!
//! The messages must arrive in order, so each section is a [`Segment`] of a numbered stream, and
//! acknowledges the stream in the other direction. A message is a tag byte and its fields.
//! spec: wire-94
//!
//! The section is sent only to members whose status says that they have exact rules or slots.

use gabion_rule::Key;

use crate::error::{WireError, WriteError};
use crate::section::SectionKind;
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

const BAD: WireError = WireError::BadSection;

/// The first byte of each message. Where a message has a boolean, true adds 1 to its tag.
mod tag {
    pub(super) const PING: u8 = 1;
    pub(super) const GREETED: u8 = 2;
    pub(super) const SYNCED: u8 = 3;
    pub(super) const RULE: u8 = 4;
    pub(super) const ADDED: u8 = 5;
    pub(super) const REMOVED: u8 = 6;
    pub(super) const FULL: u8 = 7;
    pub(super) const ENDED: u8 = 8;
    pub(super) const ANSWER: u8 = 9;
    pub(super) const RELEASE: u8 = 10;
    pub(super) const RELEASE_CHARGED: u8 = 11;
    /// An ask also adds twice its `until`: a held ask with `until` 2 has 12 + 4 + 1 = 17.
    pub(super) const ASK: u8 = 12;
    pub(super) const ASK_LAST: u8 = 19;
    pub(super) const GAUGE: u8 = 20;
    pub(super) const CONFIRM: u8 = 22;
    pub(super) const CONFIRM_REPLY: u8 = 23;
}

/// A part of the ordered stream of messages from one member to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Segment {
    /// Rises each time that the sender starts the stream again. The receiver then forgets what the
    /// earlier stream told it.
    pub generation: u64,
    /// The generation of the receiver's own stream, to which `received` refers; 0 if the sender
    /// does not know it.
    pub echo: u64,
    /// How many of the receiver's messages have arrived without a gap.
    pub received: u64,
    /// The position of the first message in the stream.
    pub first: u64,
    /// The messages.
    pub messages: Vec<Message>,
}

/// A message about ownership, a grant or a gauge.
///
/// A `counter` is a limiter's name with a key. The `id` of an ask is chosen by the asking member,
/// and later messages about that ask repeat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)] // the fields are specified in wire-94
pub enum Message {
    /// Only needs an acknowledgement, which shows that the receiver is alive.
    Ping,
    /// The sender treats the limiter with this name as exact.
    Rule(u64),
    /// Ends the sender's *greeting*, the start of its stream: it has sent a `Rule` for each exact
    /// limiter, and an `Added` for itself if it is an owner.
    Greeted,
    /// The sender now counts the member with this id among the owners, the members among which keys
    /// are divided.
    Added(u64),
    /// The sender no longer counts the member with this id among the owners.
    Removed(u64),
    /// The sender has named all owners that it knows, and may start to ask.
    Synced,
    /// Asks the owner for `hits` under the request's `limit`. With `held`, it instead tells a new
    /// owner of hits that the previous owner granted.
    ///
    /// `until` says when the grant ends: 0 once the request is decided, 1 once any member reports
    /// its response (a *shared* grant), 2 once the asking member sees the response, and 3 once the
    /// request has taken a slot.
    Ask {
        id: u64,
        counter: (u64, Key),
        hits: u32,
        limit: u32,
        held: bool,
        until: u8,
    },
    /// Grants an ask, or denies it if `wait_ns`, the time until it would fit, is not 0. `used` and
    /// `reset_ns` are the key's usage and the time until its reset.
    Answer {
        id: u64,
        used: u64,
        reset_ns: u64,
        wait_ns: u64,
    },
    /// The ask with this id must wait, because grants to other requests take up the rest of the
    /// limit.
    Full(u64),
    /// Ends an ask, or with id 0 the key's oldest shared grant. `charged` says whether the request
    /// used the hits.
    ///
    /// `counts` are the sender's totals for the key, in the epoch of `at_ns` and the next, so the
    /// owner learns of the hits as the grant ends. `cost` is the request's real cost, and replaces
    /// the granted hits unless it is 0.
    Release {
        id: u64,
        counter: (u64, Key),
        charged: bool,
        at_ns: u64,
        counts: [u32; 2],
        cost: u32,
    },
    /// Another member has ended this *shared* grant. In gabiond, any member may learn of a
    /// request's response, and so end its grant.
    Ended(u64),
    /// The weight of the sender's slots for a key. Here `id` is a hash of the key, not an ask's id.
    Gauge { id: u64, weight: u32 },
    /// Asks the receiver to send its gauge of a key if that has changed, and then to return this
    /// message with `is_reply`. The stream is ordered, so the reply shows that the gauge is up to
    /// date. `token` matches the reply with its request.
    Confirm {
        counter: (u64, Key),
        token: u64,
        is_reply: bool,
    },
}

impl Segment {
    /// The longest encoding without messages: a section header and four varints.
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
        // The longest message, a release, has 56 bytes.
        let mut buf = [0; 64];
        let mut out = Sink::new(&mut buf);
        self.write(&mut out);
        out.finish().unwrap_or(usize::MAX)
    }

    fn tag(&self) -> u8 {
        match *self {
            Message::Ping => tag::PING,
            Message::Greeted => tag::GREETED,
            Message::Synced => tag::SYNCED,
            Message::Rule(_) => tag::RULE,
            Message::Added(_) => tag::ADDED,
            Message::Removed(_) => tag::REMOVED,
            Message::Full(_) => tag::FULL,
            Message::Ended(_) => tag::ENDED,
            Message::Answer { .. } => tag::ANSWER,
            Message::Release { charged, .. } => tag::RELEASE + u8::from(charged),
            Message::Ask { held, until, .. } => tag::ASK + 2 * until.min(3) + u8::from(held),
            Message::Gauge { .. } => tag::GAUGE,
            Message::Confirm { is_reply, .. } => tag::CONFIRM + u8::from(is_reply),
        }
    }

    fn write(&self, out: &mut Sink<'_>) {
        out.u8(self.tag());
        match *self {
            Message::Ping | Message::Greeted | Message::Synced => {}
            Message::Rule(name) => out.u64(name),
            Message::Added(member) | Message::Removed(member) => out.u64(member),
            Message::Full(id) | Message::Ended(id) => out.varint(id),
            Message::Answer {
                id,
                used,
                reset_ns,
                wait_ns,
            } => out.varints(&[id, used, reset_ns, wait_ns]),
            Message::Release {
                id,
                counter: (name, key),
                at_ns,
                counts: [count, next],
                cost,
                ..
            } => {
                write_counter(name, key, out);
                out.varints(&[id, at_ns, count.into(), next.into(), cost.into()]);
            }
            Message::Ask {
                id,
                counter: (name, key),
                hits,
                limit,
                ..
            } => {
                write_counter(name, key, out);
                out.varints(&[id, hits.into(), limit.into()]);
            }
            Message::Gauge { id, weight } => {
                out.u64(id);
                out.varint(weight.into());
            }
            Message::Confirm {
                counter: (name, key),
                token,
                ..
            } => {
                write_counter(name, key, out);
                out.varint(token);
            }
        }
    }

    fn read(input: &mut Cursor<'_>) -> Result<Message, WireError> {
        let tag = input.u8(BAD)?;
        Ok(match tag {
            tag::PING => Message::Ping,
            tag::GREETED => Message::Greeted,
            tag::SYNCED => Message::Synced,
            tag::RULE => Message::Rule(input.u64(BAD)?),
            tag::ADDED => Message::Added(input.u64(BAD)?),
            tag::REMOVED => Message::Removed(input.u64(BAD)?),
            tag::FULL => Message::Full(input.varint()?),
            tag::ENDED => Message::Ended(input.varint()?),
            tag::ANSWER => Message::Answer {
                id: input.varint()?,
                used: input.varint()?,
                reset_ns: input.varint()?,
                wait_ns: input.varint()?,
            },
            tag::RELEASE | tag::RELEASE_CHARGED => Message::Release {
                counter: read_counter(input)?,
                id: input.varint()?,
                at_ns: input.varint()?,
                counts: [input.varint_u32(BAD)?, input.varint_u32(BAD)?],
                cost: input.varint_u32(BAD)?,
                charged: tag == tag::RELEASE_CHARGED,
            },
            tag::ASK..=tag::ASK_LAST => Message::Ask {
                counter: read_counter(input)?,
                id: input.varint()?,
                hits: input.varint_u32(BAD)?,
                limit: input.varint_u32(BAD)?,
                held: (tag - tag::ASK) % 2 == 1,
                until: (tag - tag::ASK) / 2,
            },
            tag::GAUGE => Message::Gauge {
                id: input.u64(BAD)?,
                weight: input.varint_u32(BAD)?,
            },
            tag::CONFIRM | tag::CONFIRM_REPLY => Message::Confirm {
                counter: read_counter(input)?,
                token: input.varint()?,
                is_reply: tag == tag::CONFIRM_REPLY,
            },
            _ => return Err(BAD),
        })
    }
}

fn write_counter(name: u64, key: Key, out: &mut Sink<'_>) {
    out.u64(name);
    out.key(key);
}

fn read_counter(input: &mut Cursor<'_>) -> Result<(u64, Key), WireError> {
    Ok((input.u64(BAD)?, input.key()?))
}

impl FrameWriter<'_> {
    /// Writes a grants section.
    ///
    /// # Errors
    /// As [`FrameWriter::ack`].
    pub fn grants(&mut self, segment: &Segment) -> Result<(), WriteError> {
        self.section(SectionKind::Grants as u8, |out| {
            out.varints(&[
                segment.generation,
                segment.echo,
                segment.received,
                segment.first,
            ]);
            for message in &segment.messages {
                message.write(out);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, MAX_FRAME_BYTES, decode};

    #[test]
    fn every_message_round_trips_at_its_largest_and_truncated_ones_are_refused() {
        let key = Key::from_bytes([0xa5; 12]);
        let body = |tag: u8| {
            let name = [7; 8];
            let big = [[0xff; 9].as_slice(), &[1]].concat();
            let word = [0xff; 4];
            let small = [word.as_slice(), &[0x0f]].concat();
            let fields: &[&[u8]] = match tag {
                1..=3 => &[],
                4..=6 => &[&name],
                7 | 8 => &[&big],
                9 => &[&big, &big, &big, &big],
                10 | 11 => &[&name, &key.to_bytes(), &big, &big, &small, &small, &small],
                20 => &[&name, &small],
                22 | 23 => &[&name, &key.to_bytes(), &big],
                _ => &[&name, &key.to_bytes(), &big, &small, &small],
            };
            [[1, 2, 3, 4, tag].as_slice(), &fields.concat()].concat()
        };
        let mut kinds = std::collections::BTreeSet::new();
        for body in (1..=20).chain(22..=23).map(body) {
            let segment = Segment::decode(&body).unwrap();
            assert_eq!(segment.messages[0].bytes(), body.len() - 4);
            let mut buf = [0; MAX_FRAME_BYTES];
            let mut writer = FrameWriter::new(&mut buf, &Header::new(1, 2, 3, 4), None).unwrap();
            writer.grants(&segment).unwrap();
            let len = writer.finish();
            assert!(buf[..len].ends_with(&body));
            assert_eq!(
                decode(&buf[..len]).unwrap().sections().next(),
                Some(crate::Section::Grants(segment.clone()))
            );
            assert!((5..body.len()).all(|len| Segment::decode(&body[..len]).is_err()));
            assert!(kinds.insert(segment.messages[0]));
        }
        assert!(
            [0, 21, 24, 28]
                .iter()
                .all(|tag| Segment::decode(&body(*tag)).is_err())
        );
    }
}
