//! Gives a check the limit of its request: a tier's, that of `limit_from`, none, or nothing at all.
//! spec: pol-14, pol-24

use gabion_rule::internal::own_limits::OwnLimit;
use gabion_rule::{Counted, Meter, Mode};
use gabion_table::limits::OPEN_LIMIT;

use super::bans::BanState;
use super::Check;

/// What decides a check other than its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Nothing does.
    Counted,
    /// It has no limit. Its rule has this mode.
    Unlimited(Mode),
    /// Its limit is zero.
    Closed,
    /// An operator has banned its key.
    Banned { has_limit: bool },
    /// An operator has exempted its key.
    Exempt,
}

impl Check {
    /// The same check under a limit other than 0 or `unlimited`.
    fn within(mut self, limit: OwnLimit) -> Check {
        match limit {
            OwnLimit::Window { units, hits } => {
                self.limit = Some(units);
                self.full_limit = hits * u64::from(self.full_limit > 0);
            }
            OwnLimit::Bucket { burst, scale } => {
                (self.limit, self.full_limit, self.scale) = (None, burst.into(), scale);
            }
            OwnLimit::Zero | OwnLimit::Unlimited => {}
        }
        self
    }

    /// The same check under the request's `own` limit. `default` is its rule's.
    pub(super) fn limited(self, own: OwnLimit, default: OwnLimit) -> Check {
        let mut check = self.within(default).within(own);
        match own {
            _ if !check.mode.counts() => return check,
            OwnLimit::Zero => check.standing = Standing::Closed,
            // A window goes on counting, for billing and for a later limit. A bucket would only
            // pile up debt.
            OwnLimit::Unlimited if check.scale > 0 => check.waive(Standing::Unlimited(self.mode)),
            OwnLimit::Unlimited => {
                let units = OPEN_LIMIT;
                let hits = u64::from(units) * u64::from(check.meter.unit);
                check = check.within(OwnLimit::Window { units, hits });
                (check.standing, check.mode) = (Standing::Unlimited(self.mode), Mode::DryRun);
            }
            OwnLimit::Window { .. } | OwnLimit::Bucket { .. } => return check,
        }
        (check.overdraft, check.ban) = (None, BanState::Off);
        check
    }

    /// Lets its request pass, and count nothing now or later.
    pub(super) fn waive(&mut self, standing: Standing) {
        *self = Check {
            mode: Mode::Unlimited,
            limit: None,
            counted: Counted::Now,
            overdraft: None,
            ban: BanState::Off,
            meter: Meter::PLAIN,
            full_limit: 0,
            scale: 0,
            standing,
            ..*self
        };
    }

    /// What a later charge needs of its limit. See [`gabion_rule::internal::own_limits::recall`].
    pub(super) fn kept_limit(&self) -> Option<u32> {
        Some(self.scale).filter(|scale| *scale > 0).or(self.limit)
    }
}

/// Why a check is not decided by its counter, for explanations.
pub fn standing_of(check: &Check) -> Option<&'static str> {
    match check.standing {
        Standing::Counted => None,
        Standing::Unlimited(_) => Some("unlimited"),
        Standing::Closed => Some("its limit is 0"),
        Standing::Banned { .. } => Some("banned by hand"),
        Standing::Exempt => Some("exempted by hand"),
    }
}
