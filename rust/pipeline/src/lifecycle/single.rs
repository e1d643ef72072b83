//! A compact form of the [`Lifecycle`] of a request with one slot or reservation. gabiond can keep
//! a million life cycles, and most hold just one thing.

use gabion_rule::in_flight::Part;
use gabion_rule::own_limits::Plan;
use gabion_rule::{Holds, Key, RuleIdx};
use gabion_table::in_flight::Slot;

use super::{End, Lifecycle, Pending};

/// A [`Lifecycle`] that only waits for the report on one check. It takes a third of the memory. The
/// fields are those of its `Pending` and [`Part`], flattened to avoid padding.
#[derive(Clone, Copy, Debug)]
pub struct Single {
    name: u64,
    key: [u8; 12],
    hits: u64,
    /// An `Option` would make the whole 8 bytes larger.
    limit: u32,
    has_limit: bool,
    plan: Option<Plan>,
    rule: RuleIdx,
    holds: Holds,
    slot: Slot,
}

impl Single {
    /// `None` if the life cycle has anything else that its remaining steps need. The patterns name
    /// every field of `Lifecycle` and `Pending`, so a new field fails to compile until it is
    /// handled.
    pub fn of(life: &Lifecycle) -> Option<Self> {
        let Lifecycle {
            claims,
            slots,
            pending,
            has_responded: false,
            // Only the steps up to the decision read these.
            end: _,
            wait: _,
            queued: _,
        } = life
        else {
            return None;
        };
        let (&[slot], &[only]) = (&slots[..], &pending[..]) else {
            return None;
        };
        // Neither a status that has waived the cost nor a calendar has a place in this form.
        let Pending {
            part,
            rule,
            holds,
            is_waived: false,
            anchor: None,
        } = only
        else {
            return None;
        };
        // A claim has no place in this form.
        claims.is_empty().then_some(Single {
            name: part.name,
            key: part.key.to_bytes(),
            hits: part.hits,
            limit: part.limit.unwrap_or(0),
            has_limit: part.limit.is_some(),
            plan: part.plan,
            rule,
            holds,
            slot,
        })
    }
}

impl From<Single> for Lifecycle {
    fn from(single: Single) -> Self {
        let pending = Pending {
            part: Part {
                name: single.name,
                key: Key::from_bytes(single.key),
                hits: single.hits,
                limit: single.has_limit.then_some(single.limit),
                plan: single.plan,
            },
            rule: single.rule,
            holds: single.holds,
            is_waived: false,
            anchor: None,
        };
        Lifecycle {
            end: End::Reported,
            slots: [single.slot].into(),
            pending: [pending].into(),
            ..Lifecycle::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_admit::exact::{Claim, Hold};

    use super::*;

    fn reservation(limit: Option<u32>) -> Lifecycle {
        let pending = Pending {
            part: Part {
                name: u64::MAX - 1,
                key: Key::new(u64::MAX - 2, u64::MAX - 3),
                hits: u64::MAX - 4,
                limit,
                plan: Plan::from_bits(8),
            },
            rule: RuleIdx::MAX,
            holds: Holds::Reservation,
            is_waived: false,
            anchor: None,
        };
        let slot = Slot {
            id: u64::MAX - 5,
            weight: u32::MAX - 6,
            record: u32::MAX - 7,
        };
        Lifecycle {
            end: End::Reported,
            slots: [slot].into(),
            pending: [pending].into(),
            ..Lifecycle::default()
        }
    }

    #[test]
    fn a_request_with_one_check_comes_back_whole() {
        for limit in [None, Some(0), Some(u32::MAX)] {
            let life = reservation(limit);
            let back = Lifecycle::from(Single::of(&life).unwrap());
            assert_eq!(format!("{back:?}"), format!("{life:?}"));
        }
    }

    #[test]
    fn a_request_with_anything_more_has_no_compact_form() {
        let additions: [fn(&mut Lifecycle); 5] = [
            |life| life.slots.push(life.slots[0]),
            |life| life.pending.push(life.pending[0]),
            |life| life.pending[0].is_waived = true,
            |life| life.has_responded = true,
            |life| {
                life.hold(&[Claim {
                    counter: (1, Key::new(2, 3)),
                    hits: 4,
                    limit: 5,
                    hold: Hold::Response,
                }]);
            },
        ];
        for add in additions {
            let mut life = reservation(None);
            add(&mut life);
            assert!(Single::of(&life).is_none(), "{life:?}");
        }
    }
}
