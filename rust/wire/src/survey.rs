//! The messages of a *survey*, in which a member asks its peers for their busiest keys, because
//! each member samples only its own requests. They travel as parcels. spec: wire-99

use gabion_rule::Key;

use crate::error::WireError;
use crate::limits::KEY_BYTES;
use crate::varint::{Cursor, Sink, varint_len};

const BAD: WireError = WireError::BadSection;
/// The bytes of keys in one part, which leaves room for the rest of a frame.
const PART_BYTES: usize = 880;

pub(crate) const QUESTION_TAG: u8 = 10;
pub(crate) const KEYS_TAG: u8 = 11;
pub(crate) const UNTRACKED_TAG: u8 = 12;
pub(crate) const INQUIRY_TAG: u8 = 14;
pub(crate) const REPLY_TAG: u8 = 15;

/// Which keys a survey is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// The 64-bit name of one rule's counters; `None` for all rules, which is sent as 0.
    pub counters: Option<u64>,
    /// The most keys of one rule.
    pub per_rule: u8,
    /// The most keys of all rules together.
    pub most: u8,
}

/// A key that has had many requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BusyKey {
    /// The 64-bit name of its rule's counters.
    pub counters: u64,
    /// The rule's reset generation.
    pub generation: u32,
    /// The key.
    pub key: Key,
    /// Its recent hits, estimated from samples.
    pub hits: u64,
    /// How many of `hits` may belong to other keys, at most. The sampler tracks few keys, and a new
    /// key takes over the count of the key that it replaces.
    pub hits_error: u64,
    /// The limit that applied to its last sample.
    pub limit: u32,
    /// Its encrypted text; empty if that is withheld.
    pub sealed: Vec<u8>,
}

/// A message of a survey. An answer can exceed a frame, so it is split into numbered parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Surveying {
    /// Asks for the receiver's keys.
    Question(Question),
    /// One part of the answer.
    Keys {
        /// Its position, from 0.
        part: u8,
        /// The number of parts, from 1 to [`Surveying::PARTS_MAX`].
        parts: u8,
        /// Busiest first.
        keys: Vec<BusyKey>,
    },
    /// The answer of a member that does not sample keys.
    Untracked,
    /// Asks a question whose body only the programs that embed gossip, such as gabiond and the
    /// nginx module, can read.
    Inquiry {
        /// About how many bytes the reply may have.
        room: u16,
        /// At most [`Surveying::BODY_BYTES_MAX`].
        body: Vec<u8>,
    },
    /// One part of the reply to an inquiry.
    Reply {
        /// Its position, from 0.
        part: u8,
        /// The number of parts, from 1 to [`Surveying::PARTS_MAX`].
        parts: u8,
        /// At most [`Surveying::BODY_BYTES_MAX`].
        body: Vec<u8>,
    },
}

fn write_body(body: &[u8], out: &mut Sink<'_>) {
    out.varint(body.len() as u64);
    out.bytes(body);
}

fn read_body(input: &mut Cursor<'_>) -> Result<Vec<u8>, WireError> {
    let length = input.varint()?;
    if length > PART_BYTES as u64 {
        return Err(BAD);
    }
    (0..length).map(|_| input.u8(BAD)).collect()
}

/// Reads a part's position and the number of parts.
fn read_numbering(input: &mut Cursor<'_>) -> Result<[u8; 2], WireError> {
    let [part, parts] = input.array(BAD)?;
    if part >= parts || parts > Surveying::PARTS_MAX {
        return Err(BAD);
    }
    Ok([part, parts])
}

impl BusyKey {
    fn varints(&self) -> [u64; 4] {
        [
            self.generation.into(),
            self.hits,
            self.hits_error,
            self.limit.into(),
        ]
    }

    fn encoded_len(&self) -> usize {
        let varints: usize = self.varints().into_iter().map(varint_len).sum();
        8 + KEY_BYTES + varints + 1 + self.sealed.len()
    }

    fn write(&self, out: &mut Sink<'_>) {
        out.u64(self.counters);
        out.key(self.key);
        out.varints(&self.varints());
        out.varint(self.sealed.len() as u64);
        out.bytes(&self.sealed);
    }

    fn read(input: &mut Cursor<'_>) -> Result<BusyKey, WireError> {
        Ok(BusyKey {
            counters: input.u64(BAD)?,
            key: input.key()?,
            generation: input.varint_u32(BAD)?,
            hits: input.varint()?,
            hits_error: input.varint()?,
            limit: input.varint_u32(BAD)?,
            sealed: input.sealed()?,
        })
    }
}

impl Surveying {
    /// Enough for 255 of the longest keys.
    pub const PARTS_MAX: u8 = 64;

    /// The most bytes of an inquiry, and of one part of a reply.
    pub const BODY_BYTES_MAX: usize = PART_BYTES;

    /// Splits a reply into parts that each fit a frame. One that is too long becomes empty.
    pub fn reply_parts(reply: &[u8]) -> Vec<Surveying> {
        let mut bodies = Vec::from_iter(reply.chunks(PART_BYTES).map(<[u8]>::to_vec));
        if bodies.is_empty() || bodies.len() > Self::PARTS_MAX.into() {
            bodies = vec![Vec::new()];
        }
        let parts = u8::try_from(bodies.len()).unwrap_or(1);
        let numbered = (0..parts).zip(bodies);
        Vec::from_iter(numbered.map(|(part, body)| Surveying::Reply { part, parts, body }))
    }

    /// Splits an answer into parts that each fit a frame. An answer without keys still has one
    /// part, and parts beyond `PARTS_MAX` are dropped.
    pub fn parts(keys: Vec<BusyKey>) -> Vec<Surveying> {
        let mut all = vec![Vec::new()];
        let mut room = PART_BYTES;
        for key in keys {
            if key.encoded_len() > room {
                all.push(Vec::new());
                room = PART_BYTES;
            }
            room = room.saturating_sub(key.encoded_len());
            let last = all.len() - 1;
            all[last].push(key);
        }
        let parts = u8::try_from(all.len()).map_or(Self::PARTS_MAX, |n| n.min(Self::PARTS_MAX));
        let numbered = (0..parts).zip(all);
        Vec::from_iter(numbered.map(|(part, keys)| Surveying::Keys { part, parts, keys }))
    }

    pub(crate) fn write(&self, token: u64, out: &mut Sink<'_>) {
        out.u8(match self {
            Surveying::Question(_) => QUESTION_TAG,
            Surveying::Keys { .. } => KEYS_TAG,
            Surveying::Untracked => UNTRACKED_TAG,
            Surveying::Inquiry { .. } => INQUIRY_TAG,
            Surveying::Reply { .. } => REPLY_TAG,
        });
        out.u64(token);
        match self {
            Surveying::Question(question) => {
                out.u64(question.counters.unwrap_or(0));
                out.bytes(&[question.per_rule, question.most]);
            }
            Surveying::Keys { part, parts, keys } => {
                out.bytes(&[*part, *parts]);
                out.varint(keys.len() as u64);
                for key in keys {
                    key.write(out);
                }
            }
            Surveying::Untracked => {}
            Surveying::Inquiry { room, body } => {
                out.bytes(&room.to_le_bytes());
                write_body(body, out);
            }
            Surveying::Reply { part, parts, body } => {
                out.bytes(&[*part, *parts]);
                write_body(body, out);
            }
        }
    }

    /// Reads what follows the tag and the token, which the caller has read.
    pub(crate) fn read(tag: u8, input: &mut Cursor<'_>) -> Result<Surveying, WireError> {
        match tag {
            QUESTION_TAG => Ok(Surveying::Question(Question {
                counters: match input.u64(BAD)? {
                    0 => None,
                    counters => Some(counters),
                },
                per_rule: input.u8(BAD)?,
                most: input.u8(BAD)?,
            })),
            KEYS_TAG => {
                let [part, parts] = read_numbering(input)?;
                let count = input.varint()?;
                let mut keys = Vec::new();
                for _ in 0..count {
                    keys.push(BusyKey::read(input)?);
                }
                Ok(Surveying::Keys { part, parts, keys })
            }
            INQUIRY_TAG => Ok(Surveying::Inquiry {
                room: u16::from_le_bytes(input.array(BAD)?),
                body: read_body(input)?,
            }),
            REPLY_TAG => {
                let [part, parts] = read_numbering(input)?;
                let body = read_body(input)?;
                Ok(Surveying::Reply { part, parts, body })
            }
            // The caller passes only the tags of surveys, so this is `UNTRACKED_TAG`.
            _ => Ok(Surveying::Untracked),
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::denied::SEALED_BYTES_MAX;

    use super::*;
    use crate::limits::{MAX_FRAME_BYTES, TRAILER_BYTES};
    use crate::parcels::Parcel;

    #[test]
    fn the_longest_answer_arrives_whole_in_parts_that_fit_a_frame() {
        let keys = Vec::from_iter((0..255).map(|n| BusyKey {
            counters: u64::MAX,
            generation: u32::MAX,
            key: Key::new(n, 2),
            hits: u64::MAX - n,
            hits_error: u64::MAX,
            limit: u32::MAX,
            sealed: vec![7; SEALED_BYTES_MAX],
        }));
        let mut arrived = Vec::new();
        for part in Surveying::parts(keys.clone()) {
            let body = Parcel::Survey(9, part).encode();
            assert!(body.len() + 200 + TRAILER_BYTES < MAX_FRAME_BYTES);
            assert!((1..body.len()).all(|end| Parcel::decode_all(&body[..end]).is_err()));
            match Parcel::decode_all(&body).unwrap().pop() {
                Some(Parcel::Survey(9, Surveying::Keys { keys, .. })) => arrived.extend(keys),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(arrived, keys);
    }

    #[test]
    fn messages_have_the_specified_bytes() {
        let question = Surveying::Question(Question {
            counters: Some(0x0101_0101_0101_0101),
            per_rule: 20,
            most: 255,
        });
        let inquiry = Surveying::Inquiry {
            room: 258,
            body: vec![7],
        };
        let none = Surveying::parts(Vec::new()).remove(0);
        for (message, tag, rest) in [
            (question, 10, &[1, 1, 1, 1, 1, 1, 1, 1, 20, 255][..]),
            (none, 11, &[0, 1, 0]),
            (Surveying::Untracked, 12, &[]),
            (inquiry, 14, &[2, 1, 1, 7]),
            (
                Surveying::reply_parts(&[8, 9]).remove(0),
                15,
                &[0, 1, 2, 8, 9],
            ),
        ] {
            let parcel = Parcel::Survey(u64::MAX, message);
            let bytes = [&[tag][..], &[255; 8], rest].concat();
            assert_eq!(parcel.encode(), bytes);
            assert_eq!(Parcel::decode_all(&bytes), Ok(vec![parcel]));
        }
        for numbering in [[1, 1, 0], [0, 65, 0]] {
            assert!(Parcel::decode_all(&[&[11; 9][..], &numbering].concat()).is_err());
        }
    }
}
