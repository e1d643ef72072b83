//! Packs a queued request's tenant and priority into the id of its ask. spec: que-13
//!
//! The ask message has no field for a tenant, and a new message would be unknown to earlier
//! releases. But those releases number their own asks from 1, and treat the ids of other members as
//! opaque. So the high bits of the id are free to carry the tenant, and any owner can answer the
//! ask.
//!
//! | Bits | Meaning |
//! |---|---|
//! | 63 | Only in an answer: it is an estimate, and the ask goes on waiting |
//! | 62 | The ask is from a queue |
//! | 61 | It goes before the other asks of its tenant at its member |
//! | 35 to 60 | Its tenant, a hash of the request's value of `fair_by` |
//! | 0 to 34 | A serial number |

use gabion_rule::queue::Tenant;

const ESTIMATE: u64 = 1 << 63;
const QUEUED: u64 = 1 << 62;
const FIRST: u64 = 1 << 61;
const SERIAL_BITS: u32 = 61 - Tenant::BITS;

/// What an ask's id tells the owner about the waiter behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Tag {
    pub(super) tenant: Tenant,
    /// Whether the waiter must go first. It is older than the other waiters of its tenant for which
    /// the same member has already sent asks.
    pub(super) is_first: bool,
}

impl Tag {
    /// The id of an ask with this tag. Tenant 3 and serial number 5 give `0x4000_0018_0000_0005`.
    pub(super) fn id(self, serial: u64) -> u64 {
        let first = if self.is_first { FIRST } else { 0 };
        QUEUED | first | self.tenant.to_bits() << SERIAL_BITS | (serial % (1 << SERIAL_BITS))
    }

    /// `None` if the ask is not from a queue.
    pub(super) fn of(id: u64) -> Option<Tag> {
        if id & QUEUED == 0 {
            return None;
        }
        Some(Tag {
            tenant: Tenant::from_bits(id >> SERIAL_BITS),
            is_first: id & FIRST != 0,
        })
    }
}

/// The id of an answer that only estimates the wait of an ask.
pub(super) fn of_estimate(id: u64) -> u64 {
    id | ESTIMATE
}

/// The reverse of [`of_estimate`]; `None` for any other answer.
pub(super) fn estimated(id: u64) -> Option<u64> {
    (id & ESTIMATE != 0).then_some(id & !ESTIMATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_survives_its_id_whatever_the_serial_number() {
        for bits in [0, 3, u64::MAX] {
            for (is_first, serial) in [(false, 5), (true, 5), (false, u64::MAX)] {
                let tenant = Tenant::from_bits(bits);
                let tag = Tag { tenant, is_first };
                let id = tag.id(serial);
                assert_eq!(Tag::of(id), Some(tag));
                assert_eq!(
                    (estimated(id), estimated(of_estimate(id))),
                    (None, Some(id))
                );
            }
        }
        let third = Tag {
            tenant: Tenant::from_bits(3),
            is_first: false,
        };
        assert_eq!(third.id(5), 0x4000_0018_0000_0005);
        assert_eq!(Tag::of(1 << 50), None);
    }
}
