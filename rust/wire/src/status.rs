//! The status section, in which a member reports its own state to each peer. spec: wire-90
//!
//! Fields of one byte are added at the end. A field that is missing reads as 0, and unknown bytes
//! are ignored, so members of any two releases can read each other's status.

use crate::error::{WireError, WriteError};
use crate::section::SectionKind;
use crate::varint::Cursor;
use crate::writer::FrameWriter;

/// A member's state. Each status replaces those in frames with lower sequence numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Identifies the secret that counter keys are hashed with; 0 when unknown. Members with
    /// different secrets hash one client to different keys, and so cannot share its count.
    pub key_fingerprint: u32,
    /// The host's wall clock minus the sender's cluster time, in milliseconds. Cluster time moves
    /// towards the hosts if most of them report an offset.
    pub host_offset_ms: i64,
    /// How long the sender's clock has run undisturbed, milliseconds. Members compare this to tell
    /// whose clock is the older.
    pub clock_age_ms: u64,
    /// How many counts the sender offers as a snapshot, by which a starting member chooses whom to
    /// ask. There is one count for each rule, time bucket, key and member.
    pub counts: u64,
    /// The number of the snapshot (a transfer of all counts) that the sender wants from the
    /// receiver; 0 for none. The requester chooses the number.
    pub snapshot_wanted: u32,
    /// The number of the last snapshot that the receiver has acknowledged in full; 0 for none.
    pub snapshot_served: u32,
    /// The sender is handing its counts over, and will stop.
    pub leaving: bool,
    /// The sender has rules with `pace: exact` or limits on requests in flight, and takes grants
    /// sections.
    pub exact: bool,
    /// What the sender does with leases. Without `exact`, it is sent as 0.
    pub lease_role: LeaseRole,
    /// Changes when a reload changes the sender's limiters, so that peers send their lists of
    /// limiters again; 0 until the first such reload. It is unrelated to the protocol's revision.
    /// spec: link-20
    pub revision: u8,
    /// The sender's software release: 0 for 0.2, 1 for 0.3, 2 for 0.4, 3 for 0.5, and 4 for later
    /// ones.
    pub release: u8,
    /// Whether the sender counts no more hits, and its peers have all that it has counted.
    /// spec: use-15
    pub has_stopped: bool,
}

/// What this release sends as [`Status::release`].
pub const RELEASE: u8 = 4;
/// The first release that takes flags and exemptions from a peer without a gossip key.
pub const RELEASE_WITH_ALLOWLIST: u8 = 4;
/// The oldest release with which this release shares limits, which is 0.5. spec: link-22
pub const OLDEST_RELEASE: u8 = 3;

/// What a member does with leases, the ids under which gabiond holds the slots of requests in
/// flight. spec: slt-9
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeaseRole {
    /// It has no leases.
    #[default]
    Without = 1,
    /// It has leases, and takes parcels.
    Lessor = 2,
}

impl Status {
    /// The longest encoding: the section header, the fingerprint, three 64-bit and three 32-bit
    /// varints, and the six optional bytes.
    pub const MAX_BYTES: usize = 3 + 4 + 3 * 10 + 3 * 5 + 6;

    /// Bytes after the known fields belong to a later release and are ignored.
    pub(crate) fn read(body: &[u8]) -> Result<Status, WireError> {
        let mut body = Cursor::new(body);
        let key_fingerprint = body.u32(WireError::BadSection)?;
        let host_offset_ms = unzigzag(body.varint()?);
        let clock_age_ms = body.varint()?;
        let counts = body.varint()?;
        let snapshot_wanted = body.varint_u32(WireError::BadSection)?;
        let snapshot_served = body.varint_u32(WireError::BadSection)?;
        let _reserved = body.varint()?;
        Ok(Status {
            key_fingerprint,
            host_offset_ms,
            clock_age_ms,
            counts,
            snapshot_wanted,
            snapshot_served,
            leaving: body.u8(WireError::BadSection) == Ok(1),
            exact: body.u8(WireError::BadSection) == Ok(1),
            lease_role: match body.u8(WireError::BadSection) {
                Ok(2) => LeaseRole::Lessor,
                _ => LeaseRole::Without,
            },
            revision: body.u8(WireError::BadSection).unwrap_or(0),
            release: body.u8(WireError::BadSection).unwrap_or(0),
            has_stopped: body.u8(WireError::BadSection) == Ok(1),
        })
    }
}

/// Maps small numbers of either sign to short varints: 0, -1, 1, -2 become 0, 1, 2, 3.
fn zigzag(n: i64) -> u64 {
    ((n << 1) ^ (n >> 63)) as u64
}

/// The inverse of [`zigzag`].
fn unzigzag(n: u64) -> i64 {
    (n >> 1) as i64 ^ -((n & 1) as i64)
}

impl FrameWriter<'_> {
    /// Writes the sender's status.
    ///
    /// # Errors
    /// As [`FrameWriter::ack`].
    pub fn status(&mut self, status: &Status) -> Result<(), WriteError> {
        self.section(SectionKind::Status as u8, |out| {
            out.u32(status.key_fingerprint);
            out.varint(zigzag(status.host_offset_ms));
            out.varint(status.clock_age_ms);
            out.varint(status.counts);
            out.varint(u64::from(status.snapshot_wanted));
            out.varint(u64::from(status.snapshot_served));
            // Release 0.5 counts token buckets twice while this reserved field is not 0.
            out.varint(0);
            let role = if status.exact {
                status.lease_role as u8
            } else {
                0
            };
            let optional = [
                status.leaving.into(),
                status.exact.into(),
                role,
                status.revision,
                status.release,
                status.has_stopped.into(),
            ];
            // Zeros at the end are left out.
            let last = optional.iter().rposition(|byte| *byte != 0);
            out.bytes(&optional[..last.map_or(0, |last| last + 1)]);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, MAX_FRAME_BYTES, Section, decode};

    #[test]
    fn a_status_round_trips_within_its_size() {
        for host_offset_ms in [0, 1, -1, i64::MIN, i64::MAX] {
            let status = Status {
                key_fingerprint: 7,
                host_offset_ms,
                clock_age_ms: u64::MAX,
                counts: u64::MAX - 1,
                snapshot_wanted: u32::MAX,
                snapshot_served: u32::MAX - 1,
                leaving: host_offset_ms < 0,
                exact: host_offset_ms % 2 != 0,
                lease_role: match host_offset_ms {
                    i64::MAX => LeaseRole::Lessor,
                    _ => LeaseRole::Without,
                },
                revision: u8::from(host_offset_ms.unsigned_abs() > 1),
                release: u8::from(host_offset_ms > 0),
                has_stopped: host_offset_ms == i64::MIN,
            };
            let mut buf = [0; MAX_FRAME_BYTES];
            let mut writer = FrameWriter::new(&mut buf, &Header::new(1, 2, 3, 4), None).unwrap();
            writer.leave().unwrap();
            let before = writer.remaining();
            writer.status(&status).unwrap();
            assert!(before - writer.remaining() <= Status::MAX_BYTES);
            let len = writer.finish();
            let frame = decode(&buf[..len]).unwrap();
            let applied = Vec::from_iter(frame.sections_to_apply());
            assert_eq!(applied, [Section::Status(status), Section::Leave]);
        }
    }

    #[test]
    fn a_truncated_status_is_an_error_and_a_longer_one_is_read() {
        let body = [7, 0, 0, 0, 3, 4, 5, 6, 7, 8, 99];
        assert!((0..10).all(|len| Status::read(&body[..len]).is_err()));
        assert_eq!(Status::read(&body).unwrap().host_offset_ms, -2);
    }
}
