//! Applies a limit that depends on the request, under a rule with `tiers` or `limit_from`.
//!
//! All keys of such a rule share one kind of counter, so the limit travels with each [`Check`], and
//! a key that changes tier keeps its usage. spec: pol-14, pol-24

use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::own_limits::OwnLimit;
use gabion_rule::{Counted, Meter, Mode};
use gabion_table::Charge;
use gabion_table::limits::OPEN_LIMIT;

use super::Check;
use super::bans::BanState;

/// Whether a check's counter decides it, or something that overrides the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// The counter decides.
    Counted,
    /// It has no limit. Holds the rule's mode, since the check's own is changed so as not to deny.
    Unlimited(Mode),
    /// Its limit is zero. It is denied, is not charged, and does not count towards a ban.
    Closed,
    /// An operator has banned its key or its client. `has_limit` is false if the key has no limit
    /// to show, because that is 0 or `unlimited`.
    Banned { has_limit: bool },
    /// An operator has exempted its key or its client. A waiting request also gets this standing if
    /// a reload has stopped enforcing its rule.
    Exempt,
}

impl Check {
    /// The same check with the numbers of `limit`. 0 and `unlimited` have none, and change nothing.
    pub(super) fn with_limit(mut self, limit: OwnLimit) -> Check {
        match limit {
            OwnLimit::Window { units, hits } => {
                self.limit = Some(units);
                // A `full_limit` of 0 lets the table decide the check alone, which is faster. So it
                // is set only if the rule needs the slow path anyway, as for slots, or the limit
                // does not fit a 32-bit count.
                if self.full_limit > 0 || units == OPEN_LIMIT {
                    self.full_limit = hits;
                }
            }
            OwnLimit::Bucket { burst, scale } => {
                self.limit = None;
                self.full_limit = burst.into();
                self.scale = scale;
            }
            OwnLimit::Zero | OwnLimit::Unlimited => {}
        }
        self
    }

    /// The same check under the request's `own` limit. `default` is the rule's `rate`, whose
    /// numbers remain if `own` has none.
    pub(super) fn limited(self, own: OwnLimit, default: OwnLimit) -> Check {
        let mut check = self.with_limit(default).with_limit(own);
        // Under a rule that counts nothing, such as a disabled one, the request's limit changes no
        // verdict.
        if !check.mode.counts() {
            return check;
        }
        let is_bucket = check.scale > 0;
        match own {
            OwnLimit::Window { .. } | OwnLimit::Bucket { .. } => return check,
            OwnLimit::Zero => check.standing = Standing::Closed,
            // A bucket that went on counting would only pile up debt.
            OwnLimit::Unlimited if is_bucket => check.waive(Standing::Unlimited(self.mode)),
            // A window goes on counting, for billing and for a later limit. It is charged as a dry
            // run under the largest limit, so that it cannot deny.
            OwnLimit::Unlimited => {
                let units = OPEN_LIMIT;
                let hits = u64::from(units) * u64::from(check.meter.unit);
                check = check.with_limit(OwnLimit::Window { units, hits });
                check.standing = Standing::Unlimited(self.mode);
                check.mode = Mode::DryRun;
            }
        }
        // Neither 0 nor `unlimited` can be overdrawn or lead to a ban.
        check.overdraft = None;
        check.ban = BanState::Off;
        check
    }

    /// Admits a check that is counted without a limit, whatever its counter has said.
    pub(super) fn lift_limit(&self, charge: &mut Charge) {
        // An exempt key always shows the largest limit. An unlimited key already has that limit,
        // and needs correcting only if it has gone beyond even that.
        let is_lifted = match self.standing {
            Standing::Exempt => true,
            Standing::Unlimited(_) => charge.verdict.outcome == Outcome::Denied,
            _ => false,
        };
        // A refund's verdict says whether it fell short, so it is kept.
        if is_lifted && !self.refund {
            charge.verdict = Verdict::allowed(Reading {
                limit: u32::MAX,
                remaining: u32::MAX,
                ..charge.verdict.reading
            });
        }
    }

    /// Makes the check admit its request and count nothing, now or after the response.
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

    /// The limit that the table remembers for its key, as the gossip thread and the admin API read
    /// it. It leaves out grants, and 0 stands for none.
    #[inline]
    pub(super) fn noted_limit(&self) -> Option<u32> {
        match self.standing {
            _ if self.has_grants => None,
            Standing::Closed => Some(0),
            _ => self.limit,
        }
    }

    /// The one number from which a charge after the response rebuilds this limit: a token bucket's
    /// scale, or a window's limit. [`gabion_rule::own_limits::recall`] is the inverse.
    pub(super) fn kept_limit(&self) -> Option<u32> {
        if self.scale > 0 {
            Some(self.scale)
        } else {
            self.limit
        }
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
