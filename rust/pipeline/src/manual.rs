//! Applies an operator's bans and exemptions of keys and networks to checks, before their decision.
//! A network's ban or exemption applies under every rule. spec: ban-12, ban-17

use gabion_rule::manual::Kind;
use gabion_rule::{ClusterTime, Holds, Mode};
use gabion_table::denied::DeniedKeys;
use gabion_table::{Mem, Table};

use super::bans::BanState;
use super::own_limit::Standing;
use super::{Batch, Check, Store};
use crate::clients::Client;

/// Whether any of the keys may have a manual ban or exemption. A fast path that skips
/// [`Check::follow_manual`] must then fall back to a full decision. This does not cover the
/// client's network, which the adapter checks itself.
#[inline(always)]
pub(super) fn has_manual(table: &Table<impl Mem>, checks: &[Check]) -> bool {
    // A `match`, because `is_some_and` is not inlined in a build that is optimised for size.
    match table.denied_keys() {
        Some(keys) => keys.has_any_manual() && any_may_be_manual(keys, checks),
        None => false,
    }
}

#[cold]
fn any_may_be_manual(keys: &DeniedKeys, checks: &[Check]) -> bool {
    let mut all = checks.iter();
    all.any(|check| keys.may_be_manual(check.customer()) || keys.may_be_adjusted(check.key))
}

impl Batch {
    /// Applies manual bans and exemptions early, for steps that come before the decision. The
    /// decision otherwise does this itself.
    pub(crate) fn follow_manual(&mut self, store: &impl Store, now: ClusterTime) {
        let mut client = LazyClient::default();
        for check in &mut self.checks {
            if let Some(table) = store.counters(check.zone) {
                check.follow_manual(store, table, &mut client, now);
            }
        }
    }
}

/// A request's client, which is looked up for its first check. The outer `None` means that it has
/// not been looked up, and the inner one that it is neither banned nor exempt.
#[derive(Default)]
pub(super) struct LazyClient(Option<Option<Client>>);

impl Check {
    /// Its client, if that is banned or exempt. Both the request's own address and any forwarded
    /// address in the check's key are looked up, and a ban of either wins.
    fn client(
        &self,
        store: &impl Store,
        keys: &DeniedKeys,
        client: &mut LazyClient,
        now_ms: u64,
    ) -> Option<Client> {
        match *client.0.get_or_insert_with(|| store.client(keys, now_ms)) {
            Some(client) if client.hold.kind == Kind::Ban => Some(client),
            other => store.client_in_key(self, keys, now_ms).or(other),
        }
    }

    /// The request's client, if a ban of its network has denied this check. `None` if only its key
    /// is banned.
    #[inline]
    pub fn banned_client(&self, store: &impl Store, now: ClusterTime) -> Option<Client> {
        if !self.is_banned_by_hand() {
            return None;
        }
        let keys = store.counters(self.zone)?.denied_keys()?;
        if !keys.has_clients() {
            return None;
        }
        let client = self.client(store, keys, &mut LazyClient::default(), now.as_millis());
        client.filter(|client| client.hold.kind == Kind::Ban)
    }

    /// What an operator has decided about its key or its client. A ban of either comes first.
    fn manual_kind(
        &self,
        store: &impl Store,
        keys: &DeniedKeys,
        client: &mut LazyClient,
        now_ms: u64,
    ) -> Option<Kind> {
        let mut of_key = None;
        if keys.may_be_manual(self.customer()) {
            of_key = keys.manual(self.customer(), now_ms).map(|(kind, _)| kind);
        }
        if !keys.has_clients() {
            return of_key;
        }
        match self.client(store, keys, client, now_ms) {
            Some(client) if client.hold.kind == Kind::Ban => Some(Kind::Ban),
            // A presumed address comes from an entry that the client may have set itself. So its
            // exemption lifts only the rules that count by an address.
            Some(client) if !client.is_presumed || store.counts_by_address(self) => {
                of_key.or(Some(Kind::Exemption))
            }
            _ => of_key,
        }
    }

    /// Changes the check according to any manual ban or exemption. A refund, or the cost of a
    /// request that was admitted before, is counted as usual.
    ///
    /// It can run twice on one check, before a queue and at the decision, so the check may already
    /// be marked as banned or exempt.
    #[cold]
    pub(super) fn follow_manual(
        &mut self,
        store: &impl Store,
        table: &Table<impl Mem>,
        client: &mut LazyClient,
        now: ClusterTime,
    ) {
        let Some(keys) = table.denied_keys() else {
            return;
        };
        let Some(kind) = self.manual_kind(store, keys, client, now.as_millis()) else {
            return;
        };
        if self.refund || self.mode == Mode::Disabled {
            return;
        }
        // A window's count stays of use, as for billing. A token bucket would only pile up debt.
        let is_window = table
            .plan(self.index)
            .is_some_and(|plan| plan.as_window().is_some());
        let goes_on_counting = is_window && self.mode.counts() && self.meter.holds != Holds::Slot;
        match kind {
            Kind::Exemption if goes_on_counting => self.exempt(),
            // The request was admitted earlier, so a new ban or exemption does not change its cost.
            _ if self.is_passive() => {}
            Kind::Exemption => self.waive(Standing::Exempt),
            Kind::Ban => {
                // A ban also denies an unlimited key, so it undoes the mode that made that key
                // pass. `has_limit` says whether the response has a limit to show.
                let (mode, has_limit) = match (self.standing, self.mode) {
                    (Standing::Unlimited(mode), _) => (mode, false),
                    (Standing::Exempt, _) | (_, Mode::Unlimited) => (Mode::Enforce, false),
                    (Standing::Banned { has_limit }, mode) => (mode, has_limit),
                    (standing, mode) => (mode, standing != Standing::Closed),
                };
                self.mode = mode;
                // An overdraft would record the hits of the denied request.
                self.overdraft = None;
                self.standing = Standing::Banned { has_limit };
            }
        }
    }

    /// Exempts a window's check but keeps it counting. It is charged as a dry run, which counts
    /// past the limit, and [`Check::lift_limit`] then admits it.
    fn exempt(&mut self) {
        self.mode = Mode::DryRun;
        self.overdraft = None;
        self.ban = BanState::Off;
        self.standing = Standing::Exempt;
    }
}
