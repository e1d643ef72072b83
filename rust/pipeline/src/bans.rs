//! The steps that bans add to a decision.
//!
//! A rule with `ban` shuts a key out for a while once its limit has denied it often enough:
//!
//! 1. Before anything is charged, `find_bans` looks up each key. A banned key denies the request,
//!    which then charges only overdrafts.
//! 2. After the charge, `strike` counts each denial by a rule's own limit as a *strike*. Members
//!    share their strikes, and `ban_after` of them start a ban. spec: ban-3, ban-4
//! 3. `Banned::apply` rewrites the verdicts of banned keys. The wait is the rest of the ban, or the
//!    limit's own wait if that is longer, and the reading shows the limit as used up.
//!
//! The denials of a banned key neither extend its ban nor count towards the next. An operator's
//! manual ban, and a limit of 0, deny through the same steps.
//!
//! A request gives each key at most one strike. A denial on a member's share, by `mode: deny` or by
//! another rule is no strike. Neither is a denial of a rate that grants or reservations fill,
//! because those hits may come back.
// defines: ban-2

use gabion_admit::exact::Ruling;
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::denied::Scope;
use gabion_rule::manual::Kind;
use gabion_rule::{ClusterTime, Holds, Mode};
use gabion_table::Charge;
use gabion_table::denied::{DeniedKeys, Struck};
use smallvec::SmallVec;

use super::metered::HELD_WAIT_NS;
use super::own_limit::Standing;
use super::waits::CLOSED_WAIT_NS;
use super::{Batch, Check, Rules, Store};

/// A millisecond, in nanoseconds. Bans are timed in milliseconds.
const MS_NS: u64 = 1_000_000;

#[inline]
fn at_millis(time_ms: u64) -> ClusterTime {
    ClusterTime::from_nanos(time_ms * MS_NS)
}

/// What `ban` has meant for one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BanState {
    /// Its rule has no `ban`.
    Off,
    /// The key is not banned.
    Clear,
    /// This request has started a ban.
    Began,
    /// An earlier request or an operator has banned the key.
    Banned,
    /// There was no memory for a strike or a ban. The limit still denies the request.
    Dropped,
}

/// The ban options of a check's rule.
#[derive(Clone, Copy, Debug)]
pub struct Ban {
    /// Names the rule's counters and their reset generation. A ban is for one key within a scope,
    /// so a reset of the whole rule, which raises the generation, leaves its bans behind.
    pub scope: Scope,
    /// The length of a ban.
    pub seconds: u32,
    /// The denials that start one.
    pub after: u32,
}

impl Ban {
    /// The result for [`Store::ban`]; `None` if the rule has no `ban`.
    #[inline]
    pub fn of(rules: &impl Rules, check: &Check) -> Option<Ban> {
        let table = rules.table();
        let rule = check.rule;
        Some(Ban {
            scope: Scope::new(table.counter_name(rule)?, rules.generation(rule)),
            seconds: table.ban_seconds(rule)?,
            after: table.rule(rule)?.ban_after.unwrap_or(1),
        })
    }
}

impl Check {
    /// Whether an operator has banned its key or its client.
    #[inline]
    pub fn is_banned_by_hand(&self) -> bool {
        matches!(self.standing, Standing::Banned { .. })
    }

    /// Whether its denials are only reported: by its rule's mode, or by the adapter's own dry run
    /// (`is_trial`).
    #[inline]
    pub fn is_dry_run(&self) -> bool {
        self.mode == Mode::DryRun || self.is_trial
    }

    /// Whether it is denied whatever its counter shows: its limit is 0, or it has a manual ban.
    #[inline]
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.standing, Standing::Closed | Standing::Banned { .. })
    }

    /// The end of the manual ban of its key or of its client, whichever is later. `None` under a
    /// limit of 0, which has no end. It is `now_ms` if the ban has ended since the check was
    /// marked.
    fn banned_until_ms(&self, store: &impl Store, now_ms: u64) -> Option<u64> {
        let keys = store.counters(self.zone)?.denied_keys()?;
        if self.standing == Standing::Closed {
            return None;
        }
        let client = self.banned_client(store, at_millis(now_ms));
        let of_client = client.map(|client| (Kind::Ban, client.hold.until_ms));
        let terms = keys
            .manual(self.customer(), now_ms)
            .into_iter()
            .chain(of_client);
        let bans = terms.filter(|(kind, _)| *kind == Kind::Ban);
        Some(bans.map(|(_, until_ms)| until_ms).max().unwrap_or(now_ms))
    }

    /// Where its bans are kept, and its rule's options. `None` if it cannot be banned. Dry runs and
    /// rules that are not replicated have scopes of their own, so their bans block nothing
    /// elsewhere.
    #[inline(always)]
    fn ban_in<'s>(&self, store: &'s impl Store) -> Option<(&'s DeniedKeys, Ban)> {
        let can_overflow = matches!(self.mode, Mode::Enforce | Mode::DryRun) && !self.is_passive();
        if self.ban == BanState::Off || !can_overflow {
            return None;
        }
        let mut ban = store.ban(self)?;
        ban.scope = ban.scope.with(self.is_dry_run(), store.is_shared(self));
        Some((store.counters(self.zone)?.denied_keys()?, ban))
    }
}

/// The checks whose keys are banned, or whose limit is 0.
#[derive(Default)]
pub(super) struct Banned(SmallVec<[BannedCheck; 8]>);

struct BannedCheck {
    /// Its position in the batch.
    position: usize,
    /// The end of the ban; `None` under a limit of 0.
    until_ms: Option<u64>,
}

impl Batch {
    /// Lists the banned keys, and returns whether any of them denies the request. A ban under a dry
    /// run is listed, but denies nothing.
    pub(super) fn find_bans(
        &mut self,
        store: &impl Store,
        banned: &mut Banned,
        now: ClusterTime,
    ) -> bool {
        let now_ms = now.as_millis();
        let mut denies = false;
        for (position, check) in self.checks.iter_mut().enumerate() {
            // A manual ban or a limit of 0 applies even under a rule without `ban`.
            if check.is_refused() && !check.is_passive() {
                let until_ms = check.banned_until_ms(store, now_ms);
                check.ban = match until_ms {
                    Some(_) => BanState::Banned,
                    None => BanState::Off,
                };
                denies |= check.mode == Mode::Enforce;
                banned.push(position, until_ms);
                continue;
            }
            let Some((keys, ban)) = check.ban_in(store) else {
                continue;
            };
            check.ban = BanState::Clear;
            let until_ms = keys.ban((ban.scope, check.key), now_ms).until_ms();
            if until_ms > now_ms {
                check.ban = BanState::Banned;
                denies |= check.mode == Mode::Enforce;
                banned.push(position, Some(until_ms));
            }
        }
        denies
    }

    /// The second and the third step, for a decision without rulings.
    #[inline(always)]
    pub(super) fn conclude_bans(
        &mut self,
        store: &impl Store,
        banned: &mut Banned,
        now: ClusterTime,
    ) {
        let may_strike = |(check, charge): (&Check, &Charge)| {
            charge.verdict.outcome == Outcome::Denied && check.ban == BanState::Clear
        };
        if self.checks.iter().zip(&self.charges).any(may_strike) {
            self.strike(store, &[], banned, now);
        }
        if !banned.0.is_empty() {
            banned.apply(&mut self.charges, now);
        }
    }

    /// Counts each check that is over its limit as a strike, and adds the bans that result to
    /// `banned`. A denial on this member's share of a `strict` limit, or by another rule, is no
    /// strike.
    ///
    /// The verdicts here are still this member's own; the owners' `rulings` replace them
    /// afterwards.
    pub(super) fn strike(
        &mut self,
        store: &impl Store,
        rulings: &[(usize, Ruling)],
        banned: &mut Banned,
        now: ClusterTime,
    ) {
        for position in 0..self.checks.len() {
            let check = self.checks[position];
            let verdict = self.charges[position].verdict;
            let is_denied = verdict.outcome == Outcome::Denied;
            // Quota that is only granted or reserved may come back unused, so only charged hits put
            // a key over a rate. `HELD_WAIT_NS` marks a denial that reservations alone have caused.
            let is_over = match check.meter.holds {
                // A concurrency limit has no charged hits, so every denial of a slot counts.
                Holds::Slot => is_denied || is_denied_by_owner(rulings, position),
                Holds::Reservation => is_denied && verdict.retry_after_ns != HELD_WAIT_NS,
                Holds::Nothing => is_denied && !verdict.reading.is_share_used_up(),
            };
            // If its rule were enforced, this request would wait in a queue and not be denied.
            let would_wait = check.is_queued && check.is_dry_run();
            if check.ban != BanState::Clear || !is_over || would_wait || check.only_reads {
                continue;
            }
            let Some((keys, ban)) = check.ban_in(store) else {
                continue;
            };
            // Several descriptors can share a counter, and a request is one denial.
            let mut earlier = self.checks[..position].iter();
            if earlier.any(|other| other.rule == check.rule && other.key == check.key) {
                continue;
            }
            let subject = (ban.scope, check.key);
            let (state, until_ms) =
                match keys.strike(subject, ban.seconds, ban.after, now.as_millis()) {
                    Struck::Counted => (BanState::Clear, None),
                    Struck::Began(until_ms) => (BanState::Began, Some(until_ms)),
                    Struck::Banned(until_ms) => (BanState::Banned, Some(until_ms)),
                    Struck::Full => (BanState::Dropped, None),
                };
            self.checks[position].ban = state;
            if until_ms.is_some() {
                banned.push(position, until_ms);
            }
        }
    }
}

fn is_denied_by_owner(rulings: &[(usize, Ruling)], position: usize) -> bool {
    rulings
        .iter()
        .any(|(ruled, ruling)| *ruled == position && matches!(ruling, Ruling::Denied(_)))
}

impl Banned {
    fn push(&mut self, position: usize, until_ms: Option<u64>) {
        self.0.push(BannedCheck { position, until_ms });
    }

    /// Makes the verdicts denials that last as long as the ban, or as the limit if that is longer.
    pub(super) fn apply(&self, charges: &mut [Charge], now: ClusterTime) {
        for &BannedCheck { position, until_ms } in &self.0 {
            let found = charges[position].verdict;
            // These two values stay under a limit of 0, whose client is told to wait a minute.
            let mut limit = 0;
            let mut reset_ns = CLOSED_WAIT_NS;
            if let Some(until_ms) = until_ms {
                limit = found.reading.limit;
                reset_ns = at_millis(until_ms).nanos_since(now);
                if found.outcome == Outcome::Denied {
                    reset_ns = reset_ns.max(found.retry_after_ns);
                }
            }
            let reading = Reading {
                limit,
                remaining: 0,
                used: found.reading.used.max(limit.into()),
                reset_ns,
            };
            charges[position].verdict = Verdict::denied(reading, reset_ns);
            // The key is denied even if its counter could not be read.
            charges[position].fail_open = None;
        }
    }
}
