//! The parcels section, which carries self-contained messages: those about leases, surveys of the
//! busiest keys, and frames that go through a relay. spec: wire-96
//!
//! The gossip layer neither orders parcels nor sends them again. A sender that needs an answer
//! repeats its parcel, so a parcel depends on no connection state and survives a restart of either
//! side's gossip.
//!
//! Every parcel starts with a tag byte and 8 bytes of id. The id is the lease, or else a survey's
//! token, an envelope's node id or the id of a cost.

use gabion_rule::Key;
use gabion_rule::in_flight::{Part, Report, Transfer};
use gabion_rule::own_limits::Plan;
use gabion_rule::price::Amount;

use crate::envelope::{ENVELOPE_TAG, Envelope};
use crate::error::{WireError, WriteError};
use crate::limits::MAX_FRAME_BYTES;
use crate::section::SectionKind;
use crate::survey::{INQUIRY_TAG, QUESTION_TAG, REPLY_TAG, Surveying, UNTRACKED_TAG};
use crate::varint::{Cursor, Sink};
use crate::writer::FrameWriter;

const RELEASE_TAG: u8 = 1;
const ENTRUST_TAG: u8 = 2;
const OFFER_TAG: u8 = 3;
/// An answer's tag is the first of these plus its discriminant, so [`Answer::Leaving`] has 6.
const FIRST_ANSWER_TAG: u8 = 4;
const LAST_ANSWER_TAG: u8 = 9;
/// An entry that follows a release, and has its cost under one rule. Tags 10 to 15 are those of
/// surveys and envelopes.
const COST_TAG: u8 = 16;
const BAD: WireError = WireError::BadSection;
/// The name of a pseudo-entry in an offer. Its `hits` field holds the *plan* (the tier's rate) of
/// the entry before it.
const PLAN_NAME: u64 = 0;

/// A caller's request to end a *lease*, which names what one request in flight holds in gabiond.
/// The caller may send it to any member, which passes it to the member that has the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// The member that gave the lease out.
    pub issuer: u64,
    /// The lease.
    pub lease: u64,
    /// A number that is the same in each repetition of a parcel, which tells a repetition from a
    /// second release of the same lease.
    pub token: u64,
    /// How the request ended.
    pub report: Report,
}

/// The reply to a parcel. The first three answer a release, `Entrusted` answers an entrusted
/// release, and the last two answer an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The release has ended the lease.
    Ended = 0,
    /// The sender does not have the lease.
    Unknown = 1,
    /// The sender is handing its leases over, so the release must be repeated.
    Leaving = 2,
    /// The sender will deliver the release.
    Entrusted = 3,
    /// The sender holds the offered lease from now on.
    Accepted = 4,
    /// The sender will never hold the offered lease.
    Refused = 5,
}

impl Answer {
    fn from_tag(tag: u8) -> Result<Answer, WireError> {
        match tag.wrapping_sub(FIRST_ANSWER_TAG) {
            0 => Ok(Answer::Ended),
            1 => Ok(Answer::Unknown),
            2 => Ok(Answer::Leaving),
            3 => Ok(Answer::Entrusted),
            4 => Ok(Answer::Accepted),
            5 => Ok(Answer::Refused),
            _ => Err(BAD),
        }
    }
}

/// A message about one lease or one survey, or a frame for another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parcel {
    /// Ends the lease, if the receiver has it.
    Release(Release),
    /// Asks the receiver to deliver a release, because the sender stops.
    Entrust(Release),
    /// Asks the receiver to hold a lease, because the sender stops.
    Offer(Transfer),
    /// Replies to any of these, for this lease.
    Answer(u64, Answer),
    /// A message of the survey with this token.
    Survey(u64, Surveying),
    /// A frame that goes around a failed link.
    Envelope(Envelope),
}

/// Writes a byte of 0 for `None`, or a byte of 1 and a varint.
fn write_option(value: Option<u64>, out: &mut Sink<'_>) {
    out.u8(value.is_some().into());
    if let Some(value) = value {
        out.varint(value);
    }
}

fn read_option<T: TryFrom<u64>>(input: &mut Cursor<'_>) -> Result<Option<T>, WireError> {
    match input.u8(BAD)? {
        0 => Ok(None),
        1 => input.varint()?.try_into().map(Some).map_err(|_| BAD),
        _ => Err(BAD),
    }
}

impl Release {
    fn write(&self, out: &mut Sink<'_>) {
        out.u64(self.lease);
        out.u64(self.issuer);
        out.u64(self.token);
        write_option(self.report.cost, out);
        write_option(self.report.status.map(u64::from), out);
        // Whether the request ended before any upstream received it.
        out.u8(self.report.is_unserved.into());
        for (name, amount) in &self.report.costs {
            let (Amount::Exactly(hits) | Amount::AtLeast(hits)) = *amount;
            out.u8(COST_TAG);
            out.u64(*name);
            out.varint(hits);
            out.u8(matches!(amount, Amount::AtLeast(_)).into());
        }
    }

    /// Reads the rest of a `COST_TAG` entry: the hits, and whether they are only a lower bound. A
    /// release may have at most `PARTS_MAX` of them.
    fn read_cost(&mut self, name: u64, input: &mut Cursor<'_>) -> Result<(), WireError> {
        let hits = input.varint()?;
        let amount = match input.u8(BAD)? {
            _ if self.report.costs.len() == Transfer::PARTS_MAX => return Err(BAD),
            0 => Amount::Exactly(hits),
            1 => Amount::AtLeast(hits),
            _ => return Err(BAD),
        };
        self.report.costs.push((name, amount));
        Ok(())
    }

    fn read(lease: u64, input: &mut Cursor<'_>) -> Result<Release, WireError> {
        Ok(Release {
            lease,
            issuer: input.u64(BAD)?,
            token: input.u64(BAD)?,
            report: Report {
                cost: read_option(input)?,
                status: read_option(input)?,
                is_unserved: input.u8(BAD)? == 1,
                costs: Vec::new(),
            },
        })
    }
}

/// The entries of an offer. A *part* is what a lease holds under one rule, and its *plan* is the
/// rate of its tier. A part that has a plan is followed by an entry for it. Readers accept at most
/// `PARTS_MAX` entries, so plans that would exceed that are left out.
fn entries_of(parts: &[Part]) -> Vec<Part> {
    let mut space = Transfer::PARTS_MAX.saturating_sub(parts.len());
    let mut entries = Vec::new();
    for part in parts {
        entries.push(*part);
        let Some(plan) = part.plan else {
            continue;
        };
        if space > 0 {
            space -= 1;
            entries.push(Part {
                name: PLAN_NAME,
                key: part.key,
                hits: plan.to_bits().into(),
                limit: None,
                plan: None,
            });
        }
    }
    entries
}

/// The entries of a lease that has paid its estimates. Release 0.5 would charge a late cost in full
/// on top of those, so all entries are named like plans, which it ignores without a part before
/// them. Each part takes two entries, and the second has its name and its plan. Parts that do not
/// fit keep their estimates.
fn paid_entries_of(parts: &[Part]) -> Vec<Part> {
    let mut entries = Vec::new();
    for part in parts.iter().take(Transfer::PARTS_MAX / 2) {
        let first = Part {
            name: PLAN_NAME,
            ..*part
        };
        let second = Part {
            hits: part.name,
            limit: part.plan.map(Plan::to_bits),
            ..first
        };
        entries.extend([first, second]);
    }
    entries
}

/// The inverse of [`paid_entries_of`].
fn paid_parts_of(entries: &[Part]) -> Vec<Part> {
    let (pairs, _) = entries.as_chunks();
    let parts = pairs.iter().map(|[first, second]| Part {
        name: second.hits,
        plan: second.limit.and_then(Plan::from_bits),
        ..*first
    });
    parts.collect()
}

/// The inverse of [`entries_of`]. A plan that follows no part with its key is ignored.
fn parts_of(entries: &[Part]) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for entry in entries {
        if entry.name != PLAN_NAME {
            parts.push(*entry);
        } else if let Some(part) = parts.last_mut().filter(|part| part.key == entry.key) {
            part.plan = u32::try_from(entry.hits).ok().and_then(Plan::from_bits);
        }
    }
    parts
}

/// Writes an offer: the lease, when it expires, and its entries.
fn write_transfer(transfer: &Transfer, out: &mut Sink<'_>) {
    let entries = if transfer.is_paid {
        paid_entries_of(&transfer.parts)
    } else {
        entries_of(&transfer.parts)
    };
    out.u64(transfer.lease);
    out.varint(transfer.expiry_ns);
    out.varint(entries.len() as u64);
    for part in &entries {
        out.u64(part.name);
        out.bytes(&part.key.to_bytes());
        out.varint(part.hits);
        write_option(part.limit.map(u64::from), out);
    }
}

fn read_transfer(lease: u64, input: &mut Cursor<'_>) -> Result<Transfer, WireError> {
    let expiry_ns = input.varint()?;
    let count = input.varint()?;
    if count > Transfer::PARTS_MAX as u64 {
        return Err(BAD);
    }
    let mut entries = Vec::new();
    for _ in 0..count {
        entries.push(Part {
            name: input.u64(BAD)?,
            key: Key::from_bytes(input.array(BAD)?),
            hits: input.varint()?,
            limit: read_option(input)?,
            plan: None,
        });
    }
    let is_paid = entries.len() > 1 && entries.iter().all(|entry| entry.name == PLAN_NAME);
    let parts = if is_paid {
        paid_parts_of(&entries)
    } else {
        parts_of(&entries)
    };
    Ok(Transfer {
        lease,
        expiry_ns,
        is_paid,
        parts,
    })
}

impl Parcel {
    /// The length of a section's header, at most.
    pub const HEAD_BYTES: usize = 3;

    /// The encoding, which is empty if it would exceed a frame. Several of them in a row are a
    /// section's body.
    pub fn encode(&self) -> Vec<u8> {
        let mut buffer = [0; MAX_FRAME_BYTES];
        let mut out = Sink::new(&mut buffer);
        match self {
            Parcel::Release(release) => {
                out.u8(RELEASE_TAG);
                release.write(&mut out);
            }
            Parcel::Entrust(release) => {
                out.u8(ENTRUST_TAG);
                release.write(&mut out);
            }
            Parcel::Offer(transfer) => {
                out.u8(OFFER_TAG);
                write_transfer(transfer, &mut out);
            }
            Parcel::Answer(lease, answer) => {
                out.u8(FIRST_ANSWER_TAG + *answer as u8);
                out.u64(*lease);
            }
            Parcel::Survey(token, message) => message.write(*token, &mut out),
            Parcel::Envelope(envelope) => envelope.write(&mut out),
        }
        let length = out.finish().unwrap_or(0);
        buffer[..length].to_vec()
    }

    /// Decodes a section's body.
    ///
    /// # Errors
    /// It is truncated, or has an unknown tag or a value out of range.
    pub fn decode_all(body: &[u8]) -> Result<Vec<Parcel>, WireError> {
        let mut input = Cursor::new(body);
        let mut all = Vec::new();
        while !input.is_empty() {
            let tag = input.u8(BAD)?;
            let id = input.u64(BAD)?;
            // A cost is no parcel of its own, but belongs to the release before it.
            if tag == COST_TAG
                && let Some(Parcel::Release(last) | Parcel::Entrust(last)) = all.last_mut()
            {
                last.read_cost(id, &mut input)?;
                continue;
            }
            all.push(match tag {
                RELEASE_TAG => Parcel::Release(Release::read(id, &mut input)?),
                ENTRUST_TAG => Parcel::Entrust(Release::read(id, &mut input)?),
                OFFER_TAG => Parcel::Offer(read_transfer(id, &mut input)?),
                FIRST_ANSWER_TAG..=LAST_ANSWER_TAG => Parcel::Answer(id, Answer::from_tag(tag)?),
                QUESTION_TAG..=UNTRACKED_TAG | INQUIRY_TAG | REPLY_TAG => {
                    Parcel::Survey(id, Surveying::read(tag, &mut input)?)
                }
                ENVELOPE_TAG => Parcel::Envelope(Envelope::read(id, &mut input)?),
                _ => return Err(BAD),
            });
        }
        Ok(all)
    }
}

/// Writes a section of [encoded](Parcel::encode) parcels.
///
/// # Errors
/// As [`FrameWriter::ack`].
pub fn write_parcels(writer: &mut FrameWriter<'_>, body: &[u8]) -> Result<(), WriteError> {
    writer.section_of_bytes(SectionKind::Parcels as u8, body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TRAILER_BYTES;
    use crate::{Header, Section, decode};

    #[test]
    fn parcels_round_trip_at_their_largest_and_truncated_ones_are_refused() {
        let release = Release {
            issuer: 1,
            lease: u64::MAX,
            token: 3,
            report: Report {
                costs: Vec::new(),
                cost: Some(u64::MAX),
                status: Some(u16::MAX),
                is_unserved: true,
            },
        };
        let part = Part {
            name: 7,
            key: Key::new(1, 2),
            hits: u64::MAX,
            limit: Some(u32::MAX),
            plan: None,
        };
        let planned = Part {
            plan: Plan::from_bits(u32::MAX),
            ..part
        };
        let all = [
            Parcel::Release(release.clone()),
            Parcel::Entrust(Release {
                report: Report::default(),
                ..release
            }),
            Parcel::Offer(Transfer {
                lease: 5,
                expiry_ns: u64::MAX,
                is_paid: false,
                parts: vec![part; Transfer::PARTS_MAX],
            }),
            Parcel::Offer(Transfer {
                lease: 6,
                expiry_ns: 1,
                is_paid: false,
                parts: [planned, part, planned].repeat(4),
            }),
            Parcel::Offer(Transfer {
                lease: 7,
                expiry_ns: u64::MAX,
                is_paid: true,
                parts: [planned, part].repeat(Transfer::PARTS_MAX / 4),
            }),
            Parcel::Answer(9, Answer::Ended),
            Parcel::Answer(9, Answer::Refused),
        ];
        for parcel in all {
            let body = parcel.encode();
            // A header, an ack, a status and a signature leave space for it.
            assert!(body.len() + 200 + TRAILER_BYTES < MAX_FRAME_BYTES);
            let mut buf = [0; MAX_FRAME_BYTES];
            let mut writer = FrameWriter::new(&mut buf, &Header::new(1, 2, 3, 4), None).unwrap();
            write_parcels(&mut writer, &body).unwrap();
            let end = writer.finish();
            let frame = decode(&buf[..end]).unwrap();
            assert_eq!(
                frame.sections().last(),
                Some(Section::Parcels(vec![parcel]))
            );
            assert!((1..body.len()).all(|end| Parcel::decode_all(&body[..end]).is_err()));
        }
        assert!(Parcel::decode_all(&[255; 9]).is_err());
    }

    #[test]
    fn a_reader_that_knows_no_paid_leases_finds_nothing_to_charge_in_one() {
        let part = Part {
            name: 7,
            key: Key::new(1, 2),
            hits: 3,
            limit: Some(4),
            plan: Plan::from_bits(5),
        };
        assert_eq!(parts_of(&paid_entries_of(&[part, part])), []);
    }

    #[test]
    fn plans_give_way_to_rules_in_a_full_offer() {
        let planned = Part {
            name: 7,
            key: Key::new(1, 2),
            hits: 3,
            limit: Some(4),
            plan: Plan::from_bits(5),
        };
        let offer = |parts| {
            Parcel::Offer(Transfer {
                lease: 1,
                expiry_ns: 2,
                is_paid: false,
                parts,
            })
        };
        let sent = offer(vec![planned; Transfer::PARTS_MAX - 1]);
        let mut received = vec![
            Part {
                plan: None,
                ..planned
            };
            Transfer::PARTS_MAX - 1
        ];
        received[0] = planned;
        assert_eq!(
            Parcel::decode_all(&sent.encode()),
            Ok(vec![offer(received)])
        );
    }
}
